//! The names and the certificate for browsers, and the orders that renew that certificate.
//!
//! The leader records an order before it contacts the CA. So the backoff also holds if leaders crash, and the cluster stays
//! below the rate limits of public CAs. Invariant: the result of an order is ignored if the settings or the keys changed meanwhile.

use regent_types::Revision;
use regent_types::keys::CertificateWithKey;
use serde::{Deserialize, Serialize};

use crate::limits::exponential;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{BrowserAccess, BrowserSettings, CertificateSource, Cluster, IssuerKey, Order};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Time between the first two attempts. It doubles with each further one.
const MIN_ORDER_BACKOFF_MS: u64 = 60_000;
const MAX_ORDER_BACKOFF_MS: u64 = 6 * 3_600_000;

/// Arguments of [`Operation::FinishOrder`](crate::Operation::FinishOrder).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishOrder {
    /// Revision at which the order began.
    pub id: Revision,
    /// Key for the next orders. A failed order can have created an account, too.
    pub issuer_key: Option<IssuerKey>,
    /// The new certificate, or an error for the operator.
    pub result: Result<CertificateWithKey, String>,
}

impl State {
    /// Returns the names and the certificate for browsers, if an admin has set them.
    pub fn browser_access(&self) -> Option<&BrowserAccess> {
        self.cluster()?.browser_access.as_deref()
    }
}

impl BrowserAccess {
    /// Returns true unless the backoff after the last order still runs at this wall clock time.
    pub fn may_order(&self, wall_ms: u64) -> bool {
        let Some(order) = &self.order else {
            return true;
        };
        let backoff = exponential(MIN_ORDER_BACKOFF_MS, 2, MAX_ORDER_BACKOFF_MS, order.attempt);
        // The distance in either direction, so that a leader whose clock was years ahead does not block all orders.
        wall_ms.abs_diff(order.began_at) >= backoff
    }
}

/// Replaces or removes the settings. Setting the same ones again ends the backoff.
pub(crate) fn set(txn: &mut Txn<'_>, settings: Option<&BrowserSettings>) -> Applied {
    txn.authorize(Permission::ManageCluster)?;
    let mut cluster = Cluster::clone(&super::find(txn));
    let old = txn.state().browser_access();
    cluster.browser_access = settings.map(|settings| Box::new(with_settings(old, settings)));
    let reason = settings.map_or("removed", |settings| &settings.console_url);
    txn.put_with_reason(EventKind::ClusterBrowserAccessSet, cluster, reason);
    Ok(Outcome::Done)
}

fn with_settings(old: Option<&BrowserAccess>, settings: &BrowserSettings) -> BrowserAccess {
    if let Some(old) = old.filter(|old| old.settings == *settings) {
        return BrowserAccess {
            order: None,
            ..old.clone()
        };
    }
    let certificate = match &settings.source {
        CertificateSource::External => None,
        CertificateSource::Own(certificate) => Some(certificate.clone()),
        // The old certificate serves until an order has succeeded.
        CertificateSource::Trial | CertificateSource::Acme(_) => old.and_then(|old| old.certificate.clone()),
    };
    BrowserAccess {
        settings: settings.clone(),
        certificate,
        is_outdated: true,
        issuer_key: None,
        order: None,
    }
}

/// Begins an order, unless the last one is too recent. Returns the cluster with the order.
pub(crate) fn begin_order(txn: &mut Txn<'_>, wall_ms: u64) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut cluster = Cluster::clone(&super::find(txn));
    let Some(access) = cluster
        .browser_access
        .as_mut()
        .filter(|access| access.may_order(wall_ms))
    else {
        return Ok(Outcome::Stale);
    };
    let last = access.order.take();
    access.order = Some(Order {
        id: txn.revision(),
        began_at: wall_ms,
        attempt: last.as_ref().map_or(1, |last| last.attempt.saturating_add(1)),
        error: last.and_then(|last| last.error),
    });
    Ok(txn.put(EventKind::ClusterCertificateOrdered, cluster).into())
}

/// Records the result of an order.
pub(crate) fn finish_order(txn: &mut Txn<'_>, op: &FinishOrder) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut cluster = Cluster::clone(&super::find(txn));
    let Some(access) = &mut cluster.browser_access else {
        return Ok(Outcome::Stale);
    };
    let Some(order) = access.order.as_mut().filter(|order| order.id == op.id) else {
        return Ok(Outcome::Stale);
    };
    access.issuer_key.clone_from(&op.issuer_key);
    match &op.result {
        Ok(certificate) => {
            access.certificate = Some(certificate.clone());
            access.is_outdated = false;
            access.order = None;
        }
        Err(error) => order.error = Some(error.clone()),
    }
    txn.put_without_event(cluster);
    Ok(Outcome::Done)
}
