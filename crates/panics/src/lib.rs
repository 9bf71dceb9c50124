//! Ends the process on a panic, except where a panic is contained.
//!
//! The tasks of a node or an agent depend on each other. If one task panicked and the process kept running,
//! it would look healthy but not do its work: it could send heartbeats but no longer write. A restart is
//! cheap, because all state is in the log. So a panic ends the process, and the supervisor restarts it.
//!
//! Requests are an exception: a client retries a failed request at the next node, so a request that causes a
//! panic would end one node after another. [`contain`] runs such work. So are the rules of the
//! state, which each leader would run again. [`last_contained`] lets the status show such a panic.

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::task::Poll;
use std::time::Instant;

/// Exit code after a panic, the same as for a panic in `main`.
pub const EXIT_CODE: i32 = 101;

thread_local! {
    /// True while this thread runs contained work.
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

static LAST_CONTAINED: Mutex<Option<ContainedPanic>> = Mutex::new(None);

/// A panic that has not ended the process. Has no message, because that may contain secrets.
#[derive(Debug, Clone)]
pub struct ContainedPanic {
    /// Time of the panic.
    pub at: Instant,
    /// File, line and column in the source.
    pub location: String,
}

/// Returns the last panic that the hook of [`exit_on_panic`] has seen in contained work.
pub fn last_contained() -> Option<ContainedPanic> {
    LAST_CONTAINED
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

/// Message of a contained panic. The panic hook has already reported the panic with its location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Panicked(pub String);

/// Runs a function and returns its panic as an error.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let outer = CONTAINED.replace(true);
    let caught = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(outer);
    caught.map_err(|payload| Panicked(message(&*payload)))
}

/// Runs a future and returns its panic as an error. Does not contain panics of tasks that the future spawns.
pub async fn contain<F: Future>(future: F) -> Result<F::Output, Panicked> {
    let mut future = pin!(future);
    poll_fn(|context| match catch(|| future.as_mut().poll(context)) {
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Ok(Poll::Pending) => Poll::Pending,
        Err(panicked) => Poll::Ready(Err(panicked)),
    })
    .await
}

/// Installs a panic hook that reports every panic and ends the process unless the panic is contained. Calls
/// `before_exit` before the process ends, to flush buffered output.
pub fn exit_on_panic(
    report: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static,
    before_exit: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static,
) {
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if !CONTAINED.get() {
            before_exit(panic);
            std::process::exit(EXIT_CODE);
        }
        *LAST_CONTAINED.lock().unwrap_or_else(PoisonError::into_inner) = Some(ContainedPanic {
            at: Instant::now(),
            location: panic.location().map_or_default(ToString::to_string),
        });
    }));
}

fn message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
        .to_owned()
}
