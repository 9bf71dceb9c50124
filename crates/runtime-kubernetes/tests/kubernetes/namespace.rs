//! A temporary namespace for one test. The agent there has only the permissions of `deploy/kubernetes/agent.yaml`; the
//! test itself acts as an administrator.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, PersistentVolumeClaim, Pod, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, Resource, ResourceExt};
use regent_harness::eventually;
use regent_runtime::exec::StartedProgram;
use regent_runtime::{
    ContainerSpec, Observed, PortSpec, Runtime as _, RuntimeError, RuntimeEvent, StartSpec,
};
use regent_runtime_kubernetes::{KubernetesOptions, KubernetesRuntime};
use regent_types::stream::ExecRequest;
use regent_types::template::ManifestPort;
use regent_types::{AgentId, ClusterId, FencingToken, SessionName, StartId, TemplateName, UserName};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Timeout of events. Only a failing test reaches it.
pub(crate) const EVENT_TIMEOUT: Duration = Duration::from_mins(2);
/// Image with busybox that the test cluster provides.
const IMAGE: &str = "regent-test:1";
/// Shell script that runs until SIGTERM.
pub(crate) const SLEEP: &str = r#"trap "exit 0" TERM; while :; do sleep 1 & wait $!; done"#;
/// Shell script that serves the ports 8080 and 8081 as `conformance::Target::server` describes.
pub(crate) const SERVE_PORTS: &str = "trap 'exit 0' TERM; nc -ll -p 8080 -e sh -c 'echo 8081; exec cat' & \
     nc -ll -p 8081 -e sh -c 'echo 8080; exec cat' & wait";

pub(crate) const AGENT: &str = include_str!("../../../../deploy/kubernetes/agent.yaml");
const ACCOUNT: &str = "regent-agent";

/// Grace period of a stop.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

static NAMESPACES: AtomicU32 = AtomicU32::new(0);

/// A namespace that is deleted when the value is dropped.
pub(crate) struct TestNamespace {
    pub(crate) admin: Client,
    pub(crate) name: String,
    kubeconfig: tempfile::NamedTempFile,
}

