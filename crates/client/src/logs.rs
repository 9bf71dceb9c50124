//! Logs of sessions.
//!
//! A followed log survives the loss of a node or agent, and the hibernation of the session. After each reconnect, it continues
//! with the time of the last line, and skips the bytes of that time that were returned before. If that line no
//! longer exists, it warns of a gap.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use regent_dial::Backoff;
use regent_types::duration::HumanDuration;
use regent_types::{Code, LogTime, SessionName};

use crate::request::ApiRequest;
use crate::{Client, Error};

/// Maximum delay before the first reconnect. Doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay before later reconnects.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Length of the time and the space at the start of each line.
const PREFIX_BYTES: usize = LogTime::LENGTH + 1;

/// Part of a log. The default is the complete log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Continue with new lines until the session ends.
    pub follow: bool,
    /// Only this many lines before the end of the log.
    pub tail: Option<u64>,
    /// Only lines of this time or later: an RFC 3339 time, or a duration before now, such as `5m`.
    pub since: Option<String>,
    /// Log of the previous start of the session.
    pub previous: bool,
    /// Begin each line with its time.
    pub timestamps: bool,
}

impl LogOptions {
    /// Returns the `since` that continues a log of which no line has arrived during the time `elapsed`.
    fn since_after(&self, elapsed: Duration) -> Option<String> {
        let since = if self.tail == Some(0) {
            "0s"
        } else {
            self.since.as_ref()?
        };
        let elapsed = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        Some(match since.parse() {
            Ok(HumanDuration(ms)) => HumanDuration(ms.saturating_add(elapsed)).to_string(),
            Err(_) => since.to_owned(),
        })
    }
}

impl Client {
    /// Reads the log of a session. Returns pieces of any size.
    pub fn session_logs(
        &self,
        session: &SessionName,
        options: LogOptions,
    ) -> BoxStream<'static, Result<Bytes, Error>> {
        let reader = LogReader {
            client: self.clone(),
            session: session.clone(),
            position: Position::new(options.timestamps),
            options,
            connection: None,
            is_last_connection: false,
            opened: None,
            generation: 0,
            completed: None,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
        };
        stream::unfold(Some(reader), |reader| async {
            let mut reader = reader?;
            match reader.next().await {
                Ok(Some(bytes)) => Some((Ok(bytes), Some(reader))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
        .boxed()
    }
}

struct LogReader {
    client: Client,
    session: SessionName,
    options: LogOptions,
    position: Position,
    connection: Option<BoxStream<'static, Result<Bytes, Error>>>,
    /// True if the session had ended before this connection was opened, so that the log is complete at its end.
    is_last_connection: bool,
    /// Time at which the first connection was requested, once it has opened.
    opened: Option<Instant>,
    /// Generation of the session before this connection was opened.
    generation: u64,
    /// Generation whose log was read to its end, unless lines have arrived since.
    completed: Option<u64>,
    backoff: Backoff,
}

impl LogReader {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            let Some(connection) = &mut self.connection else {
                match self.connect().await {
                    Ok(connection) => self.connection = Some(connection),
                    Err(error) if self.options.follow && self.may_continue(&error) => {
                        tracing::debug!(%error, "failed to open the log; retrying");
                        tokio::time::sleep(self.backoff.next_delay()).await;
                    }
                    Err(error) => return Err(error),
                }
                continue;
            };
            match connection.next().await {
                Some(Ok(bytes)) => {
                    self.backoff.reset();
                    let text = self.position.feed(&bytes);
                    if std::mem::take(&mut self.position.has_jumped) && !self.has_restarted().await {
                        tracing::warn!(
                            "lines may be missing: the log no longer has the last line that was read"
                        );
                    }
                    if !text.is_empty() {
                        self.completed = None;
                        return Ok(Some(text.into()));
                    }
                }
                Some(Err(error)) if !self.options.follow => return Err(error),
                None if !self.options.follow || self.is_last_connection => return Ok(None),
                ended => {
                    tracing::debug!(?ended, "the connection to the log ended; reconnecting");
                    self.connection = None;
                    self.completed = self.completed.or(ended.is_none().then_some(self.generation));
                    tokio::time::sleep(self.backoff.next_delay()).await;
                }
            }
        }
    }

    /// Returns whether the session has another log than the one that was read to its end.
    async fn has_restarted(&mut self) -> bool {
        let session = self.client.session(&self.session).await;
        self.completed
            .is_some_and(|completed| session.is_ok_and(|session| session.generation > completed))
    }

    /// Returns whether a failed connection may succeed later.
    fn may_continue(&self, error: &Error) -> bool {
        // The session has not started, or its new agent has no log yet.
        let is_missing = error.code() == Some(Code::LogNotFound) && !self.is_last_connection;
        error.is_retryable() || is_missing
    }

    async fn connect(&mut self) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        if self.options.follow {
            let session = self.client.session(&self.session).await?;
            self.is_last_connection = session.state.is_final();
            self.generation = session.generation;
        }
        let (tail, since) = match (self.position.reconnect(), self.opened) {
            (Some(time), _) => (None, Some(time.to_string())),
            (None, Some(opened)) => (None, self.options.since_after(opened.elapsed())),
            (None, None) => (self.options.tail, self.options.since.clone()),
        };
        let query = [
            ("timestamps", Some("true".to_owned())),
            ("follow", self.options.follow.then(|| "true".to_owned())),
            ("previous", self.options.previous.then(|| "true".to_owned())),
            ("tail", tail.map(|tail| tail.to_string())),
            ("since", since),
        ];
        let query = query.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let request = ApiRequest::get(["sessions", self.session.as_str(), "logs"]).query(query);
        let requested = Instant::now();
        let connection = self.client.download(&request).await?;
        self.opened.get_or_insert(requested);
        Ok(connection)
    }
}

