//! Shared folders of the Kubernetes runtime: claims that an operator has created.
//!
//! Invariant: they are added after all patches, so no `podTemplate` can remove one or make it writable.

use std::path::Path;

use regent_runtime::folders::check_mount_paths;
use regent_runtime::{FolderMount, RuntimeError};
use regent_types::SessionName;
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::merge::{self, items};
use crate::names::is_claim_of_session;

/// Mounts the folders in the session's container of a patched pod template.
pub(crate) fn attach(pod: &mut Value, folders: &[FolderMount]) -> Result<(), String> {
    let mut mounts: Vec<Value> = items(&pod["spec"]["containers"][0]["volumeMounts"])
        .cloned()
        .collect();
    let paths = mounts.iter().filter_map(|mount| mount["mountPath"].as_str());
    check_mount_paths(folders, paths.map(Path::new))?;
    for (index, folder) in folders.iter().enumerate() {
        if is_claim_of_session(&folder.source) {
            return Err(format!(
                "the claim of folder {} is named like one of a session; an operator must choose another",
                folder.name
            ));
        }
        let name = format!("regent-folder-{index}");
        // A read-only volume stays so in every container that mounts it.
        let claim = json!({ "claimName": folder.source, "readOnly": !folder.is_writable });
        merge::prepend(
            &mut pod["spec"]["volumes"],
            json!({ "name": name, "persistentVolumeClaim": claim }),
        );

        let mut mount =
            json!({ "name": name, "mountPath": folder.mount_path, "readOnly": !folder.is_writable });
        if !folder.is_writable {
            // `Enabled` would reject all readers before containerd 2, although few volumes contain mounts.
            mount["recursiveReadOnly"] = "IfPossible".into();
        }
        mounts.push(mount);
    }
    pod["spec"]["containers"][0]["volumeMounts"] = mounts.into();
    Ok(())
}

impl Backend {
    /// Fails if the claim of a folder is missing. The pod would otherwise wait for it forever.
    pub(crate) async fn require_folders(
        &self,
        session: &SessionName,
        folders: &[FolderMount],
    ) -> Result<(), RuntimeError> {
        for FolderMount { name, source, .. } in folders {
            if self.client.claims().get(source).await?.is_none() {
                return Err(RuntimeError::StartFailed {
                    session: session.clone(),
                    reason: format!(
                        "the claim {source} of folder {name} does not exist; an operator must create it"
                    ),
                });
            }
        }
        Ok(())
    }
}
