//! Lets a handler turn off the timeout for writes on its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Lifts the [`WRITE_TIMEOUT`] of a connection. Every request has one as an extension.
///
/// Browsers pause downloads and suspend tabs, and programs in sessions may read late. These connections have limits per
/// user, and TCP detects unreachable hosts.
#[derive(Clone, Default)]
pub struct SlowReader {
    pub is_allowed: Arc<AtomicBool>,
}

impl SlowReader {
    /// Lets the client stop reading for any time.
    pub fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }
}
