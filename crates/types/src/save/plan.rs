//! Decides what a duty means for the copy that an agent has. Agents and the model test of the cluster both call it.
//!
//! The cluster can lag behind a machine, for example after a restore from a backup. Invariant: a plan overwrites or deletes a
//! copy only if that is incomplete, was written by the same move, or is known to be saved. An outdated copy never becomes
//! the latest save.

use super::{Duty, JobResult};
use crate::{Revision, SaveId};

/// A complete copy of a home on an agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalCopy {
    /// Move that has last written it.
    pub transfer: Option<Revision>,
    /// Last save that was made from it or restored into it.
    pub base: Option<SaveId>,
    /// False if it lacks a later save or restore, for example because an older disk was mounted.
    pub is_current: bool,
}

/// Action of an agent for a duty.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are those of the duty")]
pub enum Plan<'a> {
    /// Send this result, and touch nothing.
    Report(JobResult),
    /// Save the copy.
    Save {
        base: Option<&'a SaveId>,
        compact: bool,
        last: bool,
        verify: bool,
    },
    /// Mark the copy as partial, and make it equal to a save.
    Restore { save: &'a SaveId, transfer: Revision },
    /// Delete the copy if it still equals its base. Otherwise report `found`.
    DeleteIfUnchanged,
    /// Delete whatever is there, and report `missing`.
    Delete,
}

impl Duty {
    /// Returns true if the job must wait until no program uses the home.
    pub fn needs_unused_home(&self) -> bool {
        !matches!(self, Self::Save { last: false, .. })
    }

    /// Returns the action for this duty. `copy` is `None` if the agent has no copy, or only a part of one.
    pub fn plan(&self, copy: Option<&LocalCopy>) -> Plan<'_> {
        let is_written_by = |transfer: &Revision| copy.is_some_and(|copy| copy.transfer == Some(*transfer));
        let comes_from = |save: &SaveId| copy.is_some_and(|copy| copy.base.as_ref() == Some(save));
        let is_current = copy.is_some_and(|copy| copy.is_current);
        match self {
            Self::Save { .. } if !is_current => Plan::Report(JobResult::Missing),
            Self::Save {
                base,
                compact,
                last,
                verify,
            } => Plan::Save {
                base: base.as_ref(),
                compact: *compact,
                last: *last,
                verify: *verify,
            },

            // The first report may be on its way, and the session may start at any moment.
            Self::Restore { save, transfer, .. } if is_written_by(transfer) && comes_from(save) => {
                Plan::Report(JobResult::Restored)
            }
            Self::Restore {
                save,
                transfer,
                overwrite,
            } if copy.is_none() || (*overwrite && is_current) || is_written_by(transfer) => Plan::Restore {
                save,
                transfer: *transfer,
            },

            Self::Cancel(transfer) if copy.is_none() || is_written_by(transfer) => Plan::Delete,
            // This move has not touched the files that are here.
            Self::Cancel(_) => Plan::Report(JobResult::Missing),

            Self::Discard(_) if copy.is_none() => Plan::Delete,
            Self::Discard(Some(save)) if comes_from(save) => Plan::DeleteIfUnchanged,

            Self::Restore { .. } | Self::Discard(_) => Plan::Report(JobResult::Found),
            Self::Export { .. } => Plan::Report(JobResult::Failed {
                error: "an export needs a stream".to_owned(),
                damaged: false,
            }),
        }
    }
}
