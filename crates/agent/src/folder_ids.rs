//! Gives each shared folder an id, so that the cluster can tell one storage from two folders with the same name.
//!
//! The id is in a file in the folder, and the first agent that finds none creates it. Sessions can delete or replace that file. All
//! agents of the storage then agree again at their next check. Invariant: reading it follows no link, and waits for no pipe.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use regent_runtime::run_blocking;
use rustix::fs::{Mode, OFlags};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const FILE_NAME: &str = ".regent-folder-id";
const ID_LENGTH: usize = 32;
/// Time within which the agent notices that another storage was mounted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the ids in the background until it is dropped.
pub(crate) struct FolderIdCheck {
    /// Ids by the names of the folders. A folder has none if the agent can neither read nor create its file.
    pub(crate) results: mpsc::Receiver<BTreeMap<String, String>>,
    _task: AbortOnDropHandle<()>,
}

impl FolderIdCheck {
    /// `sources` has the path of each folder by its name. The claims of Kubernetes have no path, and get no id.
    pub(crate) fn start(sources: &BTreeMap<String, String>) -> Self {
        let mut paths = sources.clone();
        paths.retain(|_, source| Path::new(source).is_absolute());
        let (sender, results) = mpsc::channel(1);
        let task = tokio::spawn(async move {
            loop {
                let current = paths.clone();
                let ids = run_blocking(move || ids_of(current)).await;
                if sender.send(ids).await.is_err() || paths.is_empty() {
                    return;
                }
                sleep(CHECK_INTERVAL).await;
            }
        });
        Self {
            results,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

fn ids_of(paths: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut ids = BTreeMap::new();
    for (name, path) in paths {
        match id_of(Path::new(&path)) {
            Ok(id) => drop(ids.insert(name, id)),
            Err(error) => tracing::debug!(path, %error, "failed to read the id of a shared folder; retrying"),
        }
    }
    ids
}

fn id_of(folder: &Path) -> io::Result<String> {
    let path = folder.join(FILE_NAME);
    if path.symlink_metadata().is_err() {
        let mut file = File::create_new(&path)?;
        // Agents of other machines may be other Unix users.
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(format!("{:032x}\n", rand::random::<u128>()).as_bytes())?;
        file.sync_all()?;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut id = [0; ID_LENGTH];
    File::from(rustix::fs::open(&path, flags, Mode::empty())?).read_exact(&mut id)?;
    if !id.iter().all(u8::is_ascii_hexdigit) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(id.map(char::from).iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_stays_with_its_folder_and_follows_no_link() {
        let [one, other, linked] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let id = id_of(one.path()).unwrap();
        assert_eq!(id_of(one.path()).unwrap(), id);
        assert_ne!(id_of(other.path()).unwrap(), id);

        std::os::unix::fs::symlink(one.path().join(FILE_NAME), linked.path().join(FILE_NAME)).unwrap();
        assert!(id_of(linked.path()).is_err());
    }
}
