//! Learns the addresses of the members, so that a client outlives the nodes that it was given.
//!
//! The given addresses always stay. A member is added only after it has answered, because a client behind a proxy would otherwise
//! wait for addresses that it can never reach. Invariant: a client that was given `https` sends its token to no `http` address.

use std::time::Duration;

use futures::future::join_all;
use regent_dial::Backoff;
use regent_types::ClusterId;
use reqwest::Url;
use tokio::sync::watch;

use crate::Client;
use crate::client::display_name;
use crate::connect::parse_server;

/// More members than a cluster can have.
const MAX_MEMBERS: usize = 16;
/// Time that an announced member has to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the delay before a member that has not answered is asked again.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_mins(1);

/// The cluster of an agent's connection, and the addresses of its members.
pub type Announcement = Option<(ClusterId, Vec<String>)>;

/// Teaches a client the members that the nodes announce to an agent.
#[derive(Debug)]
pub struct MemberLearner {
    client: Client,
    announced: watch::Receiver<Announcement>,
    backoff: Backoff,
    /// Whether the last announcement needs another attempt.
    must_repeat: bool,
}

impl MemberLearner {
    /// Creates a learner for a client and all its clones.
    pub fn new(client: Client, announced: watch::Receiver<Announcement>) -> Self {
        Self {
            client,
            announced,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            must_repeat: false,
        }
    }

    /// Waits for an announcement, or for the next attempt at the last one, and [learns](Client::learn_members) its members. Returns
    /// false once the sender of the announcements is dropped.
    pub async fn learn_next(&mut self) -> bool {
        loop {
            let delay = if self.must_repeat {
                self.backoff.next_delay()
            } else {
                Duration::MAX
            };
            match tokio::time::timeout(delay, self.announced.changed()).await {
                Ok(Ok(())) => self.backoff.reset(),
                Ok(Err(_)) => return false,
                Err(_) => {}
            }
            let announcement = self.announced.borrow_and_update().clone();
            if let Some((cluster, urls)) = announcement {
                self.must_repeat = !self.client.learn_members(&cluster, &urls, ANSWER_TIMEOUT).await;
                return true;
            }
        }
    }

    /// Repeats the last announcement after a backoff, because the caller's own work for it has failed.
    pub fn repeat(&mut self) {
        self.must_repeat = true;
    }
}

impl Client {
    /// Adds those of these members to the servers that answer for `cluster` within `timeout`, and forgets the learned ones that are
    /// no longer members. Applies to all clones of this client. Returns false if a member has not answered.
    pub async fn learn_members(&self, cluster: &ClusterId, urls: &[String], timeout: Duration) -> bool {
        let checks = self.acceptable(urls).into_iter().map(|url| async move {
            if self.learned().contains(&url) {
                return Some(url);
            }
            let mut stranger = self.with_only(url.clone()).with_timeout(timeout);
            stranger.token = None;
            (stranger.version().await.ok()?.cluster_id? == *cluster).then_some(url)
        });
        let checked = join_all(checks).await;
        *self.learned() = checked.iter().flatten().cloned().collect();
        checked.iter().all(Option::is_some)
    }

    /// Returns the URLs that [`Client::learn_members`] has added.
    pub fn learned_members(&self) -> Vec<String> {
        self.learned().iter().map(display_name).collect()
    }

    /// Continues with the [learned members](Client::learned_members) of an earlier client.
    pub fn restore_members(&self, urls: &[String]) {
        *self.learned() = self.acceptable(urls);
    }

    fn acceptable(&self, urls: &[String]) -> Vec<Url> {
        let given = self.given();
        // On another machine, the loopback address of a member leads to a stranger. And a given one may be a tunnel, which the
        // token must not leave.
        let is_like_given = |url: &Url| {
            given
                .iter()
                .all(|own| own.scheme() == url.scheme() && is_loopback(own) == is_loopback(url))
        };
        let parsed = urls
            .iter()
            .take(MAX_MEMBERS)
            .filter_map(|url| parse_server(url).ok());
        parsed
            .filter(|url| !given.contains(url) && is_like_given(url))
            .collect()
    }
}

fn is_loopback(url: &Url) -> bool {
    regent_dial::is_on_loopback(url.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learned_members_are_like_the_given_ones() {
        let client = Client::new(["http://a:1"], None).unwrap();
        let members = [
            "http://a:1",
            "http://b:1",
            "https://c:1",
            "d:1",
            "http://127.0.0.1:1",
            "http://[::1]:1",
            "",
        ];
        client.restore_members(&members.map(str::to_owned));
        assert_eq!(client.servers(), ["http://a:1", "http://b:1"]);
        let tunnel = Client::new(["http://localhost:1"], None).unwrap();
        tunnel.restore_members(&client.servers());
        assert_eq!(tunnel.servers().len(), 1);
        client.restore_members(&[]);
        assert_eq!(client.servers(), ["http://a:1"]);
    }
}
