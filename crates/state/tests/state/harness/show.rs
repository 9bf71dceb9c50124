//! Formats results, events and records as one line each.

use regent_state::record::{
    Agent, Candidate, Capacity, Command, CommandState, Lease, LeasePrefix, Member, Quota, Scheduling,
    Session, Subject, Usage,
};
use regent_state::{AnyRecord, Applied, Event, Outcome, Rejection, State};
use regent_types::SessionName;

use super::world::BEGIN;

pub(crate) fn applied(applied: &Applied) -> String {
    match applied {
        Ok(outcome) => format!("ok {}", self::outcome(outcome)),
        Err(rejection) => format!("rejected {}", self::rejection(rejection)),
    }
}

fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Done => "done".to_owned(),
        Outcome::SessionAction { session: r, command } => match command {
            Some(command) => format!("{}; by {command}", session(r)),
            None => session(r),
        },
        Outcome::Record(AnyRecord::User(r)) => format!("user {}", r.name),
        Outcome::Record(AnyRecord::Token(r)) => format!("token {}", r.id),
        Outcome::Record(r) => record(r),
        Outcome::Created(r) => format!("new {}", record(r)),
        Outcome::Connected { epoch, token } => match token {
            Some(token) => format!("connected, epoch {epoch}, leads under token {token}"),
            None => format!("connected, epoch {epoch}, stands by"),
        },
        Outcome::Count(n) => format!("{n} changed"),
        Outcome::Unfinished => "unfinished".to_owned(),
        Outcome::Stale => "stale".to_owned(),
        Outcome::Queued(r) => candidate(r),
        Outcome::Replayed(inner) => format!("replayed: {}", self::outcome(inner)),
    }
}

fn rejection(rejection: &Rejection) -> String {
    let kind = format!("{rejection:?}");
    let kind = kind
        .split(|c: char| !c.is_alphanumeric())
        .next()
        .unwrap_or_default();
    match rejection {
        Rejection::NoAgents(reasons) => {
            let reasons: Vec<_> = reasons
                .iter()
                .map(|(agent, why)| format!("{agent}: {why}"))
                .collect();
            format!("{kind}: {}", reasons.join("; "))
        }
        other => format!("{kind}: {other}"),
    }
}

fn record(record: &AnyRecord) -> String {
    match record {
        AnyRecord::Session(r) => session(r),
        AnyRecord::Home(r) => home(r),
        AnyRecord::Saves(r) => {
            let names: Vec<_> = r
                .history
                .snapshots
                .iter()
                .map(|snapshot| &snapshot.name)
                .collect();
            let (agents, errors): (Vec<_>, Vec<_>) = (r.agents().collect(), r.jobs.errors.values().collect());
            format!(
                "home {} {:?} on {agents:?}, snapshots {names:?}, errors {errors:?}",
                r.id, r.folder
            )
        }
        AnyRecord::Secret(r) => format!("secret {}", regent_state::Record::subject(&**r)),
        AnyRecord::Rollout(r) => format!("rollout {} {:?} {:?}", r.name, r.state, r.counts),
        AnyRecord::Recipient(r) => format!("{r:?}"),
        AnyRecord::Origin(r) => format!("origin {}", r.name),
        AnyRecord::Repository(r) => format!("repository {}", r.id),
        AnyRecord::Agent(r) => agent(r),
        AnyRecord::Command(r) => command(r),
        AnyRecord::Lease(r) => lease(r),
        AnyRecord::Template(r) => format!("template {}", r.name),
        AnyRecord::User(r) => {
            format!(
                "user {} {} quota {} used {}",
                r.name,
                r.role.as_str(),
                quota(r.quota),
                usage(r.used)
            )
        }
        AnyRecord::Token(r) => match &r.subject {
            Subject::User(name) => format!("token {} of user {name}", r.id),
            Subject::Agent(id) => format!("token {} of agent {id}", r.id),
            Subject::Join(scope) => format!("token {} to join as {scope}", r.id),
        },
        AnyRecord::Candidate(r) => candidate(r),
        AnyRecord::Member(r) => member(r),
        AnyRecord::LeasePrefix(r) => lease_prefix(r),
        AnyRecord::Provider(r) => format!("provider {} of {}", r.name, r.issuer),
        AnyRecord::Cluster(r) => format!("cluster {}", r.id),
        AnyRecord::Restored(r) => format!("cluster {} from {:?}", r.cluster, r.from),
    }
}

pub(crate) fn event(event: &Event) -> String {
    let record = record(&event.record);
    let reason = event.reason.as_ref().map(|reason| format!(": {reason}"));
    let reason = reason.unwrap_or_default();
    format!("{} by {}{reason}: {record}", event.name(), event.actor)
}

pub(crate) fn member(r: &Member) -> String {
    let mut text = format!("member {} at {} and {}", r.id, r.peer, r.http);
    if let Some(at) = r.removed_at {
        text += &format!(", removed at {}", time(at.0));
    }
    text
}

pub(crate) fn session(r: &Session) -> String {
    let mut text = format!("session {} {}", r.name, r.state.as_str());
    match &r.agent {
        Some(agent) => text += &format!(" on {agent}, generation {}", r.generation),
        None => text += " on no agent",
    }
    if let Some(at) = r.state.deadline() {
        text += &format!(", until {}", time(at.0));
    }
    if let Some(url) = &r.url {
        text += &format!(", at {url}");
    }
    if !r.message().is_empty() {
        text += &format!(" ({})", r.message());
    }
    text
}

