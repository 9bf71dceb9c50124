//! Indexes of open commands, by which the leader and the gateways find work without reading a whole queue.

use imbl::{OrdMap, OrdSet};
use regent_types::{AgentId, CommandId, Epoch, Revision, SessionName};

use super::{FIRST, QueuePosition, drop_from_map, drop_from_set};
use crate::record::{ChangePosition, Command, CommandState, Deadline};

/// Key of a line: the commands of one session, or those without a session. Commands of a line run one after another.
type Line = (AgentId, Option<SessionName>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct InLine {
    id: CommandId,
    is_out: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OpenCommands {
    pub(crate) queue: OrdMap<AgentId, OrdMap<QueuePosition, CommandId>>,
    /// Commands by line and position. One map for all lines, because a map of its own takes 600 bytes.
    lines: OrdMap<(Line, QueuePosition), InLine>,
    /// Length of each line without a session.
    pub(crate) without_session: OrdMap<AgentId, usize>,
    /// The first command of each line, unless it is handed out.
    pub(crate) unsent_heads: OrdMap<AgentId, OrdMap<QueuePosition, CommandId>>,
    /// Commands that wait for a backoff.
    pub(crate) backoffs: OrdMap<AgentId, OrdSet<(u64, CommandId)>>,
    /// Commands that are handed out, by their connection.
    pub(crate) out: OrdMap<AgentId, OrdMap<(Epoch, ChangePosition), CommandId>>,
    /// Deadline for the agent's next response. Per agent, because deadlines of offline agents do not count and need not
    /// be visited.
    pub(crate) response_deadlines: OrdMap<AgentId, OrdSet<(u64, CommandId)>>,
}

impl OpenCommands {
    pub(crate) fn len(&self) -> usize {
        self.lines.len()
    }

    /// Returns the commands of a session on an agent, or those without a session, in their order.
    pub(crate) fn line(
        &self,
        agent: &AgentId,
        session: Option<&SessionName>,
    ) -> impl Iterator<Item = &CommandId> + use<'_> {
        let line = (agent.clone(), session.cloned());
        let all = (line.clone(), FIRST)..=(line, (Revision(u64::MAX), u32::MAX));
        self.lines.range(all).map(|(_, entry)| &entry.id)
    }

    /// Returns the first element of [`Self::line`].
    pub(crate) fn first_in_line(&self, agent: &AgentId, session: Option<&SessionName>) -> Option<&CommandId> {
        let (_, entry) = self.head(&(agent.clone(), session.cloned()))?;
        Some(&entry.id)
    }

    fn head(&self, line: &Line) -> Option<(QueuePosition, &InLine)> {
        let ((found, position), entry) = self.lines.get_next(&(line.clone(), FIRST))?;
        (found == line).then_some((*position, entry))
    }

    /// Replaces one open version of a command by another at the same position.
    pub(super) fn change(&mut self, old: Option<&Command>, new: Option<&Command>) {
        let Some(command @ Command { id, agent, .. }) = new.or(old) else {
            return;
        };
        if old.is_none() {
            self.enqueue(command);
        } else if new.is_none() {
            self.dequeue(command);
        }
        if old.map(Command::is_out) != new.map(Command::is_out) {
            self.change_line(command, new.map(Command::is_out));
        }

        let out_key = |command: &Command| Some((command.connection()?, ChangePosition::of(command)));
        if let Some(key) = old.and_then(out_key) {
            drop_from_map(&mut self.out, agent, &key);
        }
        if let Some(key) = new.and_then(out_key) {
            self.out.entry(agent.clone()).or_default().insert(key, id.clone());
        }

        for (index, before, after) in [
            (
                &mut self.backoffs,
                old.and_then(backoff_end),
                new.and_then(backoff_end),
            ),
            (
                &mut self.response_deadlines,
                old.and_then(response_deadline),
                new.and_then(response_deadline),
            ),
        ] {
            if let Some(at) = before {
                drop_from_set(index, agent, &(at, id.clone()));
            }
            if let Some(at) = after {
                index.entry(agent.clone()).or_default().insert((at, id.clone()));
            }
        }
    }

    fn enqueue(&mut self, command: &Command) {
        let queue = self.queue.entry(command.agent.clone()).or_default();
        queue.insert(command.seq, command.id.clone());
        if command.session.is_none() {
            *self.without_session.entry(command.agent.clone()).or_default() += 1;
        }
    }

    fn dequeue(&mut self, command: &Command) {
        drop_from_map(&mut self.queue, &command.agent, &command.seq);
        if command.session.is_none()
            && let Some(length @ 2..) = self.without_session.remove(&command.agent)
        {
            self.without_session.insert(command.agent.clone(), length - 1);
        }
    }

    /// Puts a command into its line, or removes it with `None`. Either can give the line another head.
    fn change_line(&mut self, command: &Command, is_out: Option<bool>) {
        let line = (command.agent.clone(), command.session.clone());
        let unsent_head = |index: &Self| {
            let (position, entry) = index.head(&line)?;
            (!entry.is_out).then(|| (position, entry.id.clone()))
        };
        let before = unsent_head(self);
        let key = (line.clone(), command.seq);
        if let Some(is_out) = is_out {
            let id = command.id.clone();
            self.lines.insert(key, InLine { id, is_out });
        } else {
            self.lines.remove(&key);
        }
        let after = unsent_head(self);
        if before == after {
            return;
        }
        if let Some((position, _)) = before {
            drop_from_map(&mut self.unsent_heads, &command.agent, &position);
        }
        if let Some((position, id)) = after {
            let heads = self.unsent_heads.entry(command.agent.clone()).or_default();
            heads.insert(position, id);
        }
    }
}

/// Returns the end of a command's backoff. `None` if it was only just queued.
fn backoff_end(command: &Command) -> Option<u64> {
    Some(command.backoff().filter(|at| *at > command.created_at)?.0)
}

/// Returns the time at which the agent's next response is overdue.
fn response_deadline(command: &Command) -> Option<u64> {
    let (CommandState::Sent { deadline, .. } | CommandState::Acknowledged { deadline, .. }) = command.state
    else {
        return None;
    };
    (command.is_out() && deadline != Deadline::NEVER).then_some(deadline.0)
}
