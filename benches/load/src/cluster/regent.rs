//! Three nodes of Regent, started with the same commands and timeouts as in production. (`regent dev` uses shorter
//! timeouts for agents.)
//!
//! The records are sessions on simulated agents ([`super::agent`]). They need no processes, and no commands are
//! pending during a measurement.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::agent::Agent;
use super::member::{MEMBERS, Member, until};
use super::{Site, ports};
use crate::http::Connection;

/// Number of sessions that are created concurrently.
const CONCURRENCY: usize = 64;
/// Maximum number of created sessions that do not run yet. An agent's heartbeats wait behind its reports, so a long
/// queue would make the agent seem offline.
const MAX_STARTING: u64 = 256;
/// Maximum number of sessions per simulated agent. The hello frame lists all sessions of an agent, and is limited
/// to 1 MiB.
const SESSIONS_PER_AGENT: usize = 5_000;
/// Interval at which clients check whether they may create more sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Interval at which running sessions are counted.
const COUNT_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Regent {
    agents: Vec<Agent>,
    pub(crate) members: Vec<Member>,
    pub(crate) token: String,
    pub(crate) version: String,
    /// Names of all sessions.
    pub(crate) sessions: Vec<String>,
}

impl Regent {
    pub(crate) async fn start(site: &Site, begin: &[String]) -> anyhow::Result<Self> {
        let folder = &site.folder;
        let ports = ports::choose(2 * MEMBERS)?;
        let (http, peer) = ports.split_at(MEMBERS);
        let advertised = site.advertise(peer)?;
        let list: Vec<String> = advertised
            .iter()
            .zip(1..)
            .map(|(port, id)| format!("{id}=127.0.0.1:{port}"))
            .collect();
        let token = secret()?;
        let (token_file, secret_file) = (folder.join("admin.token"), folder.join("cluster.secret"));
        write_secret(&token_file, &token)?;
        write_secret(&secret_file, &secret()?)?;
        let mut members = Vec::new();
        for n in 0..MEMBERS {
            let data = site.disk(n).join(format!("node-{}", n + 1));
            let flags = [
                ("--node-id", (n + 1).to_string()),
                ("--data", data.display().to_string()),
                ("--http", format!("127.0.0.1:{}", http[n])),
                ("--peer", format!("127.0.0.1:{}", peer[n])),
                ("--advertise-peer", format!("127.0.0.1:{}", advertised[n])),
                ("--members", list.join(",")),
                ("--session-domain", "localhost".to_owned()),
                ("--cluster-secret-file", secret_file.display().to_string()),
                ("--bootstrap-token-file", token_file.display().to_string()),
            ];
            let mut command = begin.to_vec();
            command.extend(
                flags
                    .into_iter()
                    .flat_map(|(flag, value)| [flag.to_owned(), value]),
            );
            let log = folder.join(format!("node-{}.log", n + 1));
            members.push(Member::new(http[n], data, command, log)?);
        }
        let mut regent = Self {
            agents: Vec::new(),
            members,
            token,
            version: String::new(),
            sessions: Vec::new(),
        };
        regent.ready().await?;
        let version = regent.call(0, "GET", "/version", None).await?;
        version["version"]
            .as_str()
            .unwrap_or("unknown")
            .clone_into(&mut regent.version);
        Ok(regent)
    }

