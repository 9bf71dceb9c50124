//! Configuration of an agent.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use regent_client::Trust;
use regent_types::agent::Capacity;
use regent_types::cidr::Cidr;
use regent_types::frame::ReleaseOnDisconnect;
use regent_types::{AgentId, Cpu, LeaseName, Memory, ReplicaName};
use tokio_util::sync::CancellationToken;

use crate::control::leadership::Candidacy;
use crate::memory_limit::memory_limit;
use regent_runtime::RuntimeKind;

/// Default TTL of a replica's lease. Long enough to survive a leader election of the control plane with two
/// keepalives, and short enough to replace a dead replica quickly.
pub const LEASE_TTL: Duration = Duration::from_secs(4);

/// Default time after which the machine of an offline agent counts as lost.
pub const HOST_TIMEOUT: Duration = Duration::from_mins(1);

/// Leases with a shorter TTL can expire during a leader election of the control plane (docs/reference/leases.md).
const MIN_RECOMMENDED_TTL: Duration = Duration::from_secs(3);

/// Configuration of an agent.
#[derive(Clone, derive_more::Debug)]
#[debug("Options(agent {agent_id} in {data:?}, ..)")]
pub struct Options {
    /// Id of the agent.
    pub agent_id: AgentId,
    /// URLs of the nodes, `http://HOST:PORT` or `https://HOST:PORT`. The agent tries them in turn.
    pub servers: Vec<String>,
    /// Trusted CA and client certificate for TLS.
    pub trust: Trust,
    /// API token of the agent.
    pub token: String,
    /// Name of this replica. `None` for an agent without replicas.
    pub replica: Option<ReplicaName>,
    /// TTL of the lease that replicas compete for.
    pub lease_ttl: Duration,
    /// Grace period after which the lease is released when the connection is lost. `None` waits for the TTL.
    pub release_on_disconnect: Option<Duration>,
    /// Folder for the fence, the journal and the cluster's identity. Replicas on the same host share it.
    pub data: PathBuf,
    /// Platform name for placement. If empty, the name of the runtime.
    pub platform: String,
    /// Region for placement.
    pub region: String,
    /// Labels for placement.
    pub labels: BTreeMap<String, String>,
    /// Resources that the agent offers to sessions.
    pub capacity: Capacity,
    /// Time after which the control plane considers this machine lost if the agent is offline.
    pub host_timeout: Duration,
    /// Name of the storage of persistent homes. Agents with the same name see the same homes.
    pub shared_storage: Option<String>,
    /// Shared folders by name: paths without links, or on Kubernetes the names of claims.
    pub folders: BTreeMap<String, String>,
    /// Free disk space in bytes below which the agent takes no new sessions [default: 5 %, at most 1 GiB].
    pub disk_reserve: Option<u64>,
    /// Networks that all sessions with `network: public` can also reach.
    pub allowed_networks: Vec<Cidr>,
    /// Maximum number of commands executed in parallel [default: [`crate::control::MAX_PARALLEL`]].
    pub parallel: Option<NonZeroUsize>,
    /// Stops all sessions when the agent exits, as `regent dev` does. Otherwise they keep running and the
    /// next start adopts them.
    pub stop_sessions_on_exit: bool,
    /// Cancel this when the machine shuts down. The agent then stops its sessions, saves their homes, and exits.
    pub machine_shutdown: CancellationToken,
}

impl Options {
    /// Creates a configuration that offers all resources of this machine.
    pub fn new(agent_id: AgentId, servers: Vec<String>, token: String, data: impl Into<PathBuf>) -> Self {
        Self {
            agent_id,
            servers,
            trust: Trust::default(),
            token,
            replica: None,
            lease_ttl: LEASE_TTL,
            release_on_disconnect: None,
            data: data.into(),
            platform: String::new(),
            region: String::new(),
            labels: BTreeMap::new(),
            capacity: machine_capacity(RuntimeKind::Process),
            host_timeout: HOST_TIMEOUT,
            shared_storage: None,
            folders: BTreeMap::new(),
            disk_reserve: None,
            allowed_networks: Vec::new(),
            parallel: None,
            stop_sessions_on_exit: false,
            machine_shutdown: CancellationToken::new(),
        }
    }

    /// Returns the replica's lease settings, or `None` for an agent without replicas. Warns of a short TTL.
    pub(crate) fn candidacy(&self) -> Option<Candidacy> {
        let replica = self.replica.clone()?;
        if self.lease_ttl < MIN_RECOMMENDED_TTL {
            tracing::warn!(
                ttl_ms = self.lease_ttl.as_millis(),
                "lease TTL is short; a leader election of the control plane may cost the lease"
            );
        }
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Some(Candidacy {
            replica,
            lease: LeaseName::of_agent(&self.agent_id),
            ttl_ms: millis(self.lease_ttl),
            release_on_disconnect: self.release_on_disconnect.map(|grace| ReleaseOnDisconnect {
                grace_ms: millis(grace),
            }),
        })
    }
}

/// Returns the CPU cores and the memory that this machine offers. Omits values that cannot be read.
///
/// Sessions of the process runtime share the memory limit of the agent's container. Sessions of other
/// runtimes do not.
pub fn machine_capacity(runtime: RuntimeKind) -> Capacity {
    let cores = std::thread::available_parallelism().ok();
    let limit = match runtime {
        RuntimeKind::Process => memory_limit(),
        RuntimeKind::Docker | RuntimeKind::Kubernetes => None,
    };
    Capacity {
        max_sessions: None,
        gpu: None,
        cpu: cores.map(|cores| Cpu(cores.get() as u64 * 1000)),
        memory: std::fs::read_to_string("/proc/meminfo")
            .ok()
            .and_then(|text| total_memory(&text))
            .into_iter()
            .chain(limit)
            .min(),
    }
}

/// Parses `MemTotal` of `/proc/meminfo`, which is in KiB.
fn total_memory(meminfo: &str) -> Option<Memory> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024).map(Memory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_parsed_in_kib() {
        let text = "MemTotal:       24689764 kB\nMemFree:        23000000 kB\n";
        assert_eq!(total_memory(text), Some(Memory(24_689_764 * 1024)));
        assert_eq!(total_memory("MemFree: 1 kB\n"), None);
    }

    #[test]
    fn debug_output_hides_the_token() {
        let options = Options::new(AgentId::new("a").unwrap(), vec![], "secret".to_owned(), "/tmp");
        assert!(!format!("{options:?}").contains("secret"));
    }
}
