//! Copies of the records of each saved home, in all stores (decision 0049).
//!
//! A backup is older than the saves. So each node keeps a *manifest* of each home in its store, and replaces that by a *tombstone*
//! when the home is deleted. After a restore, the flow reverses:
//!
//! 1. Homes wait until all known stores were read (`stores::awaited`).
//! 2. Each node proposes the manifests that the log does not include, and `adoption` applies them. The newest one wins.
//! 3. After the wait, the nodes write manifests again.
//!
//! A manifest's version names the cluster that wrote it, and a revision. A restored cluster has a new id and continues with higher
//! revisions, so versions of different clusters can be compared. A lower revision can still hold files that the log lacks:
//!
//! 1. Cluster A is backed up at revision 10, and writes a save and its manifest to one store at revision 20.
//! 2. Cluster B is restored from the backup while that store is offline, and continues at revision 1000.
//! 3. Cluster C is restored from B, and the store returns. C knows version (B, 1000), which does not descend from (A, 20).
//!
//! [`State::manifest_job`] decides both directions. Invariant: a manifest is overwritten only after the log includes it.

use std::collections::BTreeSet;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use regent_types::HomeId;
use serde::{Deserialize, Serialize};

use crate::faults::{self, HomeFault};
use crate::level::FIRST_LEVEL;
use crate::record::{Folder, Home, HomeState, Repository, Restored, Save, Saves, StateVersion};
use crate::state::State;
use crate::store::codec::{self, CodecError};
use crate::txn::Txn;

pub(crate) mod adoption;

/// Everything that a cluster needs to get a home back from its stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Id of the home.
    pub id: HomeId,
    /// State from which it was written.
    pub version: StateVersion,
    /// `None` in a tombstone.
    pub records: Option<Box<ManifestRecords>>,
}

/// Records of a home, without its jobs and requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct ManifestRecords {
    pub home: Home,
    pub saves: Saves,
    pub repositories: Vec<Repository>,
}

/// Work of a store on the manifest of one home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManifestJob {
    /// Propose the stored manifest as [`Operation::AdoptManifest`](crate::Operation::AdoptManifest).
    Adopt(Manifest),
    /// Write this manifest to the store.
    Write(Manifest),
}

impl Manifest {
    /// Encodes the manifest at the lowest feature level that has its values, and at most at `level`. An older version needs the
    /// manifests when it restores the backup from before an upgrade.
    pub fn encode(&self, level: u32) -> Result<Vec<u8>, CodecError> {
        let lower = (FIRST_LEVEL..level).find_map(|lower| codec::encode(lower, self).ok());
        lower.map_or_else(|| codec::encode(level, self), Ok)
    }

    /// Decodes the output of [`Manifest::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes)
    }
}

impl State {
    /// Returns the job of a store for a home. `stored` is the home's manifest in that store, if there is one.
    pub fn manifest_job(&self, id: HomeId, stored: Option<&Manifest>) -> Option<ManifestJob> {
        match stored {
            // Another node that shares the store is ahead.
            Some(stored) if stored.version.revision > self.revision() => return None,
            Some(stored) if self.should_adopt(stored) => return Some(ManifestJob::Adopt(stored.clone())),
            Some(_) | None => {}
        }
        // Write nothing during the wait: the records may be outdated, and their manifest would win after another restore.
        if self.is_waiting_for_stores(id) {
            return None;
        }
        let records = self.manifest_records(id);
        let version = self.version()?;
        let is_current = match stored.filter(|stored| stored.records.is_some()) {
            // A former cluster's manifest is rewritten even if its records are equal. After the next restore, it would look like
            // a manifest that this cluster has missed.
            Some(stored) => stored.records == records && stored.version.cluster == version.cluster,
            None => records.is_none(),
        };
        if is_current {
            return None;
        }
        Some(ManifestJob::Write(Manifest { id, version, records }))
    }

    /// Returns the homes whose manifests may differ from those of an earlier state.
    pub fn homes_changed_since(&self, earlier: &Self) -> BTreeSet<HomeId> {
        let mut homes: BTreeSet<_> = changed(earlier.all_saves(), self.all_saves())
            .map(|saves| saves.id)
            .collect();
        let records = changed(earlier.homes(), self.homes()).map(|home| home.id);
        homes.extend(records.filter(|id| self.saves(id).is_some()));
        homes.extend(
            changed(earlier.repositories(), self.repositories()).flat_map(|repository| &repository.homes),
        );
        homes
    }

