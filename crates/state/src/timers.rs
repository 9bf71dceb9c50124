//! Operations that become due with time. The leader proposes them.
//!
//! The search reads one index of timers, so its cost depends on the number of due timers, not on the size of the state. It
//! remembers nothing: an operation that was lost in a change of leader is found again. Each condition is checked again when
//! the operation is evaluated, so a late or duplicate proposal is harmless.

use regent_types::duration::HumanDuration;
use regent_types::{CommandId, Revision, RolloutName, SessionName};

use crate::core::commands::delivery;
use crate::core::rollouts;
use crate::limits::MAX_PREFETCHES;
use crate::operation::{Operation, SessionOperation};
use crate::record::{AfterStop, Agent, Session, SessionState, SessionTimer, Timestamp};
use crate::state::State;
use crate::store::index::Timer;
use crate::workloads::homes::saves::SavedHome;
use crate::workloads::sessions::hosts::{self, DrainStep};
use crate::workloads::sessions::{overdue, transfers};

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
        for (agent, deadlines) in &self.index.commands.response_deadlines {
            let is_leading = self.agent(agent).is_some_and(|agent| agent.leading().is_some());
            for (at, id) in deadlines {
                if !is_leading || !search.continues_at(*at) {
                    break;
                }
                contain(|| search.command(*at, id));
            }
        }
        for (at, timer) in &self.index.timers {
            if !search.continues_at(*at) {
                break;
            }
            contain(|| search.timer(*at, timer));
        }
        contain(|| {
            if self.needs_prune(now) {
                search.push("prune".to_owned(), now, self.revision(), Operation::Prune);
            }
        });
        let operations = &mut search.due.operations;
        operations.sort_by_key(|due| !matches!(due.operation, Operation::CommandOverdue { .. }));
        search.due
    }
}

/// Runs the rule of one timer. If it panics, the hook reports that, and the other timers still run.
fn contain(rule: impl FnOnce()) {
    let _ = regent_panics::catch(rule);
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
            Timer::CommandStop(id) => self.command(at, id),
            Timer::Rollout(name) => self.rollout(name),
            Timer::Session(timer, name) => {
                if let Some(session) = state.session(name) {
                    self.session(at, *timer, session);
                }
            }
            // It only wakes the leader.
            Timer::Drain(_) => {}
            Timer::Move(agent) => {
                if let Some(agent) = state.agent(agent) {
                    self.drain(agent);
                }
            }
            Timer::Transfer(id) => {
                if let Some(home) = state.saved_home(*id) {
                    self.review(&home);
                }
            }
            Timer::HostLost(id) => {
                let Some(agent) = state.agent(id) else { return };
                if self.continues_at(self.reachable_since.saturating_add(agent.host_timeout())) {
                    let id = id.clone();
                    let changed = agent.changed;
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

    fn drain(&mut self, agent: &Agent) {
        let state = self.state;
        let id = &agent.id;
        let late_at = agent.drain_deadline().map(|at| at.0).filter(|at| *at <= self.now);
        let mut prefetches = 0;
        let mut sessions = state.sessions_of_agent(id);
        let mut is_moving = sessions.any(|session| {
            matches!(
                session.state,
                SessionState::Moving {
                    then: AfterStop::Start,
                    ..
                }
            )
        });
        for home in state.saved_homes_on(id).filter(|home| home.saves.writer == *id) {
            match (home.placed_session(), home.saves.target()) {
                (None, None) => self.review(&home),
                (Some(_), Some(_)) if home.saves.obstacle().is_none() => prefetches += 1,
                _ => {}
            }
        }
        for session in state.sessions_of_agent(id) {
            let saves = state.saves_of_session(session);
            let operation = match hosts::drain_step(state, session, agent, self.now) {
                Some(DrainStep::End) => Operation::EndSession,
                Some(DrainStep::StopHibernated) => Operation::StopHibernated,
                Some(DrainStep::Prefetch(..)) if prefetches < MAX_PREFETCHES => {
                    prefetches += 1;
                    Operation::MoveSession
                }
                // One at a time, so that the capacity which was found is still free when the program has ended.
                Some(DrainStep::Move) if !is_moving || (late_at.is_some() && saves.is_none()) => {
                    is_moving = true;
                    Operation::MoveSession
                }
                Some(DrainStep::Prefetch(..) | DrainStep::Move) | None => continue,
            };
            let operation = operation(self.request(session, format!("agent {id} is being drained")));
            let changed = saves.map_or(session.changed, |saves| saves.changed.max(session.changed));
            self.push(
                format!("drain {}", session.name),
                late_at.unwrap_or(0),
                changed,
                operation,
            );
        }
    }

    fn review(&mut self, home: &SavedHome) {
        if transfers::next_step(self.state, home).is_some() {
            let id = home.saves.id;
            let changed = home.saves.changed;
            self.push(format!("home {id}"), 0, changed, Operation::ReviewHome(id));
        }
    }

    fn session(&mut self, at: u64, timer: SessionTimer, session: &Session) {
        let name = &session.name;
        let changed = session.changed;
        let options = &session.options;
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
            SessionTimer::Stop => {
                let limit = HumanDuration(options.stop_after.unwrap_or_default());
                Operation::StopHibernated(self.request(session, format!("stopped after a pause of {limit}")))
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
            let id = command.id.clone();
            let changed = command.changed;
            self.push(
                format!("command {id}"),
                at,
                changed,
                Operation::CommandOverdue { id, changed },
            );
        }
    }

    fn rollout(&mut self, name: &RolloutName) {
        let Some(rollout) = self.state.rollout(name) else {
            return;
        };
        if rollouts::next_step(self.state, name, Timestamp(self.now)).is_some() {
            let operation = Operation::AdvanceRollout(name.clone());
            self.push(format!("rollout {name}"), 0, rollout.changed, operation);
        } else {
            self.continues_at(rollout.expires_at.0);
        }
    }

    fn request(&mut self, session: &Session, reason: String) -> SessionOperation {
        SessionOperation {
            name: session.name.clone(),
            command: (self.new_command)(),
            reason,
            if_match: Some(session.changed),
            empty_home: false,
            id: None,
            from_save: false,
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
