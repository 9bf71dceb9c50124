//! Indexes of the state's tables.
//!
//! Each index is a pure function of the records. It is updated with every change of a record, is not part of snapshots,
//! and is rebuilt after a snapshot was loaded.

use imbl::{OrdMap, OrdSet};

use regent_types::session::SessionState as StateKind;
use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, LeaseName, Principal, Revision, SessionName, TokenId, UserId,
};

use crate::codec;
use crate::placement::Load;
use crate::record::{
    Agent, ApiToken, Candidate, Command, CommandState, Lease, Session, SessionState, Subject,
};
use crate::sessions::summary::SessionSummary;
use crate::state::{RecordedResult, State};

/// Position of a command in its queue.
pub(crate) type QueuePosition = (Revision, u32);
/// Key of a line: the commands of one session, or those without a session. Commands of a line run one after another.
type Line = (AgentId, Option<SessionName>);
/// Positions before and after all commands.
const FIRST: QueuePosition = (Revision(0), 0);
const LAST: QueuePosition = (Revision(u64::MAX), u32::MAX);

/// All indexes. Sessions are ordered by the given time where there is one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Indexes {
    pub(crate) by_agent: OrdMap<AgentId, OrdMap<SessionName, SessionSummary>>,
    pub(crate) by_user: OrdMap<UserId, OrdSet<SessionName>>,
    /// Sessions that do not run. There is no set of those that run, because they usually are the majority.
    pub(crate) by_state: OrdMap<StateKind, OrdSet<SessionName>>,
    /// Agents that get new sessions, least loaded first.
    pub(crate) by_load: OrdSet<Load>,
    /// Sessions waiting for capacity, by creation time.
    pub(crate) waiting: OrdSet<(u64, SessionName)>,
    /// Like `waiting`, per user.
    pub(crate) waiting_of_user: OrdMap<UserId, OrdSet<(u64, SessionName)>>,
    pub(crate) session_deadlines: OrdSet<(u64, SessionName)>,
    /// Time at which sessions reach their maximum duration. Not for sessions that are being stopped.
    pub(crate) durations: OrdSet<(u64, SessionName)>,
    /// Running sessions with an idle timeout.
    pub(crate) idle: OrdSet<SessionName>,
    /// Ended sessions, by end time.
    pub(crate) ended_sessions: OrdSet<(u64, SessionName)>,
    /// Like `ended_sessions`, per user.
    pub(crate) ended_of_user: OrdMap<UserId, OrdSet<(u64, SessionName)>>,
    /// Open commands.
    pub(crate) queue: OrdMap<AgentId, OrdMap<QueuePosition, CommandId>>,
    /// Open commands by line and position. One map for all lines, because a map of its own takes 600 bytes.
    lines: OrdMap<(Line, QueuePosition), CommandId>,
    /// All commands by session and position.
    pub(crate) by_session: OrdMap<(SessionName, QueuePosition), CommandId>,
    /// Open commands that wait to be sent or resent.
    pub(crate) unsent: OrdMap<AgentId, OrdMap<QueuePosition, CommandId>>,
    /// The subset of `unsent` that waits for a backoff.
    pub(crate) backoffs: OrdMap<AgentId, OrdSet<(u64, CommandId)>>,
    /// Open commands by the connection that carried them.
    pub(crate) in_flight: OrdMap<AgentId, OrdMap<(Epoch, QueuePosition), CommandId>>,
    /// Expiry of open commands.
    pub(crate) expiries: OrdSet<(u64, CommandId)>,
    /// Deadline for the agent's next response. Per agent, because deadlines of offline agents do not count and need not
    /// be visited.
    pub(crate) response_deadlines: OrdMap<AgentId, OrdSet<(u64, CommandId)>>,
    /// Ended commands, by end time.
    pub(crate) ended_commands: OrdSet<(u64, CommandId)>,
    pub(crate) token_hashes: OrdMap<[u8; 32], TokenId>,
    pub(crate) tokens_of: OrdMap<Subject, OrdSet<TokenId>>,
    pub(crate) token_expiry: OrdSet<(u64, TokenId)>,
    /// Tokens that were created with a login token, by that token.
    pub(crate) made_by: OrdMap<TokenId, OrdSet<TokenId>>,
    /// Idempotency keys.
    pub(crate) recorded: KeyIndex,
    /// Like `recorded`, per user or agent.
    pub(crate) recorded_of: OrdMap<Principal, KeyIndex>,
    /// Queue position of each candidate.
    pub(crate) candidacies: OrdMap<(LeaseName, CandidateId), Revision>,
    pub(crate) candidacies_of: OrdMap<Principal, OrdSet<(LeaseName, Revision)>>,
    pub(crate) leases_of: OrdMap<Principal, OrdSet<LeaseName>>,
}

