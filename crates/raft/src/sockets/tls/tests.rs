//! Peers that know the cluster secret but have a wrong or missing certificate.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use regent_tls::{Files, HttpClientAuth, node_host};

use super::*;
use crate::membership::identity::NodeIdentity;
use crate::membership::manifest::IdentityRecord;
use crate::membership::member_table::MemberTable;
use crate::membership::refusal::Refusal;
use crate::options::ClusterSecret;
use crate::transport::connection::ConnectionError;
use crate::transport::handshake::{accept, dial};
use crate::transport::wire::Purpose;

struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
    folder: tempfile::TempDir,
}

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate().unwrap();
        Self {
            pem: params.self_signed(&key).unwrap().pem(),
            issuer: Issuer::new(params, key),
            folder: tempfile::tempdir().unwrap(),
        }
    }

    /// Returns an identity that claims to be `node`, with the certificate of node `certified`.
    fn identity(&self, node: u64, certified: u64) -> NodeIdentity {
        let names = vec![PEER_HOST.to_owned(), node_host(NodeId(certified))];
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate().unwrap();
        let file = |name: &str| self.folder.path().join(format!("{node}-{name}"));
        let files = Files {
            cert: file("cert"),
            key: file("key"),
            ca: file("ca"),
        };
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(&files.cert, cert.pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        std::fs::set_permissions(&files.key, std::fs::Permissions::from_mode(0o600)).unwrap();
        std::fs::write(&files.ca, &self.pem).unwrap();
        let credentials = Credentials::load(files, NodeId(certified), HttpClientAuth::Disabled).unwrap();
        identity(node, Arc::new(Tls::new(Arc::new(credentials))))
    }
}

fn identity(node: u64, sockets: Arc<dyn Sockets>) -> NodeIdentity {
    let members: BTreeMap<NodeId, String> = [(NodeId(1), "a".to_owned()), (NodeId(2), "b".to_owned())].into();
    let member_table = MemberTable::empty(0);
    let secret = ClusterSecret::new("the secret of this cluster").unwrap();
    NodeIdentity::new(
        IdentityRecord::new(NodeId(node)),
        members,
        member_table,
        secret,
        sockets,
    )
}

/// Connects node 2 to node 1 and returns the result on each side.
async fn meet(
    client: &NodeIdentity,
    server: &NodeIdentity,
) -> (Result<NodeId, ConnectionError>, Result<NodeId, ConnectionError>) {
    let mut port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = port.local_addr().unwrap().to_string();
    let accepted = async {
        let (stream, _) = Port::accept(&mut port).await.unwrap();
        accept(server, stream)
            .await
            .map(|(connection, _)| connection.peer)
    };
    let dialed = async {
        let dialed = dial(client, NodeId(1), &address, Purpose::Identity).await;
        dialed.map(|connection| connection.peer)
    };
    tokio::join!(dialed, accepted)
}

#[tokio::test]
async fn two_members_authenticate_with_certificates() {
    let ca = Ca::new();
    let (dialed, accepted) = meet(&ca.identity(2, 2), &ca.identity(1, 1)).await;
    assert_eq!((dialed.unwrap(), accepted.unwrap()), (NodeId(1), NodeId(2)));
}

/// Otherwise, the cluster secret and the key of one node would be enough to vote as any other node.
#[tokio::test]
async fn claimed_node_id_must_match_certificate() {
    let ca = Ca::new();
    let wrong = |result: Result<NodeId, ConnectionError>| match result {
        Err(ConnectionError::Refused(Refusal::Certificate { claimed, certified })) => {
            (claimed.0, certified.0)
        }
        other => panic!("{other:?}"),
    };
    let (dialed, accepted) = meet(&ca.identity(2, 3), &ca.identity(1, 1)).await;
    assert_eq!((wrong(dialed), wrong(accepted)), ((2, 3), (2, 3)));

    let (dialed, accepted) = meet(&ca.identity(2, 2), &ca.identity(1, 3)).await;
    assert_eq!(wrong(dialed), (1, 3));
    assert!(accepted.is_err());
}

#[tokio::test]
async fn wrong_ca_and_plain_tcp_are_refused_with_explanation() {
    let (ca, other) = (Ca::new(), Ca::new());
    let (dialed, accepted) = meet(&other.identity(2, 2), &ca.identity(1, 1)).await;
    let dialed = dialed.unwrap_err();
    assert!(dialed.is_fault());
    assert!(
        dialed.to_string().contains("is not signed by this cluster's CA"),
        "{dialed}"
    );
    assert!(
        accepted
            .unwrap_err()
            .to_string()
            .contains("rejected our certificate")
    );

    let plain = |node| identity(node, Arc::new(Tcp));
    let (dialed, accepted) = meet(&plain(2), &ca.identity(1, 1)).await;
    assert!(matches!(dialed, Err(ConnectionError::Foreign)), "{dialed:?}");
    let accepted = accepted.unwrap_err();
    assert!(accepted.to_string().contains("does not use TLS"), "{accepted}");

    let (dialed, accepted) = meet(&ca.identity(2, 2), &plain(1)).await;
    assert!(dialed.is_err());
    assert!(matches!(accepted, Err(ConnectionError::Foreign)), "{accepted:?}");
}
