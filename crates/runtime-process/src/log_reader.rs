//! Reads the log of a session while the shim writes and rotates it.
//!
//! Invariant: a reader that misses a file receives a line that says so.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use regent_linux::lifeline::ProcessId;
use regent_types::LogTime;
use regent_types::stream::LogRequest;

use super::layout::SessionFolder;
use regent_runtime::StartId;
use regent_runtime::engine_log::lost_lines;
use regent_runtime::exec::LogStream;
use regent_runtime::run_blocking;

/// Interval at which a followed log is checked for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// The first interval, which then doubles. A stop or a restart follows the log to save it, and waits for its end.
const FIRST_FOLLOW_INTERVAL: Duration = Duration::from_millis(2);
/// Size of the pieces in which the log is read.
const READ_BYTES: usize = 64 * 1024;
/// Length of the time and the space at the start of each line.
const PREFIX_BYTES: usize = LogTime::LENGTH + 1;
/// Attempts to open both files between two rotations.
const MAX_OPEN_ATTEMPTS: usize = 8;

/// Reads a log. Blocks while it searches for the first line.
pub(super) fn read(
    folder: SessionFolder,
    start_id: StartId,
    shim: Option<ProcessId>,
    request: &LogRequest,
) -> io::Result<LogStream> {
    let mut files = open_files(&folder)?;
    if request.since.is_some() || request.tail.is_some() {
        skip_lines(&mut files, request)?;
    }
    let current = files.pop_front().expect("the newest file always exists");
    let reader = LogReader {
        folder,
        start_id,
        shim,
        current,
        next: files,
        in_line: false,
        follows: request.follow,
        interval: FIRST_FOLLOW_INTERVAL,
    };
    let lines = futures::stream::unfold(reader, |mut reader| async {
        loop {
            let read;
            (read, reader) = run_blocking(move || (reader.read(), reader)).await;
            match read {
                Ok(bytes) if bytes.is_empty() && reader.follows => {
                    tokio::time::sleep(reader.interval).await;
                    reader.interval = FOLLOW_INTERVAL.min(2 * reader.interval);
                }
                Ok(bytes) if bytes.is_empty() => return None,
                read => return Some((read, reader)),
            }
        }
    });
    Ok(lines.boxed())
}

struct LogReader {
    folder: SessionFolder,
    start_id: StartId,
    /// Shim that writes the log. No record is read while it runs and keeps its file.
    shim: Option<ProcessId>,
    current: File,
    next: VecDeque<File>,
    /// True if the returned bytes end in the middle of a line.
    in_line: bool,
    follows: bool,
    /// Next pause of a follower.
    interval: Duration,
}

impl LogReader {
    /// Returns the next bytes, or none if there are no more at the moment.
    fn read(&mut self) -> io::Result<Bytes> {
        loop {
            let mut bytes = Vec::new();
            if (&self.current).take(READ_BYTES as u64).read_to_end(&mut bytes)? > 0 {
                self.in_line = !bytes.ends_with(b"\n");
                return Ok(bytes.into());
            }
            if let Some(next) = self.next.pop_front() {
                let full = std::mem::replace(&mut self.current, next);
                if let Some(time) = gap_between(&full, &self.current)? {
                    return Ok(lost_lines(time, std::mem::take(&mut self.in_line)).into());
                }
                if self.in_line {
                    self.current.seek(SeekFrom::Start(PREFIX_BYTES as u64))?;
                }
            } else if !self.follows || !self.notice_change()? {
                return Ok(Bytes::new());
            }
        }
    }

    /// Returns whether the log was rotated or has ended. The current file may have received its last lines since it was read.
    fn notice_change(&mut self) -> io::Result<bool> {
        let mut newer = match open_files(&self.folder) {
            // The shim is rotating the log, or the session was removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => VecDeque::new(),
            files => files?,
        };
        let inode = self.current.metadata()?.ino();
        let is_current = |file: &File| file.metadata().is_ok_and(|other| other.ino() == inode);
        if let Some(current) = newer.iter().position(is_current) {
            newer.drain(..=current);
        }
        if newer.is_empty() && self.shim.is_some_and(ProcessId::is_alive) {
            return Ok(false);
        }
        // Before the launch record, which a wake replaces before it removes the mark.
        let is_hibernated = self.folder.is_hibernated()?;
        // A newer start has another log in the same folder.
        let launch = self
            .folder
            .launch()?
            .filter(|launch| launch.spec.start_id == self.start_id);
        self.shim = launch.map(|launch| launch.shim);
        match self.shim {
            Some(_) if !newer.is_empty() => self.next = newer,
            Some(shim) if is_hibernated || shim.is_alive() => return Ok(false),
            _ => self.follows = false,
        }
        Ok(true)
    }
}

/// Returns the time of the first lost line if `next` is not the file that followed `full`.
fn gap_between(full: &File, next: &File) -> io::Result<Option<LogTime>> {
    let full = full.metadata()?;
    let expected = i128::from(full.mtime()) * 1_000_000_000 + i128::from(full.mtime_nsec());
    let expected = LogTime::from_unix_ns(expected);
    let mut first = [0; PREFIX_BYTES];
    next.read_at(&mut first, 0)?;
    // A file that still exists was rotated only once.
    Ok((full.nlink() == 0 && LogTime::of_line(&first) > Some(expected)).then_some(expected))
}

