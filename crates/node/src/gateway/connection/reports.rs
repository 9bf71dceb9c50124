//! Turns the frames of a joined agent into operations: heartbeats and reports about sessions. `command_reports` has the others.
//!
//! Each operation carries the epoch of the connection. Applying it decides whether the epoch is still current.
//! Reports about one subject are applied in the order in which they were sent.

use std::collections::BTreeSet;

use axum::http::Uri;
use regent_state::operation::{
    AgentFolders, FreeDisk, ReportSession, ReportedHome, ReportedSession, ReportedStart, ReportedState,
};
use regent_state::record::{self, Disk};
use regent_state::{Operation, Outcome, Rejection, State, limits};
use regent_types::frame::{
    AgentFrame, DiskReport, Exit, Heartbeat, HomeSize, Homes, ServerFrame, SessionReport, Software,
};
use regent_types::session::SessionState;
use regent_types::{Epoch, FencingToken, Time, json_text};
use serde_json::Value;

use super::{CLOSE_TRY_LATER, Connection, ConnectionPhase, Effect};
use crate::gateway::report_queues::ReportSubject;

/// Maximum length of the id of a shared folder, in bytes.
const MAX_FOLDER_ID: usize = 64;
/// Delay after which a heartbeat counts as missed. That is written to the log, which a busy agent alone should not cause.
const HEARTBEAT_GRACE_MS: u64 = 5_000;
/// Required programs and images that agents look for. Keeps the frame small; further ones count as present.
const MAX_SOFTWARE: usize = 1_000;

impl Connection {
    pub(super) fn on_frame(
        &mut self,
        frame: AgentFrame,
        epoch: Epoch,
        token: Option<FencingToken>,
        (now, wall): (u64, Time),
        state: &State,
    ) {
        match frame {
            AgentFrame::Hello(_) => {
                metrics::counter!("regent_agent_frames_ignored_total", "reason" => "hello_twice")
                    .increment(1);
            }
            AgentFrame::Heartbeat(heartbeat) => {
                self.send_members(state, wall);
                self.send_software(state, wall);
                self.on_capacity(&heartbeat, epoch, state);
                if token.is_some() {
                    self.on_health(heartbeat, epoch, state);
                }
            }
            // That of a standby does not count.
            AgentFrame::Describe(_) | AgentFrame::Pong(_) => {}
            AgentFrame::Ack(ack) => self.on_ack(ack, epoch, now, state),
            AgentFrame::Progress(progress) => self.on_progress(progress, epoch, now, state),
            AgentFrame::Complete(complete) => self.on_complete(complete, None, epoch, state),
            AgentFrame::Failed(failed) => self.on_failed(failed, epoch, state),
            AgentFrame::Status(status) => self.on_status(status, epoch, state),
            AgentFrame::Homes(homes) => self.on_homes(homes, epoch, state),
            AgentFrame::HomeSize(HomeSize { home_id: home, bytes }) => {
                if state
                    .home(&home)
                    .is_some_and(|home| !home.is_temporary() && home.bytes != Some(bytes))
                {
                    let agent = self.params.agent.clone();
                    self.report(
                        ReportSubject::Agent,
                        Operation::HomeMeasured {
                            agent,
                            epoch,
                            home,
                            bytes,
                        },
                    );
                }
            }
            AgentFrame::LeaseKeepalive(keepalive) => self.on_keepalive(keepalive, token, wall, state),
            AgentFrame::LeaseRelease(release) => self.on_release(release, state),
            AgentFrame::LeaseCampaign(campaign) => self.on_campaign(campaign, epoch, now, wall),
        }
    }

    fn on_status(&mut self, status: SessionReport, epoch: Epoch, state: &State) {
        if status.state == SessionState::Unknown {
            metrics::counter!("regent_agent_frames_ignored_total", "reason" => "unknown_state").increment(1);
            return tracing::debug!(session = %status.session_id, "ignored an unknown session state");
        }
        // A restarted agent checks all its sessions again, and most of them are known to be ready.
        let is_ready = state
            .session(&status.session_id)
            .is_some_and(|session| session.state.kind() == SessionState::Running);
        if is_ready && status.state == SessionState::Running && (status.ready || status.waits_for.is_some()) {
            return;
        }
        let subject = ReportSubject::Session(status.session_id.clone());
        let agent = self.params.agent.clone();
        let session = reported(status);
        self.report(
            subject,
            Operation::ReportSession(ReportSession {
                agent,
                epoch,
                session,
            }),
        );
    }

    /// Reports the homes that the state does not know. Usually there are none, and nothing is written.
    fn on_homes(&mut self, Homes { homes }: Homes, epoch: Epoch, state: &State) {
        let mut homes: Vec<_> = homes
            .into_iter()
            .take(Homes::MAX)
            .map(ReportedHome::from)
            .collect();
        let unknown = state.unknown_homes(&homes);
        let is_unknown_copy = |home: &_| state.saves_of_unknown_copy(&self.params.agent, home).is_some();
        homes.retain(|home| unknown.contains(&home.id) || is_unknown_copy(home));
        if !homes.is_empty() {
            let agent = self.params.agent.clone();
            self.report(
                ReportSubject::Agent,
                Operation::ReportHomes { agent, epoch, homes },
            );
        }
    }

