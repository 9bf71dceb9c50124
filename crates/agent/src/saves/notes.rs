//! Remembers what each copy of a home contains, in the file `DATA/saves/HOME.json`. A home without a note is complete.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_linux::files;
use regent_runtime::{RuntimeError, run_blocking};
use regent_saves::protocol::Mark;
use regent_types::{HomeId, RepositoryId, Revision};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Note {
    /// Move that has last written the copy.
    pub(super) transfer: Option<Revision>,
    /// A restore is incomplete. No program may use the copy, and no save may read it.
    pub(super) is_partial: bool,
    /// Last save that was made from the copy or restored into it. The helper checks whether the copy still equals it.
    pub(super) base: Option<(RepositoryId, Mark)>,
}

pub(super) struct Notes {
    folder: PathBuf,
    /// Bases that could not be written, for example on a full disk.
    unwritten: Mutex<BTreeMap<HomeId, Option<(RepositoryId, Mark)>>>,
    /// Keeps the write of an interrupted job from overtaking the calls of the next one.
    order: Arc<tokio::sync::Mutex<()>>,
}

impl Notes {
    pub(super) fn new(data: &Path) -> Self {
        Self {
            folder: data.join("saves"),
            unwritten: Mutex::default(),
            order: Arc::default(),
        }
    }

    pub(super) async fn read(&self, home: HomeId) -> Result<Option<Note>, RuntimeError> {
        let mut note = self.with_file(home, files::read_json::<Note>).await?;
        if let Some(base) = self.unwritten.lock().get(&home) {
            note.get_or_insert_default().base.clone_from(base);
        }
        Ok(note)
    }

    /// Writes a note durably. After an error, this process still remembers its base.
    pub(super) async fn write(&self, home: HomeId, note: Note) -> Result<(), RuntimeError> {
        self.unwritten.lock().insert(home, note.base.clone());
        let folder = self.folder.clone();
        let write = move |path: &Path| {
            if !folder.exists() {
                std::fs::create_dir(&folder)?;
                folder.parent().map_or(Ok(()), files::sync_folder)?;
            }
            files::write_json(path, &note)
        };
        self.with_file(home, write).await?;
        self.unwritten.lock().remove(&home);
        Ok(())
    }

    pub(super) async fn remove(&self, home: HomeId) -> Result<(), RuntimeError> {
        self.unwritten.lock().remove(&home);
        self.with_file(home, files::remove_synced).await.map(drop)
    }

    async fn with_file<T: Send + 'static>(
        &self,
        home: HomeId,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        let path = self.folder.join(format!("{home}.json"));
        let what = format!("cannot use the agent's file {}", path.display());
        let turn = self.order.clone().lock_owned().await;
        let called = run_blocking(move || {
            // The thread holds the lock, because the call continues if this future is dropped.
            let _turn = turn;
            call(&path)
        })
        .await;
        called.map_err(|source| RuntimeError::Io { what, source })
    }
}
