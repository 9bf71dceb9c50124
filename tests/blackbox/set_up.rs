//! Runs `regent init`, `join` and `leave` with `--dir`, which needs neither root nor systemd.

mod enrolment;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_client::{Client, Proxies, Trust};
use regent_harness::tls::{Cluster, Node, run, text};
use regent_harness::{eventually, eventually_matches, lifeline, regent_command, timeouts, until};
use regent_tls::{Authority, CA_DAYS, Credentials, HttpClientAuth, OwnIssuer};
use regent_types::keys::Keyring;
use regent_types::machine::{JoinMachine, JoiningNode};
use regent_types::{Code, NodeId};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Regression: the copy kept the id of its original's store, and so got no saves.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn cloned_machine_joins_with_a_new_store() {
    let mut machines = Machines::init().await;
    let original = machines.store_id(0).await;
    let is_recorded = || {
        let status: Value = serde_json::from_str(&machines.as_root(0, "cluster status -o json")).unwrap();
        !status["homeStores"][0].is_null()
    };
    until("the record of the store", || is_recorded().then_some(())).await;
    // `cp` fails if a running node renames a file meanwhile.
    machines.cluster.end("m0");
    let mut copy = Command::new("cp");
    stdout_of(&run(copy
        .args(["-a", "m0", "m1"])
        .current_dir(machines.cluster.file(""))));
    machines.start(0);
    machines.wait_for_voters(0, &["m0"]).await;
    stdout_of(&run(&mut machines.command("leave --force --dir m1")));

    let token = machines.as_root(0, "cluster add");
    stdout_of(&machines.join(1, &token));
    machines.start(1);
    assert_ne!(machines.store_id(1).await, original);
    assert_eq!(machines.store_id(0).await, original);
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_joins_survives_a_rotation_and_leaves() {
    let mut machines = Machines::init().await;
    let first_ca = machines.cluster.read("m0/ca.pem");
    let repeated = stdout_of(&run(&mut machines.set_up(0, "init")));
    assert!(repeated.ends_with("Nothing was changed."), "{repeated}");
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/templates")).unwrap() {
        if let Some(name) = entry.unwrap().file_name().to_str().unwrap().strip_suffix(".yaml") {
            machines.as_root(0, &format!("template get {name}"));
        }
    }

    let token = machines.as_root(0, "cluster add");
    stdout_of(&machines.join(1, &token));
    machines.start(1);
    machines.wait_for_voters(1, &["m0", "m1"]).await;
    assert_fails(&machines.join(2, &token), "was used or has expired");
    assert_eq!(stdout_of(&machines.join(1, &token)), repeated);

    machines.as_root(0, "cluster rotate-keys");
    machines.cluster.end("m1");
    machines.start(1);
    machines.wait_for_voters(1, &["m0", "m1"]).await;
    let old_client = Client::with_tls(
        [machines.cluster.url(1)],
        None,
        Trust::from_pem(&first_ca).unwrap(),
        Proxies::none(),
    );
    let ca = old_client.unwrap().ca().await.unwrap().unwrap();
    assert_eq!(ca.former[0].certificate, first_ca);

    stdout_of(&run(&mut machines.command("leave --dir m1")));
    machines.wait_for_voters(0, &["m0"]).await;
    assert!(!machines.cluster.file("m1/node.toml").exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn cluster_returns_after_all_machines_have_moved() {
    let mut machines = Machines::init().await;
    for machine in [1, 2] {
        stdout_of(&machines.join(machine, &machines.as_root(0, "cluster add")));
        machines.start(machine);
    }
    let all = ["m0", "m1", "m2"];
    machines.wait_for_voters(0, &all).await;
    for name in all {
        machines.cluster.end(name);
    }

    machines.cluster.nodes = (0..3).map(|_| Node::with_free_ports()).collect();
    // Regression: a clone completed the quorum of a node that was cut off from the original.
    assert_fails(&run(&mut machines.set_up(0, "init")), "add --not-a-copy");
    stdout_of(&run(&mut machines.set_up(0, "init --not-a-copy")));
    machines.start(0);
    let contact = format!("join --not-a-copy 127.0.0.1:{}", machines.cluster.nodes[0].http);
    // Each learns only the address of the first machine.
    for machine in [1, 2] {
        until("the first machine", || {
            run(&mut machines.set_up(machine, &contact))
                .status
                .success()
                .then_some(())
        })
        .await;
    }
    machines.start(1);
    machines.start(2);
    for machine in 0..3 {
        machines.wait_for_voters(machine, &all).await;
    }
    machines.as_root(2, "template get shell");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_valid_token_for_a_node_gets_the_keys() {
    let machines = Machines::init().await;
    // The agent asks for the name of a machine with a node.
    let agent = JoinMachine {
        name: Some("m0".parse().unwrap()),
        node: None,
        agent_token: Some("a".repeat(32)),
        replaces: None,
    };

    let token = machines.as_root(0, "cluster add --expires-in 1s");
    assert_fails(&machines.join(1, &token[..token.len() - 4]), "is incomplete");
    let client = machines.client_with_secret_of(&token);
    eventually("the expiry of the token", async || {
        (client.check_machine(&agent).await.err()?.code() == Some(Code::Unauthenticated)).then_some(())
    })
    .await;
    assert_fails(&machines.join(1, &token), "was used or has expired");
    assert_eq!(fs::read_dir(machines.cluster.file("m1")).unwrap().count(), 0);

    let client = machines.client_with_secret_of(&machines.as_root(0, "cluster add --agent"));
    let mut with_node = agent.clone();
    with_node.node = Some(JoiningNode {
        id: None,
        incarnation: "1".repeat(32),
        peer: format!("127.0.0.1:{}", machines.cluster.nodes[1].peer),
        http: machines.cluster.url(1),
    });
    let refused = client.join_machine(&with_node).await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Some(Code::Forbidden));

    let joined = client.join_machine(&agent).await.unwrap();
    assert_eq!(joined.name.unwrap().as_str(), "m0-2");
    assert!(joined.node.is_none());
    let refused = client.join_machine(&with_node).await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Some(Code::Unauthenticated));
}

