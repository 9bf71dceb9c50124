//! `regent dev`: runs a complete cluster on this machine.
//!
//! Nodes and agents run as child processes with their own data directories, started by the same commands that an
//! operator would use. `dev.json` in the data directory lists these commands. A killed child is not restarted, so that
//! failures can be tested.
//!
//! Invariant: no process outlives `dev`, even if it is killed. All of them watch a keeper process that ends with `dev`.

mod children;
mod files;
mod homes;
mod ports;
mod sandbox;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::Client;
use regent_types::agent::{AgentStatus, RegisterAgent};
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, NodeId};
use tokio::time::Instant;

use crate::agent::MIN_HOST_TIMEOUT;
use crate::agent::config::{Isolation, RuntimeKind};
#[cfg(feature = "docker")]
use crate::agent::runtimes;
use crate::otlp_endpoint::{self, OtlpEndpoint};
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;
use crate::{output, secrets};
use children::Children;
use files::{AgentProcess, DataFolder, DevFile, NodeProcess};

/// Timeout for the cluster to become ready. It usually takes two seconds, even on a slow machine.
const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval at which the cluster is polled until it is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// ID of the first agent. The others are `dev-2`, `dev-3` and so on.
const AGENT: &str = "dev";

const HELP: &str = "\
Prints `ready URL` once sessions can be created, then two lines to paste into another shell, and a
link to the web console. They lead to a follower, so they still work after you kill the leader.
Ctrl-C stops the cluster and all its sessions. A temporary directory stays if it has a persistent
home with files or snapshots.

Examples:
  regent dev                         Three nodes and an agent that runs sessions as processes
  regent dev --agents 2              Two agents, to see sessions move when one is killed
  regent dev --isolation none        Let sessions use your files and programs
  regent dev --runtime docker        Run sessions as Docker containers
  regent dev --data ~/regent-dev     Keep the data and resume later";

/// Flags of `regent dev`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DevArgs {
    /// Number of nodes, 1 to 7.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
    nodes: u64,
    /// Number of agents, 1 to 16.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=16))]
    agents: u64,
    /// Data directory, reused by later starts [default: a temporary directory].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// HTTP port of the first node; 0 for any free ports [default: 8000].
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Runtime for sessions: `process` or `docker`.
    #[arg(long, value_enum, default_value_t, hide_possible_values = true)]
    runtime: RuntimeKind,
    /// Isolation of processes: `none`, or `sandbox`, which needs bubblewrap and slirp4netns [default: sandbox, if one works].
    #[arg(long, value_name = "MODE", value_enum, hide_possible_values = true)]
    isolation: Option<Isolation>,
    /// Further file or folder that sandboxes can read. Repeatable.
    #[arg(long, value_name = "PATH")]
    process_share: Vec<PathBuf>,
    /// Export traces to this OpenTelemetry collector (OTLP over HTTP) [default: disabled].
    #[arg(long, value_name = "URL", env = "REGENT_OTLP_ENDPOINT", hide_env = true)]
    otlp_endpoint: Option<OtlpEndpoint>,
    /// Elect another leader after this time without its heartbeat, 300ms to 10s [default: 750ms].
    #[arg(long, value_name = "DURATION", help_heading = "Timeouts")]
    election_timeout: Option<HumanDuration>,
    /// Mark an agent offline after this time without its heartbeat, 3s to 1h.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "4s",
        help_heading = "Timeouts"
    )]
    stale_after: HumanDuration,
    /// Time offline after which the machine of an agent counts as lost, 5s to 1h.
    #[arg(long, value_name = "DURATION", default_value_t = MIN_HOST_TIMEOUT, help_heading = "Timeouts")]
    host_timeout: HumanDuration,
}

