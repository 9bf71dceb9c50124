//! Configuration of the Kubernetes runtime.

use std::path::PathBuf;

use regent_runtime::WaitTimes;
use regent_types::AgentId;
use serde_json::{Map, Value};

use crate::permissions::Permission;

/// Options of [`KubernetesRuntime`](crate::KubernetesRuntime).
#[derive(Debug, Clone)]
pub struct KubernetesOptions {
    /// Id of the agent, the same for all its replicas. The runtime handles only objects labelled with it.
    pub agent: AgentId,
    /// Data folder of the agent, for the logs of removed pods.
    pub data: PathBuf,
    /// Path of a kubeconfig [default: the pod's service account; outside of pods `KUBECONFIG` or `~/.kube/config`].
    pub kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: its current context].
    pub context: Option<String>,
    /// Namespace of the sessions [default: the namespace of the context or of the pod].
    pub namespace: Option<String>,
    /// Storage class of homes if the template sets none [default: the default class of the Kubernetes cluster].
    pub storage_class: Option<String>,
    /// Size of a home as a Kubernetes quantity, such as `10Gi`.
    pub home_size: String,
    /// Mount path of the home if the template sets none.
    pub home_path: String,
    /// Whether pods comply with the `restricted` pod security standard. Otherwise they comply with `baseline`, which
    /// allows a program to be root in its container.
    pub restricted: bool,
    /// Patch of the pods of all sessions, with `metadata` and `spec`. The patch of a template is applied after it.
    pub pod_template: Map<String, Value>,
    /// Objects and privileges that the patched pods may use.
    pub permissions: Vec<Permission>,
    /// Capabilities that templates may request, such as `NET_BIND_SERVICE`.
    pub allowed_capabilities: Vec<String>,
    /// Runtime classes that templates may request, such as `gvisor`.
    pub allowed_runtimes: Vec<String>,
    /// Extended resource that pods request for their GPUs.
    pub gpu_resource: String,
    /// Times for which one call waits for a slow start.
    pub wait: WaitTimes,
}

impl KubernetesOptions {
    /// Returns the defaults for an agent.
    pub fn new(agent: AgentId, data: impl Into<PathBuf>) -> Self {
        Self {
            agent,
            data: data.into(),
            kubeconfig: None,
            context: None,
            namespace: None,
            storage_class: None,
            home_size: "10Gi".to_owned(),
            home_path: "/config".to_owned(),
            restricted: true,
            pod_template: Map::new(),
            permissions: Vec::new(),
            allowed_capabilities: Vec::new(),
            allowed_runtimes: Vec::new(),
            gpu_resource: "nvidia.com/gpu".to_owned(),
            wait: WaitTimes::default(),
        }
    }
}
