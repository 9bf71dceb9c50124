//! `deploy/kubernetes`: three nodes and an agent, applied to the test cluster with kustomize.
//!
//! Patches adapt the manifests to the test cluster. It has one machine, so the nodes may share it. Its volumes have
//! 1Gi. Its pods have no DNS, so each node gets a Service, and `hostAliases` map the node's name to the Service's
//! address.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use regent_client::{Client, Trust};
use regent_harness::docker::Engine;
use regent_harness::{eventually, lacks, session_state};
use regent_types::session::SessionState;
use regent_types::{AgentId, NodeId};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::deployment::{ADMIN_TOKEN, cluster_folder, deploy, page_template};
use crate::image;

const NODES: [&str; 3] = ["regent-0", "regent-1", "regent-2"];
/// Pod that `deploy/kubernetes-join` creates.
const JOINER: &str = "regent-4-0";

/// Namespace of the sessions.
const SESSIONS: &str = "regent-sessions";

/// The namespaces of `deploy/kubernetes`. They are deleted when the value is dropped.
struct Installation {
    kubeconfig: String,
}

impl Installation {
    fn run_kubectl(&self, args: &[&str], input: &str) -> std::process::Output {
        let mut child = Command::new("kubectl")
            .args(["--kubeconfig", &self.kubeconfig, "--namespace", "regent"])
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().expect("stdin is piped");
        stdin.write_all(input.as_bytes()).unwrap();
        drop(stdin);
        child.wait_with_output().unwrap()
    }

    fn kubectl(&self, args: &[&str]) -> String {
        self.kubectl_with_input(args, "")
    }

    fn kubectl_with_input(&self, args: &[&str], input: &str) -> String {
        let output = self.run_kubectl(args, input);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {args:?}: {error}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Applies the overlay that [`write_overlay`] created.
    fn apply(&self, folder: &Path, part: &str) {
        let overlay = folder.join(format!("{part}-overlay"));
        // The objects belong to two namespaces, so unset the default one.
        self.kubectl(&["apply", "-k", overlay.to_str().unwrap(), "--namespace="]);
    }

    fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl(&["get", what, "-o", "json"])).unwrap()
    }

    /// Creates a Service for each node. Returns `hostAliases` that map the nodes' names to the Services' addresses.
    fn create_host_aliases(&self) -> Value {
        let names = NODES.iter().chain([&JOINER]);
        let aliases = names.map(|name| {
            let service = json!({
                "apiVersion": "v1", "kind": "Service", "metadata": { "name": name },
                "spec": {
                    "selector": { "statefulset.kubernetes.io/pod-name": name }, "publishNotReadyAddresses": true,
                    "ports": [{ "name": "http", "port": 8000 }, { "name": "peer", "port": 7000 }]
                }
            });
            self.kubectl_with_input(&["apply", "-f", "-"], &service.to_string());
            let address = self.get(&format!("service/{name}"))["spec"]["clusterIP"].clone();
            json!({ "ip": address, "hostnames": [format!("{name}.regent")] })
        });
        json!(aliases.collect::<Vec<_>>())
    }

    /// Returns the address of the Service for clients.
    fn api_address(&self) -> String {
        let service = self.get("service/regent-api");
        service["spec"]["clusterIP"].as_str().unwrap().to_owned()
    }

    /// Creates or replaces the secrets from the manual with the files of a cluster folder.
    fn apply_secrets(&self, cluster: &Path) {
        let file = |name: &str| cluster.join(name).display().to_string();
        let from = |name: &str| format!("--from-file={}", file(name));
        let shared = ["cluster.secret", "admin.token", "ca/ca.pem"].map(from);
        let mut all = vec![
            [
                vec!["generic".to_owned(), "regent-cluster".to_owned()],
                shared.to_vec(),
            ]
            .concat(),
        ];
        for (name, node) in NODES.iter().zip(1..) {
            let file = |kind: &str| file(&format!("node-{node}/node.{kind}"));
            all.push(vec![
                "tls".to_owned(),
                (*name).to_owned(),
                format!("--cert={}", file("pem")),
                format!("--key={}", file("key")),
            ]);
        }
        for secret in all {
            let args: Vec<&str> = secret.iter().map(String::as_str).collect();
            let create = ["create", "secret"];
            let manifest = self.kubectl(&[&create, &args[..], &["--dry-run=client", "-o", "yaml"]].concat());
            self.kubectl_with_input(&["apply", "-f", "-"], &manifest);
        }
    }

    /// Waits until all three nodes are ready. Returns the uids of their pods, which show whether a pod was replaced.
    async fn wait_until_ready(&self) -> Vec<String> {
        eventually("three ready nodes", || async {
            let set = self.get("statefulset/regent");
            (set["status"]["readyReplicas"] == 3).then_some(())
        })
        .await;
        let id = |name: &str| {
            self.get(&format!("pod/{name}"))["metadata"]["uid"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        NODES.map(id).to_vec()
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for what in [
                &["get", "all"][..],
                &["describe", "pods"],
                &["logs", "regent-0"],
                &["logs", JOINER],
            ] {
                eprintln!("{}", String::from_utf8_lossy(&self.run_kubectl(what, "").stdout));
            }
        }
        self.run_kubectl(&["delete", "namespace", "regent", SESSIONS, "--wait=false"], "");
    }
}

