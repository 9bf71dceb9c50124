//! Writes a part of a save as a tar archive, or lists one of its folders. Reads only the folders on the way to that part.
//!
//! An archive has no sockets, extended attributes, setuid or setgid. Invariant: it has an end marker only if it has each file, or
//! names it in [`DAMAGE_LIST`].

use std::collections::HashMap;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use regent_types::Time;
use regent_types::home::{SavedFile, SavedFolder};
use regent_types::save::ExportForm;
use rustic_core::Id;
use rustic_core::repofile::{Node, NodeType};
use tar::{Builder, EntryType, Header};

use crate::entry::{Budget, Entry, identity, permissions};
use crate::error::{At as _, Error, Result};
use crate::pipe::Pipe;
use crate::protocol::{Job, Outcome, Request};
use crate::repository::{CHUNK_BYTES, OpenMode, Repository, Snapshot};
use crate::walk::Home;

/// The content of each file is padded to a multiple of this size.
const BLOCK_BYTES: usize = 512;
/// Entries in a listing. Nodes and browsers hold it in memory.
const MAX_LISTED: usize = 10_000;
/// Last file of an archive that lacks damaged files.
const DAMAGE_LIST: &str = "DAMAGED-FILES.txt";

pub(crate) fn run(home: &Home, job: &Job, save: Id, form: ExportForm) -> Result<Outcome> {
    let repository = Repository::open(&home.pipe, &job.password, OpenMode::Existing)?;
    if form == ExportForm::IntactFiles {
        repository.tolerate_damage();
    }
    let snapshot = repository.load(save)?;
    let top = find(&snapshot, &job.path)?;
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, Output(&home.pipe));
    if form == ExportForm::Listing {
        serde_json::to_writer(&mut output, &list(&snapshot, top)?).at(Path::new(""))?;
    } else {
        let mut archive = Archive {
            builder: Builder::new(&mut output),
            snapshot: &snapshot,
            pipe: &home.pipe,
            budget: home.budget,
            first_names: HashMap::new(),
        };
        // The pipe must fail before the archive is dropped, because that appends the end marker.
        archive.write(top, form).map_err(|error| home.pipe.fail(error))?;
    }
    output.flush().at(Path::new(""))?;
    Ok(Outcome::default())
}

/// Returns the entry at a path, or `None` for the home itself. Follows no link.
fn find(snapshot: &Snapshot, path: &str) -> Result<Option<Node>> {
    let missing = || Error::at(Path::new(path), "this save has no such file or folder");
    let mut found = None::<Node>;
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        let folder = match found {
            None => snapshot.root(),
            Some(parent) => parent.subtree.ok_or_else(missing)?,
        };
        let node = snapshot
            .folder(folder)?
            .into_iter()
            .find(|node| *node.name() == *name);
        found = Some(node.ok_or_else(missing)?);
    }
    Ok(found)
}

fn list(snapshot: &Snapshot, top: Option<Node>) -> Result<SavedFolder> {
    let nodes = match top {
        None => snapshot.folder(snapshot.root())?,
        Some(Node {
            subtree: Some(folder),
            ..
        }) => snapshot.folder(folder)?,
        Some(file) => vec![file],
    };
    let describe = |node: &Node| {
        let kind = match node.node_type {
            NodeType::File => "file",
            NodeType::Dir => "folder",
            NodeType::Symlink { .. } => "link",
            NodeType::Fifo | NodeType::Socket | NodeType::Dev { .. } | NodeType::Chardev { .. } => "other",
        };
        SavedFile {
            name: node.name().to_string_lossy().into_owned(),
            kind: kind.to_owned(),
            bytes: node.meta.size,
            modified_at: Time(
                node.meta
                    .mtime
                    .unwrap_or_default()
                    .as_millisecond()
                    .max(0)
                    .cast_unsigned(),
            ),
        }
    };
    Ok(SavedFolder {
        entries: nodes.iter().take(MAX_LISTED).map(describe).collect(),
        total: nodes.len(),
    })
}

struct Archive<'a, W: Write> {
    builder: Builder<W>,
    snapshot: &'a Snapshot,
    pipe: &'a Pipe,
    budget: Budget,
    /// First name of each file that has several.
    first_names: HashMap<u128, PathBuf>,
}

