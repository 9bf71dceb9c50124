//! Serves `/cluster`: members and leadership.
//!
//! Reading works without a quorum, because it is needed most when the quorum is lost. It returns this node's
//! view of the cluster.

pub(crate) mod backup;
pub(crate) mod browser_access;
pub(crate) mod budget;
pub(crate) mod keys;
pub(crate) mod machines;
pub(crate) mod members;
pub(crate) mod metric_history;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::query::{Consistency, Name, NoQuery, Query, Read};
use regent_node::api::response;
use regent_node::cluster::REQUEST_DEADLINE;
use regent_node::leader::client::LeaderChangeError;
use regent_node::problems::Readers;
use regent_node::replica::View;
use regent_node::request::{ReadRequest, WriteRequest};
use regent_state::Permission;
use regent_state::operation::AuditedRequest;
use regent_state::record::Restored;
use regent_types::cluster::{Cluster, ClusterProblem, Member, Transfer};
use regent_types::{Revision, StoreId, Time};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::status::{self, Monitor, tolerance};

/// Time that this node waits to learn the new leader after a successful transfer.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Get the cluster status
///
/// Returns the members, the leader, the replication progress of each member, and detected problems. This is the
/// view of the node that answers; it works without a quorum. Users see the problems of the quorum, and of their own sessions
/// and homes.
#[utoipa::path(get, path = "/api/v1/cluster", tag = "cluster", operation_id = "getCluster",
    params(Read),
    responses((status = 200, description = "The cluster as this node sees it", body = Cluster), ReadProblems))]
pub(super) async fn get(
    State(monitor): State<Arc<Monitor>>,
    request: ReadRequest,
    Query(read): Query<Read>,
) -> Result<Response> {
    // Membership and reachability are local knowledge of this node, which a quorum could not improve.
    let snapshot = request
        .view(Read {
            consistency: Consistency::Stale,
            ..read
        })
        .await?;
    let state = &snapshot.view.state;
    let is_operator = snapshot.may(Permission::ListSessions(None));
    // The checks read all agents and homes, so users get the result of the last ones.
    if is_operator {
        status::check(&monitor, state);
    }
    let problems = monitor.problems.list(|readers| match readers {
        Readers::All => true,
        Readers::Operators => is_operator,
        Readers::OfSession(name) => state
            .session(name)
            .is_some_and(|one| snapshot.may(Permission::ReadSession(one))),
        Readers::OfHome(id) => state
            .home(id)
            .is_some_and(|home| snapshot.may(Permission::ExportHome(home))),
    });
    let body = describe(&monitor, &snapshot.view, problems);
    Ok(snapshot.json(&body))
}

/// Transfer the leadership
///
/// Makes another voter the leader: the given one, or one that has caught up. Writes wait during the transfer
/// and do not fail. Does nothing if the given node already leads. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/cluster/transfer", tag = "cluster", operation_id = "transferLeadership",
    request_body = Transfer,
    responses((status = 200, description = "The cluster with its new leader", body = Cluster), WriteProblems))]
pub(super) async fn transfer(
    State(monitor): State<Arc<Monitor>>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let Transfer { to } = request.json_or_default()?;
    let api = &request.api;
    let node = api.node();
    // No log entry decides this operation, so the permission is checked against a linearizable state.
    let view = api.read().await?;
    let caller = request.caller.revalidate(&view.state, node.cluster_now())?;
    caller.authorize(&view.state, Permission::TransferLeadership)?;
    let status = node.status();
    if let Some(to) = to
        && !status.members.iter().any(|member| member.id == to)
    {
        return Err(ApiError::field("to", format!("node {to} is not a member")));
    }
    let leader = status.leader.ok_or(LeaderChangeError::Unreachable)?;
    if to != Some(leader) {
        request.audit(AuditedRequest::Transfer(to)).await?;
        api.leader()
            .transfer(leader, to, Instant::now() + REQUEST_DEADLINE)
            .await
            .map_err(|error| ApiError::from(error).at(view.revision))?;
        let mut leadership = node.leadership();
        let another = leadership.wait_for(|now| now.leader.is_some_and(|now| now != leader));
        let _ = timeout(NEW_LEADER_TIMEOUT, another).await;
    }
    let view = node.view();
    Ok(response::json(
        StatusCode::OK,
        view.revision,
        &cluster_status(&monitor, &view),
    ))
}

/// End the wait after a restore
///
/// Confirms that the previous cluster and its lease holders have stopped. Leases are then granted and agents connect. Does
/// nothing if the cluster does not wait. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/cluster/unfreeze", tag = "cluster", operation_id = "unfreezeCluster",
    responses((status = 200, description = "The cluster", body = Cluster), WriteProblems))]
