//! Tells a machine of the cluster from a copy of it. Their files are equal, so this compares the boot ids of their kernels.
//!
//! Invariant: a machine counts as the original only while the cluster sees its node under its own boot id, or its
//! agent if it has no node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::future::join_all;
use regent_client::Client;
use regent_linux::files;
use regent_types::cluster::Cluster;
use regent_types::{AgentId, Code, NodeId};
use tokio::time::{Instant, sleep};

use crate::{cluster_client, output};

/// Files in the data folder of a node: the mark of a copy, and the last boot in which it was found to be none.
const COPY_FILE: &str = "copy";
const CHECKED_BOOT_FILE: &str = "checked-boot";
/// Time for which the cluster can still name the former boot after a power cut. Exceeds the default timeout of heartbeats.
const FORMER_BOOT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a running node asks again, until the cluster sees it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Identity {
    Original,
    Copy,
}

/// Machine on which the cluster sees a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Here,
    /// Under another boot, which can be that of this machine before a power cut.
    Elsewhere,
    /// The service answers from another machine, or the cluster has recorded this one as a copy.
    SurelyElsewhere,
    Nowhere,
}

/// Asks the cluster whether this machine is the one with this node and this agent. Fails if it cannot tell.
pub(super) async fn check(
    client: &Client,
    node: Option<NodeId>,
    agent: Option<&AgentId>,
) -> anyhow::Result<Identity> {
    let boot = boot_id()?;
    let has_node = node.is_some();
    let deadline = Instant::now() + FORMER_BOOT_TIMEOUT;
    let mut is_announced = false;
    let places = loop {
        let node = place_of_node(client, node, &boot).await;
        let agent = place_of_agent(client, agent, &boot).await?;
        match (node, agent) {
            (Place::Here, Place::Here | Place::Nowhere) => return Ok(Identity::Original),
            (_, Place::Here) if !has_node => return Ok(Identity::Original),
            (Place::SurelyElsewhere, other) | (other, Place::SurelyElsewhere) if other != Place::Here => {
                return Ok(Identity::Copy);
            }
            places if Instant::now() >= deadline => break places,
            _ => {}
        }
        if !std::mem::replace(&mut is_announced, true) {
            output::note("waiting for the cluster to see the services of this machine");
        }
        sleep(POLL_INTERVAL).await;
    };

    if matches!(places, (Place::Nowhere, Place::Nowhere | Place::Here)) {
        bail!(
            "the cluster misses a service of this machine, so it cannot tell the machine from a copy. Nothing was changed: start \
             the services and repeat this command, or use --force"
        );
    }
    if places.0 == Place::Here || places.1 == Place::Here {
        bail!(
            "the node and the agent run on different copies of this machine, and nothing was changed. Keep the machine with the \
             node: drain and delete the agent, or follow `regent cluster status`. Then repeat this command"
        );
    }
    Ok(Identity::Copy)
}

/// Asks with each of these clients whether this machine may take the place of a node. Returns `None` if only members without a
/// quorum answer, because the original could then be with the majority.
pub(super) async fn check_before_move(clients: &[Client], node: NodeId) -> anyhow::Result<Option<Identity>> {
    let boot = boot_id()?;
    let deadline = Instant::now() + FORMER_BOOT_TIMEOUT;
    loop {
        let statuses = join_all(clients.iter().map(statuses_at_all_members))
            .await
            .concat();
        match place_in(&statuses, node, &boot) {
            Place::Here => return Ok(Some(Identity::Original)),
            Place::Elsewhere if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Place::Elsewhere | Place::SurelyElsewhere => return Ok(Some(Identity::Copy)),
            Place::Nowhere => return Ok(statuses.iter().any(has_quorum).then_some(Identity::Original)),
        }
    }
}

fn has_quorum(status: &Cluster) -> bool {
    let voters = status.members.iter().filter(|member| member.voter);
    status.leader.is_some() && 2 * voters.clone().filter(|member| member.reachable).count() > voters.count()
}

/// Result of [`refuse_copied_node`] for a node that may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyCheck {
    /// The cluster has seen the node under this boot, or this machine cannot ask it.
    Finished,
    /// No member sees the node, here or elsewhere.
    Open,
}

