//! Errors of loading and checking certificates.

use std::path::{Path, PathBuf};

/// Certificates cannot be used. The message names the file and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The key file is readable by other users.
    #[error("the key file {} is readable by other users; run chmod 600 on it", _0.display())]
    KeyReadableByOthers(PathBuf),
    /// The key file belongs to another user.
    #[error(
        "the key file {} belongs to user {owner}, who can read and replace it; run chown on it",
        path.display()
    )]
    ForeignOwner {
        /// Path of the file.
        path: PathBuf,
        /// User id of the owner.
        owner: u32,
    },
    /// A file does not contain what it should.
    #[error("{} contains {what}", path.display())]
    Content {
        /// Path of the file.
        path: PathBuf,
        /// Describes the wrong content; completes "contains".
        what: String,
    },
    /// The certificate cannot be used by this node.
    #[error("the certificate {} {what}", path.display())]
    Certificate {
        /// Path of the certificate.
        path: PathBuf,
        /// Describes the problem; continues "the certificate PATH".
        what: String,
    },
    /// A file cannot be replaced.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// A CA or a host name is not valid.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// The system trust store is empty.
    #[error(
        "found no trusted certificates on this machine; pass the cluster's CA with --ca-file (REGENT_CA_FILE)"
    )]
    NoRoots,
}

/// The certificate of a peer does not name exactly one node.
#[derive(Debug, thiserror::Error)]
#[error("the peer's certificate {0}")]
pub struct NotANodeCertificate(pub(crate) String);

impl Error {
    pub(crate) fn content(path: &Path, what: impl Into<String>) -> Self {
        Self::Content {
            path: path.to_owned(),
            what: what.into(),
        }
    }

    /// Returns the error for a key that does not belong to its certificate.
    pub(crate) fn wrong_key(cert: &Path, key: &Path, error: &rustls::Error) -> Self {
        Self::certificate(
            cert,
            format!("cannot be used with the key {}: {error}", key.display()),
        )
    }

    pub(crate) fn certificate(path: &Path, what: impl Into<String>) -> Self {
        Self::Certificate {
            path: path.to_owned(),
            what: what.into(),
        }
    }
}