/// Idempotency keys by time, and the total size of their results.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyIndex {
    pub(crate) by_time: OrdMap<(u64, Revision), [u8; 16]>,
    pub(crate) bytes: u64,
}

impl KeyIndex {
    fn add(&mut self, key: [u8; 16], recorded: &RecordedResult, bytes: u64) {
        self.by_time.insert((recorded.at, recorded.revision), key);
        self.bytes += bytes;
    }

    fn remove(&mut self, recorded: &RecordedResult, bytes: u64) {
        self.by_time.remove(&(recorded.at, recorded.revision));
        self.bytes -= bytes;
    }

    /// Returns the time and revision of the oldest key.
    pub(crate) fn oldest(&self) -> Option<(u64, Revision)> {
        self.by_time.get_min().map(|(at, _)| *at)
    }

    /// Returns the oldest key if there are more keys or bytes than allowed.
    pub(crate) fn oldest_beyond(&self, keys: usize, bytes: u64) -> Option<(u64, Revision)> {
        let beyond = self.by_time.len() > keys || self.bytes > bytes;
        self.oldest().filter(|_| beyond)
    }
}

impl Indexes {
    /// Returns the commands of a session in queue order, including ended ones.
    pub(crate) fn commands_of(&self, session: &SessionName) -> impl Iterator<Item = &CommandId> {
        let all = (session.clone(), FIRST)..=(session.clone(), LAST);
        self.by_session.range(all).map(|(_, id)| id)
    }

    /// Returns the number of open commands.
    pub(crate) fn open_commands(&self) -> usize {
        self.lines.len()
    }

    /// Returns the first open command of a session on an agent, or of the commands without a session.
    pub(crate) fn first_in_line(&self, agent: &AgentId, session: Option<&SessionName>) -> Option<&CommandId> {
        let line = (agent.clone(), session.cloned());
        let ((found, _), id) = self.lines.get_next(&(line.clone(), FIRST))?;
        (*found == line).then_some(id)
    }

    pub(crate) fn add_candidate(&mut self, candidate: &Candidate) {
        self.candidacies
            .insert((candidate.lease.clone(), candidate.id.clone()), candidate.place);
        self.candidacies_of
            .entry(candidate.owner.clone())
            .or_default()
            .insert((candidate.lease.clone(), candidate.place));
    }

    pub(crate) fn remove_candidate(&mut self, candidate: &Candidate) {
        self.candidacies
            .remove(&(candidate.lease.clone(), candidate.id.clone()));
        let place = (candidate.lease.clone(), candidate.place);
        drop_from_set(&mut self.candidacies_of, &candidate.owner, &place);
    }

    pub(crate) fn add_lease(&mut self, lease: &Lease) {
        self.leases_of
            .entry(lease.owner.clone())
            .or_default()
            .insert(lease.name.clone());
    }

    pub(crate) fn remove_lease(&mut self, lease: &Lease) {
        drop_from_set(&mut self.leases_of, &lease.owner, &lease.name);
    }

    pub(crate) fn add_recorded(&mut self, key: [u8; 16], recorded: &RecordedResult) {
        let bytes = codec::size(&recorded.applied);
        self.recorded.add(key, recorded, bytes);
        if let Some(by) = &recorded.by {
            self.recorded_of
                .entry(by.clone())
                .or_default()
                .add(key, recorded, bytes);
        }
    }

    pub(crate) fn remove_recorded(&mut self, recorded: &RecordedResult) {
        let bytes = codec::size(&recorded.applied);
        self.recorded.remove(recorded, bytes);
        if let Some(by) = &recorded.by
            && let Some(keys) = self.recorded_of.get_mut(by)
        {
            keys.remove(recorded, bytes);
            if keys.by_time.is_empty() {
                self.recorded_of.remove(by);
            }
        }
    }

