//! Machines that `regent init` and `regent join` set up: a member and an agent that share a name, or one of the two. A node
//! that is started in another way joins as a machine without a name.
//!
//! One operation uses up the join token, removes the machine that is replaced, and adds the new one. So an interrupted `join` has
//! either changed nothing, or only needs to ask for its result again. It proves that with the secrets that it has chosen before.
//!
//! Invariant: a new machine inherits neither the node id nor the agent id of another one, which may only be cut off.

use std::sync::Arc;

use regent_types::{AgentId, NodeId, TokenId, UserName};
use serde::{Deserialize, Serialize};

use crate::core::agents;
use crate::core::members::{self, AdmitMember};
use crate::core::tokens::{self, CreateToken};
use crate::limits::MAX_TOKENS;
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::record::{JoinScope, Member, Subject};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;
use crate::workloads::homes::saves::stores::removal;
use crate::workloads::sessions::hosts;

/// Time after its admission in which a node may repeat the request, in case the response was lost.
const ADMIT_RETRY_TIMEOUT_MS: u64 = 600_000;

/// Arguments of [`Operation::JoinMachine`](crate::Operation::JoinMachine).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinMachine {
    /// SHA-256 of the join token.
    pub token: [u8; 32],
    /// Name that the machine asks for. Required with `agent_token` and `replaces`.
    pub name: Option<AgentId>,
    /// Its node.
    pub node: Option<NewNode>,
    /// Id and SHA-256 of the token for its agent. If an agent already has that token, as after a restore, the machine keeps it.
    pub agent_token: Option<(TokenId, [u8; 32])>,
    /// Name of the machine to remove. The proposing node has checked that its member is unreachable.
    pub replaces: Option<AgentId>,
}

impl JoinMachine {
    fn agent_hash(&self) -> Option<&[u8; 32]> {
        self.agent_token.as_ref().map(|(_, hash)| hash)
    }

    /// Returns the name that the machine gets.
    fn name_in(&self, state: &State) -> Option<AgentId> {
        Some(state.name_for_machine(self.name.as_ref()?, self.agent_hash()))
    }
}

/// See [`AdmitMember`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of `AdmitMember`")]
pub struct NewNode {
    /// `None` lets the cluster choose.
    pub id: Option<NodeId>,
    pub incarnation: [u8; 16],
    pub peer: String,
    pub http: String,
}

/// A machine that has joined.
#[derive(Debug, Clone, Copy)]
pub struct JoinedMachine<'a> {
    /// Its name, which is also the id of its agent.
    pub name: Option<&'a AgentId>,
    /// Its node. `None` for a request without one, because an agent can have the name of a member, and must get no keys.
    pub member: Option<&'a Member>,
}

impl State {
    /// Returns the member on the machine with this name.
    pub fn member_named(&self, name: &AgentId) -> Option<&Arc<Member>> {
        self.members()
            .values()
            .find(|member| member.is_live() && member.name.as_ref() == Some(name))
    }

    /// Returns the name for a machine: that of the agent with its token, or else `wanted`, with a number if that is taken.
    pub fn name_for_machine(&self, wanted: &AgentId, agent_token: Option<&[u8; 32]>) -> AgentId {
        if let Some(agent) = agent_token.and_then(|hash| self.agent_with_token(hash)) {
            return agent.clone();
        }
        let mut name = wanted.clone();
        let mut number = 1_u32;
        // Ends, because the number of agents, tokens, homes and members is finite.
        while members::is_name_taken(self, &name) {
            number += 1;
            name = AgentId::new(format!("{:.100}-{number}", wanted.as_str()))
                .expect("a shortened id has room for a number");
        }
        name
    }

    fn agent_with_token(&self, hash: &[u8; 32]) -> Option<&AgentId> {
        match &self.token_by_hash(hash)?.subject {
            Subject::Agent(agent) => Some(agent),
            Subject::User(_) | Subject::Join(_) => None,
        }
    }

