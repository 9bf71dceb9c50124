//! Arguments of the actions of a runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use regent_types::cidr::Cidr;
use regent_types::duration::HumanDuration;
use regent_types::frame::{Exclusive, HomeReport, StartSession};
use regent_types::template::{
    self, HealthCheck, Manifest, ManifestMount, ManifestPort, ManifestSecurity, Network,
};
use regent_types::{AgentId, FencingToken, HomeId, SessionName, StartId, TemplateName, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::disk::DiskLimit;

/// Maximum time that a start waits for the session's port. A program that is ready by then needs no report of its own.
pub const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// Limit of a stop or halt that leaves each session its whole [grace period](StartSpec::grace).
pub const FULL_GRACE: Duration = template::MAX_STOP_TIMEOUT;

/// Capabilities of `security.startAsRoot`: they change owners, modes and users, signal processes of other users, and listen on
/// low ports. All are in the default set of Docker and in the pod security standard `baseline`.
const START_AS_ROOT: [&str; 7] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "KILL",
    "NET_BIND_SERVICE",
    "SETGID",
    "SETUID",
];
/// Name by which the settings of an agent allow all of [`START_AS_ROOT`].
const START_AS_ROOT_SET: &str = "start-as-root";

/// Host name in all isolated sessions. Programs such as Chromium write it into their locks, and never break the lock of another
/// host. So it must be the same in each session of a home and of its copies.
pub const HOST_NAME: &str = "regent-session";

/// Makes the kernel kill sessions before the agent when the machine runs out of memory.
pub const OOM_SCORE_ADJ: i64 = 500;

/// Times after which a start or wake returns [`Waiting`](crate::RuntimeError::Waiting). Until then it occupies one of the agent's
/// slots, and a stop of the session waits for it.
#[derive(Debug, Clone, Copy)]
pub struct WaitTimes {
    /// For the call that begins the work. Most starts finish within it.
    pub first: Duration,
    /// For later calls.
    pub later: Duration,
}

impl WaitTimes {
    /// Returns the same time for all calls.
    pub fn always(time: Duration) -> Self {
        Self {
            first: time,
            later: time,
        }
    }
}

impl Default for WaitTimes {
    fn default() -> Self {
        Self {
            first: Duration::from_secs(10),
            later: Duration::ZERO,
        }
    }
}

/// Home of a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeSpec {
    /// Id of the home.
    pub id: HomeId,
    /// Creates the home if it does not exist. Otherwise the start fails without it.
    pub may_create: bool,
    /// A new home belongs on the storage of persistent homes.
    pub is_persistent: bool,
}

/// Health check of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCheck {
    /// Settings of the template.
    pub settings: HealthCheck,
    /// Settings of the port of an HTTP check.
    pub listed_port: Option<ManifestPort>,
}

/// Parts of a start that a runtime stores for the agent, and returns in each list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StartNotes {
    /// Home that the session uses.
    pub home: HomeId,
    /// Health check, if the template has one.
    pub health_check: Option<SessionCheck>,
    /// True if its program must listen on the main port.
    #[serde(default)]
    pub has_port: bool,
    /// Programs that the commands of its ports require.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub port_programs: BTreeSet<String>,
    /// True if its home outlives it.
    #[serde(default)]
    pub has_persistent_home: bool,
    /// See [`StartSpec::runs_once`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// See [`StartSpec::disk`].
    #[serde(default)]
    pub disk: Option<DiskLimit>,
    /// Shared folders of the session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<FolderMount>,
}

/// Way to hibernate a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HibernateMode {
    /// Pauses the processes and keeps their memory.
    #[serde(rename = "stop")]
    Pause,
    /// Stops the processes and keeps the files. A wake starts the session again.
    Restart,
}

/// Port that a session serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortSpec {
    /// Port inside the container. The process runtime chooses a free port and passes it in `PORT`.
    pub container_port: Option<u16>,
    /// Maximum time that a start waits until the port accepts connections. The session keeps running after
    /// that. Zero does not wait.
    pub ready_timeout: Duration,
}