    /// Waits until all members serve.
    pub(super) async fn ready(&mut self) -> anyhow::Result<()> {
        for n in 0..self.members.len() {
            until("a member of Regent", async || {
                self.members[n].check()?;
                Ok(self.call(n, "GET", "/readyz", None).await.is_ok())
            })
            .await?;
        }
        Ok(())
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.address).collect()
    }

    /// Returns the path of Regent's executable and the folder of the cluster.
    pub(crate) fn program(&self) -> anyhow::Result<(String, &Path)> {
        let member = self.members.first().context("a cluster without members")?;
        let folder = member.data.parent().context("a folder of its own")?;
        Ok((member.program().to_owned(), folder))
    }

    /// Connects to a member as the admin.
    pub(crate) async fn connect(&self, member: usize) -> anyhow::Result<Connection> {
        Connection::open(self.members[member].address, &self.token).await
    }

    /// Sends a request over a new connection. Returns an error unless it succeeds.
    pub(crate) async fn call(
        &self,
        member: usize,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Value> {
        let mut connection = self.connect(member).await?;
        call(&mut connection, method, path, body).await
    }

    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        for member in 0..self.members.len() {
            let Ok(cluster) = self.call(member, "GET", "/api/v1/cluster", None).await else {
                continue;
            };
            let leader = cluster["leader"].as_u64().and_then(|id| usize::try_from(id).ok());
            // Node ids start at 1 and have the order of the members.
            if let Some(id) = leader.filter(|id| (1..=self.members.len()).contains(id)) {
                return Ok(id - 1);
            }
        }
        bail!("there is no leader")
    }

    /// Registers an agent without capacity limits. Returns its API key.
    pub(crate) async fn register_agent(&self, id: &str, region: &str) -> anyhow::Result<String> {
        let body = json!({
            "agentId": id, "platform": "bench", "region": region, "capabilities": { "runs": ["command"] },
        });
        self.call(0, "POST", "/api/v1/agents/register", Some(body))
            .await?;
        let path = format!("/api/v1/agents/{id}/token");
        let created = self.call(0, "POST", &path, Some(json!({}))).await?;
        Ok(created["token"]
            .as_str()
            .context("the response has no token")?
            .to_owned())
    }

    /// Connects a simulated agent to a member, and waits until all members know that.
    pub(crate) async fn add_agent(&mut self, id: &str, first_member: usize) -> anyhow::Result<()> {
        let key = self.register_agent(id, Agent::REGION).await?;
        let mut addresses = self.addresses();
        addresses.rotate_left(first_member);
        self.agents.push(Agent::start(addresses, id, key));
        let path = format!("/api/v1/agents/{id}");
        for member in 0..self.members.len() {
            until("the simulated agent", async || {
                Ok(self.call(member, "GET", &path, None).await?["status"] == "online")
            })
            .await?;
        }
        Ok(())
    }

    /// Creates missing sessions, and waits until all of them run.
    pub(super) async fn prepare(&mut self, records: usize) -> anyhow::Result<()> {
        for number in self.agents.len()..records.div_ceil(SESSIONS_PER_AGENT) {
            // Spreads the agents over the nodes. Real agents choose at random.
            self.add_agent(&format!("bench-{}", number + 1), number % MEMBERS)
                .await?;
        }
        let missing = records.saturating_sub(self.sessions.len());
        let makers = CONCURRENCY.min(missing);
        // Number of created sessions, and number of sessions that the cluster reports as running.
        let made = Arc::new(AtomicU64::new(self.sessions.len() as u64));
        let running = Arc::new(AtomicU64::new(self.sessions.len() as u64));
        let mut tasks = Vec::new();
        for task in 0..makers {
            let (running, made) = (running.clone(), made.clone());
            let mut connection = self.connect(task % self.members.len()).await?;
            let count = missing / makers + usize::from(task < missing % makers);
            tasks.push(tokio::spawn(async move {
                // The same size that workloads write later.
                let tags: Vec<String> = (0..8).map(|tag| format!("{task:016x}{tag:016x}")).collect();
                let body =
                    json!({ "template": "sleep", "placement": { "region": Agent::REGION }, "tags": tags });
                let mut names = Vec::with_capacity(count);
                while names.len() < count {
                    if made.load(Relaxed) >= running.load(Relaxed) + MAX_STARTING {
                        tokio::time::sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    made.fetch_add(1, Relaxed);
                    let session =
                        call(&mut connection, "POST", "/api/v1/sessions", Some(body.clone())).await?;
                    names.push(
                        session["name"]
                            .as_str()
                            .context("a session without a name")?
                            .to_owned(),
                    );
                }
                anyhow::Ok(names)
            }));
        }
        let mut connection = self.connect(0).await?;
        while tasks.iter().any(|task| !task.is_finished()) {
            running.store(count_running(&mut connection).await?, Relaxed);
            tokio::time::sleep(COUNT_INTERVAL).await;
        }
        for task in tasks {
            self.sessions.extend(task.await??);
        }
        let expected = self.sessions.len() as u64;
        until("all sessions", async || {
            for agent in &self.agents {
                agent.check()?;
            }
            Ok(count_running(&mut connection).await? >= expected)
        })
        .await?;
        // The work on pending commands would distort the next measurement.
        let open = self
            .call(0, "GET", "/api/v1/commands?status=pending&limit=1", None)
            .await?;
        ensure!(
            open["total"].as_u64().unwrap_or(0) == 0,
            "commands are pending: {open}"
        );
        Ok(())
    }
}

/// Returns 32 random hexadecimal digits.
fn secret() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

/// Writes a file that only its owner can read.
fn write_secret(path: &Path, secret: &str) -> anyhow::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    Ok(file.write_all(secret.as_bytes())?)
}

/// Returns the number of running sessions that a member reports.
async fn count_running(connection: &mut Connection) -> anyhow::Result<u64> {
    let path = "/api/v1/sessions?state=running&limit=1&consistency=stale";
    let running = call(connection, "GET", path, None).await?;
    running["total"].as_u64().context("no total")
}

/// Sends a request with an optional JSON body. Returns the JSON of the response, or an error unless the request
/// succeeds.
pub(crate) async fn call(
    connection: &mut Connection,
    method: &str,
    path: &str,
    body: Option<Value>,
) -> anyhow::Result<Value> {
    let body = body.map_or_default(|body| body.to_string());
    let answer = connection.request(method, path, body.as_bytes()).await?;
    answer.json().with_context(|| format!("{method} {path}"))
}
