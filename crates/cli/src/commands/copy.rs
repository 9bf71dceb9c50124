//! `regent session cp`: copies files between this machine and a session.
//!
//! Invariant: an archive from a session writes only below the destination, under the requested name. Sessions are not trusted.

use std::fs;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures::TryStreamExt as _;
use regent_client::Client;
use regent_types::{Code, SessionName};
use tar::{Archive, Builder, Entry, EntryType};
use tokio_util::io::{ReaderStream, StreamReader, SyncIoBridge};

pub(super) const COPY_HELP: &str = "\
Examples:
  regent session cp web:/var/log/app.log .       Copy a file from the session `web`
  regent session cp ./site web:/srv              Copy a folder to it
  regent session cp notes.txt web:todo.txt       Copy a file to another name in the working directory";

const INCOMPLETE: &str = "the copy is incomplete; check that the session runs and may read all files";
/// Interval at which the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Size of the buffer between the archive and the network.
const BUFFER_BYTES: usize = 256 << 10;

/// Flags of `regent session cp`.
#[derive(Debug, clap::Args)]
pub(crate) struct CopyArgs {
    /// File or folder: a local path, or NAME:PATH in a session.
    #[arg(value_name = "SOURCE")]
    source: Location,
    /// Destination: a local path, or NAME:PATH in a session. An existing folder receives the source under its own name.
    #[arg(value_name = "DESTINATION")]
    destination: Location,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    Local(PathBuf),
    Session(SessionName, String),
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((name, path)) if !name.contains('/') => {
                let session = name.parse::<SessionName>().map_err(|error| error.to_string())?;
                let path = if path.is_empty() { "." } else { path };
                Ok(Self::Session(session, path.to_owned()))
            }
            _ => Ok(Self::Local(text.into())),
        }
    }
}

pub(super) async fn run(client: &Client, args: CopyArgs) -> anyhow::Result<()> {
    match (args.source, args.destination) {
        (Location::Session(session, path), Location::Local(to)) => {
            download(client, &session, &path, to).await
        }
        (Location::Local(from), Location::Session(session, path)) => {
            upload(client, &session, from, &path).await
        }
        _ => bail!("one of both locations must be in a session, such as web:/tmp"),
    }
}

async fn download(client: &Client, session: &SessionName, path: &str, to: PathBuf) -> anyhow::Result<()> {
    let archive = client.download_files(session, path).await?;
    let archive = SyncIoBridge::new(StreamReader::new(archive.map_err(io::Error::other)));
    let source = path.to_owned();
    tokio::task::spawn_blocking(move || {
        let mut archive = Archive::new(CountedReader::new(archive));
        extract(&mut archive, &source, &to)?;
        // The connection breaks after the end of the archive if `tar` has skipped a file.
        io::copy(&mut archive.into_inner(), &mut io::sink()).context(INCOMPLETE)?;
        Ok(())
    })
    .await?
}

/// Extracts the archive of the file or folder `source`.
fn extract(archive: &mut Archive<impl Read>, source: &str, to: &Path) -> anyhow::Result<()> {
    let target = Target::new(source, to)?;
    let mut is_empty = true;
    for entry in archive.entries()? {
        let mut entry = entry.context(INCOMPLETE)?;
        let path = entry.path()?.into_owned();
        target.extract(&mut entry, &path)?;
        is_empty = false;
    }
    ensure!(!is_empty, "the archive from the session is empty");
    Ok(())
}

/// Destination of an archive.
struct Target {
    /// Existing folder that contains everything that is written.
    folder: PathBuf,
    /// New name for the first component of the paths in the archive.
    name: Option<PathBuf>,
}

impl Target {
    fn new(source: &str, to: &Path) -> anyhow::Result<Self> {
        // Sources such as `.` and `/` have no name, and their archives contain their contents.
        let name = source.trim_end_matches('/').rsplit('/').next();
        let name = name
            .filter(|name| !matches!(*name, "" | "." | ".."))
            .map(PathBuf::from);
        if name.is_none() {
            fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
        }
        if to.is_dir() {
            let folder = to.canonicalize()?;
            return Ok(Self { folder, name });
        }
        let name = to
            .file_name()
            .with_context(|| format!("{} is not a file name", to.display()))?;
        let parent = match to.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let folder = parent
            .canonicalize()
            .with_context(|| format!("cannot write to {}", parent.display()))?;
        Ok(Self {
            folder,
            name: Some(name.into()),
        })
    }

