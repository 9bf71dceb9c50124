//! State of the simulation that clients and agents need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::history::History;
use crate::machine::Rate;
use crate::network::{Host, Network};
use crate::trace::Trace;

/// Access to the simulation that all clients share.
#[derive(Clone)]
pub struct ClientContext {
    /// Network, which also has the simulated time.
    pub network: Network,
    /// Trace of the run.
    pub trace: Trace,
    /// Recorded history.
    pub history: Arc<Mutex<History>>,
    /// Number of nodes.
    pub nodes: usize,
    /// Set when clients should stop.
    pub stopping: Arc<AtomicBool>,
}

impl ClientContext {
    /// Returns whether clients should stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Returns the simulated time in milliseconds.
    pub fn now(&self) -> u64 {
        self.network.now()
    }

    /// Locks the recorded history.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

/// Machine on which a client runs.
#[derive(Debug, Clone, Copy)]
pub struct Location {
    /// Address of the machine.
    pub host: Host,
    /// Clock of the machine.
    pub rate: Rate,
}
