//! Checks the rotation of the keys, and the certificate for browsers.

use regent_node::browser_access::{expiry_of, needs_order};
use regent_node::cluster::wall_now;
use regent_node::problems::{Finding, ProblemCode};
use regent_state::State;
use regent_state::record::{BrowserAccess, CertificateSource};

/// Remaining lifetime from which a certificate that an admin has to renew is a problem.
const EXPIRY_WARNING_MS: u64 = 21 * 24 * 3_600_000;

pub(super) fn find(state: &State) -> Vec<Finding> {
    let mut found = Vec::new();
    for id in state.members_without_keyring() {
        let message =
            format!("node {id} has not stored the new keys, so all nodes still accept the old ones");
        found.push(Finding::new(ProblemCode::RotationUnfinished, id, message));
    }
    found.extend(state.browser_access().and_then(check_certificate));
    found
}

fn check_certificate(access: &BrowserAccess) -> Option<Finding> {
    let expiry = expiry_of(access);
    let validity = match expiry {
        Some(at) => format!("the certificate for browsers is valid only until {at}"),
        None => "there is no usable certificate for browsers".to_owned(),
    };
    if let CertificateSource::Own(_) = access.settings.source {
        let is_expiring = expiry.is_none_or(|at| at.0 < wall_now().0 + EXPIRY_WARNING_MS);
        return is_expiring.then(|| Finding::of_cluster(ProblemCode::BrowserCertificateExpiring, validity));
    }
    if !needs_order(access) {
        return None;
    }
    let order = access.order.as_ref()?;
    let error = match &order.error {
        Some(error) => error,
        // One order may have been lost with its leader, and the next one may be under way.
        None if order.attempt <= 2 => return None,
        None => "the leader has changed during each attempt",
    };
    let message = format!("{validity}, and the last order has failed: {error}");
    Some(Finding::of_cluster(ProblemCode::CertificateOrderFailing, message))
}
