//! Forms a new cluster: agrees on the cluster manifest before openraft starts for the first time.
//!
//! 1. Every node asks all configured members for their identity.
//! 2. The bootstrap node is the member with the lowest id. Once all members have responded that they belong
//!    to no cluster yet, it creates the manifest with a new cluster id and stores it.
//! 3. It sends the manifest to the other members. Each stores it durably before it responds and then starts
//!    openraft.
//! 4. Once all members have responded, the bootstrap node initializes openraft.
//!
//! After a crash in between, the bootstrap node sends the same manifest again.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use regent_types::NodeId;
use tokio::time::{sleep, timeout};

use super::identity::NodeIdentity;
use super::identity_store::IdentityStore;
use super::manifest::{ClusterManifest, IdentityReply, ManifestMember, new_cluster_id};
use super::refusal::Refusal;
use crate::config::Member;
use crate::context::NodeContext;
use crate::health::monitor::Monitor;
use crate::transport::channel::ConnectionState;
use crate::transport::connection::ConnectionError;
use crate::transport::handshake::dial;
use crate::transport::wire::{Purpose, Request, Response};

/// Interval between two attempts. Short, because the whole cluster waits for its last member; an attempt
/// costs one small connection per member.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of one request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum delay of the first election while the members connect to each other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until this node has stored the cluster manifest. Fails if it can never become a member.
pub(crate) async fn form_cluster(
    context: &NodeContext,
    store: &IdentityStore,
    monitor: &Monitor,
) -> Result<(), String> {
    let identity = &context.identity;
    let mut last_condition = String::new();
    while identity.manifest().is_none() {
        let others: Vec<(NodeId, String)> = context
            .configured_members
            .iter()
            .filter(|(id, _)| **id != context.node)
            .map(|(id, addr)| (*id, addr.clone()))
            .collect();
        let replies = join_all(others.iter().map(|(id, addr)| identify(identity, *id, addr))).await;

        let mut members = BTreeMap::new();
        let mut failures = Vec::new();
        for ((id, addr), reply) in others.iter().zip(replies) {
            match reply {
                Ok(IdentityReply {
                    manifest: Some(manifest),
                    ..
                }) => {
                    // The bootstrap node's request did not arrive here.
                    store.store_manifest(manifest).await?;
                }
                Ok(reply) => {
                    let member = Member {
                        peer: addr.clone(),
                        ..reply.member
                    };
                    members.insert(
                        id.0,
                        ManifestMember {
                            incarnation: reply.incarnation,
                            member,
                        },
                    );
                }
                Err(ConnectionError::Refused(refusal)) if identity.is_permanent(&refusal) => {
                    return Err(refusal.to_string());
                }
                Err(error) => failures.push(format!("node {id} at {addr}: {error}")),
            }
        }
        if identity.manifest().is_some() {
            break;
        }
        if failures.is_empty() && identity.is_bootstrap_node() {
            let own = ManifestMember {
                incarnation: identity.incarnation(),
                member: context.member.clone(),
            };
            members.insert(context.node.0, own);
            let manifest = ClusterManifest {
                cluster: new_cluster_id(),
                members,
            };
            store.store_manifest(manifest).await?;
            break;
        }
        let condition = if failures.is_empty() {
            "the member with the lowest id to form the cluster".to_owned()
        } else {
            failures.join("; ")
        };
        if condition != last_condition {
            tracing::info!(waiting_for = %condition, "cluster is not formed yet; retrying");
            monitor.set_waiting_for(&condition);
            last_condition = condition;
        }
        tokio::select! {
            () = sleep(RETRY_INTERVAL) => {}
            () = store.manifest_stored() => {}
            () = context.stop.cancelled() => return Err("stopped before the cluster was formed".to_owned()),
        }
    }
    Ok(())
}

/// Sends the manifest to all other members. Returns once all have stored it. Only for the bootstrap node.
pub(crate) async fn distribute_manifest(context: &NodeContext, manifest: &ClusterManifest) {
    let requests = manifest
        .members
        .iter()
        .filter(|(id, _)| **id != context.node.0)
        .map(|(&id, listed)| {
            let addr = context
                .configured_members
                .get(&NodeId(id))
                .unwrap_or(&listed.member.peer)
                .clone();
            async move {
                loop {
                    let request = Request::StoreManifest(manifest.clone());
                    match send_request(&context.identity, NodeId(id), &addr, request).await {
                        Ok(Response::Done) => return,
                        Ok(response) => {
                            tracing::warn!(peer = id, ?response, "member rejected the cluster manifest; retrying");
                        }
                        Err(error) => {
                            tracing::debug!(peer = id, %error, "failed to send the cluster manifest; retrying");
                        }
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        });
    tokio::select! {
        _ = join_all(requests) => {}
        () = context.stop.cancelled() => {}
    }
}

/// Waits briefly for connections to the other members, so that the first election succeeds at the first
/// attempt.
pub(crate) async fn wait_for_connections(context: &NodeContext) {
    let others = context
        .configured_members
        .keys()
        .filter_map(|id| context.peers.get(*id));
    let connected = others.map(|peer| {
        let mut state = peer.control.state();
        async move {
            let _ = state.wait_for(|state| *state == ConnectionState::Up).await;
        }
    });
    let _ = timeout(CONNECT_TIMEOUT, join_all(connected)).await;
}

async fn identify(identity: &NodeIdentity, to: NodeId, addr: &str) -> Result<IdentityReply, ConnectionError> {
    match send_request(identity, to, addr, Request::Identify).await? {
        Response::Identity(reply) => Ok(reply),
        _ => Err(Refusal::ClusterNotFormed.into()),
    }
}

/// Sends a single request over a new connection.
async fn send_request(
    identity: &NodeIdentity,
    to: NodeId,
    addr: &str,
    request: Request,
) -> Result<Response, ConnectionError> {
    let mut connection = dial(identity, to, addr, Purpose::Identity).await?;
    let exchange = async {
        connection.send(&(1_u64, request)).await?;
        let (_, response): (u64, Response) = connection.receive().await?;
        Ok(response)
    };
    timeout(REQUEST_TIMEOUT, exchange)
        .await
        .map_err(|_| ConnectionError::Silent)?
}
