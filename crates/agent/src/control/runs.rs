//! Queued, running and finished runs of commands.
//!
//! Invariants: a known run never starts a second time; commands with the same scope execute one at a time,
//! oldest first; all collections are bounded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use regent_types::frame::CommandFrame;
use regent_types::{FencingToken, HomeId, SessionName};

use crate::execute::action::{CommandScope, home_of};
use crate::execute::journal::{Outcome, RunKey};

/// Default number of commands executed in parallel. Slow starts do not block other commands, and the machine
/// is not overloaded.
pub const MAX_PARALLEL: usize = 16;
/// Maximum number of queued commands. Further commands are not acknowledged, so the control plane delivers
/// them again. It sends at most 64 at a time.
pub const MAX_QUEUED: usize = 256;
/// Maximum number of remembered outcomes. A redelivery of a forgotten run executes it again, which is safe
/// because actions are idempotent.
pub const MAX_REMEMBERED: usize = 4096;

/// Returns the run that a command belongs to.
pub fn key_of(command: &CommandFrame) -> RunKey {
    RunKey {
        command: command.command_id.clone(),
        run: command.run,
    }
}

/// Group of commands of which one may run even if all slots are taken.
#[derive(Debug, PartialEq, Eq)]
struct Lane {
    action: String,
    /// `None` if the payload names no user.
    user: Option<String>,
}

fn lane_of(command: &CommandFrame) -> Lane {
    let user = command.payload.get("user").and_then(|user| user.as_str());
    Lane {
        action: command.action.clone(),
        user: user.map(str::to_owned),
    }
}

#[derive(Debug)]
struct RunningCommand {
    scope: CommandScope,
    lane: Lane,
    home: Option<HomeId>,
}

#[derive(Debug)]
enum RunState {
    Queued,
    Running {
        token: FencingToken,
        /// The same command, if it was redelivered with a newer fencing token while it was running.
        redelivered: Option<Box<CommandFrame>>,
    },
    Done(Outcome),
}

/// Status of a delivered run.
#[derive(Debug)]
pub(crate) enum RunStatus {
    /// The run was never delivered before.
    New,
    /// The run is queued or running.
    InProgress,
    /// The run has finished.
    Done(Outcome),
}

/// Table of all known runs.
#[derive(Debug)]
pub(crate) struct RunTable {
    /// Maximum number of commands executed in parallel.
    parallel: usize,
    states: BTreeMap<RunKey, RunState>,
    /// Finished runs, in the order in which they are forgotten.
    finished: VecDeque<RunKey>,
    queue: VecDeque<CommandFrame>,
    running: BTreeMap<RunKey, RunningCommand>,
    /// Finished runs with a deferred report. Bounded by the number of running commands, because no command
    /// starts while reports are deferred.
    unreported: BTreeSet<RunKey>,
    /// Sessions that the agent is halting by itself. Their commands wait.
    pub(crate) halting: BTreeSet<SessionName>,
}

impl RunTable {
    /// Creates an empty table.
    pub(crate) fn new(parallel: usize) -> Self {
        Self {
            parallel,
            states: BTreeMap::new(),
            finished: VecDeque::new(),
            queue: VecDeque::new(),
            running: BTreeMap::new(),
            unreported: BTreeSet::new(),
            halting: BTreeSet::new(),
        }
    }

    /// Returns the run that is executing for a session.
    pub(crate) fn running_for(&self, session: &SessionName) -> Option<RunKey> {
        let about = |scope: &CommandScope| matches!(scope, CommandScope::Session(name) if name == session);
        let found = self.running.iter().find(|(_, run)| about(&run.scope));
        found.map(|(key, _)| key.clone())
    }

    /// Returns the status of a delivered run.
    pub(crate) fn status(&mut self, command: &CommandFrame) -> RunStatus {
        match self.states.get_mut(&key_of(command)) {
            None => RunStatus::New,
            Some(RunState::Queued) => RunStatus::InProgress,
            Some(RunState::Running { token, redelivered }) => {
                if command.token > *token {
                    *redelivered = Some(Box::new(command.clone()));
                }
                RunStatus::InProgress
            }
            Some(RunState::Done(outcome)) => RunStatus::Done(outcome.clone()),
        }
    }

    /// Queues a new command. Returns `false` if the queue is full.
    #[must_use]
    pub(crate) fn enqueue(&mut self, command: CommandFrame) -> bool {
        if self.queue.len() >= MAX_QUEUED {
            return false;
        }
        self.states.insert(key_of(&command), RunState::Queued);
        self.queue.push_back(command);
        true
    }

    /// Drops the queued commands that match.
    pub(crate) fn drop_if(&mut self, is_dropped: impl Fn(&CommandFrame) -> bool) {
        self.queue.retain(|command| {
            if is_dropped(command) {
                self.states.remove(&key_of(command));
            }
            !is_dropped(command)
        });
    }

    /// Queues a command before all others, because it was delivered before them.
    pub(crate) fn enqueue_first(&mut self, command: CommandFrame) {
        self.states.insert(key_of(&command), RunState::Queued);
        self.queue.push_front(command);
    }

