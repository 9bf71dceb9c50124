//! Compares the command log with a work queue of NATS `JetStream`.
//!
//! A sender submits a command, a worker runs it, and the sender gets the stored result. A single worker keeps the order of the
//! commands. Workers do no work of their own, and each measurement has a new cluster.
//! [`nats`] and [`regent`] contain the differences.

mod nats;
mod regent;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};

use crate::cluster::{Member, Site};
use crate::load::{self, Client, FAILURE_DELAY};
use crate::measure::{Metric, median};
use crate::output::say;
use crate::workloads::Settings;

/// Size of the payload of a command.
const PAYLOAD_BYTES: usize = 256;
/// Numbers of senders and of workers.
const SHAPES: [(usize, usize); 3] = [(1, 1), (64, 1), (64, 64)];
/// Number of senders, and of workers, while the leader is killed.
const STALLED_SENDERS: usize = 16;
/// Time after which such a sender gives up its command, and sends a new one.
const SEND_TIMEOUT: Duration = Duration::from_millis(250);
/// Time without a pause of that length, after which a cluster has recovered.
const RECOVERED: Duration = Duration::from_secs(1);
/// Longest stall that is measured.
const MAX_STALL: Duration = Duration::from_mins(2);

/// A cluster that runs commands.
trait Queue: Sized {
    const NAME: &str;
    type Sender: Client;

    /// Starts three members with this start of their command line.
    async fn start(site: &Site, command: &[String]) -> anyhow::Result<Self>;
    /// Connects the workers, the first to this member, and the others in turn.
    async fn start_workers(&mut self, count: usize, first_member: usize) -> anyhow::Result<()>;
    /// Connects a sender. Their numbers spread them over the members.
    async fn sender(&self, number: usize) -> anyhow::Result<Self::Sender>;
    /// Returns the member that orders the commands.
    async fn leader(&self) -> anyhow::Result<usize>;
    fn members(&mut self) -> &mut [Member];
}

/// Measured values by row and system.
type Samples = BTreeMap<String, BTreeMap<&'static str, Vec<f64>>>;

/// Measures both systems in turn, prints their medians, and writes all values to `out`.
pub(crate) async fn run(
    regent: &[String],
    rounds: usize,
    settings: &Settings,
    data: &Path,
    out: &Path,
) -> anyhow::Result<()> {
    let nats =
        crate::process::find("nats-server").context("nats-server is missing; run `just bench-nats`")?;
    let nats = [nats.display().to_string()];
    let mut bench = Bench {
        settings,
        data,
        samples: Samples::new(),
    };
    for round in 0..rounds {
        for shape in SHAPES {
            bench.load::<nats::Nats>(&nats, round, shape).await?;
            bench.load::<regent::CommandLog>(regent, round, shape).await?;
        }
    }
    for trial in 0..settings.trials {
        bench.stall::<nats::Nats>(&nats, trial).await?;
        bench.stall::<regent::CommandLog>(regent, trial).await?;
    }

    say("\n| | NATS | Regent | Regent / NATS |\n| --- | ---: | ---: | ---: |");
    for (row, systems) in &bench.samples {
        let [peer, own] = [nats::Nats::NAME, regent::CommandLog::NAME].map(|name| median(&systems[name]));
        say(format!("| {row} | {peer:.2} | {own:.2} | {:.2} |", own / peer));
    }
    std::fs::create_dir_all(out)?;
    let text = serde_json::to_string_pretty(&bench.samples)?;
    Ok(std::fs::write(out.join("commands.json"), text)?)
}

struct Bench<'a> {
    settings: &'a Settings,
    data: &'a Path,
    samples: Samples,
}

impl Bench<'_> {
    async fn load<Q: Queue>(
        &mut self,
        command: &[String],
        round: usize,
        (senders, workers): (usize, usize),
    ) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(self.data)?;
        let mut queue = start::<Q>(folder.path(), command, workers, round).await?;
        let mut clients = Vec::new();
        for number in 0..senders {
            clients.push(queue.sender(number).await?);
        }
        let pids: Vec<u32> = queue.members().iter().map(|member| member.pid).collect();
        let result = load::run_clients(&pids, clients, 1, self.settings.plan).await?;
        if let Some(failure) = result.failure {
            bail!("{} commands of {} have failed: {failure}", result.failed, Q::NAME);
        }
        let values = result.values(0);
        for metric in [
            Metric::Rate,
            Metric::P50,
            Metric::P99,
            Metric::Cores,
            Metric::GeneratorCores,
        ] {
            self.record::<Q>(
                format!("{senders} to {workers}, {}", metric.label()),
                values[&metric],
            );
        }
        Ok(())
    }

    /// Measures the longest time without any result after the leader is killed.
    async fn stall<Q: Queue>(&mut self, command: &[String], trial: usize) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(self.data)?;
        let mut queue = start::<Q>(folder.path(), command, STALLED_SENDERS, trial).await?;
        let (results, mut arrivals) = mpsc::unbounded_channel();
        let mut senders = JoinSet::new();
        for number in 0..STALLED_SENDERS {
            senders.spawn(keep_sending(queue.sender(number).await?, results.clone()));
        }
        longest_pause(&mut arrivals, Instant::now()).await?;
        let leader = queue.leader().await?;
        let killed_at = Instant::now();
        queue.members()[leader].kill().await?;
        let stall = longest_pause(&mut arrivals, killed_at).await?;
        self.record::<Q>("leader killed, stall ms".to_owned(), stall.as_secs_f64() * 1000.0);
        Ok(())
    }

    fn record<Q: Queue>(&mut self, row: String, value: f64) {
        say(format!("{}: {row}: {value:.2}", Q::NAME));
        let systems = self.samples.entry(row).or_default();
        systems.entry(Q::NAME).or_default().push(value);
    }
}

/// Starts a cluster with its workers. In each third turn, the first worker is connected to the leader.
async fn start<Q: Queue>(
    folder: &Path,
    command: &[String],
    workers: usize,
    turn: usize,
) -> anyhow::Result<Q> {
    // Otherwise this cluster would wait for the cached data of the previous one.
    rustix::fs::sync();
    let mut queue = Q::start(&Site::new(folder, None)?, command).await?;
    let leader = queue.leader().await?;
    queue.start_workers(workers, leader + turn).await?;
    Ok(queue)
}

/// Sends one command after the other, and reports the time of each result.
async fn keep_sending(mut sender: impl Client, results: mpsc::UnboundedSender<Instant>) {
    for number in 0..u64::MAX {
        if let Ok(Ok(_)) = timeout(SEND_TIMEOUT, sender.request(number)).await {
            let _ = results.send(Instant::now());
        } else {
            sleep(FAILURE_DELAY).await;
            // If this fails, so does the next command.
            let _ = timeout(SEND_TIMEOUT, sender.reopen()).await;
        }
    }
}

/// Returns the longest time without a result after `since`. Waits until results have arrived steadily for [`RECOVERED`].
async fn longest_pause(
    arrivals: &mut mpsc::UnboundedReceiver<Instant>,
    since: Instant,
) -> anyhow::Result<Duration> {
    let mut steady_since = since;
    let mut last = since;
    let mut longest = Duration::ZERO;
    while last - steady_since < RECOVERED {
        let arrival = timeout_at((since + MAX_STALL).into(), arrivals.recv()).await;
        let arrival = arrival
            .ok()
            .flatten()
            .context("the cluster does not recover")?
            .max(last);
        longest = longest.max(arrival - last);
        if arrival - last > SEND_TIMEOUT {
            steady_since = arrival;
        }
        last = arrival;
    }
    Ok(longest)
}
