//! Journal of commands, so that a redelivered command is not executed again.
//!
//! Each run of a command has a small file in `DATA/journal`, with the intent before the action and the
//! outcome after it. Nothing is cached, because replicas on the same host share the folder and a new leader
//! must see the records of the previous one.
//!
//! Invariant: after [`Journal::begin`] returns, the intent survives a crash. A recorded outcome is the answer
//! to all later deliveries of the run. Damaged files are quarantined and logged; each costs the record of one
//! command only.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use regent_types::{CommandId, FencingToken, SessionName};
use serde::{Deserialize, Serialize};

use regent_linux::files;

/// Maximum age of an entry, in milliseconds. The control plane deletes its own record of a command earlier,
/// so it cannot redeliver older ones.
pub const MAX_AGE_MS: u64 = 24 * 60 * 60 * 1000;

/// Maximum number of entries. The oldest finished entries are deleted first. Each takes about 4 KiB on disk.
pub const MAX_ENTRIES: usize = 10_000;

/// Maximum number of damaged files kept for inspection.
const MAX_DAMAGED: usize = 100;

/// Identifies a run of a command. A redelivery has the same run, a retry a higher one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunKey {
    /// Id of the command.
    pub command: CommandId,
    /// Number of the run.
    pub run: u32,
}

/// Action that is about to be executed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Session that the action changes, if any.
    pub session: Option<SessionName>,
    /// Start of the session.
    pub start_id: regent_types::StartId,
    /// Name of the action.
    pub action: String,
    /// Fencing token of the command.
    pub token: FencingToken,
    /// Start time, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
}

/// Outcome of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    /// The action succeeded.
    Completed {
        /// Result reported to the control plane.
        result: serde_json::Value,
    },
    /// The start or wake goes on, and the next run continues to wait for it.
    Waiting {
        /// Completes "waiting for".
        condition: String,
    },
    /// The action failed.
    Failed {
        /// Reason for users.
        error: String,
        /// True if a retry may succeed.
        retryable: bool,
        /// True if a start has failed because its home is not on this agent.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_home_missing: bool,
    },
}

/// Content of a journal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Run that the entry records.
    pub key: RunKey,
    /// Action of the run.
    pub intent: Intent,
    /// Outcome, or `None` if the action is running or was interrupted.
    pub outcome: Option<Outcome>,
}

/// Result of loading the journal.
#[derive(Debug, Default)]
pub struct LoadedJournal {
    /// Valid entries, oldest first.
    pub entries: Vec<Entry>,
    /// Paths of quarantined files.
    pub damaged: Vec<PathBuf>,
}

/// Handle to the journal of a data folder. Cheap to clone. All calls block.
#[derive(Debug, Clone)]
pub struct Journal {
    folder: PathBuf,
}

