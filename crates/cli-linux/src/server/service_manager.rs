//! Reports the state of a node to the service manager that started it, such as systemd with `Type=notify`.
//!
//! A start ends when the node serves, so that an upgrade can go on with the next node. A boot must end without that, because the
//! other machines may be down. Does nothing if there is no service manager.

use std::time::Duration;

use regent_server::Server;
use sd_notify::NotifyState;

/// Variable that the shipped unit sets to `yes` while the machine boots.
const BOOT_VARIABLE: &str = "MACHINE_IS_BOOTING";
/// Time for which a boot waits for the node. Covers a start beside nodes that run.
const BOOT_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Lets a boot continue after [`BOOT_TIMEOUT`], whatever the node waits for.
pub(super) fn limit_the_wait_of_a_boot() {
    notify(&[NotifyState::Status("starting")]);
    if std::env::var_os(BOOT_VARIABLE).is_some_and(|value| value == "yes") {
        tokio::spawn(async {
            tokio::time::sleep(BOOT_TIMEOUT).await;
            notify_ready();
        });
    }
}

/// Reports that dependent units can start.
pub(super) fn notify_ready() {
    notify(&[NotifyState::Ready]);
}

/// Keeps the status of the unit current.
pub(super) async fn show_status(server: &Server) -> ! {
    let mut shown = String::new();
    loop {
        let status = match server.check_readiness() {
            Ok(()) => "serving".to_owned(),
            // A line break would begin another message.
            Err(reasons) => format!("waiting: {}", reasons.join("; ").replace('\n', " ")),
        };
        if status != shown {
            notify(&[NotifyState::Status(&status)]);
            shown = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

/// Reports that the node is shutting down.
pub(super) fn notify_stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify the service manager; continuing");
    }
}
