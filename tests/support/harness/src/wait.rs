//! Waits for conditions. Tests never wait for a fixed time.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Timeout of a condition. It is far above the time that a busy machine needs, so only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Polls until `look` returns a value. Panics with `what` after [`WAIT_TIMEOUT`].
pub async fn eventually<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    eventually_or(what, &|| String::from("nothing more is known"), look).await
}

/// Polls a synchronous condition, as [`eventually`] does.
pub async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    eventually(what, || std::future::ready(look())).await
}

/// Reads a value until it matches. The panic reports the last value.
pub async fn eventually_matches<T: Debug>(
    what: &str,
    read: impl AsyncFn() -> T,
    matches: impl Fn(&T) -> bool,
) -> T {
    let last = Mutex::new(None);
    eventually_or(what, &|| format!("{:?}", last.lock()), async || {
        let value = read().await;
        if matches(&value) {
            return Some(value);
        }
        *last.lock() = Some(value);
        None
    })
    .await
}

/// Like [`eventually`], but the panic also reports the last state that was seen.
pub async fn eventually_or<T>(
    what: &str,
    seen: &dyn Fn() -> String,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {WAIT_TIMEOUT:?} waiting for: {what}: {}",
            seen()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