/// Runs the cluster until Ctrl-C or SIGTERM.
pub(crate) async fn run(args: DevArgs) -> anyhow::Result<ExitCode> {
    if args.runtime == RuntimeKind::Kubernetes {
        return Err(UsageError(
            "dev supports the runtimes process and docker: for kubernetes, run `regent agent run` with this cluster"
                .to_owned(),
        )
        .into());
    }
    if args.runtime != RuntimeKind::Process && args.isolation == Some(Isolation::Sandbox) {
        return Err(UsageError("containers are always isolated: remove --isolation".to_owned()).into());
    }
    let can_have_sandbox = args.runtime == RuntimeKind::Process && args.isolation != Some(Isolation::None);
    if !args.process_share.is_empty() && !can_have_sandbox {
        return Err(UsageError(
            "--process-share is for sandboxes: remove it, or --isolation and --runtime".to_owned(),
        )
        .into());
    }
    otlp_endpoint::check_support(args.otlp_endpoint.as_ref())?;
    // Installed first, so that a signal during the start ends all processes that were started.
    let mut shutdown = ShutdownSignals::new()?;
    let mut temporary = match &args.data {
        Some(_) => None,
        None => Some(
            tempfile::Builder::new()
                .prefix("regent-dev-")
                .permissions(Permissions::from_mode(0o700))
                .tempdir()
                .context("cannot create a temporary directory: choose one with --data")?,
        ),
    };
    let path = match (&args.data, &temporary) {
        (Some(path), _) => path.clone(),
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => unreachable!("without --data there is a temporary directory"),
    };
    let mut folder = DataFolder::open(&path)?;
    let path = path.canonicalize()?;
    let mut children = Children::new()?;
    let result = tokio::select! {
        result = start(&args, &mut folder, &mut children) => result,
        () = shutdown.received() => {
            children.end(&path).await;
            return Ok(ExitCode::SUCCESS);
        }
    };
    match result {
        Ok((file, leader)) => {
            let printed = print_ready(&file, leader);
            if args.agents > 1 {
                for AgentProcess { id, pid, .. } in &file.agents {
                    output::note(&format!("agent {id} has pid {pid}"));
                }
            }
            // A script may close the output after it has read the first line.
            let printed = printed.or_else(|error| output::is_closed(&error).then_some(()).ok_or(error));
            if printed.is_ok() {
                children.watch_until(&path, shutdown.received()).await;
            }
            // The nodes must still run for the list, and the sessions must have ended for the decision.
            let homes = match temporary {
                Some(_) => homes::list(&file).await,
                None => None,
            };
            children.end(&path).await;
            if let Some(kept) =
                temporary.take_if(|_| homes::have_content(homes.as_deref(), &file, &folder, args.runtime))
            {
                output::note_lines(&homes::how_to_resume(&kept.keep()));
            }
            printed?;
            #[cfg(feature = "docker")]
            if args.runtime == RuntimeKind::Docker {
                let mut ended = Ok(());
                for AgentProcess { id, .. } in &file.agents {
                    let data = folder.agent_data(id);
                    ended = ended.and(runtimes::docker::end_sessions(id, &data, temporary.is_some()).await);
                }
                ended?;
            }
            // Home folders may be too deep or too restricted for the removal of `TempDir`.
            if let Some(Err(error)) = temporary
                .as_ref()
                .map(|_| regent_linux::files::removal::empty_folder(&path))
            {
                output::note(&format!("cannot delete {}: {error}", path.display()));
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            children.end(&path).await;
            // Keep the directory: its logs contain the reason.
            let path = temporary.map_or(path, tempfile::TempDir::keep);
            Err(error.context(format!(
                "the cluster did not start; its logs are in {}",
                path.display()
            )))
        }
    }
}

/// Starts all processes and waits until sessions can be created. Also returns the leader.
async fn start(
    args: &DevArgs,
    folder: &mut DataFolder,
    children: &mut Children,
) -> anyhow::Result<(DevFile, Option<NodeId>)> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let lifeline = children.lifeline().to_string();
    let mut file = folder.plan(args, &lifeline)?;
    for node in &mut file.nodes {
        node.pid = children.spawn(
            &format!("node {}", node.id),
            &node.command,
            &folder.log(&format!("node-{}", node.id)),
        )?;
    }
    folder.write(&file)?;
    let isolation = sandbox::choose(args, folder.path()).await;

    let servers: Vec<String> = file.nodes.iter().map(|n| n.http.clone()).collect();
    let client = Client::new(servers.clone(), Some(file.admin_token.clone()))?;
    wait_until(deadline, children, "the cluster has a leader", || async {
        client
            .cluster()
            .await
            .is_ok_and(|c| c.leader.is_some() && c.home_stores.len() >= c.members.len().min(servers.len()))
    })
    .await?;

    for number in 1..=args.agents {
        let agent = match number {
            1 => AgentId::new(AGENT)?,
            _ => AgentId::new(format!("{AGENT}-{number}"))?,
        };
        let token_file = folder.agent_token(agent.as_str());
        let was_deleted = client
            .agent(&agent)
            .await
            .is_err_and(|error| error.code() == Some(regent_types::Code::AgentNotFound));
        if was_deleted || !token_file.exists() {
            let register = RegisterAgent {
                platform: args.runtime.as_str().to_owned(),
                ..RegisterAgent::new(agent.clone())
            };
            client
                .register_agent(&register)
                .await
                .context("cannot register the agent")?;
            let token = client
                .create_agent_token(&agent)
                .await
                .context("cannot create an API token for the agent")?;
            let token = token.token.context("the response contains no token")?;
            secrets::write(&token_file, &token)?;
        }
        let mut command = folder.agent_command(&agent, &servers, &token_file, args, &lifeline)?;
        if let Some(isolation) = isolation {
            let mode = match isolation {
                Isolation::None => "none",
                Isolation::Sandbox => "sandbox",
            };
            command.extend(["--isolation", mode].map(str::to_owned));
            for path in &args.process_share {
                command.push(format!(
                    "--process-share={}",
                    std::path::absolute(path)?.display()
                ));
            }
        }
        let log = folder.log(&format!("agent-{agent}"));
        let pid = children.spawn(&format!("agent {agent}"), &command, &log)?;
        file.agents.push(AgentProcess {
            id: agent,
            pid,
            command,
        });
        folder.write(&file)?;
    }
    for AgentProcess { id, .. } in &file.agents {
        let condition = format!("agent {id} is online");
        wait_until(deadline, children, &condition, || async {
            client
                .agent(id)
                .await
                .is_ok_and(|a| a.status == AgentStatus::Online)
        })
        .await?;
    }
    for server in &servers {
        let node = Client::new(vec![server.clone()], Some(file.admin_token.clone()))?;
        let condition = format!("the node at {server} is ready");
        wait_until(deadline, children, &condition, || async {
            node.readyz().await.is_ok()
        })
        .await?;
    }
    Ok((file, client.cluster().await?.leader))
}