/// Opens the files of the log, oldest first.
fn open_files(folder: &SessionFolder) -> io::Result<VecDeque<File>> {
    let old_path = folder.log_file().with_extension("1");
    let inode = |file: &Option<File>| file.as_ref().and_then(|file| Some(file.metadata().ok()?.ino()));
    let mut error = io::ErrorKind::NotFound.into();
    for _ in 0..MAX_OPEN_ATTEMPTS {
        let old = File::open(&old_path).ok();
        match File::open(folder.log_file()) {
            // Otherwise, the log was rotated in between.
            Ok(new) if inode(&File::open(&old_path).ok()) == inode(&old) => {
                return Ok(old.into_iter().chain([new]).collect());
            }
            Ok(_) => {}
            Err(missing) => error = missing,
        }
    }
    Err(error)
}

/// Moves the position of the files to the first requested line, and removes files without any.
fn skip_lines(files: &mut VecDeque<File>, request: &LogRequest) -> io::Result<()> {
    // Places are the index of a file and an offset in it.
    let mut starts = Vec::new();
    let mut end = (0, 0);
    let mut last_start = (0, 0);
    let mut line = Vec::new();
    let mut in_line = false;
    for (index, file) in files.iter().enumerate() {
        let mut lines = BufReader::with_capacity(READ_BYTES, file);
        end = (index, 0);
        while lines.read_until(b'\n', &mut line)? > 0 {
            if !in_line {
                last_start = end;
                starts.extend((LogTime::of_line(&line) >= request.since).then_some(end));
            }
            in_line = !line.ends_with(b"\n");
            end.1 += line.len() as u64;
            line.clear();
        }
    }
    // The rest of an incomplete line would arrive without a time.
    let otherwise = if in_line && request.follow {
        last_start
    } else {
        end
    };
    let tail = request.tail.and_then(|tail| usize::try_from(tail).ok());
    let first = starts.len().saturating_sub(tail.unwrap_or(usize::MAX));
    let (index, offset) = starts.get(first).copied().unwrap_or(otherwise);
    files.drain(..index);
    files[0].seek(SeekFrom::Start(offset))?;
    for mut file in files.iter().skip(1) {
        file.rewind()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::BoundedLog;

    fn texts(folder: &SessionFolder, request: &LogRequest) -> Vec<String> {
        let lines = futures::executor::block_on_stream(
            read(folder.clone(), StartId::new(1, 1), None, request).unwrap(),
        );
        let text: Vec<u8> = lines.flat_map(|bytes| bytes.unwrap().to_vec()).collect();
        let lines = String::from_utf8(text).unwrap();
        lines
            .lines()
            .map(|line| line[LogTime::LENGTH + 1..].to_owned())
            .collect()
    }

    /// Regression: lines were split at 16 KiB.
    #[tokio::test(flavor = "multi_thread")]
    async fn long_line_continues_in_the_next_file() {
        let folder = tempfile::tempdir().unwrap();
        let folder = SessionFolder {
            path: folder.path().to_owned(),
        };
        let long = "x".repeat(70_000);
        BoundedLog::open(folder.log_file(), 0).append(format!("a\n{long}\nb\n").as_bytes());
        assert!(folder.log_file().with_extension("1").exists());
        tokio::task::spawn_blocking(move || {
            let tail = LogRequest {
                tail: Some(2),
                ..LogRequest::default()
            };
            assert!(texts(&folder, &LogRequest::default()) == ["a", &long, "b"]);
            assert!(texts(&folder, &tail) == [&long, "b"]);
        })
        .await
        .unwrap();
    }

    #[test]
    fn only_a_missed_file_is_a_gap() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut log = BoundedLog::open(path.clone(), 0);
        let files = [(); 3].map(|()| {
            // Fills a file, so that the next line begins another one.
            log.append(format!("{}\n", "x".repeat(40_000)).as_bytes());
            File::open(&path).unwrap()
        });
        assert_eq!(gap_between(&files[0], &files[1]).unwrap(), None);
        assert!(gap_between(&files[0], &files[2]).unwrap().is_some());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn last_lines_are_read_across_both_files() {
        let folder = tempfile::tempdir().unwrap();
        let folder = SessionFolder {
            path: folder.path().to_owned(),
        };
        std::fs::create_dir_all(&folder.path).unwrap();
        let at = |second: i128| LogTime::from_unix_ns(second * 1_000_000_000);
        std::fs::write(
            folder.log_file().with_extension("1"),
            format!("{} a\n{} b\n", at(1), at(2)),
        )
        .unwrap();
        std::fs::write(folder.log_file(), format!("{} c\n{} d", at(3), at(4))).unwrap();
        tokio::task::spawn_blocking(move || {
            let request = |tail: Option<u64>, since: Option<i128>| LogRequest {
                tail,
                since: since.map(at),
                ..LogRequest::default()
            };
            assert_eq!(texts(&folder, &request(None, None)), ["a", "b", "c", "d"]);
            assert_eq!(texts(&folder, &request(Some(3), None)), ["b", "c", "d"]);
            assert_eq!(texts(&folder, &request(Some(1), None)), ["d"]);
            assert_eq!(texts(&folder, &request(Some(9), Some(3))), ["c", "d"]);
            assert_eq!(texts(&folder, &request(Some(0), None)), [""; 0]);
            assert_eq!(texts(&folder, &request(None, Some(9))), [""; 0]);
        })
        .await
        .unwrap();
    }
}
