//! Reads the log of a session while the shim writes and rotates it.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use regent_runtime::lifeline::ProcessId;
use regent_types::LogTime;
use regent_types::stream::LogRequest;

use super::layout::SessionFolder;
use regent_runtime::Generation;
use regent_runtime::exec::LogStream;
use regent_runtime::run_blocking;

/// Interval at which a followed log is checked for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// Size of the pieces in which the log is read.
const READ_BYTES: usize = 64 * 1024;
/// Attempts to open both files between two rotations.
const MAX_OPEN_ATTEMPTS: usize = 8;

/// Reads a log. Blocks while it searches for the first line.
pub(super) fn read(
    folder: SessionFolder,
    generation: Generation,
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
        generation,
        shim,
        current,
        next: files,
        follows: request.follow,
    };
    let lines = futures::stream::unfold(reader, |mut reader| async {
        loop {
            let read;
            (read, reader) = run_blocking(move || (reader.read(), reader)).await;
            match read {
                Ok(bytes) if bytes.is_empty() && reader.follows => tokio::time::sleep(FOLLOW_INTERVAL).await,
                Ok(bytes) if bytes.is_empty() => return None,
                read => return Some((read, reader)),
            }
        }
    });
    Ok(lines.boxed())
}

struct LogReader {
    folder: SessionFolder,
    generation: Generation,
    /// Shim that writes the log. No record is read while it runs and keeps its file.
    shim: Option<ProcessId>,
    current: File,
    next: VecDeque<File>,
    follows: bool,
}

impl LogReader {
    /// Returns the next bytes, or none if there are no more at the moment.
    fn read(&mut self) -> io::Result<Bytes> {
        loop {
            let mut bytes = Vec::new();
            if (&self.current).take(READ_BYTES as u64).read_to_end(&mut bytes)? > 0 {
                return Ok(bytes.into());
            }
            if let Some(next) = self.next.pop_front() {
                self.current = next;
            } else if !self.follows || !self.notice_change()? {
                return Ok(Bytes::new());
            }
        }
    }

    /// Returns whether the log was rotated or has ended. The current file may have received its last lines since it was read.
    fn notice_change(&mut self) -> io::Result<bool> {
        let newest = match File::open(self.folder.log_file()) {
            // The shim is rotating the log, or the session was removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let inode = self.current.metadata()?.ino();
        let rotated = newest.filter(|file| file.metadata().is_ok_and(|newest| newest.ino() != inode));
        if rotated.is_none() && self.shim.is_some_and(ProcessId::is_alive) {
            return Ok(false);
        }
        // Before the launch record, which a wake replaces before it removes the mark.
        let is_hibernated = self.folder.is_hibernated()?;
        // A newer generation has another log in the same folder.
        let launch = self
            .folder
            .launch()?
            .filter(|launch| launch.spec.generation == self.generation);
        self.shim = launch.map(|launch| launch.shim);
        match (self.shim, rotated) {
            (Some(_), Some(file)) => self.next.push_back(file),
            (Some(shim), None) if is_hibernated || shim.is_alive() => return Ok(false),
            _ => self.follows = false,
        }
        Ok(true)
    }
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
    let (mut total, mut earlier) = (0, 0);
    for file in files.iter() {
        let mut lines = BufReader::with_capacity(READ_BYTES, file);
        let mut line = Vec::new();
        while lines.read_until(b'\n', &mut line)? > 0 {
            let is_earlier = request.since.is_some() && LogTime::of_line(&line) < request.since;
            earlier += u64::from(is_earlier);
            total += 1;
            line.clear();
        }
    }
    let mut skipped = request
        .tail
        .map_or(0, |tail| total - tail.min(total))
        .max(earlier);
    while let Some(file) = files.front() {
        let mut position = 0;
        let mut lines = BufReader::with_capacity(READ_BYTES, file);
        lines.rewind()?;
        while skipped > 0 {
            let size = lines.skip_until(b'\n')?;
            if size == 0 {
                break;
            }
            position += size as u64;
            skipped -= 1;
        }
        drop(lines);
        if skipped == 0 || files.len() == 1 {
            (&files[0]).seek(SeekFrom::Start(position))?;
            break;
        }
        files.pop_front();
    }
    for mut file in files.iter().skip(1) {
        file.rewind()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(folder: &SessionFolder, request: &LogRequest) -> Vec<String> {
        let lines = futures::executor::block_on_stream(read(folder.clone(), 1, None, request).unwrap());
        let text: Vec<u8> = lines.flat_map(|bytes| bytes.unwrap().to_vec()).collect();
        let lines = String::from_utf8(text).unwrap();
        lines
            .lines()
            .map(|line| line[LogTime::LENGTH + 1..].to_owned())
            .collect()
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