/// Template settings for runtimes with containers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// All ports that the session serves. The first one is also in [`StartSpec::port`].
    pub ports: Vec<ManifestPort>,
    /// Volumes and their mount paths.
    pub mounts: Vec<ManifestMount>,
    /// Security settings of the container.
    pub security: ManifestSecurity,
    /// Requested size of `/dev/shm` in bytes. See [`StartSpec::shm_bytes`].
    pub shm_bytes: Option<u64>,
    /// Patch of the pod on Kubernetes.
    #[serde(default)]
    pub pod_template: serde_json::Map<String, serde_json::Value>,
    /// Storage class of a new home on Kubernetes.
    pub storage_class: Option<String>,
}

impl ContainerSpec {
    /// Returns the mount path of the home folder, or `default` if the template does not set one.
    pub fn home_path<'a>(&'a self, default: &'a str) -> &'a str {
        self.mounts
            .iter()
            .find(|mount| mount.is_home())
            .map_or(default, |mount| &mount.mount_path)
    }

    /// Returns all volumes except the home folder.
    pub fn other_mounts(&self) -> impl Iterator<Item = &ManifestMount> {
        self.mounts.iter().filter(|mount| !mount.is_home())
    }
}

/// Returns the user id that a template requests for its container.
pub fn requested_user(security: &ManifestSecurity) -> Option<u32> {
    let root = (security.start_as_root == Some(true)).then_some(0);
    security.run_as_user.or(root)
}

/// Returns the capabilities that a template requests, or an error for one that the agent's `setting` does not allow.
pub fn requested_capabilities(
    security: &ManifestSecurity,
    allowed: &[String],
    setting: &str,
) -> Result<Vec<String>, String> {
    let normalize = |name: &String| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
    let is_allowed = |name: &str| {
        let is_listed = allowed.iter().any(|entry| normalize(entry) == name);
        let allows_start_as_root = allowed.iter().any(|entry| entry == START_AS_ROOT_SET);
        is_listed || (allows_start_as_root && START_AS_ROOT.contains(&name))
    };
    let mut names: BTreeSet<String> = security.capabilities.iter().map(normalize).collect();
    if let Some(name) = names.iter().find(|name| !is_allowed(name)) {
        return Err(format!(
            "the template requests capability {name}, which this agent does not allow ({setting})"
        ));
    }
    if security.start_as_root == Some(true) {
        if !START_AS_ROOT.into_iter().all(is_allowed) {
            return Err(format!(
                "the template has security.startAsRoot, which this agent does not allow; an operator can start the \
                 agent with --{setting} {START_AS_ROOT_SET}"
            ));
        }
        names.extend(START_AS_ROOT.map(str::to_owned));
    }
    Ok(names.into_iter().collect())
}

/// A shared folder of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderMount {
    /// Name under which the agent offers it.
    pub name: String,
    /// Path on the machine, or name of a claim. The agent sets it from its settings.
    pub source: String,
    /// Absolute path inside the session.
    pub mount_path: String,
    /// False if the mount must be read-only.
    pub is_writable: bool,
}