    fn extract(&self, entry: &mut Entry<'_, impl Read>, path: &Path) -> anyhow::Result<()> {
        let local = self.local_path(path)?;
        let failed = || format!("cannot write {}", local.display());
        match entry.header().entry_type() {
            EntryType::Directory => fs::create_dir_all(&local).with_context(failed)?,
            EntryType::Link => {
                let linked = entry
                    .link_name()?
                    .context("the archive contains a link without a target")?;
                let linked = self.local_path(&linked)?;
                remove_file(&local)
                    .and_then(|()| fs::hard_link(linked, &local))
                    .with_context(failed)?;
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Symlink => {
                remove_file(&local).with_context(failed)?;
                entry.unpack(&local).with_context(failed)?;
            }
            kind => crate::output::note(&format!("skipped {}: {kind:?}", path.display())),
        }
        Ok(())
    }

    /// Returns the local path for a path in the archive. Rejects paths that leave the folder.
    fn local_path(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let refuse = || format!("refused {}: it is outside of the destination", path.display());
        let mut parts = path
            .components()
            .filter(|component| *component != Component::CurDir)
            .peekable();
        let mut local = self.folder.clone();
        if parts.peek().is_some()
            && let Some(name) = &self.name
        {
            ensure!(matches!(parts.next(), Some(Component::Normal(_))), refuse());
            local.push(name);
        }
        for part in parts {
            let Component::Normal(name) = part else {
                bail!(refuse())
            };
            // A link in the archive could lead elsewhere.
            ensure!(!local.is_symlink(), refuse());
            local.push(name);
        }
        Ok(local)
    }
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

async fn upload(client: &Client, session: &SessionName, from: PathBuf, path: &str) -> anyhow::Result<()> {
    let metadata = fs::metadata(&from).with_context(|| format!("cannot read {}", from.display()))?;
    let own_name = from
        .canonicalize()?
        .file_name()
        .and_then(|name| name.to_str())
        .context("choose a file or folder with a name in UTF-8")?
        .to_owned();
    let (folder, name) = if path.ends_with('/') || is_folder(client, session, path).await? {
        (path, own_name)
    } else {
        match path.rsplit_once('/') {
            Some(("", name)) => ("/", name.to_owned()),
            Some((folder, name)) => (folder, name.to_owned()),
            None => (".", path.to_owned()),
        }
    };
    let (reader, writer) = tokio::io::duplex(BUFFER_BYTES);
    let writer = SyncIoBridge::new(writer);
    let packing = tokio::task::spawn_blocking(move || {
        let mut archive = Builder::new(writer);
        archive.follow_symlinks(false);
        if metadata.is_dir() {
            archive.append_dir_all(&name, &from)?;
        } else {
            archive.append_file(&name, &mut fs::File::open(&from)?)?;
        }
        archive.into_inner()?.shutdown()
    });
    let mut progress = Progress::new();
    let pieces =
        ReaderStream::with_capacity(reader, BUFFER_BYTES).inspect_ok(move |piece| progress.add(piece.len()));
    let uploaded = client.upload_files(session, folder, pieces).await;
    // The error of the session explains more than a broken connection to it.
    uploaded?;
    packing.await?.context("cannot read the files")
}

/// Returns whether a path in a session is a folder or a link to one.
async fn is_folder(client: &Client, session: &SessionName, path: &str) -> anyhow::Result<bool> {
    match client.download_files(session, &format!("{path}/.")).await {
        Ok(_) => Ok(true),
        Err(error) if error.code() == Some(Code::FileNotFound) => Ok(false),
        Err(error) => Err(error.into()),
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

struct CountedReader<R> {
    reader: R,
    progress: Progress,
}

impl<R: Read> CountedReader<R> {
    fn new(reader: R) -> Self {
        Self {
            reader,
            progress: Progress::new(),
        }
    }
}

impl<R: Read> Read for CountedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.reader.read(buffer)?;
        self.progress.add(size);
        Ok(size)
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
        assert!("No Session:a".parse::<Location>().is_err());
    }

    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (path, kind, content) in entries {
            let mut header = tar::Header::new_gnu();
            // `set_path` rejects the paths that a malicious session would use.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o755);
            let mut data = content.as_bytes();
            if matches!(kind, EntryType::Symlink | EntryType::Link) {
                header.set_link_name_literal(content).unwrap();
                data = &[];
            }
            header.set_size(data.len() as u64);
            header.set_cksum();
            archive.append(&header, data).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn archive_is_extracted_under_its_own_or_a_new_name() {
        let folder = tempfile::tempdir().unwrap();
        let site = archive(&[
            ("site/", EntryType::Directory, ""),
            ("site/index", EntryType::Regular, "page"),
            ("site/link", EntryType::Symlink, "index"),
        ]);
        for (to, found) in [("", "site/index"), ("new", "new/index")] {
            extract(&mut Archive::new(&*site), "site", &folder.path().join(to)).unwrap();
            assert_eq!(fs::read_to_string(folder.path().join(found)).unwrap(), "page");
        }
        assert!(folder.path().join("new/link").is_symlink());
    }

    #[test]
    fn session_cannot_choose_the_local_name() {
        let home = tempfile::tempdir().unwrap();
        let forged = archive(&[
            ("./", EntryType::Directory, ""),
            (".bashrc", EntryType::Regular, "x"),
        ]);
        extract(&mut Archive::new(&*forged), "out/results.csv", home.path()).unwrap();
        let names: Vec<_> = fs::read_dir(&home)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(names, ["results.csv"]);
    }

    #[test]
    fn archive_cannot_write_outside_of_the_destination() {
        let folder = tempfile::tempdir().unwrap();
        let outside = folder.path().join("outside");
        let to = folder.path().join("to");
        fs::create_dir_all(&to).unwrap();
        fs::write(&outside, "before").unwrap();
        let link = ("a", EntryType::Symlink, "..");
        for entries in [
            vec![("../outside", EntryType::Regular, "x")],
            vec![("a/../../outside", EntryType::Regular, "x")],
            vec![("/outside", EntryType::Regular, "x")],
            vec![link, ("a/outside", EntryType::Regular, "x")],
            vec![("a", EntryType::Link, "../outside")],
            vec![
                ("a", EntryType::Symlink, "../outside"),
                ("a", EntryType::Regular, "x"),
            ],
        ] {
            let extracted = extract(&mut Archive::new(&*archive(&entries)), "a", &to);
            let replaced_link = entries.len() == 2 && entries[1].0 == "a";
            assert_eq!(extracted.is_ok(), replaced_link, "{entries:?}");
            assert_eq!(fs::read_to_string(&outside).unwrap(), "before", "{entries:?}");
            let _ = fs::remove_file(to.join("a"));
        }
    }
}