impl<W: Write> Archive<'_, W> {
    /// Writes an entry under its own name with all below it, or else the contents of the home.
    fn write(&mut self, top: Option<Node>, form: ExportForm) -> Result<()> {
        let top = top.map(|node| Entry::new(Path::new(""), node));
        let (path, tree) = match &top {
            Some(entry) => (entry.path.clone(), entry.node.subtree),
            None => (PathBuf::new(), Some(self.snapshot.root())),
        };
        let below = tree.map(|tree| self.snapshot.entries_below(path, tree));
        let mut entries = top.map(Ok).into_iter().chain(below.into_iter().flatten());
        if form == ExportForm::IntactFiles {
            self.append_intact(entries)?;
        } else {
            entries.try_for_each(|entry| self.append(entry?))?;
        }
        self.builder.finish().at(Path::new(""))
    }

    fn append_intact(&mut self, entries: impl Iterator<Item = Result<Entry>>) -> Result<()> {
        let mut damaged = Vec::new();
        let mut last = PathBuf::from(".");
        for entry in entries {
            // Stop if the store has failed, instead of listing the remaining files as damaged.
            self.pipe.advance(0)?;
            let Ok(entry) = entry else {
                // The previous entry is a folder that cannot be read.
                damaged.push(format!("{}/\n", last.display()));
                continue;
            };
            last.clone_from(&entry.path);
            // Read each file twice, because an archive cannot take back a part of one.
            let mut chunks = entry.node.content.iter().flatten();
            if chunks.all(|id| self.snapshot.chunk(*id).is_ok()) {
                self.append(entry)?;
            } else {
                self.budget.add(&last, 0)?;
                damaged.push(format!("{}\n", last.display()));
            }
        }
        if damaged.is_empty() {
            return Ok(());
        }
        let list = damaged.concat();
        let mut header = Header::new_gnu();
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(list.len() as u64);
        self.builder
            .append_data(&mut header, DAMAGE_LIST, list.as_bytes())
            .at(Path::new(""))
    }

    fn append(&mut self, Entry { path, node }: Entry) -> Result<()> {
        let length = self.snapshot.length(&node)?;
        self.budget.add(&path, length)?;

        // Each further name of a file becomes a hard link to its first name.
        let first =
            identity(&node).map(|file| &*self.first_names.entry(file).or_insert_with(|| path.clone()));
        let (kind, link) = match (&node.node_type, first) {
            (NodeType::Socket | NodeType::Dev { .. } | NodeType::Chardev { .. }, _) => return Ok(()),
            (_, Some(first)) if *first != path => (EntryType::Link, Some(first.as_path())),
            (NodeType::Symlink { .. }, _) => (EntryType::Symlink, Some(node.node_type.to_link())),
            (NodeType::File, _) => (EntryType::Regular, None),
            (NodeType::Dir, _) => (EntryType::Directory, None),
            (NodeType::Fifo, _) => (EntryType::Fifo, None),
        };

        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(permissions(&node) & 0o1777);
        header.set_uid(node.meta.uid.unwrap_or_default().into());
        header.set_gid(node.meta.gid.unwrap_or_default().into());
        header.set_mtime(
            node.meta
                .mtime
                .unwrap_or_default()
                .as_second()
                .max(0)
                .cast_unsigned(),
        );
        header.set_size(if kind.is_file() { length } else { 0 });

        // Use `append_link` only for a target that is too long for the header, because it would normalize a shorter target.
        if let Some(target) = link
            && header
                .set_link_name_literal(target.as_os_str().as_encoded_bytes())
                .is_err()
        {
            self.builder.append_link(&mut header, &path, target).at(&path)?;
        } else {
            self.builder
                .append_data(&mut header, &path, io::empty())
                .at(&path)?;
        }

        if !kind.is_file() {
            return Ok(());
        }
        for id in node.content.iter().flatten() {
            let mut chunk = self.snapshot.chunk(*id)?.to_vec();
            chunk.resize(chunk.len().next_multiple_of(BLOCK_BYTES), 0);
            self.builder.get_mut().write_all(&chunk).at(&path)?;
        }
        Ok(())
    }
}

struct Output<'a>(&'a Pipe);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .ask(&Request::Output, bytes)
            .map(|_| bytes.len())
            .map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
