//! `regent agent`: manages the agents of a cluster.

use std::time::Instant;

use clap::Subcommand;
use regent_client::{AgentFilter, Client, SessionFilter};
use regent_types::Code;
use regent_types::agent::{
    Agent, AgentStatus, Capacity, CommandQueue, DrainAgent, RegisterAgent, SchedulingState, Senders,
};
use regent_types::duration::HumanDuration;
use regent_types::session::{Session, SessionState};
use regent_types::{AgentId, Cpu, Memory, ReplicaName, UserName};

use super::senders;
use crate::linux_only::LinuxOnly;
use crate::output::{self, Format, or_dash};
use crate::pairs;

const REGISTER_HELP: &str = "\
Creates the agent if it does not exist. When the agent connects, it reports the values that are
not set here. It cannot change the others, except to lower its capacity.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Run(LinuxOnly),
    Serve(LinuxOnly),
    /// List agents. A user sees those that list her as a sender.
    List {
        /// Show only agents with this label; repeatable, and they must have all.
        #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pairs::label)]
        labels: Vec<(String, String)>,
        /// Show only agents of this region.
        #[arg(long, value_name = "NAME")]
        region: Option<String>,
    },
    /// Show an agent.
    Get {
        /// ID of the agent.
        id: AgentId,
    },
    /// Set the platform, region, labels and capacity of an agent, reserve it for users, or list its senders.
    #[command(after_help = REGISTER_HELP)]
    Register {
        /// ID of the agent.
        id: AgentId,
        /// Platform that sessions can request.
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        platform: String,
        /// Region that sessions can request.
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        region: String,
        /// Label that sessions and rollouts can select; repeatable, replaces all labels of operators.
        #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pairs::label)]
        labels: Vec<(String, String)>,
        /// Maximum number of sessions.
        #[arg(long, value_name = "N")]
        max_sessions: Option<u32>,
        /// CPU available to sessions, such as 4 or 500m.
        #[arg(long, value_name = "CPU")]
        cpu: Option<Cpu>,
        /// Memory available to sessions, such as 8Gi.
        #[arg(long, value_name = "SIZE")]
        memory: Option<Memory>,
        /// Run only sessions of the given users and groups; repeatable, replaces all existing users and groups.
        #[arg(long = "allow-user", value_name = "NAME")]
        users: Vec<UserName>,
        /// Like --allow-user, for the members of a group.
        #[arg(long = "allow-group", value_name = "NAME")]
        groups: Vec<String>,
        /// Run sessions of all users again.
        #[arg(long, conflicts_with_all = ["users", "groups"])]
        allow_all: bool,
        /// Let a user, or `group:NAME`, send custom actions; repeatable, replaces all existing senders. '' means nobody.
        #[arg(long = "sender", value_name = "NAME", value_parser = senders::parse)]
        senders: Vec<Senders>,
    },
    /// Give an agent no new sessions, and hold its custom commands. Running sessions and commands continue.
    Cordon {
        /// ID of the agent.
        id: AgentId,
    },
    /// Allow new sessions and custom commands on an agent again.
    Uncordon {
        /// ID of the agent.
        id: AgentId,
    },
    /// Cordon an agent and move its sessions away, or let them end.
    ///
    /// Sessions with `--on-host-lost replace` move one after another, as other agents have room. If the cluster has a store,
    /// they take their files along, and homes without a session move, too. Hibernated sessions are stopped, and stay asleep.
    /// Other sessions stay until `--deadline`. That is refused if the other agents lack the programs or folders of a session.
    /// A running custom command runs to its end, also after the deadline; the waiting ones stay in the queue.
    Drain {
        /// ID of the agent.
        id: AgentId,
        /// Move the remaining sessions after this time, such as 10m, or end those that cannot take their files along [default: never].
        #[arg(long, value_name = "DURATION")]
        deadline: Option<HumanDuration>,
        /// Show the progress, and return when the agent can be switched off.
        #[arg(long)]
        wait: bool,
    },
    /// Give up the machine of an offline agent.
    ///
    /// Sessions with `--on-host-lost replace` start on other agents at once; the others become lost, and can be restarted
    /// elsewhere. If the machine is only cut off, the old programs run until its agent returns. Exclusive sessions wait
    /// until the machine has stopped them, which takes up to its host timeout.
    Lost {
        /// ID of the agent.
        id: AgentId,
        /// Confirm that the machine is switched off, and start exclusive sessions at once. They run twice if it is not.
        #[arg(long)]
        powered_off: bool,
    },
    /// Remove an agent from the cluster.
    Delete {
        /// ID of the agent.
        id: AgentId,
        /// Remove it even if it has sessions, which then move or are marked as lost.
        #[arg(long)]
        force: bool,
    },
    /// Create an API token for an agent and print it. It cannot be shown again.
    ///
    /// All older tokens of the agent expire an hour after its first connection with this one. Give all replicas the same token.
    Token {
        /// ID of the agent.
        id: AgentId,
    },
}

