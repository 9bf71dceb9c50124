//! Checks the shared folders and other mounts of a session against the machine and the container. `mounts` plans them.

use std::io;
use std::path::Path;

use bollard::container::PathStatResponse;
use bollard::errors::Error;
use bollard::models::HostConfig;
use bollard::query_parameters::ContainerArchiveInfoOptions;
use regent_runtime::folders::{check_owner, check_source, overlap};
use regent_runtime::{FolderMount, run_blocking};

use crate::backend::Backend;
use crate::error::{is_missing, status};

impl Backend {
    /// Rejects folders of the machine that are missing, or not safe to mount.
    pub(crate) async fn check_folder_sources(&self, folders: &[FolderMount]) -> Result<(), String> {
        for folder in folders.iter().cloned() {
            if overlap(Path::new(&folder.source), &self.engine_info.root) {
                return Err(format!(
                    "folder {} overlaps the data of the engine; an operator must move it",
                    folder.name
                ));
            }
            run_blocking(move || check_source(&folder)).await?;
        }
        Ok(())
    }

    /// Checks the mounts of a container that is about to run, also for a wake.
    ///
    /// The engine follows links in a mount path. An image or an earlier run could use one to cover Regent's executable. No target
    /// counts as harmless, because a link through `/proc` leads elsewhere once the container starts.
    pub(crate) async fn check_mounts(
        &self,
        id: &str,
        host: &HostConfig,
        folders: &[FolderMount],
    ) -> Result<(), Error> {
        self.check_folder_sources(folders)
            .await
            .map_err(io::Error::other)?;
        for folder in folders {
            let folder = folder.clone();
            let user = self.initial_user(id).await?;
            let checked = run_blocking(move || check_owner(&folder, user)).await;
            checked.map_err(io::Error::other)?;
        }
        for mount in host.mounts.iter().flatten() {
            let mount_point = Path::new(mount.target.as_deref().unwrap_or("/"));
            // Each run gets a new `/dev`.
            if mount_point.starts_with("/dev") {
                continue;
            }
            for path in mount_point.ancestors() {
                if path != Path::new("/") && self.link_target(id, path).await?.is_some() {
                    let why = format!(
                        "cannot mount a volume, because {} is a link; restart the session, or choose a mountPath without links",
                        path.display()
                    );
                    return Err(io::Error::other(why).into());
                }
            }
        }
        Ok(())
    }

    /// Returns the absolute path at which a link in a container ends, or `None` if `path` is no link.
    pub(crate) async fn link_target(&self, id: &str, path: &Path) -> Result<Option<String>, Error> {
        // With a slash at the end, the engine would follow the link.
        let path = path.components().as_path().display().to_string();
        let target = self.stat(id, &path).await?.map(|file| file.link_target);
        Ok(target.filter(|target| !target.is_empty()))
    }

    /// Describes a file of a container. Returns `None` if it is missing.
    pub(crate) async fn stat(&self, id: &str, path: &str) -> Result<Option<PathStatResponse>, Error> {
        let options = ContainerArchiveInfoOptions {
            path: path.to_owned(),
        };
        match self.docker.get_container_archive_info(id, Some(options)).await {
            Err(error) if is_missing(&error) => Ok(None),
            // The response to a HEAD request has no message. Docker 28.5 fails for all paths if it cannot create a mount point.
            Err(error) if status(&error) == Some(500) => {
                let why = "the engine cannot read the container, for example because a mountPath is a link; \
                           restart the session, or see the engine's log";
                Err(io::Error::other(why).into())
            }
            found => found.map(Some),
        }
    }
}
