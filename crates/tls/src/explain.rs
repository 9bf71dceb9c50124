//! Explains failed TLS handshakes, with the likely remedy.

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use crate::NotANodeCertificate;
use crate::system_roots::NoCaFile;

/// Returns an explanation if TLS caused the error.
pub fn explain(error: &std::io::Error) -> Option<String> {
    let error = innermost(error)?;
    if let Some(error) = error.downcast_ref::<NotANodeCertificate>() {
        return Some(error.to_string());
    }
    Some(match error.downcast_ref::<Error>()? {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the remote host does not use TLS; check whether it was started with certificates".to_owned()
        }
        Error::NoCertificatesPresented => "the remote host presented no certificate".to_owned(),
        Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the remote certificate is not signed by this cluster's CA".to_owned()
            }
            CertificateError::Other(other) if other.0.is::<NoCaFile>() => NoCaFile.to_string(),
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the remote certificate has expired; replace it".to_owned()
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the remote certificate is not valid yet; check the clock of this machine".to_owned()
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                "the remote certificate is not allowed for this use (client or server authentication)"
                    .to_owned()
            }
            other => format!("the remote certificate was rejected: {other}"),
        },
        Error::AlertReceived(alert) => match alert {
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "the remote host rejected our certificate: it is not signed by its CA".to_owned()
            }
            AlertDescription::CertificateExpired => {
                "the remote host rejected our certificate: it has expired".to_owned()
            }
            AlertDescription::CertificateRequired => {
                "the remote host requires a client certificate; set --cert-file and --key-file".to_owned()
            }
            other => format!("the remote host rejected the TLS handshake: {other:?}"),
        },
        other => format!("TLS failed: {other}"),
    })
}

/// Returns whether the remote certificate was rejected because no trusted CA signed it.
pub fn is_unknown_ca(error: &std::io::Error) -> bool {
    match innermost(error).and_then(|error| error.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            true
        }
        Some(Error::InvalidCertificate(CertificateError::Other(other))) => other.0.is::<NoCaFile>(),
        _ => false,
    }
}

/// Returns the cause of an I/O error. Libraries wrap I/O errors in further I/O errors.
fn innermost(error: &std::io::Error) -> Option<&(dyn std::error::Error + Send + Sync + 'static)> {
    let cause = error.get_ref()?;
    match cause.downcast_ref::<std::io::Error>() {
        Some(error) => innermost(error),
        None => Some(cause),
    }
}
