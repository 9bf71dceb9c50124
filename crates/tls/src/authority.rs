//! Creates certificate authorities (CAs), and issues certificates with them.
//!
//! All keys are ECDSA on P-256, which every TLS implementation supports.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use regent_types::NodeId;
use regent_types::id::FileHash;
use regent_types::keys::{CertificateWithKey, FormerCa, Keyring};

use crate::names::sha256;
use crate::{Error, PEER_HOST, node_host};

/// Lifetime of a CA in days. It ends by a rotation, not by time.
pub const CA_DAYS: u32 = 36_500;
/// Lifetime of the certificates that a cluster issues and renews itself, in days.
pub(crate) const RENEWED_DAYS: u32 = 30;
/// Number of former CAs whose clients can still verify the nodes. rustls follows at most six intermediate certificates.
const MAX_FORMER_CAS: usize = 5;
/// Names of every node on its own machine, for local clients and health checks.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Time for which a certificate is valid before its creation. Covers a clock that is set to a wrong time zone.
const MAX_CLOCK_SKEW: Duration = Duration::from_hours(24);

/// A CA with its key.
pub struct Authority(Issuer<'static, KeyPair>);

impl Authority {
    /// Creates the CA of a cluster.
    pub fn create(days: u32) -> Result<CertificateWithKey, Error> {
        let key = KeyPair::generate()?;
        self_signed(&ca_params("cluster", &key, days), &key)
    }

    /// Creates a CA for browsers that is valid only for these domains and the names below them.
    pub fn create_for_domains(domains: &[String]) -> Result<CertificateWithKey, Error> {
        let key = KeyPair::generate()?;
        let mut params = ca_params("trial", &key, CA_DAYS);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: domains.iter().cloned().map(GeneralSubtree::DnsName).collect(),
            excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
        });
        self_signed(&params, &key)
    }

    /// Returns the next keyring of a cluster. It has a new CA, which the current one has also signed.
    pub fn rotate(current: &Keyring) -> Result<Keyring, Error> {
        let key = KeyPair::generate()?;
        let params = ca_params("cluster", &key, CA_DAYS);
        let mut former = vec![FormerCa {
            certificate: current.ca.certificate.clone(),
            cross_certificate: params.signed_by(&key, &Self::open(&current.ca)?.0)?.pem(),
        }];
        former.extend_from_slice(&current.former);
        former.truncate(MAX_FORMER_CAS);
        Ok(Keyring {
            generation: current.generation + 1,
            ca: self_signed(&params, &key)?,
            former,
            is_rotating: true,
        })
    }

    /// Parses a CA.
    pub fn open(ca: &CertificateWithKey) -> Result<Self, Error> {
        Ok(Self(Issuer::from_ca_cert_pem(
            &ca.certificate,
            KeyPair::from_pem(&ca.key)?,
        )?))
    }

    /// Issues a certificate that identifies a node to other nodes, and to clients under the given host names.
    pub fn issue_node(&self, node: NodeId, hosts: &[String], days: u32) -> Result<CertificateWithKey, Error> {
        let mut names = vec![PEER_HOST.to_owned(), node_host(node)];
        names.extend(LOCAL_HOSTS.map(str::to_owned));
        names.extend(
            hosts
                .iter()
                .filter(|host| !LOCAL_HOSTS.contains(&host.as_str()))
                .cloned(),
        );

        let mut params = params(&format!("regent node {node}"), days);
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.issue(params)
    }

    /// Issues a certificate for browsers with these DNS names.
    pub fn issue_for_browsers(&self, names: &[String]) -> Result<CertificateWithKey, Error> {
        let mut params = params("regent console and sessions", RENEWED_DAYS);
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<CertificateWithKey, Error> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate()?;
        Ok(CertificateWithKey {
            certificate: params.signed_by(&key, &self.0)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn self_signed(params: &CertificateParams, key: &KeyPair) -> Result<CertificateWithKey, Error> {
    Ok(CertificateWithKey {
        certificate: params.self_signed(key)?.pem(),
        key: key.serialize_pem(),
    })
}

fn ca_params(purpose: &str, key: &KeyPair, days: u32) -> CertificateParams {
    // Clients find an issuer by its name, so different CAs need different names.
    let id = FileHash::from(sha256(key.public_key_raw()));
    let mut params = params(&format!("regent {purpose} CA {:.8}", id.as_str()), days);
    // Without a limit on the length of the chain, because each rotation adds a cross-certificate.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params(name: &str, days: u32) -> CertificateParams {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    let now = SystemTime::now();

    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.not_before = (now - MAX_CLOCK_SKEW).into();
    params.not_after = (now + Duration::from_hours(24) * days).into();
    params
}
