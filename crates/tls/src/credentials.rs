//! TLS credentials of a node. They come from files, and are reloaded when those change. Or the node has the key of the CA, issues
//! its own certificate at each start, and renews that after half of its lifetime.
//!
//! Invariant: credentials were valid when they were loaded. The key matches the certificate, and the
//! certificate is signed by the CA, has not expired and names this node. If new files are invalid, the old
//! credentials stay in use. Established connections keep the credentials they started with.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use regent_types::NodeId;
use regent_types::keys::Keyring;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::Notify;

use crate::authority::{Authority, RENEWED_DAYS};
use crate::files::{self, FileContents, Files};
use crate::http_certificate::{BrowserCertificate, HttpResolver};
use crate::names::{DnsNames, Subject};
use crate::{Error, NotANodeCertificate, PEER_HOST, provider, unix_time};

/// Interval between checks of the files for changes.
pub const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Remaining lifetime of a certificate below which the node logs a warning.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_hours(14 * 24);
/// Interval at which the warning is repeated.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_hours(24);

/// Client certificate policy of the HTTP port. Callers authenticate with API tokens in either case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HttpClientAuth {
    /// Clients need no certificate.
    #[default]
    Disabled,
    /// Clients must present a certificate signed by the cluster's CA.
    Required,
}

/// Certificate, key and CA of a node, with the TLS configurations made from them.
#[derive(derive_more::Debug)]
#[debug("Credentials({files:?}, ..)")]
pub struct Credentials {
    files: Files,
    node: NodeId,
    http_clients: HttpClientAuth,
    /// With an issuer, the paths in `files` only appear in messages.
    issuer: Option<Mutex<OwnIssuer>>,
    browsers: Arc<ArcSwapOption<BrowserCertificate>>,
    current: ArcSwap<LoadedCredentials>,
    reload_error: ArcSwapOption<String>,
    check_requested: Notify,
}

/// Everything with which a node issues its own certificate.
#[derive(Debug, Clone)]
pub struct OwnIssuer {
    /// The CA of the cluster.
    pub keyring: Arc<Keyring>,
    /// File that stores the keyring, for messages.
    pub file: PathBuf,
    /// Host names and IP addresses under which clients reach the node.
    pub hosts: Vec<String>,
}

impl OwnIssuer {
    fn issue(&self, node: NodeId) -> Result<FileContents, Error> {
        let keyring = &self.keyring;
        let issued = Authority::open(&keyring.ca)?.issue_node(node, &self.hosts, RENEWED_DAYS)?;
        let mut chain = vec![issued.certificate.as_str()];
        chain.extend(
            keyring
                .former
                .iter()
                .map(|former| former.cross_certificate.as_str()),
        );
        let mut trusted = vec![keyring.ca.certificate.as_str()];
        if keyring.is_rotating {
            trusted.extend(
                keyring
                    .former
                    .first()
                    .map(|previous| previous.certificate.as_str()),
            );
        }
        Ok(FileContents {
            cert: chain.join("\n").into(),
            ca: trusted.join("\n").into(),
            key: issued.key.into(),
        })
    }
}

struct LoadedCredentials {
    contents: FileContents,
    peer_server: Arc<ServerConfig>,
    peer_client: Arc<ClientConfig>,
    http: Arc<ServerConfig>,
    http_with_client_auth: Arc<ServerConfig>,
    browser_port: Arc<ServerConfig>,
    subject: Subject,
    /// Expiry of the CA that lasts longest. Nodes ignore it, but browsers and most other clients do not.
    ca_not_after: i64,
}

impl Credentials {
    /// Loads the credentials of `node`.
    pub fn load(files: Files, node: NodeId, http_clients: HttpClientAuth) -> Result<Self, Error> {
        let contents = files.read()?;
        Self::new(files, contents, node, http_clients)
    }

