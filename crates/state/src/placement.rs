//! Selects the agent for a new session.
//!
//! This happens when the operation is applied, so capacity cannot be assigned twice. A suitable agent is eligible,
//! online, matches the constraints (platform, region, labels), can run the template, and has enough capacity. Of those,
//! the least loaded one is selected: the agent whose most used resource has the lowest utilization, then the one with
//! fewer sessions, then the first by id.
//!
//! Utilizations are compared by cross-multiplication, because all nodes must get exactly the same result.

use std::cmp::Ordering;
use std::fmt;

use regent_types::AgentId;
use regent_types::agent::Isolation;
use regent_types::template::{ManifestSecurity, Network};
use serde::Deserialize;

use crate::limits::MAX_PLACEMENT_REASONS;
use crate::record::{Agent, Capacity, Placement, Scheduling, Usage};
use crate::state::State;

/// Returns the agent for a session, or the reason for each agent why it is unsuitable (at most [`MAX_PLACEMENT_REASONS`]).
pub(crate) fn choose(
    state: &State,
    cpu: u64,
    memory: u64,
    wanted: &Placement,
    manifest: &str,
) -> Result<AgentId, Vec<(AgentId, String)>> {
    let needs = Needs::of(manifest);
    let mut by_load = state.index.by_load.iter();
    let best = by_load.find(|Load { agent, .. }| {
        state.agent(agent).is_some_and(|agent| {
            unsuitability(state, agent, wanted).is_none()
                && missing_capacity(agent, cpu, memory).is_none()
                && incompatibility(agent, &needs).is_none()
        })
    });
    match best {
        Some(Load { agent, .. }) => Ok(agent.clone()),
        None => Err(state
            .agents()
            .values()
            .take(MAX_PLACEMENT_REASONS)
            .map(|agent| {
                let why = unsuitability(state, agent, wanted)
                    .or_else(|| incompatibility(agent, &needs))
                    .or_else(|| missing_capacity(agent, cpu, memory));
                (
                    agent.id.clone(),
                    why.map(|why| why.to_string()).unwrap_or_default(),
                )
            })
            .collect()),
    }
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
    /// Contains the reason, which may be empty.
    Offline(&'a str),
    NotLed,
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
            Self::Offline("") => f.write_str("offline"),
            Self::Offline(reason) => write!(f, "offline ({reason})"),
            Self::NotLed => f.write_str("none of its replicas is leading"),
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
fn is_led(state: &State, agent: &Agent) -> bool {
    agent.leading().is_some() || (agent.is_online() && state.has_successor(&agent.id))
}

/// Returns why the agent is unsuitable, apart from its capacity. The most fundamental reason comes first.
fn unsuitability<'a>(state: &State, agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    if agent.connections.is_empty() {
        return Some(Obstacle::Offline(&agent.offline_reason));
    }
    if !is_led(state, agent) {
        return Some(Obstacle::NotLed);
    }
    match agent.scheduling {
        Scheduling::Cordoned => return Some(Obstacle::Cordoned),
        Scheduling::Draining { .. } => return Some(Obstacle::Draining),
        Scheduling::Eligible => {}
    }
    mismatch(agent, wanted)
}

/// Capabilities that a template can require and that agents report.
const IMAGE: &str = "image";
const COMMAND: &str = "command";
const REGENT: &str = "regent";

/// Abilities that a template needs from an agent.
#[derive(Default)]
struct Needs {
    /// Ways in which the template can be started. Empty if the manifest is unclear.
    methods: Vec<&'static str>,
    no_network: bool,
    container_runtime: bool,
}

impl Needs {
    fn of(manifest: &str) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct Spec {
            base_image: String,
            command: Vec<String>,
            network: Network,
            security: ManifestSecurity,
        }
        #[derive(Deserialize)]
        struct Manifest {
            #[serde(default)]
            spec: Spec,
        }
        let Ok(Manifest { spec }) = serde_json::from_str(manifest) else {
            return Self::default();
        };
        let mut methods = Vec::new();
        if !spec.base_image.is_empty() {
            methods.push(IMAGE);
        }
        if let Some(program) = spec.command.first() {
            methods.push(COMMAND);
            if spec.base_image.is_empty() && program == "regent" {
                methods.push(REGENT);
            }
        }
        Self {
            methods,
            no_network: spec.network == Network::None,
            container_runtime: spec.security.runtime.is_some(),
        }
    }
}

