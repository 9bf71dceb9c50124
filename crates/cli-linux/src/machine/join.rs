//! `regent join`: adds this machine to a cluster, possibly in place of a dead one.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use regent_client::{Client, Proxies};
use regent_server::key_files;
use regent_types::agent::AgentStatus;
use regent_types::machine::{JoinMachine, JoiningNode};
use regent_types::{AgentId, Code};

use super::checks::Checks;
use super::layout::Layout;
use super::options::{HTTP_PORT, MachineOptions, is_own_address};
use super::plan::{Goal, Plan};
use super::repeat::{self, Contact};
use super::settings_files::AgentSettings;
use super::{service, systemd};
use crate::commands::cluster::keys::ROTATION_ADVICE;
use crate::join_token::{self, JoinToken, MachineRole, VerifiedCluster};
use crate::server::first_start::ADMISSION;
use crate::usage_error::UsageError;
use crate::{cluster_client, commands, input, output};

const HELP: &str = "\
The token decides whether the machine gets a node, or only an agent. The command checks the machine
and its connections first. It can be repeated, and then says whether it has changed anything.

Examples:
  m1$ sudo regent cluster add
  m4$ sudo regent join TOKEN

  Take the place of m3, which is dead or has lost its data. To use the same machine again, run
  `regent leave --force` there first.

  m1$ sudo regent cluster add --replace m3
  m4$ sudo regent join TOKEN --replace m3

  All machines have new addresses. Name the first one in place of a token.

  m1$ sudo regent init --address 10.1.0.1 --not-a-copy
  m2$ sudo regent join 10.1.0.1 --address 10.1.0.2 --not-a-copy";

/// Time that a new agent has to look for the programs of the templates. It begins at its first heartbeat.
const SOFTWARE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Flags of `regent join`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct JoinArgs {
    /// Token from `regent init` or `regent cluster add`, or `-` for standard input.
    ///
    /// On a machine that has joined, this can also be the new `HOST[:PORT]` of another node.
    token: String,
    #[command(flatten)]
    machine: MachineOptions,
    /// Remove this dead machine. Its homes continue from their last saves.
    #[arg(long, value_name = "NAME")]
    replace: Option<AgentId>,
}

pub(crate) async fn run(args: JoinArgs) -> anyhow::Result<()> {
    let text = match args.token.as_str() {
        "-" => input::read(Path::new("-")).context("cannot read the join token")?,
        text => text.to_owned(),
    };
    let layout = Layout::open(args.machine.dir.as_deref())?;
    let Some(plan) = Plan::begin(&layout, Goal::Join)? else {
        return run_again(&args, &layout, &text).await;
    };
    let token = join_token::parse(&text)?;
    ensure!(
        token.role == MachineRole::Node || args.machine.agent().is_some(),
        UsageError("this join token admits only an agent: remove --no-agent".to_owned())
    );
    let last_file = match token.role {
        MachineRole::Node => layout.node_file(),
        MachineRole::Agent => layout.agent_file(),
    };
    if last_file.exists() {
        repeat::update_settings(&args.machine, &layout, None).await?;
    } else {
        join(&args, &token, &layout, &plan).await?;
    }
    systemd::start(&layout).await?;
    if layout.dir.is_none() {
        output::line("This machine has joined. On a node, `sudo regent cluster status` shows the cluster.")?;
        note_gaps(&layout).await?;
    }
    if let Some(dead) = &args.replace
        && layout.agent_id()?.as_ref() != Some(dead)
    {
        output::line(format!(
            "Machine {dead} is removed. Its sessions continue from their last saves, or with `regent session restart`."
        ))?;
        if token.role == MachineRole::Node {
            output::line(ROTATION_ADVICE)?;
        }
    }
    Plan::delete(&layout)
}