/// Formats the settings that an update can change.
pub(crate) fn settings(state: &State, name: &SessionName) -> String {
    let session = state.session(name).unwrap();
    let options = &session.options;
    format!(
        "size {}, {}m of {}m CPU, memory {}, writes to {:?}, {}\n",
        options.size.as_deref().unwrap_or("none"),
        options.cpu_request,
        options.cpu,
        options.memory,
        options.writable_folders,
        if state.is_outdated(session) {
            "outdated"
        } else {
            "current"
        }
    )
}

pub(crate) fn home(r: &regent_state::record::Home) -> String {
    let place = r.files.agent().map_or("no agent", |agent| agent.as_str());
    let kept = r.kept_until().map_or_else(
        || format!("{:?}", r.state).to_lowercase(),
        |at| format!("until {}", time(at.0)),
    );
    format!(
        "home {} (id {}) of {} for {} on {place}, {kept}",
        r.name, r.id, r.user, r.template
    )
}

pub(crate) fn agent(r: &Agent) -> String {
    let mut text = format!("agent {}", r.id);
    if r.is_online() {
        let connections: Vec<_> = r
            .connections
            .iter()
            .map(|(name, c)| format!("{name:?} epoch {} node {}", c.epoch, c.node))
            .collect();
        text += &format!(" online [{}]", connections.join(", "));
    } else {
        text += &format!(" offline ({})", r.offline_reason);
    }
    if let Some((replica, token)) = &r.leader {
        text += &format!(" led by {replica:?} under {token}");
    }
    match r.scheduling {
        Scheduling::Eligible => {}
        Scheduling::Cordoned => text += " cordoned",
        Scheduling::Draining { deadline: None } => text += " draining",
        Scheduling::Draining { deadline: Some(at) } => text += &format!(" draining until {}", time(at.0)),
    }
    text + &format!(" has {} of {}", usage(r.allocated), capacity(r.capacity))
}

pub(crate) fn command(r: &Command) -> String {
    let mut text = format!("command {} {}", r.id, r.action.as_str());
    if let Some(session) = &r.session {
        text += &format!(" {session} generation {}", r.generation);
    }
    text += &format!(" for {} {}", r.agent, r.state.as_str());
    match &r.state {
        CommandState::Pending { not_before } if *not_before > r.created_at => {
            text += &format!(", not before {}", time(not_before.0));
        }
        CommandState::Sent { epoch, deadline, .. } if epoch.0 == 0 => {
            text += &format!(", again from {}", time(deadline.0));
        }
        CommandState::Sent { epoch, deadline, .. } | CommandState::Acknowledged { epoch, deadline, .. } => {
            text += &format!(" under epoch {epoch}, until {}", time(deadline.0));
        }
        CommandState::Completed { result, .. } => text += &format!(" {result}"),
        CommandState::Failed { error, .. } => text += &format!(" ({error})"),
        CommandState::Cancelled { reason, .. } => text += &format!(" ({reason})"),
        CommandState::Pending { .. } | CommandState::Expired { .. } => {}
    }
    if (r.run, r.attempts) != (1, 0) {
        text += &format!(", run {} attempt {}", r.run, r.attempts);
    }
    if let Some(error) = &r.last_error {
        text += &format!(", last error {error:?}");
    }
    text
}

pub(crate) fn lease(r: &Lease) -> String {
    let revoked = if r.is_held_under(r.token) { "" } else { "revoked " };
    format!(
        "{revoked}lease {} held by {:?} ({}) under {} for {} ms",
        r.name, r.holder, r.owner, r.token, r.ttl_ms
    )
}

fn lease_prefix(r: &LeasePrefix) -> String {
    let holders: Vec<_> = r.holders.iter().map(ToString::to_string).collect();
    format!("leases {}... are for [{}]", r.name, holders.join(", "))
}

pub(crate) fn candidate(r: &Candidate) -> String {
    let over = match &r.connection {
        Some((replica, epoch)) => format!(" over {replica:?} epoch {epoch}"),
        None => String::new(),
    };
    format!(
        "{:?} ({}) waits for {} at {} since {}{over}, on node {}",
        r.holder, r.owner, r.lease, r.place, r.id, r.at.node
    )
}

fn usage(r: Usage) -> String {
    format!("{}/{}m/{}", r.sessions, r.cpu, r.memory)
}

fn capacity(r: Capacity) -> String {
    limits(r.max_sessions, r.cpu, r.memory)
}

fn quota(r: Quota) -> String {
    limits(r.sessions, r.cpu, r.memory)
}

fn limits(sessions: Option<u32>, cpu: Option<u64>, memory: Option<u64>) -> String {
    let show = |n: Option<u64>| n.map_or_else(|| "*".to_owned(), |n| n.to_string());
    format!(
        "{}/{}m/{}",
        show(sessions.map(u64::from)),
        show(cpu),
        show(memory)
    )
}

/// Formats the time since the start of the story, such as `+12.5s`.
pub(crate) fn time(at: u64) -> String {
    let Some(since) = at.checked_sub(BEGIN) else {
        return at.to_string();
    };
    if since.is_multiple_of(1000) {
        format!("+{}s", since / 1000)
    } else {
        format!("+{}.{:03}s", since / 1000, since % 1000)
    }
}
