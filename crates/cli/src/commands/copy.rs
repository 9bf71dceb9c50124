//! `regent session cp`: copies files between this machine and a session.
//!
//! Paths mean what they mean for `cp -a`. [`crate::files`] reads and writes the files on both sides.

use std::io::{self, IsTerminal as _, Write as _};
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::TryStreamExt as _;
use regent_client::Client;
use regent_types::SessionName;
use tokio::sync::oneshot;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use crate::files::pack::{Order, pack};
use crate::files::unpack::{Destination, refuse_received_links};
use crate::files::{self, BUFFER_BYTES, windows_paths};
use crate::{os, output};

pub(super) const COPY_HELP: &str = "\
Paths work as with `cp -a`. Files are replaced only after the complete copy has arrived.

Examples:
  regent session cp web:/var/log/app.log .       Copy a file from the session `web`
  regent session cp ./site web:/srv              Copy a folder to it
  regent session cp ./site/. web:/srv            Copy the contents of a folder
  regent session cp notes.txt web:todo.txt       Copy a file to another name in the working directory
  regent session cp web:data - | gzip >data.tgz  Write a tar archive
  git archive HEAD | regent session cp - web:src Extract a tar archive into a folder";

/// Interval at which the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Local path that means a tar archive on standard input or output.
pub(super) const STDIO: &str = "-";

/// Flags of `regent session cp`.
#[derive(Debug, clap::Args)]
pub(crate) struct CopyArgs {
    /// File or folder: a local path, NAME:PATH in a session, or `-` for a tar archive on stdin.
    #[arg(value_name = "SOURCE")]
    source: Location,
    /// Destination: a local path, NAME:PATH in a session, or `-` for a tar archive on stdout. An existing folder
    /// receives the source under its own name.
    #[arg(value_name = "DESTINATION")]
    destination: Location,
}

/// A path on this machine, or `NAME:PATH` in a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Location {
    Local(String),
    Session(SessionName, String),
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_drive = cfg!(windows) && windows_paths::has_drive(text);
        match text.split_once(':') {
            Some((name, path)) if !is_drive && !name.contains(std::path::is_separator) => {
                let session = name
                    .parse::<SessionName>()
                    .map_err(|error| format!("{error}; write ./{text} for a local path"))?;
                if path == "~" || path.starts_with("~/") {
                    return Err(
                        "`~` is not expanded in a session; use a relative or an absolute path".to_owned(),
                    );
                }
                let path = if path.is_empty() { "." } else { path };
                Ok(Self::Session(session, path.to_owned()))
            }
            _ if text.is_empty() => Err("the path is empty".to_owned()),
            _ => Ok(Self::Local(files::local_path(text))),
        }
    }
}

pub(super) async fn run(client: &Client, args: CopyArgs) -> anyhow::Result<()> {
    match (args.source, args.destination) {
        (Location::Session(session, path), Location::Local(to)) => {
            refuse_received_links(&to)?;
            download(client, &session, &path, &to).await
        }
        (Location::Local(from), Location::Session(session, path)) => {
            refuse_received_links(&from)?;
            upload(client, &session, from, &path).await
        }
        _ => bail!("one of both locations must be in a session, such as web:/tmp"),
    }
}

async fn download(client: &Client, session: &SessionName, path: &str, to: &str) -> anyhow::Result<()> {
    let destination = (to != STDIO)
        .then(|| Destination::new(to, path, false).map(Destination::with_umask))
        .transpose()?;
    ensure!(
        destination.is_some() || !output::stdout().is_terminal(),
        "`-` writes a tar archive; redirect it to a file or pipe"
    );
    let mut progress = Progress::new();
    let archive = client.download_files(session, path).await?;
    let mut archive = archive.inspect_ok(move |piece| progress.add(piece.len()));
    if let Some(destination) = destination {
        let signals = os::ending_signals();
        return files::receive(archive.map_err(io::Error::other), destination, signals).await;
    }
    while let Some(piece) = archive.try_next().await? {
        // Unlike a list, an archive is useless if its reader ends early.
        output::bytes(&piece).map_err(|error| anyhow!("the archive is incomplete: {:#}", anyhow!(error)))?;
    }
    Ok(())
}

async fn upload(client: &Client, session: &SessionName, from: String, path: &str) -> anyhow::Result<()> {
    let source = (from != STDIO).then(|| files::split(&from).1.unwrap_or(".").to_owned());
    if source.is_some() {
        // Before the request, which wakes the session.
        std::fs::symlink_metadata(&from).with_context(|| format!("cannot copy {from}"))?;
    } else {
        ensure!(
            !io::stdin().is_terminal(),
            "`-` reads a tar archive; pass it through a pipe"
        );
    }
    let (reader, writer) = tokio::io::duplex(BUFFER_BYTES);
    let mut writer = SyncIoBridge::new(writer);
    let (report, failure) = oneshot::channel();
    // Not a task, because the runtime would wait for a read of stdin.
    std::thread::spawn(move || {
        let written = if from == STDIO {
            io::copy(&mut io::stdin(), &mut writer)
                .map(drop)
                .context("cannot read stdin")
        } else {
            pack(&from, Order::FoldersTwice, &mut writer)
        };
        // A closed pipe means that the upload has failed, and its error explains more.
        let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
        if let Err(error) = written
            && !error.downcast_ref().is_some_and(is_closed)
        {
            // Dropping the writer would end the request as if the archive were complete.
            let _ = report.send((error, writer));
        }
    });
    let mut progress = Progress::new();
    let pieces =
        ReaderStream::with_capacity(reader, BUFFER_BYTES).inspect_ok(move |piece| progress.add(piece.len()));
    tokio::select! {
        biased;
        Ok((error, _writer)) = failure => Err(error),
        uploaded = client.upload_files(session, path, source.as_deref(), pieces) => Ok(uploaded?),
    }
}

/// Prints the number of copied bytes, if standard error is a terminal.
struct Progress {
    bytes: u64,
    started: Instant,
    printed: Option<Instant>,
    is_shown: bool,
}

impl Progress {
    fn new() -> Self {
        Self {
            bytes: 0,
            started: Instant::now(),
            printed: None,
            is_shown: io::stderr().is_terminal(),
        }
    }

    fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        let is_due = self
            .printed
            .is_none_or(|printed| printed.elapsed() >= PROGRESS_INTERVAL);
        if self.is_shown && is_due {
            self.printed = Some(Instant::now());
            self.print();
        }
    }

    fn print(&self) {
        let mib = self.bytes >> 20;
        let kib_per_second = u128::from(self.bytes >> 10) * 1_000 / self.started.elapsed().as_millis().max(1);
        let rate = kib_per_second >> 10;
        // Only information.
        let _ = write!(io::stderr().lock(), "\r{mib} MiB, {rate} MiB/s ");
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.printed.is_some() {
            self.print();
            let _ = writeln!(io::stderr().lock());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed() {
        let session = |path: &str| Location::Session(SessionName::new("web").unwrap(), path.to_owned());
        assert_eq!("web:/tmp".parse(), Ok(session("/tmp")));
        assert_eq!("web:".parse(), Ok(session(".")));
        assert_eq!("./a:b".parse(), Ok(Location::Local("./a:b".into())));
        assert_eq!("notes".parse(), Ok(Location::Local("notes".into())));
        assert!("web:~".parse::<Location>().is_err());
        assert!("No Session:a".parse::<Location>().is_err());
    }
}
