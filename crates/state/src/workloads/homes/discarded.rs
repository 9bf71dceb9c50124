//! Temporary homes in the trash.
//!
//! Users learn that a home was temporary when its session is gone. So such a home is *discarded*: it stays in the trash like a
//! deleted persistent one. Since its owner has not asked to keep it, it must cost nothing. It counts against no quota, no store
//! begins to save it, and its bytes count as free in all plans for room.
//!
//! Invariant: when a disk, a store or this table runs short, the oldest discarded homes are erased first, each with an event that
//! says why. No other home is erased for room.

use std::sync::Arc;

use regent_types::{AgentId, Epoch, HomeId, HomeName};
use serde::{Deserialize, Serialize};

use super::record::{Home, HomeState};
use super::{put, remove};
use crate::limits::{MAX_DISCARDED, MAX_DISCARDED_EACH, MAX_ERASED_AT_ONCE};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Disk, Payload, Session};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::FreeDisk`](crate::Operation::FreeDisk).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct FreeDisk {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub bytes: u64,
}

/// Moves a home that is not persistent to the trash.
pub(super) fn add(txn: &mut Txn<'_>, mut home: Home) -> Arc<Home> {
    let index = &txn.state().index.discarded;
    let own = home.user_id.and_then(|user| index.of_user.get(&user));
    if let Some(own) = own.filter(|own| own.len() >= MAX_DISCARDED_EACH)
        && let Some(&(_, oldest)) = own.get_min()
    {
        let why = format!("its owner has {MAX_DISCARDED_EACH} newer temporary homes there");
        erase(txn, oldest, &why);
    } else if index.all.len() >= MAX_DISCARDED
        && let Some(&(_, oldest)) = index.all.get_min()
    {
        let why = format!("the cluster has {MAX_DISCARDED} newer temporary homes there");
        erase(txn, oldest, &why);
    }

    home.name = HomeName::generated(home.name.as_str(), home.id);
    home.former_name = None;
    home.state = HomeState::Trashed(txn.now());
    txn.put(EventKind::HomeTrashed, home)
}

/// Records the size that the stop of its session has found.
pub(crate) fn measured(txn: &mut Txn<'_>, id: HomeId, bytes: u64) {
    if let Some(home) = txn.state().home(&id).filter(|home| home.is_discarded()) {
        let mut home = Home::clone(home);
        home.bytes = Some(bytes);
        put(txn, home);
    }
}

/// Rejects a request about a home that an open stop may still delete for being empty.
pub(super) fn require_measured(state: &State, home: &Home) -> Result<(), Rejection> {
    let mut commands = state.commands_named(&home.session);
    if commands.any(|stop| stop.payload == Payload::MeasureHome(home.id) && !stop.state.is_final()) {
        return Err(Rejection::Busy(format!(
            "the agent of home {} is still removing its session; try again",
            home.name
        )));
    }
    Ok(())
}

/// Erases the oldest discarded homes of an agent until `bytes` are free, or about to be.
pub(crate) fn free_disk(txn: &mut Txn<'_>, op: &FreeDisk) -> Applied {
    let FreeDisk { agent, epoch, bytes } = op;
    txn.authorize(Permission::ActAsCluster)?;
    let state = txn.state();
    state.require_led_by(agent, *epoch)?;
    let oldest_first = state.index.discarded.of_agent.get(agent).into_iter().flatten();
    let oldest_first: Vec<_> = oldest_first.take(MAX_ERASED_AT_ONCE).copied().collect();

    let mut missing = bytes.saturating_sub(state.bytes_being_deleted(agent));
    let mut erased = 0;
    for (_, id) in oldest_first {
        if missing == 0 || txn.state().is_waiting_for_stores(id) {
            break;
        }
        missing = missing.saturating_sub(txn.state().expected_bytes(id));
        erase(txn, id, &format!("agent {agent} is short of disk space"));
        erased += 1;
    }
    Ok(Outcome::Count(erased))
}

/// Erases the discarded homes of a session. Those of earlier sessions with its name have lower ids.
pub(crate) fn erase_of_session(txn: &mut Txn<'_>, session: &Session) {
    let own = txn.state().homes_of_user(session.user_id);
    let own =
        own.filter(|home| home.is_discarded() && home.session == session.name && home.id.0 >= session.id.0);
    for id in own.map(|home| home.id).collect::<Vec<_>>() {
        erase(txn, id, "the deletion of its session has asked for that");
    }
}

/// Erases a discarded home before its time. `why` completes "because".
pub(super) fn erase(txn: &mut Txn<'_>, id: HomeId, why: &str) {
    if let Some(home) = txn.state().home(&id) {
        let reason = format!("erased from the trash early, because {why}");
        let home = txn.put_with_reason(EventKind::HomeUpdated, Home::clone(home), &reason);
        remove(txn, Home::clone(&home));
    }
}

impl State {
    /// Returns the bytes that an agent should get from its discarded homes, or `None` if none has to be erased now. The agent has
    /// asked for `asked` bytes. `disk` is its disk if it may have to take saves or saved homes.
    pub fn bytes_to_free(&self, agent: &AgentId, asked: u64, disk: Option<Disk>) -> Option<u64> {
        if !self.index.discarded.of_agent.contains_key(agent) || self.feature_level() < 3 {
            return None;
        }
        // Saves are cut back when no spare space is left, so the trash gives way half a reserve earlier.
        let incoming = self.index.incoming_bytes.get(agent).copied().unwrap_or(0);
        let for_saves = disk.map_or(0, |disk| {
            let needed = incoming.saturating_add(disk.reserve() * 5 / 2);
            needed.saturating_sub(disk.free)
        });
        let bytes = asked.max(for_saves);
        (bytes > self.bytes_being_deleted(agent)).then_some(bytes)
    }

    /// Returns true if an agent that is low on disk space is about to get some back.
    pub(crate) fn is_freeing_disk(&self, agent: &AgentId) -> bool {
        self.index.discarded.of_agent.contains_key(agent) && self.feature_level() >= 3
    }

    /// Returns the disk of an agent as it would be without its discarded homes.
    pub(crate) fn without_discarded(&self, agent: &AgentId, disk: Disk) -> Disk {
        let discarded = self.index.discarded.bytes.get(agent).copied().unwrap_or(0);
        Disk {
            free: disk.free.saturating_add(discarded).min(disk.size),
            size: disk.size,
        }
    }

    /// Returns the discarded homes, the oldest first.
    pub(super) fn discarded_homes(&self) -> impl Iterator<Item = &Arc<Home>> {
        let all = self.index.discarded.all.iter();
        all.filter_map(|(_, id)| self.home(id))
    }

    fn bytes_being_deleted(&self, agent: &AgentId) -> u64 {
        let mut bytes: u64 = 0;
        for command in self.queue(agent) {
            if let Payload::RemoveHome(id) = command.payload
                && self.home(&id).is_some()
            {
                bytes = bytes.saturating_add(self.expected_bytes(id));
            }
        }
        bytes
    }

    /// A home of unknown size may free everything that is needed. If it does not, its agent asks again.
    fn expected_bytes(&self, id: HomeId) -> u64 {
        self.home(&id).and_then(|home| home.bytes).unwrap_or(u64::MAX)
    }
}