impl TestNamespace {
    /// Creates a namespace with the deployed Role. `purpose` becomes part of its name.
    pub(crate) async fn new(purpose: &str) -> Self {
        let path = PathBuf::from(
            std::env::var_os("REGENT_TEST_KUBECONFIG")
                .expect("this test needs tests/suites/run.sh kubernetes"),
        );
        let admin = client(&path).await;
        let number = NAMESPACES.fetch_add(1, Ordering::Relaxed);
        let name = format!("regent-test-{purpose}-{}-{number}", std::process::id());
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.clone());
        let standard = (
            "pod-security.kubernetes.io/enforce".to_owned(),
            "restricted".to_owned(),
        );
        namespace.labels_mut().extend([standard]);
        Api::all(admin.clone())
            .create(&PostParams::default(), &namespace)
            .await
            .unwrap();
        let mut namespace = Self {
            admin,
            name,
            kubeconfig: tempfile::NamedTempFile::new().unwrap(),
        };
        namespace.apply_deployed_role().await;
        namespace.write_agent_kubeconfig(&path).await;
        namespace
    }

    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.admin.clone(), &self.name)
    }

    /// Returns a client with the agent's permissions.
    pub(crate) async fn agent(&self) -> Client {
        client(self.kubeconfig.path()).await
    }

    pub(crate) fn options(&self) -> KubernetesOptions {
        KubernetesOptions {
            kubeconfig: Some(self.kubeconfig.path().to_owned()),
            namespace: Some(self.name.clone()),
            home_size: "100Mi".to_owned(),
            pod_template: yaml("spec: {securityContext: {runAsUser: 1000}}"),
            permissions: ["field=spec.node*", "field=spec.tolerations", "config-map=absent"]
                .map(|text| text.parse().unwrap())
                .into(),
            // Most tests call an action only once.
            wait: regent_runtime::WaitTimes::always(EVENT_TIMEOUT),
            ..KubernetesOptions::new(agent_id(), self.kubeconfig.path().with_extension("data"))
        }
    }

    /// Returns the runtime of a newly started agent.
    pub(crate) async fn open(&self) -> KubernetesRuntime {
        self.open_with(self.options()).await
    }

    pub(crate) async fn open_with(&self, options: KubernetesOptions) -> KubernetesRuntime {
        let runtime = KubernetesRuntime::connect(options).await.unwrap();
        runtime.set_cluster(&ClusterId::new("Cluster.1").unwrap());
        runtime
    }

    /// Returns a runtime whose actions return `Waiting` at the first opportunity.
    pub(crate) async fn open_impatient(&self) -> KubernetesRuntime {
        self.open_with(KubernetesOptions {
            wait: regent_runtime::WaitTimes::always(Duration::ZERO),
            ..self.options()
        })
        .await
    }

    /// Runs a shell script in which `kubectl` acts on this namespace as an administrator. Returns its output.
    pub(crate) fn administer(&self, script: &str) -> String {
        let script = format!(
            r#"kubectl() {{ command kubectl --kubeconfig "$REGENT_TEST_KUBECONFIG" -n {} "$@"; }}; {script}"#,
            self.name
        );
        let output = std::process::Command::new("sh")
            .args(["-ec", &script])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Lists the objects of a session that still exist.
    pub(crate) async fn leftovers(&self, session: &SessionName) -> Vec<String> {
        let mut left = Vec::new();
        left.extend(labelled::<ConfigMap>(self, session).await);
        left.extend(labelled::<Pod>(self, session).await);
        left.extend(labelled::<Service>(self, session).await);
        left.extend(labelled::<PersistentVolumeClaim>(self, session).await);
        left.extend(labelled::<NetworkPolicy>(self, session).await);
        left
    }

    /// Returns the phases of all sessions, sorted by their names.
    pub(crate) fn phases(&self) -> String {
        self.administer(
            r"kubectl get configmaps -l regent.dev/session -o 'jsonpath={..annotations.regent\.dev/phase}'",
        )
    }

    /// Returns the only object of a kind.
    pub(crate) async fn only<K>(&self) -> K
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let mut all = self.all::<K>().await;
        assert_eq!(all.len(), 1, "{all:?}");
        all.remove(0)
    }

    /// Lists the objects of a kind that Regent created.
    pub(crate) async fn all<K>(&self) -> Vec<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let created = ListParams::default().labels("app.kubernetes.io/managed-by=regent");
        self.api::<K>().list(&created).await.unwrap().items
    }

    /// Creates the service account, Role and binding from the deployed manifest in this namespace.
    async fn apply_deployed_role(&mut self) {
        for document in AGENT.split("\n---\n") {
            let mut object: Value = serde_saphyr::from_str(document).unwrap();
            object["metadata"]["namespace"] = self.name.as_str().into();
            for subject in object["subjects"].as_array_mut().into_iter().flatten() {
                subject["namespace"] = self.name.as_str().into();
            }
            match object["kind"].as_str().unwrap() {
                "ServiceAccount" => self.create::<ServiceAccount>(object).await,
                "Role" => self.create::<Role>(object).await,
                "RoleBinding" => self.create::<RoleBinding>(object).await,
                // The test already has a namespace. `isolation` checks the policies.
                "Namespace" | "NetworkPolicy" => {}
                "Deployment" => drop(serde_json::from_value::<Deployment>(object).unwrap()),
                other => panic!("add the kind {other} from the manifest to this test"),
            }
        }
        // Kubernetes rejects pods until this account exists.
        eventually("the default service account", async || {
            let accounts = self.api::<ServiceAccount>();
            accounts.get_opt("default").await.unwrap()
        })
        .await;
    }

    async fn create<K>(&self, object: Value)
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned
            + serde::Serialize,
    {
        let object: K = serde_json::from_value(object).unwrap();
        self.api().create(&PostParams::default(), &object).await.unwrap();
    }

    /// Copies the administrator's kubeconfig, with the token of the agent's service account.
    async fn write_agent_kubeconfig(&mut self, admin: &std::path::Path) {
        let request = TokenRequest {
            spec: TokenRequestSpec {
                expiration_seconds: Some(3600),
                ..TokenRequestSpec::default()
            },
            ..TokenRequest::default()
        };
        let accounts = self.api::<ServiceAccount>();
        let params = PostParams::default();
        let answer = accounts.create_token_request(ACCOUNT, &params, &request).await;
        let token = answer.unwrap().status.unwrap().token;
        let mut config: Value = serde_saphyr::from_str(&std::fs::read_to_string(admin).unwrap()).unwrap();
        config["users"][0]["user"] = serde_json::json!({ "token": token });
        // A kubeconfig is YAML, and JSON is valid YAML.
        std::fs::write(self.kubeconfig.path(), config.to_string()).unwrap();
    }
}

impl Drop for TestNamespace {
    /// Uses a separate tokio runtime, because that of the test may be shutting down.
    fn drop(&mut self) {
        let (path, name) = (
            std::env::var_os("REGENT_TEST_KUBECONFIG").unwrap(),
            self.name.clone(),
        );
        let removal = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let namespaces = Api::<Namespace>::all(client(&PathBuf::from(path)).await);
                drop(namespaces.delete(&name, &DeleteParams::background()).await);
            });
        });
        drop(removal.join());
    }
}

