//! Builds the payload of a `command` frame.
//!
//! The command has the start and the decision about its home. The other fields of a start come from the record of its session.

use regent_state::State;
use regent_state::record::{Action, Command, Payload, Session};
use regent_types::duration::HumanDuration;
use regent_types::frame::{RemoveHome, SessionTarget, StartSession, StopSession, WakeSession};
use regent_types::session::Resources;
use regent_types::{Cpu, HomeId, Memory, json_text};
use serde_json::{Map, Value, json};

/// Returns the payload of a command as JSON text.
pub fn of(state: &State, command: &Command) -> String {
    let (text, home_id) = match &command.payload {
        Payload::None | Payload::MeasureHome(_) => ("", None),
        Payload::Custom(_) | Payload::Trimmed(_) => (state.payload_of(command), None),
        Payload::CreateHome(id) | Payload::UseHome(id) | Payload::RemoveHome(id) => ("", Some(*id)),
    };
    let Some(name) = &command.session else {
        return custom(text, None);
    };
    let target = SessionTarget {
        session_id: name.clone(),
        start_id: command.start,
        generation: command.generation,
    };
    let is_streamspace = || {
        state
            .agent(&command.agent)
            .is_some_and(|agent| agent.is_streamspace())
    };
    let session = state.session_of(command);
    let mut payload = match (&command.action, session, home_id) {
        (Action::StartSession, Some(session), Some(home)) => {
            json!(start(state, command, target, session, home))
        }
        (Action::RemoveHome, _, Some(home_id)) if !is_streamspace() => json!(RemoveHome {
            home_id,
            session_id: name.clone()
        }),
        (Action::StopSession | Action::RemoveHome, ..) => json!(StopSession {
            target,
            home_id,
            measure_home_id: command.payload.measured_home(),
            delete_pvc: home_id.is_some(),
            grace_ms: None,
        }),
        (Action::WakeSession, Some(session), _) if !is_streamspace() => json!(wake(state, target, session)),
        (Action::StartSession | Action::HibernateSession | Action::WakeSession, ..) => json!(target),
        (Action::Custom(_), ..) => return custom(text, Some(&target)),
    };
    // Lets the agent share its slots among users.
    if let Some(session) = session
        && !is_streamspace()
    {
        payload["user"] = json!(session.user);
    }
    payload.to_string()
}

fn start(
    state: &State,
    command: &Command,
    target: SessionTarget,
    session: &Session,
    home_id: HomeId,
) -> StartSession {
    let span = |ms: Option<u64>| ms.map_or_default(|ms| HumanDuration(ms).to_string());
    let options = &session.options;
    let memory = Some(Memory(options.memory));
    let cpu = Some(Cpu(options.cpu));
    // `http/templates.rs` has validated the manifest. Agents require an object here.
    let mut manifest = serde_json::from_str::<Map<String, Value>>(&session.manifest.text).unwrap_or_default();
    insert_secrets(state, session, &mut manifest);
    let agent = state.agent(&command.agent);
    if agent.is_some_and(|agent| agent.is_streamspace() && agent.platform == "kubernetes") {
        escape_for_kubernetes(&mut manifest);
    }
    let create_home = command.payload == Payload::CreateHome(home_id);
    let assignment = state.home(&home_id).map_or_default(|home| home.assignment);
    StartSession {
        target,
        user: session.user.clone(),
        user_id: session.user_id,
        template: session.template.clone(),
        template_manifest: manifest.into(),
        memory,
        cpu,
        cpu_request: (options.cpu_request != options.cpu).then_some(Cpu(options.cpu_request)),
        gpu: (options.gpu > 0).then_some(options.gpu.into()),
        writable_folders: options.writable_folders.iter().cloned().collect(),
        disk: session.options.disk.map(Memory),
        automatic_restart: session.history().restarts_in_a_row > 0,
        runs_once: options.runs_once(),
        home_id,
        create_home,
        home_assignment: (!create_home).then_some(assignment),
        home_origin: state.saves(&home_id).and_then(|saves| saves.required_origin()),
        persistent_home: session.options.has_persistent_home(),
        exclusive: (session.options.is_exclusive()).then(|| state.exclusive_start(command)),
        resources: Resources {
            memory,
            cpu,
            ..Resources::default()
        },
        idle_timeout: span(session.options.idle_timeout),
        max_session_duration: span(session.options.max_duration),
        tags: session.tags.to_vec(),
    }
}

/// Gives the variables from secrets their values. They are ordinary variables for an agent that knows no secrets.
fn insert_secrets(state: &State, session: &Session, manifest: &mut Map<String, Value>) {
    let Some(Value::Object(spec)) = manifest.get_mut("spec") else {
        return;
    };
    for variable in state.secret_variables(session) {
        // The secret can have been deleted since the start was queued. Older agents also reject a value of null.
        let value = variable.secret.ok().map(|secret| &secret.value.0);
        if let Value::Array(env) = spec.entry("env").or_insert_with(|| json!([])) {
            env.retain(|other| other["name"] != variable.name);
            env.push(json!({ "name": variable.name, "value": value, "secret": variable.reference }));
        }
    }
}

/// Escapes the values of users and secrets for an agent that puts them into a pod, where Kubernetes expands `$(NAME)` and `$$`.
fn escape_for_kubernetes(manifest: &mut Map<String, Value>) {
    let env = manifest
        .get_mut("spec")
        .and_then(|spec| spec.get_mut("env")?.as_array_mut());
    for variable in env.into_iter().flatten() {
        let is_text = variable["literal"] == true || variable["secret"].is_string();
        if is_text && let Some(Value::String(value)) = variable.get_mut("value") {
            *value = value.replace('$', "$$");
        }
    }
}

fn wake(state: &State, target: SessionTarget, session: &Session) -> WakeSession {
    let home_id = session.home.id();
    WakeSession {
        target,
        home_id,
        home_origin: home_id.and_then(|id| state.saves(&id)?.required_origin()),
        home_assignment: home_id.and_then(|id| Some(state.home(&id)?.assignment)),
    }
}

/// Returns the payload of a custom action, with the fields of its session.
pub(super) fn custom(payload: &str, target: Option<&SessionTarget>) -> String {
    let payload = if payload.is_empty() { "{}" } else { payload };
    let Some(target) = target else {
        return payload.to_owned();
    };
    let own = json!(target);
    let mut fields = Vec::new();
    if payload.starts_with('{') {
        let members = json_text::members(payload).filter(|(key, _)| own.get(key).is_none());
        fields.extend(members.map(|(key, value)| format!("{}:{}", json!(key), &payload[value])));
    } else {
        // A custom action may take a list or a string.
        fields.push(format!(r#""payload":{payload}"#));
    }
    let own = own.as_object().into_iter().flatten();
    fields.extend(own.map(|(key, value)| format!("{}:{value}", json!(key))));
    format!("{{{}}}", fields.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_of_users_and_secrets_are_escaped() {
        let manifest = |text: &str| {
            json!({ "spec": { "env": [
                { "name": "A", "value": "$(B)" },
                { "name": "B", "value": text, "literal": true },
                { "name": "C", "value": text, "secret": "key" },
            ] } })
        };
        let mut escaped = manifest("$(A) $$");
        escape_for_kubernetes(escaped.as_object_mut().unwrap());
        assert_eq!(escaped, manifest("$$(A) $$$$"));
    }
}
