//! The names, the certificate and the port under which browsers reach this node.
//!
//! The settings of the cluster replace the node's own `--console-url` and `--session-domain`, without a restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use regent_state::record::{BrowserAccess, BrowserSettings, CertificateSource};
use regent_tls::BrowserCertificate;
use regent_types::Time;
use reqwest::Url;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::options::Options;
use crate::problems::{NodeProblems, ProblemCode};
use crate::replica::Node;
use crate::session_domain::SessionDomain;

/// Delay before settings that have failed are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Current names and port for browsers. Cheap to clone.
#[derive(Clone, Default)]
pub struct BrowserEndpoint {
    names: watch::Sender<CurrentNames>,
    port: watch::Sender<Option<Arc<TcpListener>>>,
}

#[derive(Default)]
struct CurrentNames {
    console_url: Option<String>,
    sessions: Option<Arc<SessionDomain>>,
}

impl BrowserEndpoint {
    pub fn console_url(&self) -> Option<String> {
        self.names.borrow().console_url.clone()
    }

    pub fn session_domain(&self) -> Option<Arc<SessionDomain>> {
        self.names.borrow().sessions.clone()
    }

    /// Returns a receiver for the additional port.
    pub fn port(&self) -> watch::Receiver<Option<Arc<TcpListener>>> {
        self.port.subscribe()
    }

    /// Uses the names of the cluster, or else those of the options.
    pub fn set_names(&self, of_cluster: Option<BrowserNames>, options: &Options) {
        let names = match of_cluster {
            Some(names) => CurrentNames {
                console_url: Some(names.origin()),
                sessions: Some(Arc::new(names.sessions)),
            },
            None => CurrentNames {
                console_url: options.console_url.clone(),
                sessions: options.session_domain.clone().map(Arc::new),
            },
        };
        self.names.send_replace(names);
    }

    /// Follows the settings of the cluster until it is dropped.
    pub async fn follow(self, node: Node, options: Arc<Options>, problems: NodeProblems) {
        let mut revisions = node.applied();
        let mut applied = None;
        let mut has_failed = false;
        loop {
            let has_changed = node.view().state.browser_access() != applied.as_ref();
            if has_changed || has_failed {
                let access = node.view().state.browser_access().cloned();
                let result = self.apply(access.as_ref(), &options).await;
                has_failed = result.is_err();
                problems.set(ProblemCode::BrowserPortFailing, result.err());
                applied = access;
            }
            if has_failed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    async fn apply(&self, access: Option<&BrowserAccess>, options: &Options) -> Result<(), String> {
        let names = access
            .map(|access| BrowserNames::of(&access.settings))
            .transpose()?;
        let port = names.as_ref().map(BrowserNames::port);
        self.set_names(names, options);

        let Some(tls) = &options.tls else {
            return Ok(());
        };
        let certificate = access.and_then(|access| access.certificate.as_ref());
        let certificate = certificate
            .map(BrowserCertificate::parse)
            .transpose()
            .map_err(|error| error.to_string())?;
        tls.set_browser_certificate(certificate.map(Arc::new));

        // With an external certificate, the port belongs to a reverse proxy.
        let is_direct = access.is_some_and(|access| access.settings.source != CertificateSource::External);
        match options.browser_address.zip(port) {
            Some((ip, port)) if is_direct && port != options.http.port() => {
                self.listen(SocketAddr::new(ip, port)).await
            }
            Some(_) | None => {
                self.port.send_replace(None);
                Ok(())
            }
        }
    }

    async fn listen(&self, address: SocketAddr) -> Result<(), String> {
        let current = self
            .port
            .borrow()
            .as_ref()
            .and_then(|port| port.local_addr().ok());
        if current == Some(address) {
            return Ok(());
        }
        let failed = |error| format!("it cannot listen for browsers on {address}: {error}");
        let port = TcpListener::bind(address).await.map_err(failed)?;
        regent_dial::detect_vanished_host(&port).map_err(failed)?;
        self.port.send_replace(Some(Arc::new(port)));
        tracing::info!(%address, "listening for browsers");
        Ok(())
    }
}

/// The parsed names of the console and the sessions.
pub struct BrowserNames {
    console: Url,
    pub sessions: SessionDomain,
}

impl BrowserNames {
    /// Parses the settings. The error is for the admin who has chosen them.
    pub fn of(settings: &BrowserSettings) -> Result<Self, String> {
        let invalid = || {
            "the URL of the console needs a host name and no path, such as https://regent.example.org"
                .to_owned()
        };
        let console = Url::parse(&settings.console_url).map_err(|_| invalid())?;
        let host = console
            .domain()
            .filter(|host| regent_tls::is_host(host))
            .ok_or_else(invalid)?;
        if console.as_str().trim_end_matches('/') != console.origin().ascii_serialization()
            || console.port() == Some(0)
        {
            return Err(invalid());
        }
        if console.scheme() != "https" && settings.source != CertificateSource::External {
            return Err("with a certificate, the URL of the console must begin with https://".to_owned());
        }
        if settings.session_domain.contains([':', '/']) {
            return Err(
                "the session domain must have no scheme and port; sessions use those of the console"
                    .to_owned(),
            );
        }
        let port = console.port().map_or_default(|port| format!(":{port}"));
        let sessions: SessionDomain =
            format!("{}://{}{port}", console.scheme(), settings.session_domain).parse()?;
        if sessions.contains(host) {
            return Err(format!("the console must be outside of {}", sessions.wildcard()));
        }
        Ok(Self { console, sessions })
    }

    /// Returns the URL of the console as browsers write it.
    pub fn origin(&self) -> String {
        self.console.origin().ascii_serialization()
    }

    /// Returns the DNS names that the certificate needs.
    pub fn in_certificate(&self) -> [String; 2] {
        [
            self.console.host_str().unwrap_or_default().to_owned(),
            self.sessions.wildcard(),
        ]
    }

    fn port(&self) -> u16 {
        self.console
            .port_or_known_default()
            .expect("the scheme is http or https")
    }
}

/// Returns true if the leader should get a new certificate.
pub fn needs_order(access: &BrowserAccess) -> bool {
    match access.settings.source {
        CertificateSource::External | CertificateSource::Own(_) => false,
        CertificateSource::Trial | CertificateSource::Acme(_) => {
            access.is_outdated
                || certificate_of(access).is_none_or(|certificate| certificate.is_due_for_renewal())
        }
    }
}

/// Returns the expiry of the certificate, if there is a usable one.
pub fn expiry_of(access: &BrowserAccess) -> Option<Time> {
    Some(Time(
        certificate_of(access)?.not_after().max(0).cast_unsigned() * 1_000,
    ))
}

fn certificate_of(access: &BrowserAccess) -> Option<BrowserCertificate> {
    BrowserCertificate::parse(access.certificate.as_ref()?).ok()
}
