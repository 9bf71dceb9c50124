//! Holds back the acknowledgement and the progress of a command, because each report is an entry of the log.
//!
//! An outcome implies the acknowledgement, and carries the last progress. So a short command logs neither, and a long one logs at most one
//! report a second. Invariant: a report that is held back is replaced by a later one, or proposed, at the latest when the socket closes.

use std::collections::BTreeMap;

use regent_state::Operation;
use regent_state::operation::{CommandProgressed, CommandReport};
use regent_state::record::Progress;
use regent_types::CommandId;

use crate::gateway::report_queues::ReportSubject;

/// Time for which an outcome can replace the first report about a command.
pub(super) const ACK_DELAY_MS: u64 = 100;
/// Minimum time between two reports of the progress of a command.
pub(super) const PROGRESS_INTERVAL_MS: u64 = 1_000;
/// Commands of one connection with a report that is held back. Further reports are proposed immediately.
const MAX_HELD: usize = 1_024;

/// An acknowledgement, or the progress that has followed it.
#[derive(Debug)]
pub(super) struct InterimReport {
    pub(super) subject: ReportSubject,
    pub(super) report: CommandReport,
    pub(super) progress: Option<Progress>,
}

impl InterimReport {
    pub(super) fn into_operation(self) -> (ReportSubject, Operation) {
        let report = self.report;
        let operation = match self.progress {
            Some(progress) => Operation::CommandProgressed(CommandProgressed { report, progress }),
            None => Operation::CommandAcked(report),
        };
        (self.subject, operation)
    }
}

#[derive(Debug)]
struct Slot {
    due_at: u64,
    /// `None` during the pause after a report of progress.
    held: Option<InterimReport>,
}

/// The reports that one connection holds back.
#[derive(Debug, Default)]
pub(super) struct InterimReports(BTreeMap<CommandId, Slot>);

impl InterimReports {
    /// Holds a report back. Returns it if there is no room.
    pub(super) fn hold(&mut self, mut report: InterimReport, now: u64) -> Option<InterimReport> {
        if self.0.len() >= MAX_HELD && !self.0.contains_key(&report.report.id) {
            return Some(report);
        }
        let slot = self.0.entry(report.report.id.clone()).or_insert(Slot {
            due_at: now + ACK_DELAY_MS,
            held: None,
        });
        if report.progress.is_none() {
            report.progress = slot.held.take().and_then(|earlier| earlier.progress);
        }
        slot.held = Some(report);
        None
    }

    /// Forgets a command whose outcome has arrived. Returns the progress that was not proposed.
    pub(super) fn replace_by_outcome(&mut self, id: &CommandId) -> Option<Progress> {
        self.0.remove(id)?.held?.progress
    }

    pub(super) fn next_due(&self) -> Option<u64> {
        self.0.values().map(|slot| slot.due_at).min()
    }

    /// Returns the reports to propose now.
    pub(super) fn take_due(&mut self, now: u64) -> Vec<InterimReport> {
        let mut due = Vec::new();
        self.0.retain(|_, slot| {
            if slot.due_at > now {
                return true;
            }
            let has_progress = slot.held.as_ref().is_some_and(|held| held.progress.is_some());
            due.extend(slot.held.take());
            slot.due_at = now + PROGRESS_INTERVAL_MS;
            has_progress
        });
        due
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = InterimReport> + use<> {
        std::mem::take(&mut self.0)
            .into_values()
            .filter_map(|slot| slot.held)
    }
}