    /// Returns the machine if it has already joined.
    pub fn joined_machine(&self, op: &JoinMachine) -> Option<JoinedMachine<'_>> {
        let Some(node) = &op.node else {
            let own = self.agent_with_token(op.agent_hash()?)?;
            let has_to_replace = op.replaces.as_ref().is_some_and(|dead| {
                self.member_named(dead).is_some() || (dead != own && self.agent(dead).is_some())
            });
            return (!has_to_replace).then_some(JoinedMachine {
                name: Some(own),
                member: None,
            });
        };
        let mut members = self.members().values();
        let member = members.find(|member| member.is_live() && member.incarnation == node.incarnation)?;
        Some(JoinedMachine {
            name: member.name.as_ref(),
            member: Some(member),
        })
    }

    /// Checks that a machine may join, or may ask for the result of its join again. `now` is cluster time.
    pub fn check_join(&self, op: &JoinMachine, now: u64) -> Result<(), Rejection> {
        // A copy of a disk would serve outdated homes under the name of the original.
        if let Some(own) = op.agent_hash().and_then(|hash| self.agent_with_token(hash))
            && op.replaces.as_ref() != Some(own)
            && self.agent(own).is_some_and(|agent| agent.is_online())
        {
            return Err(Rejection::WrongState(format!(
                "this machine has the token of agent {own}, which is online. Stop that agent; or, if this machine is a copy of \
                 it, move agent.token and the agent's data folder away here"
            )));
        }
        let joined = self.joined_machine(op);
        if joined.is_some_and(|joined| may_repeat(op, joined, now)) {
            return Ok(());
        }
        let (_, scope) = self
            .join_token(&op.token, now)
            .ok_or(Rejection::Unauthenticated)?;
        let name = op.name_in(self);
        let name = name.as_ref();
        check_scope(scope, op, name)?;
        if joined.is_some() {
            return Ok(());
        }

        if let Some(dead) = &op.replaces {
            self.check_replaceable(dead, name)?;
        }
        if let Some(name) = name
            && scope.enrolment().is_some()
        {
            agents::check_room(self, name)?;
        }
        if let Some(node) = &op.node {
            self.check_new_node(node, name, op.replaces.as_ref())?;
        }
        if let Some((id, hash)) = &op.agent_token
            && self.agent_with_token(hash).is_none()
        {
            check_limit(self.tokens().len(), MAX_TOKENS, "API tokens")?;
            if self.token(id).is_some() || self.token_by_hash(hash).is_some() {
                return Err(Rejection::invalid("agentToken", "is in use; choose another one"));
            }
        }
        Ok(())
    }

    fn check_replaceable(&self, dead: &AgentId, newcomer: Option<&AgentId>) -> Result<(), Rejection> {
        let agent = self.agent(dead);
        let reason = if agent.is_none() && self.member_named(dead).is_none() {
            format!(
                "the cluster has no machine {dead}; join without --replace, with a token from `regent cluster add`"
            )
        } else if Some(dead) != newcomer && agent.is_some_and(|agent| agent.is_online()) {
            format!(
                "the agent of machine {dead} is online; run `regent leave` there, or try again in a minute if it has just died"
            )
        } else {
            return Ok(());
        };
        Err(Rejection::WrongState(reason))
    }

    fn check_new_node(
        &self,
        node: &NewNode,
        name: Option<&AgentId>,
        dead: Option<&AgentId>,
    ) -> Result<(), Rejection> {
        if let Some(id) = node.id {
            members::check_unused(self, id)?;
        }
        // A container takes the address of the one that it replaces, and the operator removes that member afterwards.
        let Some(name) = name else {
            return members::check_room(self);
        };
        let replaced = dead
            .and_then(|dead| self.member_named(dead))
            .map(|member| member.id);
        let mut staying = self
            .members()
            .values()
            .filter(|member| member.is_live() && Some(member.id) != replaced);
        if let Some(other) =
            staying.find(|member| member.peer == node.peer || member.name.as_ref() == Some(name))
        {
            return Err(Rejection::WrongState(format!(
                "node {0} has the address or the name of this machine; if it is dead, replace it (`regent cluster add \
                 --replace`) or remove it (`regent cluster remove {0}`)",
                other.id
            )));
        }
        match replaced {
            Some(_) => Ok(()),
            None => members::check_room(self),
        }
    }
}

/// Returns true if a machine that has joined needs no other join token to get its result.
fn may_repeat(op: &JoinMachine, joined: JoinedMachine<'_>, now: u64) -> bool {
    // The caller has the token of the agent, and the result contains no secret.
    let Some(member) = joined.member else {
        return true;
    };
    // The result has the keys of the cluster, and a used join token stays in the history of a shell.
    member.admitted_by == Some(op.token) && now < member.since.plus(ADMIT_RETRY_TIMEOUT_MS).0
}

fn check_scope(scope: &JoinScope, op: &JoinMachine, name: Option<&AgentId>) -> Result<(), Rejection> {
    let is_allowed = match scope {
        JoinScope::Node => op.replaces.is_none(),
        JoinScope::Agent { .. } => {
            op.replaces.is_none()
                && op.node.is_none()
                && name.is_some_and(|name| scope.admits_agent(name.as_str()))
        }
        JoinScope::ReplacingNode(dead) => op.replaces.as_ref() == Some(dead),
        JoinScope::ReplacingAgent(dead) => op.replaces.as_ref() == Some(dead) && op.node.is_none(),
        JoinScope::Console => false,
    };
    if is_allowed {
        return Ok(());
    }
    Err(Rejection::Forbidden(format!(
        "this join token is for {scope}; pass the same --replace to `regent cluster add` and to `regent join`, and use a token \
         without --agent for a node"
    )))
}

