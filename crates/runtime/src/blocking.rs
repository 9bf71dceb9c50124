//! Runs blocking work from asynchronous code.

/// Runs blocking work on a thread for that purpose, in the current span.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
        .await
        .expect("blocking work does not panic and ends before the tokio runtime")
}
