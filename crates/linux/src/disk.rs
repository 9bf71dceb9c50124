//! Measures disk space: that of sessions with `du`, and the free space of file systems.
//!
//! `du` follows no link, stays on one file system, counts hard links once and handles any depth. It reads no file, and only
//! numbers are taken from its output.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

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

/// Measures folders of this machine. The first one is the home. Ignores others that do not exist.
pub async fn measure(folders: &[PathBuf]) -> io::Result<DiskUsage> {
    let kibibytes = run_du("-k", folders).await?;
    // Only GNU's `du` has this option. Others print nothing, which counts as no files.
    let files = run_du("--inodes", folders).await?;
    parse(folders, &kibibytes, &files)
}

async fn run_du(unit: &str, folders: &[PathBuf]) -> io::Result<String> {
    let du = tokio::process::Command::new("du")
        .args(["-sx", unit, "--"])
        .args(folders)
        .kill_on_drop(true)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // Its error messages would have no bound.
        .stderr(Stdio::null())
        .spawn()?;
    limit_memory(&du);
    // The exit code is ignored: `du` fails if a file is deleted during the scan, and still prints the sums.
    let output = du.wait_with_output().await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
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

/// Adds up the outputs of `du -sk` and `du -s --inodes` for these folders. Fails without a size of the first one, the home.
pub fn parse(folders: &[PathBuf], kibibytes: &str, files: &str) -> io::Result<DiskUsage> {
    fn lines(output: &str) -> impl Iterator<Item = (u64, &Path)> {
        let fields = output.lines().filter_map(|line| line.split_once('\t'));
        fields.filter_map(|(number, path)| Some((number.parse().ok()?, Path::new(path))))
    }
    let sum = |output| lines(output).fold(0, |sum: u64, (number, _)| sum.saturating_add(number));
    let home = lines(kibibytes).find(|(_, path)| folders.first().is_some_and(|home| home == path));
    let (home, _) = home.ok_or_else(|| io::Error::other("`du` is missing, or cannot read the home"))?;
    Ok(DiskUsage {
        home_bytes: home.saturating_mul(1024),
        total: Amount {
            bytes: sum(kibibytes).saturating_mul(1024),
            files: sum(files),
        },
    })
}