const COLUMNS: [&str; 15] = [
    "ID",
    "PLATFORM",
    "REGION",
    "STATUS",
    "SCHEDULING",
    "SESSIONS",
    "LEADER",
    "NODE",
    "ISOLATION",
    "LAST HEARTBEAT",
    "GPUS",
    "FOLDERS",
    "COMMANDS",
    "VERSION",
    "LABELS",
];

fn row(a: &Agent) -> Vec<String> {
    let status = match a.status {
        AgentStatus::Online if a.problem.is_some() => "unhealthy",
        AgentStatus::Online => "online",
        AgentStatus::Offline => "offline",
        AgentStatus::Unknown => "unknown",
    };
    let scheduling = match a.scheduling {
        SchedulingState::Eligible => "eligible",
        SchedulingState::Cordoned => "cordoned",
        SchedulingState::Draining if a.drain.as_ref().is_some_and(|drain| drain.complete) => "drained",
        SchedulingState::Draining => "draining",
        SchedulingState::Unknown => "unknown",
    };
    let labels = a.labels.iter().map(|(key, value)| format!("{key}={value}"));
    vec![
        a.agent_id.to_string(),
        a.platform.clone(),
        a.region.clone(),
        status.to_owned(),
        scheduling.to_owned(),
        output::used_of(&a.allocated.sessions, a.capacity.max_sessions.as_ref()),
        leader(a),
        or_dash(a.node.as_ref()),
        a.isolation.map_or("-", |isolation| isolation.as_str()).to_owned(),
        or_dash(a.last_heartbeat.map(output::age).as_ref()),
        output::used_of(&a.allocated.gpu, a.capacity.gpu.as_ref()),
        a.folders.join(","),
        a.queue.as_ref().map_or_default(queue),
        a.metadata["version"].as_str().unwrap_or_default().to_owned(),
        labels.collect::<Vec<_>>().join(","),
    ]
}

/// Returns the running custom command and the number of waiting ones, or nothing if there are none.
fn queue(queue: &CommandQueue) -> String {
    let running = queue.running.as_ref().map(|id| format!("{id} running"));
    let waiting = (queue.waiting > 0).then(|| format!("{} waiting", queue.waiting));
    running.into_iter().chain(waiting).collect::<Vec<_>>().join(", ")
}

/// Returns the name of the leading replica, or a dash for an agent without replicas.
fn leader(a: &Agent) -> String {
    let named = |name: &ReplicaName| !name.as_str().is_empty();
    match a.replicas.iter().find(|replica| replica.leader) {
        Some(leader) if named(&leader.name) => leader.name.to_string(),
        None if a.replicas.iter().any(|replica| named(&replica.name)) => "none".to_owned(),
        Some(_) | None => "-".to_owned(),
    }
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    let one = |agent: Agent| output::record(format, &agent, &COLUMNS, row);
    match command {
        Command::List { labels, region } => {
            let labels = pairs::unique("--label", labels)?;
            let agents = client.find_agents(&AgentFilter { labels, region }).await?;
            output::records(format, &agents, &COLUMNS, row)
        }
        Command::Get { id } => {
            let agent = client.agent(&id).await?;
            note_gaps(&agent);
            one(agent)
        }
        Command::Register {
            id,
            platform,
            region,
            labels,
            max_sessions,
            cpu,
            memory,
            users,
            groups,
            allow_all,
            senders,
        } => {
            let sets_access = !users.is_empty() || !groups.is_empty();
            let agent = RegisterAgent {
                platform,
                region,
                capacity: Capacity {
                    max_sessions,
                    cpu,
                    memory,
                    gpu: None,
                },
                labels: pairs::unique("--label", labels)?,
                allowed_users: sets_access.then_some(users),
                allowed_groups: sets_access.then_some(groups),
                allow_all,
                senders: senders::all(senders),
                ..RegisterAgent::new(id)
            };
            one(client.register_agent(&agent).await?)
        }
        Command::Cordon { id } => one(client.cordon_agent(&id).await?),
        Command::Uncordon { id } => one(client.uncordon_agent(&id).await?),
        Command::Drain { id, deadline, wait } => {
            let agent = drain(client, &id, deadline, wait).await?;
            // The other formats contain these details.
            if format == Format::Table {
                let details = agent.drain.iter().flat_map(|drain| &drain.details);
                details.for_each(|line| output::note(line));
            }
            one(agent)
        }
        Command::Lost { id, powered_off } => one(client.declare_agent_lost(&id, powered_off).await?),
        Command::Delete { id, force } => {
            client.delete_agent(&id, force).await?;
            Ok(())
        }
        Command::Token { id } => super::token::print_secret(format, &client.create_agent_token(&id).await?),
    }
}

