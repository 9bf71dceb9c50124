//! Lists the saves in a store without a cluster, with everything that `restic` needs.
//!
//! Invariant: nothing is written to the store.

use std::path::Path;

use regent_state::record::RecoveryKey;
use regent_types::{HomeName, RepositoryId, SnapshotName, Time, UserName};
use serde::Serialize;

use crate::manifests::Manifests;
use crate::store::HomeStore;

/// Content of a store.
#[derive(Default)]
pub struct StoreContent {
    /// The last save and the snapshots of each home, and then all other repositories.
    pub saves: Vec<StoredSave>,
    /// Manifests that cannot be read, and saves that only other stores have.
    pub warnings: Vec<String>,
}

/// A save. The optional fields are `None` for a repository that no manifest names.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct StoredSave {
    pub user: Option<UserName>,
    pub home: Option<HomeName>,
    /// `None` for the last save.
    pub snapshot: Option<SnapshotName>,
    pub saved_at: Option<Time>,
    /// Folder or bucket, as `restic` writes it.
    pub repository: String,
    /// Id for `restic restore`, or `latest`.
    pub save: String,
    pub password: String,
}

/// Fails if a folder has a manifest of this cluster that the key does not open, usually because the key is from before a rotation.
pub async fn check_key(folder: &Path, key: &RecoveryKey) -> Result<(), String> {
    if !folder.is_dir() {
        return Ok(());
    }
    let store = HomeStore::open(&folder.to_string_lossy()).map_err(|error| error.to_string())?;
    let manifests = Manifests::new(&store, key);
    for id in manifests.homes().await.map_err(|error| error.to_string())? {
        manifests.read(id).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Reads a folder or `s3://BUCKET/PREFIX`.
///
/// # Errors
/// The store does not exist, or cannot be listed.
pub async fn read(setting: &str, key: &RecoveryKey) -> Result<StoreContent, String> {
    if !setting.starts_with("s3:") && !Path::new(setting).is_dir() {
        return Err("expected an existing directory or s3://BUCKET/PREFIX".to_owned());
    }
    let store = HomeStore::open(setting).map_err(|error| error.to_string())?;
    let manifests = Manifests::new(&store, key);
    let folders = store.repositories().await.map_err(|error| error.to_string())?;
    let homes = manifests.homes().await.map_err(|error| error.to_string())?;
    let unnamed = |id: &RepositoryId| StoredSave {
        user: None,
        home: None,
        snapshot: None,
        saved_at: None,
        repository: format!("{}/{id}", store.location),
        save: "latest".to_owned(),
        password: key.password(id),
    };

    let mut content = StoreContent::default();
    if homes.is_empty() {
        content
            .warnings
            .push("the store has no manifest for this key, so it may belong to another cluster".to_owned());
    }
    let mut others = folders.clone();
    for id in homes {
        let read = manifests
            .read(id)
            .await
            .inspect_err(|error| content.warnings.push(error.to_string()));
        let Some(records) = read.ok().flatten().and_then(|manifest| manifest.records) else {
            continue;
        };
        let home = &records.home;
        let last = records.saves.restore_point().map(|save| (None, save));
        let snapshots = records
            .saves
            .history
            .snapshots
            .iter()
            .map(|one| (Some(one.name.clone()), &one.save));
        for (snapshot, save) in last.into_iter().chain(snapshots) {
            if !folders.contains(&save.repository) {
                content.warnings.push(format!(
                    "saves of home {} of {} are in other stores",
                    home.name, home.user
                ));
                continue;
            }
            others.retain(|id| *id != save.repository);
            content.saves.push(StoredSave {
                user: Some(home.user.clone()),
                home: Some(home.name.clone()),
                snapshot,
                saved_at: Some(save.at.into()),
                save: save.id.to_string(),
                ..unnamed(&save.repository)
            });
        }
    }
    for id in &others {
        if !store.is_erased(id).await.map_err(|error| error.to_string())? {
            content.saves.push(unnamed(id));
        }
    }
    content.warnings.dedup();
    Ok(content)
}
