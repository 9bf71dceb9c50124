//! Parsing and serialization of agent frames, including the variants that StreamSpace agents send.
//!
//! Parse errors are short, whatever the frame contains, because they end up in logs and close frames.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{AgentFrame, CommandResponse, ServerFrame};
use crate::Time;
use crate::problem::cut;

/// Result of parsing a frame from an agent.
#[derive(Debug, Clone, PartialEq)]
pub enum ParsedFrame {
    /// A known frame.
    Frame(AgentFrame),
    /// A response without a command id, from StreamSpace's Docker agent.
    Response(CommandResponse),
    /// A frame of an unknown type. The gateway counts and ignores it.
    Unknown(String),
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

    fn payload(mut kind: String, why: &dyn fmt::Display) -> Self {
        let mut reason = why.to_string();
        cut(&mut kind, MAX_ERROR);
        cut(&mut reason, MAX_ERROR);
        Self::Payload { kind, reason }
    }
}

const AGENT_FRAME_TYPES: [&str; 11] = [
    "hello",
    "heartbeat",
    "pong",
    "ack",
    "progress",
    "complete",
    "failed",
    "status",
    "lease_campaign",
    "lease_keepalive",
    "lease_release",
];

const SERVER_FRAME_TYPES: [&str; 11] = [
    "welcome",
    "command",
    "superseded",
    "lease_granted",
    "lease_lost",
    "lease_refused",
    "lease_observed",
    "lease_renewed",
    "ping",
    "shutdown",
    "stream_open",
];

impl AgentFrame {
    /// Parses a frame from an agent. Also accepts the variants of StreamSpace agents.
    pub fn parse(text: &str) -> Result<ParsedFrame, FrameError> {
        let mut object: Map<String, Value> =
            serde_json::from_str(text).map_err(|error| FrameError::not_a_frame(&error))?;
        let Some(Value::String(mut kind)) = object.remove("type") else {
            return Err(FrameError::not_a_frame(&"\"type\" is missing"));
        };
        // Validates the timestamp but does not use it: nothing depends on the clock of an agent.
        if let Some(timestamp) = object.remove("timestamp")
            && !timestamp.is_null()
            && let Err(error) = serde_json::from_value::<Time>(timestamp)
        {
            return Err(FrameError::payload(kind, &error));
        }
        if kind == "command_error" {
            "failed".clone_into(&mut kind);
        }
        let is_response = kind == "command_response";
        if !is_response && !AGENT_FRAME_TYPES.contains(&kind.as_str()) {
            return Ok(ParsedFrame::Unknown(kind));
        }
        let payload = match object.remove("payload") {
            None | Some(Value::Null) => Value::Object(object),
            // Rejects arrays, which serde accepts as a list of field values.
            Some(payload @ Value::Object(_)) => payload,
            Some(_) => return Err(FrameError::payload(kind, &"the payload is not a JSON object")),
        };
        if is_response {
            let response = CommandResponse::deserialize(&payload);
            return match response {
                Ok(response) => Ok(ParsedFrame::Response(CommandResponse {
                    result: payload,
                    ..response
                })),
                Err(error) => Err(FrameError::payload(kind, &error)),
            };
        }
        let tagged = Value::from_iter([("type", kind.as_str().into()), ("payload", payload)]);
        serde_json::from_value(tagged)
            .map(ParsedFrame::Frame)
            .map_err(|error| FrameError::payload(kind, &error))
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

fn with_timestamp(frame: &impl Serialize, now: Option<Time>) -> String {
    #[derive(Serialize)]
    struct Stamped<'a, F> {
        #[serde(flatten)]
        frame: &'a F,
        #[serde(skip_serializing_if = "Option::is_none")]
        timestamp: Option<Time>,
    }
    serde_json::to_string(&Stamped {
        frame,
        timestamp: now,
    })
    .expect("frames contain only types that JSON supports")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CommandId;
    use crate::frame::{Ack, Empty, MAX_FRAME};

    #[test]
    fn timestamps_can_be_text_numbers_or_absent() {
        for timestamp in ["\"2026-01-01T00:00:00Z\"", "1767225600", "1767225600000", "null"] {
            let text =
                format!(r#"{{"type":"heartbeat","timestamp":{timestamp},"payload":{{"activeSessions":2}}}}"#);
            assert!(
                matches!(AgentFrame::parse(&text), Ok(ParsedFrame::Frame(AgentFrame::Heartbeat(h))) if h.active_sessions == 2)
            );
        }
        assert!(matches!(
            AgentFrame::parse(r#"{"type":"pong"}"#),
            Ok(ParsedFrame::Frame(AgentFrame::Pong(_)))
        ));
    }

    #[test]
    fn parses_frames_of_streamspace_agents() {
        let ack = AgentFrame::parse(r#"{"type":"ack","commandId":"c1"}"#).unwrap();
        assert_eq!(
            ack,
            ParsedFrame::Frame(AgentFrame::Ack(Ack {
                command_id: CommandId::new("c1").unwrap(),
                run: None
            }))
        );
        let failed =
            AgentFrame::parse(r#"{"type":"command_error","payload":{"commandId":"c1","error":"no"}}"#)
                .unwrap();
        assert!(
            matches!(failed, ParsedFrame::Frame(AgentFrame::Failed(f)) if f.error == "no" && !f.retryable)
        );
    }

    #[test]
    fn unknown_types_are_not_errors() {
        assert_eq!(
            AgentFrame::parse(r#"{"type":"vnc_data","payload":{}}"#),
            Ok(ParsedFrame::Unknown("vnc_data".to_owned()))
        );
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
    fn unknown_code_is_a_payload_error() {
        let text = r#"{"type":"lease_refused","payload":{"name":"jobs","code":"later","detail":"d"}}"#;
        assert!(matches!(
            ServerFrame::parse(text),
            Err(FrameError::Payload { kind, .. }) if kind == "lease_refused"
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