/// Adds a machine. [`State::joined_machine`] then returns it.
pub(crate) fn join(txn: &mut Txn<'_>, op: &JoinMachine) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    txn.state().check_join(op, txn.now().0)?;
    let is_new = txn.state().joined_machine(op).is_none();
    if is_new {
        // Choose the name while that of the dead machine is still taken.
        let name = op.name_in(txn.state());
        let join_token = txn.state().token_by_hash(&op.token);
        let created_by = join_token.and_then(|token| token.created_by.clone());
        if let Some(dead) = &op.replaces {
            remove_dead(txn, dead, name.as_ref())?;
        }
        if let Some(node) = &op.node {
            add_member(txn, node, name.clone(), op.token);
        }
        if let (Some(name), Some(token)) = (&name, &op.agent_token) {
            add_agent_token(txn, name, token, created_by)?;
            let scope = txn.state().join_token(&op.token, txn.now().0);
            if let Some(enrolment) = scope.and_then(|(_, scope)| scope.enrolment()).cloned() {
                agents::enrol(txn, name, &enrolment);
            }
        }
    }
    if let Some((_, scope)) = txn.state().join_token(&op.token, txn.now().0) {
        // A machine that repeats its request must not take the place of another one.
        let is_shared = matches!(scope, JoinScope::Agent { .. });
        if is_new || !is_shared {
            tokens::spend(txn, &op.token, "used by a machine");
        }
    }
    Ok(Outcome::Done)
}

/// Removes a machine that does not answer. It may still run, so its exclusive sessions wait for the end of its host lease.
fn remove_dead(txn: &mut Txn<'_>, name: &AgentId, newcomer: Option<&AgentId>) -> Result<(), Rejection> {
    // The member comes first: its removal is the only step that can still be rejected, for the last copy of a save.
    if let Some(id) = txn.state().member_named(name).map(|member| member.id) {
        removal::retire_member(txn, id, &[id])?;
    }
    // The machine replaces itself, because only its node has lost its data.
    if Some(name) == newcomer {
        return Ok(());
    }
    if txn.state().agent(name).is_some() {
        let powered_off = false;
        hosts::declare_lost(txn, name, powered_off)?;
        let force = true;
        agents::delete(txn, name, force)?;
    }
    // An agent that has never started has a token, but no record.
    tokens::revoke_all(txn, &Subject::Agent(name.clone()), |_| true);
    Ok(())
}

fn add_member(txn: &mut Txn<'_>, node: &NewNode, name: Option<AgentId>, token: [u8; 32]) {
    let mut id = node.id.unwrap_or(NodeId(1));
    while txn.state().member(&id).is_some() {
        id.0 += 1;
    }
    let admitted = AdmitMember {
        id,
        incarnation: node.incarnation,
        peer: node.peer.clone(),
        http: node.http.clone(),
    };
    let mut member = members::new_member(txn, &admitted);
    member.name = name;
    member.admitted_by = Some(token);
    txn.put(EventKind::MemberAdded, member);
}

/// Gives the agent of a machine a token that never expires, unless it has this one already.
fn add_agent_token(
    txn: &mut Txn<'_>,
    name: &AgentId,
    (id, hash): &(TokenId, [u8; 32]),
    created_by: Option<UserName>,
) -> Applied {
    if txn.state().agent_with_token(hash).is_some() {
        return Ok(Outcome::Stale);
    }
    let token = CreateToken {
        id: id.clone(),
        hash: *hash,
        subject: Subject::Agent(name.clone()),
        description: "made when its machine joined".to_owned(),
        ttl_ms: None,
        login: None,
        is_permanent: false,
        renewal_key: None,
    };
    tokens::insert(txn, &token, created_by)
}

/// Gives the member that `regent init` has created its name, and the agent beside it a token. Idempotent.
pub(crate) fn name_first(
    txn: &mut Txn<'_>,
    id: NodeId,
    name: &AgentId,
    agent_token: Option<&(TokenId, [u8; 32])>,
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut member = members::find(txn, id)?;
    if let Some(token) = agent_token {
        add_agent_token(txn, name, token, None)?;
    }
    member.name = Some(name.clone());
    Ok(txn.put(EventKind::MemberUpdated, member).into())
}
