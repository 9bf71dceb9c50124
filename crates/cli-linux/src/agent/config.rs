//! Settings of `regent agent run`.

use std::num::{NonZeroU16, NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::{Format as _, Toml};
use regent_runtime_process::UserIds;
use regent_types::cidr::Cidr;
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, Cpu, Memory, ReplicaName};
use serde::{Deserialize, Serialize};

use super::credentials::TokenFlag;
use crate::global_options::GlobalOptions;
use crate::memory_size;
use crate::otlp_endpoint::OtlpEndpoint;
use crate::settings::{Settings, load};

const HELP: &str = "\
Each option can also be set by an environment variable or in the file of --config:
  --agent-id a1    REGENT_AGENT_ID=a1    agent-id = \"a1\"

Example:
  regent agent run --agent-id a1 --servers https://10.0.0.1:8000,https://10.0.0.2:8000 \\
      --ca-file ca.pem --join-token-file join --data /var/lib/regent-agent --runtime docker";

/// Runtime that an agent uses for sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RuntimeKind {
    /// Processes on this machine.
    #[default]
    Process,
    /// Containers of a Docker engine.
    Docker,
    /// Pods of a Kubernetes cluster.
    Kubernetes,
}

impl RuntimeKind {
    /// Returns the name of the runtime, which is also the default platform of the agent.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Docker => "docker",
            Self::Kubernetes => "kubernetes",
        }
    }
}

impl From<RuntimeKind> for regent_runtime::RuntimeKind {
    fn from(kind: RuntimeKind) -> Self {
        match kind {
            RuntimeKind::Process => Self::Process,
            RuntimeKind::Docker => Self::Docker,
            RuntimeKind::Kubernetes => Self::Kubernetes,
        }
    }
}

/// Separation of the sessions of the process runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Isolation {
    /// Each session has its own processes, files and network. Needs bubblewrap and slirp4netns.
    #[default]
    Sandbox,
    /// All sessions run as the agent's user. Only for users who trust each other.
    None,
}

/// Condition for pulling an image of a Docker session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PullPolicy {
    /// The engine does not have the image.
    Missing,
    /// Before every start.
    Always,
    /// Never.
    Never,
}

/// Pod security standard of Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PodSecurity {
    /// Containers cannot run as root.
    Restricted,
    /// Containers can run as root.
    Baseline,
}

