//! Tests which certificate files a node accepts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use regent_types::NodeId;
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
            http: None,
        };
        self.issue(&params, &files.cert, &files.key);
        std::fs::write(&files.ca, &self.pem).unwrap();
        files
    }

    /// Writes a certificate for browsers.
    fn write_http(&self, folder: &Path, params: &CertificateParams) -> HttpFiles {
        let files = HttpFiles {
            cert: folder.join("http.pem"),
            key: folder.join("http.key"),
        };
        self.issue(params, &files.cert, &files.key);
        files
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
    let mut files = cluster.write(folder.path(), &names);
    let names = ["Regent.example.org", "*.example.org", "*.apps.example.org"];
    files.http = Some(public.write_http(folder.path(), &params(&names)));
    let credentials = load(&files, 1).unwrap();

    for host in ["regent.example.org", "other.example.org", "a-1.apps.example.org"] {
        assert!(public.accepts(&credentials, host), "{host}");
        assert!(!cluster.accepts(&credentials, host), "{host}");
    }
    for host in ["node1.example.org", "10.0.0.1"] {
        assert!(cluster.accepts(&credentials, host), "{host}");
        assert!(!public.accepts(&credentials, host), "{host}");
    }
    assert_eq!(
        credentials.http_certificate_covers("*.apps.example.org"),
        Some(true)
    );
    assert_eq!(credentials.http_certificate_covers("*.example.com"), Some(false));
}

#[test]
fn invalid_certificate_for_browsers_is_rejected() {
    let folder = folder();
    let ca = Ca::new();
    let mut files = ca.write(folder.path(), &[PEER_HOST, "node-1.regent.internal"]);
    let mut rejected = |params: &CertificateParams, prepare: fn(&HttpFiles)| {
        let http = ca.write_http(folder.path(), params);
        prepare(&http);
        files.http = Some(http);
        load(&files, 1).unwrap_err()
    };
    let valid = params(&["a.example.org"]);
    let mut future = valid.clone();
    future.not_before = rcgen::date_time_ymd(4000, 1, 1);
    let replace_key = |files: &HttpFiles| {
        std::fs::write(&files.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    };
    for (error, words) in [
        (rejected(&future, |_| {}), "is not valid yet"),
        (rejected(&params(&["10.0.0.1"]), |_| {}), "contains no DNS name"),
        (rejected(&valid, replace_key), "cannot be used with the key"),
    ] {
        assert!(error.contains("http.pem") && error.contains(words), "{error}");
    }
}

/// A missed renewal must not keep a node from starting.
#[test]
fn expired_certificate_for_browsers_is_used_at_start_only() {
    let folder = folder();
    let ca = Ca::new();
    let mut expired = params(&["a.example.org"]);
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let http = ca.write_http(folder.path(), &expired);
    let files = Files {
        http: Some(http),
        ..ca.write(folder.path(), &[PEER_HOST, "node-1.regent.internal"])
    };
    let credentials = load(&files, 1).unwrap();
    ca.write_http(folder.path(), &expired);
    let error = credentials.reload_http_certificate().unwrap_err().to_string();
    assert!(error.contains("has expired"), "{error}");
    ca.write_http(folder.path(), &params(&["a.example.org"]));
    assert!(credentials.reload_http_certificate().unwrap());
}

/// A certificate for browsers that is not renewed must not prevent the renewal of the node's certificate.
#[test]
fn certificates_are_renewed_independently() {
    let folder = folder();
    let (cluster, public) = (Ca::new(), Ca::new());
    let names = [PEER_HOST, "node-1.regent.internal", "node1.example.org"];
    let http = public.write_http(folder.path(), &params(&["a.example.org"]));
    let files = Files {
        http: Some(http.clone()),
        ..cluster.write(folder.path(), &names)
    };
    let credentials = load(&files, 1).unwrap();

    std::fs::write(&http.cert, "no certificate").unwrap();
    let new_cluster = Ca::new();
    new_cluster.write(folder.path(), &names);
    assert!(credentials.reload_http_certificate().is_err());
    assert!(credentials.reload().unwrap());
    assert!(new_cluster.accepts(&credentials, "node1.example.org"));
    assert!(public.accepts(&credentials, "a.example.org"));

    std::fs::write(&files.cert, "no certificate").unwrap();
    let new_public = Ca::new();
    new_public.write_http(folder.path(), &params(&["b.example.org"]));
    assert!(credentials.reload().is_err());
    assert!(credentials.reload_http_certificate().unwrap());
    assert!(!credentials.reload_http_certificate().unwrap());
    assert!(new_public.accepts(&credentials, "b.example.org"));
    assert!(new_cluster.accepts(&credentials, "node1.example.org"));
}
