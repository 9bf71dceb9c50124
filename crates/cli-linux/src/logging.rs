//! Writes the log of nodes and agents to stderr. `REGENT_LOG` filters it in the syntax of `tracing`, such as
//! `info,regent_raft=debug`.
//!
//! Logging never blocks the process: a separate thread writes the lines. If stderr is blocked, full or closed, new lines are
//! dropped when the queue is full, and counted in `regent_log_lines_dropped_total`. `tracing-appender` is not used, because
//! it writes to stdout when the process ends, which can block.
//!
//! Invariant: the error that ends the process is written in one piece, and no log line follows it.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::display;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use crate::global_options::LogFormat;
use crate::output;
use crate::traces::Traces;
use crate::usage_error::UsageError;

/// Filter without `REGENT_LOG`: libraries log only what an operator must know. `stream_append` logs even a clean stop
/// of openraft as an error; the node reports a failure of openraft itself.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::raft::stream_append=off,hyper=warn";
/// Libraries that log whole messages or entries, with secrets and variables. Only their own names turn that on.
const QUIET_LIBRARIES: &str = "bollard=warn,sled=warn,tungstenite=warn";
/// Maximum number of lines that wait for the writer thread. A busy node at debug level produces them in a few seconds.
pub(crate) const LONG_QUEUE: usize = 16_384;
/// The same for a service that logs little. A queue takes its memory even while it is empty.
pub(crate) const SHORT_QUEUE: usize = 512;
/// Timeout for writing the remaining lines when the process ends.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout if an error follows those lines. Longer, because the operator needs the error even from an overloaded machine.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// Queue of this process, or `None` if logging is not started.
static QUEUE: Mutex<Option<Queue>> = Mutex::new(None);

/// Starts logging, and exporting spans if `traces` is set.
pub(crate) fn start(
    format: LogFormat,
    traces: Option<&Traces>,
    max_queued_lines: usize,
) -> anyhow::Result<()> {
    let filter = crate::settings::from_environment("REGENT_LOG").unwrap_or_else(|| DEFAULT_FILTER.to_owned());
    let filter = EnvFilter::try_new(format!("{QUIET_LIBRARIES},{filter}"))
        .map_err(|e| UsageError(format!("invalid filter in REGENT_LOG={filter:?}: {e}")))?;
    let queue = Queue::new(io::stderr(), max_queued_lines)?;
    *QUEUE.lock() = Some(queue.clone());
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(move || queue.clone())
        .log_internal_errors(false);
    let layer = match format {
        LogFormat::Text => layer.with_ansi(false).boxed(),
        LogFormat::Json => layer.json().flatten_event(true).with_current_span(false).boxed(),
    };
    tracing_subscriber::registry()
        .with(layer.with_filter(filter))
        .with(traces.map(Traces::layer))
        .init();
    Ok(())
}

/// Writes the remaining lines, followed by the error that ends this process. Later lines are dropped.
pub(crate) fn stop(error: Option<&anyhow::Error>) {
    // Locked until the end, so that a second caller cannot end the process while the lines are written.
    let mut started = QUEUE.lock();
    let Some(queue) = started.take() else { return };
    match error {
        Some(error) => queue.close(format!("regent: {error:#}\n"), ERROR_TIMEOUT),
        None => queue.close(String::new(), STOP_TIMEOUT),
    }
}

/// Logs a panic, or prints it on stderr if logging is not started.
pub(crate) fn report_panic(panic: &PanicHookInfo<'_>) {
    if QUEUE.lock().is_none() {
        output::note_lines(&panic.to_string());
        return;
    }
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| display(backtrace));
    tracing::error!(backtrace, "{panic}");
}

/// Queue to the writer thread.
#[derive(Clone)]
struct Queue(SyncSender<Item>);

enum Item {
    Line(Vec<u8>),
    /// Ends the log with this text. The thread notifies `done` after writing it.
    Last {
        text: String,
        done: SyncSender<()>,
    },
}

impl Queue {
    fn new(mut target: impl Write + Send + 'static, max_lines: usize) -> io::Result<Self> {
        let (sender, items) = sync_channel(max_lines);
        let write = move || {
            for item in items {
                match item {
                    // There is no other place to report a failed write.
                    Item::Line(line) => drop(target.write_all(&line)),
                    Item::Last { text, done } => {
                        let _ = target.write_all(text.as_bytes());
                        let _ = done.send(());
                        return;
                    }
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(write)?;
        Ok(Self(sender))
    }

    /// Ends the log with `text`, and waits until it is written or the timeout has passed. A full queue only delays the text.
    fn close(&self, text: String, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let (done, written) = sync_channel(1);
        let mut item = Item::Last { text, done };
        while let Err(TrySendError::Full(rejected)) = self.0.try_send(item) {
            if Instant::now() >= deadline {
                return;
            }
            item = rejected;
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = written.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

impl Write for Queue {
    /// Queues a complete line, or drops it if the queue is full.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.0.try_send(Item::Line(line.to_owned())).is_err() {
            metrics::counter!("regent_log_lines_dropped_total").increment(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Blocks each write until the first channel is closed, then passes the line to the second.
    struct BlockedWriter(mpsc::Receiver<()>, mpsc::Sender<Vec<u8>>);

    impl Write for BlockedWriter {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv();
            let _ = self.1.send(line.to_owned());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Regression: a line of another thread landed within the error, and a full queue dropped the error.
    #[test]
    fn fatal_error_is_whole_and_last() {
        let (release, released) = mpsc::channel();
        let (written, writes) = mpsc::channel();
        let mut queue = Queue::new(BlockedWriter(released, written), LONG_QUEUE).unwrap();
        for _ in 0..2 * LONG_QUEUE {
            queue.write_all(b"early\n").unwrap();
        }
        *QUEUE.lock() = Some(queue.clone());
        drop(release);
        stop(Some(&anyhow::anyhow!("cause").context("stopped")));
        queue.write_all(b"late\n").unwrap();
        drop(queue);
        assert_eq!(writes.iter().last().unwrap(), b"regent: stopped: cause\n");
    }

    #[test]
    fn blocked_stderr_drops_lines_without_delay() {
        let (release, released) = mpsc::channel();
        let (written, lines) = mpsc::channel();
        let mut queue = Queue::new(BlockedWriter(released, written), LONG_QUEUE).unwrap();
        for _ in 0..2 * LONG_QUEUE {
            queue.write_all(b"line\n").unwrap();
        }
        drop(release);
        queue.close(String::new(), Duration::from_mins(1));
        let written = lines.try_iter().count();
        // The thread may have taken one line from the queue before it was full.
        assert!((LONG_QUEUE..=LONG_QUEUE + 1).contains(&written), "{written}");
    }
}
