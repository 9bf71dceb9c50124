//! Operations that become due with time. The leader proposes them.
//!
//! The search reads one index of timers, so its cost depends on the number of due timers, not on the size of the state. It
//! remembers nothing: an operation that was lost in a change of leader is found again. Each condition is checked again when
//! the operation is applied, so a late or duplicate proposal is harmless.

use regent_types::duration::HumanDuration;
use regent_types::{AgentId, CommandId, Revision, SessionName};

use crate::commands::delivery;
use crate::operation::{Operation, RequestFields, SessionOperation};
use crate::record::{Session, SessionState, SessionTimer, Timestamp};
use crate::sessions::{hosts, overdue};
use crate::state::State;
use crate::store::index::Timer;

/// Result of [`State::due`].
#[derive(Debug, Default)]
pub struct Due {
    /// Operations to propose. Those about commands come first, because their failure explains more than a session's deadline.
    pub operations: Vec<DueOperation>,
    /// Cluster time at which the next operation may become due.
    pub next_at: Option<u64>,
}

/// An operation that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueOperation {
    /// Rule and record that the operation results from.
    pub subject: String,
    /// Cluster time since which it is due.
    pub at: u64,
    /// Revision of the record. Proposing the operation twice for the same revision would have the same result.
    pub changed: Revision,
    /// The operation.
    pub operation: Operation,
}

impl State {
    /// Returns up to `limit` operations that are due at `now`, in cluster time. `idle_since` returns the time of the last
    /// use of a session, and `reachable_since` is the time since which agents could connect; neither is part of
    /// the state. `new_command` creates a command id.
    pub fn due(
        &self,
        now: u64,
        limit: usize,
        reachable_since: u64,
        idle_since: &dyn Fn(&SessionName) -> u64,
        new_command: &mut dyn FnMut() -> CommandId,
    ) -> Due {
        let mut search = Search {
            state: self,
            now,
            limit,
            reachable_since,
            idle_since,
            new_command,
            due: Due::default(),
        };
        // Deadlines of responses run only while their agent has a leading connection, so each agent has its own index.
        for (agent, deadlines) in &self.index.response_deadlines {
            let is_leading = self.agent(agent).is_some_and(|agent| agent.leading().is_some());
            for (at, id) in deadlines {
                if !is_leading || !search.continues_at(*at) {
                    break;
                }
                search.command(*at, id);
            }
        }
        for (at, timer) in &self.index.timers {
            if !search.continues_at(*at) {
                break;
            }
            search.timer(*at, timer);
        }
        if self.needs_prune(now) {
            search.push("prune".to_owned(), now, self.revision(), Operation::Prune);
        }
        let operations = &mut search.due.operations;
        operations.sort_by_key(|due| !matches!(due.operation, Operation::CommandOverdue { .. }));
        search.due
    }
}

struct Search<'a> {
    state: &'a State,
    now: u64,
    limit: usize,
    reachable_since: u64,
    idle_since: &'a dyn Fn(&SessionName) -> u64,
    new_command: &'a mut dyn FnMut() -> CommandId,
    due: Due,
}

impl Search<'_> {
    fn timer(&mut self, at: u64, timer: &Timer) {
        let state = self.state;
        match timer {
            Timer::CommandExpiry(id) => self.command(at, id),
            Timer::Session(timer, name) => {
                if let Some(session) = state.session(name) {
                    self.session(at, *timer, session);
                }
            }
            Timer::Drain(agent) => {
                let live = state
                    .sessions_of_agent(agent)
                    .filter(|session| !session.state.is_ending())
                    .filter(|session| !session.options.is_movable() || hosts::can_begin_move(session));
                for session in live.take(self.limit) {
                    self.drain(at, agent, session);
                }
            }
            Timer::Move(agent) => {
                // One at a time, so that the capacity which was found is still free when the program has ended.
                let mut sessions = state.sessions_of_agent(agent);
                if sessions.any(|session| matches!(session.state, SessionState::Moving { .. })) {
                    return;
                }
                let next = (state.sessions_of_agent(agent)).find(|session| {
                    hosts::can_begin_move(session) && hosts::has_room_elsewhere(state, session)
                });
                if let Some(session) = next {
                    self.drain(at, agent, session);
                }
            }
            Timer::HostLost(id) => {
                let Some(agent) = state.agent(id) else { return };
                if self.continues_at(self.reachable_since.saturating_add(agent.host_timeout())) {
                    let (id, changed) = (id.clone(), agent.changed);
                    self.push(
                        format!("host {id}"),
                        at,
                        changed,
                        Operation::HostTimedOut { id, changed },
                    );
                }
            }
        }
    }

    fn drain(&mut self, at: u64, agent: &AgentId, session: &Session) {
        let request = self.request(session, format!("agent {agent} is being drained"));
        let operation = if session.options.is_movable() {
            Operation::MoveSession(request)
        } else {
            Operation::EndSession(request)
        };
        self.push(format!("drain {}", session.name), at, session.changed, operation);
    }

    fn session(&mut self, at: u64, timer: SessionTimer, session: &Session) {
        let (name, changed, options) = (&session.name, session.changed, &session.options);
        let operation = match timer {
            SessionTimer::Overdue if !overdue::is_due(self.state, session, Timestamp(self.now)) => return,
            SessionTimer::Overdue => Operation::SessionOverdue {
                name: name.clone(),
                changed,
                command: (self.new_command)(),
            },
            SessionTimer::Restart => {
                Operation::RestartSession(self.request(session, format!("restarted: {}", session.reason)))
            }
            SessionTimer::MaxDuration => {
                let limit = HumanDuration(options.max_duration.unwrap_or_default());
                Operation::EndSession(
                    self.request(session, format!("reached its maximum duration of {limit}")),
                )
            }
            SessionTimer::Idle => {
                let limit = options.idle_timeout.unwrap_or_default();
                if !self.continues_at((self.idle_since)(name).saturating_add(limit)) {
                    return;
                }
                Operation::HibernateSession(
                    self.request(session, format!("idle for {}", HumanDuration(limit))),
                )
            }
        };
        self.push(format!("{timer:?} {name}"), at, changed, operation);
    }

    fn command(&mut self, at: u64, id: &CommandId) {
        if let Some(command) = self.state.command(id)
            && delivery::due(self.state, command, Timestamp(self.now)).is_some()
        {
            let (id, changed) = (command.id.clone(), command.changed);
            self.push(
                format!("command {id}"),
                at,
                changed,
                Operation::CommandOverdue { id, changed },
            );
        }
    }

    fn request(&mut self, session: &Session, reason: String) -> SessionOperation {
        SessionOperation {
            name: session.name.clone(),
            command: (self.new_command)(),
            reason,
            if_match: Some(session.changed),
            optional: RequestFields::default(),
        }
    }

    /// Returns true if this time has come and there is room for more operations. Notes a later time as the next one.
    fn continues_at(&mut self, at: u64) -> bool {
        if at > self.now {
            self.due.next_at = Some(self.due.next_at.map_or(at, |next| next.min(at)));
        }
        at <= self.now && self.due.operations.len() < self.limit
    }

    fn push(&mut self, subject: String, at: u64, changed: Revision, operation: Operation) {
        if self.due.operations.len() < self.limit {
            self.due.operations.push(DueOperation {
                subject,
                at,
                changed,
                operation,
            });
        }
    }
}
