//! Parses the payload of commands into actions of the runtime.
//!
//! Unknown actions and malformed payloads fail permanently, because a retry would fail again.

use std::time::Duration;

use regent_runtime::{Exit, FULL_GRACE, Observed, ObservedState, SessionRef, StartId, StartSpec};
use regent_types::frame::{CommandFrame, RemoveHome, STARTED_AT, SessionTarget, StopSession};
use regent_types::{AgentId, FencingToken, HomeId, Revision, SessionName};
use serde::Deserialize;
use serde_json::{Value, json};

use super::condition::first_condition;

/// Field of a result whose session is not ready yet.
pub(crate) const WAITS_FOR: &str = "waitsFor";
/// Field of a result with the disk limit, as the start has determined it.
pub(crate) const DISK: &str = "disk";

/// Scope of a command. Commands with the same scope execute one at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandScope {
    /// One session.
    Session(SessionName),
    /// The agent itself.
    Agent,
}

impl CommandScope {
    /// Returns the scope of a command.
    pub fn of(command: &CommandFrame) -> Self {
        command
            .payload
            .get("sessionId")
            .and_then(Value::as_str)
            .and_then(|name| SessionName::new(name).ok())
            .map_or(Self::Agent, Self::Session)
    }
}

/// Returns the home that a command uses or deletes.
pub(crate) fn home_of(command: &CommandFrame) -> Option<HomeId> {
    command.payload.get("homeId")?.as_u64().map(HomeId)
}

/// Returns the home that a stop measures.
pub(crate) fn measured_home_of(command: &CommandFrame) -> Option<HomeId> {
    command.payload.get("measureHomeId")?.as_u64().map(HomeId)
}

/// Returns the lowest origin that the home of a start may have.
pub(crate) fn home_origin_of(command: &CommandFrame) -> Option<Revision> {
    command.payload.get("homeOrigin")?.as_u64().map(Revision)
}

/// Returns the assignment under which a start or a wake uses an existing home.
pub(crate) fn home_assignment_of(command: &CommandFrame) -> Option<Revision> {
    command.payload.get("homeAssignment")?.as_u64().map(Revision)
}

/// Kind of an action. Commands and the journal contain its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActionKind {
    /// `start_session`
    Start,
    /// `stop_session`
    Stop,
    /// `hibernate_session`
    Hibernate,
    /// `wake_session`
    Wake,
    /// `remove_home`
    RemoveHome,
}

impl ActionKind {
    /// Returns the kind with this name, or `None` if this version does not support it.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "start_session" => Some(Self::Start),
            "stop_session" => Some(Self::Stop),
            "hibernate_session" => Some(Self::Hibernate),
            "wake_session" => Some(Self::Wake),
            "remove_home" => Some(Self::RemoveHome),
            _ => None,
        }
    }
}

/// Action of a runtime, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Starts a session.
    Start(Box<StartSpec>),
    /// Stops a session within a grace period, and then deletes a home if there is one.
    Stop(SessionRef, Duration, Option<HomeId>),
    /// Deletes a home.
    RemoveHome(HomeId, FencingToken),
    /// Hibernates a session.
    Hibernate(SessionRef),
    /// Wakes a hibernated session.
    Wake(SessionRef),
}

impl Action {
    /// Parses a command. The error is a message for users.
    pub fn parse(agent: &AgentId, command: &CommandFrame) -> Result<Self, String> {
        let target = |target: SessionTarget| SessionRef {
            session: target.session_id,
            start_id: target.start_id,
            token: command.token,
        };
        let action = &command.action;
        let Some(kind) = ActionKind::from_name(action) else {
            // Only custom actions have a sender.
            return Err(if command.sender.is_some() {
                format!(
                    "agent {agent} runs sessions, and has no custom actions; send {action:?} to an agent of your own, or run a \
                     program in a session with `regent session exec`"
                )
            } else {
                format!("unknown action {action:?}; this agent may need an upgrade")
            });
        };
        match kind {
            ActionKind::Start => {
                StartSpec::of(agent, read(command)?, command.token).map(|spec| Self::Start(Box::new(spec)))
            }
            ActionKind::Stop => {
                let stop: StopSession = read(command)?;
                let grace = stop.grace_ms.map_or(FULL_GRACE, Duration::from_millis);
                Ok(Self::Stop(
                    target(stop.target),
                    grace.min(FULL_GRACE),
                    stop.home_id,
                ))
            }
            ActionKind::RemoveHome => Ok(Self::RemoveHome(
                read::<RemoveHome>(command)?.home_id,
                command.token,
            )),
            ActionKind::Hibernate => Ok(Self::Hibernate(target(read(command)?))),
            ActionKind::Wake => Ok(Self::Wake(target(read(command)?))),
        }
    }

    /// Returns the start that the action applies to, or the default if it applies to none.
    pub fn start_id(&self) -> StartId {
        match self {
            Self::Start(spec) => spec.start_id,
            Self::Stop(target, ..) | Self::Hibernate(target) | Self::Wake(target) => target.start_id,
            Self::RemoveHome(..) => StartId::default(),
        }
    }
}

