//! Answers the frames of an agent that the node cannot use, so that the author of the agent sees the cause.
//!
//! An outcome that cannot be read still ends its command if it names one. Otherwise the queue would wait for another report, and the
//! agent would only send the same one again.

use regent_state::State;
use regent_types::frame::{Complete, ErrorFrame, FailedFrame, FrameError, MAX_FRAME, ServerFrame};
use regent_types::{CommandId, Epoch, Time, json_text};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{CLOSE_POLICY, Connection, ConnectionPhase, Protocol, is_custom};

/// Consecutive malformed frames after which the connection is closed, so that the agent reconnects.
pub(super) const MAX_MALFORMED: u32 = 20;
/// Close code: a frame is too large.
const CLOSE_TOO_LARGE: u16 = 1009;
/// Characters of an unknown type that an answer repeats.
const MAX_TYPE_CHARS: usize = 64;

impl Connection {
    pub(super) fn on_unknown_type(&mut self, kind: &str, wall: Time) {
        let reason = if kind.starts_with("vnc_") {
            "vnc"
        } else {
            "unknown"
        };
        let kind: String = kind.chars().take(MAX_TYPE_CHARS).collect();
        self.refuse(reason, format!("this node knows no frame of type {kind:?}"), wall);
    }

    /// Handles a binary frame. The protocol has none.
    pub(in crate::gateway) fn on_binary(&mut self, now: u64, wall: Time) {
        self.received(now);
        self.refuse("binary", "frames must be text messages".to_owned(), wall);
    }

    /// Handles a frame that exceeds [`MAX_FRAME`]. The socket cannot skip it.
    pub(in crate::gateway) fn on_oversized(&mut self) {
        let reason = format!(
            "a frame has more than {MAX_FRAME} bytes; for a large result, send `complete` with `omitted`"
        );
        self.close(CLOSE_TOO_LARGE, reason);
    }

    pub(super) fn on_malformed(&mut self, text: &str, error: &FrameError, wall: Time, state: &State) {
        self.refuse("malformed", error.to_string(), wall);
        if let ConnectionPhase::Joined { epoch, .. } = self.phase {
            self.end_named_command(text, error, epoch, state);
        }
        self.malformed += 1;
        if self.malformed >= MAX_MALFORMED {
            let reason = format!("{MAX_MALFORMED} consecutive frames were malformed: {error}");
            self.close(CLOSE_POLICY, reason);
        }
    }

    pub(super) fn refuse(&mut self, reason: &'static str, detail: String, wall: Time) {
        metrics::counter!("regent_agent_frames_ignored_total", "reason" => reason).increment(1);
        tracing::debug!(detail, "ignored a frame");
        let is_regent = self
            .protocol()
            .map_or(self.params.expects_hello, |known| known == Protocol::Regent);
        if is_regent {
            self.send(&ServerFrame::Error(ErrorFrame { detail }), wall);
        }
    }

    fn end_named_command(&mut self, text: &str, error: &FrameError, epoch: Epoch, state: &State) {
        let readable = without_float_words(text);
        let payload = json_text::member(&readable, "payload").unwrap_or(&readable);
        let Some(command_id) = field::<CommandId>(payload, "commandId") else {
            return;
        };
        let run = field(payload, "run");
        let why = format!("the agent's report cannot be read: {error}");
        match field::<String>(&readable, "type").as_deref() {
            Some("complete") if is_custom(state, &command_id) => {
                let complete = Complete {
                    command_id,
                    run,
                    result: Value::Null,
                    omitted: Some(why),
                };
                self.on_custom_result(complete, "null", epoch, state);
            }
            Some("complete" | "failed") => {
                self.on_failed(FailedFrame::permanent(command_id, run, why), epoch, state);
            }
            Some(_) | None => {}
        }
    }
}

/// Makes a frame readable that has the words which Python writes for floats. It also changes such words in strings, but an id is
/// random hexadecimal, and only the id and the type are used.
fn without_float_words(text: &str) -> String {
    text.replace("NaN", "0").replace("Infinity", "0")
}

fn field<T: DeserializeOwned>(object: &str, key: &str) -> Option<T> {
    serde_json::from_str(json_text::member(object, key)?).ok()
}
