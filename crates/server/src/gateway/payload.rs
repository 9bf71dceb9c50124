//! Builds the payload of a `command` frame.
//!
//! The log stores no payload for the commands of a session. It is derived from the session's current record
//! when the command is sent, so that a redelivery carries current data.

use regent_state::State;
use regent_state::record::{Action, Command, Session};
use regent_types::duration::HumanDuration;
use regent_types::frame::{SessionTarget, StartSession, StopSession};
use regent_types::session::Resources;
use regent_types::{Cpu, Memory};
use serde_json::{Map, Value, json};

/// Returns the payload of a command.
pub(super) fn of(state: &State, command: &Command) -> Value {
    let Some(name) = &command.session else {
        return custom(&command.payload, None);
    };
    let target = SessionTarget {
        session_id: name.clone(),
        generation: command.generation,
    };
    match (&command.action, state.session(name)) {
        (Action::StartSession, Some(session)) => json!(start(state, command, target, session)),
        // The home is deleted with its session, unless it is persistent; otherwise volumes leak. If the session's record no
        // longer exists, its home may have been persistent, so it is kept.
        (Action::StopSession, session) => {
            let keep_files = state.stop_keeps_files(command);
            json!(StopSession {
                target,
                delete_home: !keep_files
                    && session.is_some_and(|session| !session.options.has_persistent_home()),
                keep_files,
                grace_ms: None,
            })
        }
        (Action::StartSession | Action::HibernateSession | Action::WakeSession, _) => json!(target),
        (Action::Custom(_), _) => custom(&command.payload, Some(&target)),
    }
}

fn start(state: &State, command: &Command, target: SessionTarget, session: &Session) -> StartSession {
    let span = |ms: Option<u64>| ms.map(|ms| HumanDuration(ms).to_string()).unwrap_or_default();
    let (memory, cpu) = (Some(Memory(session.memory)), Some(Cpu(session.cpu)));
    // `http/templates.rs` has validated the manifest. Agents require an object here.
    let manifest = serde_json::from_str::<Map<String, Value>>(&session.manifest.text).unwrap_or_default();
    StartSession {
        target,
        user: session.user.clone(),
        user_id: session.user_id,
        template: session.template.clone(),
        template_manifest: manifest.into(),
        memory,
        cpu,
        persistent_home: session.options.has_persistent_home(),
        exclusive: (session.options.is_exclusive()).then(|| state.exclusive_start(command)),
        resources: Resources { memory, cpu },
        idle_timeout: span(session.options.idle_timeout),
        max_session_duration: span(session.options.max_duration),
        tags: session.tags.to_vec(),
    }
}

/// Returns the payload of a custom action, with the fields of its session.
fn custom(payload: &str, target: Option<&SessionTarget>) -> Value {
    let mut fields = match serde_json::from_str(payload) {
        Ok(Value::Object(fields)) => fields,
        Ok(Value::Null) | Err(_) => Map::new(),
        // A custom action may take a list or a string.
        Ok(other) if target.is_none() => return other,
        Ok(other) => Map::from_iter([("payload".to_owned(), other)]),
    };
    if let Value::Object(target) = json!(target) {
        fields.extend(target);
    }
    fields.into()
}
