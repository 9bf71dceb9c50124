//! Gives a new admin token to a person who can write the data folder of a running node.
//!
//! The command chooses the token, and leaves its hash in that folder. The node proposes it, and leaves its answer there. So the
//! right is exactly that to write the folder, and no file ever has the token.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_node::cluster::ClusterHandle;
use regent_node::ids;
use regent_state::Operation;
use tokio::time::{sleep, timeout};

const REQUEST_FILE: &str = "admin-token.request";
const REPLY_FILE: &str = "admin-token.reply";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than a node tries to write.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The hash of the request, and the result.
type Reply = ([u8; 32], Result<(), String>);

/// Returns a new token of an admin.
///
/// # Errors
/// The folder is not writable, its node does not run, or the cluster has no quorum.
pub async fn request(data: &Path) -> io::Result<String> {
    let (token, hash) = ids::secret();
    let path = data.join(REQUEST_FILE);
    // The node's user owns the folder, so root must follow no link in it.
    let _ = fs::remove_file(&path);
    let mut file = File::create_new(&path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(&hash)?;

    let reply = timeout(REPLY_TIMEOUT, wait_for_reply(data, hash)).await;
    for name in [REQUEST_FILE, REPLY_FILE] {
        let _ = fs::remove_file(data.join(name));
    }
    let reply =
        reply.unwrap_or_else(|_| Err("no node has answered; start the node of this folder".to_owned()));
    reply.map(|()| token).map_err(io::Error::other)
}

async fn wait_for_reply(data: &Path, hash: [u8; 32]) -> Result<(), String> {
    loop {
        sleep(POLL_INTERVAL).await;
        let bytes = fs::read(data.join(REPLY_FILE)).unwrap_or_default();
        if let Ok((answered, result)) = serde_json::from_slice::<Reply>(&bytes)
            && answered == hash
        {
            return result;
        }
    }
}

/// Answers requests until it is dropped.
pub async fn serve(cluster: ClusterHandle, data: PathBuf) {
    let request = data.join(REQUEST_FILE);
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(hash) = <[u8; 32]>::try_from(tokio::fs::read(&request).await.unwrap_or_default()) else {
            continue;
        };
        // Otherwise a revoked token would come back.
        if tokio::fs::remove_file(&request).await.is_err() {
            continue;
        }
        let result = match cluster
            .propose_own(Operation::RecoverAdmin(ids::token_id(), hash))
            .await
        {
            Ok(proposed) => proposed
                .applied
                .map(drop)
                .map_err(|rejection| rejection.to_string()),
            Err(error) => Err(error.to_string()),
        };
        tracing::warn!(?result, "handled a request for an admin token in the data folder");
        let reply: Reply = (hash, result);
        if let Err(error) =
            tokio::fs::write(data.join(REPLY_FILE), serde_json::json!(reply).to_string()).await
        {
            tracing::warn!(%error, "failed to answer the request for an admin token");
        }
    }
}
