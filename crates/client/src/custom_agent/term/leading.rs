//! The frames that only a leader sends: its description, the answers to commands, and the release of its lease.

use regent_types::frame::{AgentFrame, LeaseReleaseFrame};
use tokio_tungstenite::tungstenite::Message;

use super::{Connection, End, Term};
use crate::clock::boot_ms;
use crate::custom_agent::handler::{HandlerEvent, RunningHandler};
use crate::custom_agent::outcome::Outcome;
use crate::custom_agent::runs::Step;

impl Term<'_> {
    /// Sends the labels and the metadata, unless this connection has their latest state. The node ignores those of a standby.
    pub(super) async fn describe_if_due(&self, connection: &mut Connection) -> Result<(), End> {
        if connection.awaits_welcome || connection.has_released || !self.guard.is_valid(boot_ms()) {
            return Ok(());
        }
        if *self.settings.description.borrow() == connection.description {
            return Ok(());
        }
        connection.description = self.settings.description.borrow().clone();
        let frame = AgentFrame::Describe(connection.description.clone());
        self.send(connection, &frame).await
    }

    /// Starts, acknowledges or refuses the waiting commands that are due.
    pub(super) async fn answer_commands(&mut self, connection: &mut Connection) -> Result<(), End> {
        if connection.awaits_welcome || connection.has_released {
            return Ok(());
        }
        while self.guard.is_valid(boot_ms())
            && let Some(step) = self.worker.runs.next(!self.settings.is_stopping())
        {
            match step {
                Step::Start(ack, delivery) => {
                    // First, because the run counts as started even if the connection now breaks.
                    let handler =
                        RunningHandler::start(&self.settings.handlers, *delivery, self.guard.valid_until());
                    self.worker.handler = Some(handler);
                    self.send(connection, &AgentFrame::Ack(ack)).await?;
                }
                Step::Known(ack, outcome) => {
                    self.send(connection, &AgentFrame::Ack(ack)).await?;
                    if let Some(outcome) = outcome {
                        self.report(connection, &outcome).await?;
                    }
                }
                Step::Refuse(outcome) => self.report(connection, &outcome).await?,
            }
        }
        Ok(())
    }

    /// Sends the progress or the outcome of the running handler.
    pub(super) async fn forward(
        &mut self,
        connection: &mut Connection,
        event: HandlerEvent,
    ) -> Result<(), End> {
        let (progress, returned) = match event {
            HandlerEvent::Progress(progress) => {
                return self.send(connection, &AgentFrame::Progress(progress)).await;
            }
            HandlerEvent::Returned(progress, returned) => (progress, returned),
        };
        self.worker.handler = None;
        let Some(outcome) = self.worker.runs.finish(returned) else {
            return Err(End::LeaseLost("the handler has given up".to_owned()));
        };
        self.check_guard()?;
        if let Some(progress) = progress {
            self.send(connection, &AgentFrame::Progress(progress)).await?;
        }
        self.report(connection, &outcome).await
    }

    async fn report(&self, connection: &mut Connection, outcome: &Outcome) -> Result<(), End> {
        connection.has_reported = true;
        self.write(connection, Message::Text(outcome.text())).await
    }

    /// Releases the lease during an orderly stop, once no handler runs.
    pub(super) async fn release_if_due(&self, connection: &mut Connection) -> Result<(), End> {
        if !self.settings.is_stopping() {
            return Ok(());
        }
        let Some(token) = self.token else {
            return Err(End::Stopped);
        };
        if connection.awaits_welcome || connection.has_released || self.worker.handler.is_some() {
            return Ok(());
        }
        self.check_guard()?;
        // An earlier connection may have lost it.
        if !connection.has_reported
            && let Some(outcome) = self.worker.runs.outcome_under(token)
        {
            self.report(connection, &outcome).await?;
        }
        connection.has_released = true;
        let release = LeaseReleaseFrame {
            name: self.lease(),
            token,
            reported: true,
        };
        self.send(connection, &AgentFrame::LeaseRelease(release)).await
    }
}
