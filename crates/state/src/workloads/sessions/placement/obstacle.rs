//! The reasons why an agent cannot run a session, and the checks that depend only on the agent.

use std::fmt;

use regent_types::template::LOCAL_IMAGE_PREFIX;

use crate::record::{Agent, Isolation, Needs, Placement, Scheduling, TemplateKind, Usage};
use crate::state::State;
use crate::usage::exceeded;

/// Why an agent cannot run a session.
#[derive(Debug)]
pub(super) enum Obstacle<'a> {
    Reserved,
    /// Contains the reason, which may be empty.
    Offline(&'a str),
    NoLeader,
    Unhealthy,
    LowOnDisk,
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
    Folder(&'a str),
    OtherFolder(&'a str),
    Software(&'a str),
    RunsNoSessions,
    NeedsContainer,
    NeedsImage,
    NeedsCommand,
    NeedsKubernetes,
    /// Contains the setting of the template.
    CannotEnforce(&'static str),
    NoWatchdog,
    HostLeaseRevoked,
    SharedStorage,
    NameHasVolume,
    Promised,
    Gpu {
        wanted: u32,
        free: u32,
        max: u32,
    },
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
            Self::Unhealthy => f.write_str("unhealthy; operators see the cause in the status of the cluster"),
            Self::LowOnDisk => f.write_str("its disk is almost full"),
            Self::Promised => f.write_str("its free room goes to a queued session"),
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
            Self::Folder(name) => write!(f, "it does not offer the shared folder {name}"),
            Self::OtherFolder(name) => write!(f, "its shared folder {name} has other files than the one that the session has used"),
            Self::Software(name) if name.starts_with(LOCAL_IMAGE_PREFIX) => {
                write!(f, "it does not have the image {name}; build it there, or set `baseImage` to an image in a registry")
            }
            Self::Software(name) => write!(f, "{name} is not installed"),
            Self::RunsNoSessions => f.write_str("it runs no sessions (its registration has no `capabilities.runs`)"),
            Self::NeedsContainer => f.write_str("`volumeMounts` need an agent with containers; sandboxes take `folders`"),
            Self::Gpu { max: 0, .. } => f.write_str("it has no GPUs for sessions"),
            Self::Gpu { wanted, free, max } => write!(f, "{wanted} GPUs requested, but only {free} of {max} are free"),
            Self::NeedsImage => f.write_str("it runs container images, but the template has none"),
            Self::NeedsCommand => f.write_str("it runs commands, but the template has only an image"),
            Self::CannotEnforce(setting) => {
                write!(f, "its isolation cannot enforce `{setting}` of the template")
            }
            Self::NoWatchdog => {
                f.write_str("`exclusive` needs --isolation sandbox, or a Docker engine on the agent's machine")
            }
            Self::NeedsKubernetes => f.write_str("`podTemplate` and `storageClass` need an agent for Kubernetes"),
            Self::HostLeaseRevoked => f.write_str("its host lease was revoked and has not expired yet"),
            Self::NameHasVolume => f.write_str("it keeps another home under this session name; choose another name"),
            Self::SharedStorage => {
                f.write_str("`persistentHome` with `onHostLost: replace` or `exclusive` needs saves (--home-store of the nodes) or an agent with --shared-storage")
            }
            Self::Sessions { max } => write!(f, "it has its maximum of {max} sessions"),
            Self::Cpu { wanted, free, max } => {
                write!(f, "{wanted}m CPU requested, but only {free}m of {max}m are free")
            }
            Self::Memory { wanted, free, max } => {
                let [free, max] = [free, max].map(|bytes| regent_types::Memory(bytes >> 20 << 20));
                let wanted = regent_types::Memory::rounded(*wanted);
                write!(
                    f,
                    "{wanted} memory requested, but only {free} of {max} are free"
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
pub(super) fn unsuitability<'a>(
    state: &State,
    agent: &'a Agent,
    wanted: &'a Placement,
) -> Option<Obstacle<'a>> {
    if agent.is_shutting_down {
        return Some(Obstacle::Offline("its machine was shut down"));
    }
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
pub(super) fn incompatibility(agent: &Agent, needs: Needs) -> Option<Obstacle<'static>> {
    if !agent.runs_sessions() {
        return Some(Obstacle::RunsNoSessions);
    }
    let isolation = agent.capabilities.isolation;
    if needs.no_network && matches!(isolation, None | Some(Isolation::None)) {
        return Some(Obstacle::CannotEnforce("network: none"));
    }
    if needs.restricted_network && matches!(isolation, None | Some(Isolation::None)) {
        return Some(Obstacle::CannotEnforce("network: restricted"));
    }
    if needs.public_network && matches!(isolation, None | Some(Isolation::None)) {
        return Some(Obstacle::CannotEnforce("network: public"));
    }
    if needs.container_runtime && isolation != Some(Isolation::Container) {
        return Some(Obstacle::CannotEnforce("security.runtime"));
    }
    if needs.pod && !agent.runs_pods() {
        return Some(Obstacle::NeedsKubernetes);
    }
    if needs.volume && isolation != Some(Isolation::Container) {
        return Some(Obstacle::NeedsContainer);
    }
    let can_start = |kind: &TemplateKind| match kind {
        TemplateKind::Command => needs.has_command,
        TemplateKind::Image | TemplateKind::Pod => needs.has_image,
        TemplateKind::Regent => needs.is_regent,
    };
    let runs = &agent.capabilities.runs;
    // An agent of `StreamSpace` names no kinds, and gets all.
    if runs.is_empty() || runs.iter().any(can_start) {
        None
    } else if needs.has_command {
        Some(Obstacle::NeedsImage)
    } else {
        needs.has_image.then_some(Obstacle::NeedsCommand)
    }
}

/// Returns the first constraint that the agent does not meet, or else that it is unhealthy.
pub(super) fn mismatch<'a>(agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    wrong_place(agent, wanted)
        .or_else(|| missing_equipment(agent, wanted))
        .or_else(|| agent.is_broken().then_some(Obstacle::Unhealthy))
}

/// Returns the platform, region or label in which the agent differs.
pub(super) fn wrong_place<'a>(agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    let differs = |has: &str, wanted: &'a Option<String>| wanted.as_deref().filter(|wanted| *wanted != has);
    if let Some(wanted) = differs(&agent.platform, &wanted.platform) {
        let has = &agent.platform;
        return Some(Obstacle::Platform { has, wanted });
    }
    if let Some(wanted) = differs(&agent.region, &wanted.region) {
        let has = &agent.region;
        return Some(Obstacle::Region { has, wanted });
    }
    if let Some((key, wanted)) = wanted
        .labels
        .iter()
        .find(|(key, value)| agent.labels.get(*key) != Some(value))
    {
        let has = agent.labels.get(key).map(String::as_str);
        return Some(Obstacle::Label { key, has, wanted });
    }
    None
}

/// Returns a shared folder or a program that the agent lacks.
pub(super) fn missing_equipment<'a>(agent: &'a Agent, wanted: &'a Placement) -> Option<Obstacle<'a>> {
    if let Some(folder) = wanted.folders.difference(&agent.capabilities.folders).next() {
        return Some(Obstacle::Folder(folder));
    }
    let name = wanted.software.intersection(agent.missing.as_ref()?).next()?;
    Some(Obstacle::Software(name))
}

/// Returns a shared folder that is another one on this agent than on the `previous` agent of a session.
pub(super) fn other_folder<'a>(
    agent: &Agent,
    previous: &Agent,
    wanted: &'a Placement,
) -> Option<Obstacle<'a>> {
    let mut names = wanted.folders.iter();
    let name = names.find(|name| agent.has_other_folder(name, previous))?;
    Some(Obstacle::OtherFolder(name))
}

/// Returns which resource the agent lacks for this much more.
pub(super) fn missing_capacity(agent: &Agent, more: Usage) -> Option<Obstacle<'static>> {
    missing_capacity_beside(agent, agent.allocated, more)
}

