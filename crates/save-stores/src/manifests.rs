//! Reads and writes the manifests of homes in a store.
//!
//! A manifest is the file `manifests/KEY/homes/HOME`. Tombstones are in `deleted` beside it, so that no list grows with them. `KEY`
//! derives from the recovery key, so clusters that share a bucket do not meet. A file has a random nonce, and then the manifest,
//! sealed with ChaCha20-Poly1305.
//!
//! Invariant: without the recovery key, a manifest can be neither read, nor changed, nor given to another home.

use std::collections::BTreeSet;

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use regent_state::record::RecoveryKey;
use regent_state::{CodecError, Manifest, format_1};
use regent_types::HomeId;
use regent_types::id::FileHash;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::store::HomeStore;

const HOMES: &str = "homes";
const TOMBSTONES: &str = "deleted";
const KEY_ID_CHARS: usize = 16;

/// The manifests of one cluster and its predecessors.
pub(crate) struct Manifests<'a> {
    store: &'a HomeStore,
    /// Relative to the store.
    pub(crate) folder: String,
    /// One for each part of the recovery key, newest first.
    keys: Vec<LessSafeKey>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("the file {0} is damaged, or needs the recovery key from after a rotation")]
    Damaged(Path),
    #[error("the file {0} is from a later version of Regent; upgrade this program")]
    Format(Path, #[source] CodecError),
    #[error(transparent)]
    Store(#[from] object_store::Error),
}

impl<'a> Manifests<'a> {
    pub(crate) fn new(store: &'a HomeStore, key: &RecoveryKey) -> Self {
        let id = FileHash::from(key.first.derive("folder of manifests"));
        let keys = key.parts().map(|part| {
            let key = UnboundKey::new(&CHACHA20_POLY1305, &part.derive("manifests"));
            LessSafeKey::new(key.expect("the cipher takes 32 bytes"))
        });
        Self {
            store,
            folder: format!("manifests/{}", &id.as_str()[..KEY_ID_CHARS]),
            keys: keys.collect(),
        }
    }

    /// Returns the homes that have a manifest.
    pub(crate) async fn homes(&self) -> Result<BTreeSet<HomeId>, ManifestError> {
        let folder = Path::from(format!("{}/{HOMES}", self.folder));
        let files = self
            .store
            .objects
            .list_with_delimiter(Some(&folder))
            .await?
            .objects;
        Ok(files
            .iter()
            .filter_map(|file| file.location.filename()?.parse().ok())
            .collect())
    }

    /// Returns true if the store has manifests, but none for this key.
    pub(crate) async fn are_all_foreign(&self) -> Result<bool, ManifestError> {
        let folders = self
            .store
            .objects
            .list_with_delimiter(Some(&"manifests".into()))
            .await?
            .common_prefixes;
        Ok(!folders.is_empty() && !folders.contains(&self.folder.as_str().into()))
    }

    /// Returns the manifest of a home, or else its tombstone.
    pub(crate) async fn read(&self, id: HomeId) -> Result<Option<Manifest>, ManifestError> {
        for kind in [HOMES, TOMBSTONES] {
            let path = self.path(kind, id);
            let content = match self.store.objects.get(&path).await {
                Err(object_store::Error::NotFound { .. }) => continue,
                file => file?.bytes().await?,
            };
            let Some(plain) = self.open(&path, &content) else {
                return Err(ManifestError::Damaged(path));
            };
            let manifest = if format_1::begins(&plain) {
                format_1::manifest(&plain)
            } else {
                Manifest::decode(&plain)
            };
            return manifest
                .map(Some)
                .map_err(|error| ManifestError::Format(path, error));
        }
        Ok(None)
    }

    /// Replaces the manifest or tombstone of a home, atomically and durably. It is small, so it may use the reserve of the disk.
    pub(crate) async fn write(&self, manifest: &Manifest, level: u32) -> Result<(), ManifestError> {
        let [path, replaced] = match manifest.records {
            Some(_) => [HOMES, TOMBSTONES],
            None => [TOMBSTONES, HOMES],
        }
        .map(|kind| self.path(kind, manifest.id));
        let content = manifest.encode(level);
        let content = content.map_err(|error| ManifestError::Format(path.clone(), error))?;
        self.store
            .objects
            .put(&path, self.seal(&path, content).into())
            .await?;
        // Some S3 servers answer the deletion of a missing file with a general error.
        match self.store.objects.head(&replaced).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            found => Ok(self.store.objects.delete(&found?.location).await?),
        }
    }

    fn seal(&self, path: &Path, mut content: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        self.keys[0]
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(path.to_string()),
                &mut content,
            )
            .expect("a manifest is far below the limit of the cipher");
        [&nonce[..], &content].concat()
    }

    fn open(&self, path: &Path, content: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = content.split_first_chunk()?;
        self.keys.iter().find_map(|key| {
            // A failed attempt overwrites its buffer.
            let mut buffer = sealed.to_vec();
            let plain = key.open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(path.to_string()),
                &mut buffer,
            );
            Some(plain.ok()?.to_vec())
        })
    }

    fn path(&self, kind: &str, id: HomeId) -> Path {
        Path::from(format!("{}/{kind}/{id}", self.folder))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use regent_state::record::StateVersion;
    use regent_types::Revision;

    use super::*;

    #[tokio::test]
    async fn tombstone_cannot_be_forged_or_moved() {
        let folder = tempfile::tempdir().unwrap();
        let store = HomeStore::open(folder.path().to_str().unwrap()).unwrap();
        let [own, foreign] =
            ["own", "foreign"].map(|key| Manifests::new(&store, &RecoveryKey::new(key.to_owned())));
        let file = |manifests: &Manifests<'_>, id| {
            folder
                .path()
                .join(manifests.path(TOMBSTONES, HomeId(id)).as_ref())
        };
        let version = StateVersion {
            cluster: "c".parse().unwrap(),
            revision: Revision(9),
        };
        let tombstone = Manifest {
            id: HomeId(1),
            version,
            records: None,
        };
        own.write(&tombstone, regent_state::FIRST_LEVEL).await.unwrap();
        foreign
            .write(&tombstone, regent_state::FIRST_LEVEL)
            .await
            .unwrap();
        assert_eq!(own.read(HomeId(1)).await.unwrap(), Some(tombstone));

        fs::copy(file(&own, 1), file(&own, 2)).unwrap();
        fs::copy(file(&foreign, 1), file(&own, 1)).unwrap();
        fs::write(file(&own, 3), "").unwrap();
        for id in 1..=3 {
            assert!(matches!(
                own.read(HomeId(id)).await,
                Err(ManifestError::Damaged(_))
            ));
        }
    }
}
