//! Writes a save as a tar archive. It has no sockets, extended attributes, setuid or setgid.

use std::collections::HashMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use rustic_core::Id;
use rustic_core::repofile::NodeType;
use tar::{Builder, EntryType, Header};

use crate::entry::{Entry, identity, permissions};
use crate::error::{At as _, Result};
use crate::pipe::Pipe;
use crate::protocol::{Job, Mark, Outcome, Request};
use crate::repository::{CHUNK_BYTES, Repository};
use crate::save::EXACT;
use crate::walk::Home;

/// The content of each file is padded to a multiple of this size.
const BLOCK_BYTES: usize = 512;

pub(crate) fn run(home: &Home, job: &Job, save: Id) -> Result<Outcome> {
    let snapshot = Repository::open(&home.pipe, &job.password, false)?.load(save)?;
    let mut archive = Builder::new(BufWriter::with_capacity(CHUNK_BYTES, Output(&home.pipe)));
    let (mut budget, mut first_names) = (home.budget, HashMap::new());
    let mut append = |Entry { path, node }| {
        let length = snapshot.length(&node)?;
        budget.add(&path, length)?;
        let first = identity(&node).map(|file| &*first_names.entry(file).or_insert_with(|| path.clone()));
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
        // `append_link` normalizes a target that fits into the header.
        match link.filter(|link| {
            header
                .set_link_name_literal(link.as_os_str().as_encoded_bytes())
                .is_err()
        }) {
            Some(long) => archive.append_link(&mut header, &path, long),
            None => archive.append_data(&mut header, &path, io::empty()),
        }
        .at(&path)?;
        for id in node.content.iter().flatten().filter(|_| kind.is_file()) {
            let mut chunk = snapshot.chunk(*id)?.to_vec();
            chunk.resize(chunk.len().next_multiple_of(BLOCK_BYTES), 0);
            archive.get_mut().write_all(&chunk).at(&path)?;
        }
        Ok(())
    };
    // The pipe must fail before the archive is dropped, because that appends the end marker.
    snapshot
        .entries()
        .try_for_each(|entry| append(entry?))
        .map_err(|error| home.pipe.fail(error))?;
    archive
        .into_inner()
        .and_then(|mut output| output.flush())
        .at(Path::new(""))?;
    Ok(Outcome {
        mark: Mark {
            save,
            fingerprint: None,
        },
        is_exact: snapshot.has_tag(EXACT),
        bytes: budget.bytes,
        ..Outcome::default()
    })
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
