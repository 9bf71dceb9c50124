//! Creates a new cluster from the state of an old one: from a backup, or from the surviving nodes after the loss of a
//! quorum.
//!
//! The old cluster may have continued after that state, and its clients and agents may still act. Therefore:
//!
//! - Revisions continue at a value that follows from the wall clock ([`revision_at`]). So all new tokens, epochs and event
//!   ids are higher than those of every earlier cluster, also of those that the restored state does not know.
//! - All leases end. No new ones are granted until the longest possible lease of the old cluster has expired, unless
//!   the operator confirms that the old cluster is dead ([`LEASE_FREEZE_MS`]).
//! - Exclusive sessions also wait for the longest host timeout.
//! - All connections are closed. Agents cannot connect until leases are granted again, because a connection can lead.
//! - Open commands fail, because they may be outdated.
//! - Homes keep their ids, and their retention begins again. They wait until all stores were read.
//! - API tokens are revoked unless the operator keeps them. Otherwise tokens that were revoked after the backup would
//!   be valid again.
//! - A backup also brings back users, passwords and roles that were withdrawn since. So nobody logs in until an admin has confirmed
//!   the accounts.
//!
//! The changes are evaluated and installed like those of an operation. But there is no log
//! entry: the new cluster starts from a snapshot of the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_types::lease::MAX_TTL_MS;
use regent_types::{ClusterId, LeaseName, NodeId, Revision, TokenId, UserName};

use crate::actor::Actor;
use crate::core::agents::connections;
use crate::core::leases::queue;
use crate::core::rollouts;
use crate::core::{commands, tokens};
use crate::level::supported_level;
use crate::meta::Leadership;
use crate::record::{Cluster, Lease, Member, RecoveryKey, Restored, Role, StateVersion, Subject, User};
use crate::state::State;
use crate::store::codec;
use crate::store::tables::EventKind;
use crate::txn::{Journal, Txn};
use crate::workloads::sessions::exclusive::{self, PreviousAgent};
use crate::workloads::sessions::{self, hosts};

/// Start of [`revision_at`]: 2025-01-01 in milliseconds since the Unix epoch.
const REVISION_EPOCH_MS: u64 = 1_735_689_600_000;
/// Growth of [`revision_at`]. No cluster writes two million entries per second, and revisions last for 139 years.
const REVISIONS_PER_MS: u64 = 2_048;
/// Revisions that are skipped if the clock is behind the old revisions: 35 years at 1,000 entries per second.
const REVISION_GAP: u64 = 1 << 40;
/// Upper limit of revisions. JSON numbers are exact below it.
const REVISIONS_END: u64 = 1 << 53;
/// Time for which no lease is granted after a restore, in milliseconds: the maximum TTL plus twice the maximum error of
/// clock rates (1 %), because the cluster clock may run fast and be slewed at the same time.
pub const LEASE_FREEZE_MS: u64 = MAX_TTL_MS + MAX_TTL_MS / 50;
/// Maximum number of former clusters that are recorded.
pub const MAX_LINEAGE: usize = 16;
/// Reason given for ended leases and failed commands.
const REASON: &str = "restored";

/// The cluster that a restore creates.
#[derive(Debug, Clone)]
pub struct Successor {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Its first and only member.
    pub node: NodeId,
    /// Random name of the member's data directory.
    pub incarnation: [u8; 16],
    /// `host:port` of the member's peer transport.
    pub peer: String,
    /// Base URL of the member's REST API.
    pub http: String,
}

/// The operator's choices for a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// Wall clock time in milliseconds.
    pub at: u64,
    /// All new revisions are higher than this one. Needed only after a restore with a clock that was ahead.
    pub above: Revision,
    /// API tokens that stay valid.
    pub kept_tokens: KeptTokens,
    /// True for a backup, whose accounts may be outdated. False for the state of surviving nodes.
    pub is_backup: bool,
    /// Grant leases immediately. Safe only if all clients of the old cluster are dead.
    pub old_cluster_is_dead: bool,
    /// Id and SHA-256 of a new admin token.
    pub admin_token: Option<(TokenId, [u8; 32])>,
    /// Recovery key that the operator has passed. Used if the state is from before the first store, or before a rotation.
    pub recovery_key: Option<RecoveryKey>,
}

