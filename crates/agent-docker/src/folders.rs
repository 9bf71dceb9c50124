//! Checks the shared folders of a session against the machine and the container. `mounts` plans their mounts.

use std::io;
use std::path::Path;

use bollard::errors::Error;
use bollard::query_parameters::ContainerArchiveInfoOptions;
use regent_runtime::folders::{check_source, overlap};
use regent_runtime::{FolderMount, run_blocking};

use crate::backend::Backend;
use crate::error::is_missing;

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

    /// Checks the folders of a container that is about to run, also for a wake.
    ///
    /// The engine follows links in a mount path. An image or an earlier run could use one to cover Regent's executable.
    pub(crate) async fn check_folders(&self, id: &str, folders: &[FolderMount]) -> Result<(), Error> {
        self.check_folder_sources(folders)
            .await
            .map_err(io::Error::other)?;
        for folder in folders {
            for path in Path::new(&folder.mount_path).ancestors() {
                if path != Path::new("/") && self.is_link(id, path).await? {
                    let why = format!(
                        "cannot mount folder {}, because {} is a link; restart the session, or choose another mountPath",
                        folder.name,
                        path.display()
                    );
                    return Err(io::Error::other(why).into());
                }
            }
        }
        Ok(())
    }

    async fn is_link(&self, id: &str, path: &Path) -> Result<bool, Error> {
        // With a slash at the end, the engine would follow the link.
        let path = path.components().as_path().display().to_string();
        let options = ContainerArchiveInfoOptions { path };
        match self.docker.get_container_archive_info(id, Some(options)).await {
            Err(error) if is_missing(&error) => Ok(false),
            found => Ok(!found?.link_target.is_empty()),
        }
    }
}