/// Settings of `regent agent run`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, clap::Args)]
#[command(after_help = HELP)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(crate) struct AgentConfig {
    /// ID of this agent.
    #[arg(long, value_name = "ID")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) agent_id: Option<AgentId>,
    /// Data directory of this agent.
    ///
    /// Replicas on the same machine must share it.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data: Option<PathBuf>,
    /// Runtime for sessions [default: process].
    #[arg(long, value_name = "RUNTIME", value_enum)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) runtime: Option<RuntimeKind>,
    /// Maximum number of commands to run at the same time [default: 16].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parallel: Option<NonZeroUsize>,
    /// Export traces to this OpenTelemetry collector [default: disabled].
    ///
    /// The protocol is OTLP over HTTP, with a base URL such as `http://127.0.0.1:4318`.
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) otlp_endpoint: Option<OtlpEndpoint>,
    /// URLs of cluster nodes, comma-separated and tried in turn.
    #[arg(long, value_name = "URL,...", help_heading = "Connection to the cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) servers: Option<String>,
    /// File with the agent's API token, from `regent agent token`.
    ///
    /// Only its owner may access the file.
    #[arg(long, value_name = "FILE", help_heading = "Connection to the cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    /// The agent's API token.
    ///
    /// Other users of this machine can see it in the process list. Prefer --token-file.
    #[arg(
        long,
        value_name = "TOKEN",
        conflicts_with = "token_file",
        help_heading = "Connection to the cluster"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<String>,
    /// File with a join token, from `regent token create --join agent:ID`.
    ///
    /// Exchanged at the first start for an API token, which is stored in --data.
    ///
    /// The API token of an operator or administrator works in place of a join token.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "token_file"], help_heading = "Connection to the cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join_token_file: Option<PathBuf>,
    /// Platform that sessions can request [default: name of the runtime].
    #[arg(long, value_name = "NAME", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) platform: Option<String>,
    /// Region that sessions can request.
    #[arg(long, value_name = "NAME", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
    /// Label that sessions can request; repeatable.
    #[arg(
        long = "label",
        value_name = "KEY=VALUE",
        help_heading = "Placement of sessions"
    )]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) labels: Vec<String>,
    /// Maximum number of sessions [default: unlimited].
    #[arg(long, value_name = "N", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_sessions: Option<u32>,
    /// CPU available to sessions, such as 4 or 500m [default: all of this machine].
    #[arg(long, value_name = "CPU", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cpu: Option<Cpu>,
    /// Memory available to sessions, such as 8Gi [default: all of this machine].
    #[arg(long, value_name = "SIZE", value_parser = memory_size::parse, help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) memory: Option<Memory>,
    /// Free disk space to keep, or 0 for none [default: 5 %, at most 1Gi].
    ///
    /// Below it, the agent takes no new sessions, and halts the one that has grown most.
    #[arg(long, value_name = "SIZE", value_parser = memory_size::parse, help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) disk_reserve: Option<Memory>,
    /// Time offline after which this machine counts as lost, from 5s to 1h [default: 60s].
    ///
    /// Sessions with `onHostLost: replace` then start on another agent. Exclusive sessions stop if the agent cannot reach a
    /// quorum for about 70 % of this time.
    #[arg(long, value_name = "DURATION", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host_timeout: Option<HumanDuration>,
    /// Name of the shared storage that holds the persistent homes [default: none].
    ///
    /// Agents with the same name must see the same homes. Regent does not copy them.
    #[arg(long, value_name = "NAME", help_heading = "Placement of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shared_storage: Option<String>,
    /// Shared folder that templates can mount; repeatable.
    ///
    /// On Kubernetes, PATH is the name of a claim. Agents that offer the same name must see the same files. Regent does not save
    /// them.
    #[arg(
        long = "folder",
        value_name = "NAME=PATH",
        help_heading = "Placement of sessions"
    )]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) folders: Vec<String>,
    /// Name of this replica, if several processes run the same agent.
    ///
    /// The replicas elect a leader, which runs the commands. All of them need a name.
    #[arg(long, value_name = "NAME", help_heading = "Replicas")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replica: Option<ReplicaName>,
    /// Time until another replica replaces an unresponsive leader [default: 4s].
    #[arg(long, value_name = "DURATION", help_heading = "Replicas")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lease_ttl: Option<HumanDuration>,
    /// Give up leadership this long after the connection is lost [default: disabled].
    ///
    /// The next leader takes over sooner, but the old one may still be active for a moment.
    ///
    /// Must be shorter than --lease-ttl. Fencing tokens keep the old leader from changing sessions.
    #[arg(long, value_name = "DURATION", help_heading = "Replicas")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) release_on_disconnect: Option<HumanDuration>,
    /// Private address or network that sessions can reach, such as 10.1.0.0/16; repeatable [default: none].
    ///
    /// By default, sessions reach only the internet and DNS. Existing sessions get a change when they restart.
    #[arg(long, value_name = "CIDR", help_heading = "Network of sessions")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) allow_network: Vec<Cidr>,
    /// Maximum number of open connections of a sandbox or container with `network: public` [default: 2048].
    ///
    /// From 1 to 65535. A session can open a 32nd of this number per second. Existing sessions get a change when they restart.
    #[arg(long, value_name = "N", help_heading = "Network of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connection_limit: Option<NonZeroU16>,
    /// Separation of sessions from each other and from the agent [default: sandbox].
    ///
    /// The agent tests its sandbox at the start, and exits if the test fails. Containers and pods are always isolated.
    #[arg(long, value_name = "MODE", value_enum, help_heading = "Process runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) isolation: Option<Isolation>,
    /// File or folder that sandboxes can read, besides /usr, /etc and /opt; repeatable.
    ///
    /// Sessions can also connect to Unix sockets in it.
    #[arg(long, value_name = "PATH", help_heading = "Process runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) process_share: Vec<PathBuf>,
    /// Maximum number of processes and threads in all sandboxes of one user [default: 2048].
    #[arg(long, value_name = "N", help_heading = "Process runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) process_pids_limit: Option<NonZeroU64>,
    /// Configuration file that contains the API token.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) file_with_token: Option<PathBuf>,
    /// Range of Unix user IDs for sandboxes [default: 70000-99999].
    ///
    /// An agent that runs as root gives each user's sessions a Unix user ID of their own.
    #[arg(long, value_name = "FIRST-LAST", help_heading = "Process runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) process_users: Option<UserIds>,
    /// Docker engine: `unix:///PATH` or `tcp://HOST:PORT`.
    ///
    /// Default: `DOCKER_HOST`, or `unix:///var/run/docker.sock` if that is not set.
    #[arg(long, value_name = "URL", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_host: Option<String>,
    /// Address range for the networks of users, each a /24; repeatable [default: 10.212.0.0/14, 172.28.0.0/14].
    #[arg(long, value_name = "CIDR", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) docker_subnet_pool: Vec<String>,
    /// Maximum number of processes per session [default: 512].
    #[arg(long, value_name = "N", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_pids_limit: Option<u32>,
    /// Mount path of home directories if the template sets none [default: /config].
    #[arg(long, value_name = "PATH", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_home_path: Option<String>,
    /// Linux capability that templates may request, or `start-as-root` for those of `security.startAsRoot`; repeatable
    /// [default: none].
    #[arg(
        long = "docker-allow-capability",
        value_name = "NAME",
        help_heading = "Docker runtime"
    )]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) docker_allow_capability: Vec<String>,
    /// Container runtime that templates may request, such as `runsc`; repeatable [default: none].
    #[arg(long, value_name = "NAME", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) docker_allow_runtime: Vec<String>,
    /// CDI name of a GPU for sessions, such as `nvidia.com/gpu=0`; repeatable [default: none].
    #[arg(long, value_name = "DEVICE", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) docker_gpu: Vec<String>,
    /// When to pull images: `missing`, `always` or `never` [default: missing].
    #[arg(
        long,
        value_name = "POLICY",
        value_enum,
        hide_possible_values = true,
        help_heading = "Docker runtime"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_pull: Option<PullPolicy>,
    /// Give up an image pull that makes no progress or keeps failing for this long [default: 150s].
    #[arg(long, value_name = "DURATION", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_pull_timeout: Option<HumanDuration>,
    /// File with registry credentials, as written by `docker login`.
    #[arg(long, value_name = "FILE", help_heading = "Docker runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_registry_config: Option<PathBuf>,
    /// Kubeconfig file.
    ///
    /// Default: the service account in a pod, otherwise `KUBECONFIG` or `~/.kube/config`.
    #[arg(long, value_name = "FILE", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig file [default: current context].
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_context: Option<String>,
    /// Namespace for sessions [default: of the context or the pod].
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_namespace: Option<String>,
    /// Storage class of home directories if the template sets none [default: of the cluster].
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_storage_class: Option<String>,
    /// Size of a home directory whose session has no disk limit [default: 10Gi].
    #[arg(long, value_name = "SIZE", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_home_size: Option<String>,
    /// Mount path of home directories if the template sets none [default: /config].
    #[arg(long, value_name = "PATH", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_home_path: Option<String>,
    /// Pod security standard: `restricted` or `baseline` [default: restricted].
    ///
    /// Containers can run as root under `baseline` only.
    #[arg(
        long,
        value_name = "STANDARD",
        value_enum,
        hide_possible_values = true,
        help_heading = "Kubernetes runtime"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_pod_security: Option<PodSecurity>,
    /// Patch of the pods of all sessions, such as `{spec: {nodeSelector: {pool: sessions}}}`.
    ///
    /// The `podTemplate` of a template is applied after it.
    #[arg(long, value_name = "YAML", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_pod_template: Option<String>,
    /// Permission for pod templates, such as `claim=datasets`; repeatable [default: none].
    ///
    /// One of `field=PATH`, `secret=NAME`, `config-map=NAME`, `claim=NAME`, `service-account=NAME`, `host-path=PATH`, `volume=TYPE`,
    /// `host-namespaces` and `privileged`. A final `*` matches any rest.
    #[arg(long, value_name = "PERMISSION", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) kubernetes_allow: Vec<String>,
    /// Linux capability that templates may request, or `start-as-root` for those of `security.startAsRoot`; repeatable
    /// [default: none].
    #[arg(
        long = "kubernetes-allow-capability",
        value_name = "NAME",
        help_heading = "Kubernetes runtime"
    )]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) kubernetes_allow_capability: Vec<String>,
    /// Runtime class that templates may request, such as `gvisor`; repeatable [default: none].
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) kubernetes_allow_runtime: Vec<String>,
    /// Number of GPUs available to sessions [default: 0].
    #[arg(long, value_name = "N", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_gpus: Option<u32>,
    /// Extended resource that pods request for their GPUs [default: nvidia.com/gpu].
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes runtime")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_gpu_resource: Option<String>,
    /// Set by the global option `--ca-file`.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Set by the global option `--cert-file`.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Set by the global option `--key-file`.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_file: Option<PathBuf>,
    /// Set by `regent dev`. Exit and end all sessions when this process ends.
    #[arg(long, hide = true, value_name = "PID:STARTTIME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lifeline: Option<String>,
}