    /// Reports the capacity in a heartbeat. Writes to the log only if it changed, so that idle agents write
    /// nothing.
    pub(super) fn on_capacity(&mut self, heartbeat: &Heartbeat, epoch: Epoch, state: &State) {
        let (Some(reported), Some(agent)) = (heartbeat.capacity, state.agent(&self.params.agent)) else {
            return;
        };
        let mut capacity = agent.capacity;
        capacity.max_sessions = reported.max_sessions.or(capacity.max_sessions);
        capacity.cpu = reported.cpu.map(|cpu| cpu.0).or(capacity.cpu);
        capacity.memory = reported.memory.map(|memory| memory.0).or(capacity.memory);
        let capacity = capacity.at_most(agent.set_by_operator.capacity);
        if capacity != agent.capacity {
            let agent = self.params.agent.clone();
            self.report(
                ReportSubject::Agent,
                Operation::AgentCapacity {
                    agent,
                    epoch,
                    capacity,
                },
            );
        }
    }

    /// Sends the software that the templates require if it has changed.
    fn send_software(&mut self, state: &State, wall: Time) {
        let required: BTreeSet<_> = state
            .templates()
            .values()
            .flat_map(|template| &template.settings.placement.software)
            .collect();
        let required = required.iter().copied().take(MAX_SOFTWARE);
        if required.clone().ne(&self.software) {
            self.software = required.cloned().collect();
            let names = self.software.clone();
            self.send(&ServerFrame::Software(Software { names }), wall);
        }
    }

    /// Reports the health in a heartbeat of the leading replica, if it changed.
    fn on_health(&mut self, heartbeat: Heartbeat, epoch: Epoch, state: &State) {
        let agent = self.params.agent.clone();
        let problem = heartbeat.problem.map(limits::cut);
        self.effects.extend(heartbeat.disk.map(Effect::RecordDisk));
        if heartbeat.shutting_down && state.agent(&agent).is_some_and(|known| !known.is_shutting_down) {
            self.report(
                ReportSubject::Agent,
                Operation::AgentShuttingDown(agent.clone(), epoch),
            );
        }
        let Some(known) = state.agent(&agent) else {
            return;
        };
        // Only the rules for saved homes need the disk in the log.
        let needs_disk = known.capabilities.machine.is_some() && state.stores().next().is_some();
        let disk = heartbeat.disk.filter(|disk| needs_disk && disk.size > 0);
        let disk = disk.map(|DiskReport { free, size, .. }| Disk { free, size });
        if let Some(disk) = disk
            && disk.replaces(known.disk)
        {
            let agent = agent.clone();
            self.report(ReportSubject::Agent, Operation::AgentDisk { agent, epoch, disk });
        }
        if let Some(bytes_wanted) = heartbeat.bytes_wanted
            && let Some(bytes) = state.bytes_to_free(&agent, bytes_wanted, disk)
        {
            let agent = agent.clone();
            self.report(
                ReportSubject::Agent,
                Operation::FreeDisk(FreeDisk { agent, epoch, bytes }),
            );
        }
        if let Some(mut ids) = heartbeat.folder_ids {
            ids.retain(|name, id| known.capabilities.folders.contains(name) && id.len() <= MAX_FOLDER_ID);
            if ids != known.folder_ids && state.feature_level() >= 3 {
                let agent = agent.clone();
                self.report(
                    ReportSubject::Agent,
                    Operation::AgentFolders(AgentFolders { agent, epoch, ids }),
                );
            }
        }
        let missing = heartbeat.missing.as_ref().or(known.missing.as_ref());
        let missing = missing.map(|names| names.intersection(&self.software).cloned().collect());
        if known.problem != problem || known.missing != missing {
            self.report(
                ReportSubject::Agent,
                Operation::AgentHealth {
                    agent,
                    epoch,
                    problem,
                    is_low_on_disk: heartbeat.low_on_disk,
                    missing,
                },
            );
        }
    }

    /// Records a sign of life.
    pub(super) fn received(&mut self, now: u64) {
        self.received_at = now;
        if self.is_silent {
            self.set_silent(false);
        }
    }

    /// Returns the time at which a leading agent has missed a heartbeat.
    pub(super) fn silent_at(&self) -> Option<u64> {
        let leads = matches!(self.phase, ConnectionPhase::Joined { token: Some(_), .. });
        (leads && !self.is_silent).then(|| self.received_at + self.params.heartbeat_ms + HEARTBEAT_GRACE_MS)
    }

    pub(super) fn set_silent(&mut self, is_silent: bool) {
        if let ConnectionPhase::Joined { epoch, .. } = self.phase {
            self.is_silent = is_silent;
            let agent = self.params.agent.clone();
            self.report(
                ReportSubject::Agent,
                Operation::AgentSilent {
                    agent,
                    epoch,
                    is_silent,
                },
            );
        }
    }

