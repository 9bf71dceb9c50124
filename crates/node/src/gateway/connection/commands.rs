//! Dispatches queued commands to the agent. A command frame is sent only after `CommandSent` is applied for
//! this epoch.

use regent_state::record::{Command, CommandState};
use regent_state::{AnyRecord, Applied, Outcome, State};
use regent_types::frame::CommandFrame;
use regent_types::json_text::JsonText;
use regent_types::{CommandId, Epoch, FencingToken, Revision, Time};

use super::{Connection, ConnectionPhase, DispatchState, Effect, Protocol};
use crate::gateway::{payload, streamspace};

/// Retry delay of a dispatch that was not decided, for example because there is no leader.
pub(super) const RETRY_MS: u64 = 200;
/// Retry delay of a rejected dispatch. It is longer because each rejection writes a log entry.
const REJECTED_RETRY_MS: u64 = 1_000;

impl Connection {
    /// Handles the result of `CommandSent`. `state` may be older than the decision.
    pub(in crate::gateway) fn on_dispatch_result(
        &mut self,
        (id, run, attempt, epoch): (CommandId, u32, u32, Epoch),
        result: Result<(Revision, Applied), String>,
        (state, now, wall): (&State, u64, Time),
    ) {
        let ConnectionPhase::Joined {
            protocol,
            epoch: current,
            token,
        } = self.phase
        else {
            return;
        };
        if epoch != current {
            return; // from before this connection joined again
        }
        let (revision, applied) = match result {
            Ok(decided) => decided,
            Err(error) => {
                tracing::debug!(command = %id, error, "command dispatch was not decided; retrying");
                self.retry_at(id, now + RETRY_MS);
                return;
            }
        };
        let command = match applied {
            Ok(Outcome::Record(AnyRecord::Command(command))) => Some(command),
            // An earlier attempt of this proposal may have been applied, with only its answer lost.
            Ok(_) => state.command(&id).cloned(),
            Err(rejection) => {
                tracing::debug!(command = %id, %rejection, "command dispatch was rejected; retrying");
                None
            }
        };
        let command = command.filter(|command| {
            let dispatched_to = match command.state {
                CommandState::Sent { epoch, .. } | CommandState::Acknowledged { epoch, .. } => Some(epoch),
                _ => None,
            };
            dispatched_to == Some(epoch) && command.run == run && command.attempts == attempt
        });
        let Some(command) = command else {
            self.retry_at(id, now + REJECTED_RETRY_MS);
            return;
        };
        self.dispatches.insert(id, DispatchState::DecidedAt(revision));
        metrics::counter!("regent_commands_sent_total").increment(1);
        tracing::debug!(command = %command.id, run, attempt, "command sent");
        self.send_command(&command, protocol, token, state, wall);
    }

    fn retry_at(&mut self, id: CommandId, until: u64) {
        self.dispatches.insert(id, DispatchState::RetryAt(until));
        self.next_dispatch_at = Some(self.next_dispatch_at.map_or(until, |at| at.min(until)));
    }

    fn send_command(
        &mut self,
        command: &Command,
        protocol: Protocol,
        token: Option<FencingToken>,
        state: &State,
        wall: Time,
    ) {
        let payload = payload::of(state, command);
        if protocol == Protocol::StreamSpace {
            self.streamspace.sent(&command.id, command.session.as_ref());
            self.effects.push(Effect::Send(streamspace::command(
                &command.id,
                &command.action,
                &payload,
            )));
            return;
        }
        let frame = CommandFrame {
            command_id: command.id.clone(),
            run: command.run,
            action: command.action.as_str().to_owned(),
            payload: JsonText(payload.into()),
            token: token.unwrap_or_default(),
            attempt: command.attempts,
            deadline: Some(command.action.timeout_ms()),
            stop: None,
            sender: command.custom().map(|custom| custom.sender.clone()),
        };
        self.effects.push(Effect::Send(frame.to_text(wall)));
    }
}