/// API tokens that stay valid in a restored cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptTokens {
    /// All tokens are revoked.
    None,
    /// Agents can connect again, and all users need new tokens.
    OfAgents,
    /// The tokens of agents and users.
    All,
}

/// Reason why a state cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The state was never initialized.
    #[error("the state is empty: its cluster was never initialized, so there is nothing to restore")]
    Empty,
    /// Revisions have reached their maximum.
    #[error(
        "revisions cannot continue above {above}: the maximum is {REVISIONS_END}; check the clock and --above-revision"
    )]
    Exhausted {
        /// The new revisions must be higher than this.
        above: Revision,
    },
    /// The new cluster would have no valid credentials.
    #[error(
        "the new cluster would have no valid credentials: all API tokens are revoked and no admin can log in; \
         create a new token with --bootstrap-token-file, or keep the old ones with --keep-tokens"
    )]
    LockedOut,
    /// The state has no admin that could own the new token.
    #[error("the state has no admin that could own the new token; omit --bootstrap-token-file")]
    NoAdmin,
}

/// Description of a backup or a restored state, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Cluster of the state.
    pub cluster: Option<ClusterId>,
    /// Its last revision.
    pub revision: Revision,
    /// Its cluster time, in milliseconds since the Unix epoch.
    pub at: u64,
    /// Number of sessions.
    pub sessions: usize,
    /// Number of agents.
    pub agents: usize,
    /// Number of users.
    pub users: usize,
    /// Cluster time until which no lease is granted because of a restore.
    pub no_lease_before: Option<u64>,
}

impl State {
    /// Returns a description for operators.
    pub fn summary(&self) -> Summary {
        Summary {
            cluster: self.cluster_id().cloned(),
            revision: self.revision(),
            at: self.now(),
            sessions: self.sessions().len(),
            agents: self.agents().len(),
            users: self.users().len(),
            no_lease_before: self.leases_frozen(self.now()),
        }
    }

    /// Returns the initial state of a new cluster.
    pub fn restored_as(&self, new: &Successor, options: &RestoreOptions) -> Result<Self, RestoreError> {
        let Some(identity) = self.cluster() else {
            return Err(RestoreError::Empty);
        };
        let revision = first_revision(self.revision.max(options.above), options.at)?;
        let admin = match options.admin_token {
            None => None,
            Some(_) => Some(admin_name(self).ok_or(RestoreError::NoAdmin)?),
        };

        // With a keyring, the new node creates a token for the root user of its machine.
        let has_token = options.kept_tokens == KeptTokens::All || admin.is_some() || self.keyring().is_some();
        let can_log_in = !options.is_backup
            && !self.awaits_confirmation()
            && admins(self).any(|user| user.password_hash.is_some());
        if !has_token && !can_log_in {
            return Err(RestoreError::LockedOut);
        }

        let mut draft = self.clone();
        draft.revision = revision;
        draft.now = draft.now.max(options.at);
        let mut journal = Journal::default();
        let mut txn = Txn::new(
            &mut draft,
            &mut journal,
            Leadership::default(),
            Actor::Node(new.node),
        );
        set_identity(&mut txn, identity, new, options, self.revision);
        sessions::commands::assume_started(&mut txn);
        sessions::homes::restore(&mut txn);
        end_leases(&mut txn);
        end_connections(&mut txn);
        revoke_host_leases(&mut txn);
        fail_commands(&mut txn);
        // The former cluster may have continued them, and run newer ones, after the backup.
        rollouts::halt_all(&mut txn, REASON);
        replace_tokens(&mut txn, options, admin);

        let changes = codec::encode(supported_level(), &journal.finish(&draft, supported_level()));
        let mut state = self.clone();
        let installed = changes.and_then(|changes| state.install(&changes));
        let _ = installed.expect("a program can encode and install its own changes");
        Ok(state)
    }
}

