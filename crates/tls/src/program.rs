//! TLS connections to programs in sessions, for ports with `appProtocol: https`.
//!
//! Certificates and signatures are not checked. Such programs usually sign their own certificates, and the agent has
//! connected inside the session, so the other side is already known. Between machines, only the download of a CA whose hash is
//! known works like this.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::provider;

static CONNECTOR: LazyLock<TlsConnector> = LazyLock::new(|| accept_any_certificate().into());

/// Returns a configuration that verifies nothing. The caller must send no secret, and must check the answer by other means.
pub fn accept_any_certificate() -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default protocol versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    // Programs of different sessions can have the same name, and must not receive each other's tickets.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Starts TLS on a connection to a program. `host` is the `Host` header of its requests. The error text is for users.
pub async fn connect_to_program<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
) -> io::Result<TlsStream<S>> {
    let name = host.split(':').next().unwrap_or_default().to_owned();
    // An address makes rustls send no name.
    let name = ServerName::try_from(name).unwrap_or(Ipv4Addr::LOCALHOST.into());
    CONNECTOR.connect(name, stream).await.map_err(|error| {
        io::Error::other(format!(
            "the TLS handshake with the program failed ({error}); if it speaks plain HTTP, remove `appProtocol: https` \
             from the template"
        ))
    })
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = provider().signature_verification_algorithms.supported_schemes();
        schemes.extend([SignatureScheme::ECDSA_NISTP521_SHA512, SignatureScheme::ED448]);
        schemes
    }
}
