//! The HTTP port's second certificate, for browsers and other clients that do not trust the cluster's CA.
//!
//! The host name that a client requests (SNI) decides which certificate it receives. Both certificates are loaded
//! separately, so an expired one never prevents the renewal of the other.
//!
//! Invariant: names that the node's own certificate lists keep that certificate. A second certificate with a wildcard
//! must not disconnect agents.

use std::fmt;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use regent_types::keys::CertificateWithKey;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::files::{self, HttpFileContents, HttpFiles};
use crate::names::{DnsNames, Subject};
use crate::{Error, provider, unix_time};

/// A certificate with its key, reloaded when its files change.
pub(crate) struct HttpCertificate {
    files: HttpFiles,
    current: ArcSwap<BrowserCertificate>,
}

/// A parsed certificate for browsers, with its key.
pub struct BrowserCertificate {
    contents: HttpFileContents,
    key: Arc<CertifiedKey>,
    subject: Subject,
}

impl fmt::Debug for BrowserCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.subject.fmt(f)
    }
}

// Not derived, because the contents include the key.
impl fmt::Debug for HttpCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpCertificate")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl HttpCertificate {
    /// Loads the certificate. Accepts an expired one, because a node without the certificate serves agents all the same.
    pub(crate) fn load(files: HttpFiles) -> Result<Self, Error> {
        let current = BrowserCertificate::new(&files, files.read()?)?;
        Ok(Self {
            files,
            current: ArcSwap::from_pointee(current),
        })
    }

    /// Loads the files if they changed. Returns whether they did. Keeps the current certificate if the new one has expired.
    pub(crate) fn reload(&self) -> Result<bool, Error> {
        let contents = self.files.read()?;
        if contents == self.current.load().contents {
            return Ok(false);
        }
        let current = BrowserCertificate::new(&self.files, contents)?;
        if current.not_after() <= unix_time() {
            return Err(Error::certificate(&self.files.cert, "has expired; replace it"));
        }
        self.current.store(Arc::new(current));
        Ok(true)
    }

    pub(crate) fn files(&self) -> &HttpFiles {
        &self.files
    }

    /// Returns when the certificate expires, in seconds since 1970.
    pub(crate) fn not_after(&self) -> i64 {
        self.current.load().not_after()
    }

    /// Returns whether the certificate is valid for this host name, or contains this wildcard.
    pub(crate) fn covers(&self, host: &str) -> bool {
        self.current.load().covers(host)
    }
}

impl BrowserCertificate {
    /// Parses a certificate. Rejects one that is not valid yet, lacks DNS names or has another key.
    pub fn parse(pem: &CertificateWithKey) -> Result<Self, Error> {
        let labels = HttpFiles {
            cert: "chain".into(),
            key: "file".into(),
        };
        Self::new(
            &labels,
            HttpFileContents {
                cert: pem.certificate.clone().into(),
                key: pem.key.clone().into(),
            },
        )
    }

    /// Returns whether the certificate is valid for this host name, or contains this wildcard.
    pub fn covers(&self, host: &str) -> bool {
        self.subject.names.covers(host)
    }

    /// Returns when the certificate expires, in seconds since 1970.
    pub fn not_after(&self) -> i64 {
        self.subject.not_after
    }

    /// Returns true if half of its lifetime is over.
    pub fn is_due_for_renewal(&self) -> bool {
        self.subject.is_due_for_renewal()
    }

    /// Checks the certificate, except for its issuer, which only clients can judge.
    fn new(files: &HttpFiles, contents: HttpFileContents) -> Result<Self, Error> {
        let invalid = |what: &str| Error::certificate(&files.cert, what);
        let chain = files::certificates(&files.cert, &contents.cert)?;
        let subject = Subject::read(&chain[0]).map_err(|what| invalid(&what))?;
        if subject.names.is_empty() {
            return Err(invalid(
                "contains no DNS name, so browsers reject it; list the host names as subject alternative names",
            ));
        }
        let now = unix_time();
        if subject.not_before > now {
            return Err(invalid("is not valid yet; check the clock of this machine"));
        }
        let key = files::key(&files.key, &contents.key)?;
        let key = CertifiedKey::from_der(chain, key, &provider())
            .map_err(|error| Error::wrong_key(&files.cert, &files.key, &error))?;
        Ok(Self {
            contents,
            key: Arc::new(key),
            subject,
        })
    }
}

/// The certificates for browsers. That of the cluster's settings comes before that of the node's files.
#[derive(Debug)]
pub(crate) struct BrowserCertificates {
    pub(crate) of_cluster: ArcSwapOption<BrowserCertificate>,
    pub(crate) of_files: Option<HttpCertificate>,
}

impl BrowserCertificates {
    pub(crate) fn load(files: Option<HttpFiles>) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            of_cluster: ArcSwapOption::empty(),
            of_files: files.map(HttpCertificate::load).transpose()?,
        }))
    }

    fn key_for(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let of_files = self.of_files.as_ref().map(|files| files.current.load_full());
        let mut all = self.of_cluster.load_full().into_iter().chain(of_files);
        Some(all.find(|certificate| certificate.covers(host))?.key.clone())
    }
}

/// Selects the certificate for each client of the HTTP port.
#[derive(Debug)]
pub(crate) struct HttpResolver {
    pub(crate) node: Arc<CertifiedKey>,
    /// Names that always get the node's own certificate.
    pub(crate) node_names: DnsNames,
    pub(crate) browsers: Arc<BrowserCertificates>,
}

impl ResolvesServerCert for HttpResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Clients that connect to an IP address send no name.
        if let Some(host) = hello.server_name()
            && !self.node_names.contains(host)
            && let Some(key) = self.browsers.key_for(host)
        {
            return Some(key);
        }
        Some(self.node.clone())
    }
}
