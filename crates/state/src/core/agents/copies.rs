//! Keeps copies of an agent's machine out, such as a cloned virtual machine (decision 0059).
//!
//! A copy has the token and all files of its original, so only the boot id of its kernel differs. A reboot changes that id, too. But
//! after a reboot, the former boot does not answer. So a gateway reports a boot as a copy if a connection of another boot answers.
//!
//! Invariant: a copy cannot connect with the token that it had then, also after its own reboots, and while its original is away.

use regent_types::{AgentId, TokenId};
use serde::{Deserialize, Serialize};

use super::connections::AgentConnected;
use super::find;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Agent, Connection, RefusedCopy};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Maximum number of copies that an agent remembers. Each of its events lists them. The one that was seen longest ago makes room.
const MAX_COPIES: usize = 64;

/// Arguments of [`Operation::RefuseCopy`](crate::Operation::RefuseCopy), as in [`AgentConnected`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of `AgentConnected`")]
pub struct RefuseCopy {
    pub agent: AgentId,
    pub token: TokenId,
    pub address: String,
    pub boots: Vec<String>,
}

impl AgentConnected {
    /// Returns true if this process was refused as a copy, in this boot or an earlier one.
    pub fn is_refused_copy(&self, agent: &Agent) -> bool {
        let boots = self.boots_since_admission(agent);
        agent
            .copies
            .iter()
            .any(|copy| copy.token == self.token && boots.contains(&copy.boot))
    }

    /// Returns its boots after the one that has connected last. A copy can claim the earlier ones, too.
    fn boots_since_admission(&self, agent: &Agent) -> &[String] {
        let admitted = self
            .boots
            .iter()
            .position(|boot| Some(boot) == agent.admitted_boot.as_ref());
        &self.boots[..admitted.unwrap_or(self.boots.len())]
    }

    /// Returns true if this process and a connection both run sessions on their own machines, but under different kernels.
    pub fn is_other_boot_than(&self, connection: &Connection) -> bool {
        match (self.boots.first(), &connection.boot) {
            (Some(own), Some(other)) => own != other,
            (None, _) | (_, None) => false,
        }
    }
}

impl Rejection {
    /// Returns the answer to a copy. It fits into the 120 bytes of a close frame.
    pub fn of_copy() -> Self {
        Self::WrongState(
            "another machine with this agent id was first, and one is a copy of the other; follow `regent cluster status`".to_owned(),
        )
    }
}

/// Records an attempt of a copy to connect. Only the first one has an event.
pub(crate) fn refuse(txn: &mut Txn<'_>, op: &RefuseCopy) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut agent = find(txn, &op.agent)?;
    let Some(boot) = op.boots.first() else {
        return Ok(Outcome::Stale);
    };
    // A copy keeps the entries of its former boots, because further copies may descend from those.
    let known = agent
        .copies
        .iter()
        .position(|copy| copy.boot == *boot && copy.token == op.token);
    if let Some(index) = known {
        agent.copies.remove(index);
    }
    let copy = RefusedCopy {
        boot: boot.clone(),
        token: op.token.clone(),
        address: op.address.clone(),
        seen_at: txn.now(),
    };
    agent.copies.insert(0, copy);
    agent.copies.truncate(MAX_COPIES);
    if known.is_some() {
        txn.put_without_event(agent);
    } else {
        let reason = format!(
            "refused a second machine at {}, with token {}",
            op.address, op.token
        );
        txn.put_with_reason(EventKind::AgentUpdated, agent, &reason);
    }
    Ok(Outcome::Done)
}

/// Rejects a known copy, and lets another boot wait while it could be one. Otherwise forgets the refusals that have ended.
pub(super) fn admit(txn: &Txn<'_>, agent: &mut Agent, op: &AgentConnected) -> Result<(), Rejection> {
    if op.is_refused_copy(agent) {
        return Err(Rejection::of_copy());
    }
    // The gateway has not pinged a connection that is newer than its socket. It does so at the next attempt.
    let is_unchecked = |other: &Connection| op.is_other_boot_than(other) && other.epoch.0 > op.since.0;
    if agent.connections.values().any(is_unchecked) {
        return Err(Rejection::Superseded);
    }
    // One missed ping does not show that a boot has ended. The expiry of its lease must come first.
    if agent
        .leading()
        .is_some_and(|leader| op.is_other_boot_than(leader))
    {
        return Err(Rejection::Superseded);
    }
    let admitted = op.boots_since_admission(agent);
    agent
        .copies
        .retain(|copy| !admitted.contains(&copy.boot) && txn.state().token(&copy.token).is_some());
    if let Some(boot) = op.boots.first() {
        agent.admitted_boot = Some(boot.clone());
    }
    Ok(())
}