/// Returns the result of a completed start, hibernate or wake, as reported to the control plane.
pub fn result_of(observed: &Observed) -> Value {
    let mut metadata: serde_json::Map<String, Value> = observed
        .metadata
        .iter()
        .map(|(name, value)| (name.clone(), Value::from(value.as_str())))
        .collect();
    if let Some(pid) = observed.pid {
        metadata.insert("pid".to_owned(), pid.into());
    }
    if let Some(port) = observed.port {
        metadata.insert("port".to_owned(), port.into());
    }
    if let Some(time) = observed.started_at_ms {
        metadata.insert(STARTED_AT.to_owned(), time.into());
    }
    let mut result = json!({ "url": observed.url, "metadata": metadata });
    if let Some(limit) = observed.notes.disk {
        result[DISK] = json!(limit);
    }
    if let Some(condition) = first_condition(observed) {
        result[WAITS_FOR] = condition.into();
        result["startId"] = json!(observed.start_id);
    }
    if let ObservedState::Exited(exit) = observed.state {
        result["exit"] = json!(exit);
    }
    result
}

/// Changes a result so that it says that the session is ready.
pub(crate) fn mark_ready(result: &mut Value) {
    if let Some(fields) = result.as_object_mut() {
        fields.retain(|name, _| name != WAITS_FOR && name != "startId");
    }
}

/// Returns the session, its start and its exit if the program exited before the command completed.
pub(crate) fn early_exit(command: &CommandFrame, result: &Value) -> Option<(SessionName, StartId, Exit)> {
    let exit = Exit::deserialize(&result["exit"]).ok()?;
    let target: SessionTarget = read(command).ok()?;
    Some((target.session_id, target.start_id, exit))
}

fn read<'a, T: Deserialize<'a>>(command: &'a CommandFrame) -> Result<T, String> {
    T::deserialize(&command.payload)
        .map_err(|error| format!("invalid payload of {}: {error}", command.action))
}

#[cfg(test)]
mod tests {
    use regent_runtime::HibernateMode;
    use regent_types::FencingToken;

    use super::*;

    fn command(action: &str, payload: &Value) -> CommandFrame {
        serde_json::from_value(json!({
            "commandId": "c1", "run": 1, "action": action, "payload": payload, "token": 7, "attempt": 1
        }))
        .unwrap()
    }

    fn agent() -> AgentId {
        AgentId::new("dev").unwrap()
    }

    /// The error advised an upgrade, which adds no custom action.
    #[test]
    fn custom_action_is_refused_with_its_cause() {
        let mut deploy = command("deploy", &Value::Null);
        assert!(Action::parse(&agent(), &deploy).unwrap_err().contains("upgrade"));
        deploy.sender = "alice".parse().ok();
        let error = Action::parse(&agent(), &deploy).unwrap_err();
        assert!(
            error.starts_with("agent dev runs sessions, and has no custom actions"),
            "{error}"
        );
    }

    #[test]
    fn start_command_is_parsed_into_a_start_spec() {
        let payload = json!({
            "sessionId": "alice-demo-1", "startId": "2-3", "homeId": 2, "user": "alice", "template": "demo",
            "templateManifest": { "metadata": { "name": "demo" }, "spec": {
                "command": ["regent", "internal"], "args": ["demo"], "env": [{ "name": "A", "value": "b" }],
                "ports": [{ "containerPort": 3000 }], "hibernate": "restart" } },
            "memory": "64Mi", "cpu": "250m", "persistentHome": true, "idleTimeout": null, "tags": []
        });
        let Ok(Action::Start(spec)) = Action::parse(&agent(), &command("start_session", &payload)) else {
            panic!("not parsed as a start");
        };
        assert_eq!(
            (spec.command.as_str(), spec.args.join(" ")),
            ("regent", "internal demo".to_owned())
        );
        assert_eq!((spec.cpu_milli, spec.memory_bytes), (Some(250), Some(64 << 20)));
        assert_eq!(
            (spec.start_id.revision.0, spec.token, spec.home.is_persistent),
            (3, FencingToken(7), true)
        );
        assert_eq!(spec.env["A"], "b");
        assert_eq!(spec.port.as_ref().unwrap().container_port, Some(3000));
        assert_eq!(spec.hibernate, Some(HibernateMode::Restart));
    }

    #[test]
    fn home_is_not_expanded_in_a_literal_value() {
        let env = json!([{ "name": "A", "value": "$(HOME)" }, { "name": "B", "value": "$(HOME)", "literal": true }]);
        let payload = json!({
            "sessionId": "s", "startId": "2-3", "homeId": 2, "user": "alice", "template": "demo",
            "templateManifest": { "metadata": { "name": "demo" }, "spec": { "command": ["true"], "env": env } },
        });
        let Ok(Action::Start(spec)) = Action::parse(&agent(), &command("start_session", &payload)) else {
            panic!("not parsed as a start");
        };
        assert_eq!(json!(spec.env_in("/h")), json!({ "A": "/h", "B": "$(HOME)" }));
    }

    #[test]
    fn start_without_the_value_of_a_secret_is_rejected() {
        let spec = json!({ "command": ["true"], "env": [{ "name": "A", "secret": "key", "value": null }] });
        let payload = json!({
            "sessionId": "s", "startId": "2-3", "homeId": 2, "user": "alice", "template": "demo",
            "templateManifest": { "metadata": { "name": "demo" }, "spec": spec },
        });
        let error = Action::parse(&agent(), &command("start_session", &payload)).unwrap_err();
        assert!(error.contains("secret key"), "{error}");
    }

    #[test]
    fn unknown_action_and_invalid_payload_are_rejected() {
        let unknown = Action::parse(&agent(), &command("dance", &json!({}))).unwrap_err();
        assert!(unknown.contains("\"dance\""), "{unknown}");
        let unreadable =
            Action::parse(&agent(), &command("stop_session", &json!({ "sessionId": "a" }))).unwrap_err();
        assert!(unreadable.contains("startId"), "{unreadable}");
    }
}
