//! Turns an agent's reports about commands into operations.

use regent_state::operation::{
    CommandReport, OutcomeDetails, ReportSession, ReportedSession, ReportedStart, ReportedState,
};
use regent_state::{HAND_OUT_LEVEL, Operation, State, limits, record};
use regent_types::command::{MAX_JSON_BYTES, MAX_PROGRESS_CHARS};
use regent_types::frame::{Ack, Complete, FailedFrame, HOME_BYTES, Progress};
use regent_types::{CommandId, Epoch, json_text};

use super::interim::InterimReport;
use super::reports::{http_url, stored_json};
use super::{Connection, is_custom};
use crate::gateway::report_queues::ReportSubject;

impl Connection {
    pub(super) fn on_ack(&mut self, ack: Ack, epoch: Epoch, now: u64, state: &State) {
        let (subject, report) = self.command_report(ack.command_id, ack.run, epoch, state);
        if state.feature_level() < HAND_OUT_LEVEL {
            // An older leader cancels a command until it has the acknowledgement.
            return self.report(subject, Operation::CommandAcked(report));
        }
        let ack = InterimReport {
            subject,
            report,
            progress: None,
        };
        self.hold(ack, now);
    }

    pub(super) fn on_progress(&mut self, progress: Progress, epoch: Epoch, now: u64, state: &State) {
        metrics::counter!("regent_command_progress_total").increment(1);
        tracing::debug!(command = %progress.command_id, message = progress.message, percent = progress.percent, "progress");
        let message: String = progress.message.chars().take(MAX_PROGRESS_CHARS).collect();
        if !is_custom(state, &progress.command_id) {
            return self.on_session_progress(&progress.command_id, message, epoch, state);
        }
        if state.feature_level() < HAND_OUT_LEVEL {
            return;
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "it is clamped"
        )]
        let percent = progress.percent.map(|percent| percent.clamp(0.0, 100.0) as u8);
        let (subject, report) = self.command_report(progress.command_id, progress.run, epoch, state);
        let progress = Some(record::Progress {
            message: message.into(),
            percent,
        });
        self.hold(
            InterimReport {
                subject,
                report,
                progress,
            },
            now,
        );
    }

    fn hold(&mut self, report: InterimReport, now: u64) {
        if let Some(report) = self.interim.hold(report, now) {
            let (subject, operation) = report.into_operation();
            self.report(subject, operation);
        }
    }

    /// Proposes the reports that no outcome has replaced in time.
    pub(super) fn report_due(&mut self, now: u64) {
        for report in self.interim.take_due(now) {
            let (subject, operation) = report.into_operation();
            self.report(subject, operation);
        }
    }

    /// Returns the reports to propose before the disconnect. They say which commands the agent has started.
    pub(in crate::gateway) fn take_held_reports(&mut self) -> Vec<Operation> {
        self.interim
            .take_all()
            .map(|held| held.into_operation().1)
            .chain(self.description.take_held())
            .collect()
    }

    /// Reports the progress of a start or wake as the reason why the session does not run yet.
    fn on_session_progress(&mut self, id: &CommandId, reason: String, epoch: Epoch, state: &State) {
        let agent = self.params.agent.clone();
        let command = state.command(id).filter(|command| command.agent == agent);
        let Some((session, start)) =
            command.and_then(|command| Some((command.session.clone()?, command.start)))
        else {
            return;
        };
        let subject = ReportSubject::Session(session.clone());
        let session = ReportedSession {
            name: session,
            state: ReportedState::Starting,
            start: ReportedStart::Id(start),
            reason,
            url: None,
            metadata: String::new(),
            exit: None,
            last_output: None,
            home: None,
            is_ready: false,
            waits_for: None,
        };
        self.report(
            subject,
            Operation::ReportSession(ReportSession {
                agent,
                epoch,
                session,
            }),
        );
    }

    /// Reports a completed custom action with the text of its result.
    pub(super) fn on_custom_result(&mut self, complete: Complete, result: &str, epoch: Epoch, state: &State) {
        let can_omit = state.feature_level() >= OutcomeDetails::OMITTED_LEVEL;
        // An older leader would store a note in place of a larger result.
        let max_bytes = if can_omit {
            MAX_JSON_BYTES
        } else {
            limits::MAX_METADATA
        };
        let refusal = json_text::check(result, max_bytes).err();
        let omitted = complete
            .omitted
            .or(refusal.map(|why| format!("the result {why}")));
        if !can_omit && let Some(error) = omitted {
            return self.on_failed(
                FailedFrame::permanent(complete.command_id, complete.run, error),
                epoch,
                state,
            );
        }
        let progress = self.interim.replace_by_outcome(&complete.command_id);
        let (subject, report) = self.command_report(complete.command_id, complete.run, epoch, state);
        let completed = Operation::CommandCompleted {
            report,
            result: if omitted.is_some() { "null" } else { result }.to_owned(),
            url: None,
            metadata: None,
            details: OutcomeDetails {
                omitted: omitted.map(limits::cut),
                progress,
                ..OutcomeDetails::default()
            },
        };
        self.report(subject, completed);
    }

    /// Reports a completed command. `metadata` is that of the session if the result contains none.
    pub(super) fn on_complete(
        &mut self,
        complete: Complete,
        metadata: Option<String>,
        epoch: Epoch,
        state: &State,
    ) {
        if is_custom(state, &complete.command_id) {
            let result = complete.result.to_string();
            return self.on_custom_result(complete, &result, epoch, state);
        }
        let measures_home = state
            .command(&complete.command_id)
            .is_some_and(|command| command.payload.measured_home().is_some());
        self.interim.replace_by_outcome(&complete.command_id);
        let (subject, report) = self.command_report(complete.command_id, complete.run, epoch, state);
        let result = &complete.result;
        let in_result = result.get("metadata").filter(|metadata| metadata.is_object());
        let completed = Operation::CommandCompleted {
            report,
            result: stored_json(result),
            url: result["url"].as_str().and_then(http_url),
            metadata: in_result.map(stored_json).or(metadata),
            details: OutcomeDetails {
                waits_for: result["waitsFor"]
                    .as_str()
                    .map(|text| limits::cut(text.to_owned())),
                home_bytes: if measures_home {
                    result[HOME_BYTES].as_u64()
                } else {
                    None
                },
                ..OutcomeDetails::default()
            },
        };
        self.report(subject, completed);
    }

    pub(super) fn on_failed(&mut self, failed: FailedFrame, epoch: Epoch, state: &State) {
        let progress = self.interim.replace_by_outcome(&failed.command_id);
        let (subject, report) = self.command_report(failed.command_id, failed.run, epoch, state);
        let error = failed.error;
        let retryable = failed.retryable;
        self.report(
            subject,
            Operation::CommandFailed {
                report,
                error,
                retryable,
                details: OutcomeDetails {
                    is_home_missing: failed.home_missing,
                    is_waiting: failed.waiting,
                    is_stopped: failed.stopped && state.feature_level() >= HAND_OUT_LEVEL,
                    progress,
                    ..OutcomeDetails::default()
                },
            },
        );
    }

    /// Returns a report about a command, and its subject: the session of the command, if it has one.
    fn command_report(
        &self,
        id: CommandId,
        run: Option<u32>,
        epoch: Epoch,
        state: &State,
    ) -> (ReportSubject, CommandReport) {
        let subject = match state.command(&id).and_then(|command| command.session.clone()) {
            Some(session) => ReportSubject::Session(session),
            None => ReportSubject::Command(id.clone()),
        };
        let agent = self.params.agent.clone();
        (
            subject,
            CommandReport {
                id,
                run,
                agent,
                epoch,
            },
        )
    }
}
