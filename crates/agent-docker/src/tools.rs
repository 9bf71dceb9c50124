//! Small programs that the agent runs in containers of their own, because it may not be on the engine's machine.
//!
//! A tool gets its task as an argument, prints one line of JSON, and exits when its input ends. The engine then removes it.
//! Only [`Tool::Forget`] and [`Tool::Separate`] have a second step.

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

use crate::backend::{Backend, CALL_TIMEOUT, RuleKeeper};
use crate::helper_containers::HelperContainer;
use crate::names::{BRIDGE_PREFIX, REGENT_PATH, RELAY_FOLDER};

/// Longest time for which the rule of [`Tool::Separate`] is missing.
const RULE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Tool {
    /// Returns the networks that `network: public` closes, and the name servers.
    Addresses,
    /// Returns the hard limits of open files, queued signals and message queues.
    Limits,
    /// Installs a packet filter in a container of this network.
    Filter(Vec<Rule>, ConnectionLimit, Cidr),
    /// Lists the tracked connections of this subnet. [`Answer::forget`] then deletes them.
    Forget(Cidr),
    /// Adds the rule that separates the networks of users to the machine. If the rule disappears, adds it again and prints another line.
    Separate,
    /// Keeps the files that all sessions mount open. The kernel then grants no lease on them, which would block the next open.
    Hold,
    /// Kills each process of the container with this id. Runs in the machine's PID namespace, where they cannot kill it first.
    Kill(String),
}

impl Tool {
    /// Returns the command of its container.
    pub(crate) fn command(&self) -> Vec<String> {
        [REGENT_PATH, "internal", "docker-tool", &json!(self).to_string()]
            .map(str::to_owned)
            .into()
    }
}

/// A tool that has answered. It ends when this is dropped.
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
            while self.pipe.read_u8().await.is_ok() {
                notice.cancel();
            }
            notice.cancel();
        });
        RuleKeeper {
            disturbed,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Deletes the connections that [`Tool::Forget`] has listed, except those of the `kept` addresses.
    pub(crate) async fn forget(mut self, kept: &[IpAddr]) -> Result<(), Error> {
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
            Tool::Filter(..) | Tool::Forget(_) | Tool::Separate => &["NET_ADMIN"],
            Tool::Kill(_) => &["KILL"],
            Tool::Addresses | Tool::Limits | Tool::Hold => &[],
        };
        let task = json!(tool).to_string();
        let helper = HelperContainer {
            arguments: &["docker-tool", &task],
            capabilities,
            volume: None,
            host: HostConfig {
                network_mode: Some(network.to_owned()),
                // An engine with `userns-remap` requires this.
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
    tokio::time::timeout(CALL_TIMEOUT, BufReader::new(pipe).read_line(&mut line))
        .await
        .map_err(io::Error::other)??;
    let value = serde_json::from_str(&line).unwrap_or(Err(
        "a container with the agent's executable has ended early".to_owned(),
    ));
    Ok(value.map_err(io::Error::other)?)
}

/// Main function of `regent internal docker-tool`.
pub(crate) fn main(tool: &str) -> io::Result<()> {
    print(answer(serde_json::from_str(tool)?))?;
    io::read_to_string(io::stdin()).map(drop)
}

fn print(answer: io::Result<Value>) -> io::Result<()> {
    writeln!(
        io::stdout(),
        "{}",
        json!(answer.map_err(|error| error.to_string()))
    )
}

fn answer(tool: Tool) -> io::Result<Value> {
    Ok(match tool {
        Tool::Addresses => {
            let servers = firewall::name_servers(&firewall::resolver_settings());
            let servers: Vec<Cidr> = servers.iter().map(|server| server.ip().into()).collect();
            json!((firewall::closed_networks()?, servers))
        }
        Tool::Limits => json!(
            [Resource::Nofile, Resource::Sigpending, Resource::Msgqueue].map(|kind| getrlimit(kind).maximum)
        ),
        Tool::Filter(rules, limit, subnet) => {
            json!(firewall::install(&rules, Some(limit), Uplink::Bridge(subnet)).map(std::mem::forget)?)
        }
        Tool::Forget(subnet) => {
            let connections = TrackedConnections::of(subnet)?;
            let mut kept = String::new();
            print(Ok(Value::Null))?;
            io::stdin().read_line(&mut kept)?;
            json!(connections.forget(&serde_json::from_str::<Vec<_>>(&kept)?)?)
        }
        Tool::Separate => {
            firewall::separate_bridges(BRIDGE_PREFIX)?;
            std::thread::spawn(keep_separate);
            Value::Null
        }
        Tool::Hold => {
            let files = fs::read_dir(RELAY_FOLDER)?.map(|entry| fs::File::open(entry?.path()));
            json!(files.collect::<io::Result<Vec<_>>>().map(std::mem::forget)?)
        }
        Tool::Kill(container) => json!(kill_processes(&container)?),
    })
}

/// Runs until the agent no longer reads.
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
        // Opened first, because the pid may be reused.
        let process = ProcessId::of(pid)?.open()?;
        let is_inside = fs::read_to_string(format!("/proc/{pid}/cgroup"))?.contains(container);
        process
            .filter(|_| is_inside)
            .map_or(Ok(()), |process| process.signal(Signal::KILL))
    };
    for entry in fs::read_dir("/proc")? {
        if let Ok(pid) = entry?.file_name().to_string_lossy().parse() {
            // Fails if the process has ended.
            let _ = kill(pid);
        }
    }
    Ok(())
}
