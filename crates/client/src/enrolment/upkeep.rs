//! Keeps the stored CA and URLs of an enrolment current. No other program edits them, and an agent outlives keys and nodes.

use super::folder::Folder;
use crate::{Client, Error};

/// The stored files that a client was made from.
#[derive(Debug, Clone, Default)]
pub(crate) struct Upkeep {
    /// Whether its CA file is the stored one.
    pub(super) has_ca: bool,
    /// Folder from which its URLs come.
    pub(super) urls_in: Option<Folder>,
}

impl Client {
    /// Stores a rotated CA, and those of the announced members that this client uses. Returns false if no node has answered.
    pub(crate) async fn update_enrolment(&self, members: &[String]) -> bool {
        let mut urls = self.servers();
        urls.retain(|url| members.contains(url));
        urls.sort();
        if let Some(folder) = self.upkeep.urls_in.clone()
            && !urls.is_empty()
        {
            let store = move || {
                let mut stored = folder.read_urls()?.unwrap_or_default();
                stored.sort();
                if stored == urls {
                    Ok(())
                } else {
                    folder.write_urls(&urls)
                }
            };
            // A slow disk must not delay the renewals of the lease.
            if let Ok(Err(error)) = tokio::task::spawn_blocking(store).await {
                tracing::warn!(?error, "failed to store the members; keeping them in memory");
            }
        }
        if !self.upkeep.has_ca {
            return true;
        }
        match self.follow_ca_rotation().await {
            Ok(false) => {}
            Ok(true) => tracing::info!("stored the new CA of the cluster"),
            Err(Error::Configuration(error)) => {
                tracing::error!(
                    error,
                    "failed to store the new CA; write the output of `regent cluster ca` into the file"
                );
            }
            Err(_) => return false,
        }
        true
    }
}
