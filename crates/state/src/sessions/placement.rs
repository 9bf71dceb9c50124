//! Selects the agent for a new session.
//!
//! This happens when the operation is applied, so capacity cannot be assigned twice. A suitable agent is open to the
//! owner, eligible, online, matches the constraints (platform, region, labels), can run the template, and has enough capacity. Of those,
//! the least loaded one is selected that has not missed a heartbeat.

use std::fmt;

use regent_types::{AgentId, UserName};

use crate::agents::load::Load;
use crate::limits::{MAX_PLACEMENT_REASONS, cut};
use crate::outcome::Rejection;
use crate::policy::may_run_on;
use crate::record::{
    Agent, Capacity, Isolation, Needs, Placement, Scheduling, Session, SessionOptions, SessionState,
    TemplateKind, Usage,
};
use crate::state::State;

/// Everything that a session needs from its agent.
pub(super) struct Demand<'a> {
    pub(super) user: &'a UserName,
    pub(super) cpu: u64,
    pub(super) memory: u64,
    pub(super) options: &'a SessionOptions,
    pub(super) needs: Needs,
}

impl<'a> From<&'a Session> for Demand<'a> {
    fn from(session: &'a Session) -> Self {
        Self {
            user: &session.user,
            cpu: session.cpu,
            memory: session.memory,
            options: &session.options,
            needs: session.manifest.needs,
        }
    }
}

/// Returns the agent for a session, or the reason for each agent why it is unsuitable (at most [`MAX_PLACEMENT_REASONS`]).
pub(super) fn choose(state: &State, demand: &Demand<'_>) -> Result<AgentId, Vec<(AgentId, String)>> {
    let by_load = state
        .index
        .by_load
        .iter()
        .filter_map(|Load { agent, .. }| state.agent(agent));
    let mut suitable = by_load
        .filter(|agent| obstacle(state, agent, demand).is_none())
        .peekable();
    let first = suitable.peek().copied();
    match suitable.find(|agent| !agent.is_silent).or(first) {
        Some(agent) => Ok(agent.id.clone()),
        None => Err(state
            .agents()
            .values()
            .take(MAX_PLACEMENT_REASONS)
            .map(|agent| {
                let why = obstacle(state, agent, demand).map(|why| why.to_string());
                (agent.id.clone(), why.unwrap_or_default())
            })
            .collect()),
    }
}

/// Returns the agent for a waiting session, or the reason why it waits on.
///
/// An exclusive session waits for the end of its previous copy, and then prefers the agent that has its files. Unless it
/// `may_leave`, it also waits for that agent while its lease is revoked, or while it is offline and not lost.
pub(super) fn choose_again(state: &State, session: &Session, may_leave: bool) -> Result<AgentId, String> {
    if let Some(lease) = state.lease_of_copy(session) {
        return Err(format!(
            "waiting for the expiry of lease {}, because the previous copy may still run",
            lease.name
        ));
    }
    let demand = session.into();
    if let Some(previous) = session.host_grant().and_then(|grant| state.agent(&grant.agent)) {
        if obstacle(state, previous, &demand).is_none() {
            return Ok(previous.id.clone());
        }
        let is_revoked = state
            .host_lease(&previous.id)
            .is_some_and(|lease| lease.is_revoked());
        if !may_leave && (is_revoked || previous.host_lost_at().is_some()) {
            return Err(format!(
                "waiting for agent {}, or for its host timeout",
                previous.id
            ));
        }
    }
    choose(state, &demand).map_err(|reasons| no_capacity_reason(&reasons))
}

/// Returns the agent that has the files of an ended session, for the next one of that name. Returns `None` if any agent
/// will do. Rejects the request if the files would be left behind, unless the session was lost or `may_move`.
pub(super) fn agent_with_files(
    state: &State,
    ended: &Session,
    demand: &Demand<'_>,
    may_move: bool,
) -> Result<Option<AgentId>, Rejection> {
    let agent = ended.agent.as_ref().and_then(|id| state.agent(id));
    let Some(agent) = agent.filter(|_| ended.has_files()) else {
        return Ok(None);
    };
    if demand.options.has_persistent_home() && !ended.options.has_persistent_home() {
        return Err(Rejection::WrongState(format!(
            "a persistent home cannot take over the files of session {}; restart it to copy them, or stop it first, which \
             deletes them",
            ended.name
        )));
    }
    let may_leave = may_move || matches!(ended.state, SessionState::Lost { .. });
    match obstacle(state, agent, demand) {
        None => Ok(Some(agent.id.clone())),
        Some(_) if may_leave => Ok(None),
        Some(why) => Err(Rejection::WrongState(format!(
            "the files of session {} are on agent {}, which cannot run it: {why}; try again later, or stop the session \
             first, which deletes them",
            ended.name, agent.id
        ))),
    }
}