/// Everything that a runtime needs to start a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartSpec {
    /// Name of the session.
    pub session: SessionName,
    /// Id of this start.
    pub start_id: StartId,
    /// Number of this start within its session, from 1.
    pub generation: u32,
    /// Fencing token of the start command.
    pub token: FencingToken,
    /// Agent that starts the session.
    pub agent: AgentId,
    /// Owner of the session.
    pub user: UserName,
    /// Id of the owner, or 0 if it is unknown.
    #[serde(default)]
    pub user_id: UserId,
    /// Template of the session.
    pub template: TemplateName,
    /// Container image.
    pub image: Option<String>,
    /// Program to run. In the process runtime, `regent` and `{regent}` mean the running executable.
    pub command: String,
    /// Arguments of the program.
    pub args: Vec<String>,
    /// Environment variables of the template. They cannot override variables that Regent sets.
    pub env: BTreeMap<String, String>,
    /// Names of the variables in `env` whose values are only text: those from secrets and from users.
    #[serde(default, rename = "secret_variables")]
    pub literal_variables: BTreeSet<String>,
    /// CPU limit in thousandths of a core. `None` is unlimited.
    pub cpu_milli: Option<u64>,
    /// Reserved CPU in thousandths of a core, at most the limit. Sessions that compete for CPU share it in this proportion.
    #[serde(default)]
    pub cpu_request_milli: Option<u64>,
    /// Number of GPUs. A runtime that cannot provide them must reject the start.
    #[serde(default)]
    pub gpus: u32,
    /// Shared folders. A runtime that cannot mount one must reject the start.
    #[serde(default)]
    pub folders: Vec<FolderMount>,
    /// Memory limit in bytes. `None` is unlimited.
    pub memory_bytes: Option<u64>,
    /// True if the restart policy has caused this start, and not a person.
    pub is_automatic_restart: bool,
    /// True if the session is not started again. Its own exit then counts, even if a shutdown or an eviction has caused it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// Limit of disk space, which the agent enforces. `None` is unlimited.
    #[serde(default)]
    pub disk: Option<DiskLimit>,
    /// Home of the session.
    pub home: HomeSpec,
    /// Set for an exclusive session. A runtime without a [`Runtime::deadlines`](crate::Runtime::deadlines) must reject the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive: Option<Exclusive>,
    /// Port that the session serves, if any.
    pub port: Option<PortSpec>,
    /// Connections that the session may open. A runtime that cannot enforce this must reject the start.
    #[serde(default)]
    pub network: Network,
    /// The template does not set `network`, so a runtime without isolation may ignore it.
    #[serde(default)]
    pub has_default_network: bool,
    /// Networks that the template and the agent add to [`Network::Public`]. [`Network::Restricted`] has only the template's.
    #[serde(default)]
    pub allowed_networks: Vec<Cidr>,
    /// The template has `allowExec: false`, so the session is also isolated from the other sessions of its owner.
    #[serde(default)]
    pub is_locked: bool,
    /// Way to hibernate the session. `None` uses the runtime's default.
    pub hibernate: Option<HibernateMode>,
    /// Time between SIGTERM and SIGKILL, if the template sets one. See [`StartSpec::grace`].
    pub stop_timeout: Option<Duration>,
    /// Settings for runtimes with containers.
    #[serde(default)]
    pub container: ContainerSpec,
    /// Health check, if the template has one.
    pub health_check: Option<SessionCheck>,
}

