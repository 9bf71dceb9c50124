//! Keeps the addresses of the members in the agent's client, and in `DATA/members.json` for its next start.
//!
//! Also keeps its CA file current. After a rotation, each node closes its connections, so the agent gets another announcement.

use std::path::PathBuf;
use std::time::Duration;

use regent_client::{Backoff, Client, Error};
use regent_linux::files;
use regent_runtime::run_blocking;
use regent_types::ClusterId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

/// Time that a new member has to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the delay before a member that has not answered is asked again.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_mins(1);

/// The cluster of the agent's connection, and the addresses of its members.
pub(crate) type Announcement = Option<(ClusterId, Vec<String>)>;

#[derive(Serialize, Deserialize)]
struct MembersFile {
    /// Value of `--servers`. An operator who changes it may want the agent to leave these members, as after a restore.
    given: Vec<String>,
    learned: Vec<String>,
}

/// Returns the channel for the announcements of the nodes. A task follows it until it is dropped.
pub(crate) async fn follow(client: &Client, file: PathBuf) -> watch::Sender<Announcement> {
    let given = client.servers();
    let path = file.clone();
    // The given addresses suffice without the file.
    if let Ok(Some(stored)) = run_blocking(move || files::read_json::<MembersFile>(&path)).await
        && stored.given == given
    {
        client.restore_members(&stored.learned);
    }
    let (sender, announced) = watch::channel(None);
    tokio::spawn(learn(client.clone(), given, file, announced));
    sender
}

async fn learn(
    client: Client,
    given: Vec<String>,
    file: PathBuf,
    mut announced: watch::Receiver<Announcement>,
) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut delay = Duration::MAX;
    loop {
        match timeout(delay, announced.changed()).await {
            Ok(Ok(())) => backoff.reset(),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        let Some((cluster, urls)) = announced.borrow_and_update().clone() else {
            continue;
        };
        let before = client.learned_members();
        let is_complete = client.learn_members(&cluster, &urls, ANSWER_TIMEOUT).await;
        let has_checked_ca = follow_ca_rotation(&client).await;
        delay = if is_complete && has_checked_ca {
            Duration::MAX
        } else {
            backoff.next_delay()
        };

        let learned = client.learned_members();
        if learned != before {
            tracing::info!(?learned, "learned the members of the cluster");
            let file = file.clone();
            let content = MembersFile {
                given: given.clone(),
                learned,
            };
            if let Err(error) = run_blocking(move || files::write_json(&file, &content)).await {
                tracing::warn!(%error, "failed to store the members; keeping them in memory");
            }
        }
    }
}

/// Returns false if no node has answered.
async fn follow_ca_rotation(client: &Client) -> bool {
    match client.follow_ca_rotation().await {
        Ok(false) => {}
        Ok(true) => tracing::info!("wrote the new CA of the cluster into the CA file"),
        Err(Error::Configuration(error)) => {
            tracing::error!(
                error,
                "the CA file has a former CA; replace it by the output of `regent cluster ca`"
            );
        }
        Err(error) => {
            tracing::debug!(%error, "failed to fetch the CA of the cluster; retrying");
            return false;
        }
    }
    true
}
