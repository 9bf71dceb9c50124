//! Writes a file or folder as a tar archive.
//!
//! Invariant: only a complete archive has an end marker. The library's builder adds one after errors too, and damages the
//! archive if a file changes its size.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tar::{EntryType, Header};

use super::{BUFFER_BYTES, split};
use crate::{os, output};

const BLOCK: [u8; 512] = [0; 512];
/// Files up to this size are read before their header is written, because those in `/proc` and `/sys` report a wrong size.
const SMALL_BYTES: u64 = 64 << 10;
/// Maximum real size of such a file.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;

/// Position of folders in an archive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Before their contents, as usual.
    FoldersFirst,
    /// Writable before their contents, and again after them. The `tar` of busybox otherwise loses their times, and cannot
    /// fill read-only ones.
    FoldersTwice,
}

/// Writes an archive that contains `source` under its last name, or as `.` if it has none. Follows no links.
pub(crate) fn pack(source: &str, order: Order, writer: impl Write) -> anyhow::Result<()> {
    let mut archive = Archive {
        writer: BufWriter::with_capacity(BUFFER_BYTES, writer),
        linked: BTreeMap::new(),
    };
    let name = PathBuf::from(split(source).1.unwrap_or("."));
    // Path, name in the archive, and whether the contents of a folder are already listed.
    let mut pending = vec![(PathBuf::from(source), name, false)];
    while let Some((path, name, is_listed)) = pending.pop() {
        let failed = || format!("cannot copy {}", path.display());
        let metadata = fs::symlink_metadata(&path).with_context(failed)?;
        let kind = metadata.file_type();
        if !(kind.is_file() || kind.is_dir() || kind.is_symlink() || os::is_pipe(kind)) {
            ensure!(
                path != Path::new(source),
                "{}: it is a socket or device",
                failed()
            );
            let name = path.display().to_string().replace('\n', "\\n");
            output::note(&format!("skipped {name}: it is a socket or device"));
            continue;
        }
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        let mut mode = header.mode()?;
        if kind.is_dir() && !is_listed {
            if order == Order::FoldersTwice {
                mode |= 0o700;
                pending.push((path.clone(), name.clone(), true));
            }
            let children = fs::read_dir(&path).with_context(failed)?;
            let children = children.map(|child| Ok(child?.file_name()));
            let mut children = children.collect::<io::Result<Vec<_>>>().with_context(failed)?;
            children.sort();
            let children = children.iter().rev();
            pending.extend(children.map(|child| (path.join(child), name.join(child), false)));
        }
        header.set_mode(mode & 0o7777);
        header.set_size(0);
        if header.mtime()?.cast_signed() < 0 {
            // Extends the sign, which the library omits.
            header.as_old_mut().mtime[..4].fill(0xff);
        }
        archive
            .add(&path, &name, &metadata, header)
            .with_context(failed)?;
    }
    archive.writer.write_all([BLOCK; 2].as_flattened())?;
    Ok(archive.writer.flush()?)
}

struct Archive<W> {
    writer: W,
    /// First names of the files with hard links, by device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
}

impl<W: Write> Archive<W> {
    fn add(
        &mut self,
        path: &Path,
        name: &Path,
        metadata: &Metadata,
        mut header: Header,
    ) -> anyhow::Result<()> {
        let none = Path::new("");
        if metadata.is_dir() {
            return self.header(header, &name.join(""), none);
        } else if metadata.is_symlink() {
            return self.header(header, name, &fs::read_link(path)?);
        } else if !metadata.is_file() {
            return self.header(header, name, none);
        } else if let Some(inode) = os::shared_inode(metadata) {
            let first = self
                .linked
                .entry(inode)
                .or_insert_with(|| name.to_owned())
                .clone();
            if first != name {
                header.set_entry_type(EntryType::Link);
                return self.header(header, name, &first);
            }
        }
        // The file may have been replaced since, also by a link or a pipe.
        let file = os::open_without_following(path)?;
        let mut size = file.metadata()?.len();
        let mut buffered = Vec::new();
        if size <= SMALL_BYTES {
            size = (&file).take(MAX_BUFFERED_BYTES).read_to_end(&mut buffered)? as u64;
            ensure!(size < MAX_BUFFERED_BYTES, "it is far longer than its size says");
        }
        header.set_size(size);
        self.header(header, name, none)?;
        self.content(buffered.as_slice().chain(file), size)
    }

    fn header(&mut self, mut header: Header, name: &Path, target: &Path) -> anyhow::Result<()> {
        let mut long = header.clone();
        let fields = header.as_old_mut();
        // The library would normalize the target of a link.
        for (kind, field, text) in [
            (EntryType::GNULongLink, &mut fields.linkname, target),
            (EntryType::GNULongName, &mut fields.name, name),
        ] {
            let text = &*os::archive_path(text);
            let length = text.len().min(field.len());
            field[..length].copy_from_slice(&text[..length]);
            if length == field.len() {
                let size = text.len() as u64 + 1;
                long.set_path("@LongLink")?;
                long.set_entry_type(kind);
                long.set_size(size);
                long.set_cksum();
                self.writer.write_all(long.as_bytes())?;
                self.content(text.chain(&BLOCK[..]), size)?;
            }
        }
        header.set_cksum();
        Ok(self.writer.write_all(header.as_bytes())?)
    }

    /// Writes exactly `size` bytes, and fills the last block.
    fn content(&mut self, content: impl Read, size: u64) -> anyhow::Result<()> {
        let copied = io::copy(&mut content.take(size), &mut self.writer)?;
        ensure!(copied == size, "it became shorter while it was read");
        let padding = usize::try_from(size.wrapping_neg() % BLOCK.len() as u64)?;
        Ok(self.writer.write_all(&BLOCK[..padding])?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes the size of a file as soon as its first bytes are written.
    struct Resizing<'a>(&'a fs::File, u64, Vec<u8>);

    impl Write for Resizing<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.set_len(self.1)?;
            self.2.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn sizes(archive: &[u8]) -> Vec<u64> {
        let mut archive = tar::Archive::new(archive);
        let entries = archive.entries().unwrap();
        entries.map(|entry| entry.unwrap().size()).collect()
    }

    /// Regression: the files after one that grew were lost, without an error.
    #[test]
    fn growing_file_is_cut_and_shrinking_file_fails() {
        const SIZE: u64 = 1 << 20;
        let folder = tempfile::tempdir().unwrap();
        let data = fs::File::create(folder.path().join("data")).unwrap();
        fs::write(folder.path().join("last"), "end").unwrap();
        let resized = |size| {
            data.set_len(SIZE).unwrap();
            let mut writer = Resizing(&data, size, Vec::new());
            pack(folder.path().to_str().unwrap(), Order::FoldersFirst, &mut writer).map(|()| writer.2)
        };
        assert_eq!(sizes(&resized(2 * SIZE).unwrap()), [0, SIZE, 3]);
        let error = format!("{:#}", resized(SIZE / 2).unwrap_err());
        assert!(error.contains("data: it became shorter"), "{error}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn file_without_a_size_has_its_content() {
        let mut archive = Vec::new();
        pack("/proc/version", Order::FoldersFirst, &mut archive).unwrap();
        assert_eq!(sizes(&archive), [fs::read("/proc/version").unwrap().len() as u64]);
    }
}
