//! A cluster with certificates from files for one test: a folder with the CA and one for each node, a command for each node, and
//! nodes that join.

use std::collections::BTreeMap;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rand::RngExt as _;
use regent_client::{Client, Trust};
use regent_tls::{Authority, CA_DAYS};
use regent_types::keys::CertificateWithKey;
use regent_types::{AgentId, NodeId};
use rustix::process::Signal;

use crate::{eventually, lifeline, regent, regent_command, restrict, send, timeouts};

/// Range of ports, the same as in `regent dev`.
const PORTS: std::ops::Range<u16> = 10_000..32_768;
const CERTIFICATE_DAYS: u32 = 365;

/// Nodes with certificates, in a folder of their own.
pub struct Cluster {
    folder: tempfile::TempDir,
    pub nodes: Vec<Node>,
    /// Number of founding nodes. The others join.
    founders: usize,
    children: BTreeMap<String, Child>,
}

pub struct Node {
    pub http: u16,
    pub peer: u16,
    _held: [UdpSocket; 2],
}

impl Cluster {
    pub fn new(nodes: usize) -> Self {
        // For requests that a test sends without the client.
        regent_tls::install_provider();
        let cluster = Self {
            folder: tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap(),
            nodes: (0..nodes).map(|_| Node::with_free_ports()).collect(),
            founders: nodes,
            children: BTreeMap::new(),
        };
        let ca = Authority::create(CA_DAYS).unwrap();
        std::fs::create_dir(cluster.file("ca")).unwrap();
        std::fs::write(cluster.file("ca/ca.pem"), ca.certificate).unwrap();
        cluster.write_secret("ca/ca.key", &ca.key);
        for secret in ["cluster.secret", "admin.token"] {
            cluster.write_secret(secret, &format!("regent_{:032x}", rand::random::<u128>()));
        }
        for node in 0..nodes {
            cluster.certify(node, CERTIFICATE_DAYS);
        }
        cluster
    }

    /// Adds a node that joins, with a certificate of the same CA.
    pub fn add(&mut self) -> usize {
        self.nodes.push(Node::with_free_ports());
        let node = self.nodes.len() - 1;
        self.certify(node, CERTIFICATE_DAYS);
        node
    }

    /// Writes or renews the certificate of a node.
    pub fn certify(&self, node: usize, days: u32) {
        let ca = CertificateWithKey {
            certificate: self.read("ca/ca.pem"),
            key: self.read("ca/ca.key"),
        };
        let id = NodeId(node as u64 + 1);
        let issued = Authority::open(&ca).unwrap().issue_node(id, &[], days).unwrap();
        std::fs::create_dir_all(self.file(&format!("node-{id}"))).unwrap();
        self.write_secret(&format!("node-{id}/node.key"), &issued.key);
        std::fs::write(self.file(&format!("node-{id}/node.pem")), issued.certificate).unwrap();
        std::fs::write(self.file(&format!("node-{id}/ca.pem")), ca.certificate).unwrap();
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    pub fn token(&self) -> String {
        self.read("admin.token")
    }

    pub fn url(&self, node: usize) -> String {
        format!("https://127.0.0.1:{}", self.nodes[node].http)
    }

    pub fn urls(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|node| self.url(node)).collect()
    }

    pub fn trust(&self) -> Trust {
        Trust {
            ca: Some(self.file("ca/ca.pem")),
            identity: None,
        }
    }

    pub fn client(&self) -> Client {
        Client::with_trust(self.urls(), Some(self.token()), &self.trust()).unwrap()
    }

    pub fn tls_flags(&self, node: usize) -> Vec<String> {
        let file = |name| {
            self.file(&format!("node-{}/{name}", node + 1))
                .display()
                .to_string()
        };
        [
            ("--tls-cert", file("node.pem")),
            ("--tls-key", file("node.key")),
            ("--tls-ca", file("ca.pem")),
        ]
        .into_iter()
        .flat_map(|(flag, file)| [flag.to_owned(), file])
        .collect()
    }

    /// Returns the command that starts a node, now and after it has joined.
    pub fn command(&self, node: usize) -> Command {
        self.command_with(node, &self.tls_flags(node))
    }

    pub fn command_with(&self, node: usize, tls: &[String]) -> Command {
        let mut command = Command::new(regent());
        command
            .args(["server", "--node-id", &(node + 1).to_string()])
            .args(["--http", &format!("127.0.0.1:{}", self.nodes[node].http)])
            .args(["--peer", &format!("127.0.0.1:{}", self.nodes[node].peer)])
            .args(["--lifeline", &lifeline(), "--data"])
            .arg(self.file(&format!("data-{}", node + 1)))
            .args(timeouts::LONG_ELECTION)
            .args(tls)
            .stdin(Stdio::null());
        if node < self.founders {
            let founders = self.nodes.iter().zip(1..=self.founders);
            let members: Vec<String> = founders
                .map(|(node, id)| format!("{id}=127.0.0.1:{}", node.peer))
                .collect();
            command
                .args(["--members", &members.join(",")])
                .arg("--cluster-secret-file")
                .arg(self.file("cluster.secret"))
                .arg("--bootstrap-token-file")
                .arg(self.file("admin.token"));
        } else {
            command
                .args(["--join", &self.urls()[..self.founders].join(",")])
                .arg("--join-token-file")
                .arg(self.file("join"));
        }
        command
    }

