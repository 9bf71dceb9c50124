//! Converts stored records into API types.
//!
//! Values that are not replicated (activity, heartbeats, remaining time) are passed separately, and are `None`
//! if the leader was not asked.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_state::event::EventRecord;
use regent_state::record;
use regent_state::{Event, EventId, EventKind, State};
use regent_types::agent::{Agent, AgentReplica, AgentStatus, AllocatedResources, Capacity, SchedulingState};
use regent_types::auth::{ApiToken, Quota, Role, User};
use regent_types::command::{Command, CommandStatus};
use regent_types::duration::HumanDuration;
use regent_types::lease::{Lease, LeaseCandidate, LeasePrefix};
use regent_types::session::{Resources, Session, SessionProgram, SessionState, SessionStatus};
use regent_types::template::{Manifest, Template};
use regent_types::{Cpu, LeaseName, Memory, Principal, Time};
use serde_json::{Value, json};

use crate::auth::AuthenticatedCaller;

/// Metadata of a failed session that contains its last output.
const LAST_OUTPUT: &str = "lastOutput";

/// Converts a session, without its address for browsers. `last_activity` is in Unix milliseconds.
pub(super) fn session(record: &record::Session, last_activity: Option<u64>) -> Session {
    let state = record.state.kind();
    Session {
        name: record.name.clone(),
        user: record.user.clone(),
        template: record.template.clone(),
        state,
        reason: record.message().into_owned(),
        agent_id: record.agent.clone(),
        resources: Resources {
            memory: Some(Memory(record.memory)),
            cpu: Some(Cpu(record.cpu)),
        },
        persistent_home: record.persistent_home,
        idle_timeout: record.idle_timeout.map(HumanDuration),
        max_session_duration: record.max_duration.map(HumanDuration),
        tags: record.tags.to_vec(),
        created_at: Time(record.created_at),
        updated_at: Time(record.updated_at),
        status: SessionStatus {
            phase: state.phase().to_owned(),
            url: None,
            message: record.message().into_owned(),
            last_activity: last_activity.map(Time),
        },
        metadata: session_metadata(record),
        generation: record.generation,
        last_output: None,
        program: None,
    }
}

/// Converts a session and notes in its reason if the agent is offline, because the state may then be outdated.
pub(super) fn session_in(state: &State, record: &record::Session, last_activity: Option<u64>) -> Session {
    let mut shown = session(record, last_activity);
    if record.state.kind() == SessionState::Failed {
        let output = object(&record.metadata)[LAST_OUTPUT].take();
        shown.last_output = serde_json::from_value(output).unwrap_or_default();
    }
    let agent = record.agent.as_ref().and_then(|id| state.agent(id));
    // The reason of a session in another state already mentions the agent.
    let is_settled = matches!(
        record.state,
        record::SessionState::Running { .. } | record::SessionState::Hibernated { .. }
    );
    if let Some(agent) = agent.filter(|agent| is_settled && !agent.is_online()) {
        let note = format!(
            "agent {} has been offline since {}; this is the last known state",
            agent.id,
            Time(agent.offline_since)
        );
        shown.reason = match &*shown.reason {
            "" => note,
            reason => format!("{reason}; {note}"),
        };
        shown.status.message.clone_from(&shown.reason);
    }
    shown
}

/// Returns the metadata from the agent, with the address of the session inside its runtime.
fn session_metadata(record: &record::Session) -> Value {
    let mut metadata = object(&record.metadata);
    if let Some(metadata) = metadata.as_object_mut() {
        metadata.remove(LAST_OUTPUT);
        if let Some(address) = &record.url {
            metadata.insert("address".to_owned(), address.as_str().into());
        }
    }
    metadata
}

/// Returns the program of a session, with the changes of its creator.
pub(super) fn program(record: &record::Session) -> SessionProgram {
    // Validated when the template was created.
    let manifest = serde_json::from_str::<Manifest>(&record.manifest);
    let spec = manifest.map(|manifest| manifest.spec).unwrap_or_default();
    SessionProgram {
        image: spec.base_image,
        command: spec.command,
        args: spec.args,
        env: spec
            .env
            .into_iter()
            .map(|variable| (variable.name, variable.value))
            .collect(),
    }
}

