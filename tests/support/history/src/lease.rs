//! Checks that only one holder acts under a lease at a time, and that later holders have larger tokens.

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "one holder per lease";

/// Period in which one holder had a lease under one token.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tenure {
    /// Name of the holder.
    pub holder: String,
    /// Fencing token.
    pub token: u64,
    /// Time of each renewal, with the time until which the guard was valid after it.
    pub valid: Vec<(u64, u64)>,
    /// Time at which the holder stopped acting, for example because it released the lease.
    pub ended: Option<u64>,
}

impl Tenure {
    /// Returns the first time at which the holder could act.
    pub fn from(&self) -> u64 {
        self.valid.first().map_or(u64::MAX, |(at, _)| *at)
    }

    /// Returns the last time at which the holder could act. A suspended process may have trusted its guard until it
    /// expired, so the expiry counts, not the last recorded activity.
    pub fn until(&self) -> u64 {
        let until = self.valid.iter().map(|(_, until)| *until).max().unwrap_or(0);
        self.ended.map_or(until, |ended| until.min(ended))
    }

    fn line(&self) -> String {
        let Self { holder, token, .. } = self;
        format!(
            "{holder} under token {token} from {} until {}",
            self.from(),
            self.until()
        )
    }
}

/// Checks all tenures of one lease, in any order.
pub fn check(lease: &str, tenures: &[Tenure]) -> Result<(), Violation> {
    let mut acted: Vec<&Tenure> = tenures.iter().filter(|tenure| !tenure.valid.is_empty()).collect();
    acted.sort_by_key(|tenure| tenure.token);
    // Comparing neighbors is not enough: a short tenure may lie within a long one.
    let mut longest: Option<&Tenure> = None;
    for tenure in acted {
        if let Some(before) = longest {
            let what = if before.token == tenure.token {
                Some("one token has two holders")
            } else if tenure.from() < before.until() {
                Some("two holders act at the same time, or the later one has the smaller token")
            } else {
                None
            };
            if let Some(what) = what {
                return Err(
                    Violation::new(CHECKER, format!("{lease}: {what}")).with([before.line(), tenure.line()])
                );
            }
        }
        if longest.is_none_or(|longest| tenure.until() >= longest.until()) {
            longest = Some(tenure);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenure(token: u64, from: u64, until: u64) -> Tenure {
        Tenure {
            holder: format!("h{token}"),
            token,
            valid: vec![(from, until)],
            ended: None,
        }
    }

    #[test]
    fn overlapping_tenures_are_reported() {
        assert!(check("l", &[tenure(2, 250, 400), tenure(1, 100, 250)]).is_ok());
        assert!(check("l", &[tenure(2, 249, 400), tenure(1, 100, 250)]).is_err());
        // A larger token that acts before a smaller one is wrong, even without an overlap.
        assert!(check("l", &[tenure(1, 100, 250), tenure(2, 10, 90)]).is_err());
        // A correct change of the holder does not hide a later overlap.
        assert!(
            check(
                "l",
                &[tenure(1, 0, 500), tenure(2, 500, 600), tenure(3, 550, 700)]
            )
            .is_err()
        );
        assert!(check("l", &[tenure(1, 0, 500), tenure(1, 600, 700)]).is_err());
    }

    #[test]
    fn released_lease_ends_the_tenure() {
        let ended = Tenure {
            ended: Some(160),
            ..tenure(1, 100, 250)
        };
        assert!(check("l", &[ended.clone(), tenure(2, 160, 400)]).is_ok());
        assert!(check("l", &[ended, tenure(2, 159, 400)]).is_err());
    }
}
