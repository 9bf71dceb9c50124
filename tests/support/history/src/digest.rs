//! Checks that nodes which have applied the same log entries have the same state.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "same state at the same index";

/// Checks tuples of node id, log index and state digest.
pub fn check(reports: &[(u64, u64, u64)]) -> Result<(), Violation> {
    let mut first: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for (node, index, digest) in reports {
        let (other, expected) = *first.entry(*index).or_insert((*node, *digest));
        if expected != *digest {
            return Err(
                Violation::new(CHECKER, format!("the states at index {index} differ")).with([
                    format!("node {other}: {expected:016x}"),
                    format!("node {node}: {digest:016x}"),
                ]),
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_must_match_only_at_the_same_index() {
        assert!(check(&[(1, 5, 7), (2, 5, 7), (1, 6, 8), (2, 7, 9)]).is_ok());
        assert!(check(&[(1, 5, 7), (2, 6, 8), (3, 5, 8)]).is_err());
    }
}