/// Converts an agent. `last_heartbeat` is in Unix milliseconds. `state` provides the agent's sessions.
pub(super) fn agent(record: &record::Agent, state: &State, last_heartbeat: Option<u64>) -> Agent {
    let active = state.active_sessions(&record.id);
    let leading = record.leading();
    Agent {
        agent_id: record.id.clone(),
        platform: record.platform.clone(),
        isolation: record.isolation(),
        region: record.region.clone(),
        status: if record.is_online() {
            AgentStatus::Online
        } else {
            AgentStatus::Offline
        },
        scheduling: match record.scheduling {
            record::Scheduling::Eligible => SchedulingState::Eligible,
            record::Scheduling::Cordoned => SchedulingState::Cordoned,
            record::Scheduling::Draining { .. } => SchedulingState::Draining,
        },
        capacity: Capacity {
            max_sessions: record.capacity.max_sessions,
            cpu: record.capacity.cpu.map(Cpu),
            memory: record.capacity.memory.map(Memory),
        },
        allocated: allocated(record.allocated),
        active_sessions: u32::try_from(active).unwrap_or(u32::MAX),
        labels: record.labels.clone(),
        metadata: object(&record.metadata),
        node: leading.map(|connection| connection.node),
        epoch: leading.map(|connection| connection.epoch),
        token: record.leader.as_ref().map(|(_, token)| *token),
        last_heartbeat: last_heartbeat.map(Time),
        connected_at: leading.map(|connection| Time(connection.connected_at)),
        replicas: record
            .connections
            .iter()
            .map(|(name, connection)| AgentReplica {
                name: name.clone(),
                node: connection.node,
                leader: record.leader.as_ref().is_some_and(|(leader, _)| leader == name),
            })
            .collect(),
    }
}

fn allocated(usage: record::Usage) -> AllocatedResources {
    AllocatedResources {
        sessions: usage.sessions,
        cpu: Cpu(usage.cpu),
        memory: Memory(usage.memory),
    }
}

pub(super) fn command(record: &record::Command) -> Command {
    let status = command_status(&record.state);
    let (error, completed_at, result) = match &record.state {
        record::CommandState::Completed { result, at } => (None, Some(*at), json(result)),
        record::CommandState::Failed { error, at } => (Some(error.clone()), Some(*at), Value::Null),
        record::CommandState::Cancelled { reason, at } => (
            (!reason.is_empty()).then(|| reason.clone()),
            Some(*at),
            Value::Null,
        ),
        record::CommandState::Expired { at } => (None, Some(*at), Value::Null),
        _ => (None, None, Value::Null),
    };
    // A pending retry shows why the last attempt failed. A completed command shows no error.
    let error = match status {
        CommandStatus::Completed => None,
        _ => error.or_else(|| record.last_error.as_deref().map(str::to_owned)),
    };
    Command {
        command_id: record.id.clone(),
        agent_id: record.agent.clone(),
        session_id: record.session.clone(),
        action: record.action.as_str().to_owned(),
        payload: json(&record.payload),
        status,
        run: record.run,
        attempts: record.attempts,
        error,
        created_at: Time(record.created_at),
        sent_at: record.sent_at.map(Time),
        acknowledged_at: record.acknowledged_at.map(Time),
        completed_at: completed_at.map(Time),
        result,
    }
}

/// Returns the status of a command.
pub(super) fn command_status(state: &record::CommandState) -> CommandStatus {
    match state {
        record::CommandState::Pending { .. } => CommandStatus::Pending,
        record::CommandState::Sent { .. } => CommandStatus::Sent,
        record::CommandState::Acknowledged { .. } => CommandStatus::Acknowledged,
        record::CommandState::Completed { .. } => CommandStatus::Completed,
        record::CommandState::Failed { .. } => CommandStatus::Failed,
        record::CommandState::Cancelled { .. } => CommandStatus::Cancelled,
        record::CommandState::Expired { .. } => CommandStatus::Expired,
    }
}

