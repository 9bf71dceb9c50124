//! Measures disk space: that of sessions with `du`, and the free space of file systems.
//!
//! `du` follows no link, stays on one file system, counts hard links once and handles any depth. It reads no file, and only
//! numbers are taken from its output.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use futures::StreamExt as _;
use regent_types::exec::Channel;
use regent_types::stream::ExecRequest;
use regent_types::{HomeId, SessionName, StartId};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde::{Deserialize, Serialize};

use crate::{Runtime, RuntimeError};

/// Options of `du` for kibibytes and for files. Only GNU's has the second.
const UNITS: [&str; 2] = ["-k", "--inodes"];
/// Size after which the output of a session is ignored.
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// Memory of `du`. It keeps up to 100,000 names for each level, so a small home with hard links could take gigabytes.
const MAX_DU_BYTES: u64 = 256 << 20;
/// The default reserve is this fraction of a file system, up to [`MAX_RESERVE`].
const RESERVE_SHARE: u64 = 20;
const MAX_RESERVE: Amount = Amount {
    bytes: 1 << 30,
    files: 100_000,
};

/// Amounts of both resources of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Amount {
    /// Bytes in allocated blocks.
    pub bytes: u64,
    /// Inodes.
    pub files: u64,
}

/// Space of a file system. A size is 0 if it is not fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskSpace {
    /// Space that users other than root can take.
    pub free: Amount,
    /// All space.
    pub size: Amount,
}

impl DiskSpace {
    /// Returns the space of the file system that contains a folder. Blocks.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(folder)?;
        let amount = |blocks: u64, files| Amount {
            bytes: blocks.saturating_mul(disk.f_frsize),
            files,
        };
        Ok(Self {
            free: amount(disk.f_bavail, disk.f_favail),
            size: amount(disk.f_blocks, disk.f_files),
        })
    }

    /// Returns the space that an agent keeps free. `bytes` is its `--disk-reserve`.
    pub fn reserve(&self, bytes: Option<u64>) -> Amount {
        let bytes = bytes.unwrap_or((self.size.bytes / RESERVE_SHARE).min(MAX_RESERVE.bytes));
        let files = (self.size.files / RESERVE_SHARE).min(MAX_RESERVE.files);
        Amount {
            bytes,
            files: if bytes == 0 { 0 } else { files },
        }
    }
}

/// Space that a session takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUsage {
    /// Bytes of its home.
    pub home_bytes: u64,
    /// All its files, with the home.
    pub total: Amount,
}

/// Session to measure. Only its home is measured if the start does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say everything")]
pub struct DiskTarget {
    pub session: SessionName,
    pub start_id: StartId,
    pub home: HomeId,
}

/// Limit of a session's disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLimit {
    /// The limit.
    pub bytes: u64,
    /// Bytes that the session may keep although they exceed the limit. `None` until its home has been measured.
    pub tolerated: Option<u64>,
}

/// Returns the space of the file systems that contain these folders. Leaves out those that cannot be read.
pub async fn space_of(folders: Vec<PathBuf>) -> Vec<DiskSpace> {
    crate::run_blocking(move || folders.iter().flat_map(|folder| DiskSpace::of(folder)).collect()).await
}

/// Measures folders of this machine. The first one is the home. Ignores others that do not exist.
pub async fn measure(folders: &[PathBuf]) -> Result<DiskUsage, RuntimeError> {
    let mut outputs = Vec::new();
    for unit in UNITS {
        let mut du = tokio::process::Command::new("du");
        du.args(["-sx", unit, "--"]).args(folders).kill_on_drop(true);
        // It fails if a file is deleted during the scan, and still prints the sums. Its errors would have no bound.
        let child = du
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let child = child.map_err(failed)?;
        limit_memory(&child);
        let output = child.wait_with_output().await.map_err(failed)?;
        outputs.push(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    parse(folders, &outputs[0], &outputs[1])
}

fn limit_memory(du: &tokio::process::Child) {
    let limit = Rlimit {
        current: Some(MAX_DU_BYTES),
        maximum: Some(MAX_DU_BYTES),
    };
    if let Some(pid) = du.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
        // Fails if it has ended, or has a lower limit.
        let _ = prlimit(Some(pid), Resource::Data, limit);
    }
}

/// Like [`measure`], with the `du` of a running container. The session can falsify the result.
pub async fn measure_inside(
    runtime: &dyn Runtime,
    target: &DiskTarget,
    folders: &[PathBuf],
) -> Result<DiskUsage, RuntimeError> {
    let [bytes, files] = UNITS;
    let script = format!(r#"PATH=/bin:/usr/bin:$PATH; du -sx {bytes} -- "$@"; echo; du -sx {files} -- "$@""#);
    let mut command = ["/bin/sh", "-c", &script, "sh"].map(str::to_owned).to_vec();
    command.extend(folders.iter().map(|folder| folder.to_string_lossy().into_owned()));
    let request = ExecRequest {
        command,
        ..ExecRequest::default()
    };
    let mut program = runtime.exec(&target.session, target.start_id, &request).await?;
    let (mut output, mut read) = (Vec::new(), 0);
    while read < MAX_OUTPUT_BYTES
        && let Some(Ok((channel, bytes))) = program.output.next().await
    {
        read += bytes.len();
        output.extend(bytes.iter().filter(|_| channel == Channel::Stdout));
    }
    let output = String::from_utf8_lossy(&output);
    let (bytes, files) = output.split_once("\n\n").unwrap_or_default();
    parse(folders, bytes, files)
}

fn parse(folders: &[PathBuf], kibibytes: &str, files: &str) -> Result<DiskUsage, RuntimeError> {
    fn lines(output: &str) -> impl Iterator<Item = (u64, &Path)> {
        let fields = output.lines().filter_map(|line| line.split_once('\t'));
        fields.filter_map(|(number, path)| Some((number.parse().ok()?, Path::new(path))))
    }
    let sum = |output| lines(output).fold(0, |sum: u64, (number, _)| sum.saturating_add(number));
    let home = lines(kibibytes).find(|(_, path)| folders.first().is_some_and(|home| home == path));
    let (home, _) =
        home.ok_or_else(|| failed(io::Error::other("`du` is missing, or cannot read the home")))?;
    Ok(DiskUsage {
        home_bytes: home.saturating_mul(1024),
        total: Amount {
            bytes: sum(kibibytes).saturating_mul(1024),
            files: sum(files),
        },
    })
}

/// Returns the error of a failed measurement.
pub fn failed(source: io::Error) -> RuntimeError {
    RuntimeError::Io {
        what: "cannot measure disk space".to_owned(),
        source,
    }
}
