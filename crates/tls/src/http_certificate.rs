//! The HTTP port's second certificate, for browsers and other clients that do not trust the cluster's CA.
//!
//! The host name that a client requests (SNI) decides which certificate it receives.
//!
//! Invariant: names that the node's own certificate lists keep that certificate. A second certificate with a wildcard
//! must not disconnect agents.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use regent_types::keys::CertificateWithKey;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::files;
use crate::names::{DnsNames, Subject};
use crate::{Error, provider, unix_time};

/// A parsed certificate for browsers, with its key.
#[derive(derive_more::Debug)]
#[debug("{subject:?}")]
pub struct BrowserCertificate {
    key: Arc<CertifiedKey>,
    subject: Subject,
}

impl BrowserCertificate {
    /// Parses a certificate. Rejects one that is not valid yet, lacks DNS names or has another key. Only clients can judge its issuer.
    pub fn parse(pem: &CertificateWithKey) -> Result<Self, Error> {
        // These take the place of file names in errors.
        let chain_label = Path::new("chain");
        let key_label = Path::new("file");
        let invalid = |what: &str| Error::certificate(chain_label, what);
        let chain = files::certificates(chain_label, pem.certificate.as_bytes())?;
        let subject = Subject::read(&chain[0]).map_err(|what| invalid(&what))?;
        if subject.names.is_empty() {
            return Err(invalid(
                "contains no DNS name, so browsers reject it; list the host names as subject alternative names",
            ));
        }
        if subject.not_before > unix_time() {
            return Err(invalid("is not valid yet; check the clock of this machine"));
        }
        let key = files::key(key_label, pem.key.as_bytes())?;
        let key = CertifiedKey::from_der(chain, key, &provider())
            .map_err(|error| Error::wrong_key(chain_label, key_label, &error))?;
        Ok(Self {
            key: Arc::new(key),
            subject,
        })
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
}

/// Selects the certificate for each client of the HTTP port.
#[derive(Debug)]
pub(crate) struct HttpResolver {
    pub(crate) node: Arc<CertifiedKey>,
    /// Names that always get the node's own certificate.
    pub(crate) node_names: DnsNames,
    pub(crate) browsers: Arc<ArcSwapOption<BrowserCertificate>>,
}

impl ResolvesServerCert for HttpResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Clients that connect to an IP address send no name.
        if let Some(host) = hello.server_name()
            && !self.node_names.contains(host)
            && let Some(certificate) = &*self.browsers.load()
            && certificate.covers(host)
        {
            return Some(certificate.key.clone());
        }
        Some(self.node.clone())
    }
}