/// Drains an agent, and shows the progress while it waits.
pub async fn drain(
    client: &Client,
    id: &AgentId,
    deadline: Option<HumanDuration>,
    wait: bool,
) -> anyhow::Result<Agent> {
    let began = Instant::now();
    let live = SessionFilter {
        agent: Some(id.clone()),
        live: Some(true),
        ..SessionFilter::default()
    };
    let mut at_deadline = if wait && deadline.is_some() {
        client.all_sessions(&live).await?
    } else {
        Vec::new()
    };
    let mut agent = client.drain_agent(id, &DrainAgent { deadline }).await?;
    let mut shown = Vec::new();
    let is_early = || deadline.is_some_and(|deadline| began.elapsed() < deadline.duration());
    if let Some(count @ 1..) = agent.drain.as_ref().map(|drain| drain.unsaved_homes) {
        output::note(&format!(
            "homes that are not saved and stay on agent {id}: {count}. Saves need an agent for processes or Docker, --home-store on \
             a node, and a template without `save: false`. An unknown home needs `regent home assign` first"
        ));
    }
    while wait && agent.drain.as_ref().is_none_or(|drain| !drain.complete) {
        let Some(drain) = &agent.drain else {
            anyhow::bail!("the drain of agent {id} was cancelled")
        };
        let mut lines = vec![format!(
            "sessions left: {}; homes left: {}",
            sessions_on(&agent),
            drain.homes
        )];
        if deadline.is_none() && agent.allocated.sessions > 0 {
            lines.push(
                "without --deadline, only sessions with `--on-host-lost replace` or `--exclusive` move"
                    .to_owned(),
            );
        }
        lines.extend(drain.details.iter().cloned());
        lines
            .iter()
            .filter(|line| !shown.contains(*line))
            .for_each(|line| output::note(line));
        shown = lines;
        let has_progressed =
            |latest: &Agent| latest.drain != agent.drain || sessions_on(latest) != sessions_on(&agent);
        agent = client.wait_for_agent(id, has_progressed).await?;
        // Sessions that leave before the deadline have moved, or were ended by their owners.
        if is_early() && sessions_on(&agent) as usize != at_deadline.len() {
            let remaining = client.all_sessions(&live).await?;
            if is_early() {
                at_deadline = remaining;
            }
        }
    }
    require_moved(client, &at_deadline).await?;
    Ok(agent)
}

/// Names the programs and shared folders that other agents have and this one lacks, with the way to add each.
pub fn note_gaps(agent: &Agent) {
    let Some(lacks) = &agent.lacks else {
        return;
    };
    let id = &agent.agent_id;
    if !lacks.templates.is_empty() {
        let names: Vec<_> = lacks
            .templates
            .iter()
            .map(regent_types::TemplateName::as_str)
            .collect();
        let advice = if agent.platform == "process" {
            format!(
                "For the shipped ones, run there:\n  sudo regent template install {}",
                names.join(" ")
            )
        } else {
            "Build their images there".to_owned()
        };
        output::note_lines(&format!(
            "other machines can run the templates {}, but {id} cannot. {advice}",
            names.join(", ")
        ));
    }
    for folder in &lacks.folders {
        output::note(&format!(
            "other machines offer the shared folder {folder}, but {id} does not. Mount it there, add \"{folder}=PATH\" to `folders` in \
             the settings of the agent, and restart that"
        ));
    }
}

/// Returns the number of sessions of an agent, including stopped ones.
pub fn sessions_on(agent: &Agent) -> u32 {
    agent.allocated.sessions + agent.allocated.stopped
}

/// Fails if a drain has ended one of these sessions, or has left it waiting for an agent.
async fn require_moved(client: &Client, sessions: &[Session]) -> anyhow::Result<()> {
    let mut count = 0;
    for before in sessions {
        let now = match client.session(&before.name).await {
            Err(error) if error.code() == Some(Code::SessionNotFound) => continue,
            found => found?,
        };
        let is_waiting = now.agent_id.is_none() && now.state != SessionState::Hibernated;
        if now.id == before.id && (now.state.is_final() || is_waiting) {
            output::note(&format!(
                "session {} of {} is {}: {}",
                now.name,
                now.user,
                now.state.as_str(),
                now.reason
            ));
            count += 1;
        }
    }
    anyhow::ensure!(
        count == 0,
        "the agent is drained, but {count} of its sessions could not move; once there is room, `regent session restart` starts the ended ones"
    );
    Ok(())
}
