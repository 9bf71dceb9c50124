//! Checks what no other task of this node watches: panics, certificates, file descriptors and identity providers.

use std::time::Duration;

use regent_node::problems::ProblemCode;
use regent_session_streams::certificate::acme::DnsHook;
use regent_sign_in::Providers;
use regent_state::record::CertificateSource;
use regent_tls::Credentials;
use regent_types::Time;
use rustix::process::{Resource, getrlimit};

use super::Monitor;

/// Part of the file descriptors, in percent, from which their number is a problem.
const MAX_OPEN_PERCENT: u64 = 80;
/// Time for which a panic is a problem. A rule that keeps failing renews it.
const PANIC_RETENTION: Duration = Duration::from_hours(1);
/// Interval of the check of providers. It sends requests only if the cached keys are due for a refresh.
const PROVIDER_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn check(monitor: &Monitor) {
    let problems = &monitor.node_problems;
    if let Some(tls) = &monitor.api.options().tls {
        problems.set(ProblemCode::CertificateExpiring, expiring_certificate(tls));
        problems.set(ProblemCode::CertificateUnusable, unusable_certificate(tls));
    }
    problems.set(ProblemCode::DnsHookMissing, missing_dns_hook(monitor));
    problems.set(ProblemCode::NodePanicked, recent_panic());
    // A simulated node must not depend on its process.
    if monitor.api.options().memory.is_none() {
        problems.set(ProblemCode::OpenFilesLow, lack_of_descriptors());
        problems.set(
            ProblemCode::SnapshotLacksRoom,
            monitor.node().lack_of_snapshot_room(),
        );
    }
}

fn recent_panic() -> Option<String> {
    let panic = regent_panics::last_contained().filter(|panic| panic.at.elapsed() < PANIC_RETENTION)?;
    Some(format!(
        "a request or timer has failed with a panic at {}; the node keeps serving",
        panic.location
    ))
}

fn expiring_certificate(tls: &Credentials) -> Option<String> {
    let (file, seconds) = tls.expiring()?;
    let end = Time(seconds.max(0).cast_unsigned() * 1_000);
    Some(format!(
        "the certificate {} is valid only until {end}",
        file.display()
    ))
}

fn unusable_certificate(tls: &Credentials) -> Option<String> {
    let error = tls.reload_error()?;
    Some(format!(
        "it still uses its old certificates, and would not start again: {error}"
    ))
}

fn missing_dns_hook(monitor: &Monitor) -> Option<String> {
    match monitor.node().view().state.browser_access()?.settings.source {
        CertificateSource::Acme(_) => DnsHook::of(monitor.api.options()).err(),
        CertificateSource::External | CertificateSource::Own(_) | CertificateSource::Trial => None,
    }
}

fn lack_of_descriptors() -> Option<String> {
    const DESCRIPTORS: &str = "/proc/self/fd";
    let limit = getrlimit(Resource::Nofile).current?;
    // Since Linux 6.2, the size of the folder is their number.
    let open = match std::fs::metadata(DESCRIPTORS).ok()?.len() {
        0 => std::fs::read_dir(DESCRIPTORS).map_or(limit, |entries| entries.count() as u64),
        open => open,
    };
    (open * 100 > limit.saturating_mul(MAX_OPEN_PERCENT))
        .then(|| format!("it has {open} of at most {limit} open files"))
}

/// Runs until it is dropped.
pub(super) async fn check_providers(monitor: &Monitor, providers: &Providers) {
    loop {
        tokio::time::sleep(PROVIDER_INTERVAL).await;
        let view = monitor.node().view();
        let mut errors = Vec::new();
        for record in view.state.providers().values() {
            if let Ok(provider) = providers.get(&view.state, record)
                && let Some(error) = provider.check().await
            {
                errors.push(format!(
                    "it cannot reach identity provider {}: {error}",
                    record.name
                ));
            }
        }
        monitor.node_problems.set(
            ProblemCode::ProviderUnreachable,
            (!errors.is_empty()).then(|| errors.join("; ")),
        );
    }
}
