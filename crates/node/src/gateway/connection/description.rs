//! Turns the `describe` frames of a leading connection into at most one operation a second, and into none if nothing has changed.

use regent_state::limits::MAX_METADATA;
use regent_state::operation::AgentDescribed;
use regent_state::{Operation, State};
use regent_types::frame::Describe;
use regent_types::{Epoch, Time};

use super::Connection;
use crate::api::error::Result;
use crate::api::validate;
use crate::gateway::report_queues::ReportSubject;

/// Minimum time between two operations of one connection.
const DESCRIPTION_INTERVAL_MS: u64 = 1_000;
/// Feature level of [`Operation::AgentDescribed`].
const LEVEL: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Description {
    /// Last change on this connection. The applied state may not have it yet.
    latest: Option<AgentDescribed>,
    /// True until that is proposed.
    is_held: bool,
    not_before: u64,
}

impl Description {
    pub(super) fn next_due(&self) -> Option<u64> {
        self.is_held.then_some(self.not_before)
    }

    pub(super) fn take_held(&mut self) -> Option<Operation> {
        if !std::mem::take(&mut self.is_held) {
            return None;
        }
        self.latest.clone().map(Operation::AgentDescribed)
    }
}

impl Connection {
    /// Handles `describe`. `metadata` is the text of that field.
    pub(super) fn on_describe(
        &mut self,
        frame: Describe,
        metadata: Option<&str>,
        epoch: Epoch,
        (now, wall): (u64, Time),
        state: &State,
    ) {
        let Some(agent) = state.agent(&self.params.agent) else {
            return;
        };
        let known = match &self.description.latest {
            Some(latest) if latest.epoch == epoch => latest.clone(),
            Some(_) | None => AgentDescribed {
                agent: agent.id.clone(),
                epoch,
                labels: agent.own_labels.clone(),
                metadata: agent.metadata.to_string(),
            },
        };
        match changed_by(known.clone(), frame, metadata) {
            Ok(described) if described == known => {}
            Ok(described) => {
                self.description.latest = Some(described);
                self.description.is_held = true;
                self.describe_if_due(now, state);
            }
            Err(error) => self.refuse(
                "malformed",
                format!("invalid `describe`: {}", error.problem().detail),
                wall,
            ),
        }
    }

    /// Proposes the held description. During an upgrade it stays held, because the agent sends it only once.
    pub(super) fn describe_if_due(&mut self, now: u64, state: &State) {
        if self.description.next_due().is_none_or(|due| now < due) {
            return;
        }
        self.description.not_before = now + DESCRIPTION_INTERVAL_MS;
        if state.feature_level() >= LEVEL
            && let Some(operation) = self.description.take_held()
        {
            self.report(ReportSubject::Agent, operation);
        }
    }
}

fn changed_by(
    mut described: AgentDescribed,
    frame: Describe,
    metadata: Option<&str>,
) -> Result<AgentDescribed> {
    if let Some(labels) = frame.labels {
        validate::labels("labels", &labels)?;
        described.labels = labels;
    }
    if let Some(text) = metadata {
        described.metadata = validate::json("metadata", text, MAX_METADATA)?;
    }
    Ok(described)
}
