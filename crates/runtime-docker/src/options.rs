//! Configuration of the Docker runtime, including what templates may request.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::Ipv4Net;
use regent_linux::firewall::ConnectionLimit;
use regent_runtime::WaitTimes;
use regent_types::AgentId;

/// When images are pulled before a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PullPolicy {
    /// If the engine does not have the image.
    #[default]
    Missing,
    /// Always. If the pull fails, an image that the engine already has is used.
    Always,
    /// Never. A start fails if the engine does not have the image.
    Never,
}

/// Options of [`DockerRuntime`](crate::DockerRuntime).
#[derive(Debug, Clone)]
pub struct DockerOptions {
    /// Id of the agent. The runtime handles only containers labelled with it.
    pub agent: AgentId,
    /// Folder of the fence file. All replicas of the agent on this host must use the same one.
    pub data: PathBuf,
    /// Address of the engine: `unix:///path` or `tcp://host:port`.
    pub host: String,
    /// Address ranges from which the networks of users get their subnets, in this order.
    pub subnet_pools: Vec<Ipv4Net>,
    /// Maximum number of processes per session.
    pub pids_limit: u32,
    /// Limit of each session with `network: public`.
    pub connection_limit: ConnectionLimit,
    /// Mount path of the home folder if the template sets none.
    pub home_path: String,
    /// Capabilities that templates may request.
    pub allowed_capabilities: Vec<String>,
    /// Container runtimes that templates may request.
    pub allowed_runtimes: Vec<String>,
    /// CDI names of the GPUs for sessions, without duplicates.
    pub gpus: Vec<String>,
    /// When images are pulled.
    pub pull: PullPolicy,
    /// Time for which a pull may make no progress, or keep failing.
    pub pull_timeout: Duration,
    /// Times for which one call waits for a slow start.
    pub wait: WaitTimes,
    /// Registry credentials in the format of `docker login`.
    pub registry_config: Option<PathBuf>,
    /// The `regent` executable. It is the relay in every container, and the program of templates with the command `regent`.
    pub regent_executable: PathBuf,
}

impl DockerOptions {
    /// Default socket of a Docker engine.
    pub const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

    /// Prefix length of the subnet of one user, which has addresses for 253 running sessions.
    pub const SUBNET_PREFIX: u8 = 24;

    /// Returns the defaults: no bind mounts, no added capabilities and only the engine's default runtime.
    pub fn new(agent: AgentId, data: impl Into<PathBuf>, regent_executable: impl Into<PathBuf>) -> Self {
        Self {
            agent,
            data: data.into(),
            host: Self::DEFAULT_HOST.to_owned(),
            // 1,024 subnets each. The second pool serves machines with a route to all of 10.0.0.0/8.
            subnet_pools: vec![
                Ipv4Net::new_assert(Ipv4Addr::new(10, 212, 0, 0), 14),
                Ipv4Net::new_assert(Ipv4Addr::new(172, 28, 0, 0), 14),
            ],
            pids_limit: 512,
            connection_limit: ConnectionLimit::default(),
            home_path: "/config".to_owned(),
            allowed_capabilities: Vec::new(),
            allowed_runtimes: Vec::new(),
            gpus: Vec::new(),
            pull: PullPolicy::Missing,
            wait: WaitTimes::default(),
            pull_timeout: Duration::from_secs(150),
            registry_config: None,
            regent_executable: regent_executable.into(),
        }
    }
}
