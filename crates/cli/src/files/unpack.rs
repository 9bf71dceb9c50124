//! Extracts tar archives that are not trusted.
//!
//! New files first go into a private folder inside the existing folder that will receive them, and so onto its file system.
//! They are renamed after the end of the archive. Invariants: nothing is replaced before that, and no path follows a link
//! below the destination.

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet, btree_map};
use std::fs::{self, File};
use std::hash::BuildHasher as _;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use tar::{Archive, Entry, EntryType};
use tempfile::TempDir;

use super::{split, windows_paths};
use crate::{os, output};

/// Maximum size of the headers of one entry. The library keeps them in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// Pieces of a file that contain only zeros become holes.
static HOLE: [u8; 32 << 10] = [0; 32 << 10];

/// Fails if a local path leads through a link from an earlier download. A session could otherwise choose which folder a
/// later copy reads or writes.
pub(crate) fn refuse_received_links(path: &str) -> anyhow::Result<()> {
    let is_last_followed = path.ends_with('/') || split(path).1.is_none();
    let path: PathBuf = Path::new(path).components().collect();
    for link in path.ancestors().skip(usize::from(!is_last_followed)) {
        ensure!(
            !fs::symlink_metadata(link).is_ok_and(|link| os::is_received_link(&link)),
            "{} is a link that was copied from a session; if you mean {}, name that path",
            link.display(),
            fs::read_link(link)?.display()
        );
    }
    Ok(())
}

/// Place to which an archive is extracted.
pub(crate) struct Destination {
    /// Existing folder that contains everything that is written.
    folder: PathBuf,
    /// First name of all paths in the archive. `None` if the archive has the contents of a folder.
    source: Option<String>,
    /// Name of the copy in `folder`.
    name: Option<String>,
    /// Type that the source must have, and the error otherwise.
    required: Option<(EntryType, String)>,
    /// Umask, if the sender must not open files or folders to other users.
    umask: Option<u32>,
}

impl Destination {
    /// Returns the destination of `cp -a SOURCE PATH`. Unless `follows_link`, a link at `path` needs a final slash to count
    /// as a folder: an earlier copy may have created it.
    pub(crate) fn new(path: &str, source: &str, follows_link: bool) -> anyhow::Result<Self> {
        let source = split(source).1.map(str::to_owned);
        let is_link = Path::new(path).is_symlink();
        if Path::new(path).is_dir() && (follows_link || !is_link) {
            return Ok(Self {
                folder: path.into(),
                name: source.clone(),
                source,
                required: None,
                umask: None,
            });
        }
        let (folder, name) = split(path);
        fs::metadata(if name.is_some() { folder } else { path })
            .with_context(|| format!("cannot copy to {path}"))?;
        let required = if is_link {
            let error = format!("{path} is a link; name its target, or write {path}/ if that is a folder");
            Some((EntryType::Symlink, error))
        } else {
            let error = format!("{path} is not an existing folder");
            path.ends_with('/').then_some((EntryType::Directory, error))
        };
        Ok(Self {
            folder: folder.into(),
            source,
            name: name.map(str::to_owned),
            required,
            umask: None,
        })
    }

    /// Returns a folder that receives all entries. Creates it if it is missing.
    pub(crate) fn created(folder: &str) -> anyhow::Result<Self> {
        fs::create_dir_all(folder).with_context(|| format!("cannot create the folder {folder}"))?;
        Self::new(folder, ".", true)
    }

    /// Applies the umask of this process. Existing folders and files give other users no further rights.
    pub(crate) fn with_umask(self) -> Self {
        Self {
            umask: Some(os::umask()),
            ..self
        }
    }

    /// Returns the mode of a copy.
    fn mode(&self, relative: &Path, sent: u32) -> u32 {
        let Some(umask) = self.umask else { return sent };
        let existing = fs::symlink_metadata(self.folder.join(relative))
            .ok()
            .filter(|old| !old.is_symlink())
            .map(|old| os::mode(&old));
        // The sticky bit restricts.
        existing.map_or(sent, |old| sent & (old | 0o7700) | old & 0o1000) & !umask
    }

