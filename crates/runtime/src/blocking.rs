//! Runs blocking work from asynchronous code.

/// Runs blocking work on a thread for that purpose, in the current span.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    // Boxed, so that tokio's code for a task is compiled for each type of result, not for each caller.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(move || span.in_scope(work));
    tokio::task::spawn_blocking(work)
        .await
        .expect("blocking work does not panic and ends before the tokio runtime")
}