/// Returns the most fundamental reason why the agent cannot run the session.
fn obstacle<'a>(state: &State, agent: &'a Agent, demand: &Demand<'a>) -> Option<Obstacle<'a>> {
    // First, so that the reasons reveal nothing else about a reserved agent.
    if agent.allowed.is_some()
        && !state
            .user(demand.user)
            .is_some_and(|user| may_run_on(user, agent))
    {
        return Some(Obstacle::Reserved);
    }
    unsuitability(state, agent, &demand.options.placement)
        .or_else(|| incompatibility(agent, demand.needs))
        .or_else(|| missing_watchdog(state, agent, demand.options))
        .or_else(|| missing_storage(agent, demand.options))
        .or_else(|| missing_capacity(agent, demand.cpu, demand.memory))
}

/// An exclusive session needs a watchdog, and a lease that can be renewed.
fn missing_watchdog(state: &State, agent: &Agent, options: &SessionOptions) -> Option<Obstacle<'static>> {
    if !options.is_exclusive() {
        None
    } else if agent.boot_id.is_empty() {
        Some(Obstacle::NoWatchdog)
    } else {
        state
            .host_lease(&agent.id)?
            .is_revoked()
            .then_some(Obstacle::HostLeaseRevoked)
    }
}

/// A persistent home can move only among agents with the same storage.
fn missing_storage<'a>(agent: &Agent, options: &'a SessionOptions) -> Option<Obstacle<'a>> {
    if !options.is_movable() || !options.has_persistent_home() {
        return None;
    }
    let wanted = options.optional.home_storage.as_deref();
    let has = agent.optional.home_storage.as_deref();
    (has.is_none() || wanted.is_some() && wanted != has).then_some(Obstacle::HomeStorage(wanted))
}

/// Returns the reason of a session that waits for capacity.
pub(super) fn no_capacity_reason(reasons: &[(AgentId, String)]) -> String {
    cut(format!("waiting for capacity: {}", describe(reasons)))
}

/// Returns the reasons in one line.
pub(crate) fn describe(reasons: &[(AgentId, String)]) -> String {
    if reasons.is_empty() {
        return "no agent is registered".to_owned();
    }
    reasons
        .iter()
        .map(|(agent, why)| format!("{agent}: {why}"))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Why an agent cannot run a session.
#[derive(Debug)]
enum Obstacle<'a> {
    Reserved,
    /// Contains the reason, which may be empty.
    Offline(&'a str),
    NoLeader,
    Cordoned,
    Draining,
    Platform {
        has: &'a str,
        wanted: &'a str,
    },
    Region {
        has: &'a str,
        wanted: &'a str,
    },
    Label {
        key: &'a str,
        has: Option<&'a str>,
        wanted: &'a str,
    },
    NeedsImage,
    NeedsCommand,
    /// Contains the setting of the template.
    CannotEnforce(&'static str),
    NoWatchdog,
    HostLeaseRevoked,
    /// Contains the name of the storage, if the session has one already.
    HomeStorage(Option<&'a str>),
    Sessions {
        max: u32,
    },
    Cpu {
        wanted: u64,
        free: u64,
        max: u64,
    },
    Memory {
        wanted: u64,
        free: u64,
        max: u64,
    },
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserved => f.write_str("reserved for other users"),
            Self::Offline("") => f.write_str("offline"),
            Self::Offline(reason) => write!(f, "offline ({reason})"),
            Self::NoLeader => f.write_str("none of its replicas is leading"),
            Self::Cordoned => f.write_str("cordoned"),
            Self::Draining => f.write_str("draining"),
            Self::Platform { has, wanted } => write!(f, "platform is {has:?}, not {wanted:?}"),
            Self::Region { has, wanted } => write!(f, "region is {has:?}, not {wanted:?}"),
            Self::Label {
                key,
                has: Some(has),
                wanted,
            } => write!(f, "label {key} is {has:?}, not {wanted:?}"),
            Self::Label {
                key,
                has: None,
                wanted,
            } => write!(f, "has no label {key}={wanted}"),
            Self::NeedsImage => f.write_str("it runs container images, but the template has none"),
            Self::NeedsCommand => f.write_str("it runs commands, but the template has only an image"),
            Self::CannotEnforce(setting) => {
                write!(f, "its isolation cannot enforce `{setting}` of the template")
            }
            Self::NoWatchdog => {
                f.write_str("`exclusive` needs --isolation sandbox, or a Docker engine on the agent's machine")
            }
            Self::HostLeaseRevoked => f.write_str("its host lease was revoked and has not expired yet"),
            Self::HomeStorage(Some(name)) => write!(f, "its home storage is not {name:?}"),
            Self::HomeStorage(None) => {
                f.write_str("`persistentHome` with `onHostLost: replace` or `exclusive` needs an agent with --home-storage")
            }
            Self::Sessions { max } => write!(f, "it has its maximum of {max} sessions"),
            Self::Cpu { wanted, free, max } => {
                write!(f, "{wanted}m CPU requested, but only {free}m of {max}m are free")
            }
            Self::Memory { wanted, free, max } => {
                write!(
                    f,
                    "{wanted} bytes of memory requested, but only {free} of {max} are free"
                )
            }
        }
    }
}

/// Returns true if the agent has a leader or will soon have one. Otherwise no connection would carry the start command.
fn has_leader(state: &State, agent: &Agent) -> bool {
    agent.leading().is_some() || (agent.is_online() && state.has_successor(&agent.id))
}

/// Returns why the agent is unsuitable, apart from its capacity. The most fundamental reason comes first.
fn unsuitability<'a>(state: &State, agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    if agent.connections.is_empty() {
        return Some(Obstacle::Offline(&agent.offline_reason));
    }
    if !has_leader(state, agent) {
        return Some(Obstacle::NoLeader);
    }
    match agent.scheduling {
        Scheduling::Cordoned => return Some(Obstacle::Cordoned),
        Scheduling::Draining { .. } => return Some(Obstacle::Draining),
        Scheduling::Eligible => {}
    }
    mismatch(agent, wanted)
}

