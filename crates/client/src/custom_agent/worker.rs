//! The state of a process that outlives its terms: the running handler, and the memory of the last run.
//!
//! Invariant: a term begins without a running handler.

use super::handler::{HandlerEvent, RunningHandler};
use super::runs::Runs;

#[derive(Default)]
pub(super) struct Worker {
    pub(super) runs: Runs,
    pub(super) handler: Option<RunningHandler>,
}

impl Worker {
    /// Waits between two terms until the handler has returned, and remembers its outcome.
    pub(super) async fn wait_for_handler(&mut self) {
        let Some(handler) = &mut self.handler else { return };
        tracing::info!("the term has ended; waiting for the running handler");
        loop {
            if let HandlerEvent::Returned(_, returned) = handler.next_event().await {
                self.handler = None;
                self.runs.finish(returned);
                return;
            }
        }
    }

    /// Waits for an event of the running handler, and forever if there is none. Cancel safe.
    pub(super) async fn next_event(&mut self) -> HandlerEvent {
        match &mut self.handler {
            Some(handler) => handler.next_event().await,
            None => std::future::pending().await,
        }
    }
}