    /// Returns the path below `folder` for a path in the archive.
    fn relative(&self, path: &Path, kind: EntryType) -> anyhow::Result<PathBuf> {
        ensure!(
            !cfg!(windows) || path.to_str().is_some_and(windows_paths::is_literal),
            "refused {}: Windows does not allow this name; copy to `-` for an archive",
            path.display()
        );
        let refused = || {
            io::Error::other(format!(
                "refused {}: it is outside of the destination",
                path.display()
            ))
        };
        let mut parts = path
            .components()
            .filter(|part| !matches!(part, Component::CurDir | Component::RootDir));
        if let Some(source) = &self.source
            && parts.next() != Some(Component::Normal(source.as_ref()))
        {
            bail!(refused());
        }
        let below: PathBuf = parts.collect();
        if below
            .components()
            .any(|part| !matches!(part, Component::Normal(_)))
        {
            bail!(refused());
        }
        if let Some((required, error)) = &self.required {
            let top = below.file_name().map_or(kind, |_| EntryType::Directory);
            ensure!(top == *required, "{error}");
        }
        Ok(self
            .name
            .iter()
            .map(Path::new)
            .chain(below.iter().map(Path::new))
            .collect())
    }
}

/// Extracts an archive. Changes no file unless the archive has its end marker and `reader` ends without an error.
pub(super) fn unpack(mut reader: impl Read, destination: &Destination) -> anyhow::Result<()> {
    const FAILED: &str = "the copy failed";
    let limit = Cell::new(MAX_HEADER_BYTES);
    let mut archive = Archive::new(Input(&mut reader, &limit));
    let mut staging = Staging {
        destination,
        stages: BTreeMap::new(),
        folders: BTreeMap::new(),
        names: HashSet::new(),
    };
    let mut is_empty = true;
    for entry in archive.entries()? {
        let mut entry = entry.context(FAILED)?;
        let kind = entry.header().entry_type();
        if !kind.is_pax_global_extensions() {
            if kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse() {
                limit.set(u64::MAX);
            }
            let relative = destination.relative(&entry.path()?, kind)?;
            let failed = || format!("cannot copy to {}", destination.folder.join(&relative).display());
            staging.add(&mut entry, &relative).with_context(failed)?;
            limit.set(MAX_HEADER_BYTES);
            is_empty = false;
        }
    }
    // `tar` writes the end marker also after an error, which follows it.
    let mut rest = BufReader::new(reader).bytes();
    if let Some(byte) = rest.find(|byte| !matches!(byte, Ok(0))) {
        byte.context(FAILED)?;
        bail!(io::Error::other(
            "data follows the end of the archive; it is damaged, or consists of several archives"
        ));
    }
    ensure!(!is_empty || destination.source.is_none(), "the archive is empty");
    // The archive of a save has no entry for the home itself.
    if destination.source.is_none() && destination.name.is_some() {
        let relative = destination.relative(Path::new("."), EntryType::Directory)?;
        let failed = || format!("cannot copy to {}", destination.folder.join(&relative).display());
        if let Some(staged) = staging
            .locate(&relative, EntryType::Directory)
            .with_context(failed)?
        {
            create_folder(&staged).with_context(failed)?;
            // Only the mode of a home keeps other users from its files. An entry for the folder overrides this.
            #[cfg(unix)]
            if destination.umask.is_some() {
                os::set_mode(&staged, 0o700).with_context(failed)?;
            }
        }
    }
    staging.commit()
}

/// Fails at the end of its input, which the library would take for the end of the archive, and after a number of bytes.
struct Input<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Input<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.0.read(buffer)?;
        if size == 0 && !buffer.is_empty() {
            return Err(io::Error::other("the archive is incomplete"));
        }
        let left = self.1.get().checked_sub(size as u64);
        self.1
            .set(left.ok_or_else(|| io::Error::other("a header is too long"))?);
        Ok(size)
    }
}

/// Files that wait for the end of the archive. Dropping it removes them.
struct Staging<'a> {
    destination: &'a Destination,
    /// Private folders, by the existing folder that receives their contents.
    stages: BTreeMap<PathBuf, TempDir>,
    /// Modes and times of folders. They are set last, because a read-only folder can be neither filled nor moved.
    folders: BTreeMap<PathBuf, (u32, i64)>,
    /// Hashes of the paths of all files. They reveal that a file system takes `README` and `readme` for one name.
    names: HashSet<u64>,
}

