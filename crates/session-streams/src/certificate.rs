//! Gets the certificate for browsers while this node leads: from an ACME service, or from the CA of a trial.

pub mod acme;

use std::time::Duration;

use regent_node::api::Api;
use regent_node::browser_access::{BrowserNames, needs_order};
use regent_node::cluster::wall_now;
use regent_state::Operation;
use regent_state::operation::FinishOrder;
use regent_state::record::{BrowserAccess, BrowserSettings, CertificateSource, Cluster, IssuerKey};
use regent_tls::{Authority, BrowserCertificate};
use regent_types::keys::CertificateWithKey;
use tokio::time::sleep;

/// Interval at which a node checks whether an order is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Length of an error in the log, in characters. It contains text of the ACME service or of the hook.
const MAX_ERROR_CHARS: usize = 600;
/// Attempts to record a result. They outlast an election; later, the next order replaces the lost one.
const MAX_RECORD_ATTEMPTS: usize = 6;

/// Runs until it is dropped.
pub async fn run(api: &Api) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(BrowserAccess {
            settings,
            mut issuer_key,
            order: Some(order),
            ..
        }) = begin_if_due(api).await
        else {
            continue;
        };
        let result = obtain(api, &settings, &mut issuer_key).await;
        match &result {
            Ok(_) => tracing::info!("got a new certificate for browsers"),
            Err(error) => tracing::warn!(
                error,
                attempt = order.attempt,
                "failed to get a certificate for browsers; retrying later"
            ),
        }
        let finish = Operation::FinishOrder(FinishOrder {
            id: order.id,
            issuer_key,
            result: result.map_err(|error| format!("node {}: {error:.MAX_ERROR_CHARS$}", api.id())),
        });
        for _ in 0..MAX_RECORD_ATTEMPTS {
            if api.propose_own(finish.clone()).await.is_ok() {
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns the settings with the new order.
async fn begin_if_due(api: &Api) -> Option<BrowserAccess> {
    let wall_ms = wall_now().0;
    let is_due = |access: &BrowserAccess| access.may_order(wall_ms) && needs_order(access);
    let leads = api.node().leadership().borrow().own.is_some();
    // Check again with the quorum, because a new leader may not have applied the last certificate yet.
    if !leads
        || !is_due(api.node().view().state.browser_access()?)
        || !is_due(api.read().await.ok()?.state.browser_access()?)
    {
        return None;
    }
    let outcome = api
        .propose_own(Operation::BeginOrder { wall_ms })
        .await
        .ok()?
        .applied
        .ok()?;
    outcome.record::<Cluster>()?.browser_access.as_deref().cloned()
}

/// Returns a checked certificate. Creates the `issuer_key` if there is none.
async fn obtain(
    api: &Api,
    settings: &BrowserSettings,
    issuer_key: &mut Option<IssuerKey>,
) -> Result<CertificateWithKey, String> {
    let names = BrowserNames::of(settings)?.in_certificate();
    let certificate = match &settings.source {
        CertificateSource::Trial => sign_for_trial(&names, issuer_key).map_err(|error| error.to_string())?,
        CertificateSource::Acme(service) => {
            let hook = acme::DnsHook::of(api.options())?;
            acme::order(service, &hook, &names, issuer_key).await?
        }
        CertificateSource::External | CertificateSource::Own(_) => {
            return Err("the settings have changed".to_owned());
        }
    };
    // A success has no backoff, so a certificate that is due at once would cause a flood of orders.
    if BrowserCertificate::parse(&certificate)
        .map_err(|error| error.to_string())?
        .is_due_for_renewal()
    {
        return Err(
            "half of the lifetime of the new certificate is already over; check the clock".to_owned(),
        );
    }
    Ok(certificate)
}

fn sign_for_trial(
    names: &[String],
    issuer_key: &mut Option<IssuerKey>,
) -> Result<CertificateWithKey, regent_tls::Error> {
    let ca = if let Some(IssuerKey::TrialCa(ca)) = issuer_key {
        ca.clone()
    } else {
        let domains: Vec<_> = names
            .iter()
            .map(|name| name.trim_start_matches("*.").to_owned())
            .collect();
        Authority::create_for_domains(&domains)?
    };
    let certificate = Authority::open(&ca)?.issue_for_browsers(names)?;
    *issuer_key = Some(IssuerKey::TrialCa(ca));
    Ok(certificate)
}
