//! Sends the commands that the installed state has handed to this connection, and asks for those that no change set hands out.
//!
//! Invariant: a frame leaves only after the set that names this epoch is installed, and only once for each hand-out.

use std::collections::BTreeMap;

use regent_state::record::{ChangePosition, Command};
use regent_state::{Applied, Outcome, State};
use regent_types::frame::{CommandFrame, CommandStop, ServerFrame};
use regent_types::json_text::JsonText;
use regent_types::{CommandId, Epoch, Revision, Time};

use super::{Connection, ConnectionPhase, Effect, Protocol};
use crate::gateway::{payload, streamspace};
use crate::traces;

/// Retry delay of a request for a command that was not decided, for example because there is no leader.
pub(super) const RETRY_MS: u64 = 200;
/// Retry delay of a rejected request. It is longer because each rejection writes a log entry.
const REJECTED_RETRY_MS: u64 = 1_000;
/// Requests for commands that are in flight at the same time.
const MAX_REQUESTS: usize = 64;
/// Commands that are sent in one round, if the socket has room.
pub(in crate::gateway) const MAX_SENT_AT_ONCE: usize = 64;
/// Delay of the next round while further commands are handed out.
const NEXT_ROUND_MS: u64 = 2;

/// State of a request for a command: a proposal of `CommandSent`.
#[derive(Debug, Clone, Copy)]
enum RequestState {
    InFlight,
    /// It was decided at this revision, which this node may not have applied yet.
    DecidedAt(Revision),
    /// It has failed, and is repeated at this time.
    RetryAt(u64),
}

/// A frame that was sent. Its command is sent again if one of the three numbers changes.
#[derive(Debug, Clone, Copy)]
struct SentFrame {
    numbers: (u32, u32, u16),
    has_stop: bool,
}

/// The commands of one epoch.
#[derive(Debug, Default)]
pub(super) struct Dispatch {
    requests: BTreeMap<CommandId, RequestState>,
    /// Last change of a command that the connection has acted on.
    position: ChangePosition,
    sent: BTreeMap<CommandId, SentFrame>,
    /// Size of `sent` after its ended commands were last removed.
    sent_after_sweep: usize,
    /// Time at which to look at the state again.
    pub(super) next_at: Option<u64>,
}

impl Connection {
    /// Sends and requests the commands of the leading connection. `cluster_now` is the current cluster time.
    pub(super) fn dispatch(&mut self, state: &State, epoch: Epoch, now: u64, cluster_now: u64, wall: Time) {
        let has_more = self.send_commands(state, epoch, wall);
        self.request_commands(state, epoch, now, cluster_now);

        let backoff_end = state
            .next_wakeup(&self.params.agent)
            .filter(|at| *at > cluster_now);
        let retries = self
            .dispatch
            .requests
            .values()
            .filter_map(|request| match request {
                RequestState::RetryAt(at) => Some(*at),
                RequestState::InFlight | RequestState::DecidedAt(_) => None,
            });
        self.dispatch.next_at = retries
            .chain(backoff_end.map(|at| now + (at - cluster_now) + 1))
            .chain(has_more.then_some(now + NEXT_ROUND_MS))
            .min();
    }

    /// Acts on the commands that have changed. Returns true if some are left for the next round.
    fn send_commands(&mut self, state: &State, epoch: Epoch, wall: Time) -> bool {
        let agent = self.params.agent.clone();
        let mut changed = state.handed_to(&agent, epoch, self.dispatch.position);
        let room = if self.is_congested { 0 } else { MAX_SENT_AT_ONCE };
        for command in changed.by_ref().take(room) {
            self.dispatch.position = ChangePosition::of(command);
            let frame = SentFrame {
                numbers: (command.run, command.attempts, command.unanswered),
                has_stop: command.stop().is_some(),
            };
            match self.dispatch.sent.insert(command.id.clone(), frame) {
                Some(earlier) if earlier.numbers == frame.numbers => {
                    if !earlier.has_stop {
                        self.send_stop(command, wall);
                    }
                }
                Some(_) | None => self.send_command(command, state, wall),
            }
        }

        let Dispatch {
            sent,
            sent_after_sweep,
            ..
        } = &mut self.dispatch;
        if sent.len() > 2 * *sent_after_sweep + MAX_SENT_AT_ONCE {
            sent.retain(|id, _| state.command(id).is_some_and(|command| command.is_out()));
            *sent_after_sweep = sent.len();
        }
        changed.next().is_some()
    }