#[tokio::test(flavor = "multi_thread")]
async fn impostor_at_the_address_gets_no_secret() {
    let mut machines = Machines::init().await;
    let token = machines.as_root(0, "cluster add");
    machines.cluster.end("m0");
    let listener = Arc::new(
        TcpListener::bind(("127.0.0.1", machines.cluster.nodes[0].http))
            .await
            .unwrap(),
    );
    let keyring = Arc::new(Keyring::new(Authority::create(CA_DAYS).unwrap()));

    for (claimed_ca, message) in [
        (keyring.ca.certificate.clone(), "has another CA than the token"),
        (machines.cluster.read("m0/ca.pem"), "sent no secret, because"),
    ] {
        let received = Arc::new(Mutex::new(String::new()));
        let impostor = tokio::spawn(impersonate(
            listener.clone(),
            keyring.clone(),
            claimed_ca,
            received.clone(),
        ));
        assert_fails(&machines.join(1, &token), message);
        impostor.abort();
        assert!(impostor.await.unwrap_err().is_cancelled());

        let received = received.lock();
        assert!(received.contains("GET /api/v1/cluster/ca"), "{received}");
        assert!(!received.contains(&secret_of(&token)), "{received}");
    }
}

/// Answers each request with `claimed_ca`, under a certificate from `keyring`. Records the heads of the requests.
async fn impersonate(
    listener: Arc<TcpListener>,
    keyring: Arc<Keyring>,
    claimed_ca: String,
    received: Arc<Mutex<String>>,
) {
    let issuer = OwnIssuer {
        keyring,
        file: "impostor".into(),
        hosts: Vec::new(),
    };
    let credentials = Credentials::issue(issuer, NodeId(1)).unwrap();
    let acceptor = TlsAcceptor::from(credentials.http(HttpClientAuth::Disabled));
    let body = json!({ "certificate": claimed_ca, "former": [], "isRotating": false }).to_string();
    let response = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nx-regent-index: 1\r\nconnection: close\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    while let Ok((socket, _)) = listener.accept().await {
        let Ok(mut stream) = acceptor.accept(socket).await else {
            continue;
        };
        let mut lines = BufReader::new(&mut stream).lines();
        while let Ok(Some(line)) = lines.next_line().await
            && !line.is_empty()
        {
            received.lock().push_str(&line);
        }
        // The client may have closed the connection.
        let _ = stream.write_all(response.as_bytes()).await;
        let _ = stream.shutdown().await;
    }
}