    /// Returns the oldest command with a free scope and a free home, and marks it as running.
    ///
    /// Commands wait for sessions, so one user could occupy all slots. If they are taken, a command still starts if no other
    /// of its lane is running.
    pub(crate) fn start_next(&mut self, is_blocked: impl Fn(&CommandFrame) -> bool) -> Option<CommandFrame> {
        if self.running.len() >= self.parallel.saturating_mul(2) {
            return None;
        }
        let has_slot = self.running.len() < self.parallel;
        let mut busy: BTreeSet<CommandScope> = self.running.values().map(|run| run.scope.clone()).collect();
        busy.extend(self.halting.iter().cloned().map(CommandScope::Session));
        let at = self.queue.iter().position(|command| {
            let is_lane_free = || self.running.values().all(|run| run.lane != lane_of(command));
            let is_home_free = || {
                home_of(command).is_none_or(|home| self.running.values().all(|run| run.home != Some(home)))
            };
            // Mark the scope as busy even if this command must wait, so that later commands of the scope do not overtake it.
            let is_scope_free = busy.insert(CommandScope::of(command));
            is_scope_free && (has_slot || is_lane_free()) && is_home_free() && !is_blocked(command)
        })?;
        let command = self.queue.remove(at).expect("the position is within the queue");
        let key = key_of(&command);
        let state = RunState::Running {
            token: command.token,
            redelivered: None,
        };
        self.states.insert(key.clone(), state);
        self.running.insert(
            key,
            RunningCommand {
                scope: CommandScope::of(&command),
                lane: lane_of(&command),
                home: home_of(&command),
            },
        );
        Some(command)
    }

    /// Marks a run as no longer running. Returns the command if it was redelivered with a newer fencing token.
    /// The caller must then call [`RunTable::remember`] or [`RunTable::forget`].
    pub(crate) fn finish(&mut self, key: &RunKey) -> Option<CommandFrame> {
        self.running.remove(key);
        match self.states.get_mut(key) {
            Some(RunState::Running { redelivered, .. }) => redelivered.take().map(|command| *command),
            Some(RunState::Queued | RunState::Done(_)) | None => None,
        }
    }

    /// Stores an outcome. Returns the oldest runs that were removed to make room.
    pub(crate) fn remember(&mut self, key: RunKey, outcome: Outcome) -> Vec<RunKey> {
        if !matches!(
            self.states.insert(key.clone(), RunState::Done(outcome)),
            Some(RunState::Done(_))
        ) {
            self.finished.push_back(key);
        }
        let surplus = self.finished.len().saturating_sub(MAX_REMEMBERED);
        let forgotten: Vec<RunKey> = self.finished.drain(..surplus).collect();
        for oldest in &forgotten {
            self.states.remove(oldest);
            self.unreported.remove(oldest);
        }
        forgotten
    }

    /// Removes a run, so that a redelivery executes it again.
    pub(crate) fn forget(&mut self, key: &RunKey) {
        self.running.remove(key);
        self.states.remove(key);
    }

    /// Drops all queued commands. The control plane delivers them again.
    pub(crate) fn drop_queued(&mut self) {
        self.drop_if(|_| true);
    }

    /// Defers the report of a finished run.
    pub(crate) fn defer_report(&mut self, key: RunKey) {
        self.unreported.insert(key);
    }

    /// Returns and clears all deferred reports.
    pub(crate) fn take_unreported(&mut self) -> Vec<(RunKey, Outcome)> {
        let unreported = std::mem::take(&mut self.unreported);
        unreported
            .into_iter()
            .filter_map(|key| match self.states.get(&key) {
                Some(RunState::Done(outcome)) => Some((key, outcome.clone())),
                Some(RunState::Queued | RunState::Running { .. }) | None => None,
            })
            .collect()
    }

    /// Drops all deferred reports. A redelivery is answered with the recorded outcome.
    pub(crate) fn clear_unreported(&mut self) {
        self.unreported.clear();
    }

    /// Returns whether the run is executing.
    pub(crate) fn is_running(&self, key: &RunKey) -> bool {
        self.running.contains_key(key)
    }

    /// Returns whether no command is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.halting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Regression: sessions that ignored SIGTERM delayed the starts of all users.
    #[test]
    fn slow_commands_of_one_lane_do_not_block_another() {
        let mut runs = RunTable::new(2);
        let commands = [
            ("stop_session", "a"),
            ("stop_session", "b"),
            ("stop_session", "c"),
            ("start_session", "c"),
            ("start_session", "d"),
            ("start_session", "e"),
        ];
        for (id, (action, session)) in commands.into_iter().enumerate() {
            let command = json!({
                "commandId": format!("c{id}"), "run": 1, "action": action, "payload": { "sessionId": session },
                "token": 1, "attempt": 1,
            });
            assert!(runs.enqueue(serde_json::from_value(command).unwrap()));
        }
        let started: Vec<_> = std::iter::from_fn(|| runs.start_next(|_| false)).collect();
        let started: Vec<_> = started
            .iter()
            .map(|command| command.command_id.as_str())
            .collect();
        assert_eq!(started, ["c0", "c1", "c4"]);
    }
}
