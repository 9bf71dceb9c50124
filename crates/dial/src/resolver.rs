//! Name resolution that outlasts the timeout of one connection.
//!
//! Connections have short timeouts, so that a dead node costs little. A slow or dead name server needs longer than that. So a
//! lookup continues after its caller has given up, and the next caller gets its answer. While DNS is fast, each answer is current.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::dns::Name;
use tokio::sync::watch;
use tokio::time::timeout;

/// Time for which a caller waits for the first answer about a name. Shorter than any timeout of a connection, so the error names DNS.
const FIRST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time after which a caller uses the previous answer.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);
/// Names that are remembered. A process knows only nodes and proxies.
const MAX_NAMES: usize = 256;

static NAMES: Mutex<BTreeMap<String, watch::Sender<Lookup>>> = Mutex::new(BTreeMap::new());

type Answer = Result<Vec<SocketAddr>, String>;

#[derive(Default)]
struct Lookup {
    is_running: bool,
    last: Option<Answer>,
}

/// Returns the addresses of a host, with the port 0.
///
/// # Errors
/// The name does not exist, or DNS has not answered [yet](is_lookup_pending).
pub async fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    resolve_with(host, |host| {
        (host, 0)
            .to_socket_addrs()
            .map(Vec::from_iter)
            .map_err(|error| error.to_string())
    })
    .await
}

/// [`resolve`] for the connectors of hyper.
#[derive(Clone)]
pub(crate) struct Resolver;

impl tower::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move { Ok(resolve(name.as_str()).await?.into_iter()) })
    }
}

/// Returns true if a connection has failed only because DNS has not answered yet.
pub fn is_lookup_pending(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::WouldBlock)
}

async fn resolve_with(
    host: &str,
    ask: impl FnOnce(&str) -> Answer + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut lookup = start(host, ask)?;
    let has_addresses = matches!(lookup.borrow().last, Some(Ok(_)));
    let limit = if has_addresses {
        REFRESH_TIMEOUT
    } else {
        FIRST_TIMEOUT
    };
    let _ = timeout(limit, lookup.wait_for(|lookup| !lookup.is_running)).await;
    match &lookup.borrow().last {
        Some(Ok(addresses)) => Ok(addresses.clone()),
        Some(Err(error)) => Err(io::Error::other(format!(
            "DNS has no address for {host}: {error}"
        ))),
        None => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!("DNS has not answered for {host}; check the name servers"),
        )),
    }
}

/// Starts a lookup, unless one is running for this name.
fn start(
    host: &str,
    ask: impl FnOnce(&str) -> Answer + Send + 'static,
) -> io::Result<watch::Receiver<Lookup>> {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if names.len() > MAX_NAMES {
        names.clear();
    }
    let lookup = names.entry(host.to_owned()).or_default();
    if lookup.send_if_modified(|lookup| !std::mem::replace(&mut lookup.is_running, true)) {
        let sender = lookup.clone();
        let host = host.to_owned();
        // Use a separate thread, because a runtime waits for its blocking tasks when it shuts down.
        let spawned = std::thread::Builder::new().spawn(move || {
            sender.send_replace(Lookup {
                is_running: false,
                last: Some(ask(&host)),
            })
        });
        spawned.inspect_err(|_| lookup.send_modify(|lookup| lookup.is_running = false))?;
    }
    Ok(lookup.subscribe())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// Regression: each attempt began another lookup, and gave it up before its answer.
    #[tokio::test]
    async fn late_answer_serves_the_next_caller() {
        let addresses = vec![SocketAddr::from(([192, 0, 2, 1], 0))];
        let (answer, server) = channel();
        let error = resolve_with("slow.test", move |_| server.recv().unwrap())
            .await
            .unwrap_err();
        assert!(
            is_lookup_pending(&error) && error.to_string().contains("DNS"),
            "{error}"
        );

        let mut running = start("slow.test", |_| unreachable!()).unwrap();
        answer.send(Ok(addresses.clone())).unwrap();
        running.wait_for(|lookup| !lookup.is_running).await.unwrap();
        let (_silence, server) = channel();
        let never = move |_: &str| server.recv().map_err(|error| error.to_string());
        assert_eq!(resolve_with("slow.test", never).await.unwrap(), addresses);
    }
}
