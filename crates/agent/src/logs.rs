//! Logs of this agent's sessions, from the runtime or saved before it removed them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use regent_runtime::exec::LogStream;
use regent_runtime::saved_logs::{MAX_SAVED_BYTES, MAX_SAVED_LINES, SavedLogs, end_line, last_lines};
use regent_runtime::{Exit, Observed, ObservedState, Runtime, RuntimeError, StartId};

/// Timeout for opening the log of a session that is being stopped.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after the end of a session for its log to end.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// Key of [`Observed::metadata`] for the last output of a failed session.
pub(crate) const LAST_OUTPUT: &str = "lastOutput";
/// Lines of the last output.
const LAST_OUTPUT_LINES: u64 = 20;
/// Maximum size of the last output.
const LAST_OUTPUT_BYTES: usize = 4 << 10;
/// Timeout for reading the last output. The exit is reported without it then.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of failed sessions for which the output is read before the first connection. There are more only after a
/// failure of the machine.
const MAX_LISTED_OUTPUTS: usize = 64;

/// Logs of an agent's sessions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SessionLogs {
    runtime: Arc<dyn Runtime>,
    saved: SavedLogs,
}

impl SessionLogs {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, saved: SavedLogs) -> Self {
        Self { runtime, saved }
    }

    /// Opens the log of a session.
    pub(crate) async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let not_found = || RuntimeError::NotFound {
            session: session.clone(),
        };
        if request.previous {
            let previous = self
                .saved
                .previous(session, start_id)
                .await
                .ok_or_else(not_found)?;
            let log = self.saved.read(session, previous, request).await;
            return Ok(whole(log.ok_or_else(not_found)?));
        }
        // Contains the part from before a hibernation that removed the log.
        let saved = self.saved.read(session, start_id, request).await;
        match (self.runtime.logs(session, start_id, request).await, saved) {
            (Ok(log), Some(mut saved)) if request.tail.is_none() => {
                end_line(&mut saved);
                Ok(whole(saved).chain(log).boxed())
            }
            (Ok(log), _) => Ok(log),
            (Err(_), Some(saved)) => Ok(whole(saved)),
            // The runtime may have saved and removed the log since the first look.
            (Err(error), None) => self
                .saved
                .read(session, start_id, request)
                .await
                .map(whole)
                .ok_or(error),
        }
    }

    /// Saves the log of a session that an action removes, including what the session prints until its end. That is the
    /// log of this start, or of an earlier one that the runtime still has under the name.
    pub(crate) async fn save_during<T>(
        &self,
        session: &SessionName,
        mut start_id: StartId,
        action: impl Future<Output = T>,
    ) -> T {
        let request = LogRequest {
            follow: true,
            tail: Some(MAX_SAVED_LINES),
            ..LogRequest::default()
        };
        let mut opened = timeout(OPEN_TIMEOUT, self.runtime.logs(session, start_id, &request)).await;
        if let Ok(Err(RuntimeError::StartNotFound { have, .. })) = opened {
            start_id = have;
            opened = timeout(OPEN_TIMEOUT, self.runtime.logs(session, have, &request)).await;
        }
        let Ok(Ok(mut log)) = opened else {
            return action.await;
        };
        let collected = Arc::new(Mutex::new(Vec::new()));
        let collecting = collected.clone();
        let mut collector = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(Ok(bytes)) = log.next().await {
                let mut collected = collecting.lock();
                collected.extend_from_slice(&bytes);
                if collected.len() > 2 * MAX_SAVED_BYTES {
                    *collected = last_lines(&collected, MAX_SAVED_BYTES);
                }
            }
        }));
        let result = action.await;
        // The log of a session that was not removed does not end.
        let _ = timeout(END_TIMEOUT, &mut collector).await;
        let log = std::mem::take(&mut *collected.lock());
        self.saved.save(session, start_id, log).await;
        result
    }

    /// Returns the last lines of a session's output, without their times.
    pub(crate) async fn last_output(&self, session: &SessionName, start_id: StartId) -> Option<String> {
        let request = LogRequest {
            tail: Some(LAST_OUTPUT_LINES),
            ..LogRequest::default()
        };
        let read = async {
            let mut log = self.open(session, start_id, &request).await.ok()?;
            let mut text = Vec::new();
            while let Some(Ok(bytes)) = log.next().await {
                text.extend_from_slice(&bytes);
            }
            let lines = text.split_inclusive(|byte| *byte == b'\n');
            let lines = lines.map(|line| line.get(LogTime::LENGTH + 1..).unwrap_or_default());
            let text: Vec<u8> = lines.flatten().copied().collect();
            let start = text.len().saturating_sub(LAST_OUTPUT_BYTES);
            Some(String::from_utf8_lossy(&text[start..]).trim_end().to_owned())
        };
        let output = timeout(LAST_OUTPUT_TIMEOUT, read).await.ok().flatten();
        output.filter(|output| !output.is_empty())
    }

    /// Adds the last output to the metadata of failed sessions.
    pub(crate) async fn add_last_outputs(&self, sessions: &mut [Observed]) {
        let failed = sessions.iter_mut().filter(|session| is_failure(session.state));
        futures::future::join_all(failed.take(MAX_LISTED_OUTPUTS).map(async |session| {
            if let Some(output) = self.last_output(&session.session, session.start_id).await {
                session.metadata.insert(LAST_OUTPUT.to_owned(), output);
            }
        }))
        .await;
    }
}

fn is_failure(state: ObservedState) -> bool {
    matches!(state, ObservedState::Exited(exit) if !matches!(exit, Exit::Code(0) | Exit::Unknown))
}

fn whole(log: Vec<u8>) -> LogStream {
    stream::once(std::future::ready(Ok(Bytes::from(log)))).boxed()
}
