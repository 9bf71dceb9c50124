//! Small programs that act on the engine's machine. They run in containers, because the agent may be on another machine.
//!
//! This file has both sides: [`Backend::run_tool`] runs in the agent, and [`main`] in the container.
//!
//! 1. The agent starts its own executable in a container, with a [`Tool`] as JSON in an argument.
//! 2. The tool does its task and prints the result as one line of JSON. The agent receives an [`Answer`].
//! 3. The agent drops the answer, which closes the tool's input. The tool exits, and the engine removes the container.
//!
//! Only [`Tool::FlushConntrack`] and [`Tool::Separate`] exchange more lines after step 2.

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::HostConfig;
use regent_linux::firewall::{self, ConnectionLimit, Rule, TrackedConnections, Uplink};
use regent_linux::lifeline::ProcessId;
use regent_stream::BoxedDuplex;
use regent_types::cidr::Cidr;
use rustix::process::{Resource, Signal, getrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{Backend, CALL_TIMEOUT, HardLimits, MachineAddresses, RuleKeeper};
use crate::helper_containers::HelperContainer;
use crate::names::{BRIDGE_PREFIX, REGENT_PATH, RELAY_FOLDER};

/// Longest time for which the rule of [`Tool::Separate`] is missing.
const RULE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Tool {
    /// Returns the [`MachineAddresses`].
    Addresses,
    /// Returns the [`HardLimits`].
    Limits,
    /// Returns the folder of containerd that has the tool's own layer, if its file system is an overlay. The API does not name it.
    Layers,
    /// Installs a packet filter in the network namespace that the tool has joined.
    Filter {
        rules: Vec<Rule>,
        connection_limit: ConnectionLimit,
        /// Subnet of the user's network.
        subnet: Cidr,
    },
    /// Lists the connections of this subnet that the kernel tracks. [`Answer::flush_except`] then deletes them.
    FlushConntrack(Cidr),
    /// Adds the rule that separates the networks of users to the machine. If the rule disappears, adds it again and prints
    /// another line.
    Separate,
    /// Keeps the files that all sessions mount open. The kernel then grants no lease on them, which would block the next open.
    Hold,
    /// Kills each process of the container with this id. Runs in the machine's PID namespace, where they cannot kill the tool.
    Kill(String),
}

impl Tool {
    /// Returns the command that runs this tool in the agent's own image.
    pub(crate) fn command(&self) -> Vec<String> {
        [REGENT_PATH, "internal", "docker-tool", &json!(self).to_string()]
            .map(str::to_owned)
            .into()
    }
}

/// A tool that has answered. Dropping the answer ends the tool.
pub(crate) struct Answer<T> {
    pub(crate) value: T,
    pipe: BoxedDuplex,
}

impl Answer<()> {
    /// Keeps [`Tool::Separate`] running until the result is dropped.
    pub(crate) fn watch(mut self) -> RuleKeeper {
        let disturbed = CancellationToken::new();
        let notice = disturbed.clone();
        let task = tokio::spawn(async move {
            // The tool prints only after it has found the rule missing.
            while self.pipe.read_u8().await.is_ok() {
                notice.cancel();
            }
            // The tool has ended, so nothing restores the rule any more.
            notice.cancel();
        });
        RuleKeeper {
            disturbed,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Deletes the connections that [`Tool::FlushConntrack`] has listed, except those of the `kept` addresses.
    pub(crate) async fn flush_except(mut self, kept: &[IpAddr]) -> Result<(), Error> {
        self.pipe
            .write_all(format!("{}\n", json!(kept)).as_bytes())
            .await?;
        self.pipe.flush().await?;
        read_answer(&mut self.pipe).await
    }
}

impl Backend {
    /// Runs a tool in a network, as `docker run --network` names it.
    pub(crate) async fn run_tool<T: DeserializeOwned>(
        &self,
        tool: &Tool,
        network: &str,
    ) -> Result<Answer<T>, Error> {
        let capabilities: &[&str] = match tool {
            Tool::Filter { .. } | Tool::FlushConntrack(_) | Tool::Separate => &["NET_ADMIN"],
            Tool::Kill(_) => &["KILL"],
            Tool::Addresses | Tool::Limits | Tool::Layers | Tool::Hold => &[],
        };
        let task = json!(tool).to_string();
        let helper = HelperContainer {
            arguments: &["docker-tool", &task],
            capabilities,
            volume: None,
            host: HostConfig {
                network_mode: Some(network.to_owned()),
                // An engine with `userns-remap` allows the host's network only in the host's user namespace.
                userns_mode: (network == "host").then(|| network.to_owned()),
                // The default runtime may have a network stack of its own.
                runtime: Some("runc".to_owned()),
                pid_mode: matches!(tool, Tool::Kill(_)).then(|| "host".to_owned()),
                ..HostConfig::default()
            },
        };
        let mut pipe = self.start_helper_container(helper).await?;
        let value = read_answer(&mut pipe).await?;
        Ok(Answer { value, pipe })
    }
}

async fn read_answer<T: DeserializeOwned>(pipe: &mut BoxedDuplex) -> Result<T, Error> {
    let mut line = String::new();
    // A larger buffer could take the next line out of the pipe, and lose it.
    let mut reader = BufReader::with_capacity(1, pipe);
    tokio::time::timeout(CALL_TIMEOUT, reader.read_line(&mut line))
        .await
        .map_err(io::Error::other)??;
    let result: Result<T, String> = serde_json::from_str(&line)
        .map_err(|_| io::Error::other("a container with the agent's executable has ended early"))?;
    Ok(result.map_err(io::Error::other)?)
}

/// Main function of `regent internal docker-tool`.
pub(crate) fn main(tool: &str) -> io::Result<()> {
    print(run(serde_json::from_str(tool)?))?;
    // Stay until the input ends: `Hold` and `Separate` work only while this process lives.
    io::read_to_string(io::stdin()).map(drop)
}

fn print(answer: io::Result<Value>) -> io::Result<()> {
    writeln!(
        io::stdout(),
        "{}",
        json!(answer.map_err(|error| error.to_string()))
    )
}

/// Does the task of a tool, and returns the value for the agent.
fn run(tool: Tool) -> io::Result<Value> {
    Ok(match tool {
        Tool::Addresses => {
            let servers = firewall::name_servers(&firewall::resolver_settings());
            serde_json::to_value(MachineAddresses {
                closed_networks: firewall::closed_networks()?,
                name_servers: servers.iter().map(|server| server.ip().into()).collect(),
            })?
        }
        Tool::Limits => serde_json::to_value(HardLimits {
            open_files: hard_limit(Resource::Nofile)?,
            queued_signals: hard_limit(Resource::Sigpending)?,
            message_queue_bytes: hard_limit(Resource::Msgqueue)?,
        })?,
        Tool::Layers => json!(folder_of_layers(&fs::read_to_string("/proc/self/mounts")?)),
        Tool::Filter {
            rules,
            connection_limit,
            subnet,
        } => {
            let socket = firewall::install(&rules, Some(connection_limit), Uplink::Bridge(subnet))?;
            // Closing the socket can block for milliseconds, which would delay the answer.
            std::mem::forget(socket);
            Value::Null
        }
        Tool::FlushConntrack(subnet) => {
            flush_conntrack(subnet)?;
            Value::Null
        }
        Tool::Separate => {
            firewall::separate_bridges(BRIDGE_PREFIX)?;
            std::thread::spawn(keep_separate);
            Value::Null
        }
        Tool::Hold => {
            let files = fs::read_dir(RELAY_FOLDER)?.map(|entry| fs::File::open(entry?.path()));
            let open_files = files.collect::<io::Result<Vec<_>>>()?;
            // The files must stay open until the process exits.
            std::mem::forget(open_files);
            Value::Null
        }
        Tool::Kill(container) => {
            kill_processes(&container)?;
            Value::Null
        }
    })
}

fn folder_of_layers(mounts: &str) -> Option<String> {
    let root = mounts.lines().find(|mount| mount.starts_with("overlay / "))?;
    let layer = root
        .split(',')
        .find_map(|option| option.strip_prefix("upperdir="))?;
    let (folder, _) = layer.split_once("/io.containerd.snapshotter.")?;
    Some(folder.replace("\\040", " "))
}

fn hard_limit(resource: Resource) -> io::Result<Option<i64>> {
    let limit = getrlimit(resource).maximum;
    limit.map(i64::try_from).transpose().map_err(io::Error::other)
}

fn flush_conntrack(subnet: Cidr) -> io::Result<()> {
    let connections = TrackedConnections::of(subnet)?;

    // Tell the agent that the list is complete. The agent replies with the addresses whose connections stay.
    print(Ok(Value::Null))?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let kept: Vec<IpAddr> = serde_json::from_str(&line)?;

    connections.forget(&kept)
}

/// Restores the rule that separates users whenever it is missing, and tells the agent. Runs until the agent no longer reads.
fn keep_separate() -> io::Result<()> {
    loop {
        std::thread::sleep(RULE_CHECK_INTERVAL);
        if !firewall::are_bridges_separate().unwrap_or(false) {
            print(firewall::separate_bridges(BRIDGE_PREFIX).map(|()| Value::Null))?;
        }
    }
}

fn kill_processes(container: &str) -> io::Result<()> {
    let kill = |pid: u32| {
        // Open the process before reading its cgroup, so that the signal cannot hit a later process with the same pid.
        let process = ProcessId::of(pid)?.open()?;
        let is_inside = fs::read_to_string(format!("/proc/{pid}/cgroup"))?.contains(container);
        match process {
            Some(process) if is_inside => process.signal(Signal::KILL),
            _ => Ok(()),
        }
    };
    for entry in fs::read_dir("/proc")? {
        if let Ok(pid) = entry?.file_name().to_string_lossy().parse() {
            // Fails if the process has ended.
            let _ = kill(pid);
        }
    }
    Ok(())
}
