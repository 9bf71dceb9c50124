//! Loads, checks and reloads certificates, and makes the TLS configurations of nodes, agents and clients.
//!
//! All TLS connections between machines use this crate, so they all trust by the same rules. Each cluster has
//! one CA. A certificate that it signed and that names a node identifies that node. Callers of the public API
//! still authenticate with tokens.
//!
//! - [`Credentials`]: certificate, key and CA of a node, from files or issued by the node itself
//! - [`Authority`]: creates CAs and certificates
//! - `ca_file`: lets clients follow a rotation of the CA
//! - `http_certificate`: second certificate of the HTTP port, for browsers
//! - [`JoinToken`]: lets a new machine recognise the CA of its cluster
//! - [`Trust`]: CA that clients and agents trust, and their optional client certificate
//! - `names`: DNS names that identify nodes in certificates
//! - `files`: PEM files and their permissions
//! - [`connect_to_program`]: connections to programs in sessions, with any certificate
//! - [`explain()`]: explanations of failed handshakes

mod authority;
mod ca_file;
mod credentials;
mod error;
mod explain;
mod files;
mod http_certificate;
mod join_token;
mod names;
#[cfg_attr(unix, path = "permissions/unix.rs")]
#[cfg_attr(windows, path = "permissions/windows.rs")]
mod permissions;
mod program;
mod system_roots;
mod trust;

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::crypto::{CryptoProvider, ring};

pub use authority::{Authority, CA_DAYS};
pub use ca_file::{fingerprint, follow_rotation};
pub use credentials::{Credentials, FILE_CHECK_INTERVAL, HttpClientAuth, OwnIssuer};
pub use error::{Error, NotANodeCertificate};
pub use explain::{explain, is_unknown_ca};
pub use files::Files;
pub use http_certificate::BrowserCertificate;
pub use join_token::{JoinToken, MachineRole};
pub use names::{PEER_HOST, is_host, node_host};
pub use permissions::{foreign_owner, is_secret};
pub use program::{accept_any_certificate, connect_to_program};
pub use rustls::{ClientConfig, ServerConfig};
pub use trust::{ClientCertificate, Trust};

/// Returns the cryptography provider that all TLS configurations use.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange: docs/decisions/0023"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Installs the default cryptography provider of the process, which some libraries require. Keeps a provider
/// that is already installed.
pub fn install_provider() {
    // Fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// Returns the time of this machine in seconds since 1970.
fn unix_time() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs().cast_signed()
}

#[cfg(test)]
mod tests;