impl Agent {
    /// Returns the isolation that the agent reported when it registered.
    pub fn isolation(&self) -> Option<Isolation> {
        #[derive(Deserialize)]
        struct AgentMetadata {
            isolation: Isolation,
        }
        Some(
            serde_json::from_str::<AgentMetadata>(&self.metadata)
                .ok()?
                .isolation,
        )
    }
}

/// Returns why the agent cannot run the template. Agents that do not report capabilities are assumed to run everything, but
/// to enforce nothing.
fn incompatibility(agent: &Agent, needs: &Needs) -> Option<Obstacle<'static>> {
    #[derive(Deserialize)]
    struct AgentMetadata {
        runs: Option<Vec<String>>,
    }
    if needs.no_network && matches!(agent.isolation(), None | Some(Isolation::None)) {
        return Some(Obstacle::CannotEnforce("network: none"));
    }
    if needs.container_runtime && agent.isolation() != Some(Isolation::Container) {
        return Some(Obstacle::CannotEnforce("security.runtime"));
    }
    let methods = &needs.methods;
    let runs = serde_json::from_str::<AgentMetadata>(&agent.metadata)
        .ok()?
        .runs?;
    if methods.is_empty() || runs.iter().any(|one| methods.contains(&one.as_str())) {
        return None;
    }
    Some(if methods.contains(&COMMAND) {
        Obstacle::NeedsImage
    } else {
        Obstacle::NeedsCommand
    })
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

/// Position of an agent in the order in which agents are tried for a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Load {
    fullest: Utilization,
    sessions: u32,
    agent: AgentId,
}

impl Load {
    /// Returns `None` if the agent gets no sessions.
    pub(crate) fn of(agent: &Agent) -> Option<Self> {
        if !agent.is_online() || agent.scheduling != Scheduling::Eligible {
            return None;
        }
        let Capacity {
            max_sessions,
            cpu,
            memory,
        } = agent.capacity;
        let fullest = Utilization::of(agent.allocated.sessions.into(), max_sessions.map(u64::from))
            .max(Utilization::of(agent.allocated.cpu, cpu))
            .max(Utilization::of(agent.allocated.memory, memory));
        Some(Self {
            fullest,
            sessions: agent.allocated.sessions,
            agent: agent.id.clone(),
        })
    }
}

/// Utilization of a resource as a fraction. Unlimited resources have the utilization 0. Fractions are compared by value,
/// so 1/3 and 2/6 are equal.
#[derive(Debug, Clone, Copy)]
struct Utilization {
    used: u64,
    capacity: u64,
}

impl Utilization {
    fn of(used: u64, capacity: Option<u64>) -> Self {
        match capacity {
            None => Self { used: 0, capacity: 1 },
            Some(0) => Self {
                used: u64::from(used > 0),
                capacity: 1,
            },
            Some(capacity) => Self { used, capacity },
        }
    }
}

impl Ord for Utilization {
    fn cmp(&self, other: &Self) -> Ordering {
        let product = |used: u64, capacity: u64| u128::from(used) * u128::from(capacity);
        product(self.used, other.capacity).cmp(&product(other.used, self.capacity))
    }
}

impl PartialOrd for Utilization {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Utilization {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Utilization {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utilizations_are_compared_exactly() {
        let third = Utilization::of(1, Some(3));
        assert_eq!(
            third.cmp(&Utilization::of(333_333, Some(1_000_000))),
            Ordering::Greater
        );
        assert_eq!(third.cmp(&Utilization::of(2, Some(6))), Ordering::Equal);
        assert_eq!(
            Utilization::of(u64::MAX, Some(u64::MAX)).cmp(&Utilization::of(1, Some(1))),
            Ordering::Equal
        );
        assert_eq!(
            Utilization::of(5, None).cmp(&Utilization::of(0, Some(9))),
            Ordering::Equal
        );
    }
}