impl StartSpec {
    /// Converts the payload of a start command. The error is a message for users.
    pub fn of(agent: &AgentId, payload: StartSession, token: FencingToken) -> Result<Self, String> {
        require_secrets(&payload.template_manifest)?;
        let Manifest { spec, .. } = serde_json::from_value(payload.template_manifest)
            .map_err(|error| format!("invalid payload of start_session: {error}"))?;
        let mut words = spec.command.into_iter();
        let command = words.next().unwrap_or_default();
        if command.is_empty() && spec.base_image.is_empty() {
            return Err(format!(
                "template {} has neither a command nor an image; add one",
                payload.template
            ));
        }
        let literal = spec
            .env
            .iter()
            .filter(|variable| variable.literal || variable.secret.is_some());
        let literal_variables = literal.map(|variable| variable.name.clone()).collect();
        let health_check = spec.health_check.map(|settings| {
            let port = settings
                .http
                .as_ref()
                .and_then(|http| ManifestPort::find(&spec.ports, http.port));
            SessionCheck {
                listed_port: port.cloned(),
                settings,
            }
        });
        let folders = spec.folders.into_iter().map(|folder| FolderMount {
            is_writable: payload.writable_folders.contains(&folder.name),
            name: folder.name,
            source: String::new(),
            mount_path: folder.mount_path,
        });
        Ok(Self {
            session: payload.target.session_id,
            start_id: payload.target.start_id,
            generation: payload.target.generation,
            token,
            agent: agent.clone(),
            user: payload.user,
            user_id: payload.user_id,
            template: payload.template,
            image: Some(spec.base_image).filter(|image| !image.is_empty()),
            command,
            args: words.chain(spec.args).collect(),
            env: spec
                .env
                .into_iter()
                .map(|variable| (variable.name, variable.value))
                .collect(),
            literal_variables,
            cpu_milli: payload.cpu.map(|cpu| cpu.0).filter(|&milli| milli > 0),
            cpu_request_milli: payload
                .cpu_request
                .or(payload.cpu)
                .map(|cpu| cpu.0)
                .filter(|&milli| milli > 0),
            gpus: payload.gpu.unwrap_or_default(),
            folders: folders.collect(),
            memory_bytes: payload.memory.map(|memory| memory.0).filter(|&bytes| bytes > 0),
            is_automatic_restart: payload.automatic_restart,
            runs_once: payload.runs_once,
            disk: payload.disk.map(|disk| DiskLimit {
                bytes: disk.0,
                tolerated: (payload.create_home || payload.automatic_restart).then_some(0),
            }),
            home: HomeSpec {
                id: payload.home_id,
                may_create: payload.create_home,
                is_persistent: payload.persistent_home,
            },
            exclusive: payload.exclusive,
            port: spec.ports.first().map(|port| PortSpec {
                container_port: Some(port.container_port).filter(|&port| port > 0),
                ready_timeout: if port.starts_on_demand() {
                    Duration::ZERO
                } else {
                    READY_TIMEOUT
                },
            }),
            network: spec.network.unwrap_or_default(),
            has_default_network: spec.network.is_none(),
            allowed_networks: spec.allowed_networks,
            is_locked: spec.allow_exec == Some(false),
            hibernate: spec.hibernate.map(|mode| match mode {
                // A paused program would outlive the lease of an exclusive session.
                template::HibernateMode::Pause if payload.exclusive.is_none() => HibernateMode::Pause,
                template::HibernateMode::Pause | template::HibernateMode::Restart => HibernateMode::Restart,
            }),
            stop_timeout: spec.stop_timeout.map(HumanDuration::duration),
            container: ContainerSpec {
                ports: spec.ports,
                mounts: spec.volume_mounts,
                security: spec.security,
                shm_bytes: spec.shm_size.map(|size| size.0),
                pod_template: spec.pod_template,
                storage_class: spec.storage_class,
            },
            health_check,
        })
    }

    /// Returns the reference for later actions on this session.
    pub fn session_ref(&self) -> SessionRef {
        SessionRef {
            session: self.session.clone(),
            start_id: self.start_id,
            token: self.token,
        }
    }

    /// Returns the start with which a wake runs the program again.
    #[must_use]
    pub fn for_wake(mut self, token: FencingToken) -> Self {
        self.token = token;
        self.home.may_create = false;
        self
    }

    /// Returns the parts that the runtime stores for the agent.
    pub fn notes(&self) -> StartNotes {
        let ports = &self.container.ports;
        StartNotes {
            home: self.home.id,
            health_check: self.health_check.clone(),
            has_port: ManifestPort::find(ports, None).is_some() && self.serves_main_port(),
            port_programs: ports.iter().flat_map(|port| port.requires.clone()).collect(),
            has_persistent_home: self.home.is_persistent,
            runs_once: self.runs_once,
            disk: self.disk,
            folders: self.folders.clone(),
        }
    }

    /// Returns the description to store with a new home, or an error if this start must not create its home.
    pub fn new_home(&self) -> Result<HomeReport, crate::RuntimeError> {
        let session = self.session.clone();
        let home = self.home.id;
        if !self.home.may_create {
            return Err(crate::RuntimeError::HomeNotFound { session, home });
        }
        Ok(HomeReport {
            home_id: home,
            session_id: session,
            user: self.user.clone(),
            template: self.template.clone(),
            persistent: self.home.is_persistent,
        })
    }