impl Staging<'_> {
    fn add(&mut self, entry: &mut Entry<'_, impl Read>, relative: &Path) -> anyhow::Result<()> {
        let header = entry.header();
        let kind = header.entry_type();
        let mode = header.mode()?;
        let time = header.mtime()?.cast_signed();
        let mode = self.destination.mode(relative, mode);
        let staged = self.locate(relative, kind)?;
        if kind.is_dir() {
            if let Some(staged) = staged {
                create_folder(&staged)?;
                #[cfg(unix)]
                os::set_mode(&staged, 0o700)?;
            }
            // The folder that receives the copy keeps its mode.
            if relative.file_name().is_some() {
                self.folders
                    .insert(self.destination.folder.join(relative), (mode, time));
            }
            return Ok(());
        }
        let staged = staged.context("it is a folder, and the source is not")?;
        // The last of several entries with one name counts. If this fails, so does the creation below.
        let is_replaced = fs::remove_file(&staged).is_ok();
        let is_new_name = self.names.insert(self.names.hasher().hash_one(relative));
        ensure!(
            !(is_replaced && is_new_name),
            "this file system takes its name for that of another copied file; copy to `-` for an archive"
        );
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        // The library would take the map of such a file for its content.
        let mut extensions = entry.pax_extensions()?.into_iter().flatten().flatten();
        let is_pax_sparse = extensions.any(|extension| extension.key_bytes().starts_with(b"GNU.sparse."));
        ensure!(
            !is_pax_sparse,
            "sparse files in the pax format are not supported; use the GNU format"
        );
        match kind {
            EntryType::Regular | EntryType::Continuous => write_file(entry, &staged)?,
            EntryType::GNUSparse => drop(entry.unpack(&staged)?),
            EntryType::Symlink | EntryType::Fifo => {
                let Some(created) = os::create_link_or_pipe(kind, &target, &staged) else {
                    let name = relative.display().to_string().replace('\n', "\\n");
                    output::note(&format!("skipped {name}: it is a link or pipe"));
                    return Ok(());
                };
                created?;
            }
            EntryType::Link => {
                // Only to files of this archive. The target may be a symbolic link, so its mode must not be set.
                let target = self.locate(&self.destination.relative(&target, kind)?, kind)?;
                return Ok(fs::hard_link(
                    target.context("it is a hard link to a folder")?,
                    staged,
                )?);
            }
            _ => bail!(io::Error::other("it is a device or has an unknown type")),
        }
        // Without setuid and setgid, because the copy has another owner.
        Ok(os::set_attributes(
            &staged,
            (!kind.is_symlink()).then_some(mode & 0o1777),
            time,
        )?)
    }

    /// Returns the path at which an entry waits, and creates its parents. Returns `None` for an existing folder.
    fn locate(&mut self, relative: &Path, kind: EntryType) -> anyhow::Result<Option<PathBuf>> {
        let mut folder = self.destination.folder.clone();
        let mut parts = relative.iter().peekable();
        let first = loop {
            let Some(part) = parts.next() else { return Ok(None) };
            let path = folder.join(part);
            let existing = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break part,
                existing => existing?.file_type(),
            };
            if !existing.is_dir() {
                ensure!(
                    !kind.is_dir() && parts.peek().is_none(),
                    "{} is not a folder",
                    path.display()
                );
                let is_replaceable =
                    existing.is_file() || existing.is_symlink() || os::is_pipe(existing) && kind.is_fifo();
                ensure!(
                    is_replaceable,
                    "it is a device, pipe or socket, which a copy does not replace"
                );
                break part;
            }
            folder = path;
        };
        let stage = match self.stages.entry(folder) {
            btree_map::Entry::Occupied(stage) => stage.into_mut(),
            btree_map::Entry::Vacant(stage) => {
                let created = os::temporary(0o700)
                    .prefix(".regent-cp-")
                    .tempdir_in(stage.key())?;
                stage.insert(created)
            }
        };
        let mut staged = stage.path().join(first);
        for part in parts {
            create_folder(&staged)?;
            staged.push(part);
        }
        Ok(Some(staged))
    }

    fn commit(self) -> anyhow::Result<()> {
        for (folder, stage) in self.stages {
            for staged in fs::read_dir(&stage)?.collect::<io::Result<Vec<_>>>()? {
                let path = folder.join(staged.file_name());
                fs::rename(staged.path(), &path)
                    .with_context(|| format!("cannot replace {}", path.display()))?;
            }
        }
        for (path, (mode, time)) in self.folders.into_iter().rev() {
            os::set_attributes(&path, Some(mode & 0o3777), time)
                .with_context(|| format!("cannot set the mode and time of {}", path.display()))?;
        }
        Ok(())
    }
}

