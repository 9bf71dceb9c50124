//! Reads the logs of sessions from the engine.

use std::io;
use std::time::Duration;

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use regent_runtime::engine_log::{self, LogParts, split_time};
use regent_runtime::exec::LogStream;
use regent_runtime::{RuntimeError, StartId};
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};

use crate::backend::Backend;
use crate::error::message;

/// The engine needs longer than this to fill a file of the log.
const MIN_ROTATION_INTERVAL: Duration = Duration::from_millis(5);
/// Size of the parts into which the engine splits a long line.
const PART_BYTES: usize = 16 << 10;

impl Backend {
    /// Reads the log of a session's container.
    pub(crate) async fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let container = self.container(session, start_id).await?;
        let docker = self.docker.clone();
        let open = move |request| std::future::ready(Ok(parts(&docker, &container.id, &request))).boxed();
        engine_log::read(open, request, MIN_ROTATION_INTERVAL).await
    }
}

fn parts(docker: &Docker, container: &str, request: &LogRequest) -> LogParts {
    let tail = request.tail.map_or("all".to_owned(), |tail| tail.to_string());
    let seconds = request.since.map_or(0, |since| since.unix_seconds().max(0));
    let options = LogsOptionsBuilder::new()
        .follow(request.follow)
        .stdout(true)
        .stderr(true)
        .timestamps(true)
        .since(i32::try_from(seconds).unwrap_or(i32::MAX))
        .tail(&tail)
        .build();
    let followed_since = request.follow.then(LogTime::now);
    let mut last_of_stdout = LastLine::default();
    let mut last_of_stderr = LastLine::default();
    let parts = docker.logs(container, Some(options)).map(move |output| {
        let part = output.map_err(|error| io::Error::other(message(&error)))?;
        let last = match part {
            LogOutput::StdErr { .. } => &mut last_of_stderr,
            _ => &mut last_of_stdout,
        };
        let (time, text) = split_time(&part.into_bytes())
            .ok_or_else(|| io::Error::other("the engine sent a line without a time"))?;
        let is_repeated = followed_since.is_some_and(|since| time >= since && last.is_repeated(time, &text));
        Ok((!is_repeated).then_some((time, text)))
    });
    restore_line_ends(parts.filter_map(|part| std::future::ready(part.transpose()))).boxed()
}

/// Latest line of one output. After a rotation, Docker 20.10 sends the first lines of the new file twice.
#[derive(Default)]
struct LastLine {
    time: Option<LogTime>,
    first_part: Bytes,
    parts: usize,
    is_complete: bool,
    /// Number of its parts that the engine is about to send again.
    repeating: usize,
}

impl LastLine {
    /// Returns whether the engine has sent this part before, and records it otherwise.
    fn is_repeated(&mut self, time: LogTime, text: &Bytes) -> bool {
        // Times also go back if the clock is corrected. The last line is then in the future.
        if Some(time) < self.time && self.time <= Some(LogTime::now()) {
            self.repeating = self.parts;
            return true;
        }
        if Some(time) != self.time {
            *self = Self {
                time: Some(time),
                first_part: text.clone(),
                ..Self::default()
            };
        } else if self.repeating == 0 && self.is_complete && *text == self.first_part {
            self.repeating = self.parts;
        }
        if self.repeating > 0 {
            self.repeating -= 1;
            return true;
        }
        self.parts += 1;
        self.is_complete = text.len() < PART_BYTES;
        false
    }
}

/// Part of a line that came without a line break, with its time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IncompletePart {
    /// Has at least [`PART_BYTES`], so the line goes on.
    Full(LogTime),
    /// Ends its line if any other part follows.
    Short(LogTime),
}

/// Adds the line break that the driver `local` omits after the last part of a long line. That part is shorter than the others,
/// and differs from an incomplete line at the exit only by the part before or after it.
fn restore_line_ends(
    parts: impl Stream<Item = io::Result<(LogTime, Bytes)>>,
) -> impl Stream<Item = io::Result<(LogTime, Bytes)>> {
    let mut incomplete = None;
    parts.flat_map(move |part| {
        let end = |time| Ok((time, Bytes::from("\n")));
        let Ok((time, text)) = part else {
            return stream::iter(vec![part]);
        };
        let previous = incomplete.take();
        let mut parts = Vec::new();
        if let Some(IncompletePart::Short(time)) = previous {
            parts.push(end(time));
        }
        let is_complete = text.ends_with(b"\n");
        let is_full = text.len() >= PART_BYTES;
        parts.push(Ok((time, text)));
        if is_complete {
            return stream::iter(parts);
        }
        if is_full {
            incomplete = Some(IncompletePart::Full(time));
        } else if previous == Some(IncompletePart::Full(time)) {
            parts.push(end(time));
        } else {
            incomplete = Some(IncompletePart::Short(time));
        }
        stream::iter(parts)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_recognised() {
        let full = "x".repeat(PART_BYTES);
        let future = LogTime::now().unix_ns() * 2;
        let mut last = LastLine::default();
        for (n, (ns, text, is_repeated)) in [
            (1, "a\n", false),
            (1, "a\n", true),
            (2, &full, false),
            (2, &full, false),
            (1, "a\n", true),
            (2, &full, true),
            (2, &full, true),
            (2, "end", false),
            (future, "b\n", false),
            (3, "after a correction of the clock\n", false),
        ]
        .into_iter()
        .enumerate()
        {
            let (time, text) = (LogTime::from_unix_ns(ns), Bytes::from(text.to_owned()));
            assert_eq!(last.is_repeated(time, &text), is_repeated, "part {n}");
        }
    }

    #[tokio::test]
    async fn long_lines_end_and_an_incomplete_one_does_not() {
        let full = "x".repeat(PART_BYTES);
        let parts = [(1, "end"), (2, &full), (2, ""), (3, &full), (3, "a\n"), (4, "b")];
        let parts = parts.map(|(ns, text)| Ok((LogTime::from_unix_ns(ns), Bytes::from(text.to_owned()))));
        let text = restore_line_ends(stream::iter(parts)).map(|part| part.unwrap().1.to_vec());
        assert!(text.concat().await == format!("end\n{full}\n{full}a\nb").as_bytes());
    }
}
