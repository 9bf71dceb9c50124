//! The certificate authority (CA) of a cluster, stored in a directory.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::secrets;
use crate::usage_error::UsageError;

/// Domain of the names that identify nodes to each other. Users cannot request names in it.
const RESERVED_DOMAIN: &str = ".regent.internal";

/// A CA that can issue certificates.
pub(super) struct Authority {
    pub(super) issuer: regent_tls::Authority,
    pem: String,
}

impl Authority {
    /// Returns the key file of the CA in a directory, if there is one.
    pub(super) fn find_key(folder: &Path) -> Option<PathBuf> {
        Some(folder.join("ca.key")).filter(|key| key.exists())
    }

    /// Creates a CA in a directory. Returns the files with its certificate and its key.
    pub(super) fn create(folder: &Path, days: u32) -> anyhow::Result<(PathBuf, PathBuf)> {
        let ca = regent_tls::Authority::create(days)?;
        let files = (folder.join("ca.pem"), folder.join("ca.key"));
        secrets::write_all(&[
            (&files.0, &ca.certificate, secrets::PUBLIC),
            // Written last: `find_key` takes this file as proof of a complete CA.
            (&files.1, &ca.key, secrets::PRIVATE),
        ])?;
        Ok(files)
    }

    /// Opens the CA in a directory.
    pub(super) fn open(folder: &Path) -> anyhow::Result<Self> {
        let cert_file = folder.join("ca.pem");
        let key_file = folder.join("ca.key");
        if !key_file.exists() {
            return Err(UsageError(format!(
                "there is no CA in {}: create one with `regent ca --out {}`",
                folder.display(),
                folder.display()
            ))
            .into());
        }
        let ca = secrets::read_with_key(&cert_file, &key_file)?;
        let issuer = regent_tls::Authority::open(&ca)
            .with_context(|| format!("{} contains no valid CA", folder.display()))?;
        Ok(Self {
            issuer,
            pem: ca.certificate,
        })
    }

    /// Returns the certificate of the CA in PEM format.
    pub(super) fn pem(&self) -> &str {
        &self.pem
    }
}

/// Checks a host name for a node certificate. Rejects wildcards, which would also be valid for hosts that are not nodes.
pub(crate) fn check_host(host: &str) -> Result<(), String> {
    if host.ends_with(RESERVED_DOMAIN) {
        return Err(format!(
            "{host:?} is in the domain {RESERVED_DOMAIN}, which is reserved: use the address under which clients connect \
             to the node"
        ));
    }
    if regent_tls::is_host(host) {
        Ok(())
    } else {
        Err(format!(
            "{host:?} is neither an IP address nor a host name: remove ports, paths and wildcards"
        ))
    }
}