/// Creates a folder unless it exists. A link to a folder is an error.
fn create_folder(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(existing) if existing.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::other("the archive uses a link or file as a folder")),
        Err(_) => fs::create_dir(path),
    }
}

fn write_file(content: &mut impl Read, path: &Path) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    let mut piece = vec![0; HOLE.len()];
    let mut offset = 0;
    let mut ends_with_hole = false;
    loop {
        let size = content.read(&mut piece)?;
        if size == 0 {
            return if ends_with_hole {
                file.set_len(offset)
            } else {
                Ok(())
            };
        }
        offset += size as u64;
        ends_with_hole = piece[..size] == HOLE[..size];
        if ends_with_hole {
            file.seek(SeekFrom::Start(offset))?;
        } else {
            file.write_all(&piece[..size])?;
        }
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use EntryType::{Char, Directory, GNULongName, Link, Regular, Symlink};

    use super::*;

    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, kind, content) in entries {
            let mut header = tar::Header::new_gnu();
            // `set_path` rejects the paths that a malicious session would use.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o6777);
            header.set_mtime(0);
            let mut data = content.as_bytes();
            if matches!(kind, Symlink | Link) {
                header.set_link_name_literal(content).unwrap();
                data = &[];
            }
            header.set_size(data.len() as u64);
            header.set_cksum();
            archive.append(&header, data).unwrap();
        }
        archive.into_inner().unwrap()
    }

    /// Extracts the source `a` into a folder that has the file `a/old` and the link `a/up`. Checks that nothing outside
    /// changes, and nothing at all after an error. Returns the folder.
    fn extracted(archive: impl Read) -> anyhow::Result<TempDir> {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir_all(path("to/a")).unwrap();
        std::os::unix::fs::symlink("../..", path("to/a/up")).unwrap();
        let state = |name: &str| {
            let metadata = fs::metadata(path(name)).unwrap();
            (metadata.ino(), metadata.mode(), metadata.nlink(), metadata.len())
        };
        let files = ["outside", "to/a/old"];
        for name in files {
            fs::write(path(name), "before").unwrap();
        }
        let before = files.map(state);
        let result = unpack(
            archive,
            &Destination::new(path("to").to_str().unwrap(), "a", false).unwrap(),
        );
        let count = |name: &str| fs::read_dir(path(name)).unwrap().count();
        assert_eq!((state("outside"), count(""), count("to")), (before[0], 2, 1));
        if result.is_err() {
            assert_eq!((state("to/a/old"), count("to/a")), (before[1], 2));
        }
        result.map(|()| top)
    }

    #[test]
    fn hostile_archive_changes_nothing() {
        let (old, link) = (("a/old", Regular, "new"), ("a/link", Symlink, "../../.."));
        let long = "n".repeat(2 << 20);
        for entries in [
            &[("../outside", Regular, "x")][..],
            &[("a/../../outside", Regular, "x")],
            &[("/outside", Regular, "x")],
            &[(".bashrc", Regular, "x")],
            &[("./", Directory, "")],
            &[("a", Symlink, "..")],
            &[("a/up/outside", Regular, "x")],
            &[("a/up", Directory, "")],
            &[link, ("a/link/outside", Regular, "x")],
            &[link, ("a/link", Directory, "")],
            &[("a/link", Directory, ""), link],
            &[("a/hard", Link, "../outside")],
            &[("a/hard", Link, "a/up/outside")],
            &[link, ("a/hard", Link, "a/link/outside")],
            &[("a/null", Char, "")],
            &[("long", GNULongName, &long), ("a/long", Regular, "")],
        ] {
            let archive = archive(&[&[old], entries].concat());
            assert!(extracted(&*archive).is_err(), "{}", entries[entries.len() - 1].0);
        }
    }

    #[test]
    fn zeros_are_kept_at_each_place_of_a_file() {
        let zeros = "\0".repeat(2 * HOLE.len());
        for content in [format!("{zeros}x"), format!("x{zeros}"), zeros, String::new()] {
            let top = extracted(&*archive(&[("a/new", Regular, &content)])).unwrap();
            assert!(fs::read_to_string(top.path().join("to/a/new")).unwrap() == content);
        }
    }

    #[test]
    fn links_are_replaced_and_setuid_is_dropped() {
        let archive = archive(&[
            ("a/up", Regular, "x"),
            ("a/link", Symlink, "../../../outside"),
            ("a/hard", Link, "a/link"),
            ("a/link", Regular, "x"),
        ]);
        let top = extracted(&*archive).unwrap();
        for name in ["to/a/up", "to/a/link"] {
            assert_eq!(
                fs::symlink_metadata(top.path().join(name)).unwrap().mode(),
                0o100_777
            );
        }
    }

    /// A session could make local files writable for all users.
    #[test]
    fn download_opens_nothing_to_other_users() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir(path("a")).unwrap();
        fs::write(path("a/old"), "").unwrap();
        for name in ["a", "a/old"] {
            fs::set_permissions(path(name), Permissions::from_mode(0o700)).unwrap();
        }
        let entries = [
            ("a", Directory, ""),
            ("a/old", Regular, ""),
            ("a/b", Directory, ""),
            ("a/b/new", Regular, ""),
        ];
        let destination = Destination {
            umask: Some(0o027),
            ..Destination::new(top.path().to_str().unwrap(), "a", false).unwrap()
        };
        unpack(&*archive(&entries), &destination).unwrap();
        assert_eq!(
            entries.map(|(name, ..)| path(name).metadata().unwrap().mode() & 0o777),
            [0o700, 0o700, 0o750, 0o750]
        );
    }

    /// Other users of a laptop could read the copy of a home.
    #[test]
    fn new_folder_of_a_download_is_private_unless_the_archive_has_its_mode() {
        let file = ("file", Regular, "x");
        for (entries, mode) in [(&[file][..], 0o700), (&[("./", Directory, ""), file], 0o755)] {
            let top = tempfile::tempdir().unwrap();
            let new = top.path().join("new");
            let destination = Destination {
                umask: Some(0o022),
                ..Destination::new(new.to_str().unwrap(), ".", false).unwrap()
            };
            unpack(&*archive(entries), &destination).unwrap();
            assert_eq!(new.metadata().unwrap().mode() & 0o777, mode);
            assert_eq!(fs::read(new.join("file")).unwrap(), b"x");
        }
    }

    /// A session could choose the folder of a second copy to `link/`.
    #[test]
    fn later_copies_follow_no_received_link() {
        let top = extracted(&*archive(&[("a/link", Symlink, "../..")])).unwrap();
        let check = |path| refuse_received_links(&format!("{}/to/a/{path}", top.path().display()));
        for path in [
            "link/",
            "link/.",
            "link//",
            "link/..",
            "link/new",
            "./link/to/new/",
        ] {
            assert!(check(path).is_err(), "{path}");
        }
        for path in ["link", "up/", "up/new", "new/"] {
            check(path).unwrap();
        }
    }

    #[test]
    fn incomplete_archive_changes_nothing() {
        let complete = archive(&[("a/old", Regular, "new"), ("a/b/c", Regular, "new")]);
        for size in (0..=complete.len() - 1024).step_by(256) {
            assert!(extracted(&complete[..size]).is_err(), "{size}");
        }
        // Reading a folder fails.
        extracted(complete.as_slice().chain(File::open("/").unwrap())).unwrap_err();
        for size in [-1000, -1, i64::MAX] {
            let mut header = tar::Header::from_byte_slice(&complete[..512]).clone();
            header.set_size(size.cast_unsigned());
            header.set_cksum();
            assert!(
                extracted(header.as_bytes().as_slice().chain(&complete[512..])).is_err(),
                "{size}"
            );
        }
        extracted(&*complete.repeat(2)).unwrap_err();
        extracted(&*complete).unwrap();
    }
}
