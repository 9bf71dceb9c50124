//! The signals that ask a process to shut down: SIGTERM and SIGINT.

use std::future::poll_fn;

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::os::{Signal, signal};

/// Receives SIGTERM and SIGINT.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    /// Installs the handlers. From now on these signals no longer kill the process.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SIGTERM)?,
            interrupt: signal(SIGINT)?,
        })
    }

    /// Waits for one of the signals.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = poll_fn(|cx| self.terminate.poll_recv(cx)) => {}
            _ = poll_fn(|cx| self.interrupt.poll_recv(cx)) => {}
        }
    }
}
