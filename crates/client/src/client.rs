//! The [`Client`]: its servers, credentials and options.
//!
//! Clones share one connection pool. The methods for each resource are in the file of that resource.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use regent_dial::Proxies;
use regent_tls::{ClientConfig, Trust};
use regent_types::Revision;
use reqwest::Url;
use reqwest::header::HeaderValue;
use tokio::net::TcpStream;

use crate::Error;
use crate::connect::{Resolver, parse_server, proxy_of, proxy_settings, require_private};
use crate::enrolment::Upkeep;

/// Default timeout of one call, including all retries. Longer than a failover of the cluster and than the deadline of a
/// node for one write (10 s).
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a connection to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Consistency of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Returns all changes that were acknowledged before the request was sent. Requires a quorum.
    #[default]
    Linearizable,
    /// Returns the local state of the node that answers, which may be outdated. Works without a quorum.
    Stale,
    /// Returns the local state of the node that answers, which includes at least this revision.
    AtLeast(Revision),
}

/// Client of a Regent cluster.
///
/// Cheap to clone. All calls retry on other servers if a server fails; see the [crate documentation](crate).
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) pool: Arc<ServerPool>,
    pub(crate) token: Option<HeaderValue>,
    timeout: Duration,
    pub(crate) consistency: Consistency,
    pub(crate) ca_file: Option<Arc<Path>>,
    /// Files of an enrolment that this client keeps current.
    pub(crate) upkeep: Upkeep,
}

/// The servers of a cluster with the connections to them. Shared by all clones of a client.
#[derive(Debug)]
pub(crate) struct ServerPool {
    pub(crate) http: reqwest::Client,
    tls: Arc<ClientConfig>,
    issuer: Issuer,
    proxies: Proxies,
    /// The servers that the caller has given.
    given: Vec<Url>,
    /// Further members of the cluster. Their indexes follow those of the given ones.
    learned: Mutex<Vec<Url>>,
    /// Index of the server that answered last. The next call starts with it.
    preferred: AtomicUsize,
}

/// Source of the CAs that a client trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Issuer {
    System,
    /// The caller has chosen them, so only loopback may be reached without TLS.
    Caller,
}

impl Client {
    /// Creates a client for the nodes with these URLs, such as `https://10.0.0.1:8000`. The default scheme is `https`, except on
    /// loopback.
    ///
    /// Pass the URLs of all nodes, so that the client survives the loss of any of them. Without a token, only
    /// [`login`](Self::login), [`version`](Self::version) and [`readyz`](Self::readyz) succeed. For `https` URLs the
    /// client uses the certificate authorities of the operating system; use [`with_trust`](Self::with_trust) if the
    /// cluster has its own.
    ///
    /// # Errors
    /// [`Error::Configuration`] if a URL or the token is invalid, or if there is no URL.
    pub fn new<S: AsRef<str>>(
        servers: impl IntoIterator<Item = S>,
        token: Option<String>,
    ) -> Result<Self, Error> {
        Self::with_trust(servers, token, &Trust::default())
    }

    /// Creates a client that uses a custom certificate authority or a client certificate.
    ///
    /// Reads the certificate files immediately, but only if a URL begins with `https`.
    ///
    /// # Errors
    /// [`Error::Configuration`] as for [`Client::new`], if a certificate file cannot be read, and for a CA together with an
    /// `http` URL of another machine.
    pub fn with_trust<S: AsRef<str>>(
        servers: impl IntoIterator<Item = S>,
        token: Option<String>,
        trust: &Trust,
    ) -> Result<Self, Error> {
        Self::with_proxies(servers, token, trust, Proxies::from_env())
    }

    /// Like [`Client::with_trust`], but ignores the proxies in the environment.
    ///
    /// # Errors
    /// As for [`Client::with_trust`].
    pub fn with_proxies<S: AsRef<str>>(
        servers: impl IntoIterator<Item = S>,
        token: Option<String>,
        trust: &Trust,
        proxies: Proxies,
    ) -> Result<Self, Error> {
        let issuer = if trust.ca.is_some() {
            Issuer::Caller
        } else {
            Issuer::System
        };
        let mut client = Self::create(servers, token, || trust.client_config(), issuer, proxies)?;
        client.ca_file = trust.ca.as_deref().map(Arc::from);
        Ok(client)
    }

    /// Creates a client with the caller's TLS configuration and proxies.
    ///
    /// # Errors
    /// As for [`Client::new`], and for an `http` URL of another machine.
    pub fn with_tls<S: AsRef<str>>(
        servers: impl IntoIterator<Item = S>,
        token: Option<String>,
        tls: Arc<ClientConfig>,
        proxies: Proxies,
    ) -> Result<Self, Error> {
        Self::create(servers, token, || Ok(tls), Issuer::Caller, proxies)
    }

