//! Parsing and serialization of agent frames.
//!
//! Parse errors are short, whatever the frame contains, because they end up in logs and close frames.

use std::fmt;

use serde::Serialize;
use serde_json::{Map, Value};

use super::{AgentFrame, CommandFrame, ServerFrame};
use crate::Time;
use crate::json_text::{self, JsonText};
use crate::problem::cut;

/// A frame from an agent whose payload is not parsed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// Type of the frame.
    pub kind: String,
    /// The field `payload`. Without it, the fields beside `type`.
    pub payload: Value,
}

/// Error for a frame that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The message is not a JSON object with a `type`.
    #[error("frame is not a JSON object with a string \"type\": {0}")]
    NotAFrame(String),
    /// The payload is not valid for the type.
    #[error("cannot parse frame of type {kind:?}: {reason}")]
    Payload {
        /// Type of the frame.
        kind: String,
        /// Description of the error.
        reason: String,
    },
}

/// Maximum length of an error message in bytes. Messages quote the frame.
const MAX_ERROR: usize = 1_000;

impl FrameError {
    fn not_a_frame(why: &dyn fmt::Display) -> Self {
        let mut why = why.to_string();
        cut(&mut why, MAX_ERROR);
        Self::NotAFrame(why)
    }

    /// Returns the error for an invalid payload of this type.
    pub fn payload(mut kind: String, why: &dyn fmt::Display) -> Self {
        let mut reason = why.to_string();
        cut(&mut kind, MAX_ERROR);
        cut(&mut reason, MAX_ERROR);
        Self::Payload { kind, reason }
    }
}

const AGENT_FRAME_TYPES: [&str; 14] = [
    "hello",
    "heartbeat",
    "pong",
    "ack",
    "progress",
    "complete",
    "failed",
    "status",
    "describe",
    "homes",
    "home_size",
    "lease_campaign",
    "lease_keepalive",
    "lease_release",
];

const SERVER_FRAME_TYPES: [&str; 15] = [
    "welcome",
    "command",
    "command_stop",
    "error",
    "superseded",
    "lease_granted",
    "lease_lost",
    "lease_refused",
    "lease_observed",
    "lease_renewed",
    "ping",
    "shutdown",
    "stream_open",
    "members",
    "software",
];

impl Envelope {
    /// Parses the parts that all frames have.
    pub fn parse(text: &str) -> Result<Self, FrameError> {
        let mut rest: Map<String, Value> =
            serde_json::from_str(text).map_err(|error| FrameError::not_a_frame(&error))?;
        let Some(Value::String(kind)) = rest.remove("type") else {
            return Err(FrameError::not_a_frame(&"\"type\" is missing"));
        };
        // Validates the timestamp but does not use it: nothing depends on the clock of an agent.
        if let Some(timestamp) = rest.remove("timestamp")
            && let Err(error) = serde_json::from_value::<Option<Time>>(timestamp)
        {
            return Err(FrameError::payload(kind, &error));
        }
        let payload = rest.remove("payload").filter(|payload| !payload.is_null());
        let payload = payload.unwrap_or_else(|| rest.into());
        Ok(Self { kind, payload })
    }

    /// Parses the payload. Returns `None` if the type of the frame is unknown.
    pub fn into_frame(self) -> Result<Option<AgentFrame>, FrameError> {
        let Self { kind, payload } = self;
        if !AGENT_FRAME_TYPES.contains(&kind.as_str()) {
            return Ok(None);
        }
        // serde would accept an array as a list of field values.
        if !payload.is_object() {
            return Err(FrameError::payload(kind, &"the payload is not a JSON object"));
        }
        let tagged = Value::from_iter([("type", kind.as_str().into()), ("payload", payload)]);
        serde_json::from_value(tagged).map_err(|error| FrameError::payload(kind, &error))
    }
}

impl AgentFrame {
    /// Parses a frame from an agent. Returns `None` if its type is unknown.
    pub fn parse(text: &str) -> Result<Option<Self>, FrameError> {
        Envelope::parse(text)?.into_frame()
    }

    /// Serializes the frame with a timestamp.
    pub fn to_text(&self, now: Time) -> String {
        with_timestamp(self, Some(now))
    }
}

impl ServerFrame {
    /// Parses a frame from the control plane. Returns `None` if its type is unknown.
    pub fn parse(text: &str) -> Result<Option<Self>, FrameError> {
        let value: Value = serde_json::from_str(text).map_err(|error| FrameError::not_a_frame(&error))?;
        let Some(kind) = value.get("type").and_then(Value::as_str).map(str::to_owned) else {
            return Err(FrameError::not_a_frame(&"\"type\" is missing"));
        };
        if !SERVER_FRAME_TYPES.contains(&kind.as_str()) {
            return Ok(None);
        }
        serde_json::from_value(value)
            .map(Some)
            .map_err(|error| FrameError::payload(kind, &error))
    }