impl Journal {
    /// Opens the journal of a data folder. Creates it if it is missing.
    pub fn open(data: &Path) -> io::Result<Self> {
        let folder = data.join("journal");
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder.join("damaged"))?;
        files::sync_folder(data)?;
        Ok(Self { folder })
    }

    /// Loads all entries. Quarantines damaged files and deletes entries that exceed the limits.
    pub fn load(&self, now_ms: u64) -> io::Result<LoadedJournal> {
        self.load_at_most(now_ms, MAX_ENTRIES)
    }

    fn load_at_most(&self, now_ms: u64, max_entries: usize) -> io::Result<LoadedJournal> {
        let mut loaded = LoadedJournal::default();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            let Some(name) = path.file_name() else { continue };
            if name == "damaged" || files::is_temporary(name) {
                continue;
            }
            match files::read_json::<Entry>(&path) {
                Ok(Some(entry)) if self.path(&entry.key) == path => loaded.entries.push(entry),
                // Another replica has removed the file.
                Ok(None) => {}
                Ok(Some(_)) => self.quarantine(&path, "contains another command", &mut loaded.damaged)?,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    self.quarantine(&path, &error.to_string(), &mut loaded.damaged)?;
                }
                Err(error) => return Err(error),
            }
        }
        loaded
            .entries
            .sort_by(|a, b| (a.intent.started_at_ms, &a.key).cmp(&(b.intent.started_at_ms, &b.key)));
        self.prune(&mut loaded.entries, now_ms, max_entries)?;
        Ok(loaded)
    }

    /// Returns the entry of a run. Quarantines a damaged entry and returns `None`.
    pub fn get(&self, key: &RunKey) -> io::Result<Option<Entry>> {
        let path = self.path(key);
        match files::read_json::<Entry>(&path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.quarantine(&path, &error.to_string(), &mut Vec::new())?;
                Ok(None)
            }
            other => Ok(other?.filter(|entry| entry.key == *key)),
        }
    }

    /// Records the intent of a run before its action. If the run already has an entry, returns it unchanged.
    pub fn begin(&self, key: &RunKey, intent: Intent) -> io::Result<Option<Entry>> {
        if let Some(before) = self.get(key)? {
            return Ok(Some(before));
        }
        let entry = Entry {
            key: key.clone(),
            intent,
            outcome: None,
        };
        files::write_json(&self.path(key), &entry)?;
        Ok(None)
    }

    /// Records the outcome of a run. If the run already has an outcome, keeps and returns that one.
    pub fn finish(&self, key: &RunKey, intent: Intent, outcome: Outcome) -> io::Result<Outcome> {
        if let Some(Entry {
            outcome: Some(before),
            ..
        }) = self.get(key)?
        {
            return Ok(before);
        }
        let entry = Entry {
            key: key.clone(),
            intent,
            outcome: Some(outcome.clone()),
        };
        files::write_json(&self.path(key), &entry)?;
        Ok(outcome)
    }

    /// Deletes the entry of a run. The control plane must have recorded its outcome.
    pub fn forget(&self, key: &RunKey) -> io::Result<()> {
        files::remove_synced(&self.path(key)).map(drop)
    }

    /// Deletes entries that exceed the limits. `entries` must be sorted, oldest first.
    fn prune(&self, entries: &mut Vec<Entry>, now_ms: u64, max_entries: usize) -> io::Result<()> {
        let mut surplus = entries.len().saturating_sub(max_entries);
        let mut kept = Vec::with_capacity(entries.len());
        for entry in entries.drain(..) {
            let old = now_ms.saturating_sub(entry.intent.started_at_ms) > MAX_AGE_MS;
            if old || (surplus > 0 && entry.outcome.is_some()) {
                surplus = surplus.saturating_sub(1);
                // Skips the sync. If an entry reappears after a crash, it is deleted again.
                match fs::remove_file(self.path(&entry.key)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            } else {
                kept.push(entry);
            }
        }
        *entries = kept;
        Ok(())
    }

    fn quarantine(&self, path: &Path, why: &str, damaged: &mut Vec<PathBuf>) -> io::Result<()> {
        let folder = self.folder.join("damaged");
        let quarantined = folder.join(path.file_name().unwrap_or_default());
        tracing::error!(path = %path.display(), why, "quarantining damaged journal entry");
        if fs::read_dir(&folder)?.count() < MAX_DAMAGED {
            fs::rename(path, &quarantined)?;
            damaged.push(quarantined);
        } else {
            fs::remove_file(path)?;
            damaged.push(path.to_owned());
        }
        Ok(())
    }

    fn path(&self, key: &RunKey) -> PathBuf {
        self.folder.join(format!(
            "{}.{}.json",
            files::folder_name(key.command.as_str()),
            key.run
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_types::StartId;

    fn key(command: &str, run: u32) -> RunKey {
        RunKey {
            command: CommandId::new(command).unwrap(),
            run,
        }
    }

    fn intent(started_at_ms: u64) -> Intent {
        Intent {
            session: Some(SessionName::new("alice-demo-1").unwrap()),
            start_id: StartId::new(1, 1),
            action: "start_session".to_owned(),
            token: FencingToken(3),
            started_at_ms,
        }
    }

    fn done(what: &str) -> Outcome {
        Outcome::Completed {
            result: serde_json::json!({ "url": what }),
        }
    }

    #[test]
    fn redelivered_run_returns_its_first_outcome() {
        let data = tempfile::tempdir().unwrap();
        let journal = Journal::open(data.path()).unwrap();
        let key = key("c-1", 1);
        assert_eq!(journal.begin(&key, intent(5)).unwrap(), None);
        let cut_off = Journal::open(data.path())
            .unwrap()
            .begin(&key, intent(6))
            .unwrap()
            .unwrap();
        assert_eq!((cut_off.intent.started_at_ms, cut_off.outcome), (5, None));
        assert_eq!(journal.finish(&key, intent(5), done("a")).unwrap(), done("a"));
        assert_eq!(journal.finish(&key, intent(5), done("b")).unwrap(), done("a"));
        let again = Journal::open(data.path())
            .unwrap()
            .begin(&key, intent(7))
            .unwrap()
            .unwrap();
        assert_eq!(again.outcome, Some(done("a")));
        // A retry is a separate run.
        assert_eq!(journal.begin(&self::key("c-1", 2), intent(8)).unwrap(), None);
        journal.forget(&key).unwrap();
        journal.forget(&key).unwrap();
        let left: Vec<RunKey> = journal
            .load(10)
            .unwrap()
            .entries
            .into_iter()
            .map(|e| e.key)
            .collect();
        assert_eq!(left, [self::key("c-1", 2)]);
    }

    #[test]
    fn damaged_files_are_quarantined_and_others_are_loaded() {
        let data = tempfile::tempdir().unwrap();
        let journal = Journal::open(data.path()).unwrap();
        for n in 0..3 {
            journal.begin(&key(&format!("c-{n}"), 1), intent(n)).unwrap();
        }
        fs::write(data.path().join("journal/c-1.1.json"), b"{\"key\"").unwrap();
        fs::copy(
            data.path().join("journal/c-2.1.json"),
            data.path().join("journal/c-9.1.json"),
        )
        .unwrap();
        fs::write(data.path().join("journal/.c-4.1.json.7.0.tmp"), b"half").unwrap();
        let loaded = journal.load(10).unwrap();
        let keys: Vec<RunKey> = loaded.entries.into_iter().map(|entry| entry.key).collect();
        assert_eq!(keys, [key("c-0", 1), key("c-2", 1)]);
        assert_eq!(loaded.damaged.len(), 2);
        assert!(loaded.damaged.iter().all(|path| path.exists()));
        assert!(
            journal.load(10).unwrap().damaged.is_empty(),
            "quarantined only once"
        );
        assert_eq!(journal.get(&key("c-1", 1)).unwrap(), None);
    }

    #[test]
    fn old_and_surplus_finished_entries_are_pruned() {
        let data = tempfile::tempdir().unwrap();
        let journal = Journal::open(data.path()).unwrap();
        journal.begin(&key("old", 1), intent(0)).unwrap();
        journal.begin(&key("new", 1), intent(MAX_AGE_MS)).unwrap();
        let keys: Vec<RunKey> = journal
            .load(MAX_AGE_MS + 1)
            .unwrap()
            .entries
            .into_iter()
            .map(|entry| entry.key)
            .collect();
        assert_eq!(keys, [key("new", 1)]);
        assert_eq!(journal.get(&key("old", 1)).unwrap(), None);

        for n in 0..8 {
            journal.begin(&key(&format!("c-{n}"), 1), intent(n)).unwrap();
            if n != 2 {
                journal
                    .finish(&key(&format!("c-{n}"), 1), intent(n), done("x"))
                    .unwrap();
            }
        }
        let loaded = journal.load_at_most(MAX_AGE_MS, 4).unwrap();
        assert_eq!(loaded.entries.len(), 4);
        assert_eq!(
            loaded.entries[0].key,
            key("c-2", 1),
            "unfinished entries are kept"
        );
    }
}
