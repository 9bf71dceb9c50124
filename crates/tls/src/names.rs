//! DNS names that identify nodes in certificates.
//!
//! Each node's certificate contains [`PEER_HOST`], which other nodes verify when they connect, and exactly
//! one [`node_host`]. No resolver knows these names. They are plain DNS names without custom extensions, so
//! any CA can issue such certificates.

use std::collections::BTreeSet;

use regent_types::NodeId;
use rustls::pki_types::ServerName;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// DNS name in every node's certificate, verified on peer connections.
pub const PEER_HOST: &str = "peer.regent.internal";

const PREFIX: &str = "node-";
const SUFFIX: &str = ".regent.internal";

/// Returns the DNS name that identifies a node in its certificate.
pub fn node_host(node: NodeId) -> String {
    format!("{PREFIX}{node}{SUFFIX}")
}

/// Returns whether a certificate can contain this IP address or host name.
pub fn is_host(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

/// DNS names of a certificate, in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DnsNames(BTreeSet<String>);

impl DnsNames {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the certificate contains this name itself.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.contains(&name.to_ascii_lowercase())
    }

    /// Returns whether the certificate contains this name, or a wildcard for it. A wildcard replaces one label.
    pub(crate) fn covers(&self, name: &str) -> bool {
        let parent = name.split_once('.').map(|(_, parent)| parent);
        self.contains(name) || parent.is_some_and(|parent| self.contains(&format!("*.{parent}")))
    }
}

/// Names and validity of a certificate.
#[derive(Debug)]
pub(crate) struct Subject {
    pub(crate) names: DnsNames,
    /// Start of the validity, in seconds since 1970.
    pub(crate) not_before: i64,
    /// Expiry, in seconds since 1970.
    pub(crate) not_after: i64,
}

impl Subject {
    /// Reads a certificate without verifying it.
    pub(crate) fn read(der: &[u8]) -> Result<Self, String> {
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|error| format!("cannot be read: {error}"))?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|error| format!("has unreadable names: {error}"))?;
        let names = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| match name {
                GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
                _ => None,
            });
        Ok(Self {
            names: DnsNames(names.collect()),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
        })
    }

    /// Returns true if half of its lifetime is over, or if the clock was set back to before its start.
    pub(crate) fn is_due_for_renewal(&self) -> bool {
        !(self.not_before..self.not_before.midpoint(self.not_after)).contains(&crate::unix_time())
    }

    /// Returns the node that the certificate identifies.
    pub(crate) fn node(&self) -> Result<NodeId, String> {
        // The other names are those that clients use.
        let mut nodes = self.names.0.iter().filter_map(|name| node_of(name));
        match (nodes.next(), nodes.next()) {
            (Some(node), None) => Ok(node),
            (None, _) => Err(format!(
                "names no node; a node's certificate must contain the DNS name {PREFIX}N{SUFFIX}"
            )),
            (Some(one), Some(two)) => Err(format!("names more than one node: {one} and {two}")),
        }
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn node_of(name: &str) -> Option<NodeId> {
    let digits = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    let id = NodeId(digits.parse().ok()?);
    // Accepts only the canonical form, not node-03 or node-+3.
    (node_host(id) == name).then_some(id)
}