/// Position in a log, and conversion of its lines to text.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Position {
    shows_times: bool,
    /// Start of a line with an incomplete time.
    prefix: Vec<u8>,
    /// Time of the last line.
    last: Option<LogTime>,
    /// Bytes of text that were returned for lines of this time.
    returned: usize,
    /// Bytes to skip in lines of this time, because they were returned over an earlier connection.
    skipped: usize,
    /// True while the time of the current line is known.
    in_line: bool,
    /// True if the returned text ends in the middle of a line.
    is_incomplete: bool,
    /// True if a new connection began after the last line.
    has_jumped: bool,
}

impl Position {
    fn new(shows_times: bool) -> Self {
        Self {
            shows_times,
            ..Self::default()
        }
    }

    /// Prepares for a new connection. Returns the time with which it begins, if lines were received before.
    fn reconnect(&mut self) -> Option<LogTime> {
        self.prefix.clear();
        self.in_line = false;
        self.skipped = self.returned;
        self.last
    }

    /// Returns the new text of received bytes.
    fn feed(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(bytes.len());
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let mut part = part;
            if !self.in_line {
                let missing = PREFIX_BYTES - self.prefix.len();
                let (prefix, rest) = part.split_at(missing.min(part.len()));
                self.prefix.extend_from_slice(prefix);
                if self.prefix.len() < PREFIX_BYTES && !part.ends_with(b"\n") {
                    continue;
                }
                part = rest;
                self.begin_line(&mut text);
            }
            let skipped = self.skipped.min(part.len());
            self.skipped -= skipped;
            let new = &part[skipped..];
            self.returned += new.len();
            text.extend_from_slice(new);
            if !new.is_empty() {
                self.is_incomplete = !new.ends_with(b"\n");
            }
            self.in_line = !part.ends_with(b"\n");
        }
        text
    }

    fn begin_line(&mut self, text: &mut Vec<u8>) {
        let time = LogTime::of_line(&self.prefix);
        if time != self.last {
            self.has_jumped |= self.skipped > 0;
            self.last = time;
            self.returned = 0;
            self.skipped = 0;
            if self.is_incomplete {
                text.push(b'\n');
            }
        }
        if self.shows_times && self.skipped == 0 {
            text.extend_from_slice(&self.prefix);
        }
        self.prefix.clear();
        self.in_line = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(second: i128, text: &str) -> String {
        format!("{} {text}", LogTime::from_unix_ns(second * 1_000_000_000))
    }

    /// Feeds a log in pieces of each size, so that a piece ends at every position.
    fn text_of(position: &mut Position, log: &str, size: usize) -> String {
        let pieces = log.as_bytes().chunks(size);
        String::from_utf8(pieces.flat_map(|piece| position.feed(piece)).collect()).unwrap()
    }

    #[test]
    fn log_continues_after_a_reconnect_without_gap_or_repetition() {
        let log =
            line(1, "one\n") + &line(2, "two\n") + &line(2, "three\n") + &line(3, "\n") + &line(4, "four");
        for size in [1, 7, 1_000] {
            for end in 0..=log.len() {
                let mut position = Position::new(false);
                let first = text_of(&mut position, &log[..end], size);
                // The node returns all lines of the last time.
                let start = position
                    .reconnect()
                    .map_or(0, |time| log.find(time.as_str()).unwrap());
                let second = text_of(&mut position, &log[start..], size);
                assert_eq!(first + &second, "one\ntwo\nthree\n\nfour", "{end}");
                assert!(!position.has_jumped, "{end}");
            }
        }
    }

    #[test]
    fn missing_last_line_is_noticed() {
        let mut position = Position::new(false);
        position.feed(line(1, "one\n").as_bytes());
        position.reconnect();
        position.feed(line(3, "three\n").as_bytes());
        assert!(position.has_jumped);
    }

    /// Regression: `--tail 0` lost the lines of an outage if none had arrived before it.
    #[test]
    fn empty_log_continues_at_its_first_request() {
        for (tail, since, expected) in [
            (Some(0), None, Some("7s")),
            (Some(5), None, None),
            (None, Some("1m"), Some("1m7s")),
            (None, Some("2026-01-31T09:15:00Z"), Some("2026-01-31T09:15:00Z")),
        ] {
            let options = LogOptions {
                tail,
                since: since.map(str::to_owned),
                ..LogOptions::default()
            };
            assert_eq!(options.since_after(Duration::from_secs(7)).as_deref(), expected);
        }
    }

    #[test]
    fn times_are_shown_on_request() {
        let log = line(1, "one\n") + &line(2, "two\n");
        let mut position = Position::new(true);
        assert_eq!(text_of(&mut position, &log, 5), log);
        assert_eq!(position.reconnect().unwrap().unix_seconds(), 2);
        assert_eq!(text_of(&mut position, &line(2, "two\n"), 5), "");
    }
}
