//! A work queue of NATS `JetStream` that gives the guarantees of the command log, with as few round trips as possible.
//!
//! 1. A sender publishes to the stream `COMMANDS`, and waits for its acknowledgement.
//! 2. A push consumer delivers the command to a worker. For a single worker it keeps the order, as Regent does.
//! 3. The worker publishes to the stream `RESULTS`. After its acknowledgement, the worker acknowledges the command.
//! 4. That stream republishes the stored result to the sender.
//!
//! Both streams and the consumer have three replicas, and sync each write.

use anyhow::{Context as _, ensure};
use async_nats::{ConnectOptions, Message, Request, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{PAYLOAD_BYTES, Queue, RECOVERED};
use crate::cluster::{MEMBERS, Member, Site, ports, until};
use crate::load::Client;

/// Name of the consumer, of its subject, and of the group of its subscribers.
const WORKERS: &str = "workers";

pub(super) struct Nats {
    members: Vec<Member>,
    /// Dropping it stops the workers.
    workers: JoinSet<()>,
}

impl Queue for Nats {
    const NAME: &str = "NATS";
    type Sender = Sender;

    async fn start(site: &Site, command: &[String]) -> anyhow::Result<Self> {
        let ports = ports::choose(2 * MEMBERS)?;
        let (clients, peers) = ports.split_at(MEMBERS);
        let routes: Vec<String> = peers
            .iter()
            .map(|port| format!("nats://127.0.0.1:{port}"))
            .collect();
        let mut members = Vec::new();
        for n in 0..MEMBERS {
            let data = site.folder.join(format!("m{n}"));
            let settings = json!({
                "server_name": n.to_string(),
                "listen": format!("127.0.0.1:{}", clients[n]),
                "jetstream": { "store_dir": data, "sync_interval": "always" },
                "cluster": { "name": "bench", "listen": format!("127.0.0.1:{}", peers[n]), "routes": routes },
            });
            let file = data.with_extension("conf");
            std::fs::write(&file, settings.to_string())?;
            let command = [command, &["--config".to_owned(), file.display().to_string()]].concat();
            let log = data.with_extension("log");
            members.push(Member::new(clients[n], data, command, log)?);
        }
        let nats = Self {
            members,
            workers: JoinSet::new(),
        };

        let commands = json!({
            "name": "COMMANDS", "subjects": ["commands.*"], "num_replicas": MEMBERS, "retention": "workqueue",
        });
        let results = json!({
            "name": "RESULTS", "subjects": ["results.>"], "num_replicas": MEMBERS,
            "republish": { "src": "results.>", "dest": "stored.>" },
        });
        nats.create("STREAM.CREATE.COMMANDS", &commands).await?;
        nats.create("STREAM.CREATE.RESULTS", &results).await?;
        Ok(nats)
    }

    async fn start_workers(&mut self, count: usize, first_member: usize) -> anyhow::Result<()> {
        let consumer = json!({
            "stream_name": "COMMANDS",
            "config": {
                "durable_name": WORKERS, "deliver_subject": WORKERS, "deliver_group": WORKERS, "ack_policy": "explicit",
                "max_ack_pending": if count == 1 { 1 } else { -1 },
            },
        });
        self.create(&format!("CONSUMER.CREATE.COMMANDS.{WORKERS}"), &consumer)
            .await?;
        for number in 0..count {
            let client = self.connect((first_member + number) % MEMBERS).await?;
            let mut commands = client.queue_subscribe(WORKERS, WORKERS.to_owned()).await?;
            self.workers.spawn(async move {
                while let Some(command) = commands.next().await {
                    // The consumer delivers a command again if this fails.
                    tokio::spawn(complete(client.clone(), command));
                }
            });
        }
        Ok(())
    }

    async fn sender(&self, number: usize) -> anyhow::Result<Sender> {
        let client = self.connect(number % MEMBERS).await?;
        Ok(Sender {
            results: client.subscribe(format!("stored.{number}")).await?,
            subject: format!("commands.{number}"),
            client,
        })
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        let stream = self.call("STREAM.INFO.COMMANDS", &json!({})).await?;
        let leader = stream["cluster"]["leader"].as_str();
        Ok(leader.context("there is no leader")?.parse()?)
    }

    fn members(&mut self) -> &mut [Member] {
        &mut self.members
    }
}

impl Nats {
    /// Connects to a member. The client learns of the others, and reconnects by itself.
    async fn connect(&self, member: usize) -> anyhow::Result<async_nats::Client> {
        let address = self.members[member].address.to_string();
        Ok(ConnectOptions::new().connect(address).await?)
    }

    /// Repeats a call until the members have elected a leader for it.
    async fn create(&self, call: &str, body: &Value) -> anyhow::Result<()> {
        until(call, async || Ok(self.call(call, body).await.is_ok())).await
    }

    /// Calls the API of `JetStream`.
    async fn call(&self, call: &str, body: &Value) -> anyhow::Result<Value> {
        let request = Request::new()
            .payload(body.to_string().into())
            .timeout(Some(RECOVERED));
        let client = self.connect(0).await?;
        let response = client.send_request(format!("$JS.API.{call}"), request).await?;
        check(&response)?;
        Ok(serde_json::from_slice(&response.payload)?)
    }
}

/// Stores the result of a command, which is its number, and then removes the command from the queue.
async fn complete(client: async_nats::Client, command: Message) -> anyhow::Result<()> {
    let subject = command.subject.replace("commands.", "results.");
    check(
        &client
            .request(subject, command.payload.slice(..size_of::<u64>()))
            .await?,
    )?;
    let acknowledgement = command.reply.context("the command cannot be acknowledged")?;
    Ok(client.publish(acknowledgement, Bytes::new()).await?)
}

fn check(response: &Message) -> anyhow::Result<()> {
    let text = String::from_utf8_lossy(&response.payload);
    ensure!(!text.contains("\"error\""), "{text}");
    Ok(())
}

pub(super) struct Sender {
    client: async_nats::Client,
    subject: String,
    results: Subscriber,
}

impl Client for Sender {
    async fn request(&mut self, n: u64) -> anyhow::Result<usize> {
        let number = n.to_le_bytes();
        let mut payload = number.to_vec();
        payload.resize(PAYLOAD_BYTES, b'v');
        check(&self.client.request(self.subject.clone(), payload.into()).await?)?;
        // Skips the results of commands that have timed out.
        while self
            .results
            .next()
            .await
            .context("the subscription has ended")?
            .payload
            != number[..]
        {}
        Ok(0)
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}