    /// Issues the certificate of `node`.
    pub fn issue(issuer: OwnIssuer, node: NodeId) -> Result<Self, Error> {
        let files = Files {
            cert: issuer.file.clone(),
            key: issuer.file.clone(),
            ca: issuer.file.clone(),
        };
        let mut credentials = Self::new(files, issuer.issue(node)?, node, HttpClientAuth::Disabled)?;
        credentials.issuer = Some(Mutex::new(issuer));
        Ok(credentials)
    }

    fn new(
        files: Files,
        contents: FileContents,
        node: NodeId,
        http_clients: HttpClientAuth,
    ) -> Result<Self, Error> {
        let browsers = Arc::default();
        let current = LoadedCredentials::new(&files, contents, node, &browsers)?;
        Ok(Self {
            files,
            node,
            http_clients,
            issuer: None,
            browsers,
            current: ArcSwap::from_pointee(current),
            reload_error: ArcSwapOption::empty(),
            check_requested: Notify::new(),
        })
    }

    /// Returns the CA of the cluster, if the node issues its own certificate.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        Some(self.issuer.as_ref()?.lock().keyring.clone())
    }

    /// Issues a certificate with another keyring, and trusts the CAs of that. Has no effect on certificates from files.
    pub fn set_keyring(&self, keyring: Keyring) -> Result<(), Error> {
        let Some(mut issuer) = self.issuer.as_ref().map(Mutex::lock) else {
            return Ok(());
        };
        let next = OwnIssuer {
            keyring: Arc::new(keyring),
            ..issuer.clone()
        };
        self.replace(next.issue(self.node)?)?;
        *issuer = next;
        Ok(())
    }

    /// Sets the certificate for browsers that the settings of the cluster contain.
    pub fn set_browser_certificate(&self, certificate: Option<Arc<BrowserCertificate>>) {
        self.browsers.store(certificate);
    }

    /// Returns the configuration of the port for browsers. There, a name of the node also gets the certificate for browsers.
    pub fn browser_port(&self) -> Arc<ServerConfig> {
        self.current.load().browser_port.clone()
    }

    /// Returns the configuration for incoming peer connections. Peers must present a certificate signed by
    /// the CA.
    pub fn peer_server(&self) -> Arc<ServerConfig> {
        self.current.load().peer_server.clone()
    }

    /// Returns the configuration for outgoing peer connections.
    pub fn peer_client(&self) -> Arc<ClientConfig> {
        self.current.load().peer_client.clone()
    }

    /// Returns the client certificate policy of the API and of agent connections.
    pub fn http_clients(&self) -> HttpClientAuth {
        self.http_clients
    }

    /// Returns the configuration of the HTTP port for clients with this policy. The host name that a client requests
    /// selects the certificate.
    pub fn http(&self, clients: HttpClientAuth) -> Arc<ServerConfig> {
        let current = self.current.load();
        match clients {
            HttpClientAuth::Disabled => current.http.clone(),
            HttpClientAuth::Required => current.http_with_client_auth.clone(),
        }
    }

    /// Returns the node that a peer's certificate names. The TLS handshake must have verified the
    /// certificate.
    ///
    /// # Errors
    /// The certificate is missing or does not name exactly one node.
    pub fn node_of(chain: Option<&[CertificateDer<'_>]>) -> Result<NodeId, NotANodeCertificate> {
        let certificate = chain
            .and_then(<[_]>::first)
            .ok_or_else(|| NotANodeCertificate("is missing".to_owned()))?;
        Subject::read(certificate)
            .and_then(|subject| subject.node())
            .map_err(NotANodeCertificate)
    }

    /// Returns when the first of the certificates expires, in seconds since 1970.
    pub fn not_after(&self) -> i64 {
        let own = self.current.load().subject.not_after;
        let for_browsers = self.browsers.load_full();
        for_browsers.map_or(own, |certificate| certificate.not_after().min(own))
    }

    /// Returns the file of the certificate that expires first, with that time in seconds since 1970, if less than two weeks are left.
    pub fn expiring(&self) -> Option<(&Path, i64)> {
        let current = self.current.load();
        let all = [
            (&*self.files.cert, current.subject.not_after),
            (&*self.files.ca, current.ca_not_after),
        ];
        let first = all.into_iter().min_by_key(|(_, not_after)| *not_after);
        first.filter(|(_, not_after)| not_after - unix_time() < EXPIRY_WARNING_PERIOD.as_secs().cast_signed())
    }

    /// Returns true if the node's own certificate has expired, so that neither peers nor agents can connect.
    pub fn has_expired(&self) -> bool {
        self.current.load().subject.not_after < unix_time()
    }

    /// Returns the error of the last check by [`Credentials::follow`].
    pub fn reload_error(&self) -> Option<Arc<String>> {
        self.reload_error.load_full()
    }

    /// Renews the node's own certificate if that is due, or loads its files if they changed. Returns whether it was replaced.
    pub fn reload(&self) -> Result<bool, Error> {
        // Locked until the end, so that a renewal cannot undo a rotation.
        let issuer = self.issuer.as_ref().map(Mutex::lock);
        let current = self.current.load();
        let contents = match &issuer {
            Some(issuer) if current.subject.is_due_for_renewal() => issuer.issue(self.node)?,
            Some(_) => return Ok(false),
            None => self.files.read()?,
        };
        if contents == current.contents {
            return Ok(false);
        }
        self.replace(contents)?;
        Ok(true)
    }

    fn replace(&self, contents: FileContents) -> Result<(), Error> {
        let loaded = LoadedCredentials::new(&self.files, contents, self.node, &self.browsers)?;
        self.current.store(Arc::new(loaded));
        Ok(())
    }

    /// Requests an immediate check of the files. [`Credentials::follow`] logs the result.
    pub fn reload_now(&self) {
        self.check_requested.notify_one();
    }

    /// Reloads changed files. Checks regularly and on [`Credentials::reload_now`].
    pub async fn follow(self: Arc<Self>) {
        let mut own = ReloadLog::new(&self.files.cert);
        loop {
            own.warn_before_expiry(self.current.load().subject.not_after);
            let requested = tokio::select! {
                () = tokio::time::sleep(FILE_CHECK_INTERVAL) => false,
                () = self.check_requested.notified() => true,
            };
            let this = self.clone();
            // An error means that the tokio runtime is shutting down.
            let Ok(result) = tokio::task::spawn_blocking(move || this.reload()).await else {
                return;
            };
            let error = result.as_ref().err();
            self.reload_error
                .store(error.map(|error| Arc::new(error.to_string())));
            own.record(result, requested);
        }
    }
}

