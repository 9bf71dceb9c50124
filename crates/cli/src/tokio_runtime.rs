//! The tokio runtimes of commands.

use tokio::runtime::{Builder, Runtime};

/// Returns a runtime with a single thread, for commands that mostly wait.
pub fn single_threaded() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Returns a runtime with a thread per CPU, for nodes and agents.
pub fn multi_threaded() -> std::io::Result<Runtime> {
    Builder::new_multi_thread().enable_all().build()
}