    fn send_command(&mut self, command: &Command, state: &State, wall: Time) {
        let ConnectionPhase::Joined { protocol, token, .. } = self.phase else {
            return;
        };
        let _span = traces::dispatch(state, &command.id, command.run, command.attempts).entered();
        metrics::counter!("regent_commands_sent_total").increment(1);
        tracing::debug!("command sent");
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
        let timeout_ms = command
            .execution()
            .and_then(|execution| execution.limits.timeout_ms);
        let frame = CommandFrame {
            command_id: command.id.clone(),
            run: command.run,
            action: command.action.as_str().to_owned(),
            payload: JsonText(payload.into()),
            token: token.unwrap_or_default(),
            attempt: command.attempts,
            deadline: timeout_ms.into_iter().chain(state.time_limit_ms(command)).min(),
            sender: command.custom().map(|custom| custom.sender.clone()),
            stop: command.stop().map(|stop| stop.cause.to_string()),
        };
        self.effects.push(Effect::Send(frame.to_text(wall)));
    }

    /// Sends the request to stop a command, if there is one.
    fn send_stop(&mut self, command: &Command, wall: Time) {
        if let Some(stop) = command.stop()
            && self.protocol() == Some(Protocol::Regent)
        {
            let frame = CommandStop {
                command_id: command.id.clone(),
                run: command.run,
                reason: stop.cause.to_string(),
            };
            self.send(&ServerFrame::CommandStop(frame), wall);
        }
    }

    /// Proposes `CommandSent` for the commands that are deliverable, and were not handed out by the set that made them so.
    fn request_commands(&mut self, state: &State, epoch: Epoch, now: u64, cluster_now: u64) {
        let requests = &mut self.dispatch.requests;
        requests.retain(|_, request| match request {
            RequestState::InFlight => true,
            RequestState::DecidedAt(revision) => *revision > state.revision(),
            RequestState::RetryAt(at) => *at > now,
        });
        for command in state.deliverable(&self.params.agent, cluster_now) {
            if requests.len() >= MAX_REQUESTS {
                break;
            }
            if requests.contains_key(&command.id) {
                continue;
            }
            requests.insert(command.id.clone(), RequestState::InFlight);
            self.effects.push(Effect::Dispatch {
                id: command.id.clone(),
                run: command.run,
                attempt: command.attempts + 1,
                epoch,
            });
        }
    }

    /// Handles the result of `CommandSent` for the connection `epoch`. The next call of `on_state` acts on it.
    pub(in crate::gateway) fn on_dispatch_result(
        &mut self,
        id: CommandId,
        epoch: Epoch,
        result: Result<(Revision, Applied), String>,
        now: u64,
    ) {
        if !matches!(self.phase, ConnectionPhase::Joined { epoch: current, .. } if current == epoch) {
            return; // from before this connection joined again
        }
        let request = match result {
            Ok((revision, Ok(Outcome::Record(_)))) => RequestState::DecidedAt(revision),
            // Another set may have handed it out. Its frame does not wait for this delay.
            Ok((_, applied)) => {
                tracing::debug!(command = %id, ?applied, "command was not handed out; retrying");
                RequestState::RetryAt(now + REJECTED_RETRY_MS)
            }
            Err(error) => {
                tracing::debug!(command = %id, error, "hand-out of a command was not decided; retrying");
                RequestState::RetryAt(now + RETRY_MS)
            }
        };
        self.dispatch.requests.insert(id, request);
    }
}
