//! Calls for leases, and a stream that follows the holder of a lease.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use regent_types::event::Event;
use regent_types::lease::{
    AcquireLease, Lease, LeaseConfirmed, LeaseGrant, LeaseList, LeasePrefix, LeasePrefixList, LeaseTokenBody,
    SetLeasePrefix,
};
use regent_types::{Code, FencingToken, LeaseName, Revision};
use serde::Deserialize;

use crate::acquire::{LeaseRequest, Wait};
use crate::event_stream::{self, StartAt};
use crate::page::{Page, fetch_all};
use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error};

/// Delay before a watch restarts because events were missed. Limits the requests of a watch that is always too slow.
const RESTART_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// Acquires a lease. Most programs should use [`LeaderElector`](crate::LeaderElector), which also renews the lease
    /// and calculates until when the program can act.
    ///
    /// If the lease is held, the call waits in its queue for up to `wait_ms`. This time has no upper limit and can
    /// exceed the timeout of the client.
    ///
    /// If `waited` is `false` in the result, the TTL started before this call. If it is `true`, renew the lease within
    /// two seconds and do not act before the renewal succeeds.
    ///
    /// # Errors
    /// [`Code::LeaseHeld`] if another candidate still holds the lease after `wait_ms`.
    pub async fn acquire_lease(&self, name: &LeaseName, acquire: &AcquireLease) -> Result<LeaseGrant, Error> {
        match acquire.wait_ms.filter(|wait| *wait > 0) {
            None => {
                self.fetch(ApiRequest::post(["leases", name.as_str(), "acquire"]).body(acquire))
                    .await
            }
            Some(wait) => {
                let wait = Wait::AtMost(Duration::from_millis(wait));
                let request = LeaseRequest::new(self, name, &acquire.holder, acquire.ttl_ms, wait);
                Ok(request.acquire().await?.grant)
            }
        }
    }

    /// Renews a lease. The TTL starts before this call.
    ///
    /// # Errors
    /// [`Code::LeaseLost`] if the token is no longer valid.
    pub async fn renew_lease(&self, name: &LeaseName, token: FencingToken) -> Result<LeaseConfirmed, Error> {
        self.fetch(
            ApiRequest::post(["leases", name.as_str(), "renew"])
                .body(&LeaseTokenBody { token })
                .retry_policy(RetryPolicy::Idempotent),
        )
        .await
    }

    /// Releases a lease. The next candidate receives it immediately.
    ///
    /// # Errors
    /// [`Code::LeaseLost`] if the token is no longer valid; [`Code::Forbidden`] for a lease of another owner.
    pub async fn release_lease(&self, name: &LeaseName, token: FencingToken) -> Result<(), Error> {
        self.send(ApiRequest::post(["leases", name.as_str(), "release"]).body(&LeaseTokenBody { token }))
            .await
            .map(drop)
    }

    /// Checks whether a fencing token is valid. A service can use this to reject requests from former holders of a
    /// lease.
    ///
    /// # Errors
    /// [`Code::LeaseLost`] if the token is no longer valid.
    pub async fn verify_lease(&self, name: &LeaseName, token: FencingToken) -> Result<LeaseConfirmed, Error> {
        self.fetch(
            ApiRequest::post(["leases", name.as_str(), "verify"])
                .body(&LeaseTokenBody { token })
                .retry_policy(RetryPolicy::Idempotent),
        )
        .await
    }

    /// Returns one page of the leases, in alphabetical order.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn leases(&self, page: &Page) -> Result<LeaseList, Error> {
        self.fetch(ApiRequest::get(["leases"]).query(page.query())).await
    }

    /// Returns all leases.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn all_leases(&self) -> Result<Vec<Lease>, Error> {
        fetch_all(|page| async move {
            let list = self.leases(&page).await?;
            Ok((list.leases, list.next_cursor))
        })
        .await
    }

    /// Returns a lease.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = client.lease(&"jobs/nightly".parse()?).await?;
    /// println!("{} holds it under token {}", lease.holder, lease.token);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::LeaseNotFound`] if the lease is free.
    pub async fn lease(&self, name: &LeaseName) -> Result<Lease, Error> {
        self.fetch(ApiRequest::get(["leases", name.as_str()])).await
    }

    /// Takes a lease from its holder. The next candidate gets it once its TTL is over. The reason appears in the event.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::LeaseNotFound`] if the lease is free.
    pub async fn force_release_lease(&self, name: &LeaseName, reason: Option<&str>) -> Result<Lease, Error> {
        self.fetch(force_release(name, reason)).await
    }

    /// Like [`Client::force_release_lease`], but promotes the next candidate immediately. Both may then act until the TTL
    /// is over.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::LeaseNotFound`] if the lease is free.
    pub async fn force_release_lease_now(
        &self,
        name: &LeaseName,
        reason: Option<&str>,
    ) -> Result<Lease, Error> {
        self.fetch(force_release(name, reason).query([("now", true.to_string())]))
            .await
    }

    /// Returns all reserved lease prefixes.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators.
    pub async fn all_lease_prefixes(&self) -> Result<Vec<LeasePrefix>, Error> {
        fetch_all(|page| async move {
            let request = ApiRequest::get(["lease-prefixes"]).query(page.query());
            let list: LeasePrefixList = self.fetch(request).await?;
            Ok((list.prefixes, list.next_cursor))
        })
        .await
    }

    /// Reserves all lease names with a prefix for users and agents. Replaces an existing reservation of the
    /// prefix.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::UserNotFound`] or [`Code::AgentNotFound`] for an
    /// unknown holder.
    pub async fn set_lease_prefix(
        &self,
        prefix: &LeaseName,
        to: &SetLeasePrefix,
    ) -> Result<LeasePrefix, Error> {
        self.fetch(ApiRequest::put(["lease-prefixes", prefix.as_str()]).body(to))
            .await
    }

    /// Removes the reservation of a lease prefix.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::LeasePrefixNotFound`].
    pub async fn delete_lease_prefix(&self, prefix: &LeaseName) -> Result<(), Error> {
        self.send(ApiRequest::delete(["lease-prefixes", prefix.as_str()]))
            .await
            .map(drop)
    }

    /// Streams the holder of a lease: first the current one, then each change.
    ///
    /// Use the stream to find the leader or to display it. Do not use it to decide whether this program is the leader,
    /// because it is always slightly outdated; use [`Leadership::is_valid`](crate::Leadership::is_valid).
    ///
    /// The stream reconnects automatically. After a long interruption it may skip intermediate holders, but never the
    /// latest. It ends after a permanent error. Operators, the owner of the lease, and principals for which its name
    /// is reserved can watch a lease; for others the stream ends with [`Code::Forbidden`] as soon as another principal
    /// holds it.
    pub fn watch_lease(&self, name: &LeaseName) -> BoxStream<'static, Result<LeaseState, Error>> {
        let watch = LeaseWatch {
            client: self.clone(),
            name: name.clone(),
            events: open_events(self, name),
            latest: None,
        };
        stream::unfold(
            watch,
            |mut watch| async move { Some((watch.next().await?, watch)) },
        )
        .boxed()
    }
}

