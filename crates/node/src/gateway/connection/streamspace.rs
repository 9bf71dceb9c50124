//! Tracks the commands of a StreamSpace v2 agent, and repairs starts that fail with "already exists".
//!
//! These agents answer "already exists" when a start is repeated, which does not prove that the session runs.
//! The gateway therefore tells the agent to remove the existing resources, and the start is retried as a new
//! run. The home volume of a session is never removed. Creating the home is the agent's last step, so if only
//! the home exists, the rest was just created. The gateway then sends `wake_session`, which waits until the
//! session runs.

use std::collections::{BTreeMap, VecDeque};

use regent_state::State;
use regent_state::record::{Action, Command};
use regent_types::frame::{AgentFrame, Complete, FailedFrame, SessionTarget, StopSession};
use regent_types::{CommandId, Epoch, SessionName};
use serde_json::{Value, json};

use super::{Connection, Effect};
use crate::gateway::streamspace as v2;

/// Unanswered commands that are tracked; the oldest are dropped first. The agent executes commands one at a
/// time.
const MAX_UNANSWERED: usize = 1_024;

/// State of a StreamSpace v2 connection.
#[derive(Debug, Default)]
pub(super) struct Streamspace {
    /// Oldest first.
    unanswered: VecDeque<(CommandId, Option<SessionName>)>,
    /// Repairs in progress, by the id of the repair command.
    repairs: BTreeMap<CommandId, StartRepair>,
}

/// A command that the gateway sent to repair a failed start. It exists only on this connection, not in the
/// state.
#[derive(Debug)]
struct StartRepair {
    action: Action,
    start: CommandId,
    run: u32,
}

impl Streamspace {
    /// Tracks a command that was sent.
    pub(super) fn sent(&mut self, command: &CommandId, session: Option<&SessionName>) {
        self.answered(command);
        if self.unanswered.len() >= MAX_UNANSWERED {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((command.clone(), session.cloned()));
    }

    /// Stops tracking a command that was answered by its id.
    fn answered(&mut self, command: &CommandId) {
        self.unanswered.retain(|(id, _)| id != command);
    }

    /// Returns the command of a response without a command id: the oldest unanswered one of the same session, or the oldest
    /// of all.
    pub(super) fn identify(&mut self, session: Option<&str>) -> Option<CommandId> {
        let mut sessions = self.unanswered.iter().map(|(_, session)| session.as_ref());
        let position = sessions.position(|of| of.map(SessionName::as_str) == session);
        Some(self.unanswered.remove(position.unwrap_or(0))?.0)
    }
}

impl Connection {
    /// Handles the responses of a StreamSpace agent to commands. Returns frames that need no special treatment.
    pub(super) fn on_streamspace_frame(
        &mut self,
        frame: AgentFrame,
        epoch: Epoch,
        state: &State,
    ) -> Option<AgentFrame> {
        match frame {
            AgentFrame::Ack(ack) if self.streamspace.repairs.contains_key(&ack.command_id) => {}
            AgentFrame::Complete(complete) => {
                self.streamspace.answered(&complete.command_id);
                match self.streamspace.repairs.remove(&complete.command_id) {
                    Some(repair) => self.on_repair_result(repair, Ok(complete.result), epoch, state),
                    None => self.on_streamspace_complete(complete, epoch, state),
                }
            }
            AgentFrame::Failed(failed) => {
                self.streamspace.answered(&failed.command_id);
                match self.streamspace.repairs.remove(&failed.command_id) {
                    Some(repair) => self.on_repair_result(repair, Err(failed.error), epoch, state),
                    None => self.on_streamspace_failure(failed, epoch, state),
                }
            }
            other => return Some(other),
        }
        None
    }

    fn on_streamspace_complete(&mut self, complete: Complete, epoch: Epoch, state: &State) {
        let metadata = v2::metadata(&complete.result);
        self.on_complete(complete, metadata, epoch, state);
    }

    fn on_streamspace_failure(&mut self, failed: FailedFrame, epoch: Epoch, state: &State) {
        let command = state.command(&failed.command_id);
        if let Some(start) = command.filter(|command| command.action == Action::StartSession)
            && v2::already_exists(&failed.error)
            && self.repair(start, &failed.error)
        {
            return;
        }
        if !command.is_some_and(|command| v2::was_already_done(&command.action, &failed.error)) {
            return self.on_failed(failed, epoch, state);
        }
        tracing::info!(command = %failed.command_id, error = failed.error, "repeated command was already completed");
        let complete = Complete {
            command_id: failed.command_id,
            run: failed.run,
            result: json!({ "message": failed.error }),
            omitted: None,
        };
        self.on_complete(complete, None, epoch, state);
    }

    /// Repairs a start that failed with "already exists". Returns false if it cannot be repaired.
    fn repair(&mut self, start: &Command, error: &str) -> bool {
        let action = if v2::is_home(error) {
            Action::WakeSession
        } else {
            Action::StopSession
        };
        let (Some(session), Ok(id)) = (
            &start.session,
            CommandId::new(format!("{}-{}", start.id, action.as_str())),
        ) else {
            return false;
        };
        tracing::info!(command = %start.id, error, repair = action.as_str(), "session resources already exist; repairing the start");
        let payload = StopSession {
            measure_home_id: None,
            target: SessionTarget {
                session_id: session.clone(),
                start_id: start.start,
                generation: start.generation,
            },
            home_id: None,
            delete_pvc: false,
            grace_ms: None,
        };
        self.effects.push(Effect::Send(v2::command(
            &id,
            &action,
            &json!(payload).to_string(),
        )));
        self.streamspace.sent(&id, Some(session));
        let repair = StartRepair {
            action,
            start: start.id.clone(),
            run: start.run,
        };
        self.streamspace.repairs.insert(id, repair);
        true
    }

    /// Reports the result of a repaired start.
    fn on_repair_result(
        &mut self,
        repair: StartRepair,
        outcome: Result<Value, String>,
        epoch: Epoch,
        state: &State,
    ) {
        let (error, retryable) = match (repair.action, outcome) {
            (Action::WakeSession, Ok(result)) => {
                let complete = Complete {
                    command_id: repair.start,
                    run: Some(repair.run),
                    result,
                    omitted: None,
                };
                return self.on_streamspace_complete(complete, epoch, state);
            }
            (Action::WakeSession, Err(error)) => (error, false),
            // A failure to stop means that nothing is left to remove.
            _ => (
                "removed existing resources of the session; starting it again".to_owned(),
                true,
            ),
        };
        let failed = FailedFrame {
            retryable,
            ..FailedFrame::permanent(repair.start, Some(repair.run), error)
        };
        self.on_failed(failed, epoch, state);
    }
}