/// Returns which resource the agent would lack for `more` if its sessions took `used`.
pub(super) fn missing_capacity_beside(agent: &Agent, used: Usage, more: Usage) -> Option<Obstacle<'static>> {
    let capacity = agent.capacity;
    // Only containers get GPUs, whatever other agents report.
    let gpus = match agent.capabilities.isolation {
        Some(Isolation::Container) => capacity.gpu.unwrap_or_default(),
        Some(Isolation::None | Isolation::Sandbox) | None => 0,
    };
    if let Some(max) = exceeded(Some(gpus), used.gpu, more.gpu) {
        return Some(Obstacle::Gpu {
            wanted: more.gpu,
            free: max.saturating_sub(used.gpu),
            max,
        });
    }
    if let Some(max) = exceeded(capacity.max_sessions, used.sessions, more.sessions) {
        return Some(Obstacle::Sessions { max });
    }
    if let Some(max) = exceeded(capacity.cpu, used.cpu, more.cpu) {
        return Some(Obstacle::Cpu {
            wanted: more.cpu,
            free: max.saturating_sub(used.cpu),
            max,
        });
    }
    let max = exceeded(capacity.memory, used.memory, more.memory)?;
    Some(Obstacle::Memory {
        wanted: more.memory,
        free: max.saturating_sub(used.memory),
        max,
    })
}