/// The machines `m0` to `m2`, each in a folder with its name.
struct Machines {
    /// Provides the folder and the ports, and ends the processes. Its certificates are unused.
    cluster: Cluster,
}

impl Machines {
    /// Creates a cluster on `m0`, and waits until its node has completed the first start.
    async fn init() -> Self {
        let mut machines = Self {
            cluster: Cluster::new(3),
        };
        stdout_of(&run(&mut machines.set_up(0, "init")));
        machines.start(0);
        let pending = machines.cluster.file("m0/node/first-machine.json");
        until("the first start", || (!pending.exists()).then_some(())).await;
        machines
    }

    fn command(&self, line: &str) -> Command {
        let mut command = regent_command();
        command.args(line.split(' ')).current_dir(self.cluster.file(""));
        command
    }

    fn set_up(&self, machine: usize, verb: &str) -> Command {
        let ports = &self.cluster.nodes[machine];
        self.command(&format!(
            "{verb} --dir m{machine} --name m{machine} --no-agent --address 127.0.0.1 --http-port {} --peer-port {}",
            ports.http, ports.peer
        ))
    }

    fn join(&self, machine: usize, token: &str) -> Output {
        self.cluster.write_secret("token", token);
        let input = File::open(self.cluster.file("token")).unwrap();
        self.set_up(machine, "join -").stdin(input).output().unwrap()
    }

    fn start(&mut self, machine: usize) {
        let mut command = self.command(&format!(
            "server --config m{machine}/node.toml --lifeline {}",
            lifeline()
        ));
        command.args(timeouts::LONG_ELECTION);
        self.cluster.spawn(&format!("m{machine}"), command);
    }

    /// Runs a client command with the login in the data folder of a node.
    fn try_as_root(&self, machine: usize, line: &str) -> Output {
        run(self
            .command(line)
            .env("REGENT_CONFIG", format!("m{machine}/node.toml")))
    }

    fn as_root(&self, machine: usize, line: &str) -> String {
        stdout_of(&self.try_as_root(machine, line))
    }

    /// Waits until the members are these machines, and all of them are reachable and vote.
    async fn wait_for_voters(&self, observer: usize, names: &[&str]) {
        let read = async || self.try_as_root(observer, "cluster status -o json");
        eventually_matches("the voters", read, |output| {
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let members = status["members"].as_array().into_iter().flatten();
            let found = members.map(|member| json!([member["name"], member["voter"], member["reachable"]]));
            found.eq(names.iter().map(|name| json!([name, true, true])))
        })
        .await;
    }

    async fn store_id(&self, machine: usize) -> String {
        let file = self.cluster.file(&format!("m{machine}/homes/regent-store-id"));
        until("the id of the store", || fs::read_to_string(&file).ok()).await
    }

    fn client_with_secret_of(&self, token: &str) -> Client {
        let tls = Trust::from_pem(&self.cluster.read("m0/ca.pem")).unwrap();
        Client::with_tls(
            [self.cluster.url(0)],
            Some(secret_of(token)),
            tls,
            Proxies::none(),
        )
        .unwrap()
    }
}

fn secret_of(token: &str) -> String {
    regent_tls::JoinToken::decode(token).unwrap().secret
}

/// Returns the output of a command that must succeed.
#[track_caller]
fn stdout_of(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).trim().to_owned()
}

#[track_caller]
fn assert_fails(output: &Output, message: &str) {
    assert!(
        !output.status.success() && text(&output.stderr).contains(message),
        "{output:?}"
    );
}
