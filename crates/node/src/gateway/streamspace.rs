//! Translates the protocol of StreamSpace v2 agents.
//!
//! These agents send no `hello`, omit the run of a command from acknowledgements, and use other names for
//! session states. They read only `command`, `ping` and `shutdown` frames, without a timestamp: one of the
//! agents expects a string there, the other a number. They do not know runs, so a repeated command may fail
//! because the first attempt succeeded.

use std::collections::BTreeMap;

use regent_state::limits::MAX_METADATA;
use regent_state::record::Action;
use regent_types::CommandId;
use regent_types::frame::{Envelope, FrameError};
use regent_types::json_text;
use regent_types::session::SessionState;
use serde::Deserialize;
use serde_json::{Value, json};

/// Payload of `command_response`, the only response of StreamSpace's Docker agent. It does not contain the command id.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CommandResponse {
    success: bool,
    session_id: Option<String>,
    #[serde(default)]
    error: String,
}

/// Rewrites a frame of a StreamSpace agent as one of Regent's protocol. `answered` returns the command that a response about
/// this session belongs to.
pub(super) fn translate(
    frame: &mut Envelope,
    answered: impl FnOnce(Option<&str>) -> Option<CommandId>,
) -> Result<(), FrameError> {
    let Some(fields) = frame.payload.as_object_mut() else {
        return Ok(());
    };
    match frame.kind.as_str() {
        "command_error" => "failed".clone_into(&mut frame.kind),
        "command_response" => {
            let response = CommandResponse::deserialize(&frame.payload);
            let response = response.map_err(|error| FrameError::payload(frame.kind.clone(), &error))?;
            let Some(id) = answered(response.session_id.as_deref()) else {
                return Ok(());
            };
            (frame.kind, frame.payload) = if response.success {
                (
                    "complete".to_owned(),
                    json!({ "commandId": id, "result": frame.payload }),
                )
            } else {
                (
                    "failed".to_owned(),
                    json!({ "commandId": id, "error": response.error }),
                )
            };
        }
        "status" => {
            if let Some(Value::String(name)) = fields.get_mut("state") {
                state(name).as_str().clone_into(name);
            }
            if let Some(metadata) = fields.remove("platformMetadata") {
                fields.insert("metadata".to_owned(), metadata);
            }
        }
        _ => {}
    }
    Ok(())
}

fn state(name: &str) -> SessionState {
    match name.to_ascii_lowercase().as_str() {
        "pending" | "creating" | "starting" | "waking" => SessionState::Starting,
        "running" | "active" | "ready" | "started" | "terminating" | "hibernating" => SessionState::Running,
        "hibernated" | "sleeping" | "paused" => SessionState::Hibernated,
        "terminated" | "stopped" | "exited" | "completed" | "deleted" | "succeeded" => {
            SessionState::Terminated
        }
        "failed" | "error" | "crashed" => SessionState::Failed,
        _ => SessionState::Unknown,
    }
}

/// Returns a `command` frame. These agents delete a volume only with a stop.
pub(super) fn command(id: &CommandId, action: &Action, payload: &str) -> String {
    let action = if *action == Action::RemoveHome {
        &Action::StopSession
    } else {
        action
    };
    let (id, action) = (json!(id), json!(action.as_str()));
    format!(r#"{{"payload":{{"action":{action},"commandId":{id},"payload":{payload}}},"type":"command"}}"#)
}

/// Returns whether the error means that an earlier attempt has already carried out the command.
pub(super) fn was_already_done(action: &Action, error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    match action {
        Action::StopSession | Action::RemoveHome => error.contains("not found") || error.contains("notfound"),
        Action::StartSession | Action::HibernateSession | Action::WakeSession | Action::Custom(_) => false,
    }
}

/// Returns whether a start failed because a resource of the session exists, as reported by Kubernetes or
/// Docker. Only Regent creates resources with session names, so an earlier attempt created it. The session may
/// still not run.
pub(super) fn already_exists(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    ["already exists", "alreadyexists", "already in use by container"]
        .iter()
        .any(|text| error.contains(text))
}

/// Returns whether the existing resource is the session's home volume.
pub(super) fn is_home(error: &str) -> bool {
    error.contains("persistentvolumeclaims")
}

/// Returns the session metadata in the result of a start or wake: where the session runs.
pub(super) fn metadata(result: &Value) -> Option<String> {
    let fields = ["podName", "podIP", "container"];
    let found = fields.iter().filter_map(|name| Some((*name, result.get(name)?)));
    let found: BTreeMap<_, _> = found.collect();
    let text = json!(found).to_string();
    (!found.is_empty() && json_text::check(&text, MAX_METADATA).is_ok()).then_some(text)
}

#[cfg(test)]
mod tests {
    use regent_types::frame::AgentFrame;

    use super::*;

    #[test]
    fn states_are_translated() {
        assert_eq!(state("Running"), SessionState::Running);
        assert_eq!(state("sleeping"), SessionState::Hibernated);
        assert_eq!(state("terminated"), SessionState::Terminated);
        assert_eq!(state("whatever"), SessionState::Unknown);
    }

    #[test]
    fn frames_are_translated() {
        let parse = |text| {
            let mut frame = Envelope::parse(text).unwrap();
            translate(&mut frame, |_| None).unwrap();
            frame.into_frame().unwrap().unwrap()
        };
        let ack = parse(r#"{"type":"ack","commandId":"c1"}"#);
        assert!(matches!(ack, AgentFrame::Ack(ack) if ack.command_id.as_str() == "c1" && ack.run.is_none()));
        let failed = parse(r#"{"type":"command_error","payload":{"commandId":"c1","error":"no"}}"#);
        assert!(matches!(failed, AgentFrame::Failed(failed) if failed.error == "no" && !failed.retryable));
    }

    #[test]
    fn streamspace_fault_10_already_exists_is_recognised() {
        let error = "failed to create deployment: deployments.apps \"a\" already exists";
        assert!(already_exists(error) && !is_home(error));
        assert!(already_exists("AlreadyExists"));
        assert!(already_exists(
            "Conflict. The container name \"/a\" is already in use by container \"1\""
        ));
        assert!(is_home(
            "failed to create PVC: persistentvolumeclaims \"a-home\" already exists"
        ));
        assert!(!was_already_done(&Action::StartSession, error));
        assert!(was_already_done(
            &Action::StopSession,
            "deployments.apps \"a\" not found"
        ));
    }

    #[test]
    fn streamspace_fault_3_command_has_no_timestamp() {
        let id = CommandId::new("cmd-1").unwrap();
        let frame = command(&id, &Action::StopSession, r#"{"sessionId":"a"}"#);
        assert_eq!(
            frame,
            r#"{"payload":{"action":"stop_session","commandId":"cmd-1","payload":{"sessionId":"a"}},"type":"command"}"#
        );
    }
}
