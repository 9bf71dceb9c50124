//! The move of a home to another agent.
//!
//! Invariant: the phase is `Restored` only while the target has the save that the home needs now.

use regent_types::{AgentId, Revision};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_FAILED_TARGETS, TARGET_TIMEOUT_MS};
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// Current move of a home, and the failures of earlier attempts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Progress of the current attempt.
    pub phase: MovePhase,
    /// Targets whose restores have kept failing since the last complete move, the latest last.
    pub failed_targets: Vec<AgentId>,
    /// Earliest time at which a drain stops the program again, after a failed attempt.
    pub retry_at: Option<Deadline>,
}

/// Progress of a move. Each new save leads from `Restored` back to `Restoring`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    /// The home has no target.
    #[default]
    Idle,
    /// The target lacks the current save.
    Restoring {
        /// The target.
        target: Target,
        /// Revision since which that save is the current one.
        needed: Revision,
        /// Time from which another failed restore makes the move look for another target.
        deadline: Option<Deadline>,
    },
    /// The target has the current save. It gets the home as soon as that save is final.
    Restored(Target),
}

/// An agent that is about to get a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The agent. It is the writer itself in a revert, or if that has lost its files.
    pub agent: AgentId,
    /// Revision at which it was chosen. Identifies the move.
    pub since: Revision,
    /// Ticket of its last complete restore.
    pub restored: Revision,
    /// Origin of its folder after that restore.
    pub origin: Revision,
}

impl Move {
    /// Returns true if the target lacks the current save.
    pub fn is_restoring(&self) -> bool {
        matches!(self.phase, MovePhase::Restoring { .. })
    }

    pub(crate) fn begin(&mut self, agent: AgentId, revision: Revision) {
        self.phase = MovePhase::Restoring {
            target: Target {
                agent,
                since: revision,
                restored: Revision(0),
                origin: Revision(0),
            },
            needed: revision,
            deadline: None,
        };
    }

    /// Records that the target needs another save from this revision on.
    pub(crate) fn save_changed(&mut self, revision: Revision) {
        match &mut self.phase {
            MovePhase::Idle => {}
            MovePhase::Restoring { needed, .. } => *needed = revision,
            MovePhase::Restored(target) => {
                self.phase = MovePhase::Restoring {
                    target: target.clone(),
                    needed: revision,
                    deadline: None,
                };
            }
        }
    }

    /// Returns true if a job with this ticket restores the save that the target lacks.
    pub(crate) fn waits_for(&self, ticket: Revision) -> bool {
        matches!(self.phase, MovePhase::Restoring { needed, .. } if ticket >= needed)
    }

    pub(crate) fn restore_succeeded(&mut self, ticket: Revision, origin: Revision) {
        let MovePhase::Restoring {
            target,
            needed,
            deadline,
        } = &mut self.phase
        else {
            return;
        };
        self.failed_targets.retain(|agent| *agent != target.agent);
        target.restored = target.restored.max(ticket);
        target.origin = target.origin.max(origin);
        *deadline = None;
        if ticket >= *needed {
            self.phase = MovePhase::Restored(target.clone());
        }
    }

    /// Lets the move avoid a target that has been failing for some time.
    pub(crate) fn restore_failed(&mut self, now: Timestamp) {
        let MovePhase::Restoring { target, deadline, .. } = &mut self.phase else {
            return;
        };
        // The first failure starts the timeout.
        let deadline = deadline.get_or_insert(now.after(TARGET_TIMEOUT_MS));
        if deadline.0 > now.0 {
            return;
        }
        self.failed_targets.retain(|agent| *agent != target.agent);
        self.failed_targets.push(target.agent.clone());
        if self.failed_targets.len() > MAX_FAILED_TARGETS {
            self.failed_targets.remove(0);
        }
    }

    pub(crate) fn finish(&mut self) {
        self.phase = MovePhase::Idle;
        self.failed_targets.clear();
    }
}

impl Correct for Move {
    fn correct(&mut self, correction: Correction) {
        if let MovePhase::Restoring { deadline, .. } = &mut self.phase {
            deadline.correct(correction);
        }
        self.retry_at.correct(correction);
    }
}
