//! TLS with certificates from files: which certificates nodes, agents and clients accept and reject.

use std::io::Read as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::thread::JoinHandle;

use regent_client::{Client, ClientCertificate, Trust};
use regent_harness::tls::{Cluster, Node, run, text};
use regent_harness::writers::Writers;
use regent_harness::{WAIT_TIMEOUT, eventually, is_alive, new_session, regent, restrict, session_state};
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;
use regent_types::{AgentId, Code, NodeId};

use crate::membership::wait_for_voters;

/// A fourth node joins a cluster of three, and one of the first nodes is removed, while clients write.
#[tokio::test]
#[ignore = "variation"]
async fn nodes_agents_and_clients_trust_the_ca_of_their_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    let client = cluster.client();
    wait_for_voters(&client, &[1, 2, 3]).await;
    let agent = cluster.start_agent(&client).await;
    online(&client, &agent).await;
    let session = client.create_session(&new_session("sleep")).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;

    let ca = cluster.file("ca/ca.pem");
    let ca = [("REGENT_CA_FILE", ca.to_str().unwrap())];
    // Fails shortly after the first start, until all nodes have reported which features they support.
    let token = eventually("a join token", || async {
        let added = cluster.cli(&["cluster", "add"], &ca);
        added.status.success().then_some(added)
    })
    .await;
    let instructions = text(&token.stderr);
    let start = format!(
        " --tls-cert node.pem --tls-key node.key --tls-ca ca.pem --join {} --join-token-file join",
        cluster.urls().join(",")
    );
    assert!(instructions.contains(&start), "{instructions}");
    cluster.write_secret("join", &text(&token.stdout));
    let new = cluster.add();
    assert_eq!(new, 3);

    let other_cluster = Cluster::new(4);
    let other_ca = other_cluster.file("node-1/ca.pem");
    // Clients with the CA of another cluster, or with the system's CAs only, reject the nodes.
    for (env, cause) in [
        (
            &[("REGENT_CA_FILE", other_ca.to_str().unwrap())][..],
            "is not signed by this cluster's CA",
        ),
        (&[], "no CA file is set"),
    ] {
        let refused = cluster.cli(&["session", "list"], env);
        assert_eq!(refused.status.code(), Some(1), "{refused:?}");
        let error = text(&refused.stderr);
        assert!(
            error.contains(cause) && error.contains("; set the trusted CA with --ca-file"),
            "{error}"
        );
    }
    // The new node cannot join with the certificate of another node or of another CA. Its join token stays valid.
    let node_files = [
        (cluster.file("node-1"), 2, "is node 1's, but this is node 4"),
        (
            other_cluster.file("node-4"),
            1,
            "is not signed by this cluster's CA; set the trusted CA with --tls-ca",
        ),
    ];
    for (files, code, expected) in node_files {
        let own = cluster.replace_node_files(new, &files);
        let refused = run(&mut cluster.command(new));
        let error = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(code), "{error}");
        assert!(error.contains(expected), "{expected:?} is not in {error}");
        cluster.replace_node_files(new, own.path());
    }
    let own = cluster.replace_node_files(new, &other_cluster.file("node-4"));
    std::fs::copy(cluster.file("ca/ca.pem"), cluster.file("node-4/ca.pem")).unwrap();
    let refused = run(&mut cluster.command(new));
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(
        text(&refused.stderr).contains("is not signed by the CA in"),
        "{refused:?}"
    );
    cluster.replace_node_files(new, own.path());
    assert_eq!(client.cluster().await.unwrap().members.len(), 3);
    assert_eq!(join_tokens(&client).await, 1, "the token is unused");

    let writers = Writers::start(&client);
    cluster.start(new);
    let members = wait_for_voters(&client, &[1, 2, 3, 4]).await.members;
    let joined = members.iter().find(|member| member.id == NodeId(4)).unwrap();
    assert_eq!(joined.http, cluster.url(new));
    assert_eq!(join_tokens(&client).await, 0, "the token is used");
    writers.wait_for_writes().await;

    // Remove one of the first three nodes, preferably the leader.
    let leader = client.cluster().await.unwrap().leader.unwrap();
    let removed = leader.0.min(3);
    let output = cluster.cli(&["cluster", "remove", &removed.to_string()], &ca);
    assert!(output.status.success(), "{output:?}");
    let index = usize::try_from(removed).unwrap() - 1;
    eventually("the end of the removed node", || async {
        (!is_alive(cluster.pid(index))).then_some(())
    })
    .await;
    cluster
        .wait_for_node_log(index, &format!("node {removed} is not a member"))
        .await;
    let remaining: Vec<u64> = (1..=4).filter(|id| *id != removed).collect();
    wait_for_voters(&client, &remaining).await;
    writers.wait_for_writes().await;
    let (_, failed) = writers.end().await;
    assert_eq!(failed, Vec::<String>::new(), "no write fails");

    // Later starts use the same command and do not need the join token.
    cluster.stop(new);
    std::fs::remove_file(cluster.file("join")).unwrap();
    cluster.start(new);
    cluster.ready(new).await;
    let through = Client::with_trust([cluster.url(new)], Some(cluster.token()), &cluster.trust()).unwrap();
    session_state(&through, &session.name, SessionState::Running).await;
    let next = through.create_session(&new_session("sleep")).await.unwrap();
    session_state(&through, &next.name, SessionState::Running).await;
}

