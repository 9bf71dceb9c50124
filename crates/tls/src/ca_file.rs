//! The file with the CAs that a client trusts.
//!
//! After a rotation, the nodes still present a chain to their former CAs. A client uses such a connection to fetch the new CA, and
//! [writes it](follow_rotation) over the former one. Each handshake reads the file, so all programs that share it then reject a
//! machine that only has the former key.

use std::fs;
use std::io::{self, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_types::keys::{ClusterCa, FormerCa};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};

use crate::names::sha256;
use crate::{Error, files, provider};

/// Returns the SHA-256 of a text with certificates. It covers the whole text, so that no second certificate can be added.
pub fn fingerprint(pem: &str) -> [u8; 32] {
    sha256(pem.trim().as_bytes())
}

/// Replaces the former CAs of a cluster in a file by its current one. Keeps all other certificates, such as that of a proxy.
/// Returns false if the file has no former CA. `ca` must come from a verified connection.
pub fn follow_rotation(file: &Path, ca: &ClusterCa) -> Result<bool, Error> {
    if ca.former.is_empty() || !file.is_file() {
        return Ok(false);
    }
    let old = String::from_utf8_lossy(&files::read(file)?).replace("\r\n", "\n");
    let mut new = old.clone();
    let mut successor = &ca.certificate;
    for former in &ca.former {
        // Only a CA can name its successor. Otherwise any server that the file trusts could make itself a CA, even in the
        // trust store of the system.
        if !has_signed(former, successor) {
            return Err(Error::certificate(
                file,
                "has not signed the new CA that the cluster names",
            ));
        }
        new = new.replace(former.certificate.trim(), ca.certificate.trim());
        successor = &former.certificate;
    }
    if new == old {
        return Ok(false);
    }
    files::roots(file, new.as_bytes())?;
    replace_content(file, &new).map_err(|source| Error::Write {
        path: file.to_owned(),
        source,
    })?;
    Ok(true)
}

/// Returns true if the cross-certificate of a former CA is signed by that CA, and makes the key of `successor` a CA.
fn has_signed(former: &FormerCa, successor: &str) -> bool {
    let only_certificate = |pem: &str| {
        let [certificate] = files::certificates(Path::new(""), pem.as_bytes())
            .ok()?
            .try_into()
            .ok()?;
        Some(certificate)
    };
    let texts = [former.certificate.as_str(), &former.cross_certificate, successor];
    let [Some(issuer), Some(cross), Some(successor)] = texts.map(only_certificate) else {
        return false;
    };
    let parsed = [&issuer, &cross, &successor].map(|der| x509_parser::parse_x509_certificate(der));
    let [Ok((_, issuer)), Ok((_, cross)), Ok((_, successor))] = parsed else {
        return false;
    };
    cross.is_ca()
        && cross.public_key() == successor.public_key()
        && cross.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Replaces a file atomically, and keeps its owner and its rights to read and write.
fn replace_content(file: &Path, text: &str) -> io::Result<()> {
    let old = fs::metadata(file)?;
    let file = std::path::absolute(file)?;
    let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(&file))?;
    new.write_all(text.as_bytes())?;
    #[cfg(unix)]
    {
        // Root also rewrites the file of a service, which could make it a link to a setuid program.
        new.as_file()
            .set_permissions(fs::Permissions::from_mode(old.mode() & 0o666))?;
        fchown(new.as_file(), Some(old.uid()), None)?;
    }
    #[cfg(not(unix))]
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all()?;
    new.persist(file)?;
    Ok(())
}

/// Verifies servers with the last valid content of a file.
#[derive(Debug)]
pub(crate) struct CaFile {
    path: PathBuf,
    loaded: Mutex<LoadedCas>,
}

#[derive(Debug)]
struct LoadedCas {
    content: Vec<u8>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl CaFile {
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let loaded = LoadedCas::new(path, files::read(path)?)?;
        Ok(Self {
            path: path.to_owned(),
            loaded: Mutex::new(loaded),
        })
    }

    fn reload(&self) -> Result<(), Error> {
        // A pipe can be read only once.
        if !self.path.is_file() {
            return Ok(());
        }
        let content = files::read(&self.path)?;
        let mut loaded = self.loaded.lock();
        if content != loaded.content {
            *loaded = LoadedCas::new(&self.path, content)?;
        }
        Ok(())
    }

    fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        self.loaded.lock().verifier.clone()
    }
}

impl LoadedCas {
    fn new(path: &Path, content: Vec<u8>) -> Result<Self, Error> {
        let roots = Arc::new(files::roots(path, &content)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| Error::content(path, format!("no usable CA: {error}")))?;
        Ok(Self { content, verifier })
    }
}

impl ServerCertVerifier for CaFile {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Err(error) = self.reload() {
            tracing::warn!(%error, "failed to read the CA file again; using its last content");
        }
        self.verifier()
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier()
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier()
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}
