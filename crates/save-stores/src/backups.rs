//! Writes scheduled backups to a directory.
//!
//! Every node with a backup directory writes backups, because those of the leader alone would be lost with its machine. The
//! file names in the directory decide when the next backup is due. A restart therefore does not cause an extra backup, and
//! nodes that share a directory write one backup between them. Failures are reported as a problem, and retried.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use regent_node::cluster::ClusterHandle;
use regent_node::options::{BackupSchedule, millis};
use regent_node::problems::{NodeProblems, ProblemCode};
use regent_node::readiness::Readiness;
use regent_node::replica::Backup;
use regent_types::Time;
use tokio_util::sync::CancellationToken;

use crate::recovery::encryption;

/// Maximum interval between checks of the directory. A backup is late by at most this much.
const MAX_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Delay of the backup that follows a rotation of the keys.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which an unfinished backup is a problem.
const MAX_DURATION: Duration = Duration::from_mins(5);
/// File extension of a complete backup.
const BACKUP_EXTENSION: &str = "backup";
/// File extension of a backup that is being written.
const PARTIAL_EXTENSION: &str = "part";

/// Writes backups until `stop` is cancelled.
pub async fn run(
    cluster: ClusterHandle,
    readiness: Arc<Readiness>,
    schedule: BackupSchedule,
    problems: NodeProblems,
    stop: CancellationToken,
) {
    let check_interval = MAX_CHECK_INTERVAL.min(schedule.every);
    let mut has_checked = false;
    loop {
        let rotated_at = cluster.node().view().state.rotated_at();
        if readiness.check().is_ok() {
            // If nodes share a directory, the followers give the leader one interval to write the backup.
            let leads = cluster.node().leadership().borrow().own.is_some();
            let grace = if leads { Duration::ZERO } else { check_interval };
            let skips_first = !leads && !std::mem::replace(&mut has_checked, true);
            let describe = |error: &str| {
                format!(
                    "it cannot write a backup to {}: {error}",
                    schedule.folder.display()
                )
            };
            let report_hang = async {
                tokio::time::sleep(MAX_DURATION).await;
                problems.set(
                    ProblemCode::BackupFailing,
                    Some(describe("the disk does not answer")),
                );
                std::future::pending().await
            };
            let result = tokio::select! {
                never = report_hang => never,
                () = stop.cancelled() => return,
                result = back_up_if_due(&cluster, &schedule, &problems, grace, skips_first, &stop) => result,
            };
            problems.set(
                ProblemCode::BackupFailing,
                result.as_ref().err().map(|error| describe(error)),
            );
            match result {
                Ok(None) => {}
                Ok(Some(path)) => {
                    metrics::counter!("regent_backups_total", "outcome" => "done").increment(1);
                    tracing::info!(path = %path.display(), "wrote backup");
                }
                Err(error) => {
                    metrics::counter!("regent_backups_total", "outcome" => "failed").increment(1);
                    let directory = schedule.folder.display();
                    tracing::error!(%directory, error, "failed to write backup; retrying");
                }
            }
        }
        let rotated = async {
            while cluster.node().view().state.rotated_at() == rotated_at {
                tokio::time::sleep(ROTATION_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(check_interval) => {}
            () = rotated => has_checked = true,
        }
    }
}

/// Writes a backup if one is due, and deletes the oldest ones beyond the configured number. Returns the path of the new
/// backup. With `skips_first`, a missing first backup is not due yet.
async fn back_up_if_due(
    cluster: &ClusterHandle,
    schedule: &BackupSchedule,
    problems: &NodeProblems,
    grace: Duration,
    skips_first: bool,
    stop: &CancellationToken,
) -> Result<Option<PathBuf>, String> {
    let view = cluster.node().view();
    let Some(cluster_id) = view.state.cluster_id().map(ToString::to_string) else {
        return Ok(None);
    };
    let now = regent_raft::time::system::wall_ms();
    let directory = schedule.folder.clone();
    let keep = schedule.keep;
    let newest = {
        let directory = directory.clone();
        let cluster_id = cluster_id.clone();
        // Agents stop trusting the CA in a backup from before a rotation, so such a backup does not count.
        let rotated_at = view.state.rotated_at().0;
        blocking(move || {
            let newest = list(&directory, &cluster_id)?
                .into_iter()
                .rfind(|backup| backup.revision >= rotated_at);
            Ok(newest.map(|backup| backup.created_at))
        })
        .await?
    };
    if let Some(newest) = newest {
        problems.record_backup(Time(newest));
        #[expect(clippy::cast_precision_loss, reason = "seconds since 1970 are far below 2^53")]
        metrics::gauge!("regent_backup_last_success_timestamp_seconds").set((newest / 1_000) as f64);
        // A backup from the future was written before the wall clock was corrected, and does not count.
        if newest <= now && now - newest < millis(schedule.every + grace) {
            return Ok(None);
        }
    } else if skips_first {
        return Ok(None);
    }
    let view = cluster.read().await.map_err(|error| error.to_string())?;
    let backup = view.backup();
    let node = cluster.id();
    let stop = stop.clone();
    let written = blocking(move || {
        let name = format!("regent-{cluster_id}-{now:013}-{:016}", backup.state.revision().0);
        let path = write(&directory, &name, &format!("node-{node}"), &backup, stop)?;
        let backups = list(&directory, &cluster_id)?;
        for old in backups.iter().rev().skip(keep) {
            match fs::remove_file(&old.path) {
                // Another node that shares the directory may have deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        Ok(path)
    });
    let path = written.await?;
    problems.record_backup(Time(now));
    Ok(Some(path))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

struct BackupFile {
    path: PathBuf,
    /// Unix time in milliseconds, from the file name.
    created_at: u64,
    revision: u64,
}

/// Returns the backups of a cluster, oldest first.
fn list(directory: &Path, cluster_id: &str) -> io::Result<Vec<BackupFile>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut backups = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let backup = path.file_name().and_then(|name| {
            let name = name.to_str()?.strip_suffix(BACKUP_EXTENSION)?.strip_suffix('.')?;
            let rest = name
                .strip_prefix("regent-")?
                .strip_prefix(cluster_id)?
                .strip_prefix('-')?;
            let (created_at, revision) = rest.split_once('-')?;
            Some(BackupFile {
                path: path.clone(),
                created_at: created_at.parse().ok()?,
                revision: revision.parse().ok()?,
            })
        });
        backups.extend(backup);
    }
    // File names have the time in a fixed width, so they sort by age.
    backups.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(backups)
}

/// Writes a backup to a temporary file and renames it after it has reached the disk. Only the owner can read the file,
/// because it contains password hashes.
fn write(
    directory: &Path,
    name: &str,
    writer: &str,
    backup: &Backup,
    stop: CancellationToken,
) -> io::Result<PathBuf> {
    fs::create_dir_all(directory)?;
    // The name is fixed per node, so that the next backup replaces a file that a crash left behind.
    let partial = directory.join(format!("regent-{writer}.{PARTIAL_EXTENSION}"));
    match fs::remove_file(&partial) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)?;
    let mut output = BufWriter::with_capacity(1 << 20, StoppableFile { file, stop });
    let written = encryption::write(backup, None, &mut output).and_then(|()| output.flush());
    let synced = written.and_then(|()| output.get_ref().file.sync_all());
    let renamed = synced.and_then(|()| {
        let path = directory.join(format!("{name}.{BACKUP_EXTENSION}"));
        fs::rename(&partial, &path)?;
        File::open(directory)?.sync_all()?;
        Ok(path)
    });
    if renamed.is_err() {
        // The disk may be full.
        let _ = fs::remove_file(&partial);
    }
    renamed
}

/// File whose writes fail once the node stops, so that a large backup does not delay the shutdown.
struct StoppableFile {
    file: File,
    stop: CancellationToken,
}

impl Write for StoppableFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.stop.is_cancelled() {
            return Err(io::Error::other("the node is stopping"));
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_contains_only_backups_of_the_cluster_by_age() {
        let directory = tempfile::tempdir().unwrap();
        for name in [
            "regent-aa-0000000000300-0000000000000009.backup",
            "regent-aa-0000000000200-0001099511627777.backup",
            "regent-aab-0000000000100-0000000000000001.backup",
            "regent-aa-0000000000100-0000000000000001.backup.bak",
            "regent-aa-x-1.backup",
            "regent-node-1.part",
            "notes.txt",
        ] {
            fs::write(directory.path().join(name), b"").unwrap();
        }
        let backups = list(directory.path(), "aa").unwrap();
        let ages: Vec<u64> = backups.iter().map(|backup| backup.created_at).collect();
        assert_eq!(ages, [200, 300]);
        assert!(list(&directory.path().join("absent"), "aa").unwrap().is_empty());
    }
}