/// Returns the first revision of a cluster that is restored at this wall clock time, in milliseconds since the Unix epoch.
/// It grows faster than any log, so it is higher than all revisions that exist at that time.
pub fn revision_at(wall_ms: u64) -> Revision {
    Revision(
        wall_ms
            .saturating_sub(REVISION_EPOCH_MS)
            .saturating_mul(REVISIONS_PER_MS),
    )
}

/// Returns the first revision of the new cluster. It is higher than `above`, even if a clock is or was wrong.
fn first_revision(above: Revision, wall_ms: u64) -> Result<Revision, RestoreError> {
    let by_clock = revision_at(wall_ms);
    let first = if by_clock > above {
        by_clock.0
    } else {
        above.0.saturating_add(REVISION_GAP)
    };
    if first > REVISIONS_END - REVISION_GAP {
        return Err(RestoreError::Exhausted {
            above: above.max(by_clock),
        });
    }
    Ok(Revision(first))
}

/// Sets the new cluster id and records the former ones.
fn set_identity(
    txn: &mut Txn<'_>,
    old: &Cluster,
    new: &Successor,
    options: &RestoreOptions,
    state_revision: Revision,
) {
    let mut from = vec![old.id.clone()];
    from.extend_from_slice(txn.state().former_clusters());
    if from.len() > MAX_LINEAGE {
        // Keep the very first one: sessions on the agents are named after it.
        from.remove(MAX_LINEAGE - 1);
    }
    let now = txn.now();
    let awaited_stores = txn.state().stores_to_await(options.recovery_key.as_ref());
    let mut cluster = old.clone();
    cluster.id = new.cluster.clone();
    // The only member runs this program, and its rules may need all its fields.
    cluster.feature_level = supported_level();
    // The operator's key may be from after the backup. Only with that can the cluster read the later saves.
    if let Some(given) = &options.recovery_key
        && old.recovery_key.as_ref().is_none_or(|own| given.includes(own))
    {
        cluster.recovery_key = Some(given.clone());
        cluster.is_key_fetched = true;
    }
    // The members that a rotation waited for are gone.
    cluster.awaiting_keyring.clear();
    txn.put_without_event(cluster);
    let base = match txn.state().restored() {
        // The old cluster had not read all stores itself.
        Some(earlier) if !earlier.awaited_stores.is_empty() => earlier.base.clone(),
        Some(_) | None => StateVersion {
            cluster: old.id.clone(),
            revision: state_revision,
        },
    };
    let restored = Restored {
        cluster: new.cluster.clone(),
        from,
        at: now,
        revision: txn.revision(),
        state_revision,
        no_lease_before: (!options.old_cluster_is_dead).then(|| now.after(LEASE_FREEZE_MS)),
        base,
        awaited_stores,
        finished_stores: BTreeSet::new(),
        deleted_homes: BTreeSet::new(),
        awaits_confirmation: options.is_backup || txn.state().awaits_confirmation(),
    };
    txn.put(EventKind::ClusterRestored, restored);
    // A node that is recovered in place still shares its machine with the agent of that name.
    let mut old_members = txn.state().members().values();
    let in_place = old_members.find(|member| member.is_live() && member.peer == new.peer);
    let name = in_place.and_then(|member| member.name.clone());
    for id in txn.state().members().clone().keys() {
        txn.remove_without_event::<Member>(id);
    }
    let member = Member {
        id: new.node,
        name,
        incarnation: new.incarnation,
        peer: new.peer.clone(),
        http: new.http.clone(),
        admitted_by: None,
        since: now,
        removed_at: None,
        changed: txn.revision(),
        store: None,
        store_replaced_at: None,
        leaves_until: None,
    };
    txn.put_with_reason(EventKind::MemberAdded, member, REASON);
}

/// Ends all leases but those of hosts. Candidates first, so that they are not promoted.
fn end_leases(txn: &mut Txn<'_>) {
    let queues: Vec<LeaseName> = txn.state().index.queue_lengths.keys().cloned().collect();
    for name in queues {
        queue::remove_all(txn, &name, REASON);
    }
    let names = txn.state().leases().keys().filter(|name| name.host().is_none());
    for name in names.cloned().collect::<Vec<_>>() {
        txn.remove::<Lease>(EventKind::LeaseForceReleased, &name, REASON);
    }
}

