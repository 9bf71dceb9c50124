//! Logs of sessions that the runtime has removed: the last part of each, for one day.
//!
//! The folder `logs` of the agent's data folder contains one file per session and start. Replicas on other hosts have
//! other files.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use regent_linux::files;
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};

use crate::StartId;
use crate::run_blocking;

/// Maximum size of a saved log.
pub const MAX_SAVED_BYTES: usize = 1 << 20;
/// Lines that are read to save a log. More than fit, unless they are short.
pub const MAX_SAVED_LINES: u64 = 20_000;
/// Time for which a log is saved.
const RETENTION: Duration = Duration::from_hours(24);
/// Maximum number of saved logs. The oldest ones are deleted first.
const MAX_SAVED_LOGS: usize = 1_000;

/// Saved logs of an agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SavedLogs {
    folder: PathBuf,
}

impl SavedLogs {
    /// Returns the saved logs in an agent's data folder.
    pub fn new(data: &Path) -> Self {
        Self {
            folder: data.join("logs"),
        }
    }

    /// Saves the end of a log. Appends it to lines that were saved before. Errors are only logged: a missing log must not
    /// prevent that a session is stopped.
    pub async fn save(&self, session: &SessionName, start_id: StartId, log: Vec<u8>) {
        if log.is_empty() {
            return;
        }
        let logs = self.clone();
        let path = self.path(session, start_id);
        if let Err(error) = run_blocking(move || logs.write(&path, &log)).await {
            tracing::warn!(%session, %error, "failed to save the log of a session");
        }
    }

    /// Returns the requested lines of a saved log.
    pub async fn read(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Option<Vec<u8>> {
        let path = self.path(session, start_id);
        let request = request.clone();
        let log = run_blocking(move || {
            let saved_at = fs::metadata(&path).ok()?.modified().ok()?;
            let age = saved_at.elapsed().unwrap_or_default();
            let log = fs::read(path).ok()?;
            // An expired log can still exist, because only the next save deletes it.
            if age > RETENTION {
                return None;
            }
            Some(select(&log, &request).to_vec())
        });
        log.await
    }

    /// Returns the latest earlier start of the same session with a saved log.
    pub async fn previous(&self, session: &SessionName, start_id: StartId) -> Option<StartId> {
        let logs = self.clone();
        let session = session.clone();
        run_blocking(move || {
            logs.starts(&session)
                .filter(|saved| saved.session == start_id.session && *saved < start_id)
                .max()
        })
        .await
    }

    fn starts(&self, session: &SessionName) -> impl Iterator<Item = StartId> {
        let prefix = format!("{}.", files::folder_name(session.as_str()));
        let saved = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        saved.filter_map(move |entry| entry.file_name().to_str()?.strip_prefix(&prefix)?.parse().ok())
    }

    fn path(&self, session: &SessionName, start_id: StartId) -> PathBuf {
        let name = files::folder_name(session.as_str());
        self.folder.join(format!("{name}.{start_id}"))
    }

    fn write(&self, path: &Path, log: &[u8]) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)?;
        self.prune()?;

        let mut text = fs::read(path).unwrap_or_default();
        let last_line = text.split_inclusive(|byte| *byte == b'\n').next_back();
        let last = last_line.and_then(LogTime::of_line);
        // Skip the lines that the file has already: a repeated stop passes them again.
        let new = log
            .split_inclusive(|byte| *byte == b'\n')
            .skip_while(|line| last.is_some() && LogTime::of_line(line) <= last);
        for line in new {
            end_line(&mut text);
            text.extend_from_slice(line);
        }

        let path_of_copy = path.with_added_extension("new");
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path_of_copy)?;
        file.write_all(&last_lines(&text, MAX_SAVED_BYTES))?;
        fs::rename(path_of_copy, path)
    }

    /// Deletes old logs.
    fn prune(&self) -> io::Result<()> {
        let mut by_age = BTreeSet::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if let Ok(saved_at) = fs::metadata(&path).and_then(|metadata| metadata.modified()) {
                by_age.insert((saved_at, path));
            }
        }
        let expiry = SystemTime::now() - RETENTION;
        let surplus = by_age.len().saturating_sub(MAX_SAVED_LOGS - 1);
        for (n, (saved_at, path)) in by_age.into_iter().enumerate() {
            if n < surplus || saved_at < expiry {
                // Another save may have deleted it.
                let _ = fs::remove_file(path);
            }
        }
        Ok(())
    }
}

/// Returns the last lines of a log that have at most `max` bytes together. A longer last line loses the start of its text.
pub fn last_lines(log: &[u8], max: usize) -> Vec<u8> {
    let start = log.len().saturating_sub(max);
    let is_line_start = |at: &usize| *at == 0 || log[at - 1] == b'\n';
    if let Some(at) = (start..log.len()).find(is_line_start) {
        return log[at..].to_vec();
    }

    // The last line alone is too long. Keep its time and the end of its text.
    let line = (0..start).rfind(is_line_start).unwrap_or_default();
    let time = log[line..].iter().take(LogTime::LENGTH + 1);
    let text = log[start..].iter().skip(LogTime::LENGTH + 1);
    time.chain(text).copied().collect()
}