/// Writes an overlay of `deploy/kubernetes` for the test cluster.
fn write_cluster_overlay(folder: &Path, aliases: &Value) {
    let argument =
        |text: &str| json!({ "op": "add", "path": "/spec/template/spec/containers/0/args/-", "value": text });
    let agent = json!([
        host_aliases_patch(aliases),
        argument("--kubernetes-home-size=1Gi"),
        // The test image sets no user.
        argument("--kubernetes-run-as-user=1000")
    ]);
    write_overlay(
        folder,
        "kubernetes",
        &[
            ("StatefulSet", "regent", node_patches(aliases)),
            ("Deployment", "regent-agent", agent),
        ],
    );
}

/// Returns the patches that adapt a node to the test cluster.
fn node_patches(aliases: &Value) -> Value {
    json!([
        host_aliases_patch(aliases),
        { "op": "remove", "path": "/spec/template/spec/affinity" },
        { "op": "replace", "path": "/spec/volumeClaimTemplates/0/spec/resources/requests/storage", "value": "1Gi" }
    ])
}

fn host_aliases_patch(aliases: &Value) -> Value {
    json!({ "op": "add", "path": "/spec/template/spec/hostAliases", "value": aliases })
}

/// Copies a folder of `deploy/`.
fn copy(folder: &Path, part: &str) {
    let copied = Command::new("cp")
        .arg("-r")
        .arg(deploy(part))
        .arg(folder)
        .status();
    assert!(copied.unwrap().success());
}

/// Writes a kustomize overlay of a folder in `deploy/`. Each patch applies to the object of the given kind and name.
fn write_overlay(folder: &Path, part: &str, patches: &[(&str, &str, Value)]) {
    copy(folder, part);
    let overlay = folder.join(format!("{part}-overlay"));
    std::fs::create_dir(&overlay).unwrap();
    let patches: Vec<Value> = patches
        .iter()
        .map(|(kind, name, patch)| {
            let path = format!("{name}.json");
            std::fs::write(overlay.join(&path), patch.to_string()).unwrap();
            json!({
                "target": { "group": "apps", "version": "v1", "kind": kind, "name": name, "namespace": "regent" },
                "path": path
            })
        })
        .collect();
    let kustomization = json!({
        "apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization",
        "resources": [format!("../{part}")], "patches": patches
    });
    std::fs::write(overlay.join("kustomization.yaml"), kustomization.to_string()).unwrap();
}

/// Builds the image with Docker and imports it into the node's containerd. Returns false if Docker is missing.
fn import_image() -> bool {
    // In a thread of its own, because the caller of an engine moves into its network namespace.
    let import = std::thread::spawn(|| {
        let engine = Engine::own("kubernetes_manifests")?;
        image::build(&engine.host);
        let folder = tempfile::tempdir().unwrap();
        let archive = folder.path().join("image.tar");
        engine.docker(&["save", "--output", archive.to_str().unwrap(), image::TAG]);
        let imported = Command::new("ctr")
            .arg("--address")
            .arg(std::env::var_os("REGENT_TEST_CONTAINERD").unwrap())
            .args(["--namespace", "k8s.io", "images", "import"])
            .arg(archive)
            .output()
            .unwrap();
        assert!(imported.status.success(), "{imported:?}");
        Some(())
    });
    import.join().unwrap().is_some()
}

