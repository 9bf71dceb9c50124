//! The budget for the memory of all records.
//!
//! All nodes hold the same records, so what exhausts one exhausts all. At the budget, the leader refuses requests that add to them.
//!
//! Invariant: the budget deletes no record, and refuses nothing that ends work, frees memory or keeps a lease.

use regent_types::UserName;

use super::find;
use crate::limits::{DEFAULT_BUDGET, MIN_BUDGET};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::Cluster;
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;

/// Name of the recorded results in [`State::bytes_by_table`].
const RECORDED: &str = "idempotency key";

impl State {
    /// Returns the size of the records in bytes from which growth is refused.
    pub fn budget(&self) -> u64 {
        let chosen = self.cluster().and_then(|cluster| cluster.budget);
        chosen.unwrap_or(DEFAULT_BUDGET)
    }

    /// Returns the estimated memory of all records in bytes. Events have a limit of their own.
    pub fn bytes(&self) -> u64 {
        self.bytes_by_table().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the parts of [`Self::bytes`], each with the word for its records.
    pub fn bytes_by_table(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let tables = RecordKind::ALL.iter().zip(self.tables.memory);
        let tables = tables.map(|(kind, bytes)| (kind.noun(), bytes));
        tables.chain([(RECORDED, self.recorded.bytes())])
    }

    /// Returns the user whose open commands have the most bytes of payloads.
    pub fn largest_sender(&self) -> Option<(&UserName, u64)> {
        let (bytes, sender) = self.index.texts.open.by_size.get_max()?;
        let command = self.command(self.index.by_sender.get(sender)?.values().next()?)?;
        Some((&command.custom()?.sender, *bytes))
    }

    /// Describes how much of the budget is used, and by what.
    pub fn describe_budget(&self) -> String {
        let (noun, bytes) = self
            .bytes_by_table()
            .max_by_key(|(_, bytes)| *bytes)
            .unwrap_or_default();
        format!(
            "the records take {} MiB of their budget of {} MiB; the largest table is `{noun}`, with {} MiB",
            self.bytes().div_ceil(1 << 20),
            self.budget() >> 20,
            bytes.div_ceil(1 << 20)
        )
    }

    /// Returns the answer to a request that the budget does not admit.
    pub(crate) fn budget_refusal(&self) -> Rejection {
        Rejection::QuotaExceeded(format!(
            "the cluster is full: {}; an operator can delete some, and an admin can raise `regent cluster budget`",
            self.describe_budget()
        ))
    }
}

/// Sets the budget. Records that exceed it stay.
pub(crate) fn set(txn: &mut Txn<'_>, bytes: u64) -> Applied {
    txn.authorize(Permission::ManageCluster)?;
    if bytes < MIN_BUDGET {
        let message = format!("must be at least {}Mi", MIN_BUDGET >> 20);
        return Err(Rejection::invalid("budget", message));
    }
    let mut cluster = Cluster::clone(&find(txn));
    cluster.budget = Some(bytes);
    txn.put(EventKind::ClusterBudgetSet, cluster);
    Ok(Outcome::Done)
}
