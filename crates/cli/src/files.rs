//! Copies files as tar archives. `regent session cp` uses this code locally, and nodes start it in sessions as
//! `regent internal files`, with the user and the limits of the session. Pods run a script with the same arguments.

pub(crate) mod pack;
#[cfg(test)]
mod tests;
pub(crate) mod unpack;
pub(crate) mod windows_paths;

use std::io;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use anyhow::bail;
use futures::{Stream, StreamExt as _, stream};
use regent_types::exec::files::{DENIED, INVALID_ARCHIVE, NO_SUCH_FILE, READY};
use signal_hook::consts::SIGTERM;
use tokio_util::bytes::Bytes;
use tokio_util::io::{ReaderStream, StreamReader, SyncIoBridge};

use crate::{os, output, tokio_runtime};
use pack::Order;
use unpack::Destination;

/// Size of the buffers between files and the network.
pub(crate) const BUFFER_BYTES: usize = 128 << 10;
/// The library lacks this number on Windows.
const SIGHUP: i32 = 1;

/// Runs `regent internal files`, or returns `None` for other arguments. Runs before the command line is parsed, because
/// the variables of a session are no settings of Regent.
pub fn run_internal() -> Option<ExitCode> {
    let arguments = std::env::args_os().skip(1);
    let arguments: Vec<String> = arguments
        .map(|word| word.into_string().ok())
        .collect::<Option<_>>()?;
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let Err(error) = serve(arguments.strip_prefix(&["internal", "files"])?) else {
        return Some(ExitCode::SUCCESS);
    };
    output::error(&error);
    let code = match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => NO_SUCH_FILE,
        Some(io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem) => DENIED,
        // The library reports a damaged archive as `Other`, which no system call does.
        Some(io::ErrorKind::Other) => INVALID_ARCHIVE,
        _ => 1,
    };
    Some(ExitCode::from(code))
}

fn serve(arguments: &[&str]) -> anyhow::Result<()> {
    let destination = match *arguments {
        ["pack", path] => {
            // Without the line buffer of stdout.
            let stdout = os::duplicate(&output::stdout())?;
            return pack::pack(path, Order::FoldersFirst, stdout);
        }
        ["unpack", folder] => Destination::created(folder)?,
        ["unpack", path, source] => Destination::new(path, source, true)?,
        _ => bail!("unknown arguments; restart the session, so that it uses the version of its agent"),
    };
    output::bytes(READY)?;
    let runtime = tokio_runtime::single_threaded()?;
    let archive = ReaderStream::with_capacity(tokio::io::stdin(), BUFFER_BYTES);
    let signals = vec![SIGHUP, SIGTERM];
    let result = runtime.block_on(receive(archive, destination, signals));
    // A thread may still wait for input.
    runtime.shutdown_background();
    result
}

/// Extracts an archive. One of `signals` ends this process, but only after the incomplete files are removed.
pub(crate) async fn receive(
    mut archive: impl Stream<Item = io::Result<Bytes>> + Send + Unpin + 'static,
    destination: Destination,
    signals: Vec<i32>,
) -> anyhow::Result<()> {
    let signals = signals.into_iter().map(|kind| Ok((kind, os::signal(kind)?)));
    let mut signals = signals.collect::<io::Result<Vec<_>>>()?;
    let received = Arc::new(OnceLock::new());
    let report = Arc::clone(&received);
    let archive = stream::poll_fn(move |context| {
        for (kind, signal) in &mut signals {
            if signal.poll_recv(context).is_ready() {
                report.get_or_init(|| *kind);
                return Poll::Ready(Some(Err(io::Error::other("interrupted"))));
            }
        }
        archive.poll_next_unpin(context)
    });
    let archive = SyncIoBridge::new(StreamReader::new(archive));
    let result = tokio::task::spawn_blocking(move || unpack::unpack(archive, &destination)).await?;
    if let Some(kind) = received.get() {
        // A shell ends its loop only if the signal has killed the program.
        signal_hook::low_level::emulate_default_handler(*kind)?;
    }
    result
}

/// Returns a local path of the command line with `/` as its only separator.
pub(crate) fn local_path(path: &str) -> String {
    if cfg!(windows) {
        windows_paths::with_slashes(path)
    } else {
        path.to_owned()
    }
}

/// Splits a path into its folder and its last name. Paths such as `/`, `a/.` and `..` have no name, and stand for the
/// contents of a folder. [`Path`](std::path::Path) would ignore a final dot.
pub(crate) fn split(path: &str) -> (&str, Option<&str>) {
    let path = path.trim_end_matches('/');
    let (folder, name) = path.rfind('/').map_or((".", path), |at| path.split_at(at + 1));
    (
        folder,
        Some(name).filter(|name| !matches!(*name, "" | "." | "..")),
    )
}