#[tokio::test]
async fn kubernetes_manifests_run_a_cluster_and_replace_lost_nodes() {
    let kubeconfig = std::env::var("REGENT_TEST_KUBECONFIG").ok();
    if lacks("kubernetes", kubeconfig.is_some()) || !import_image() {
        return;
    }
    let installation = Installation {
        kubeconfig: kubeconfig.expect("`lacks` checked it"),
    };
    let folder = tempfile::tempdir().unwrap();
    installation.kubectl(&["create", "namespace", "regent"]);
    let mut aliases = installation.create_host_aliases();
    write_cluster_overlay(folder.path(), &aliases);
    installation.apply(folder.path(), "kubernetes");
    // The pods wait for their secrets. The test connects to the Service's address, because the host cannot resolve its
    // name.
    let hosts = format!("regent-api,regent-api.regent,{}", installation.api_address());
    let nodes: Vec<String> = NODES
        .iter()
        .zip(1..)
        .map(|(name, node)| format!("{node}={name}.regent,{hosts}"))
        .collect();
    let cluster = cluster_folder(folder.path(), &nodes);
    installation.apply_secrets(&cluster);
    let before = installation.wait_until_ready().await;
    let budget = installation.get("poddisruptionbudget/regent");
    assert_eq!(budget["spec"]["maxUnavailable"], 1);

    // The agent's pods wait for its token.
    let ca = cluster.join("ca/ca.pem");
    let trust = Trust {
        ca: Some(ca.clone()),
        ..Trust::default()
    };
    let client = |scheme: &str| {
        let url = format!("{scheme}://{}:8000", installation.api_address());
        Client::with_trust([url], Some(ADMIN_TOKEN.to_owned()), &trust).unwrap()
    };
    let error = client("http").cluster().await.unwrap_err().to_string();
    assert!(error.contains("requires TLS"), "{error}");
    let client = client("https");
    let id = AgentId::new("k8s").unwrap();
    let register = serde_json::from_value(json!({ "agentId": id, "platform": "kubernetes" })).unwrap();
    client.register_agent(&register).await.unwrap();
    let token = client.create_agent_token(&id).await.unwrap().token.unwrap();
    installation.kubectl_with_input(
        &[
            "create",
            "secret",
            "generic",
            "regent-agent",
            "--from-file=token=/dev/stdin",
            &format!("--from-file={}", ca.display()),
        ],
        &format!("{token}\n"),
    );
    eventually("three replicas of the agent, one of which leads", || async {
        let agent = client.agent(&id).await.ok()?;
        let leaders = agent.replicas.iter().filter(|replica| replica.leader).count();
        (agent.replicas.len() == 3 && leaders == 1).then_some(())
    })
    .await;
    client
        .create_template(&serde_json::from_str(&page_template("regent-test:1")).unwrap())
        .await
        .unwrap();
    let request = serde_json::from_value(json!({ "template": "page" })).unwrap();
    let session = client.create_session(&request).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;
    let mut page = client.connect_port(&session.name, 0).await.unwrap();
    page.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    page.read_to_string(&mut response).await.unwrap();
    assert!(response.contains(session.name.as_str()), "{response}");

    // Delete a node's pod without a graceful shutdown. The Service uses the other nodes, and the StatefulSet creates
    // the same node with the same data again.
    installation.kubectl(&["delete", "pod", "regent-1", "--grace-period=0", "--force"]);
    let second = eventually("a session created by the remaining nodes", || async {
        client.create_session(&request).await.ok()
    })
    .await;
    session_state(&client, &second.name, SessionState::Running).await;
    let after = eventually("a new pod of the node", || async {
        let pods = installation.wait_until_ready().await;
        (pods[1] != before[1]).then_some(pods)
    })
    .await;
    assert_eq!(
        (&after[0], &after[2]),
        (&before[0], &before[2]),
        "a pod of another node was replaced"
    );

    // Replace the certificates. The nodes load them without a restart. The kubelet updates mounted secrets about once a
    // minute, and immediately if the pod changes, which the annotation causes.
    cluster_folder(folder.path(), &nodes);
    installation.apply_secrets(&cluster);
    for node in NODES {
        installation.kubectl(&["annotate", "pod", node, "regent.dev/certificates=new"]);
        eventually("new certificates", || async {
            let logs = installation.kubectl(&["logs", node]);
            logs.contains("loaded new certificates").then_some(())
        })
        .await;
    }
    assert_eq!(installation.wait_until_ready().await, after);
    client.cluster().await.unwrap();

    // Lose a node's claim and replace the node by a new one.
    installation.kubectl(&["scale", "statefulset/regent", "--replicas=2"]);
    installation.kubectl(&["delete", "pvc/data-regent-2"]);
    cluster_folder(folder.path(), &[format!("4={JOINER}.regent,{hosts}")]);
    let file = |kind: &str| cluster.join(format!("node-4/node.{kind}")).display().to_string();
    let (cert, key) = (
        format!("--cert={}", file("pem")),
        format!("--key={}", file("key")),
    );
    installation.kubectl(&["create", "secret", "tls", "regent-4", &cert, &key]);
    let request = serde_json::from_value(json!({ "join": "node", "expiresIn": "10m" })).unwrap();
    let token = client.create_token(&request).await.unwrap().token.unwrap();
    let secret = [
        "create",
        "secret",
        "generic",
        "regent-4-join",
        "--from-file=join=/dev/stdin",
    ];
    installation.kubectl_with_input(&secret, &token);
    let names = aliases.as_array_mut().expect("aliases are an array");
    names.push(json!({ "ip": installation.api_address(), "hostnames": ["regent-api.regent"] }));
    write_overlay(
        folder.path(),
        "kubernetes-join",
        &[("StatefulSet", "regent-4", node_patches(&aliases))],
    );
    installation.apply(folder.path(), "kubernetes-join");
    eventually("the new node to become a voter", || async {
        let cluster = client.cluster().await.ok()?;
        let mut members = cluster.members.iter();
        members
            .any(|member| member.id == NodeId(4) && member.voter)
            .then_some(())
    })
    .await;
    client.remove_member(NodeId(3)).await.unwrap();

    for session in [&session.name, &second.name] {
        client.stop_session(session).await.unwrap();
        eventually("the Deployment to be deleted", || async {
            let label = format!("regent.dev/session={session}");
            installation
                .kubectl(&[
                    "get",
                    "deployments",
                    "--namespace",
                    SESSIONS,
                    "-l",
                    &label,
                    "-o",
                    "name",
                ])
                .is_empty()
                .then_some(())
        })
        .await;
    }
}