    /// Updates the indexes for a changed session. Does nothing if no index key has changed, which is the common case.
    pub(crate) fn change_session(&mut self, old: Option<&Session>, new: Option<&Session>) {
        let (before, after) = (
            old.map(SessionKeys::of).unwrap_or_default(),
            new.map(SessionKeys::of).unwrap_or_default(),
        );
        if before == after {
            return;
        }
        let Some(Session { name, .. }) = new.or(old) else {
            return;
        };
        if let Some(agent) = before.agent.filter(|_| before.agent != after.agent) {
            drop_from_map(&mut self.by_agent, agent, name);
        }
        if let (Some(agent), Some(summary)) = (after.agent, after.summary) {
            let sessions = self.by_agent.entry(agent.clone()).or_default();
            sessions.insert(name.clone(), summary);
        }
        change_in_map(&mut self.by_user, before.user, after.user, name);
        change_in_map(&mut self.by_state, before.state, after.state, name);
        let named = |at: Option<u64>| at.map(|at| (at, name.clone()));
        for (set, old, new) in [
            (&mut self.waiting, before.waits_since, after.waits_since),
            (&mut self.ended_sessions, before.ended_at, after.ended_at),
            (&mut self.session_deadlines, before.deadline, after.deadline),
            (&mut self.durations, before.lasts_until, after.lasts_until),
        ] {
            change_in_set(set, named(old), named(new));
        }
        for (index, old, new) in [
            (&mut self.waiting_of_user, before.waits_since, after.waits_since),
            (&mut self.ended_of_user, before.ended_at, after.ended_at),
        ] {
            if old == new {
                continue;
            }
            if let (Some(entry), Some(user)) = (named(old), before.user) {
                drop_from_set(index, &user, &entry);
            }
            if let (Some(entry), Some(user)) = (named(new), after.user) {
                index.entry(user).or_default().insert(entry);
            }
        }
        change_in_set(
            &mut self.idle,
            before.may_idle.then(|| name.clone()),
            after.may_idle.then(|| name.clone()),
        );
    }

    pub(crate) fn change_agent(&mut self, old: Option<&Agent>, new: Option<&Agent>) {
        self.change_load(old.and_then(Load::of), new.and_then(Load::of));
    }

    pub(crate) fn change_load(&mut self, old: Option<Load>, new: Option<Load>) {
        change_in_set(&mut self.by_load, old, new);
    }

    pub(crate) fn add_command(&mut self, command: &Command) {
        let id = &command.id;
        if let Some(session) = &command.session {
            self.by_session.insert((session.clone(), command.seq), id.clone());
        }
        if let Some(at) = command.state.ended_at() {
            self.ended_commands.insert((at, id.clone()));
        } else {
            self.add_open_command(command);
        }
    }

    /// Adds a command to the indexes of open commands.
    pub(crate) fn add_open_command(&mut self, command: &Command) {
        let id = &command.id;
        self.queue
            .entry(command.agent.clone())
            .or_default()
            .insert(command.seq, id.clone());
        self.lines.insert((line(command), command.seq), id.clone());
        if command.backoff().is_some() {
            self.unsent
                .entry(command.agent.clone())
                .or_default()
                .insert(command.seq, id.clone());
        }
        if let Some(at) = backoff_end(command) {
            self.backoffs
                .entry(command.agent.clone())
                .or_default()
                .insert((at, id.clone()));
        }
        if let Some(epoch) = in_flight_epoch(command) {
            self.in_flight
                .entry(command.agent.clone())
                .or_default()
                .insert((epoch, command.seq), id.clone());
        }
        if let Some(at) = expiry(command) {
            self.expiries.insert((at, id.clone()));
        }
        if let Some(at) = response_deadline(command) {
            self.response_deadlines
                .entry(command.agent.clone())
                .or_default()
                .insert((at, id.clone()));
        }
    }

    pub(crate) fn remove_command(&mut self, command: &Command) {
        let id = &command.id;
        if let Some(session) = &command.session {
            self.by_session.remove(&(session.clone(), command.seq));
        }
        if let Some(at) = command.state.ended_at() {
            self.ended_commands.remove(&(at, id.clone()));
            return;
        }
        drop_from_map(&mut self.queue, &command.agent, &command.seq);
        self.lines.remove(&(line(command), command.seq));
        if command.backoff().is_some() {
            drop_from_map(&mut self.unsent, &command.agent, &command.seq);
        }
        if let Some(at) = backoff_end(command) {
            drop_from_set(&mut self.backoffs, &command.agent, &(at, id.clone()));
        }
        if let Some(epoch) = in_flight_epoch(command) {
            drop_from_map(&mut self.in_flight, &command.agent, &(epoch, command.seq));
        }
        if let Some(at) = expiry(command) {
            self.expiries.remove(&(at, id.clone()));
        }
        if let Some(at) = response_deadline(command) {
            drop_from_set(&mut self.response_deadlines, &command.agent, &(at, id.clone()));
        }
    }

    pub(crate) fn add_token(&mut self, token: &ApiToken) {
        self.token_hashes.insert(token.hash, token.id.clone());
        self.tokens_of
            .entry(token.subject.clone())
            .or_default()
            .insert(token.id.clone());
        if let Some(at) = token.expires_at {
            self.token_expiry.insert((at, token.id.clone()));
        }
        if let Some(login) = &token.made_by {
            let made = self.made_by.entry(login.clone()).or_default();
            made.insert(token.id.clone());
        }
    }

