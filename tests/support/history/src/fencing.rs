//! Checks that no token or epoch is accepted after a newer one was granted.

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "fencing";

/// A token or epoch that was granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// New holder, for messages.
    pub to: String,
    /// Newer tokens are larger.
    pub token: u64,
    /// Time at which the new holder knew its token.
    pub known: u64,
}

/// A request that carried a token and was accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Use {
    /// Caller and request, for messages.
    pub by: String,
    /// Token of the request.
    pub token: u64,
    /// Time at which the request was sent.
    pub invoked: u64,
}

/// Checks the requests of one lease or agent connection, which `what` names.
pub fn check(what: &str, grants: &[Grant], accepted: &[Use]) -> Result<(), Violation> {
    for used in accepted {
        let newer = grants
            .iter()
            .find(|grant| grant.token > used.token && grant.known < used.invoked);
        if let Some(newer) = newer {
            let found = format!(
                "{what}: token {} was accepted after token {} had been granted",
                used.token, newer.token
            );
            return Err(Violation::new(CHECKER, found).with([
                format!(
                    "token {} granted to {}, known at {}",
                    newer.token, newer.to, newer.known
                ),
                format!(
                    "token {} used by {}, sent at {}",
                    used.token, used.by, used.invoked
                ),
            ]));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_token_after_a_newer_grant_is_reported() {
        let grant = |token, known| Grant {
            to: "b".to_owned(),
            token,
            known,
        };
        let used = |token, invoked| Use {
            by: "a".to_owned(),
            token,
            invoked,
        };
        let grants = [grant(1, 0), grant(5, 100)];
        assert!(check("l", &grants, &[used(1, 100), used(5, 101)]).is_ok());
        assert!(check("l", &grants, &[used(5, 101), used(1, 101)]).is_err());
    }
}