/// Logs reloads of a certificate and warns before it expires.
struct ReloadLog {
    cert: PathBuf,
    last_error: String,
    next_warning: Instant,
}

impl ReloadLog {
    fn new(cert: &Path) -> Self {
        Self {
            cert: cert.to_owned(),
            last_error: String::new(),
            next_warning: Instant::now(),
        }
    }

    fn record(&mut self, reloaded: Result<bool, Error>, requested: bool) {
        let cert = self.cert.display();
        match reloaded {
            Ok(true) => {
                tracing::info!(%cert, "loaded new certificates");
                self.last_error.clear();
                self.next_warning = Instant::now();
            }
            Ok(false) if requested => tracing::info!(%cert, "certificates are unchanged"),
            Ok(false) => {}
            Err(error) => {
                // Logs a repeated error only if the check was requested.
                let text = error.to_string();
                if requested || text != self.last_error {
                    tracing::error!(
                        error = text,
                        "failed to load new certificates; keeping the old ones"
                    );
                }
                self.last_error = text;
            }
        }
    }

    fn warn_before_expiry(&mut self, not_after: i64) {
        let left = not_after - unix_time();
        if left >= EXPIRY_WARNING_PERIOD.as_secs().cast_signed() || Instant::now() < self.next_warning {
            return;
        }
        self.next_warning = Instant::now() + EXPIRY_WARNING_INTERVAL;
        let cert = self.cert.display();
        if left > 0 {
            tracing::warn!(%cert, days = left / 86_400, "certificate expires soon; replace it");
        } else {
            tracing::error!(%cert, "certificate has expired; replace it");
        }
    }
}