/// Polls until a condition holds. Fails if a child process ends or the deadline passes before.
async fn wait_until<F: Future<Output = bool>>(
    deadline: Instant,
    children: &mut Children,
    condition: &str,
    mut holds: impl FnMut() -> F,
) -> anyhow::Result<()> {
    loop {
        if holds().await {
            return Ok(());
        }
        if let Some(ended) = children.next_ended() {
            anyhow::bail!("while waiting until {condition}: {ended}");
        }
        anyhow::ensure!(
            Instant::now() < deadline,
            "timed out after {READY_TIMEOUT:?} while waiting until {condition}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the URL of a node, and the variables that client commands need.
///
/// The leader comes last. The first node serves the console and the links to sessions, and must survive if the user kills the
/// leader.
fn print_ready(file: &DevFile, leader: Option<NodeId>) -> anyhow::Result<()> {
    let mut nodes: Vec<&NodeProcess> = file.nodes.iter().collect();
    nodes.sort_by_key(|node| Some(node.id) == leader);
    let urls: Vec<&str> = nodes.iter().map(|node| node.http.as_str()).collect();
    output::line(format!("ready {}", urls[0]))?;
    output::line(format!("export REGENT_URL={}", urls.join(",")))?;
    output::line(format!("export REGENT_TOKEN={}", file.admin_token))?;
    // A comment, so that it can be pasted together with the lines above. Browsers do not send the part after `#`.
    output::line(format!(
        "# web console: {}/console/#token={}",
        urls[0], file.admin_token
    ))?;
    Ok(())
}

impl NodeProcess {
    fn new(id: u64, http: u16, peer: u16, folder: &DataFolder) -> Self {
        Self {
            id: NodeId(id),
            http: format!("http://127.0.0.1:{http}"),
            peer: format!("127.0.0.1:{peer}"),
            pid: 0,
            data: folder.node_data(id),
            command: Vec::new(),
        }
    }
}
