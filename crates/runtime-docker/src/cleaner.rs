//! Empties volumes that the engine cannot remove.
//!
//! The engine keeps a file open for each level of folders that it deletes. A session can nest more folders than the engine may
//! open files, and its stop would then fail for ever. The cleaner is a container that deletes them without recursion.

use bollard::errors::Error;

use crate::backend::Backend;
use crate::error::{is_conflict, status};
use crate::helper_containers::{HelperContainer, HelperVolume};
use crate::volumes::NO_FORCE;

impl Backend {
    /// Removes a volume with files of a session. Returns a conflict if the container of a session uses it.
    pub(crate) async fn remove_deep_volume(&self, volume: &str) -> Result<(), Error> {
        // A creation that ends after the removal would create the volume again.
        self.wait_for_creations(volume).await;
        let mut removed = self.docker.remove_volume(volume, NO_FORCE).await;
        // The helper of a save, or the cleaner of an interrupted stop, may still use the volume.
        if removed.as_ref().is_err_and(is_conflict) {
            self.remove_helper_of(volume).await?;
            removed = self.docker.remove_volume(volume, NO_FORCE).await;
        }
        let has_failed_to_delete_files = removed.as_ref().is_err_and(|error| status(error) == Some(500));
        if !has_failed_to_delete_files {
            return removed;
        }

        tracing::warn!(volume, "failed to remove a volume; emptying it first");
        let cleaner = HelperContainer {
            arguments: &["empty-volume"],
            capabilities: &["DAC_OVERRIDE", "FOWNER"],
            volume: Some(HelperVolume {
                name: volume,
                is_writable: true,
            }),
            ..HelperContainer::default()
        };
        // Its output ends when it exits. If it has failed, so does the next removal.
        let mut output = self.start_helper_container(cleaner).await?;
        tokio::io::copy(&mut output, &mut tokio::io::sink()).await?;
        self.remove_helper_of(volume).await?;
        self.docker.remove_volume(volume, NO_FORCE).await
    }
}