/// Converts a lease. `remaining_ms` is measured by the leader's clock.
pub(super) fn lease<'a>(
    record: &record::Lease,
    remaining_ms: Option<u64>,
    queue: impl IntoIterator<Item = &'a Arc<record::Candidate>>,
) -> Lease {
    Lease {
        name: record.name.clone(),
        holder: record.holder.clone(),
        owner: record.owner.to_string(),
        token: record.token,
        ttl_ms: record.ttl_ms,
        remaining_ms,
        revoked: record.renewed_by == record::RenewedBy::Revoked,
        granted_at: Time(record.granted_at),
        candidates: queue
            .into_iter()
            .map(|candidate| lease_candidate(candidate))
            .collect(),
    }
}

fn lease_candidate(record: &record::Candidate) -> LeaseCandidate {
    LeaseCandidate {
        holder: record.holder.clone(),
        owner: record.owner.to_string(),
        since: Time(record.since),
    }
}

pub(super) fn lease_prefix(record: &record::LeasePrefix) -> LeasePrefix {
    let (mut users, mut agents) = (Vec::new(), Vec::new());
    for holder in &record.holders {
        match holder {
            Principal::User(name) => users.push(name.clone()),
            Principal::Agent(id) => agents.push(id.clone()),
        }
    }
    LeasePrefix {
        prefix: record.name.clone(),
        users,
        agents,
    }
}

/// Converts a template. Returns `None` if the stored manifest cannot be parsed, which validation prevents.
/// Environment variables may contain secrets, so only operators see their values.
pub(super) fn template(record: &record::Template, caller: &AuthenticatedCaller) -> Option<Template> {
    template_for(record, caller.role >= record::Role::Operator)
}

fn template_for(record: &record::Template, shows_secrets: bool) -> Option<Template> {
    let mut manifest: Manifest = serde_json::from_str(&record.manifest).ok()?;
    if !shows_secrets {
        for variable in &mut manifest.spec.env {
            variable.value.clear();
        }
    }
    Some(Template {
        name: record.name.clone(),
        built_in: record.built_in,
        manifest,
        created_at: Time(record.created_at),
        updated_at: Time(record.updated_at),
    })
}

/// Converts a user, without the password hash.
pub(super) fn user(record: &record::User) -> User {
    User {
        username: record.name.clone(),
        id: record.id,
        role: role(record.role),
        quota: Quota {
            sessions: record.quota.sessions,
            cpu: record.quota.cpu.map(Cpu),
            memory: record.quota.memory.map(Memory),
        },
        used: allocated(record.used),
        created_at: Time(record.created_at),
    }
}

pub(super) fn role(role: record::Role) -> Role {
    match role {
        record::Role::Agent => Role::Agent,
        record::Role::User => Role::User,
        record::Role::Operator => Role::Operator,
        record::Role::Admin => Role::Admin,
    }
}

/// Converts an API token, without its secret. `state` provides the role of its user.
pub(super) fn token(record: &record::ApiToken, state: &State) -> ApiToken {
    let (user, agent_id, role) = match &record.subject {
        record::Subject::User(name) => (
            Some(name.clone()),
            None,
            state.user(name).map_or(Role::User, |user| self::role(user.role)),
        ),
        record::Subject::Agent(id) => (None, Some(id.clone()), Role::Agent),
        // A join token permits less than any role.
        record::Subject::Join(_) => (None, None, Role::Agent),
    };
    ApiToken {
        id: record.id.clone(),
        token: None,
        user,
        agent_id,
        join: match &record.subject {
            record::Subject::Join(scope) => Some(scope.to_string()),
            record::Subject::User(_) | record::Subject::Agent(_) => None,
        },
        role,
        description: record.description.clone(),
        created_at: Time(record.created_at),
        expires_at: record.expires_at.map(Time),
    }
}

/// Returns the record of a restore: the origin of the cluster's state.
fn restored(record: &record::Restored) -> Value {
    let frozen_until = (record.no_lease_before > 0).then_some(Time(record.no_lease_before));
    json!({
        "clusterId": record.cluster,
        "formerClusterIds": record.from,
        "at": Time(record.at),
        "revision": record.revision,
        "stateRevision": record.state_revision,
        "noLeaseBefore": frozen_until,
    })
}

/// Returns a member as stored in the member table.
fn member(record: &record::Member) -> Value {
    json!({
        "id": record.id,
        "peer": record.peer,
        "http": record.http,
        "removed": !record.is_live(),
    })
}