#[tokio::test]
async fn node_renews_and_requires_certificates() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    cluster.ready(0).await;
    let silent = open_silent_connections(&cluster.nodes[0]);
    let renewed = renew_certificate(&cluster).await;

    let url = cluster.url(0).replace("https://", "http://");
    let plain = Client::new([url], Some(cluster.token())).unwrap();
    let refused = plain.cluster().await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::InvalidRequest));
    assert!(refused.to_string().contains("requires TLS"), "{refused}");

    exchange_join_token_of_agent(&mut cluster).await;
    eventually("a certificate renewal without SIGHUP", || async {
        (cluster.certificate_expiry(0).await > renewed).then_some(())
    })
    .await;
    let closed = tokio::task::spawn_blocking(|| silent.join().unwrap()).await;
    closed.unwrap();
    require_client_certificates(&mut cluster).await;
}

/// Opens connections to both ports that send nothing. The thread ends when the node has closed all of them.
fn open_silent_connections(node: &Node) -> JoinHandle<()> {
    let silent: Vec<_> = [node.http, node.peer]
        .into_iter()
        .flat_map(|port| std::iter::repeat_n(port, 100))
        .map(|port| TcpStream::connect(("127.0.0.1", port)).unwrap())
        .collect();
    std::thread::spawn(move || {
        for mut stream in silent {
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            assert_eq!(
                stream.read_to_end(&mut Vec::new()).unwrap(),
                0,
                "expected the end of the stream"
            );
        }
    })
}

/// Renews the certificate of the node with SIGHUP, then writes the next one without a signal. Returns the expiry of the
/// certificate in use.
async fn renew_certificate(cluster: &Cluster) -> u64 {
    let first = cluster.certificate_expiry(0).await;
    cluster.certify(0, 30);
    cluster.reload_certificates(0);
    cluster.wait_for_node_log(0, "loaded new certificates").await;
    let second = cluster.certificate_expiry(0).await;
    assert!(second < first, "{second} is not before {first}");

    let (cert, good) = (cluster.file("node-1/node.pem"), cluster.read("node-1/node.pem"));
    std::fs::write(&cert, "no certificate at all").unwrap();
    cluster.reload_certificates(0);
    let kept = "failed to load new certificates; keeping the old ones";
    cluster.wait_for_node_log(0, kept).await;
    assert_eq!(cluster.certificate_expiry(0).await, second);
    std::fs::write(&cert, good).unwrap();
    cluster.certify(0, 60);
    second
}

