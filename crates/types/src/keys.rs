//! The certificate authority (CA) of a cluster whose nodes issue their own certificates.
//!
//! The replicated state also stores [`CertificateWithKey`] and [`Keyring`], so a new field needs a [level](crate::level).

use serde::{Deserialize, Serialize};

/// A certificate with its private key. `Debug` hides both.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[debug("CertificateWithKey(..)")]
pub struct CertificateWithKey {
    /// The certificate, followed by intermediate certificates, in PEM format.
    pub certificate: String,
    /// The private key in PEM format.
    pub key: String,
}

/// Login for each program that can read the data folder of a node. That folder has the keys of the cluster anyway.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootLogin {
    /// Base URLs of the members, beginning with this node.
    pub urls: Vec<String>,
    /// API token of an admin.
    pub token: String,
}

impl RootLogin {
    /// Name of its file in the data folder.
    pub const FILE: &str = "root-login.json";
    /// Name of the file next to it with the certificate of the CA.
    pub const CA_FILE: &str = "ca.pem";
}

/// Everything that a node needs to issue its certificate and to verify those of other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Keyring {
    /// Number of rotations so far.
    pub generation: u32,
    /// The current CA.
    pub ca: CertificateWithKey,
    /// The last CAs before it, newest first.
    pub former: Vec<FormerCa>,
    /// `true` while nodes still accept the previous CA, because a member lacks the current one.
    pub is_rotating: bool,
}

impl Keyring {
    /// Returns the first keyring of a cluster.
    pub fn new(ca: CertificateWithKey) -> Self {
        Self {
            generation: 0,
            ca,
            former: Vec::new(),
            is_rotating: false,
        }
    }

    /// Returns true if this keyring is from a later rotation, or from a later step of the same one.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        if self.generation == other.generation {
            return other.is_rotating && !self.is_rotating;
        }
        self.generation > other.generation
    }
}

/// A CA that a rotation has replaced. Its key is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct FormerCa {
    /// Its own certificate in PEM format.
    pub certificate: String,
    /// The certificate that it has signed for its successor. With that, its clients can still verify the nodes.
    pub cross_certificate: String,
}

/// Response to `GET /cluster/ca`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ClusterCa {
    /// Certificate of the current CA in PEM format.
    pub certificate: String,
    /// The last CAs before it, newest first. Clients should stop trusting them.
    pub former: Vec<FormerCa>,
    /// `true` while nodes still accept the previous CA from each other.
    pub is_rotating: bool,
}