/// Converts an event. The result is the same on every node, whatever revision it has applied.
pub(super) fn event(id: EventId, event: &Event, state: &State) -> regent_types::event::Event {
    let record = match &event.record {
        _ if is_deletion(event.kind) => Value::Null,
        EventRecord::Session(record) => value(&session(record, None)),
        EventRecord::Agent(record) => without("activeSessions", value(&agent(record, state, None))),
        EventRecord::Command(record) => value(&command(record)),
        // Candidates have events of their own.
        EventRecord::Lease(record) => value(&lease(record, None, [])),
        EventRecord::Candidate(record) => value(&lease_candidate(record)),
        // Clients may store events.
        EventRecord::Template(record) => value(&template_for(record, false)),
        EventRecord::User(record) => value(&user(record)),
        EventRecord::ApiToken(record) => without("role", value(&token(record, state))),
        EventRecord::Member(record) => value(&member(record)),
        EventRecord::LeasePrefix(record) => value(&lease_prefix(record)),
        EventRecord::Restored(record) => restored(record),
        EventRecord::Cluster(id) => serde_json::json!({ "clusterId": id }),
    };
    regent_types::event::Event {
        by: event.actor.clone(),
        reason: event.reason.clone(),
        id: id.to_string(),
        revision: id.0,
        time: Time(event.at),
        kind: event.name(),
        subject: event.subject().into_owned(),
        record,
    }
}

/// Removes a field that is computed from the current state, because an event must be the same on every node.
fn without(field: &str, mut record: Value) -> Value {
    if let Some(record) = record.as_object_mut() {
        record.remove(field);
    }
    record
}

/// Returns the first event of a lease stream, which contains the current lease.
pub(super) fn lease_state(id: EventId, name: &LeaseName, state: &State) -> regent_types::event::Event {
    regent_types::event::Event {
        by: "system".to_owned(),
        reason: None,
        id: id.to_string(),
        revision: id.0,
        time: Time(state.now()),
        kind: "lease.state".to_owned(),
        subject: name.to_string(),
        record: state.lease(name).map_or(Value::Null, |record| {
            value(&lease(record, None, state.queue_of(name)))
        }),
    }
}

/// Parses an event id of the form `REVISION.N`.
pub(super) fn parse_event_id(text: &str) -> Option<EventId> {
    let (revision, n) = text.split_once('.')?;
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (digits(revision) && digits(n)).then_some(())?;
    Some(EventId(revision.parse().ok()?, n.parse().ok()?))
}

const KINDS: [EventKind; 39] = [
    EventKind::SessionCreated,
    EventKind::SessionUpdated,
    EventKind::SessionState,
    EventKind::SessionDeleted,
    EventKind::AgentRegistered,
    EventKind::AgentUpdated,
    EventKind::AgentOnline,
    EventKind::AgentOffline,
    EventKind::AgentConnected,
    EventKind::AgentDisconnected,
    EventKind::AgentScheduling,
    EventKind::AgentDeleted,
    EventKind::CommandCreated,
    EventKind::CommandStatus,
    EventKind::CommandDeleted,
    EventKind::LeaseGranted,
    EventKind::LeaseReleased,
    EventKind::LeaseExpired,
    EventKind::LeaseForceReleased,
    EventKind::TemplateApplied,
    EventKind::TemplateDeleted,
    EventKind::UserCreated,
    EventKind::UserUpdated,
    EventKind::UserDeleted,
    EventKind::TokenCreated,
    EventKind::TokenDeleted,
    EventKind::LeaseQueued,
    EventKind::LeaseLeft,
    EventKind::MemberAdded,
    EventKind::MemberUpdated,
    EventKind::MemberRemoved,
    EventKind::ClusterRestored,
    EventKind::ClusterTransferRequested,
    EventKind::ClusterBackupRequested,
    EventKind::ClusterTimeCorrected,
    EventKind::MemberPromotionRequested,
    EventKind::LeasePrefixSet,
    EventKind::LeasePrefixDeleted,
    EventKind::SessionAccessed,
];