    /// Serializes the frame. Frames to StreamSpace agents have no timestamp (`None`).
    pub fn to_text(&self, now: Option<Time>) -> String {
        with_timestamp(self, now)
    }
}

impl CommandFrame<JsonText<'_>> {
    /// Serializes the frame like [`ServerFrame::Command`].
    pub fn to_text(&self, now: Time) -> String {
        #[derive(Serialize)]
        #[serde(tag = "type", rename = "command")]
        struct Tagged<'a> {
            payload: &'a CommandFrame<JsonText<'a>>,
        }
        with_timestamp(&Tagged { payload: self }, Some(now))
    }
}

fn with_timestamp(frame: &impl Serialize, now: Option<Time>) -> String {
    #[derive(Serialize)]
    struct Stamped<'a, F> {
        #[serde(flatten)]
        frame: &'a F,
        #[serde(skip_serializing_if = "Option::is_none")]
        timestamp: Option<Time>,
    }
    json_text::to_string(&Stamped {
        frame,
        timestamp: now,
    })
    .expect("frames contain only types that JSON supports")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Empty, MAX_FRAME};

    #[test]
    fn timestamps_can_be_text_numbers_or_absent() {
        for timestamp in ["\"2026-01-01T00:00:00Z\"", "1767225600", "1767225600000", "null"] {
            let text =
                format!(r#"{{"type":"heartbeat","timestamp":{timestamp},"payload":{{"activeSessions":2}}}}"#);
            assert!(
                matches!(AgentFrame::parse(&text), Ok(Some(AgentFrame::Heartbeat(h))) if h.active_sessions == 2)
            );
        }
        assert!(matches!(
            AgentFrame::parse(r#"{"type":"pong"}"#),
            Ok(Some(AgentFrame::Pong(_)))
        ));
    }

    #[test]
    fn unknown_types_are_not_errors() {
        assert_eq!(AgentFrame::parse(r#"{"type":"vnc_data","payload":{}}"#), Ok(None));
        assert!(AgentFrame::parse("{\"type\":\"ack\"}").is_err());
        assert!(AgentFrame::parse("[]").is_err());
        assert!(AgentFrame::parse("{\"type\":\"ack\"}\n{\"type\":\"ack\"}").is_err());
        assert_eq!(ServerFrame::parse(r#"{"type":"later","payload":{}}"#), Ok(None));
    }

    /// Regression: an array was accepted as a list of field values.
    #[test]
    fn payload_must_be_an_object() {
        for payload in [r#"["c1",1]"#, "[]", "1", "\"c1\""] {
            let text = format!(r#"{{"type":"ack","payload":{payload}}}"#);
            assert!(AgentFrame::parse(&text).is_err(), "{payload}");
        }
    }

    /// Regression: an unknown enum value inside the payload was reported as an unknown frame type.
    #[test]
    fn unknown_code_keeps_the_frame() {
        let text = r#"{"type":"lease_refused","payload":{"name":"jobs","code":"later","detail":"d"}}"#;
        assert!(matches!(
            ServerFrame::parse(text),
            Ok(Some(ServerFrame::LeaseRefused(refused))) if refused.code == crate::Code::Unknown
        ));
    }

    /// Regression: errors quoted whole frames of up to a megabyte, in the log and in the close frame.
    #[test]
    fn parse_errors_truncate_the_frame() {
        let long = "x".repeat(MAX_FRAME / 2);
        for text in [
            format!(r#"{{"type":"ack","payload":{{"commandId":"c","run":"{long}"}}}}"#),
            format!(r#"{{"type":"heartbeat","timestamp":"{long}"}}"#),
            format!(r#"{{"type":"heartbeat","payload":{{"capacity":{{"cpu":"{long}"}}}}}}"#),
        ] {
            let error = AgentFrame::parse(&text).unwrap_err().to_string();
            assert!(error.len() < 2_000, "{} bytes", error.len());
            assert!(error.contains("[...]"), "{error}");
        }
    }

    #[test]
    fn server_frames_round_trip() {
        let frame = ServerFrame::Ping(Empty {});
        assert_eq!(
            ServerFrame::parse(&frame.to_text(Some(Time(5_000)))),
            Ok(Some(frame.clone()))
        );
        assert!(!frame.to_text(None).contains("timestamp"));
    }
}