/// Gives each agent that can run exclusive sessions a revoked lease `host/{id}` with the longest TTL. The old cluster may have
/// started such a session anywhere, and its program outlives the agent by up to that time.
fn revoke_host_leases(txn: &mut Txn<'_>) {
    let state = txn.state();
    let capable = state.agents().values().filter(|agent| !agent.boot_id.is_empty());
    let possible = capable.map(|agent| exclusive::new_lease(txn, &agent.id, agent.host_timeout()));
    let held = state
        .leases()
        .values()
        .filter(|lease| lease.name.host().is_some());
    // An existing grant comes later and wins, because sessions refer to its token.
    let all: Vec<Lease> = possible.chain(held.map(|lease| Lease::clone(lease))).collect();
    let ttl_ms = all.iter().map(|lease| lease.ttl_ms).max().unwrap_or_default();
    let by_agent: BTreeMap<_, _> = all
        .iter()
        .filter_map(|lease| Some((lease.name.host()?, lease)))
        .collect();
    for (agent, lease) in by_agent {
        txn.put_with_reason(
            EventKind::LeaseForceReleased,
            Lease {
                ttl_ms,
                ..lease.revoked()
            },
            REASON,
        );
        hosts::unassign_exclusive(txn, &agent, REASON);
        hosts::place_exclusive(txn, &agent, PreviousAgent::Await);
    }
}

fn end_connections(txn: &mut Txn<'_>) {
    let all = txn.state().agents().values();
    let connections: Vec<_> = all
        .flat_map(|agent| {
            let connections = agent.connections.iter();
            connections.map(|(replica, connection)| (agent.id.clone(), replica.clone(), connection.epoch))
        })
        .collect();
    for (agent, replica, epoch) in connections {
        connections::drop_connection(
            txn,
            &agent,
            &replica,
            epoch,
            EventKind::LeaseForceReleased,
            "has not connected since the cluster was restored",
        );
    }
}

/// Fails all open commands. Sessions that were waiting for them are updated.
fn fail_commands(txn: &mut Txn<'_>) {
    let open: Vec<_> = txn
        .state()
        .commands()
        .values()
        .filter(|command| !command.state.is_final())
        .cloned()
        .collect();
    for command in open {
        // The former cluster may have handed it out after the backup.
        let failure = match command.custom() {
            Some(_) => commands::failure(txn, &format!("{REASON}; {}", commands::MAY_HAVE_RUN)),
            None => commands::failure(txn, REASON),
        };
        let command = commands::finish(txn, &command, failure);
        sessions::commands::failed(txn, &command, REASON);
    }
}

/// Revokes tokens and creates the new admin token. Join tokens are always revoked, because they may have been used
/// since.
fn replace_tokens(txn: &mut Txn<'_>, options: &RestoreOptions, admin: Option<UserName>) {
    let revoked: Vec<TokenId> = txn
        .state()
        .tokens()
        .values()
        .filter(|token| match token.subject {
            Subject::Agent(_) => options.kept_tokens == KeptTokens::None,
            Subject::User(_) => options.kept_tokens != KeptTokens::All || token.root_of.is_some(),
            Subject::Join(_) => true,
        })
        .map(|token| token.id.clone())
        .collect();
    for id in revoked {
        tokens::revoke(txn, &id, REASON);
    }
    if let (Some(token), Some(admin)) = (&options.admin_token, admin) {
        tokens::insert_for_admin(txn, &admin, token, "the first admin token after the restore");
    }
}

/// Returns the owner of the new admin token: the user `admin` if it still has that role, or another admin.
fn admin_name(state: &State) -> Option<UserName> {
    let first = admins(state).find(|user| user.name.as_str() == "admin");
    first
        .or_else(|| admins(state).next())
        .map(|user| user.name.clone())
}

fn admins(state: &State) -> impl Iterator<Item = &Arc<User>> {
    state.users().values().filter(|user| user.role == Role::Admin)
}
