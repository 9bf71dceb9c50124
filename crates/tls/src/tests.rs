//! Tests which certificate files a node accepts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use regent_types::NodeId;
use regent_types::keys::CertificateWithKey;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, RootCertStore, ServerConnection};
use tempfile::TempDir;

use super::*;

mod authority;

struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self {
            pem,
            issuer: Issuer::new(params, key),
        }
    }

    /// Writes certificate, key and CA of a node, with these names in the certificate.
    fn write(&self, folder: &Path, names: &[&str]) -> Files {
        let mut params = params(names);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let files = Files {
            cert: folder.join("cert.pem"),
            key: folder.join("key.pem"),
            ca: folder.join("ca.pem"),
        };
        self.issue(&params, &files.cert, &files.key);
        std::fs::write(&files.ca, &self.pem).unwrap();
        files
    }

    fn issue_for_browsers(&self, params: &CertificateParams) -> CertificateWithKey {
        let pair = KeyPair::generate().unwrap();
        CertificateWithKey {
            certificate: params.signed_by(&pair, &self.issuer).unwrap().pem(),
            key: pair.serialize_pem(),
        }
    }

    fn issue(&self, params: &CertificateParams, cert: &Path, key: &Path) {
        let pair = KeyPair::generate().unwrap();
        std::fs::write(cert, params.signed_by(&pair, &self.issuer).unwrap().pem()).unwrap();
        std::fs::write(key, pair.serialize_pem()).unwrap();
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Returns whether a client that trusts only this CA can connect to the HTTP port by this name.
    fn accepts(&self, credentials: &Credentials, host: &str) -> bool {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.pem.as_bytes()).unwrap())
            .unwrap();
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let host = ServerName::try_from(host.to_owned()).unwrap();
        let mut client = ClientConnection::new(Arc::new(config), host).unwrap();
        let mut server = ServerConnection::new(credentials.http(HttpClientAuth::Disabled)).unwrap();
        while client.is_handshaking() {
            let mut sent = Vec::new();
            client.write_tls(&mut sent).unwrap();
            server.read_tls(&mut sent.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut answer = Vec::new();
            server.write_tls(&mut answer).unwrap();
            client.read_tls(&mut answer.as_slice()).unwrap();
            if client.process_new_packets().is_err() {
                return false;
            }
        }
        true
    }
}

fn params(names: &[&str]) -> CertificateParams {
    CertificateParams::new(names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>()).unwrap()
}

fn load(files: &Files, node: u64) -> Result<Credentials, String> {
    Credentials::load(files.clone(), NodeId(node), HttpClientAuth::Disabled)
        .map_err(|error| error.to_string())
}

fn folder() -> TempDir {
    tempfile::tempdir().unwrap()
}

#[test]
fn node_requires_its_own_certificate() {
    let folder = folder();
    let ca = Ca::new();
    let files = ca.write(folder.path(), &[PEER_HOST, "node-3.regent.internal", "10.0.0.1"]);
    load(&files, 3).unwrap();
    assert!(
        load(&files, 2)
            .unwrap_err()
            .contains("is node 3's, but this is node 2")
    );

    for (names, words) in [
        (&[PEER_HOST][..], "names no node"),
        (&[PEER_HOST, "node-03.regent.internal"], "names no node"),
        (
            &[PEER_HOST, "node-3.regent.internal", "node-4.regent.internal"],
            "names more than one node: 3 and 4",
        ),
        (&["node-3.regent.internal"], PEER_HOST),
    ] {
        let files = ca.write(folder.path(), names);
        let refused = load(&files, 3).unwrap_err();
        assert!(refused.contains(words), "{names:?}: {refused}");
    }
}

#[test]
fn wrong_ca_wrong_key_and_readable_key_are_rejected() {
    let folder = folder();
    let ca = Ca::new();
    let names = [PEER_HOST, "node-1.regent.internal"];
    let files = ca.write(folder.path(), &names);

    std::fs::write(&files.ca, Ca::new().pem).unwrap();
    assert!(
        load(&files, 1)
            .unwrap_err()
            .contains("is not signed by the CA in")
    );

    let files = ca.write(folder.path(), &names);
    std::fs::write(&files.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(
        load(&files, 1)
            .unwrap_err()
            .contains("cannot be used with the key")
    );

    let files = ca.write(folder.path(), &names);
    std::fs::set_permissions(&files.key, std::fs::Permissions::from_mode(0o640)).unwrap();
    assert!(load(&files, 1).unwrap_err().contains("chmod 600"));

    let files = ca.write(folder.path(), &names);
    std::fs::write(&files.cert, "hello").unwrap();
    assert!(load(&files, 1).unwrap_err().contains("contains no certificate"));
    std::fs::remove_file(&files.cert).unwrap();
    assert!(load(&files, 1).unwrap_err().contains("cannot read"));
}

#[test]
fn invalid_new_files_keep_old_credentials() {
    let folder = folder();
    let ca = Ca::new();
    let names = [PEER_HOST, "node-1.regent.internal"];
    let credentials = load(&ca.write(folder.path(), &names), 1).unwrap();
    assert!(!credentials.reload().unwrap());

    let before = credentials.http(HttpClientAuth::Disabled);
    let files = ca.write(folder.path(), &names);
    let good = std::fs::read(&files.key).unwrap();
    // The certificate has been replaced, but not yet the key.
    std::fs::write(&files.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(credentials.reload().is_err());
    assert!(Arc::ptr_eq(&before, &credentials.http(HttpClientAuth::Disabled)));

    std::fs::write(&files.key, good).unwrap();
    assert!(credentials.reload().unwrap());
    assert!(!Arc::ptr_eq(&before, &credentials.http(HttpClientAuth::Disabled)));
    assert!(!credentials.reload().unwrap());
}

#[test]
fn requested_host_name_selects_the_certificate() {
    let folder = folder();
    let (cluster, public) = (Ca::new(), Ca::new());
    let names = [
        PEER_HOST,
        "node-1.regent.internal",
        "node1.example.org",
        "10.0.0.1",
    ];
    let credentials = load(&cluster.write(folder.path(), &names), 1).unwrap();
    let names = ["Regent.example.org", "*.example.org", "*.apps.example.org"];
    let certificate = BrowserCertificate::parse(&public.issue_for_browsers(&params(&names))).unwrap();
    credentials.set_browser_certificate(Some(Arc::new(certificate)));

    for host in ["regent.example.org", "other.example.org", "a-1.apps.example.org"] {
        assert!(public.accepts(&credentials, host), "{host}");
        assert!(!cluster.accepts(&credentials, host), "{host}");
    }
    for host in ["node1.example.org", "10.0.0.1"] {
        assert!(cluster.accepts(&credentials, host), "{host}");
        assert!(!public.accepts(&credentials, host), "{host}");
    }
}

#[test]
fn invalid_certificate_for_browsers_is_rejected() {
    let ca = Ca::new();
    let valid = params(&["a.example.org"]);
    let mut future = valid.clone();
    future.not_before = rcgen::date_time_ymd(4000, 1, 1);
    let with_another_key = CertificateWithKey {
        key: KeyPair::generate().unwrap().serialize_pem(),
        ..ca.issue_for_browsers(&valid)
    };
    for (certificate, words) in [
        (ca.issue_for_browsers(&future), "is not valid yet"),
        (
            ca.issue_for_browsers(&params(&["10.0.0.1"])),
            "contains no DNS name",
        ),
        (with_another_key, "cannot be used with the key"),
    ] {
        let error = BrowserCertificate::parse(&certificate).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}
