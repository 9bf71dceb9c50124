//! The command log of Regent, with simulated agents as its workers.

use std::net::SocketAddr;

use anyhow::ensure;
use serde::Deserialize;
use serde_json::json;

use super::{PAYLOAD_BYTES, Queue};
use crate::cluster::regent::Regent;
use crate::cluster::{MEMBERS, Member, Site};
use crate::http::Connection;
use crate::load::Client;

pub(super) struct CommandLog {
    cluster: Regent,
    workers: usize,
}

impl Queue for CommandLog {
    const NAME: &str = "Regent";
    type Sender = Sender;

    async fn start(site: &Site, command: &[String]) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: Regent::start(site, command).await?,
            workers: 0,
        })
    }

    async fn start_workers(&mut self, count: usize, first_member: usize) -> anyhow::Result<()> {
        self.workers = count;
        for number in 0..count {
            let member = (first_member + number) % MEMBERS;
            self.cluster
                .add_agent(&format!("worker-{number}"), member)
                .await?;
        }
        Ok(())
    }

    async fn sender(&self, number: usize) -> anyhow::Result<Sender> {
        let member = number % MEMBERS;
        Ok(Sender {
            connection: self.cluster.connect(member).await?,
            member,
            addresses: self.cluster.addresses(),
            token: self.cluster.token.clone(),
            path: format!(
                "/api/v1/agents/worker-{}/commands?wait=30s",
                number % self.workers
            ),
            body: json!({ "action": "run", "payload": { "text": "v".repeat(PAYLOAD_BYTES) } }).to_string(),
        })
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        self.cluster.leader().await
    }

    fn members(&mut self) -> &mut [Member] {
        &mut self.cluster.members
    }
}

pub(super) struct Sender {
    connection: Connection,
    member: usize,
    addresses: Vec<SocketAddr>,
    token: String,
    path: String,
    body: String,
}

#[derive(Deserialize)]
struct Command<'a> {
    status: &'a str,
}

impl Client for Sender {
    async fn request(&mut self, _: u64) -> anyhow::Result<usize> {
        let response = self
            .connection
            .request("POST", &self.path, self.body.as_bytes())
            .await?;
        let Command { status } = serde_json::from_slice(response.ok()?.body)?;
        ensure!(status == "completed", "the command is {status}");
        Ok(0)
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        self.member = (self.member + 1) % MEMBERS;
        self.connection = Connection::open(self.addresses[self.member], &self.token).await?;
        Ok(())
    }
}