    pub(crate) fn remove_token(&mut self, token: &ApiToken) {
        self.token_hashes.remove(&token.hash);
        drop_from_set(&mut self.tokens_of, &token.subject, &token.id);
        if let Some(at) = token.expires_at {
            self.token_expiry.remove(&(at, token.id.clone()));
        }
        if let Some(login) = &token.made_by {
            drop_from_set(&mut self.made_by, login, &token.id);
        }
    }
}

/// Index keys of a session.
#[derive(PartialEq, Default)]
struct SessionKeys<'a> {
    agent: Option<&'a AgentId>,
    summary: Option<SessionSummary>,
    user: Option<UserId>,
    state: Option<StateKind>,
    waits_since: Option<u64>,
    ended_at: Option<u64>,
    deadline: Option<u64>,
    lasts_until: Option<u64>,
    may_idle: bool,
}

impl<'a> SessionKeys<'a> {
    fn of(session: &'a Session) -> Self {
        let waits = session.agent.is_none() && matches!(session.state, SessionState::Pending { .. });
        Self {
            agent: session.agent.as_ref(),
            summary: Some(SessionSummary::of(session)),
            user: Some(session.user_id),
            state: Some(session.state.kind()).filter(|state| *state != StateKind::Running),
            waits_since: waits.then_some(session.created_at),
            ended_at: session.state.ended_at(),
            deadline: session.state.deadline(),
            lasts_until: session
                .max_duration
                .filter(|_| !session.state.is_ending())
                .map(|ms| session.created_at.saturating_add(ms)),
            may_idle: matches!(session.state, SessionState::Running { .. }) && session.idle_timeout.is_some(),
        }
    }
}

fn line(command: &Command) -> Line {
    (command.agent.clone(), command.session.clone())
}

/// Returns the end of a command's backoff. `None` if it was only just queued.
fn backoff_end(command: &Command) -> Option<u64> {
    command.backoff().filter(|at| *at > command.created_at)
}

/// Returns the epoch of the connection that carried an open command.
fn in_flight_epoch(command: &Command) -> Option<Epoch> {
    match &command.state {
        CommandState::Sent { epoch, .. } if *epoch != Epoch(0) => Some(*epoch),
        CommandState::Acknowledged { epoch, .. } => Some(*epoch),
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => None,
    }
}

/// Returns the expiry of a command. Acknowledged commands do not expire.
fn expiry(command: &Command) -> Option<u64> {
    match &command.state {
        CommandState::Pending { .. } | CommandState::Sent { .. } => command.expires_at,
        CommandState::Acknowledged { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => None,
    }
}

/// Returns the time at which the agent's next response is overdue.
fn response_deadline(command: &Command) -> Option<u64> {
    match &command.state {
        CommandState::Sent { epoch, deadline, .. } if *epoch != Epoch(0) => Some(*deadline),
        CommandState::Acknowledged { deadline, .. } => Some(*deadline),
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => None,
    }
}

fn change_in_map<K: Ord + Clone, V: Ord + Clone>(
    index: &mut OrdMap<K, OrdSet<V>>,
    old: Option<K>,
    new: Option<K>,
    value: &V,
) {
    if old == new {
        return;
    }
    if let Some(key) = old {
        drop_from_set(index, &key, value);
    }
    if let Some(key) = new {
        index.entry(key).or_default().insert(value.clone());
    }
}

fn change_in_set<T: Ord + Clone>(set: &mut OrdSet<T>, old: Option<T>, new: Option<T>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        set.remove(&old);
    }
    if let Some(new) = new {
        set.insert(new);
    }
}

fn drop_from_set<K: Ord + Clone, V: Ord + Clone>(index: &mut OrdMap<K, OrdSet<V>>, key: &K, value: &V) {
    if let Some(set) = index.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            index.remove(key);
        }
    }
}

fn drop_from_map<K: Ord + Clone, P: Ord + Clone, V: Clone>(
    index: &mut OrdMap<K, OrdMap<P, V>>,
    key: &K,
    place: &P,
) {
    if let Some(map) = index.get_mut(key) {
        map.remove(place);
        if map.is_empty() {
            index.remove(key);
        }
    }
}

impl State {
    /// Rebuilds all indexes from the tables.
    pub(crate) fn rebuild_indexes(&mut self) {
        let mut index = Indexes::default();
        self.sessions
            .values()
            .for_each(|session| index.change_session(None, Some(session)));
        self.agents
            .values()
            .for_each(|agent| index.change_agent(None, Some(agent)));
        self.commands
            .values()
            .for_each(|command| index.add_command(command));
        self.tokens.values().for_each(|token| index.add_token(token));
        self.candidates()
            .for_each(|candidate| index.add_candidate(candidate));
        self.leases.values().for_each(|lease| index.add_lease(lease));
        for (key, recorded) in &self.recorded {
            index.add_recorded(*key, recorded);
        }
        self.index = index;
    }
}
