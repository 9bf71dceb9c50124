//! Reports the state of a node to the service manager that started it, such as systemd with `Type=notify`.
//!
//! Does nothing if there is no service manager.

use sd_notify::NotifyState;

/// Reports that the node serves requests, so that dependent units can start.
pub(crate) fn notify_ready() {
    notify(&[NotifyState::Ready, NotifyState::Status("serving")]);
}

/// Reports that the node is shutting down.
pub(crate) fn notify_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify the service manager; continuing");
    }
}