/// Handles a machine that has already joined. It needs no valid token.
async fn run_again(args: &JoinArgs, layout: &Layout, text: &str) -> anyhow::Result<()> {
    let text = text.trim().trim_start_matches("https://").trim_end_matches('/');
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')) => {
            (host, port.to_owned())
        }
        _ => (text, HTTP_PORT.to_string()),
    };
    let host = host.trim_matches(['[', ']']);
    let contact = if JoinToken::has_prefix(text) || !regent_tls::is_host(host) {
        Contact::Token(join_token::parse(text)?)
    } else if host.contains(':') {
        Contact::Url(format!("https://[{host}]:{port}"))
    } else {
        Contact::Url(format!("https://{host}:{port}"))
    };

    if let Contact::Token(token) = &contact {
        ensure!(
            token.role == MachineRole::Agent || layout.node_file().exists(),
            UsageError(
                "this machine has joined with only an agent, and nothing was changed. To give it a node, run `regent leave` first"
                    .to_owned()
            )
        );
    }
    if let Some(dead) = &args.replace
        && layout.agent_id()?.as_ref() != Some(dead)
        && let Ok(client) = cluster_client::connect_as_root(&layout.node_data.path)
        && let Ok(cluster) = client.cluster().await
    {
        ensure!(
            !cluster
                .members
                .iter()
                .any(|member| member.name.as_ref() == Some(dead)),
            UsageError(format!(
                "this machine is already a member, so it cannot take the place of {dead}. Nothing was changed. Use a new machine, or \
                 run `regent leave --force` first"
            ))
        );
    }
    repeat::run(&args.machine, layout, Some(&contact)).await
}