/// Returns why the agent cannot run the template.
fn incompatibility(agent: &Agent, needs: Needs) -> Option<Obstacle<'static>> {
    let isolation = agent.optional.isolation;
    if needs.no_network && matches!(isolation, None | Some(Isolation::None)) {
        return Some(Obstacle::CannotEnforce("network: none"));
    }
    if needs.container_runtime && isolation != Some(Isolation::Container) {
        return Some(Obstacle::CannotEnforce("security.runtime"));
    }
    let can_start = |kind: &TemplateKind| match kind {
        TemplateKind::Command => needs.has_command,
        TemplateKind::Image => needs.has_image,
        TemplateKind::Regent => needs.is_regent,
    };
    if agent.optional.runs.as_ref()?.iter().any(can_start) {
        None
    } else if needs.has_command {
        Some(Obstacle::NeedsImage)
    } else {
        needs.has_image.then_some(Obstacle::NeedsCommand)
    }
}

fn mismatch<'a>(agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    let differs = |has: &str, wanted: &'a Option<String>| wanted.as_deref().filter(|wanted| *wanted != has);
    if let Some(wanted) = differs(&agent.platform, &wanted.platform) {
        let has = &agent.platform;
        return Some(Obstacle::Platform { has, wanted });
    }
    if let Some(wanted) = differs(&agent.region, &wanted.region) {
        let has = &agent.region;
        return Some(Obstacle::Region { has, wanted });
    }
    let mut labels = wanted.labels.iter();
    let (key, wanted) = labels.find(|(key, value)| agent.labels.get(*key) != Some(value))?;
    let has = agent.labels.get(key).map(String::as_str);
    Some(Obstacle::Label { key, has, wanted })
}

/// Returns which resource the agent lacks.
fn missing_capacity(agent: &Agent, cpu: u64, memory: u64) -> Option<Obstacle<'static>> {
    let Capacity {
        max_sessions,
        cpu: max_cpu,
        memory: max_memory,
    } = agent.capacity;
    let Usage {
        sessions,
        cpu: used_cpu,
        memory: used_memory,
    } = agent.allocated;
    if let Some(max) = max_sessions.filter(|max| sessions >= *max) {
        return Some(Obstacle::Sessions { max });
    }
    if let Some(max) = max_cpu.filter(|max| used_cpu.saturating_add(cpu) > *max) {
        let free = max.saturating_sub(used_cpu);
        return Some(Obstacle::Cpu {
            wanted: cpu,
            free,
            max,
        });
    }
    if let Some(max) = max_memory.filter(|max| used_memory.saturating_add(memory) > *max) {
        let free = max.saturating_sub(used_memory);
        return Some(Obstacle::Memory {
            wanted: memory,
            free,
            max,
        });
    }
    None
}