    /// Returns the size of `/dev/shm`: the requested one, at most the memory limit.
    pub fn shm_bytes(&self) -> Option<u64> {
        self.container
            .shm_bytes
            .into_iter()
            .chain(self.memory_bytes)
            .min()
    }

    /// Returns the time between SIGTERM and SIGKILL. It has whole seconds, as container engines require.
    pub fn grace(&self) -> Duration {
        let time = self.stop_timeout.unwrap_or(template::DEFAULT_STOP_TIMEOUT);
        Duration::from_secs(time.as_secs() + u64::from(time.subsec_nanos() > 0))
    }

    /// See [`home_owner`].
    pub fn home_owner(&self) -> String {
        home_owner(&self.user, self.user_id)
    }

    /// Returns true if its own program serves the main port, and so gets `PORT`. Other programs in a session with a command for that
    /// port would take it.
    pub fn serves_main_port(&self) -> bool {
        !self
            .container
            .ports
            .first()
            .is_some_and(ManifestPort::starts_on_demand)
    }

    /// Returns the variables of the template, with this path of the home in place of `$(HOME)`. Literal values stay as they are.
    pub fn env_in(&self, home: &str) -> BTreeMap<String, String> {
        let mut env = self.env.clone();
        for (name, value) in &mut env {
            if !self.literal_variables.contains(name) {
                *value = value.replace("$(HOME)", home);
            }
        }
        env
    }

    /// Returns the environment variables that Regent sets in every runtime. Templates cannot override them.
    pub fn regent_env(&self) -> [(&'static str, String); 5] {
        [
            (ENV_SESSION, self.session.to_string()),
            (ENV_GENERATION, self.generation.to_string()),
            (ENV_TOKEN, self.start_id.revision.to_string()),
            ("REGENT_AGENT", self.agent.to_string()),
            ("REGENT_USER", self.user.to_string()),
        ]
    }

    /// Rejects settings with which the kernel cannot end an exclusive session.
    pub fn check_exclusive(&self) -> Result<(), String> {
        let setting = match self.exclusive {
            Some(_) if self.hibernate == Some(HibernateMode::Pause) => "hibernate: stop",
            Some(_) if self.container.security.runtime.is_some() => "security.runtime",
            _ => return Ok(()),
        };
        Err(format!(
            "an exclusive session cannot have `{setting}`: remove it from the template"
        ))
    }

    /// Rejects invalid names of environment variables. A name that contains `=` could override a variable of
    /// Regent.
    pub fn check_env(&self) -> Result<(), String> {
        match self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            Some(name) => Err(format!("{name:?} is not a valid name of an environment variable")),
            None => Ok(()),
        }
    }
}

/// Rejects a manifest in which the node had no value for a secret.
fn require_secrets(manifest: &serde_json::Value) -> Result<(), String> {
    for variable in manifest["spec"]["env"].as_array().into_iter().flatten() {
        if let Some(secret) = variable["secret"].as_str()
            && variable["value"].is_null()
        {
            return Err(format!(
                "secret {secret} was deleted or withdrawn during the start"
            ));
        }
    }
    Ok(())
}

/// Returns a name for things that the sessions of a user share. Contains the user id, so that a later user with the same name
/// gets new ones.
pub fn home_owner(user: &UserName, id: UserId) -> String {
    match id {
        UserId(0) => user.to_string(),
        id => format!("{user}.{id}"),
    }
}

/// Environment variable with the session's name.
pub const ENV_SESSION: &str = "REGENT_SESSION";
/// Environment variable with the session's generation.
pub const ENV_GENERATION: &str = "REGENT_GENERATION";
/// Environment variable with the revision of the start, its fencing token. Not `REGENT_TOKEN`, from which the command line
/// reads an API token.
pub const ENV_TOKEN: &str = "REGENT_FENCING_TOKEN";

/// Session and start that an action applies to, with the fencing token of the action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRef {
    /// Name of the session.
    pub session: SessionName,
    /// Start that the action applies to.
    pub start_id: StartId,
    /// Fencing token of this action, not of the session's start.
    pub token: FencingToken,
}