pub(super) async fn unfreeze(
    State(monitor): State<Arc<Monitor>>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(regent_state::Operation::Unfreeze).await?;
    let api = &request.api;
    Ok(done.json(&cluster_status(&monitor, &api.read().await?)))
}

/// Confirm the accounts after a restore
///
/// A backup brings back users, passwords, roles and identity providers that were withdrawn since. So a restored cluster refuses
/// all logins until this request. Does nothing if the cluster does not wait for it. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/cluster/confirm-accounts", tag = "cluster", operation_id = "confirmAccounts",
    responses((status = 200, description = "The cluster", body = Cluster), WriteProblems))]
pub(super) async fn confirm_accounts(
    State(monitor): State<Arc<Monitor>>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(regent_state::Operation::ConfirmAccounts).await?;
    let api = &request.api;
    let cluster = cluster_status(&monitor, &api.read().await?);
    Ok(done.json(&cluster))
}

/// Stop waiting for a store after a restore
///
/// Homes then continue from the saves in the other stores. If the store returns, its later saves become snapshots. Answers 409 if the
/// cluster has not waited for it. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/cluster/stores/{id}/give-up", tag = "cluster", operation_id = "giveUpStore",
    params(("id" = StoreId, Path, description = "Id of the store, from `awaitedStores` of the cluster")),
    responses((status = 200, description = "The cluster", body = Cluster), WriteProblems))]
pub(super) async fn give_up_store(
    State(monitor): State<Arc<Monitor>>,
    Name(id): Name<StoreId>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(regent_state::Operation::GiveUpStore(id)).await?;
    let status = cluster_status(&monitor, &request.api.read().await?);
    Ok(done.json(&status))
}

/// Returns this node's view of the cluster after a change by an operator.
pub(super) fn cluster_status(monitor: &Monitor, view: &View) -> Cluster {
    status::check(monitor, &view.state);
    let problems = monitor.problems.list(|readers| match readers {
        Readers::All | Readers::Operators | Readers::OfSession(_) => true,
        // Only admins may read the homes of deleted users.
        Readers::OfHome(id) => view.state.home(id).is_some_and(|home| home.user_id.is_some()),
    });
    describe(monitor, view, problems)
}

fn describe(monitor: &Monitor, view: &View, problems: Vec<ClusterProblem>) -> Cluster {
    let status = monitor.node().status();
    let node_info = |id| monitor.node_info.of(id);
    let frozen_until = view.state.leases_frozen(monitor.node().cluster_now()).map(Time);
    Cluster {
        cluster_id: status.cluster_id,
        former_cluster_ids: view.state.former_clusters().to_vec(),
        leases_frozen_until: frozen_until,
        node: status.node,
        leader: status.leader,
        term: status.term,
        feature_level: view.state.feature_level(),
        problems,
        failure_tolerance: tolerance::failure_tolerance(monitor, &view.state),
        excepted_homes: tolerance::excepted_homes(monitor, &view.state),
        unsaved_homes: tolerance::unsaved_homes(&view.state),
        awaited_stores: view.state.awaited_stores().map(|(id, _)| id.clone()).collect(),
        home_stores: view.state.stores().map(|(node, _)| node).collect(),
        members: status
            .members
            .into_iter()
            .map(|member| (node_info(member.id), member))
            .map(|(info, member)| Member {
                id: member.id,
                name: view.state.member(&member.id).and_then(|known| known.name.clone()),
                role: member.role.as_str().to_owned(),
                voter: member.voter,
                since: view.state.member(&member.id).map(|known| known.since.into()),
                disk_free: info.as_ref().and_then(|info| info.disk_free),
                disk_total: info.as_ref().and_then(|info| info.disk_total),
                last_backup_at: info.as_ref().and_then(|info| info.last_backup),
                boot_id: info
                    .as_ref()
                    .map(|info| info.machine.clone())
                    .filter(|id| !id.is_empty()),
                version: info.map(|info| info.version),
                http: member.http,
                peer: member.peer,
                applied_index: (member.revision > Revision(0)).then_some(member.revision),
                digest: member.digest,
                reachable: member.reachable,
                lag_ms: member.lag_ms,
            })
            .collect(),
    }
}

/// Returns the record of a restore: the origin of the cluster's state.
pub(super) fn view_restored(record: &Restored) -> Value {
    json!({
        "clusterId": record.cluster,
        "formerClusterIds": record.from,
        "at": Time::from(record.at),
        "revision": record.revision,
        "stateRevision": record.state_revision,
        "noLeaseBefore": record.no_lease_before.map(Time::from),
    })
}