/// Holder of a lease at a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseState {
    /// Current holder; `None` if the lease is free.
    pub leader: Option<Leader>,
    /// Revision of the change, or of the first observation.
    pub revision: Revision,
}

/// Holder of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Leader {
    /// Description that the holder gave itself.
    pub holder: String,
    /// Principal of the holder, such as `user:alice`.
    #[serde(default)]
    pub owner: String,
    /// Fencing token of the holder.
    pub token: FencingToken,
}

struct LeaseWatch {
    client: Client,
    name: LeaseName,
    events: BoxStream<'static, Result<Event, Error>>,
    /// Last item of the stream.
    latest: Option<LeaseState>,
}

fn open_events(client: &Client, name: &LeaseName) -> BoxStream<'static, Result<Event, Error>> {
    event_stream::open(
        client,
        ApiRequest::get(["leases", name.as_str(), "watch"]),
        StartAt::CurrentState,
        None,
    )
}

impl LeaseWatch {
    async fn next(&mut self) -> Option<Result<LeaseState, Error>> {
        loop {
            let event = match self.events.next().await? {
                Ok(event) => event,
                // A new stream begins with the current holder, so the missed events do not matter.
                Err(error) if error.code() == Some(Code::Gone) => {
                    tokio::time::sleep(RESTART_DELAY).await;
                    self.events = open_events(&self.client, &self.name);
                    continue;
                }
                Err(error) => return Some(Err(error)),
            };
            let leader = match leader_after(&event) {
                Some(Ok(leader)) => leader,
                Some(Err(source)) => {
                    return Some(Err(Error::InvalidResponse {
                        server: self.client.server_name(self.client.preferred()),
                        source,
                    }));
                }
                None => continue,
            };
            if self.latest.as_ref().is_none_or(|latest| latest.leader != leader) {
                let state = LeaseState {
                    leader,
                    revision: event.revision,
                };
                self.latest = Some(state.clone());
                return Some(Ok(state));
            }
        }
    }
}

fn force_release(name: &LeaseName, reason: Option<&str>) -> ApiRequest {
    ApiRequest::delete(["leases", name.as_str()])
        .query(reason.map(|reason| ("reason", reason.to_owned())))
        // A second attempt could take the lease from the next holder.
        .retry_policy(RetryPolicy::OnlyIfNotApplied)
}

/// Returns the holder after an event, or `None` if the event does not concern the holder: changes of the queue and
/// events of a newer version.
fn leader_after(event: &Event) -> Option<Result<Option<Leader>, serde_json::Error>> {
    match event.kind.as_str() {
        "lease.state" if event.record.is_null() || event.record["revoked"] == true => Some(Ok(None)),
        "lease.state" | "lease.granted" => {
            Some(regent_types::lenient::from_value(event.record.clone()).map(Some))
        }
        "lease.released" | "lease.expired" | "lease.force_released" => Some(Ok(None)),
        _ => None,
    }
}
