//! `regent leave`: moves the sessions, homes and saves off this machine, and removes it from its cluster.
//!
//! The node goes last, because its removal also revokes the login that this command uses.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use regent_client::Client;
use regent_types::agent::AgentStatus;
use regent_types::duration::HumanDuration;
use regent_types::keys::RootLogin;
use regent_types::{AgentId, Code, NodeId};

use super::identity::{self, Identity};
use super::join::is_valid;
use super::layout::Layout;
use super::plan::{Goal, Plan};
use super::systemd;
use crate::commands::cluster::keys::ROTATION_ADVICE;
use crate::{cluster_client, commands, output};

const HELP: &str = "\
Sessions that move start again: their files stay, but unsaved work in their programs is lost.
The command deletes no data, and can be repeated. To keep three nodes, add the new machine first.

On a copy of a machine, such as a cloned virtual machine, it changes nothing in the cluster.
On another machine without a node, it needs the API token of an operator in REGENT_TOKEN.";

/// Time that the others get to take a removed node out of their quorum.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Flags of `regent leave`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct LeaveArgs {
    /// Time that users get to end their sessions, before those move.
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    deadline: HumanDuration,
    /// Only stop the sessions and services, and set the node aside, without asking the cluster.
    ///
    /// For a machine that was replaced, and before a restore. To a running cluster, the machine is then dead. Its homes and its
    /// store stay in place for the next `regent join` or `regent init --restore`. On a copy of a running member, `join` sets them aside.
    #[arg(long, conflicts_with = "deadline")]
    force: bool,
    /// Directory that `regent init` or `regent join` was given. With --force, stop the services first.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) async fn run(args: LeaveArgs) -> anyhow::Result<()> {
    let layout = Layout::open(args.dir.as_deref())?;
    let has_node = layout.node_file().exists();
    let mut identity = Identity::Original;
    if args.force {
        systemd::stop(&layout).await?;
        let lock = std::fs::File::open(layout.node_data.file("lock"));
        ensure!(
            !lock.is_ok_and(|lock| lock.try_lock().is_err()),
            "the node still runs: stop it and the agent, and repeat this command"
        );
        // Otherwise a repeated `join` would give an empty log the identity of this one.
        Plan::delete(&layout)?;
    } else {
        identity = match (layout.node_id()?, layout.agent_id()?) {
            (Some(node), agent) => leave_with_node(&layout, node, agent.as_ref(), args.deadline).await?,
            (None, Some(agent)) => leave_as_agent(&layout, &agent, args.deadline).await?,
            (None, None) => {
                anyhow::bail!("this machine has no settings of a cluster; --force sets remaining data aside")
            }
        };
        systemd::stop(&layout).await?;
    }

    for file in [layout.agent_file(), layout.node_file()] {
        if file.exists() {
            let former = file.with_extension("toml.former");
            std::fs::rename(&file, &former).with_context(|| format!("cannot rename {}", file.display()))?;
            output::note(&format!("kept the settings as {}", former.display()));
        }
    }
    if identity == Identity::Copy {
        // The original still uses these tokens.
        layout.delete_agent_token()?;
        regent_linux::files::remove_synced(&layout.node_data.file(RootLogin::FILE))?;
    }
    if !args.force {
        layout.store.set_aside()?;
        layout.set_agent_aside()?;
    }
    layout.node_data.set_aside()?;
    Plan::delete(&layout)?;

    if args.force {
        return Ok(output::line(
            "This machine is free to join or restore a cluster. Its former cluster was not told.",
        )?);
    }
    output::line(match identity {
        Identity::Original => "This machine has left its cluster.",
        Identity::Copy => {
            "This machine was a copy of another one, and is now free to join. The cluster and the original are unchanged.\n\
             The folders former-* keep its files and the original's keys. Before you delete them, check that the other machine has \
             the newest files."
        }
    })?;
    if has_node {
        output::line(ROTATION_ADVICE)?;
    }
    Ok(())
}

