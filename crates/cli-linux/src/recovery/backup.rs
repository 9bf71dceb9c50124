//! `regent cluster backup`: writes a temporary file, and verifies its bytes on the way. Only then does the backup get its name.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use regent_cli::Interrupted;
use regent_client::{Client, Consistency};
use regent_server::recovery::encryption::{self, ReadError};
use regent_server::recovery::{RecoveryKey, SnapshotError, Summary};
use serde::Serialize;

use super::{ContentRecord, describe, parent, print};
use crate::input;
use crate::output::{self, Format};
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;

/// A download fails after this time without data.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// Description of a backup with a higher feature level than this program has.
const NEWER_CONTENT: &str = "intact; restoring it needs the version that the nodes run";

const BACKUP_HELP: &str = "\
If the cluster has a store of homes, the backup is encrypted, and a restore needs the output of
`regent cluster recovery-key`. Otherwise keep the backup secret: it contains password hashes.

Example:
  regent cluster backup monday.backup";

/// Flags of `regent cluster backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = BACKUP_HELP)]
pub(crate) struct BackupArgs {
    /// File to create, or `-` for standard output.
    file: PathBuf,
    /// Accept the state of any reachable node, even without a quorum. Recent changes may be missing.
    #[arg(long)]
    stale: bool,
}

/// Downloads a backup from a node.
pub(crate) async fn run(client: &Client, args: BackupArgs, format: Format) -> anyhow::Result<()> {
    let output = &args.file;
    let client = if args.stale {
        client.with_consistency(Consistency::Stale)
    } else {
        client.clone()
    };
    if let Some(mut stream) = open_stream(output)? {
        let size = download(&client, None, &mut [&mut stream], output).await?;
        output::note(&format!(
            "wrote {size} bytes; verify them with `regent cluster restore --dry-run`"
        ));
        return Ok(());
    }
    if output.exists() {
        return Err(UsageError(format!(
            "{} already exists: choose another name, or delete the file",
            output.display()
        ))
        .into());
    }
    // Without a handler, a signal would leave the temporary file behind.
    let mut signals = ShutdownSignals::new()?;
    tokio::select! {
        created = create(&client, output, format) => created,
        () = signals.received() => Err(Interrupted("interrupted; no file was created".to_owned()).into()),
    }
}

/// Downloads a backup into a new file, and describes it.
async fn create(client: &Client, output: &Path, format: Format) -> anyhow::Result<()> {
    let folder = parent(output);
    // Temporary files are readable by their owner only, which the password hashes in a backup require.
    let mut temporary = tempfile::Builder::new()
        .prefix(".regent-backup-")
        .tempfile_in(folder)
        .with_context(|| format!("cannot create a file in {}", folder.display()))?;
    let write_failed = || format!("cannot write {}", output.display());
    // A key for this one download verifies the file, so the recovery key need not be on this machine.
    let key = encryption::new_key();
    let (received, mut copy) = io::pipe()?;
    let verified = tokio::task::spawn_blocking({
        let path = output.to_owned();
        let key = key.clone();
        move || verify(&path, received, &key)
    });
    let size = download(client, Some(&key), &mut [&mut temporary, &mut copy], output).await?;
    drop(copy);
    temporary.as_file().sync_all().with_context(write_failed)?;
    let info = verified.await??;
    temporary
        .persist_noclobber(output)
        .map_err(|error| error.error)
        .with_context(write_failed)?;
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .with_context(write_failed)?;
    let record = BackupRecord {
        file: output.to_owned(),
        bytes: size,
        content: info.as_ref().map(ContentRecord::new),
    };
    print(format, &record, || {
        let content = info.as_ref().map_or(NEWER_CONTENT.to_owned(), describe);
        output::line(format!("created {} ({size} bytes): {content}", output.display()))
    })
}

/// Writes a backup to each of `files` while it is downloaded. Returns its size.
async fn download(
    client: &Client,
    key: Option<&RecoveryKey>,
    files: &mut [&mut dyn Write],
    path: &Path,
) -> anyhow::Result<usize> {
    let write_failed = || format!("cannot write {}", path.display());
    let mut chunks = client.backup(key.map(encryption::recipient_of)).await?;
    let mut size = 0;
    loop {
        let next = tokio::time::timeout(DOWNLOAD_IDLE_TIMEOUT, chunks.next()).await;
        let next = next.with_context(|| {
            format!("received no data for {DOWNLOAD_IDLE_TIMEOUT:?}; the backup is incomplete")
        })?;
        let Some(chunk) = next else { break };
        // The error of the client would add advice about a cluster that was never reached.
        let chunk = chunk.map_err(|error| {
            let cause = anyhow::Error::new(error).root_cause().to_string();
            anyhow::anyhow!(
                "the download was interrupted ({cause}), so the backup is incomplete; repeat this command"
            )
        })?;
        for file in &mut *files {
            file.write_all(&chunk).with_context(write_failed)?;
        }
        size += chunk.len();
    }
    for file in files {
        file.flush().with_context(write_failed)?;
    }
    Ok(size)
}

/// Reads a backup as a restore would. Returns `None` if it is intact, but too new for this program.
fn verify(path: &Path, mut input: impl Read, key: &RecoveryKey) -> anyhow::Result<Option<Summary>> {
    let backup = encryption::read(path, &mut input, Some(key));
    // The download must be able to write the rest.
    io::copy(&mut input, &mut io::sink())?;
    match backup {
        Ok(backup) => Ok(Some(backup.state.summary())),
        // Its checksums are right. A scheduled backup must not fail because the cluster was upgraded first.
        Err(ReadError::Content(SnapshotError::Level(_))) => Ok(None),
        Err(error) => Err(error).context("no file was created; repeat this command"),
    }
}

/// Opens standard output, a pipe or a device. Returns `None` for a path to a regular file.
fn open_stream(path: &Path) -> anyhow::Result<Option<Box<dyn Write>>> {
    if input::is_standard(path) || path == Path::new("/dev/stdout") {
        return Ok(Some(Box::new(output::stdout())));
    }
    let is_stream = std::fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir());
    if !is_stream {
        return Ok(None);
    }
    let file = File::options().write(true).open(path);
    let file = file.with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Some(Box::new(file)))
}

/// JSON output of `backup`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BackupRecord {
    file: PathBuf,
    bytes: usize,
    /// `None` if this program is too old to read it.
    #[serde(flatten)]
    content: Option<ContentRecord>,
}
