//! Adds and removes members while faults are active.
//!
//! Requests that fail, for example because the network is cut, are repeated without a limit. The caller sets a
//! timeout: once all faults are healed, the change must succeed.

use std::time::Duration;

use regent_client::{Client, Error};
use regent_harness::restrict;
use regent_types::auth::CreateToken;
use regent_types::duration::HumanDuration;
use regent_types::{Code, NodeId};

use tokio::time::Instant;

use crate::faults::cluster::Cluster;
use crate::faults::node_table::Membership;
use crate::faults::plan::{FEWEST_MEMBERS, MOST_MEMBERS};

/// Kinds of changes that [`Cluster::count_change`] counts.
pub(crate) const JOINED: &str = "nodes that joined";
pub(crate) const REMOVED: &str = "members removed";
pub(crate) const LEADERS_REMOVED: &str = "leaders removed";
pub(crate) const REPLACED: &str = "lost members replaced";

/// Delay between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time within which all members must agree on the membership.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Lifetime of a join token. Longer than any fault.
const TOKEN_LIFETIME: HumanDuration = HumanDuration(600_000);

/// Adds a voting member. If the cluster already has the maximum number of members, removes the leader first.
pub(crate) async fn join(cluster: &Cluster) -> Result<(), String> {
    if cluster.members().len() >= MOST_MEMBERS {
        let leader = cluster.leader().await;
        let first = cluster.members().first().copied();
        leave(cluster, leader.or(first).ok_or("there are no members")?).await?;
    }
    add(cluster).await
}

/// Removes a member. If the cluster has only the minimum number of members, adds another one first.
pub(crate) async fn leave(cluster: &Cluster, node: usize) -> Result<(), String> {
    if cluster.members().len() <= FEWEST_MEMBERS {
        add(cluster).await?;
    }
    if cluster.leader().await == Some(node) {
        cluster.count_change(LEADERS_REMOVED);
    }
    remove(cluster, node).await?;
    cluster.count_change(REMOVED);
    Ok(())
}

/// Kills a member, adds a new one, and removes the killed one. If the killed node starts again, it must notice its
/// removal and exit.
pub(crate) async fn replace(cluster: &Cluster, node: usize) -> Result<(), String> {
    let full = cluster.members().len() >= MOST_MEMBERS;
    cluster
        .nodes
        .change(node, |info| info.membership = Membership::Leaving);
    cluster.kill(&cluster.name(node));
    if full {
        remove(cluster, node).await?;
        add(cluster).await?;
    } else {
        add(cluster).await?;
        remove(cluster, node).await?;
    }
    cluster.count_change(REPLACED);
    Ok(())
}

/// Starts a node on a free host and waits until it votes.
async fn add(cluster: &Cluster) -> Result<(), String> {
    let client = client(cluster);
    let wanted = CreateToken {
        join: Some("node".to_owned()),
        expires_in: Some(TOKEN_LIFETIME),
        ..CreateToken::default()
    };
    let token = loop {
        match client.create_token(&wanted).await {
            Ok(token) => break token.token.expect("the response contains the new token"),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    };
    let node = cluster.nodes.add().ok_or("no host is free")?;
    let info = cluster.nodes.at(node).expect("the host has just received a node");
    let file = cluster.join_token(info);
    std::fs::write(&file, token).unwrap();
    restrict(&file);
    cluster.mount_disk(node);
    cluster.start_node(node);
    let name = cluster.name(node);
    loop {
        if cluster.pid(&name).is_none() {
            // The node exits if it was not admitted yet. Starts it again with the same token.
            let log = cluster.log(&name);
            if !log.trim_end().lines().next_back().is_some_and(may_try_again) {
                return Err(format!("{name} exited while it joined: {}", last_line(&log)));
            }
            cluster.start_node(node);
        }
        let votes = |member: &regent_types::cluster::Member| {
            member.id == NodeId(info.id) && member.voter && member.since.is_some()
        };
        if client
            .cluster()
            .await
            .is_ok_and(|seen| seen.members.iter().any(votes))
        {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    cluster
        .nodes
        .change(node, |info| info.membership = Membership::Member);
    cluster.count_change(JOINED);
    Ok(())
}

/// Returns whether a node exited because it was not admitted yet.
fn may_try_again(last_line: &str) -> bool {
    last_line.contains("was not admitted")
}

/// Removes a member. Waits until it has left the Raft membership, and until its process has exited for this reason.
async fn remove(cluster: &Cluster, node: usize) -> Result<(), String> {
    let client = client(cluster);
    let (name, id) = (
        cluster.name(node),
        NodeId(cluster.id(node).expect("the host has a node")),
    );
    cluster
        .nodes
        .change(node, |info| info.membership = Membership::Leaving);
    cluster.expect_exit(&name);
    loop {
        match client.remove_member(id).await {
            Ok(_) => break,
            Err(Error::Problem(problem)) if problem.code == Code::MemberNotFound => break,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    let is_there = |member: &regent_types::cluster::Member| member.id == id;
    while !client
        .cluster()
        .await
        .is_ok_and(|seen| !seen.members.iter().any(is_there))
    {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    // A node that is down learns about its removal when it starts again.
    if cluster.pid(&name).is_none() && !cluster.log(&name).contains(&removal_message(id)) {
        cluster.start_node(node);
        cluster.expect_exit(&name);
    }
    while cluster.pid(&name).is_some() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let log = cluster.log(&name);
    if !log.contains(&removal_message(id)) {
        return Err(format!(
            "{name} was removed, but exited for another reason: {}",
            last_line(&log)
        ));
    }
    cluster.kill(&name);
    cluster.nodes.clear(node);
    Ok(())
}

fn removal_message(id: NodeId) -> String {
    format!("node {id} is not a member")
}

/// Waits until all members report the same membership.
pub(crate) async fn wait_for_agreement(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    loop {
        match check_agreement(cluster).await {
            Err(why) if Instant::now() > deadline => return Err(why),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            Ok(()) => return Ok(()),
        }
    }
}

/// Checks that each member reports exactly the expected members, all of them as voters and in the replicated member
/// table.
async fn check_agreement(cluster: &Cluster) -> Result<(), String> {
    let nodes = cluster.members();
    let mut ids: Vec<u64> = nodes.iter().filter_map(|node| cluster.id(*node)).collect();
    ids.sort_unstable();
    for node in nodes {
        let name = cluster.name(node);
        let Some(seen) = cluster.seen_by(node).await else {
            return Err(format!("{name} does not report the members"));
        };
        let members = seen.members.iter();
        let status =
            |member: &regent_types::cluster::Member| (member.id.0, member.voter, member.since.is_some());
        let reported: Vec<_> = members.map(status).collect();
        let expected: Vec<_> = ids.iter().map(|id| (*id, true, true)).collect();
        if reported != expected {
            return Err(format!(
                "{name} reports the members (id, votes, is in the table) {reported:?} instead of {expected:?}"
            ));
        }
    }
    Ok(())
}

fn client(cluster: &Cluster) -> Client {
    let first = cluster.members().first().copied().unwrap_or_default();
    cluster.client(first).with_timeout(CALL_TIMEOUT)
}

fn last_line(log: &str) -> &str {
    log.trim_end().lines().next_back().unwrap_or("the log is empty")
}
