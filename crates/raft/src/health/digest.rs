//! Compares the state digests of the members.
//!
//! Installing change sets decides nothing, so different digests mean faulty hardware or an incompatible build. A
//! node that differs from a majority must stop serving. If no majority agrees, it is unknown which node is
//! right, and an alarm is raised.

use std::collections::{BTreeMap, VecDeque};

use regent_types::NodeId;
use serde::{Deserialize, Serialize};

/// Digest of the state after one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// Index of the entry. All nodes take checkpoints at the same indexes.
    pub(crate) index: u64,
    /// Digest of the state.
    pub(crate) digest: u64,
}

/// The latest digests of one member, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoints {
    /// Digests of the installed change sets.
    pub(crate) sets: VecDeque<Checkpoint>,
    /// Digests of all records.
    pub(crate) tables: VecDeque<Checkpoint>,
}

/// Result of comparing digests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DigestComparison {
    /// No difference found.
    Agree,
    /// This node differs from a majority at this index.
    Diverged(NodeId, u64),
    /// Members differ at this index, and no majority agrees.
    Split(u64),
}

/// Finds the latest index at which members differ. A majority is counted among all `members` voters, not only
/// among those that reported.
pub(crate) fn compare(reports: &BTreeMap<NodeId, Checkpoints>, members: usize) -> DigestComparison {
    match compare_one_kind(reports.iter().map(|(node, all)| (*node, &all.sets)), members) {
        DigestComparison::Agree => {
            compare_one_kind(reports.iter().map(|(node, all)| (*node, &all.tables)), members)
        }
        difference => difference,
    }
}

fn compare_one_kind<'a>(
    reports: impl Iterator<Item = (NodeId, &'a VecDeque<Checkpoint>)>,
    members: usize,
) -> DigestComparison {
    let mut at: BTreeMap<u64, BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, checkpoints) in reports {
        for checkpoint in checkpoints {
            at.entry(checkpoint.index)
                .or_default()
                .insert(node, checkpoint.digest);
        }
    }
    let majority = members / 2 + 1;
    for (&index, digests) in at.iter().rev() {
        let mut votes: BTreeMap<u64, usize> = BTreeMap::new();
        for digest in digests.values() {
            *votes.entry(*digest).or_default() += 1;
        }
        if votes.len() < 2 {
            continue;
        }
        let Some((&right, _)) = votes.iter().find(|(_, count)| **count >= majority) else {
            return DigestComparison::Split(index);
        };
        let wrong = digests.iter().find(|(_, digest)| **digest != right);
        let (&node, _) = wrong.expect("there are at least two digests, and only one is the majority's");
        return DigestComparison::Diverged(node, index);
    }
    DigestComparison::Agree
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(digests: &[(u64, &[(u64, u64)])]) -> BTreeMap<NodeId, Checkpoints> {
        let checkpoints = |list: &[(u64, u64)]| Checkpoints {
            sets: list
                .iter()
                .map(|&(index, digest)| Checkpoint { index, digest })
                .collect(),
            tables: VecDeque::new(),
        };
        digests
            .iter()
            .map(|&(node, list)| (NodeId(node), checkpoints(list)))
            .collect()
    }

    #[test]
    fn equal_digests_and_disjoint_checkpoints_agree() {
        assert_eq!(
            compare(&reports(&[(1, &[(64, 7)]), (2, &[(64, 7)]), (3, &[(128, 9)])]), 3),
            DigestComparison::Agree
        );
    }

    #[test]
    fn diverged_node_is_identified() {
        let reports = reports(&[
            (1, &[(64, 7), (128, 8)]),
            (2, &[(64, 7), (128, 9)]),
            (3, &[(128, 9)]),
        ]);
        assert_eq!(compare(&reports, 3), DigestComparison::Diverged(NodeId(1), 128));
    }

    /// Two of three members must not stop each other. The third one decides when it is back.
    #[test]
    fn without_majority_no_node_is_marked_diverged() {
        assert_eq!(
            compare(&reports(&[(1, &[(64, 7)]), (2, &[(64, 8)])]), 3),
            DigestComparison::Split(64)
        );
    }
}
