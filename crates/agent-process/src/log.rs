//! Size-limited log of a session's output, in two files. Each line begins with its time.
//!
//! The shim copies the program's output from a pipe, because the size of a file that the program writes
//! itself cannot be limited without killing the program. When `log` reaches half of the limit, it replaces
//! `log.1`. So at least the newest half is always available. Invariant: log errors never affect the program;
//! a full disk only loses log lines.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use regent_types::LogTime;

/// Minimum size limit. A lower one would rotate the files too often.
const MIN_BYTES: u64 = 64 * 1024;
/// Maximum length of a line. Longer ones are split, because files are rotated between lines.
const MAX_LINE_BYTES: usize = 16 * 1024;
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
    /// Length of the current line; 0 before a new one.
    line_bytes: usize,
    /// Time of the last line, in nanoseconds since the Unix epoch. Times only increase.
    last_ns: i128,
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
            line_bytes: 0,
            last_ns: 0,
        };
        // The next chunk tries again.
        let _ = log.reopen();
        log
    }

    /// Appends output. Drops what cannot be written.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = i128::try_from(now.as_nanos()).unwrap_or_default();
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            for part in line.chunks(MAX_LINE_BYTES) {
                self.append_part(part, now);
            }
        }
        self.flush();
    }

    /// Appends a part of one line.
    fn append_part(&mut self, part: &[u8], now: i128) {
        if self.line_bytes > 0 && self.line_bytes + part.len() > MAX_LINE_BYTES {
            self.buffer.push(b'\n');
            self.line_bytes = 0;
        }
        if self.line_bytes == 0 {
            let is_file_full = self.written + self.buffer.len() as u64 >= self.half;
            if is_file_full || self.buffer.len() >= WRITE_BYTES {
                self.flush();
            }
            if is_file_full {
                self.rotate();
            }
            self.last_ns = now.max(self.last_ns + 1);
            self.buffer
                .extend_from_slice(LogTime::from_unix_ns(self.last_ns).as_str().as_bytes());
            self.buffer.push(b' ');
        }
        self.buffer.extend_from_slice(part);
        self.line_bytes = if part.ends_with(b"\n") {
            0
        } else {
            self.line_bytes + part.len()
        };
    }

    fn flush(&mut self) {
        if self.file.is_none() && self.reopen().is_err() {
            self.buffer.clear();
            return;
        }
        let file = self.file.as_mut().expect("opened above");
        match file.write_all(&self.buffer) {
            Ok(()) => self.written += self.buffer.len() as u64,
            Err(_) => self.file = None,
        }
        self.buffer.clear();
    }

    fn rotate(&mut self) {
        self.file = None;
        // If this fails, the log would grow without a limit, so it is deleted then.
        if fs::rename(&self.path, self.path.with_extension("1")).is_err() {
            let _ = fs::remove_file(&self.path);
        }
        let _ = self.reopen();
    }

    fn reopen(&mut self) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.path)?;
        self.written = file.metadata()?.len();
        // An earlier shim may have ended in the middle of a line.
        let mut last = [b'\n'];
        if self.written > 0 && self.line_bytes == 0 {
            file.read_exact_at(&mut last, self.written - 1)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
            self.written += 1;
        }
        self.file = Some(file);
        Ok(())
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
    fn limit_includes_the_times_of_short_and_long_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut log = BoundedLog::open(path.clone(), MIN_BYTES);
        for byte in [b'\n', b'x'] {
            log.append(&vec![byte; 1 << 20]);
            let size = |path: &std::path::Path| fs::metadata(path).unwrap().len();
            let all = size(&path) + size(&path.with_extension("1"));
            assert!(all <= MIN_BYTES + 2 * MAX_LINE_BYTES as u64, "{all}");
        }
    }
}
