//! Size-limited log of a session's output, in two files. Each line begins with its time.
//!
//! The shim copies the program's output from a pipe, because the size of a file that the program writes
//! itself cannot be limited without killing the program. When `log` reaches half of the limit, it replaces
//! `log.1`. So at least the newest half is always available. Invariant: log errors never affect the program;
//! a full disk only loses log lines.
//!
//! A long line continues in the next file, where it has a time again. The modification time of a full file is the first time
//! in the next one, so that a reader can tell whether it has missed a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use regent_types::LogTime;

/// Minimum size limit. A lower one would rotate the files too often.
const MIN_BYTES: u64 = 64 * 1024;
/// Bytes by which a file may exceed its limit, so that short lines are in one file.
const MAX_EXCESS_BYTES: usize = 16 * 1024;
/// Size of the parts in which a long line is appended.
const PART_BYTES: usize = 512;
/// Number of bytes that are written together.
const WRITE_BYTES: usize = 64 * 1024;

/// Writer of a session's log.
#[derive(Debug)]
pub(crate) struct BoundedLog {
    path: PathBuf,
    half: u64,
    file: Option<File>,
    written: u64,
    /// Bytes that are not written yet.
    buffer: Vec<u8>,
    /// True in the middle of a line.
    in_line: bool,
    /// Reason why the last bytes were dropped.
    failure: Option<io::Error>,
    /// Time of the last line, since the Unix epoch. Times only increase.
    last: Duration,
}

impl BoundedLog {
    /// Opens the log and appends to an existing one. `bytes` limits both files together.
    pub(crate) fn open(path: PathBuf, bytes: u64) -> Self {
        let mut log = Self {
            path,
            half: bytes.max(MIN_BYTES) / 2,
            file: None,
            written: 0,
            buffer: Vec::new(),
            in_line: false,
            failure: None,
            last: Duration::ZERO,
        };
        // The next chunk tries again.
        log.file = log.reopen().ok();
        log
    }

    /// Appends output. Drops what cannot be written.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            for part in line.chunks(PART_BYTES) {
                self.append_part(part, now);
            }
        }
        self.flush();
    }

    /// Appends a part of one line.
    fn append_part(&mut self, part: &[u8], now: Duration) {
        let excess = if self.in_line { MAX_EXCESS_BYTES as u64 } else { 0 };
        let is_file_full = self.written + self.buffer.len() as u64 >= self.half + excess;
        if is_file_full || self.buffer.len() >= WRITE_BYTES {
            self.flush();
        }
        if is_file_full || !self.in_line {
            let next = self.last + Duration::from_nanos(1);
            self.last = if self.in_line { next } else { now.max(next) };
            if is_file_full {
                self.rotate();
            }
            let time = LogTime::from_unix_ns(self.last.as_nanos().cast_signed());
            if let Some(error) = self.failure.take() {
                let note = format!("{time} regent: lines were lost here: cannot write the log: {error}\n");
                self.buffer.extend_from_slice(note.as_bytes());
            }
            self.buffer.extend_from_slice(time.as_str().as_bytes());
            self.buffer.push(b' ');
        }
        self.buffer.extend_from_slice(part);
        self.in_line = !part.ends_with(b"\n");
    }

    fn flush(&mut self) {
        let file = self.file.take().map_or_else(|| self.reopen(), Ok);
        match file.and_then(|mut file| file.write_all(&self.buffer).map(|()| file)) {
            Ok(file) => {
                self.file = Some(file);
                self.written += self.buffer.len() as u64;
            }
            Err(error) => {
                self.failure = Some(error);
                self.in_line = false;
            }
        }
        self.buffer.clear();
    }

    fn rotate(&mut self) {
        if let Some(file) = self.file.take() {
            // If this fails, a slow reader may report a gap that does not exist.
            let _ = file.set_modified(UNIX_EPOCH + self.last);
        }
        // If this fails, the log would grow without a limit, so it is deleted then.
        if fs::rename(&self.path, self.path.with_extension("1")).is_err() {
            let _ = fs::remove_file(&self.path);
        }
        self.file = self.reopen().ok();
    }

    fn reopen(&mut self) -> io::Result<File> {
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.path)?;
        self.written = file.metadata()?.len();
        // An earlier shim or a failed write may have ended in the middle of a line.
        let mut last = *b"\n";
        if self.written > 0 {
            file.read_exact_at(&mut last, self.written - 1)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
            self.written += 1;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_stays_within_its_limit_and_keeps_the_newest_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut log = BoundedLog::open(path.clone(), MIN_BYTES);
        for line in 0..20_000 {
            log.append(format!("line {line}\n").as_bytes());
            if line == 10_000 {
                log.append(b"incomplete");
                log = BoundedLog::open(path.clone(), MIN_BYTES);
            }
        }
        let (new, old) = (
            fs::read_to_string(&path).unwrap(),
            fs::read_to_string(path.with_extension("1")).unwrap(),
        );
        assert!((new.len() + old.len()) as u64 <= MIN_BYTES + 200);
        assert!(new.ends_with("Z line 19999\n"));
        assert!(
            old.len() as u64 > MIN_BYTES / 2 - 200,
            "rotated too early: {}",
            old.len()
        );
        let text = old + &new;
        let times = text
            .lines()
            .map(|line| LogTime::of_line(line.as_bytes()).unwrap());
        assert!(times.is_sorted_by(|a, b| a < b));
    }

    /// Otherwise, a program that prints empty lines would fill the disk with their times.
    #[test]
    #[ignore = "slow"]
    fn limit_includes_the_times_of_short_and_long_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut log = BoundedLog::open(path.clone(), MIN_BYTES);
        for byte in *b"\nx" {
            log.append(&vec![byte; 1 << 20]);
            let size = |path: &std::path::Path| fs::metadata(path).unwrap().len();
            let all = size(&path) + size(&path.with_extension("1"));
            assert!(
                all <= MIN_BYTES + 2 * (MAX_EXCESS_BYTES + PART_BYTES) as u64,
                "{all}"
            );
        }
    }

    #[test]
    fn lines_that_cannot_be_written_leave_a_note() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("later/log");
        let mut log = BoundedLog::open(path.clone(), MIN_BYTES);
        log.append(b"lo");
        fs::create_dir(path.parent().unwrap()).unwrap();
        log.append(b"st\n");
        let text = fs::read_to_string(path).unwrap();
        assert!(
            text.contains("Z regent: lines were lost") && text.ends_with("Z st\n"),
            "{text}"
        );
    }
}