/// Removes the node and the agent from the cluster, unless this machine is a copy.
async fn leave_with_node(
    layout: &Layout,
    node: NodeId,
    agent: Option<&AgentId>,
    deadline: HumanDuration,
) -> anyhow::Result<Identity> {
    const ADVICE: &str = "cannot ask the cluster; if it is gone, or has removed this machine, use --force";
    let client = cluster_client::connect_as_root(&layout.node_data.path).context(ADVICE)?;
    let was_interrupted = Plan::load(layout)?.is_some_and(|plan| plan.goal == Goal::Leave);
    let cluster = match client.cluster().await {
        Err(error) if was_interrupted && error.code() == Some(Code::Unauthenticated) => {
            wait_for_exit(&client).await?;
            return Ok(Identity::Original);
        }
        // On an old copy, the login of root has expired, but the token of the agent has not.
        Err(error) => {
            if let Ok(as_agent) = layout.connect_as_agent()
                && matches!(
                    identity::check(&as_agent, Some(node), agent).await,
                    Ok(Identity::Copy)
                )
            {
                return Ok(Identity::Copy);
            }
            return Err(error).context(ADVICE);
        }
        Ok(cluster) => cluster,
    };
    if identity::check(&client, Some(node), agent).await? == Identity::Copy {
        return Ok(Identity::Copy);
    }
    // The cluster checks this again, but only after the sessions have moved.
    let others: Vec<_> = cluster
        .members
        .iter()
        .filter(|member| member.voter && member.id != node)
        .collect();
    ensure!(
        !others.is_empty(),
        "this is the only node of its cluster: add another machine first, or end the cluster with --force"
    );
    let reachable = others.iter().filter(|member| member.reachable).count();
    ensure!(
        2 * reachable > others.len(),
        "without this node, the cluster would have no quorum: see `regent cluster status`. If the others have removed this \
         machine, use --force"
    );

    if others.len() < 3 {
        output::note(
            "warning: with fewer than three nodes, the cluster does not survive the loss of a machine",
        );
    }
    if let Some(agent) = agent {
        remove_agent(&client, agent, deadline).await?;
    }
    output::note("moving the saves to the other stores");
    Plan::new(Goal::Leave).store(layout)?;
    commands::cluster::remove(&client, node).await?;
    wait_for_exit(&client).await?;
    Ok(Identity::Original)
}

/// Waits until the removed node has stopped by itself. Until then, the others may need its vote to complete the removal.
async fn wait_for_exit(client: &Client) -> anyhow::Result<()> {
    let own = client.with_single_server(0).with_timeout(Duration::from_secs(5));
    let exited = async {
        while own.readyz().await.is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(REMOVAL_TIMEOUT, exited).await;
    result.context("the cluster has not completed the removal; see `regent cluster status` on another node, and repeat this command")
}

/// Removes the agent from the cluster, unless this machine is a copy.
async fn leave_as_agent(
    layout: &Layout,
    agent: &AgentId,
    deadline: HumanDuration,
) -> anyhow::Result<Identity> {
    let own = layout.connect_as_agent()?;
    let token = layout.agent_token().unwrap_or_default();
    if !is_valid(&own, &token)
        .await
        .context("cannot ask the cluster; if it is gone, use --force")?
    {
        output::note(&format!(
            "the cluster no longer accepts the token of this machine. If `regent agent list` still shows {agent}, none of its \
             homes has moved"
        ));
        return Ok(Identity::Original);
    }
    if identity::check(&own, None, Some(agent)).await? == Identity::Copy {
        return Ok(Identity::Copy);
    }
    let Some(login) = cluster_client::api_token() else {
        anyhow::bail!(
            "this machine has no node, so it needs an operator: set REGENT_TOKEN, or run the following on a node and repeat this \
             command\n  regent agent drain {agent} --deadline {deadline} --wait\n  regent agent delete {agent}"
        );
    };
    remove_agent(&own.with_token(&login)?, agent, deadline).await?;
    Ok(Identity::Original)
}

async fn remove_agent(client: &Client, id: &AgentId, deadline: HumanDuration) -> anyhow::Result<()> {
    let agents = client.all_agents().await?;
    let Some(own) = agents.iter().find(|agent| agent.agent_id == *id) else {
        return Ok(());
    };
    let has_other = agents
        .iter()
        .any(|agent| agent.agent_id != *id && agent.status == AgentStatus::Online);
    ensure!(
        has_other || commands::agent::sessions_on(own) == 0,
        "no other agent could take the sessions: add another machine first"
    );

    output::note(&format!(
        "draining agent {id}; after an interruption, `regent agent uncordon {id}` keeps the machine"
    ));
    let wait = true;
    commands::agent::drain(client, id, Some(deadline), wait).await?;
    // Without force, so that homes which could not move stop this command.
    let force = false;
    client
        .delete_agent(id, force)
        .await
        .context("cannot delete the agent; resolve this, then repeat `regent leave` without --force")
}
