//! Replaces sled's file by a copy of its live content. Nothing else removes the bytes of purged entries from the disk.
//!
//! The copy is written in `log/copy`, synced, and renamed to `log/db.new`. From then on it counts, and [`finish`] completes the
//! change, also after a crash.
//!
//! Invariant: at each moment, `db.new` or else `db` has all that was acknowledged.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use super::files::{call_sled, sync_folder};
use super::layout::{GROUP, RecordGroup, key};
use super::{Database, FLUSH_INTERVAL_MS, SledEngine};
use crate::log::engine::RewriteError;
use crate::log::error::LogError;

/// Folder of a copy that may be incomplete.
const COPY: &str = "copy";
/// File of a complete copy.
const COMPLETE: &str = "db.new";

impl SledEngine {
    /// Replaces the database by one with its values, and its records from `first` on.
    pub(super) fn replace_database(&self, first: u64) -> Result<(), RewriteError> {
        let copy = self.folder.join(COPY);
        if let Err(error) = self.write_copy(&copy, first) {
            let _ = fs::remove_dir_all(&copy);
            return Err(RewriteError::Abandoned(error));
        }
        self.switch_to(&copy).map_err(RewriteError::Fatal)
    }

    fn write_copy(&self, folder: &Path, first: u64) -> Result<(), LogError> {
        remove_copy(folder)?;
        let old = self.database();
        let new = Database::open(folder, None)?;
        let insert =
            |tree: &sled::Tree, key: &[u8], value: &[u8]| call_sled(folder, || tree.insert(key, value));

        let mut values = old.values.iter();
        while let Some((name, value)) = self.sled(|| values.next().transpose())? {
            insert(&new.values, &name, &value)?;
        }
        if let Some(group) = self.rest_of_group(first)? {
            insert(&new.records, &key(first, 0), &group.value)?;
        }
        let mut records = old.records.range(key(first, 0)..);
        while let Some((key, value)) = self.sled(|| records.next().transpose())? {
            insert(&new.records, &key, &value)?;
        }

        call_sled(folder, || new.sled.flush())?;
        if let Err(error) = new.file.sync_all() {
            // sled would sync again when it closes, and panic if that fails.
            std::mem::forget(new);
            return Err(failed(folder, "cannot sync the copy of the database")(error));
        }
        Ok(())
    }

    /// Returns the records from `first` on that share a value with earlier ones.
    fn rest_of_group(&self, first: u64) -> Result<Option<RecordGroup>, LogError> {
        let Some((found, value)) = self.at_or_before(first)? else {
            return Ok(None);
        };
        let (start, piece) = self.parse_key(&found)?;
        if start == first || piece > 0 {
            return Ok(None);
        }
        let (header, bytes) = self.parse_value(start, &value)?;
        if header.pieces != GROUP {
            return Ok(None);
        }
        let mut rest = RecordGroup::at(first, None);
        self.visit_group(start, bytes, &mut |index, record| {
            if index >= first {
                rest.push(record);
            }
            Ok(true)
        })?;
        Ok((!rest.is_empty()).then_some(rest))
    }

    fn switch_to(&self, copy: &Path) -> Result<(), LogError> {
        let complete = self.folder.join(COMPLETE);
        fs::rename(copy.join("db"), &complete)
            .map_err(failed(&complete, "cannot rename the copy of the database"))?;
        sync_folder(&self.folder)?;
        finish(&self.folder)?;
        self.database
            .store(Arc::new(Database::open(&self.folder, Some(FLUSH_INTERVAL_MS))?));
        self.sync_data()
    }
}

/// Makes a complete copy the database, and removes an incomplete one.
pub(super) fn finish(folder: &Path) -> Result<(), LogError> {
    remove_copy(&folder.join(COPY))?;
    let complete = folder.join(COMPLETE);
    if !complete
        .try_exists()
        .map_err(failed(&complete, "cannot look for a copy of the database"))?
    {
        return Ok(());
    }
    // sled's files `snap.*` describe positions in the former file.
    let remove_indexes = || {
        for item in fs::read_dir(folder)? {
            let item = item?;
            if item.file_name().to_string_lossy().starts_with("snap.") {
                fs::remove_file(item.path())?;
            }
        }
        Ok(())
    };
    remove_indexes().map_err(failed(folder, "cannot remove the index of the former database"))?;
    sync_folder(folder)?;
    fs::rename(&complete, folder.join("db")).map_err(failed(&complete, "cannot replace the database"))?;
    sync_folder(folder)
}

fn remove_copy(copy: &Path) -> Result<(), LogError> {
    match fs::remove_dir_all(copy) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed(copy, "cannot remove an incomplete copy of the database")),
    }
}

fn failed(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> LogError {
    move |source| LogError::File {
        path: path.to_owned(),
        what,
        source,
    }
}
