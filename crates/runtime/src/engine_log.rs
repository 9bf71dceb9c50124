//! Turns the log of a container engine into a [`LogStream`].
//!
//! Engines split long lines, take the times of the two outputs separately, and silently skip files that were rotated away
//! while a follower was behind. Invariant: each line has one time, times never go back, and [`lost_lines`] marks a gap.
//!
//! A follower detects two faults by opening the log a second time:
//!
//! - After a jump in the times, it reads the oldest line of the engine. If that line is newer than the last line that was
//!   returned, the follower marks a gap and continues there.
//! - After a silence, it reads the newest line of the engine. If that line does not arrive, the follower reopens the log.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Peekable, StreamExt as _};
use regent_types::LogTime;
use regent_types::stream::LogRequest;

use crate::exec::LogStream;

/// Timeout for the oldest line of a log. A file that was just rotated may have none.
const OLDEST_LINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Silence after which a follower checks once that the engine has no newer line.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Lines, or parts of long lines, with their times.
pub type LogParts = BoxStream<'static, io::Result<(LogTime, Bytes)>>;

/// Reads a log that `open` requests from the engine. The engine needs at least `rotation` to fill and rotate a file.
pub async fn read<E: 'static>(
    open: impl Fn(LogRequest) -> BoxFuture<'static, Result<LogParts, E>> + Send + 'static,
    request: &LogRequest,
    rotation: Duration,
) -> Result<LogStream, E> {
    let reader = Reader {
        checked: LogTime::now(),
        parts: open(request.clone()).await?.peekable(),
        open,
        since: request.since,
        rotation: request.follow.then_some(rotation),
        last: None,
        in_line: false,
        repeated_until: None,
    };
    let lines = stream::unfold(reader, |mut reader| async {
        Some((reader.next().await?, reader))
    });
    Ok(lines.boxed())
}

/// Separates the time from the start of a line. Engines omit trailing zeros, and may use the time zone of their machine.
pub fn split_time(line: &Bytes) -> Option<(LogTime, Bytes)> {
    let end = line.iter().position(|byte| *byte == b' ')?;
    let time = std::str::from_utf8(&line[..end]).ok()?.parse().ok()?;
    Some((time, line.slice(end + 1..)))
}

/// Returns the line that marks a gap in a log. Ends an incomplete line first.
pub fn lost_lines(time: LogTime, in_line: bool) -> String {
    let end = if in_line { "\n" } else { "" };
    format!("{end}{time} regent: lines were lost here: the log was rotated before they were read\n")
}

struct Reader<F> {
    open: F,
    parts: Peekable<LogParts>,
    since: Option<LogTime>,
    /// Minimum time to fill and rotate a file. `None` if the log is not followed: the engine then opens all files at once.
    rotation: Option<Duration>,
    /// Time at which the log was last known to have no gap.
    checked: LogTime,
    /// Time of the last part that was returned.
    last: Option<LogTime>,
    /// True if the last part has not ended its line.
    in_line: bool,
    /// Time of the last line that was read before the log was opened again, until a later one arrives.
    repeated_until: Option<LogTime>,
}