/// Names the equipment that the other machines have, once the agent has looked for its own.
async fn note_gaps(layout: &Layout) -> anyhow::Result<()> {
    let Some(id) = layout.agent_id()? else {
        return Ok(());
    };
    let client = layout.connect_as_agent()?;
    let checked = async {
        loop {
            let agent = client.agent(&id).await.ok()?;
            // An agent stays offline while a restored cluster waits.
            if agent.lacks.is_some() || agent.status != AgentStatus::Online {
                return Some(agent);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if let Ok(Some(agent)) = tokio::time::timeout(SOFTWARE_TIMEOUT, checked).await {
        commands::agent::note_gaps(&agent);
    }
    Ok(())
}

async fn join(args: &JoinArgs, token: &JoinToken, layout: &Layout, plan: &Plan) -> anyhow::Result<()> {
    let first_member = token
        .urls
        .first()
        .map_or("", |url| url.trim_start_matches("https://"));
    let addresses = match token.role {
        MachineRole::Node => Some(args.machine.addresses(first_member)?),
        MachineRole::Agent => None,
    };
    let mut former_agent = args.machine.agent().and_then(|_| layout.agent_token());
    let mut machine = JoinMachine {
        name: Some(args.machine.name()?),
        node: addresses.as_ref().map(|addresses| JoiningNode {
            id: None,
            incarnation: plan.incarnation.clone(),
            peer: addresses.advertise_peer.clone(),
            http: addresses.advertise_http.clone(),
        }),
        agent_token: args.machine.agent().map(|_| plan.agent_token.clone()),
        replaces: args.replace.clone(),
    };

    let mut checks = Checks::of_machine(layout, addresses.as_ref(), args.machine.agent());
    let proxies = match token.role {
        MachineRole::Node => Proxies::none(),
        MachineRole::Agent => service::proxies_of_agent(layout),
    };
    let found = VerifiedCluster::find(token, proxies).await;
    let found = found.map_err(|error| explain_own_address(token).unwrap_or_else(|| error.into()));
    let is_copy = match &found {
        Ok(cluster) => has_store_of_a_member(cluster, token, &machine, layout).await,
        Err(_) => false,
    };
    if is_copy {
        // That token is the original's.
        former_agent = None;
    }
    let cluster =
        async { check_cluster(found?, token, &mut machine, former_agent.as_deref(), &mut checks).await }
            .await;
    if let Err(error) = &cluster {
        checks.fail(format!("{error:#}"));
    }
    checks.finish()?;
    let cluster = cluster?;

    if let Some(former) = &former_agent
        && machine.agent_token.as_ref() != Some(former)
    {
        args.machine.require_set_aside(
            "this machine has the homes of an agent that the cluster does not know: it was replaced, belongs to another \
             cluster, or is newer than a restored backup. They may have changes that no save has",
        )?;
        layout.set_agent_aside()?;
    }
    if is_copy {
        output::note(
            "this machine is a copy of a member, so it joins with a new store and without its homes",
        );
        // The store goes last, because a repeated command recognises the copy by it.
        layout.delete_agent_token()?;
        layout.set_agent_aside()?;
        layout.store.set_aside()?;
    }
    plan.store(layout)?;
    let joined = cluster
        .client(&token.urls)?
        .join_machine(&machine)
        .await
        .context("this machine has not joined yet")?;
    let name = joined
        .name
        .context("the cluster has given this machine no name")?;
    output::note(&format!("the name of this machine is {name}"));

    layout.write_ca(&cluster.ca)?;
    if let Some((runtime, token)) = args.machine.agent().zip(machine.agent_token.as_deref()) {
        layout.write_agent_files(&AgentSettings {
            id: &name,
            runtime,
            servers: &joined.urls,
            token,
        })?;
    }
    if let Some((node, addresses)) = joined.node.zip(addresses) {
        layout.node_data.set_aside()?;
        layout.node_data.write(
            key_files::KEYRING,
            &serde_json::to_string(&node.admission.keyring)?,
        )?;
        layout
            .node_data
            .write(ADMISSION, &serde_json::to_string(&node.admission)?)?;
        layout.write_node_file(node.id, &addresses)?;
    }
    Ok(())
}

/// Returns whether a running member has the store of this machine. The store of a dead one stays, because it may have the only saves.
async fn has_store_of_a_member(
    cluster: &VerifiedCluster,
    token: &JoinToken,
    machine: &JoinMachine,
    layout: &Layout,
) -> bool {
    let (Ok(own), Ok(client)) = (
        layout.store.read(regent_server::STORE_ID_FILE),
        cluster.client(&token.urls),
    ) else {
        return false;
    };
    // `check_cluster` repeats the request, and reports its failure.
    let checked = client.check_machine(machine).await;
    checked.is_ok_and(|checked| checked.stores.iter().any(|id| id.as_str() == own.trim()))
}

/// Checks this machine with each member that runs. Keeps the former agent if the cluster knows it.
async fn check_cluster(
    cluster: VerifiedCluster,
    token: &JoinToken,
    machine: &mut JoinMachine,
    former_agent: Option<&str>,
    checks: &mut Checks,
) -> anyhow::Result<VerifiedCluster> {
    let client = cluster.client(&token.urls)?;
    if let Some(former) = former_agent
        && is_valid(&client, former).await?
    {
        machine.agent_token = Some(former.to_owned());
    }
    let first = client.check_machine(machine).await.map_err(|error| match error.tls_failure() {
        Some(_) => anyhow::anyhow!(
            "sent no secret, because the certificate of the node is not valid. Either the clock of this machine is wrong, or \
             another server has the address of the cluster"
        ),
        None => error.into(),
    })?;
    for url in &first.members {
        let member = cluster.client(std::slice::from_ref(url))?;
        checks.check_member(url, &member, machine).await;
    }
    Ok(cluster)
}

/// Returns an error if the token names this machine. Virtual machines often share the address behind their default route.
fn explain_own_address(token: &JoinToken) -> Option<anyhow::Error> {
    let mut addresses = token
        .urls
        .iter()
        .filter_map(|url| url.trim_start_matches("https://").parse::<SocketAddr>().ok());
    let own = addresses.find(|address| !address.ip().is_loopback() && is_own_address(address.ip()))?;
    Some(anyhow::anyhow!(
        "the token names {own}, which is an address of this machine, and no node of the cluster answers there. On the machine that \
         made the token, run `regent init --address ADDRESS` with an address that this one can reach, and then `regent cluster add`"
    ))
}

/// Returns whether the cluster accepts an API token.
pub(super) async fn is_valid(client: &Client, token: &str) -> anyhow::Result<bool> {
    match client.with_token(token)?.cluster().await {
        Err(error) if error.code() == Some(Code::Unauthenticated) => Ok(false),
        Err(error) if error.code() != Some(Code::Forbidden) => Err(error.into()),
        Ok(_) | Err(_) => Ok(true),
    }
}