impl Settings for AgentConfig {
    const LISTS: &'static [&'static str] = &[
        "labels",
        "folders",
        "process-share",
        "docker-allow-capability",
        "docker-allow-runtime",
        "docker-gpu",
        "docker-subnet-pool",
        "kubernetes-allow",
        "kubernetes-allow-capability",
        "kubernetes-allow-runtime",
    ];
}

impl AgentConfig {
    /// Copies the global options that are settings of an agent too.
    pub(crate) fn take_global(&mut self, global: &GlobalOptions) {
        self.ca_file.clone_from(&global.ca_file);
        self.cert_file.clone_from(&global.cert_file);
        self.key_file.clone_from(&global.key_file);
    }

    /// Loads the settings from all sources.
    pub(crate) fn load(file: Option<&Path>, flags: Self) -> anyhow::Result<Self> {
        let flag = TokenFlag::of(
            flags.token.as_deref(),
            flags.token_file.as_deref(),
            flags.join_token_file.as_deref(),
        );
        let mut config = load(file, flags)?;
        let has_token = |file: &&Path| {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            Figment::from(Toml::string(&text)).contains("token")
        };
        config.file_with_token = file.filter(has_token).map(Path::to_owned);
        flag.override_others(&mut config.token, &mut config.token_file);
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use figment::providers::Data;

    use super::*;
    use crate::settings::combine;

    /// Values that look like numbers or booleans were parsed as such, so no agent could have the ID 7.
    #[test]
    fn variables_are_text_even_if_they_look_like_numbers() {
        let load = |variables: &[(&str, &str)]| {
            let variables: Vec<_> = variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), Ok((*value).to_owned())))
                .collect();
            combine::<AgentConfig>(None::<Data<Toml>>, variables.into_iter(), AgentConfig::default())
        };
        let config = load(&[
            ("agent_id", "7"),
            ("replica", "0"),
            ("token", "123456789012345678901234567890"),
            ("platform", "true"),
            ("region", "[eu]"),
            ("max_sessions", "5"),
            ("cpu", "2"),
            ("labels", "[\"a=b\", \"c=d\"]"),
        ])
        .unwrap();
        assert_eq!(config.agent_id.unwrap().as_str(), "7");
        assert_eq!(config.replica.unwrap().as_str(), "0");
        assert_eq!(config.token.as_deref(), Some("123456789012345678901234567890"));
        assert_eq!(config.platform.as_deref(), Some("true"));
        assert_eq!(config.region.as_deref(), Some("[eu]"));
        assert_eq!((config.max_sessions, config.cpu.unwrap().0), (Some(5), 2_000));
        assert_eq!(config.labels, ["a=b", "c=d"]);
        let error = load(&[("max_sessions", "many")]).unwrap_err().to_string();
        assert!(error.contains("REGENT_MAX_SESSIONS"), "{error}");
    }
}