    pub(super) fn report(&mut self, subject: ReportSubject, operation: Operation) {
        if let Some((subject, operation)) = self.reports.push(subject, operation) {
            self.effects.push(Effect::Report { subject, operation });
        }
    }

    /// Handles the result of a report and proposes the next one.
    pub(in crate::gateway) fn on_report_result(
        &mut self,
        subject: &ReportSubject,
        result: Result<Result<Outcome, Rejection>, String>,
    ) {
        match result {
            Ok(Ok(_)) => {}
            // Does not close the connection: the report may carry an earlier epoch of this connection. The
            // applied state shows whether this connection is superseded.
            Ok(Err(Rejection::Superseded)) => {
                metrics::counter!("regent_agent_reports_superseded_total").increment(1);
            }
            Ok(Err(rejection)) => {
                metrics::counter!("regent_agent_reports_rejected_total").increment(1);
                tracing::debug!(?subject, %rejection, "report was rejected");
            }
            Err(error) => self.close(CLOSE_TRY_LATER, format!("failed to write a report: {error}")),
        }
        if let Some((subject, operation)) = self.reports.complete(subject)
            && !matches!(self.phase, ConnectionPhase::Closed)
        {
            self.effects.push(Effect::Report { subject, operation });
        }
        self.resign_if_reported();
    }
}

/// Returns the URL of a session if it is a valid HTTP(S) URL. An agent could otherwise report `javascript:`
/// URLs or terminal escape sequences.
pub(super) fn http_url(url: &str) -> Option<String> {
    let uri: Option<Uri> = if url.contains(char::is_control) {
        None
    } else {
        url.parse().ok()
    };
    let is_web = uri.is_some_and(|uri| {
        uri.host().is_some_and(|host| !host.is_empty())
            && matches!(uri.scheme_str(), Some(scheme) if ["http", "https"].contains(&scheme))
    });
    if !is_web && !url.is_empty() {
        tracing::warn!(url, "ignored a session URL that is not http or https");
    }
    is_web.then(|| url.to_owned())
}

/// Returns the JSON text to store for a value from an agent. JSON that is too large or too deep is replaced by a note.
pub(super) fn stored_json(value: &Value) -> String {
    let text = value.to_string();
    match json_text::check(&text, limits::MAX_METADATA) {
        Ok(()) => text,
        Err(why) => serde_json::json!({ "omitted": format!("it {why}") }).to_string(),
    }
}

/// Converts a session in `hello`.
pub(super) fn in_hello(mut report: SessionReport) -> ReportedSession {
    report.generation.get_or_insert(0);
    reported(report)
}

pub fn reported(report: SessionReport) -> ReportedSession {
    let state = match report.state {
        // These say only that the agent has the session.
        SessionState::Pending
        | SessionState::Starting
        | SessionState::Waking
        | SessionState::Restarting
        | SessionState::Unknown => ReportedState::Starting,
        SessionState::Running | SessionState::Hibernating | SessionState::Terminating => {
            ReportedState::Running
        }
        SessionState::Hibernated => ReportedState::Hibernated,
        SessionState::Terminated => ReportedState::Exited,
        SessionState::Failed | SessionState::Lost => ReportedState::Failed,
    };
    let exit = report.exit.map(|exit| match exit {
        Exit::Code(code) => record::Exit::Code(code),
        Exit::Signal(signal) => record::Exit::Signal(signal),
        Exit::OutOfMemory => record::Exit::OutOfMemory,
        Exit::Removed => record::Exit::Removed,
        Exit::Unhealthy => record::Exit::Unhealthy,
        Exit::OutOfDisk => record::Exit::OutOfDisk,
        Exit::Fenced => record::Exit::Fenced,
        Exit::Evicted => record::Exit::Evicted,
        Exit::Unknown => record::Exit::Unknown,
    });
    let metadata = Some(&report.metadata).filter(|metadata| !metadata.is_null());
    ReportedSession {
        name: report.session_id,
        state,
        start: match (report.start_id, report.generation) {
            (Some(id), _) => ReportedStart::Id(id),
            (None, Some(number)) => ReportedStart::Generation(number),
            (None, None) => ReportedStart::Current,
        },
        reason: report.reason,
        url: report.url.as_deref().and_then(http_url),
        metadata: metadata.map_or_default(stored_json),
        home: report.home_id,
        exit,
        last_output: report.last_output.map(Into::into),
        is_ready: report.ready,
        waits_for: report.waits_for.map(limits::cut),
    }
}

#[cfg(test)]
mod tests {
    use super::http_url;

    #[test]
    fn only_http_urls_are_accepted() {
        for url in [
            "http://127.0.0.1:8080/",
            "https://h/vnc.html?a=b#c",
            "HTTP://[::1]:80",
        ] {
            assert_eq!(http_url(url).as_deref(), Some(url));
        }
        for url in [
            "",
            "javascript:alert(1)",
            "file:///etc/passwd",
            "//h/",
            "http:///x",
            "http://h/#\u{1b}[2J",
        ] {
            assert_eq!(http_url(url), None, "{url:?}");
        }
    }
}