impl LoadedCredentials {
    fn new(
        files: &Files,
        contents: FileContents,
        node: NodeId,
        browsers: &Arc<ArcSwapOption<BrowserCertificate>>,
    ) -> Result<Self, Error> {
        let chain = files::certificates(&files.cert, &contents.cert)?;
        let roots = Arc::new(files::roots(&files.ca, &contents.ca)?);
        let own = |what: String| Error::certificate(&files.cert, what);
        check_chain(&files.ca, &chain, &roots).map_err(own)?;
        let subject = Subject::read(&chain[0]).map_err(own)?;
        let authorities = files::certificates(&files.ca, &contents.ca)?;
        let expiries = authorities
            .iter()
            .filter_map(|ca| Some(Subject::read(ca).ok()?.not_after));
        let ca_not_after = expiries.max().unwrap_or(i64::MAX);
        let named = subject.node().map_err(own)?;
        if named != node {
            return Err(own(format!("is node {named}'s, but this is node {node}")));
        }
        let refused = |error: rustls::Error| Error::wrong_key(&files.cert, &files.key, &error);
        // Private keys are not `Clone`, so each use parses its own.
        let key = || files::key(&files.key, &contents.key);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(|error| Error::content(&files.ca, format!("no usable CA: {error}")))?;

        // Both ends are Regent nodes, so older TLS versions are not needed. Without session resumption, every
        // connection verifies certificates again.
        let mut peer_server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(refused)?
            .with_client_cert_verifier(clients.clone())
            .with_single_cert(chain.clone(), key()?)
            .map_err(refused)?;
        peer_server.send_tls13_tickets = 0;
        let mut peer_client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(refused)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), key()?)
            .map_err(refused)?;
        peer_client.resumption = Resumption::disabled();

        let own_key = Arc::new(CertifiedKey::from_der(chain, key()?, &provider()).map_err(refused)?);
        let http = |clients, node_names: &DnsNames| {
            let resolver = HttpResolver {
                node: own_key.clone(),
                node_names: node_names.clone(),
                browsers: browsers.clone(),
            };
            let config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .map_err(refused)?;
            let config = match clients {
                None => config.with_no_client_auth(),
                Some(verifier) => config.with_client_cert_verifier(verifier),
            };
            let mut config = config.with_cert_resolver(Arc::new(resolver));
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            Ok::<_, Error>(Arc::new(config))
        };
        Ok(Self {
            peer_server: Arc::new(peer_server),
            peer_client: Arc::new(peer_client),
            http: http(None, &subject.names)?,
            http_with_client_auth: http(Some(clients), &subject.names)?,
            browser_port: http(None, &DnsNames::default())?,
            subject,
            ca_not_after,
            contents,
        })
    }
}

/// Verifies the chain as other nodes will.
fn check_chain(ca: &Path, chain: &[CertificateDer<'_>], roots: &Arc<RootCertStore>) -> Result<(), String> {
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|error| format!("cannot be verified with the CA {}: {error}", ca.display()))?;
    let name = ServerName::try_from(PEER_HOST).expect("a DNS name");
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_time().max(0).cast_unsigned()));
    let checked = verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
    match checked {
        Ok(_) => Ok(()),
        // `BadSignature` means a different CA with the same name.
        Err(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => Err(format!("is not signed by the CA in {}", ca.display())),
        Err(error @ rustls::Error::InvalidCertificate(_)) => {
            Err(format!("is invalid: {}", without_prefix(&error)))
        }
        Err(error) => Err(format!("is invalid: {error}")),
    }
}

/// Returns the error text of rustls without its prefix.
fn without_prefix(error: &rustls::Error) -> String {
    let text = error.to_string();
    text.strip_prefix("invalid peer certificate: ")
        .map_or(text.clone(), str::to_owned)
}
