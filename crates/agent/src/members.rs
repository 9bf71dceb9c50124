//! Keeps the addresses of the members in the agent's client, and in `DATA/members.json` for its next start.
//!
//! Also keeps its CA file current. After a rotation, each node closes its connections, so the agent gets another announcement.

use std::path::PathBuf;

use regent_client::{Announcement, Client, Error, MemberLearner};
use regent_linux::files;
use regent_runtime::run_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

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

async fn learn(client: Client, given: Vec<String>, file: PathBuf, announced: watch::Receiver<Announcement>) {
    let mut learner = MemberLearner::new(client.clone(), announced);
    let mut before = client.learned_members();
    while learner.learn_next().await {
        if !follow_ca_rotation(&client).await {
            learner.repeat();
        }

        let learned = client.learned_members();
        if learned != before {
            tracing::info!(?learned, "learned the members of the cluster");
            before.clone_from(&learned);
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
