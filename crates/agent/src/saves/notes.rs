//! Remembers what each copy of a home contains, in the file `DATA/saves/HOME.json`. A home without a note is complete.
//!
//! While a save is unfinished, the time of the file `HOME.unsaved` tells since when changes may be unsaved. So an agent that keeps
//! restarting still notices that a home is behind.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use regent_linux::files;
use regent_runtime::{RuntimeError, run_blocking};
use regent_saves::protocol::Mark;
use regent_types::{HomeId, RepositoryId, Revision};
use serde::{Deserialize, Serialize};

const UNSAVED: &str = "unsaved";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Note {
    /// Move that has last written the copy.
    pub(super) transfer: Option<Revision>,
    /// A restore is incomplete. No program may use the copy, and no save may read it.
    pub(super) is_partial: bool,
    /// Last save that was made from the copy or restored into it. The helper checks whether the copy still equals it.
    pub(super) base: Option<(RepositoryId, Mark)>,
    /// Mark of the copy with the entries that this save has failed to read, and their errors. A comparison reads no file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unreadable: Option<(Mark, String)>,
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
            create_folder(&folder)?;
            files::write_json(path, &note)
        };
        self.with_file(home, write).await?;
        self.unwritten.lock().remove(&home);
        Ok(())
    }

    pub(super) async fn remove(&self, home: HomeId) -> Result<(), RuntimeError> {
        self.unwritten.lock().remove(&home);
        let cache = self.cache_folder(home);
        let remove = move |path: &Path| {
            drop(fs::remove_dir_all(cache));
            drop(fs::remove_file(path.with_extension(UNSAVED)));
            files::remove_synced(path)
        };
        self.with_file(home, remove).await.map(drop)
    }

    pub(super) fn cache_folder(&self, home: HomeId) -> PathBuf {
        self.folder.join(format!("{home}.cache"))
    }

    /// Returns the age of the changes that an earlier process has left unsaved.
    pub(super) async fn unsaved_age(&self, home: HomeId) -> Duration {
        let modified = self.with_file(home, |path| {
            fs::metadata(path.with_extension(UNSAVED))?.modified()
        });
        let age = modified.await.ok().and_then(|since| since.elapsed().ok());
        age.unwrap_or_default()
    }

    /// Records the age of the changes that may be unsaved. A failure only delays a warning after a restart.
    pub(super) async fn set_unsaved_age(&self, home: HomeId, age: Option<Duration>) {
        let folder = self.folder.clone();
        let set = move |path: &Path| {
            let path = path.with_extension(UNSAVED);
            let Some(age) = age else {
                return fs::remove_file(path);
            };
            create_folder(&folder)?;
            fs::File::create(path)?.set_modified(SystemTime::now() - age)
        };
        drop(self.with_file(home, set).await);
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

fn create_folder(folder: &Path) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    fs::create_dir_all(folder)?;
    folder.parent().map_or(Ok(()), files::sync_folder)
}