/// Fails for the node of a copy, and remembers that. It would vote under the id of its original, with an older log.
///
/// A node that gets no answer may start, as it must after a power cut. [`watch_for_original`] then continues the check.
pub(crate) async fn refuse_copied_node(data: &Path, node: NodeId) -> anyhow::Result<CopyCheck> {
    let marker = data.join(COPY_FILE);
    let refusal = || {
        anyhow!(
            "this machine is a copy: node {node} was running on another machine. Run `regent leave` here. The copy has an older log, \
             so it must not take the place of the original; `regent cluster add --replace` replaces a lost machine"
        )
    };
    if marker.exists() {
        return Err(refusal());
    }
    let checked = data.join(CHECKED_BOOT_FILE);
    let Ok(boot) = boot_id() else {
        return Ok(CopyCheck::Finished);
    };
    if std::fs::read_to_string(&checked).is_ok_and(|last| last == boot) {
        return Ok(CopyCheck::Finished);
    }
    // A node that has never served has no login.
    let Ok(client) = cluster_client::connect_as_root(data) else {
        return Ok(CopyCheck::Finished);
    };

    let deadline = Instant::now() + FORMER_BOOT_TIMEOUT;
    loop {
        match place_of_node(&client, Some(node), &boot).await {
            Place::Here => break,
            Place::Nowhere => return Ok(CopyCheck::Open),
            Place::Elsewhere if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Place::Elsewhere | Place::SurelyElsewhere => {
                files::write_synced(&marker, b"").with_context(refusal)?;
                return Err(refusal());
            }
        }
    }
    // Without the file, the next start only asks again.
    let _ = files::write_synced(&checked, boot.as_bytes());
    Ok(CopyCheck::Finished)
}

/// Repeats an open check while the node runs. Returns only for a copy, such as one that has got its network after the start.
pub(crate) async fn watch_for_original(data: &Path, node: NodeId, mut check: CopyCheck) -> anyhow::Error {
    while check == CopyCheck::Open {
        sleep(RECHECK_INTERVAL).await;
        match refuse_copied_node(data, node).await {
            Ok(result) => check = result,
            Err(refusal) => return refusal,
        }
    }
    std::future::pending().await
}

async fn place_of_node(client: &Client, node: Option<NodeId>, boot: &str) -> Place {
    match node {
        Some(node) => place_in(&statuses_at_all_members(client).await, node, boot),
        None => Place::Nowhere,
    }
}

/// Asks all members, because the node on a copy would describe itself.
async fn statuses_at_all_members(client: &Client) -> Vec<Cluster> {
    let requests = (0..client.servers().len()).map(|server| async move {
        client
            .with_single_server(server)
            .with_timeout(REQUEST_TIMEOUT)
            .cluster()
            .await
    });
    join_all(requests).await.into_iter().flatten().collect()
}

fn place_in(statuses: &[Cluster], node: NodeId, boot: &str) -> Place {
    let mut place = Place::Nowhere;
    for cluster in statuses {
        let member = cluster
            .members
            .iter()
            .find(|member| member.id == node && member.reachable);
        match member.and_then(|member| member.boot_id.as_deref()) {
            Some(seen) if seen != boot && cluster.node == node => return Place::SurelyElsewhere,
            Some(seen) if seen != boot => return Place::Elsewhere,
            Some(_) if cluster.node != node || cluster.leader.is_some() => place = Place::Here,
            Some(_) | None => {}
        }
    }
    place
}

async fn place_of_agent(client: &Client, agent: Option<&AgentId>, boot: &str) -> anyhow::Result<Place> {
    let Some(id) = agent else {
        return Ok(Place::Nowhere);
    };
    let agent = match client.agent(id).await {
        Err(error) if error.code() == Some(Code::AgentNotFound) => return Ok(Place::Nowhere),
        agent => agent
            .context("cannot ask the cluster; if it is gone, or has removed this machine, use --force")?,
    };
    let boots: Vec<_> = agent
        .replicas
        .iter()
        .filter_map(|replica| replica.boot_id.as_deref())
        .collect();
    Ok(if boots.contains(&boot) {
        Place::Here
    } else if agent.refused_boots.iter().any(|refused| refused == boot) {
        Place::SurelyElsewhere
    } else if boots.is_empty() {
        Place::Nowhere
    } else {
        Place::Elsewhere
    })
}

fn boot_id() -> anyhow::Result<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    Ok(text.context("cannot read the boot id")?.trim().to_owned())
}
