//! Remembers what each copy of a home contains, in the file `DATA/saves/HOME.json`. A home without a note is complete.
//!
//! The *origin* of a copy is the ticket of the last job that has saved or restored it. It has a file of its own, beside the home if
//! the runtime allows that. So an older disk brings its older origin along, also if it has only the homes.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_runtime::saves::HomeAccess;
use regent_runtime::{RuntimeError, files, run_blocking};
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
        let remove = |path: &Path| {
            // Only some runtimes have it here, and a restore overwrites one that remains.
            let _ = std::fs::remove_file(path.with_extension("origin"));
            files::remove_synced(path)
        };
        self.with_file(home, remove).await.map(drop)
    }

    /// Returns the origin of a copy, or 0 if it has none.
    pub(super) async fn origin(
        &self,
        homes: &dyn HomeAccess,
        home: HomeId,
    ) -> Result<Revision, RuntimeError> {
        let read = |path: &Path| match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Revision(0)),
            read => Ok(String::from_utf8_lossy(&read?).parse().unwrap_or_default()),
        };
        self.with_path(self.origin_file(homes, home).await?, read).await
    }

    /// Writes the origin durably. Overwrites the file in place, which also works on a full disk.
    pub(super) async fn set_origin(
        &self,
        homes: &dyn HomeAccess,
        home: HomeId,
        origin: Revision,
    ) -> Result<(), RuntimeError> {
        let write = move |path: &Path| {
            let mut file = std::fs::File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            file.write_all(format!("{:020}", origin.0).as_bytes())?;
            file.sync_data()?;
            path.parent().map_or(Ok(()), files::sync_folder)
        };
        self.with_path(self.origin_file(homes, home).await?, write).await
    }

    async fn origin_file(&self, homes: &dyn HomeAccess, home: HomeId) -> Result<PathBuf, RuntimeError> {
        let beside_home = homes.origin_file(home).await?;
        Ok(beside_home.unwrap_or_else(|| self.folder.join(format!("{home}.origin"))))
    }

    async fn with_file<T: Send + 'static>(
        &self,
        home: HomeId,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        self.with_path(self.folder.join(format!("{home}.json")), call)
            .await
    }

    async fn with_path<T: Send + 'static>(
        &self,
        path: PathBuf,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        let what = format!("cannot use the agent's file {}", path.display());
        let turn = self.order.clone().lock_owned().await;
        let called = run_blocking(move || (call(&path), turn).0).await;
        called.map_err(|source| RuntimeError::Io { what, source })
    }
}
