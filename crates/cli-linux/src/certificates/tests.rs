//! Checks that nodes and clients accept the created files.

use std::os::unix::fs::PermissionsExt as _;

use regent_tls::{ClientCertificate, Credentials, Files, HttpClientAuth, Trust};

use super::*;

fn args(out: &Path, nodes: &[&str]) -> ClusterArgs {
    ClusterArgs {
        out: out.to_owned(),
        nodes: nodes.iter().map(|node| parse_node(node).unwrap()).collect(),
        days: 1,
    }
}

fn load(folder: &Path, node: u64) -> Result<Credentials, regent_tls::Error> {
    let files = Files {
        cert: folder.join("node.pem"),
        key: folder.join("node.key"),
        ca: folder.join("ca.pem"),
    };
    Credentials::load(files, NodeId(node), HttpClientAuth::Disabled)
}

#[test]
fn cert_cluster_creates_files_for_nodes_and_renews_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let nodes = ["1=10.0.0.1,one.example.org", "2=10.0.0.2", "3=::1,localhost"];
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let read = |name: &str| std::fs::read_to_string(folder.path().join(name)).unwrap();

    issue_cluster(args(folder.path(), &nodes)).unwrap();
    for node in 1..=3 {
        let files = folder.path().join(format!("node-{node}"));
        load(&files, node).unwrap();
        assert_eq!(mode(&files), 0o700);
        for secret in ["node.key", "cluster.secret", "admin.token"] {
            assert_eq!(mode(&files.join(secret)), 0o600, "{secret}");
        }
    }
    assert_eq!(mode(&folder.path().join("ca/ca.key")), 0o600);
    let kept = [
        "ca/ca.pem",
        "ca/ca.key",
        "admin.token",
        "node-2/cluster.secret",
        "node-2/ca.pem",
    ];
    let before = kept.map(read);
    let certificate = read("node-2/node.pem");

    issue_cluster(args(folder.path(), &nodes)).unwrap();
    assert_eq!(before, kept.map(read));
    assert_ne!(certificate, read("node-2/node.pem"));
    load(&folder.path().join("node-2"), 2).unwrap();
}

/// The command made another CA or secret, and replaced the files of the node.
#[test]
fn cert_cluster_refuses_a_folder_whose_secrets_were_moved() {
    for moved in ["ca", "ca/ca.key", "cluster.secret"] {
        let folder = tempfile::tempdir().unwrap();
        issue_cluster(args(folder.path(), &["1=a"])).unwrap();
        std::fs::rename(folder.path().join(moved), folder.path().join("offline")).unwrap();
        let error = issue_cluster(args(folder.path(), &["1=a"])).unwrap_err();
        assert!(error.to_string().contains("put it back"), "{moved}: {error}");
    }
}

#[test]
fn client_certificate_is_rejected_as_node_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let (ca, out) = (folder.path().join("ca"), folder.path().join("client"));
    write_ca(&ca, 1).unwrap();
    let authority = Authority::open(&ca).unwrap();
    let issued = authority.issuer.issue_client("alice", 1).unwrap();
    write(&authority, &issued, &out, "client", String::new()).unwrap();
    let trust = Trust {
        ca: Some(out.join("ca.pem")),
        identity: Some(ClientCertificate {
            cert: out.join("client.pem"),
            key: out.join("client.key"),
        }),
    };
    trust.client_config().unwrap();
    std::fs::rename(out.join("client.pem"), out.join("node.pem")).unwrap();
    std::fs::rename(out.join("client.key"), out.join("node.key")).unwrap();
    assert!(load(&out, 1).is_err());
}

#[test]
fn invalid_requests_are_rejected_with_a_reason() {
    for (invalid, reason) in [
        ("1", "is not ID=HOST"),
        ("0=a", "not a node ID"),
        ("x=a", "not a node ID"),
        ("1=10.0.0.1:8000", "neither an IP address nor a host name"),
        ("1=https://a", "neither an IP address nor a host name"),
        ("1=*.example.org", "neither an IP address nor a host name"),
        ("1=node-2.regent.internal", "is reserved"),
    ] {
        let error = parse_node(invalid).unwrap_err();
        assert!(error.contains(reason), "{invalid}: {error}");
    }
    let folder = tempfile::tempdir().unwrap();
    let duplicate = issue_cluster(args(folder.path(), &["1=a", "1=b"])).unwrap_err();
    assert!(duplicate.to_string().contains("listed twice"));

    let ca = CaArgs {
        out: folder.path().to_owned(),
        days: 1,
    };
    write_ca(&ca.out, 1).unwrap();
    let second = create_ca(&ca, output::Format::Json).unwrap_err();
    assert!(second.to_string().contains("already contains a CA"), "{second}");
    let missing = Authority::open(&folder.path().join("nothing")).err().unwrap();
    assert!(missing.to_string().contains("regent ca --out"), "{missing}");
    std::fs::set_permissions(
        folder.path().join("ca.key"),
        std::fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    let readable = Authority::open(folder.path()).err().unwrap();
    assert!(readable.to_string().contains("chmod 600"), "{readable}");
}
