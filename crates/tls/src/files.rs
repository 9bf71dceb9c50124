//! Reads PEM files. Invariant: on Unix, a key that other users can read is never used.

use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::Error;
use crate::permissions::{foreign_owner, is_secret};

/// Maximum file size. CA files with hundreds of certificates are far smaller.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Paths of a node's certificate files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// Certificate of the node, followed by intermediate certificates.
    pub cert: PathBuf,
    /// Private key of the certificate.
    pub key: PathBuf,
    /// CA certificates of the cluster. Contains the old and the new CA during a CA rotation.
    pub ca: PathBuf,
}

impl Files {
    /// Reads the node's certificate, its key and the CA.
    pub(crate) fn read(&self) -> Result<FileContents, Error> {
        Ok(FileContents {
            cert: read(&self.cert)?,
            key: read_key(&self.key)?,
            ca: read(&self.ca)?,
        })
    }
}

/// Contents of the files, kept to detect changes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct FileContents {
    pub(crate) cert: Vec<u8>,
    pub(crate) key: Vec<u8>,
    pub(crate) ca: Vec<u8>,
}

/// Reads a PEM file.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Read {
        path: path.to_owned(),
        source,
    };
    if std::fs::metadata(path).map_err(failed)?.len() > MAX_FILE_BYTES {
        return Err(Error::content(path, format!("more than {MAX_FILE_BYTES} bytes")));
    }
    std::fs::read(path).map_err(failed)
}

/// Reads a private key. Rejects files that other users can read.
pub(crate) fn read_key(path: &Path) -> Result<Vec<u8>, Error> {
    let metadata = std::fs::metadata(path).map_err(|source| Error::Read {
        path: path.to_owned(),
        source,
    })?;
    if !is_secret(&metadata) {
        return Err(Error::KeyReadableByOthers(path.to_owned()));
    }
    if let Some(owner) = foreign_owner(&metadata) {
        return Err(Error::ForeignOwner {
            path: path.to_owned(),
            owner,
        });
    }
    read(path)
}

/// Parses certificates. Returns at least one.
pub(crate) fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| Error::content(path, format!("an unreadable certificate: {error}")))?;
    if found.is_empty() {
        return Err(Error::content(
            path,
            "no certificate (-----BEGIN CERTIFICATE-----)",
        ));
    }
    Ok(found)
}

/// Parses a private key.
pub(crate) fn key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|error| Error::content(path, format!("no readable private key: {error}")))
}

/// Parses CA certificates into a trust store.
pub(crate) fn roots(path: &Path, pem: &[u8]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path, pem)? {
        roots.add(certificate).map_err(|error| {
            Error::content(path, format!("a certificate that is not a valid CA: {error}"))
        })?;
    }
    Ok(roots)
}
