//! Checks that a quota is not exceeded at any revision.

use std::collections::BTreeSet;

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "quota";

/// Object that starts or stops counting against a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Revision of the change.
    pub revision: u64,
    /// Name of the object.
    pub name: String,
    /// Whether the object counts from this revision on.
    pub counts: bool,
}

/// Checks all changes to the usage of one quota, sorted by revision.
pub fn check(owner: &str, limit: usize, changes: &[Change]) -> Result<(), Violation> {
    let mut counting = BTreeSet::new();
    for change in changes {
        if change.counts {
            counting.insert(change.name.as_str());
        } else {
            counting.remove(change.name.as_str());
        }
        if counting.len() > limit {
            let what = format!(
                "{owner} uses {} of {limit} at revision {}",
                counting.len(),
                change.revision
            );
            return Err(Violation::new(CHECKER, what).with(counting.iter().map(|name| (*name).to_owned())));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_quota_is_reported() {
        let change = |revision, name: &str, counts| Change {
            revision,
            name: name.to_owned(),
            counts,
        };
        let mut changes = vec![change(1, "a", true), change(2, "a", true), change(3, "a", false)];
        changes.push(change(4, "b", true));
        assert!(check("u", 1, &changes).is_ok());
        changes.push(change(5, "c", true));
        assert!(check("u", 1, &changes).is_err());
        assert!(check("u", 2, &changes).is_ok());
    }
}