/// Returns every kind that an event can have.
pub(super) fn all_kinds() -> BTreeSet<String> {
    const STATUSES: [&str; 7] = [
        "pending",
        "sent",
        "acknowledged",
        "completed",
        "failed",
        "cancelled",
        "expired",
    ];
    let plain = KINDS
        .iter()
        .filter(|kind| !matches!(kind, EventKind::SessionState | EventKind::CommandStatus));
    plain
        .map(|kind| kind.as_str().to_owned())
        .chain(
            SessionState::ALL
                .iter()
                .map(|state| format!("session.{}", state.as_str())),
        )
        .chain(STATUSES.iter().map(|status| format!("command.{status}")))
        .collect()
}

fn is_deletion(kind: EventKind) -> bool {
    matches!(
        kind,
        EventKind::SessionDeleted
            | EventKind::AgentDeleted
            | EventKind::CommandDeleted
            | EventKind::LeaseReleased
            | EventKind::LeaseExpired
            | EventKind::LeaseForceReleased
            | EventKind::LeasePrefixDeleted
            | EventKind::TemplateDeleted
            | EventKind::UserDeleted
            | EventKind::TokenDeleted
    )
}

/// Parses stored JSON. Text from an agent may be invalid and becomes null.
fn json(text: &str) -> Value {
    if text.is_empty() {
        Value::Null
    } else {
        serde_json::from_str(text).unwrap_or(Value::Null)
    }
}

/// Parses stored JSON. Returns an empty object instead of null.
fn object(text: &str) -> Value {
    match json(text) {
        Value::Null => Value::Object(serde_json::Map::new()),
        value => value,
    }
}

fn value<T: serde::Serialize>(record: &T) -> Value {
    serde_json::to_value(record).unwrap_or(Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_types::{AgentId, CommandId, Revision};

    fn command_record(state: record::CommandState, last_error: Option<&str>) -> record::Command {
        record::Command {
            id: CommandId::new("cmd-1").unwrap(),
            seq: (Revision(1), 0),
            agent: AgentId::new("dev").unwrap(),
            session: None,
            generation: 0,
            action: record::Action::Custom("ping".to_owned()),
            payload: "".into(),
            state,
            run: 1,
            attempts: 0,
            unanswered: 0,
            automatic_runs: 0,
            last_error: last_error.map(Into::into),
            expires_at: None,
            created_at: 0,
            sent_at: None,
            acknowledged_at: None,
            changed: Revision(1),
        }
    }

    /// StreamSpace fault 2: a missing error message made all pending commands unreadable.
    #[test]
    fn pending_command_has_a_null_error() {
        let shown = command(&command_record(
            record::CommandState::Pending { not_before: 0 },
            None,
        ));
        let shown = serde_json::to_value(&shown).unwrap();
        assert!(shown["error"].is_null() && shown.as_object().unwrap().contains_key("error"));
        assert_eq!(shown["status"], "pending");
    }

    #[test]
    fn completed_command_shows_no_earlier_error() {
        let done = record::CommandState::Completed {
            result: "{\"a\":1}".to_owned(),
            at: 5,
        };
        let shown = command(&command_record(done, Some("first run failed")));
        assert_eq!((shown.error, shown.completed_at), (None, Some(Time(5))));
        assert_eq!(shown.result["a"], 1);
        let again = command(&command_record(
            record::CommandState::Pending { not_before: 0 },
            Some("first run failed"),
        ));
        assert_eq!(again.error.as_deref(), Some("first run failed"));
    }

    #[test]
    fn invalid_json_from_an_agent_becomes_null() {
        let done = record::CommandState::Completed {
            result: "{broken".to_owned(),
            at: 5,
        };
        assert_eq!(command(&command_record(done, None)).result, Value::Null);
        assert_eq!(object(""), serde_json::json!({}));
    }

    #[test]
    fn only_well_formed_event_ids_are_parsed() {
        let id = EventId(Revision(12), 3);
        assert_eq!(parse_event_id(&id.to_string()), Some(id));
        for bad in [
            "",
            "1",
            "1.",
            ".1",
            "a.b",
            "-1.0",
            "+1.0",
            "1.0.0",
            "1.4294967296",
            "99999999999999999999.0",
        ] {
            assert_eq!(parse_event_id(bad), None, "{bad:?} was accepted");
        }
    }
}