    fn manifest_records(&self, id: HomeId) -> Option<Box<ManifestRecords>> {
        let current = self.saves(&id)?;
        let mut saves = Saves::new(id, current.writer.clone(), current.profile.clone());
        saves.history = current.history.clone();
        // A store may have later saves of that repository, so a restored cluster begins a new one.
        saves.history.repository = None;
        saves.jobs.origin = current.jobs.origin;
        if !current.writer_has_files() {
            saves.folder = Folder::Missing;
        }
        let needed = saves.repositories();
        let repositories = needed.iter().filter_map(|id| self.repository(id));
        Some(Box::new(ManifestRecords {
            home: Home::clone(self.home(&id)?),
            saves,
            repositories: repositories
                .map(|repository| Repository::clone(repository))
                .collect(),
        }))
    }

    /// Returns true if a manifest of a former cluster has something that the log should adopt.
    fn should_adopt(&self, manifest: &Manifest) -> bool {
        let Manifest { id, version, records } = manifest;
        let Some(restored) = self.restored() else {
            return false;
        };
        if version.cluster == restored.cluster || faults::breaks(HomeFault::ManifestsIgnored) {
            return false;
        }
        let is_deleting = self
            .home(id)
            .is_some_and(|home| home.state == HomeState::Deleting);
        if is_deleting || restored.deleted_homes.contains(id) {
            return false;
        }

        let known = self.known_version(restored, *id);
        let is_newer = version.revision > known.revision;
        let Some(records) = records else {
            // A tombstone counts only during the wait. Afterwards, the owner may have worked in the home again.
            return is_newer && self.is_waiting_for_stores(*id) && self.home(id).is_some();
        };
        if is_newer {
            return true;
        }
        // The log descends from this manifest.
        if version.cluster == known.cluster {
            return false;
        }

        // An earlier restore has missed this store, so its last save may have to become a snapshot. Do that after the wait,
        // because adopting a newer manifest during the wait would drop the snapshot.
        if self.is_waiting_for_stores(*id) {
            return false;
        }
        let latest = records.saves.history.latest.as_ref();
        latest.is_some_and(|save| !self.keeps_descendant_of(save))
    }

    /// Returns the newest state of a former cluster whose view of a home the log includes.
    fn known_version(&self, restored: &Restored, id: HomeId) -> StateVersion {
        match self.saves(&id).and_then(|saves| saves.recovered.as_ref()) {
            Some(adopted) if adopted.revision > restored.base.revision => adopted.clone(),
            Some(_) | None => restored.base.clone(),
        }
    }

    /// Returns true if a home has this save, or a later one of its repository.
    fn keeps_descendant_of(&self, save: &Save) -> bool {
        let homes = self
            .repository(&save.repository)
            .into_iter()
            .flat_map(|repository| &repository.homes);
        let mut kept = homes
            .filter_map(|id| self.saves(id))
            .flat_map(|saves| saves.kept());
        kept.any(|other| other.repository == save.repository && other.number >= save.number)
    }

    fn version(&self) -> Option<StateVersion> {
        Some(StateVersion {
            cluster: self.cluster_id()?.clone(),
            revision: self.revision(),
        })
    }
}

/// Keeps the manifests of former clusters from bringing a deleted home back.
pub(super) fn remember_deletion(txn: &mut Txn<'_>, id: HomeId) {
    let state = txn.state();
    if let Some(restored) = state.restored()
        && state.predates_restore(id)
        && state.recovery_key().is_some()
    {
        let mut restored = Restored::clone(restored);
        restored.deleted_homes.insert(id);
        txn.put_without_event(restored);
    }
}

/// Returns the values that were added, changed or removed. Skips the parts that the maps share.
fn changed<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = &'a V> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(_, value) | DiffItem::Remove(_, value) | DiffItem::Update { new: (_, value), .. } => {
            value
        }
    })
}

#[cfg(test)]
mod tests {
    use regent_types::Revision;

    use super::*;
    use crate::level::LATEST_LEVEL;

    #[test]
    fn manifest_of_an_upgraded_cluster_stays_readable_for_this_version() {
        let tombstone = Manifest {
            id: HomeId(1),
            version: StateVersion {
                cluster: "c".parse().unwrap(),
                revision: Revision(1),
            },
            records: None,
        };
        let bytes = tombstone.encode(LATEST_LEVEL + 2).unwrap();
        assert_eq!(Manifest::decode(&bytes).unwrap(), tombstone);
    }
}