impl<F: Fn(LogRequest) -> BoxFuture<'static, Result<LogParts, E>>, E> Reader<F> {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        loop {
            let asked = LogTime::now();
            let part = match tokio::time::timeout(STALL_TIMEOUT, self.parts.next()).await {
                Ok(part) => part,
                Err(_) => match self.resume_if_stalled().await {
                    Some(gap) => return Some(Ok(gap)),
                    None => self.parts.next().await,
                },
            };
            let (time, text) = match part? {
                Ok(part) => part,
                Err(error) => return Some(Err(error)),
            };

            // Engines ignore the fraction of `since`.
            if self.last.is_none() && Some(time) < self.since {
                continue;
            }
            // A reopened log repeats lines that were already returned.
            if Some(time) <= self.repeated_until {
                continue;
            }
            self.repeated_until = None;

            // A gap looks like a pause of the program, after which the next line was already waiting.
            if let Some(last) = self.last
                && let Some(rotation) = self.rotation
                && (self.checked..asked).contains(&time)
                && time.unix_ns() - last.unix_ns() >= rotation.as_nanos().cast_signed()
                && self.restart_if_behind(last).await
            {
                return Some(Ok(self.mark_gap(last)));
            }

            // The two outputs get their times separately, so a time can be earlier than the last.
            let time = self.last.map_or(time, |last| last.max(time));
            self.last = Some(time);
            let continues_line = self.in_line;
            self.in_line = !text.ends_with(b"\n");
            if continues_line {
                return Some(Ok(text));
            }
            return Some(Ok([time.as_str().as_bytes(), b" ", &text].concat().into()));
        }
    }

    /// Opens the log again if the engine withholds lines, as Docker 20.10 can after a rotation. Returns the mark of a gap.
    async fn resume_if_stalled(&mut self) -> Option<Bytes> {
        // Only a followed log that has returned a line is resumed.
        let (Some(_), Some(last)) = (self.rotation, self.last) else {
            return None;
        };

        let newest_line = LogRequest {
            tail: Some(1),
            ..LogRequest::default()
        };
        let mut tail = (self.open)(newest_line).await.ok()?;
        let Ok(Some(Ok((newest, _)))) = tokio::time::timeout(OLDEST_LINE_TIMEOUT, tail.next()).await else {
            return None;
        };
        if newest <= last {
            return None;
        }

        // The engine has a newer line, which may still be on its way.
        let has_arrived = tokio::time::timeout(STALL_TIMEOUT, Pin::new(&mut self.parts).peek())
            .await
            .is_ok();
        if has_arrived {
            return None;
        }

        if self.restart_if_behind(last).await {
            return Some(self.mark_gap(last));
        }
        let rest = LogRequest {
            follow: true,
            since: Some(last),
            ..LogRequest::default()
        };
        self.parts = (self.open)(rest).await.ok()?.peekable();
        self.repeated_until = Some(last);
        // The remaining parts of an incomplete line have the time `last`, so they will be skipped as repeated.
        if self.in_line {
            return Some(self.mark_gap(last));
        }
        None
    }

    /// Ends the current line, and returns the mark of a gap.
    fn mark_gap(&mut self, time: LogTime) -> Bytes {
        let mark = lost_lines(time, self.in_line);
        self.in_line = false;
        mark.into()
    }

    /// Continues with the oldest line of the engine if that is later than `last`. Returns whether it is.
    async fn restart_if_behind(&mut self, last: LogTime) -> bool {
        let whole = LogRequest {
            follow: true,
            ..LogRequest::default()
        };
        self.checked = LogTime::now();
        // A removed container has no other lines than those that are still arriving.
        let Ok(mut parts) = (self.open)(whole).await else {
            return false;
        };
        let Ok(Some(Ok((oldest, text)))) = tokio::time::timeout(OLDEST_LINE_TIMEOUT, parts.next()).await
        else {
            return false;
        };
        let is_behind = oldest > last;
        if is_behind {
            self.parts = stream::iter([Ok((oldest, text))]).chain(parts).boxed().peekable();
        }
        is_behind
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn at(ms: i128) -> LogTime {
        LogTime::from_unix_ns(ms * 1_000_000)
    }

    fn parts(parts: &[(i128, &'static str)]) -> LogParts {
        let parts = parts.iter().map(|&(ms, text)| Ok((at(ms), Bytes::from(text))));
        stream::iter(parts.collect::<Vec<_>>()).boxed()
    }

    /// Returns the text of a followed log, whose engine now has only the parts `kept`.
    async fn text(sent: &[(i128, &'static str)], kept: &[(i128, &'static str)]) -> String {
        let mut reader = Reader {
            open: |_| std::future::ready(Ok::<_, ()>(parts(kept))).boxed(),
            parts: parts(sent).peekable(),
            since: Some(at(2)),
            rotation: Some(Duration::from_millis(10)),
            checked: at(0),
            last: None,
            in_line: false,
            repeated_until: None,
        };
        let mut text = Vec::new();
        while let Some(bytes) = reader.next().await {
            text.extend(bytes.unwrap());
        }
        String::from_utf8(text).unwrap()
    }

    #[tokio::test]
    async fn each_line_has_one_time_that_never_goes_back() {
        let sent = [(1, "old\n"), (3, "lo"), (3, "ng\n"), (1, "error\n"), (50, "end")];
        let expected = format!("{0} long\n{0} error\n{1} end", at(3), at(50));
        assert_eq!(text(&sent, &sent).await, expected);
    }

    #[tokio::test]
    async fn skipped_file_is_marked() {
        let log = text(&[(2, "a"), (90, "d\n")], &[(60, "c\n"), (90, "d\n")]).await;
        let gap = lost_lines(at(2), true);
        assert_eq!(log, format!("{} a{gap}{} c\n{} d\n", at(2), at(60), at(90)));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn stalled_follower_continues() {
        let all = [(1, "a\n"), (2, "b\n"), (3, "c\n")];
        let open = move |request: LogRequest| {
            let parts = match (request.tail, request.since) {
                (Some(_), _) => parts(&all[2..]),
                (None, Some(_)) => parts(&all),
                (None, None) => parts(&all[..1]).chain(stream::pending()).boxed(),
            };
            std::future::ready(Ok::<_, ()>(parts)).boxed()
        };
        let request = LogRequest {
            follow: true,
            ..LogRequest::default()
        };
        let lines = read(open, &request, Duration::MAX)
            .await
            .unwrap()
            .map(Result::unwrap)
            .collect::<Vec<_>>();
        let lines = tokio::time::timeout(Duration::from_mins(1), lines).await.unwrap();
        assert_eq!(lines, all.map(|(ms, text)| format!("{} {text}", at(ms))));
    }

    #[test]
    fn times_of_lines_have_one_format() {
        let (time, text) = split_time(&"2026-01-31T09:15:00.5+01:00 a b\n".into()).unwrap();
        assert_eq!(
            (time.as_str(), &*text),
            ("2026-01-31T08:15:00.500000000Z", &b"a b\n"[..])
        );
        assert_eq!(split_time(&"rpc error: no such container".into()), None);
    }
}
