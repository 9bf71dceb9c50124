//! Members of the cluster.
//!
//! This table defines the membership; a reconciler of the leader adapts the Raft configuration to it. A new node
//! enters it through `machines`. Nodes also check here which data directory belongs to a node id: a
//! directory that was replaced has lost its votes and must not vote under the old id.

use regent_types::{AgentId, NodeId};
use serde::{Deserialize, Serialize};

use crate::core::agents;
use crate::core::tokens::{self, CreateToken};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{ApiToken, Member, Subject};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;

pub(crate) mod record;

/// Maximum number of members. More members do not make the cluster more reliable, but each one costs connections.
pub const MAX_MEMBERS: usize = 9;

/// Arguments of [`Operation::AdmitMember`](crate::Operation::AdmitMember).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmitMember {
    /// Id that no member has ever had.
    pub id: NodeId,
    /// Random name of its data directory.
    pub incarnation: [u8; 16],
    /// `host:port` of its peer transport.
    pub peer: String,
    /// Base URL of its REST API.
    pub http: String,
}

/// Adds a founding member. Idempotent.
pub(crate) fn admit(txn: &mut Txn<'_>, op: &AdmitMember) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if let Some(known) = txn.state().member(&op.id)
        && known.is_live()
        && known.incarnation == op.incarnation
    {
        return Ok(known.clone().into());
    }
    check_unused(txn.state(), op.id)?;
    check_room(txn.state())?;
    Ok(txn.put(EventKind::MemberAdded, new_member(txn, op)).into())
}

/// Rejects the id of a current or former member.
pub(crate) fn check_unused(state: &State, id: NodeId) -> Result<(), Rejection> {
    let Some(known) = state.member(&id) else {
        return Ok(());
    };
    let verb = if known.is_live() { "is" } else { "was" };
    Err(Rejection::WrongState(format!(
        "node {id} {verb} already a member, with another data directory; choose a node id that was never used"
    )))
}

/// Rejects another member in a cluster that has the maximum.
pub(crate) fn check_room(state: &State) -> Result<(), Rejection> {
    if state.members().values().filter(|member| member.is_live()).count() >= MAX_MEMBERS {
        return Err(Rejection::WrongState(format!(
            "the cluster has {MAX_MEMBERS} members, which is the maximum; remove one first"
        )));
    }
    Ok(())
}

pub(crate) fn new_member(txn: &Txn<'_>, op: &AdmitMember) -> Member {
    Member {
        id: op.id,
        name: None,
        incarnation: op.incarnation,
        peer: op.peer.clone(),
        http: op.http.clone(),
        admitted_by: None,
        since: txn.now(),
        removed_at: None,
        changed: txn.revision(),
        store: None,
        store_replaced_at: None,
        leaves_until: None,
    }
}

/// Updates the addresses of a member.
pub(crate) fn moved(txn: &mut Txn<'_>, id: NodeId, peer: &str, http: &str) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let member = find(txn, id)?;
    if member.peer == peer && member.http == http {
        return Ok(Outcome::Stale);
    }
    let member = Member {
        peer: peer.to_owned(),
        http: http.to_owned(),
        ..member
    };
    Ok(txn.put(EventKind::MemberUpdated, member).into())
}

/// Removes a member permanently.
pub(crate) fn remove(txn: &mut Txn<'_>, id: NodeId, reason: &str) -> Applied {
    txn.authorize(Permission::RemoveMember)?;
    let member = find(txn, id)?;
    if txn
        .state()
        .members()
        .values()
        .filter(|member| member.is_live())
        .count()
        == 1
    {
        return Err(Rejection::WrongState(format!(
            "node {id} is the only member of the cluster"
        )));
    }
    tokens::revoke_of_root(txn, id);
    let member = Member {
        removed_at: Some(txn.now()),
        ..member
    };
    Ok(txn
        .put_with_reason(EventKind::MemberRemoved, member, reason)
        .into())
}

/// Exchanges a join token for an agent's API token.
pub(crate) fn enrol(txn: &mut Txn<'_>, hash: &[u8; 32], op: &CreateToken) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let Subject::Agent(agent) = &op.subject else {
        return Err(Rejection::Forbidden(
            "join tokens can only be exchanged for tokens of agents".to_owned(),
        ));
    };
    let join = find_join_token(txn, hash, agent)?;
    if let Subject::Join(scope) = &join.subject
        && scope.is_pattern()
        && is_name_taken(txn.state(), agent)
    {
        return Err(Rejection::Forbidden(format!(
            "agent {agent} already exists or still has homes, but this join token is for new agents; create one for this agent with \
             `regent token create --join agent:{agent}`"
        )));
    }
    let enrolment = match &join.subject {
        Subject::Join(scope) => scope.enrolment().cloned(),
        Subject::User(_) | Subject::Agent(_) => None,
    };
    agents::check_room(txn.state(), agent)?;
    let made = tokens::insert(txn, op, join.created_by.clone())?;
    if let Some(enrolment) = enrolment {
        agents::enrol(txn, agent, &enrolment);
    }
    tokens::spend(txn, hash, &format!("used by agent {agent}"));
    Ok(made)
}

/// Returns true if a new agent with this id would inherit something: rights, homes, or the place beside a node.
pub(crate) fn is_name_taken(state: &State, name: &AgentId) -> bool {
    let has_token = state.tokens_of(&Subject::Agent(name.clone())).next().is_some();
    let has_homes = reactions::has_files_on(state, name);
    let has_node = state
        .members()
        .values()
        .any(|member| member.name.as_ref() == Some(name));
    state.agent(name).is_some() || has_token || has_homes || has_node
}

fn find_join_token(txn: &Txn<'_>, hash: &[u8; 32], agent: &AgentId) -> Result<ApiToken, Rejection> {
    let now = txn.now();
    let token = txn
        .state()
        .token_by_hash(hash)
        .filter(|token| token.expires_at.is_none_or(|at| at > now));
    match token.map(|token| (token, &token.subject)) {
        Some((token, Subject::Join(scope))) if scope.admits_agent(agent.as_str()) => {
            Ok(ApiToken::clone(token))
        }
        Some((_, Subject::Join(scope))) => Err(Rejection::Forbidden(format!(
            "this join token is for {scope}, not for the agent {agent}"
        ))),
        Some(_) => Err(Rejection::Forbidden(
            "this is not a join token; create one with `regent token create --join`".to_owned(),
        )),
        None => Err(Rejection::Unauthenticated),
    }
}

pub(crate) fn find(txn: &Txn<'_>, id: NodeId) -> Result<Member, Rejection> {
    let found = txn.state().member(&id).filter(|member| member.is_live());
    found
        .map(|member| Member::clone(member))
        .ok_or_else(|| Rejection::NotFound {
            noun: RecordKind::Member,
            name: id.to_string(),
        })
}
