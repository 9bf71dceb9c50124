//! Keeps the addresses of the members in the agent's client, and in `DATA/members.json` for its next start.

use std::path::PathBuf;
use std::time::Duration;

use regent_client::Client;
use regent_client::backoff::FullJitter;
use regent_runtime::{files, run_blocking};
use tokio::sync::watch;
use tokio::time::timeout;

/// Time that a new member has to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the delay before a member that has not answered is asked again.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_mins(1);

/// Returns the channel for the addresses that the nodes announce. A task follows it until it is dropped.
pub(crate) async fn follow(client: &Client, file: PathBuf) -> watch::Sender<Vec<String>> {
    let path = file.clone();
    // The given addresses suffice without the file.
    let stored: Vec<String> = run_blocking(move || files::read_json(&path))
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    client.restore_members(&stored);
    let (sender, announced) = watch::channel(stored);
    tokio::spawn(learn(client.clone(), file, announced));
    sender
}

async fn learn(client: Client, file: PathBuf, mut announced: watch::Receiver<Vec<String>>) {
    let mut backoff = FullJitter::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let urls = announced.borrow_and_update().clone();
        let before = client.learned_members();
        let is_complete = client.learn_members(&urls, ANSWER_TIMEOUT).await;
        let learned = client.learned_members();
        if learned != before {
            tracing::info!(?learned, "learned the members of the cluster");
            let file = file.clone();
            if let Err(error) = run_blocking(move || files::write_json(&file, &learned)).await {
                tracing::warn!(%error, "failed to store the members; keeping them in memory");
            }
        }
        let delay = if is_complete {
            Duration::MAX
        } else {
            backoff.next_delay()
        };
        match timeout(delay, announced.changed()).await {
            Ok(Ok(())) => backoff.reset(),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}