async fn exchange_join_token_of_agent(cluster: &mut Cluster) {
    let client = cluster.client();
    let ca = cluster.file("ca/ca.pem");
    let env = [("REGENT_CA_FILE", ca.to_str().unwrap())];
    let create = ["token", "create", "--join", "agent:a*", "--expires-in", "1h"];
    let token = eventually("a join token", || async {
        let created = cluster.cli(&create, &env);
        created.status.success().then_some(created)
    })
    .await;
    cluster.write_secret("join", &text(&token.stdout));
    let join = |cluster: &Cluster, id: &AgentId, ca: &Path| {
        cluster.agent_command(id, "--join-token-file", "join", ca)
    };

    // The agent does not send its token to an untrusted server, and retries.
    let id = AgentId::new("a1").unwrap();
    let other_cluster = Cluster::new(1);
    let wrong = other_cluster.file("ca/ca.pem");
    cluster.spawn("agent", join(cluster, &id, &wrong));
    cluster
        .wait_for_log("agent", "is not signed by this cluster's CA")
        .await;
    cluster.end("agent");
    let own = cluster.agent_command(&id, "--token-file", "admin.token", &wrong);
    cluster.spawn("agent", own);
    cluster
        .wait_for_log("agent", "is not signed by this cluster's CA")
        .await;
    cluster.end("agent");
    let other = AgentId::new("b1").unwrap();
    let refused = run(&mut join(cluster, &other, &ca));
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let error = text(&refused.stderr);
    assert!(
        error.contains("the cluster rejected the join token of agent b1"),
        "{error}"
    );
    assert_eq!(join_tokens(&client).await, 1, "the token is unused");

    cluster.spawn("agent", join(cluster, &id, &ca));
    online(&client, &id).await;
    assert_eq!(join_tokens(&client).await, 0, "the token is used");
    let session = client.create_session(&new_session("sleep")).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;

    // Later starts use the same command and do not need the join token.
    cluster.end("agent");
    std::fs::remove_file(cluster.file("join")).unwrap();
    cluster.spawn("agent", join(cluster, &id, &ca));
    cluster.wait_for_log("agent", "connected").await;
    online(&client, &id).await;
    let next = client.create_session(&new_session("sleep")).await.unwrap();
    session_state(&client, &next.name, SessionState::Running).await;
}

async fn require_client_certificates(cluster: &mut Cluster) {
    cluster.stop(0);
    let flags = [
        &cluster.tls_flags(0)[..],
        &["--tls-require-client-cert".to_owned()],
    ]
    .concat();
    cluster.start_with(0, &flags);
    let out = write_client_certificate(cluster);
    let trust = Trust {
        identity: Some(ClientCertificate {
            cert: out.join("client.pem"),
            key: out.join("client.key"),
        }),
        ..cluster.trust()
    };
    let alice = Client::with_trust([cluster.url(0)], Some(cluster.token()), &trust).unwrap();
    eventually("a response to the client with a certificate", || async {
        alice.cluster().await.ok()?.leader
    })
    .await;

    let (ca, cert, key) = (
        cluster.file("ca/ca.pem"),
        out.join("client.pem"),
        out.join("client.key"),
    );
    let mut env = vec![
        ("REGENT_CA_FILE", ca.to_str().unwrap()),
        ("REGENT_CERT_FILE", cert.to_str().unwrap()),
        ("REGENT_KEY_FILE", key.to_str().unwrap()),
    ];
    let served = cluster.cli(&["cluster", "status"], &env);
    assert!(served.status.success(), "{served:?}");
    env.pop();
    let without_key = cluster.cli(&["cluster", "status"], &env);
    assert_eq!(without_key.status.code(), Some(2), "{without_key:?}");
    env.pop();
    let refused = cluster.cli(&["cluster", "status"], &env);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(
        text(&refused.stderr).contains("CertificateRequired"),
        "{refused:?}"
    );
}