async fn client(kubeconfig: &std::path::Path) -> Client {
    let kubeconfig = Kubeconfig::read_from(kubeconfig).unwrap();
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(kubeconfig, &options).await;
    Client::try_from(config.unwrap()).unwrap()
}

async fn labelled<K>(namespace: &TestNamespace, session: &SessionName) -> Vec<String>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + DeserializeOwned,
{
    let of_session = ListParams::default().labels(&format!("regent.dev/session={session}"));
    let found = namespace.api::<K>().list(&of_session).await.unwrap();
    let names = found
        .iter()
        .map(|one| format!("{} {}", K::kind(&()), one.name_any()));
    names.collect()
}

pub(crate) fn agent_id() -> AgentId {
    AgentId::new("k8s").unwrap()
}

pub(crate) fn session(name: &str) -> SessionName {
    SessionName::new(name).unwrap()
}

/// Returns a start request for a session that runs a shell script.
pub(crate) fn shell(name: SessionName, line: &str) -> StartSpec {
    StartSpec {
        home: regent_conformance::home(name.as_str()),
        session: name,
        start_id: StartId::new(1, 1),
        token: FencingToken(7),
        agent: agent_id(),
        user: UserName::new("alice").unwrap(),
        user_id: regent_types::UserId(1),
        template: TemplateName::new("demo").unwrap(),
        image: Some(IMAGE.to_owned()),
        command: "sh".to_owned(),
        args: vec!["-c".to_owned(), line.to_owned()],
        env: BTreeMap::new(),
        cpu_milli: None,
        cpu_request_milli: None,
        gpus: 0,
        folders: Vec::new(),
        memory_bytes: Some(32 << 20),
        generation: 1,
        exclusive: None,
        is_automatic_restart: false,
        runs_once: false,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        literal_variables: [].into(),
        stop_timeout: None,
        health_check: None,
    }
}

/// Adds a TCP port to a start request.
pub(crate) fn with_port(mut spec: StartSpec, port: u16, ready_timeout: Duration) -> StartSpec {
    spec.port = Some(PortSpec {
        container_port: Some(port),
        ready_timeout,
    });
    spec.container.ports = vec![ManifestPort {
        name: "http".to_owned(),
        container_port: port,
        protocol: "TCP".to_owned(),
        app_protocol: regent_types::template::AppProtocol::Http,
        ..Default::default()
    }];
    spec
}

/// Starts a shell script in a session, without input.
pub(crate) async fn exec(runtime: &KubernetesRuntime, spec: &StartSpec, script: &str) -> StartedProgram {
    let request = ExecRequest {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        ..ExecRequest::default()
    };
    runtime
        .exec(&spec.session, spec.start_id, &request)
        .await
        .unwrap()
}

/// Runs a shell script in a session, and returns its output. Each of its commands must succeed.
pub(crate) async fn output(runtime: &KubernetesRuntime, spec: &StartSpec, script: &str) -> String {
    let mut program = exec(runtime, spec, &format!("set -e; {script}")).await;
    let mut text = String::new();
    while let Some(piece) = program.output.next().await {
        text.push_str(&String::from_utf8_lossy(&piece.unwrap().1));
    }
    assert_eq!(program.exit.await, Ok(0), "{}: {text}", spec.session);
    text.trim().to_owned()
}

/// Repeats an action until it waits for a condition that contains `text`. Any result other than waiting fails the test.
pub(crate) async fn waits_for(text: &str, action: impl AsyncFn() -> Result<Observed, RuntimeError>) {
    eventually(text, async || match action().await {
        Err(RuntimeError::Waiting { condition }) => {
            eprintln!("waiting for {condition}");
            condition.contains(text).then_some(())
        }
        other => panic!("{other:?}"),
    })
    .await;
}

pub(crate) fn yaml(text: &str) -> Map<String, Value> {
    serde_saphyr::from_str(text).unwrap()
}

/// Returns a start request for a session that sleeps, with a `podTemplate`.
pub(crate) fn patched(name: &str, patch: &str) -> StartSpec {
    let mut spec = shell(session(name), SLEEP);
    spec.container.pod_template = yaml(patch);
    spec
}

/// Waits for an event that `select` accepts, and ignores others.
pub(crate) async fn event<T>(
    events: &mut BoxStream<'static, RuntimeEvent>,
    mut select: impl FnMut(&RuntimeEvent) -> Option<T>,
) -> T {
    let mut ignored = Vec::new();
    let found = async {
        loop {
            let event = events.next().await.expect("the events ended");
            if let Some(found) = select(&event) {
                return found;
            }
            ignored.push(event);
        }
    };
    let found = tokio::time::timeout(EVENT_TIMEOUT, found).await;
    found.unwrap_or_else(|_| panic!("timed out waiting for an event; received {ignored:#?}"))
}
