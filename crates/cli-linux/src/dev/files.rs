//! The data directory of `regent dev`: secrets, logs, a directory per process, and `dev.json`.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use regent_types::{AgentId, NodeId};
use serde::{Deserialize, Serialize};

use super::DevArgs;
use super::ports::{self, ReservedPorts};
use crate::otlp_endpoint::OtlpEndpoint;
use crate::secrets;

/// HTTP port of the first node without `--http-port`.
const DEFAULT_HTTP_PORT: u16 = 8000;

/// Content of `dev.json`: the processes of the cluster and the commands that start them again.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DevFile {
    pub(super) nodes: Vec<NodeProcess>,
    pub(super) agents: Vec<AgentProcess>,
    /// Also in the file `admin.token`.
    pub(super) admin_token: String,
    /// Password of the user `admin`.
    pub(super) admin_password: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeProcess {
    pub(super) id: NodeId,
    /// URL of the REST API.
    pub(super) http: String,
    /// Address for other nodes.
    pub(super) peer: String,
    pub(super) pid: u32,
    pub(super) data: PathBuf,
    pub(super) command: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AgentProcess {
    pub(super) id: AgentId,
    pub(super) pid: u32,
    pub(super) command: Vec<String>,
}

/// A data directory, locked by one `regent dev` at a time.
pub(super) struct DataFolder {
    path: PathBuf,
    /// Locked until this process ends.
    _lock: fs::File,
    reserved_ports: Vec<ReservedPorts>,
}

impl DataFolder {
    /// Locks a data directory. Creates it if it does not exist.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        secrets::create_folder(path)?;
        let path = path.canonicalize()?;
        if rustix::process::geteuid().is_root() {
            // Sessions run as other users and must reach their home directories below this one.
            fs::set_permissions(&path, fs::Permissions::from_mode(0o711))?;
        }
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path.join("dev.lock"))?;
        if lock.try_lock().is_err() {
            anyhow::bail!(
                "another `regent dev` uses {}: stop it, or choose another directory with --data",
                path.display()
            );
        }
        Ok(Self {
            path,
            _lock: lock,
            reserved_ports: Vec::new(),
        })
    }

    /// Chooses ports and creates the commands of all nodes. Reuses the ports and secrets of the last start.
    pub(super) fn plan(&mut self, args: &DevArgs, lifeline: &str) -> anyhow::Result<DevFile> {
        let mut file = if let Some(file) = self.read()? {
            self.resume(file, args.nodes, args.http_port)?
        } else {
            let http = self.http_ports(args.http_port.unwrap_or(DEFAULT_HTTP_PORT), args.nodes)?;
            let peer = self.reserve_ports(http.len(), &http)?;
            let nodes = http
                .iter()
                .zip(&peer)
                .zip(1..)
                .map(|((h, p), id)| NodeProcess::new(id, *h, *p, self))
                .collect();
            DevFile {
                nodes,
                agents: Vec::new(),
                admin_token: secrets::random("regent_"),
                admin_password: secrets::random(""),
            }
        };
        ports::check_free(
            file.nodes
                .iter()
                .filter_map(|n| n.http.rsplit_once(':')?.1.parse().ok()),
        )?;
        file.agents.clear();
        for (name, text) in [
            ("cluster.secret", None),
            ("admin.token", Some(&file.admin_token)),
            ("admin.password", Some(&file.admin_password)),
        ] {
            let path = self.path.join(name);
            if !path.exists() {
                secrets::write(
                    &path,
                    text.map_or_else(|| secrets::random(""), Clone::clone).as_str(),
                )?;
            }
        }
        let members: Vec<String> = file
            .nodes
            .iter()
            .map(|n| format!("{}={}", n.id, n.peer))
            .collect();
        for node in &mut file.nodes {
            node.command = self.node_command(node, &members.join(","), args, lifeline)?;
        }
        Ok(file)
    }

    /// Returns the nodes of the last start, with new HTTP ports if `--http-port` is set.
    fn resume(&mut self, mut file: DevFile, nodes: u64, http_port: Option<u16>) -> anyhow::Result<DevFile> {
        let existing = file.nodes.len();
        anyhow::ensure!(
            existing as u64 == nodes,
            "the cluster in {} has {existing} nodes: use --nodes {existing}, or choose another directory with --data",
            self.path.display(),
        );
        if let Some(port) = http_port {
            for (node, port) in file.nodes.iter_mut().zip(self.http_ports(port, nodes)?) {
                node.http = format!("http://127.0.0.1:{port}");
            }
        }
        Ok(file)
    }

    fn http_ports(&mut self, first: u16, nodes: u64) -> anyhow::Result<Vec<u16>> {
        let count = usize::try_from(nodes)?;
        if first == 0 {
            return self.reserve_ports(count, &[]);
        }
        let last = u64::from(first) + nodes - 1;
        anyhow::ensure!(
            u16::try_from(last).is_ok(),
            "port {last} does not exist: use a lower --http-port"
        );
        Ok((first..).take(count).collect())
    }

    /// Reserves free ports until this value is dropped.
    fn reserve_ports(&mut self, count: usize, excluded: &[u16]) -> anyhow::Result<Vec<u16>> {
        let ports = ReservedPorts::choose(count, excluded)?;
        let numbers = ports.numbers().collect();
        self.reserved_ports.push(ports);
        Ok(numbers)
    }

    fn node_command(
        &self,
        node: &NodeProcess,
        members: &str,
        args: &DevArgs,
        lifeline: &str,
    ) -> anyhow::Result<Vec<String>> {
        let http = node.http.trim_start_matches("http://");
        let path = |name: &str| self.path.join(name).display().to_string();
        let mut command = [
            &program()?,
            "server",
            "--node-id",
            &node.id.to_string(),
            "--data",
            &node.data.display().to_string(),
            "--http",
            http,
            "--peer",
            &node.peer,
            "--members",
            members,
            "--cluster-secret-file",
            &path("cluster.secret"),
            "--bootstrap-token-file",
            &path("admin.token"),
            "--bootstrap-password-file",
            &path("admin.password"),
            // Shared, so that saves go on if a node is killed.
            "--home-store",
            &path("home-store"),
            // Browsers resolve all names under it to this machine.
            "--session-domain",
            "localhost",
            "--heartbeat",
            &format!("{}s", heartbeat_seconds(args)),
            "--stale-after",
            &args.stale_after.to_string(),
            "--dev",
            "--lifeline",
            lifeline,
        ]
        .map(str::to_owned)
        .to_vec();
        if let Some(timeout) = args.election_timeout {
            command.extend(["--election-timeout".to_owned(), timeout.to_string()]);
        }
        command.extend(otlp_flag(args.otlp_endpoint.as_ref()));
        Ok(command)
    }

    /// Returns the command that starts an agent.
    pub(super) fn agent_command(
        &self,
        id: &AgentId,
        servers: &[String],
        token_file: &Path,
        args: &DevArgs,
        lifeline: &str,
    ) -> anyhow::Result<Vec<String>> {
        let mut command = [
            &program()?,
            "agent",
            "run",
            "--agent-id",
            id.as_str(),
            "--servers",
            &servers.join(","),
            "--token-file",
            &token_file.display().to_string(),
            "--runtime",
            args.runtime.as_str(),
            "--data",
            &self.agent_data(id).display().to_string(),
            "--host-timeout",
            &args.host_timeout.to_string(),
            "--lifeline",
            lifeline,
        ]
        .map(str::to_owned)
        .to_vec();
        command.extend(otlp_flag(args.otlp_endpoint.as_ref()));
        Ok(command)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn node_data(&self, id: u64) -> PathBuf {
        self.path.join(format!("node-{id}"))
    }

    pub(super) fn agent_data(&self, id: &AgentId) -> PathBuf {
        self.path.join(format!("agent-{id}"))
    }

    /// Returns the file with the API token of an agent.
    pub(super) fn agent_token(&self, id: &str) -> PathBuf {
        self.path.join(format!("agent-{id}.token"))
    }

    /// Returns the log file of a process.
    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.path.join(format!("{name}.log"))
    }

    fn read(&self) -> anyhow::Result<Option<DevFile>> {
        let path = self.path.join("dev.json");
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(|| {
                format!(
                    "{} is damaged: delete its directory to create a new cluster",
                    path.display()
                )
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Replaces `dev.json` atomically.
    pub(super) fn write(&self, file: &DevFile) -> anyhow::Result<()> {
        secrets::write(&self.path.join("dev.json"), &serde_json::to_string_pretty(file)?)
    }
}

/// Returns the heartbeat interval of agents: a quarter of `--stale-after`, and at least a second.
///
/// An agent drops a connection that is silent for about one interval, so a fixed interval would be a timeout of its own.
fn heartbeat_seconds(args: &DevArgs) -> u64 {
    (args.stale_after.duration().as_secs() / 4).max(1)
}

fn otlp_flag(endpoint: Option<&OtlpEndpoint>) -> Vec<String> {
    endpoint.map_or_else(Vec::new, |endpoint| {
        vec!["--otlp-endpoint".to_owned(), endpoint.as_str().to_owned()]
    })
}

fn program() -> anyhow::Result<String> {
    let path = std::env::current_exe().context("cannot find the path of this program")?;
    path.into_os_string()
        .into_string()
        .map_err(|p| anyhow::anyhow!("the path {} is not valid UTF-8", p.display()))
}