/// Ends the last line of a log, so that another log can follow.
pub fn end_line(log: &mut Vec<u8>) {
    if log.last().is_some_and(|byte| *byte != b'\n') {
        log.push(b'\n');
    }
}

/// Returns the requested lines.
fn select<'a>(log: &'a [u8], request: &LogRequest) -> &'a [u8] {
    let mut selected = log;
    while request.since.is_some() && !selected.is_empty() && LogTime::of_line(selected) < request.since {
        let end = selected.iter().position(|byte| *byte == b'\n');
        selected = end.map_or(&[], |end| &selected[end + 1..]);
    }
    let Some(tail) = request.tail else { return selected };
    let line_ends = selected
        .iter()
        .enumerate()
        .rev()
        .filter(|(_, byte)| **byte == b'\n');
    // The last line ends before its line break, if it has one.
    let before = usize::from(selected.ends_with(b"\n"));
    let tail = usize::try_from(tail).unwrap_or(usize::MAX);
    if tail == 0 {
        return &[];
    }
    match line_ends.skip(before).nth(tail - 1) {
        Some((end, _)) => &selected[end + 1..],
        None => selected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(second: i128, text: &str) -> String {
        format!("{} {text}\n", LogTime::from_unix_ns(second * 1_000_000_000))
    }

    /// Regression: a user read the log of an earlier session by choosing its name.
    #[tokio::test]
    async fn log_of_another_session_of_that_name_is_hidden() {
        let data = tempfile::tempdir().unwrap();
        let (logs, name) = (SavedLogs::new(data.path()), SessionName::new("web").unwrap());
        logs.save(&name, StartId::new(5, 5), line(1, "secret").into_bytes())
            .await;
        assert_eq!(
            logs.read(&name, StartId::new(9, 9), &LogRequest::default()).await,
            None
        );
        assert_eq!(logs.previous(&name, StartId::new(9, 9)).await, None);
    }

    /// Regression: a last line above the limit left an empty log.
    #[test]
    fn long_last_line_keeps_its_time_and_its_end() {
        let log = line(1, "short") + &line(2, &format!("{}end", "x".repeat(100)));
        assert_eq!(last_lines(log.as_bytes(), 37), line(2, "xxend").as_bytes());
        assert_eq!(last_lines(b"", 37), b"");
    }

    #[tokio::test]
    async fn expired_logs_cannot_be_read() {
        let data = tempfile::tempdir().unwrap();
        let logs = SavedLogs::new(data.path());
        let names = ["web", "old", "web-2"].map(|name| SessionName::new(name).unwrap());
        for name in &names {
            logs.save(name, StartId::new(1, 1), line(1, "secret").into_bytes())
                .await;
        }
        let old = fs::File::open(logs.path(&names[1], StartId::new(1, 1))).unwrap();
        old.set_modified(SystemTime::now() - 2 * RETENTION).unwrap();
        for (name, is_kept) in names.iter().zip([true, false, true]) {
            let log = logs.read(name, StartId::new(1, 1), &LogRequest::default()).await;
            assert_eq!(log.is_some(), is_kept, "{name}");
        }
    }

    #[tokio::test]
    async fn saved_log_has_each_line_once_and_a_limit() {
        let data = tempfile::tempdir().unwrap();
        let logs = SavedLogs::new(data.path());
        let session = SessionName::new("a").unwrap();
        let (first, second) = (
            line(1, "one") + &line(2, "two"),
            line(2, "two") + &line(3, "three"),
        );
        logs.save(&session, StartId::new(1, 1), first.clone().into_bytes())
            .await;
        logs.save(&session, StartId::new(1, 1), second.into_bytes()).await;
        let read = async |request: LogRequest| {
            let log = logs.read(&session, StartId::new(1, 1), &request).await.unwrap();
            String::from_utf8(log).unwrap()
        };
        assert_eq!(read(LogRequest::default()).await, first + &line(3, "three"));
        let tail = |tail| LogRequest {
            tail: Some(tail),
            ..LogRequest::default()
        };
        assert_eq!(read(tail(1)).await, line(3, "three"));
        assert_eq!(read(tail(9)).await.lines().count(), 3);
        assert_eq!(read(tail(0)).await, "");
        let since = LogRequest {
            since: Some(LogTime::from_unix_ns(2_000_000_000)),
            ..LogRequest::default()
        };
        assert_eq!(read(since).await, line(2, "two") + &line(3, "three"));

        let long: String = (10..60_000).map(|second| line(second, "long")).collect();
        logs.save(&session, StartId::new(1, 3), long.into_bytes()).await;
        assert_eq!(
            logs.previous(&session, StartId::new(1, 3)).await,
            Some(StartId::new(1, 1))
        );
        assert_eq!(logs.previous(&session, StartId::new(1, 1)).await, None);
        let log = logs
            .read(&session, StartId::new(1, 3), &LogRequest::default())
            .await
            .unwrap();
        assert!(log.len() <= MAX_SAVED_BYTES && log.ends_with(b"long\n"));
        assert!(LogTime::of_line(&log).is_some(), "the first line is complete");
    }
}
