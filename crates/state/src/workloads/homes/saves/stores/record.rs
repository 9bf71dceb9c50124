//! Repositories, and the stores that have them. The log has only these pointers; the files are in the stores.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::id::FileName;
use regent_types::{HomeId, RepositoryId, Revision, StoreId, UserId};
use serde::{Deserialize, Serialize};

use crate::record::Save;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline};

/// A repository in restic's format. It has no events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct Repository {
    /// Also the name of its folder in the store.
    pub id: RepositoryId,
    /// Its copy in each store that has one, or is getting one.
    pub mirrors: BTreeMap<StoreId, Mirror>,
    /// Stores that have to delete their copy.
    pub surplus: BTreeSet<StoreId>,
    /// Homes that need it: the one that wrote it, and copies of that.
    pub homes: BTreeSet<HomeId>,
    /// Its last committed save.
    pub head: Head,
    /// Save with which it began, if it is a fork.
    pub base: Option<Save>,
    /// Size, as a node has last measured it.
    pub size: RepositorySize,
    /// Bytes that its last save needs, as the agent has reported them, and those that were added since. At most its size.
    pub used_bytes: u64,
    /// True if a job could not read it from any store. It then takes no more saves.
    pub is_damaged: bool,
    /// Time from which nodes delete it. Set when the last home leaves; no home can return then.
    pub delete_at: Option<Deadline>,
    /// True if later repositories must not get its password, because a former owner or a rescuing agent knows that.
    pub is_exposed: bool,
    /// User against whose quota it counts until it is deleted.
    pub payer: Option<UserId>,
}

impl Repository {
    /// Returns true if this home has written it. A copy only borrows a save, and may get another owner.
    pub fn is_of(&self, home: HomeId) -> bool {
        self.id.as_str().starts_with(&format!("{home}-"))
    }

    /// Returns the base of a fork until that has its first save.
    pub fn open_base(&self) -> Option<&Save> {
        if self.head.saves > 0 {
            return None;
        }
        self.base.as_ref()
    }
}

impl Record for Repository {
    type Key = RepositoryId;

    fn key(&self) -> RepositoryId {
        self.id.clone()
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }
}

impl Correct for Repository {
    fn correct(&mut self, correction: Correction) {
        self.delete_at.correct(correction);
        if let Some(base) = &mut self.base {
            base.at.correct(correction);
        }
        for mirror in self.mirrors.values_mut() {
            mirror.check_at.correct(correction);
        }
    }
}

/// Size of a repository in a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySize {
    /// Bytes of all its files.
    pub bytes: u64,
    /// Part of them that an earlier repository has, too.
    pub shared: u64,
}

impl RepositorySize {
    /// Returns the bytes that count for this repository, so that a shared file counts once.
    pub fn own(&self) -> u64 {
        self.bytes.saturating_sub(self.shared)
    }
}

/// A position in the saves of a repository. It stands for the files of all saves up to there.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Head {
    /// Number of those saves.
    pub saves: u32,
    /// List of the last one.
    pub list: Option<FileName>,
}

/// Copy of a repository in one store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// Last save that the store has confirmed. The mirror is *filling* while the repository has later ones.
    pub head: Head,
    /// True from the moment that a file was found missing or wrong until its repair.
    pub is_damaged: bool,
    /// Revision at which it was added or found damaged. A confirmation with an older ticket does not count.
    pub since: Revision,
    /// Time of the next check of all files.
    pub check_at: Deadline,
}

impl Mirror {
    /// Returns true if it has all files of this many saves.
    pub fn has(&self, saves: u32) -> bool {
        !self.is_damaged && self.head.saves >= saves
    }
}
