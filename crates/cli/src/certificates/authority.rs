//! The certificate authority (CA) of a cluster, stored in a directory.
//!
//! All keys are ECDSA on P-256, which every TLS implementation supports. Certificates are valid from one hour before their
//! creation, since the clocks of other machines may be behind.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use regent_tls::{PEER_HOST, node_host};
use regent_types::NodeId;

use crate::secrets;
use crate::usage_error::UsageError;

/// Names of every node on its own machine, for local clients and health checks.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Domain of the names that identify nodes to each other. Users cannot request names in it.
const RESERVED_DOMAIN: &str = ".regent.internal";
/// Tolerated difference between the clocks of two machines.
const MAX_CLOCK_SKEW: Duration = Duration::from_hours(1);

/// A CA that can issue certificates.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// A certificate and its private key in PEM format.
pub(super) struct IssuedCert {
    pub(super) cert: String,
    pub(super) key: String,
}

impl Authority {
    /// Returns the key file of the CA in a directory, if there is one.
    pub(super) fn find_key(folder: &Path) -> Option<PathBuf> {
        Some(folder.join("ca.key")).filter(|key| key.exists())
    }

    /// Creates a CA in a directory. Returns the files with its certificate and its key.
    pub(super) fn create(folder: &Path, days: u32) -> anyhow::Result<(PathBuf, PathBuf)> {
        // A random part keeps the names of different clusters' CAs distinct.
        let name = format!("regent cluster CA {:08x}", rand::random::<u32>());
        let mut params = params(&name, days);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().context("cannot generate a key")?;
        let cert = params
            .self_signed(&key)
            .context("cannot create the CA certificate")?;
        let files = (folder.join("ca.pem"), folder.join("ca.key"));
        secrets::write_all(&[
            (&files.0, &cert.pem(), secrets::PUBLIC),
            // Written last: `find_key` takes this file as proof of a complete CA.
            (&files.1, &key.serialize_pem(), secrets::PRIVATE),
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
        let key = KeyPair::from_pem(&secrets::read(&key_file)?)
            .with_context(|| format!("{} contains no valid private key", key_file.display()))?;
        let pem = std::fs::read_to_string(&cert_file)
            .with_context(|| format!("cannot read {}", cert_file.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key)
            .with_context(|| format!("{} contains no valid CA certificate", cert_file.display()))?;
        Ok(Self { issuer, pem })
    }

    /// Returns the certificate of the CA in PEM format.
    pub(super) fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues a certificate that identifies a node to other nodes, and to clients under the given host names.
    pub(super) fn issue_node(&self, node: NodeId, hosts: &[String], days: u32) -> anyhow::Result<IssuedCert> {
        let mut params = params(&format!("regent node {node}"), days);
        let names = [PEER_HOST.to_owned(), node_host(node)]
            .into_iter()
            .chain(LOCAL_HOSTS.map(str::to_owned))
            .chain(
                hosts
                    .iter()
                    .filter(|host| !LOCAL_HOSTS.contains(&host.as_str()))
                    .cloned(),
            );
        params.subject_alt_names = CertificateParams::new(names.collect::<Vec<_>>())
            .context("a host name of the node is not valid in a certificate")?
            .subject_alt_names;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.issue(params)
    }

    /// Issues a certificate for clients and agents. It grants no rights: those come from API tokens.
    pub(super) fn issue_client(&self, name: &str, days: u32) -> anyhow::Result<IssuedCert> {
        let mut params = params(name, days);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> anyhow::Result<IssuedCert> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().context("cannot generate a key")?;
        let cert = params
            .signed_by(&key, &self.issuer)
            .context("cannot sign the certificate")?;
        Ok(IssuedCert {
            cert: cert.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// Checks a host name for a node certificate. Rejects wildcards, which would also be valid for hosts that are not nodes.
pub(super) fn check_host(host: &str) -> Result<(), String> {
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

fn params(name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    params.distinguished_name = subject;
    params.is_ca = IsCa::ExplicitNoCa;
    let now = SystemTime::now();
    params.not_before = (now - MAX_CLOCK_SKEW).into();
    params.not_after = (now + Duration::from_hours(24) * days).into();
    params
}
