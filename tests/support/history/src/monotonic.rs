//! Checks that values never decrease, such as a node's term, its applied index, or log time.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "values never decrease";

/// Checks one kind of value. Each tuple contains the owner, the time of the observation and the value, in the order
/// in which they were observed.
pub fn check<K: Ord + Clone + std::fmt::Debug>(what: &str, seen: &[(K, u64, u64)]) -> Result<(), Violation> {
    let mut last: BTreeMap<K, (u64, u64)> = BTreeMap::new();
    for (owner, at, value) in seen {
        if let Some((before_at, before)) = last.insert(owner.clone(), (*at, *value))
            && before > *value
        {
            return Err(Violation::new(CHECKER, format!("{what} of {owner:?} decreased"))
                .with([format!("{before} at {before_at}"), format!("{value} at {at}")]));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_owner_is_checked_separately() {
        assert!(check("term", &[(1, 0, 5), (2, 1, 3), (1, 2, 5), (2, 3, 4)]).is_ok());
        assert!(check("term", &[(1, 0, 5), (2, 1, 3), (1, 2, 4)]).is_err());
    }
}