    pub fn start_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.start(node);
        }
    }

    pub fn start(&mut self, node: usize) {
        self.start_with(node, &self.tls_flags(node));
    }

    pub fn start_with(&mut self, node: usize, tls: &[String]) {
        let command = self.command_with(node, tls);
        self.spawn(&format!("node-{}", node + 1), command);
    }

    pub fn spawn(&mut self, name: &str, mut command: Command) {
        let log = std::fs::File::create(self.file(&format!("{name}.log"))).unwrap();
        let child = command
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.children.insert(name.to_owned(), child);
    }

    pub fn stop(&mut self, node: usize) {
        self.end(&format!("node-{}", node + 1));
    }

    pub fn end(&mut self, name: &str) {
        let mut child = self.children.remove(name).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn pid(&self, node: usize) -> u32 {
        self.children[&format!("node-{}", node + 1)].id()
    }

    pub fn reload_certificates(&self, node: usize) {
        send(self.pid(node), Signal::HUP);
    }

    /// Replaces certificate, key and CA of a node. Returns a folder with the old files.
    pub fn replace_node_files(&self, node: usize, from: &Path) -> tempfile::TempDir {
        let (kept, its) = (
            tempfile::tempdir().unwrap(),
            self.file(&format!("node-{}", node + 1)),
        );
        for name in ["node.pem", "node.key", "ca.pem"] {
            std::fs::copy(its.join(name), kept.path().join(name)).unwrap();
            std::fs::copy(from.join(name), its.join(name)).unwrap();
        }
        kept
    }

    pub async fn ready(&self, node: usize) {
        let client = Client::with_trust([self.url(node)], Some(self.token()), &self.trust()).unwrap();
        eventually("a node that serves", || async { client.readyz().await.ok() }).await;
    }

    pub async fn wait_for_node_log(&self, node: usize, words: &str) {
        self.wait_for_log(&format!("node-{}", node + 1), words).await;
    }

    pub async fn wait_for_log(&self, name: &str, words: &str) {
        let log = format!("{name}.log");
        eventually(&format!("{words:?} in {log}"), || async {
            self.read(&log).contains(words).then_some(())
        })
        .await;
    }

    /// Returns the expiry of a node's certificate from its metrics.
    pub async fn certificate_expiry(&self, node: usize) -> u64 {
        let expiry = self
            .metric(node, "regent_certificate_expiry_timestamp_seconds")
            .await;
        expiry.expect("nodes with TLS have this metric").parse().unwrap()
    }

    /// Returns the value of a metric without labels.
    pub async fn metric(&self, node: usize, name: &str) -> Option<String> {
        let http = crate::http_builder()
            .tls_backend_preconfigured(regent_client::ClientConfig::clone(
                &self.trust().client_config().unwrap(),
            ))
            .build()
            .unwrap();
        let metrics = http
            .get(format!("{}/metrics", self.url(node)))
            .send()
            .await
            .unwrap();
        let metrics = metrics.text().await.unwrap();
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map(str::to_owned)
    }

    pub async fn start_agent(&mut self, client: &Client) -> AgentId {
        let id = AgentId::new("far").unwrap();
        register(client, &id).await;
        let token = client.create_agent_token(&id).await.unwrap().token.unwrap();
        self.write_secret("agent.token", &token);
        let command = self.agent_command(&id, "--token-file", "agent.token", &self.file("node-1/ca.pem"));
        self.spawn("agent", command);
        id
    }

    /// Returns the command of an agent with this token file and CA.
    pub fn agent_command(&self, id: &AgentId, flag: &str, token: &str, ca: &Path) -> Command {
        let mut command = Command::new(regent());
        command
            .args(["agent", "run", "--agent-id", id.as_str(), "--runtime", "process"])
            .args(["--isolation", "none"])
            .args([
                "--servers",
                &self.urls().join(","),
                "--lifeline",
                &lifeline(),
                flag,
            ])
            .arg(self.file(token))
            .arg("--ca-file")
            .arg(ca)
            .arg("--data")
            .arg(self.file("agent"))
            .stdin(Stdio::null());
        command
    }

    pub fn write_secret(&self, name: &str, text: &str) {
        std::fs::write(self.file(name), text).unwrap();
        restrict(&self.file(name));
    }

    /// Runs a client command. It finds the CA only by `env`.
    pub fn cli(&self, args: &[&str], env: &[(&str, &str)]) -> Output {
        run(regent_command()
            .args(args)
            .env("REGENT_URL", self.urls().join(","))
            .env("REGENT_TOKEN", self.token())
            .envs(env.iter().copied()))
    }
}

impl Node {
    /// Reserves two free ports.
    pub fn with_free_ports() -> Self {
        let ((http, one), (peer, two)) = (port(), port());
        Self {
            http,
            peer,
            _held: [one, two],
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (name, child) in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
            if std::thread::panicking() {
                let log = std::fs::read_to_string(self.folder.path().join(format!("{name}.log")));
                eprintln!("--- {name}\n{}", log.unwrap_or_default());
            }
        }
    }
}

pub fn run(command: &mut Command) -> Output {
    command.stdin(Stdio::null()).output().unwrap()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns a free port. Neither `regent dev` nor another test chooses it while the socket is open.
fn port() -> (u16, UdpSocket) {
    let mut rng = rand::rng();
    std::iter::repeat_with(|| rng.random_range(PORTS))
        .take(1_000)
        .find_map(|port| {
            let held = UdpSocket::bind(("127.0.0.1", port)).ok()?;
            TcpListener::bind(("127.0.0.1", port)).ok()?;
            Some((port, held))
        })
        .expect("a free port on loopback")
}

pub async fn register(client: &Client, id: &AgentId) {
    let agent = serde_json::json!({ "agentId": id, "platform": "process" });
    client
        .register_agent(&serde_json::from_value(agent).unwrap())
        .await
        .unwrap();
}