    fn create<S: AsRef<str>>(
        servers: impl IntoIterator<Item = S>,
        token: Option<String>,
        tls: impl FnOnce() -> Result<Arc<ClientConfig>, regent_tls::Error>,
        issuer: Issuer,
        proxies: Proxies,
    ) -> Result<Self, Error> {
        let servers: Vec<Url> = servers
            .into_iter()
            .map(|text| text.as_ref().trim().to_owned())
            .filter(|text| !text.is_empty())
            .map(|text| parse_server(&text))
            .collect::<Result<_, _>>()?;
        if servers.is_empty() {
            return Err(Error::Configuration(
                "no server URL given; pass the URL of at least one node".to_owned(),
            ));
        }
        for server in &servers {
            if issuer == Issuer::Caller {
                require_private(server)?;
            }
            proxy_of(&proxies, server)?;
        }
        // Installs the process-wide default, because other libraries in this process may need one. This client does
        // not.
        regent_tls::install_provider();
        let tls = if servers.iter().any(|server| server.scheme() == "https") {
            tls()
        } else {
            Trust::none()
        }
        .map_err(|error| Error::Configuration(error.to_string()))?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(ClientConfig::clone(&tls))
            .connect_timeout(CONNECT_TIMEOUT)
            .dns_resolver(Arc::new(Resolver))
            .proxy(proxy_settings(proxies.clone()))
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("regent/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| Error::Configuration(format!("cannot create the HTTP client: {error}")))?;
        Ok(Self {
            pool: Arc::new(ServerPool {
                http,
                tls,
                issuer,
                proxies,
                given: servers,
                learned: Mutex::default(),
                preferred: AtomicUsize::new(0),
            }),
            token: token.map(|token| bearer(&token)).transpose()?,
            timeout: CALL_TIMEOUT,
            consistency: Consistency::default(),
            ca_file: None,
            upkeep: Upkeep::default(),
        })
    }

    /// Returns a client that authenticates with another token.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the token contains invalid characters.
    pub fn with_token(&self, token: &str) -> Result<Self, Error> {
        Ok(Self {
            token: Some(bearer(token)?),
            ..self.clone()
        })
    }

    /// Returns a client with another timeout for each call, including all retries [default: 20 s].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a client with another consistency of reads [default: linearizable].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self {
            consistency,
            ..self.clone()
        }
    }

    /// Returns a client that uses only the server with this index, for calls that concern one node, such as
    /// [`version`](Self::version) and [`readyz`](Self::readyz). Indexes beyond the last server start over with the
    /// first.
    #[must_use]
    pub fn with_single_server(&self, server: usize) -> Self {
        self.with_only(self.server_url(server))
    }

    pub(crate) fn with_only(&self, server: Url) -> Self {
        Self {
            pool: Arc::new(ServerPool {
                http: self.pool.http.clone(),
                tls: self.pool.tls.clone(),
                issuer: self.pool.issuer,
                proxies: self.pool.proxies.clone(),
                given: vec![server],
                learned: Mutex::default(),
                preferred: AtomicUsize::new(0),
            }),
            ..self.clone()
        }
    }

    /// Returns the TLS configuration, for connections to the same nodes that do not use this client.
    pub fn tls(&self) -> Arc<ClientConfig> {
        self.pool.tls.clone()
    }

    /// Opens a TCP connection to a node, for protocols other than the REST API.
    ///
    /// # Errors
    /// The error of the connection or of the proxy.
    pub async fn connect(&self, server: &str, timeout: Duration) -> io::Result<TcpStream> {
        let invalid = |error: Error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string());
        let server = parse_server(server).map_err(invalid)?;
        if self.pool.issuer == Issuer::Caller {
            require_private(&server).map_err(invalid)?;
        }
        let host = server.host_str().unwrap_or_default();
        let port = server.port_or_known_default().unwrap_or_default();
        let address = format!("{host}:{port}");
        match proxy_of(self.proxies(), &server).map_err(invalid)? {
            Some(proxy) => proxy.connect(&address, timeout).await,
            None => regent_dial::connect(&address, timeout).await,
        }
    }

    /// Returns the URLs of all servers: the given ones in their order, and then the learned ones.
    pub fn servers(&self) -> Vec<String> {
        self.pool
            .given
            .iter()
            .chain(&*self.learned())
            .map(display_name)
            .collect()
    }

    pub(crate) fn given(&self) -> &[Url] {
        &self.pool.given
    }

    pub(crate) fn learned(&self) -> MutexGuard<'_, Vec<Url>> {
        self.pool.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn proxies(&self) -> &Proxies {
        &self.pool.proxies
    }

    /// Returns the number of servers, which is at least one.
    pub(crate) fn server_count(&self) -> usize {
        self.pool.given.len() + self.learned().len()
    }

    /// Returns the name of a server for error messages. Indexes beyond the last server start over with the first.
    pub(crate) fn server_name(&self, server: usize) -> String {
        let url = self.server_url(server);
        match proxy_of(self.proxies(), &url) {
            Ok(Some(proxy)) => format!("{} through the proxy {proxy}", display_name(&url)),
            Ok(None) | Err(_) => display_name(&url),
        }
    }

    /// Returns the URL of a server. Indexes beyond the last server start over with the first.
    pub(crate) fn server_url(&self, server: usize) -> Url {
        let given = &self.pool.given;
        let learned = self.learned();
        let index = server % (given.len() + learned.len());
        given
            .get(index)
            .unwrap_or_else(|| &learned[index - given.len()])
            .clone()
    }

    /// Returns the index of the server that answered last.
    pub(crate) fn preferred(&self) -> usize {
        self.pool.preferred.load(Ordering::Relaxed)
    }

    /// Starts the next call with this server, because it answered.
    pub(crate) fn prefer(&self, server: usize) {
        let server = server % self.server_count();
        self.pool.preferred.store(server, Ordering::Relaxed);
    }

    /// Returns the timeout of one call, including all retries.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }
}

pub(crate) fn display_name(server: &Url) -> String {
    server.as_str().trim_end_matches('/').to_owned()
}

fn bearer(token: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim()))
        .map_err(|_| Error::Configuration("the API token contains invalid characters".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}