#[test]
fn insecure_server_settings_are_rejected() {
    let cluster = Cluster::new(1);
    let error_with = |flags: &[&str]| {
        let refused = run(cluster.command_with(0, &[]).args(flags));
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        text(&refused.stderr)
    };
    for flag in ["--http", "--peer"] {
        let mut command = cluster.command_with(0, &[]);
        // An address reserved for documentation, which no machine has.
        let refused = run(replace(&mut command, flag, "192.0.2.1:7000"));
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        let error = text(&refused.stderr);
        assert!(
            error.contains(&format!("{flag} 192.0.2.1:7000 is not a loopback address")),
            "{error}"
        );
        assert!(error.contains("--plaintext"), "{error}");

        // With --plaintext the configuration is accepted, and listening on this address fails.
        let mut command = cluster.command_with(0, &["--plaintext".to_owned()]);
        let accepted = run(replace(&mut command, flag, "192.0.2.1:7000"));
        assert_eq!(accepted.status.code(), Some(1), "{accepted:?}");
        assert!(
            text(&accepted.stderr).contains("cannot listen on 192.0.2.1:7000"),
            "{accepted:?}"
        );
    }
    let cert = cluster.file("node-1/node.pem");
    let missing = error_with(&["--tls-cert", cert.to_str().unwrap()]);
    assert!(missing.contains("add --tls-key and --tls-ca"), "{missing}");
    let missing = error_with(&["--tls-require-client-cert"]);
    assert!(
        missing.contains("--tls-require-client-cert requires a certificate"),
        "{missing}"
    );
    let both = run(cluster.command(0).arg("--plaintext"));
    assert!(
        text(&both.stderr).contains("cannot be used with --tls-cert"),
        "{both:?}"
    );

    let key = cluster.file("node-1/node.key");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let readable = run(&mut cluster.command(0));
    assert_eq!(readable.status.code(), Some(2), "{readable:?}");
    assert!(text(&readable.stderr).contains("chmod 600"), "{readable:?}");

    restrict(&key);
    let data = cluster.file("data-1");
    std::fs::create_dir(&data).unwrap();
    std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o750)).unwrap();
    let accessible = run(&mut cluster.command(0));
    assert_eq!(accessible.status.code(), Some(2), "{accessible:?}");
    assert!(text(&accessible.stderr).contains("chmod 700"), "{accessible:?}");
}

/// Returns the folder with `client.pem` and `client.key`.
fn write_client_certificate(cluster: &Cluster) -> std::path::PathBuf {
    let ca_key = rcgen::KeyPair::from_pem(&cluster.read("ca/ca.key")).unwrap();
    let ca = rcgen::Issuer::from_ca_cert_pem(&cluster.read("ca/ca.pem"), ca_key).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let key = rcgen::KeyPair::generate().unwrap();
    cluster.write_secret("client.pem", &params.signed_by(&key, &ca).unwrap().pem());
    cluster.write_secret("client.key", &key.serialize_pem());
    cluster.file("")
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn recipe_for_another_ca_works() {
    regent_harness::require_programs(&["openssl"]);
    let mut cluster = Cluster::new(2);
    let page = include_str!("../../docs/reference/certificates.md");
    let (_, section) = page.split_once("\n## Certificates from files\n").unwrap();
    let section = section.split("\n#").next().unwrap();
    let recipe: Vec<_> = section.lines().filter(|line| line.starts_with("    ")).collect();
    let install = "mv ca.pem ca; for n in 1 2; do
        mv node-$n.pem node-$n/node.pem; mv node-$n.key node-$n/node.key; cp ca/ca.pem node-$n; done";
    let script = format!("{}\n{install}", recipe.join("\n").replace("10.0.0.", "127.0.0."));
    let made = run(Command::new("sh")
        .args(["-ec", &script])
        .current_dir(cluster.file("")));
    assert!(made.status.success(), "{made:?}");

    cluster.start_all();
    let client = Client::with_trust(
        [cluster.url(0)],
        Some(cluster.token().trim().to_owned()),
        &cluster.trust(),
    );
    wait_for_voters(&client.unwrap(), &[1, 2]).await;
}

/// Replaces the value of a flag in a command.
fn replace<'a>(command: &'a mut Command, flag: &str, value: &str) -> &'a mut Command {
    let mut args: Vec<_> = command.get_args().map(ToOwned::to_owned).collect();
    let at = args.iter().position(|arg| arg == flag).unwrap();
    args[at + 1] = value.into();
    *command = Command::new(regent());
    command.args(args)
}

pub(crate) async fn online(client: &Client, agent: &AgentId) {
    eventually("the agent", || async {
        let agent = client.agent(agent).await.ok()?;
        (agent.status == AgentStatus::Online).then_some(())
    })
    .await;
}

/// Returns the number of valid join tokens.
async fn join_tokens(client: &Client) -> usize {
    let tokens = client.all_tokens().await.unwrap();
    tokens.iter().filter(|token| token.join.is_some()).count()
}
