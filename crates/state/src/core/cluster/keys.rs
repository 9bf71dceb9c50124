//! The keys of the cluster, and their rotation (decision 0054).
//!
//! A rotation has two steps. First, the log gets a new CA, and the nodes accept both. Each member then confirms that it has stored
//! the new one. After the last confirmation, the nodes reject the old CA.
//!
//! Invariant: the nodes reject a CA only after each member has its successor on disk, so a rotation locks no member out.

use regent_types::keys::Keyring;
use regent_types::{AgentId, NodeId, RepositoryId, Revision, TokenId};

use crate::core::tokens;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Cluster, KeyPart, RecoveryKey, Subject};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

impl State {
    /// Returns the CA of the cluster, if the nodes issue their own certificates.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.cluster()?.keyring.as_deref()
    }

    /// Returns the revision of the last rotation, or 0.
    pub fn rotated_at(&self) -> Revision {
        self.cluster().map_or_default(|cluster| cluster.rotated_at)
    }

    /// Returns the members for which a rotation still waits.
    pub fn members_without_keyring(&self) -> Vec<NodeId> {
        let awaiting = self
            .cluster()
            .into_iter()
            .flat_map(|cluster| &cluster.awaiting_keyring);
        let is_live = |id: &NodeId| self.member(id).is_some_and(|member| member.is_live());
        awaiting.copied().filter(is_live).collect()
    }

    /// Returns true if the password of a repository is from before the last rotation.
    pub(crate) fn has_former_password(&self, repository: &RepositoryId) -> bool {
        self.recovery_key()
            .is_some_and(|key| key.part_of(repository) != key.newest())
    }
}

/// Stores the keyring with which the first nodes have started. The cluster also gets a recovery key, so that no plain backup has
/// the key of the CA.
pub(crate) fn set_first(txn: &mut Txn<'_>, keyring: &Keyring, new_key: &RecoveryKey) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut cluster = Cluster::clone(&super::find(txn));
    if cluster.keyring.is_some() {
        return Ok(Outcome::Stale);
    }
    cluster.keyring = Some(Box::new(keyring.clone()));
    cluster.recovery_key.get_or_insert_with(|| new_key.clone());
    txn.put_without_event(cluster);
    Ok(Outcome::Done)
}

/// Replaces the CA, adds a part to the recovery key, and drops the keys that belong to the certificate for browsers. Revokes all
/// join tokens.
pub(crate) fn rotate(txn: &mut Txn<'_>, keyring: Option<&Keyring>, recovery_part: &KeyPart) -> Applied {
    txn.authorize(Permission::ManageCluster)?;
    let state = txn.state();
    let refuse = |reason: &str| Err(Rejection::WrongState(reason.to_owned()));
    if state.awaits_stores() {
        return refuse("the restored cluster has not read all stores yet; see `regent cluster status`");
    }
    let current = state.keyring();
    let is_successor = keyring.map(|new| new.generation) == current.map(|old| old.generation + 1);
    if !is_successor || current.is_some_and(|current| current.is_rotating) {
        return refuse("another rotation of the keys is under way; see `regent cluster status`");
    }

    if let Some((agent, token)) = token_of_removed_machine(state) {
        return refuse(&format!(
            "the node of machine {agent} was removed, but its agent can still get sessions. Drain it, or run `regent agent lost \
             {agent}` if it is dead, and then `regent agent delete {agent}`. To keep it, give it another token and run \
             `regent token revoke {token}`"
        ));
    }

    let mut cluster = Cluster::clone(&super::find(txn));
    cluster.rotated_at = txn.revision();
    if let Some(keyring) = keyring {
        let members = state.members().values().filter(|member| member.is_live());
        cluster.awaiting_keyring = members.map(|member| member.id).collect();
        cluster.keyring = Some(Box::new(keyring.clone()));
    }
    if let Some(key) = &mut cluster.recovery_key {
        key.later.push((txn.revision(), recovery_part.clone()));
        cluster.is_key_fetched = false;
    }
    if let Some(access) = &mut cluster.browser_access {
        access.is_outdated = true;
        access.issuer_key = None;
        access.order = None;
    }
    txn.put(EventKind::ClusterKeysRotated, cluster);

    // An unused join token may be on the disk of a removed machine, and would get the new keys.
    let unused = txn
        .state()
        .tokens()
        .values()
        .filter(|token| matches!(token.subject, Subject::Join(_)));
    for id in unused.map(|token| token.id.clone()).collect::<Vec<_>>() {
        tokens::revoke(txn, &id, "the keys were rotated");
    }
    Ok(Outcome::Done)
}

/// Returns a token that an agent already had when the node on its machine was removed.
fn token_of_removed_machine(state: &State) -> Option<(&AgentId, TokenId)> {
    state.members().values().find_map(|member| {
        let name = member
            .name
            .as_ref()
            .filter(|name| state.member_named(name).is_none())?;
        let removed_at = member.removed_at?;
        let subject = Subject::Agent(name.clone());
        let token = state
            .tokens_of(&subject)
            .find(|token| token.created_at <= removed_at)?;
        Some((name, token.id.clone()))
    })
}

/// Records that a member has stored a keyring. Ends the rotation if it waits for no other member.
pub(crate) fn confirm(txn: &mut Txn<'_>, node: NodeId, generation: u32) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut cluster = Cluster::clone(&super::find(txn));
    let Some(keyring) = cluster
        .keyring
        .as_mut()
        .filter(|keyring| keyring.generation == generation)
    else {
        return Ok(Outcome::Stale);
    };
    cluster.awaiting_keyring = txn.state().members_without_keyring().into_iter().collect();
    cluster.awaiting_keyring.remove(&node);
    keyring.is_rotating = !cluster.awaiting_keyring.is_empty();
    txn.put_without_event(cluster);
    Ok(Outcome::Done)
}
