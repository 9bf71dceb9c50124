//! Certificates that a client or an agent trusts, and its own client certificate.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WantsClientCert};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

use crate::ca_file::CaFile;
use crate::system_roots::SystemRoots;
use crate::{Error, files, provider};

/// TLS settings of a client or an agent. Files are read when the client is created, and the CA again for each connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trust {
    /// CA of the cluster. `None` trusts the system trust store.
    pub ca: Option<PathBuf>,
    /// Certificate to present if a node asks for one.
    pub identity: Option<ClientCertificate>,
}

/// Client certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Path of the certificate.
    pub cert: PathBuf,
    /// Path of the private key, readable by its owner only.
    pub key: PathBuf,
}

impl Trust {
    /// Returns the TLS configuration for connections to nodes.
    pub fn client_config(&self) -> Result<Arc<ClientConfig>, Error> {
        let verifier: Arc<dyn ServerCertVerifier> = match &self.ca {
            Some(ca) => Arc::new(CaFile::open(ca)?),
            None => Arc::new(SystemRoots::load()?),
        };
        self.finish(builder().dangerous().with_custom_certificate_verifier(verifier))
    }

    /// Returns a configuration that trusts no certificate and reads no files, for clients that do not use
    /// TLS.
    pub fn none() -> Result<Arc<ClientConfig>, Error> {
        Self::default().with_roots(RootCertStore::empty())
    }

    /// Returns a configuration that trusts only the CA certificates of this PEM text.
    pub fn from_pem(pem: &str) -> Result<Arc<ClientConfig>, Error> {
        Self::default().with_roots(files::roots("the text".as_ref(), pem.as_bytes())?)
    }

    fn with_roots(&self, roots: RootCertStore) -> Result<Arc<ClientConfig>, Error> {
        self.finish(builder().with_root_certificates(roots))
    }

    fn finish(
        &self,
        config: ConfigBuilder<ClientConfig, WantsClientCert>,
    ) -> Result<Arc<ClientConfig>, Error> {
        let mut config = match &self.identity {
            None => config.with_no_client_auth(),
            Some(ClientCertificate { cert, key }) => {
                let chain = files::certificates(cert, &files::read(cert)?)?;
                let private = files::key(key, &files::read_key(key)?)?;
                config
                    .with_client_auth_cert(chain, private)
                    .map_err(|error| Error::wrong_key(cert, key, &error))?
            }
        };
        // A resumed session would skip the verification, also with a machine whose CA was replaced since.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default protocol versions")
}
