//! Checks that a request which is repeated with the same idempotency key always gets the same response.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "retries have one effect";

/// Checks the responses to each idempotency key.
pub fn check(answers: &BTreeMap<String, Vec<String>>) -> Result<(), Violation> {
    for (key, answers) in answers {
        if answers.windows(2).any(|pair| pair[0] != pair[1]) {
            let found = format!("requests with the idempotency key {key} had different results");
            return Err(Violation::new(CHECKER, found).with(answers.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_results_for_one_key_are_reported() {
        let answers = |all: &[&str]| {
            let all = all.iter().map(|one| (*one).to_owned()).collect();
            check(&BTreeMap::from([("k".to_owned(), all)]))
        };
        assert!(answers(&[]).is_ok());
        assert!(answers(&["a", "a"]).is_ok());
        assert!(answers(&["a", "b"]).is_err());
    }
}
