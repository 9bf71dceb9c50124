//! Runs many clients at the same time and combines their results.
//!
//! - Closed loop: each client sends its next request after the last response. A stall is only one slow sample per
//!   client, and latencies under full load include queueing.
//! - Open loop (`--rate`): requests are due at a fixed rate, even if earlier ones are delayed. Latencies count from
//!   the time at which a request was due, so a stall appears in all samples that it delays (no coordinated
//!   omission).

use std::time::{Duration, Instant};

use serde::{Serialize, Serializer};

use crate::machine;
use crate::measure::{Latencies, Metric, Values};
use crate::pace::Timer;
use crate::process::Usage;

/// Delay after a failed request. A stopped member refuses connections immediately, and without a delay clients
/// would retry in a busy loop.
pub(crate) const FAILURE_DELAY: Duration = Duration::from_millis(10);

/// A client that sends one request at a time.
pub(crate) trait Client: Send + 'static {
    /// Sends request number `n` and returns its kind. Both numbers start at 0.
    fn request(&mut self, n: u64) -> impl Future<Output = anyhow::Result<usize>> + Send;
    /// Replaces a failed connection.
    fn reopen(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Settings of a measurement under load.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Plan {
    /// Time under load before the measurement.
    #[serde(serialize_with = "as_seconds")]
    pub(crate) warm_up: Duration,
    #[serde(serialize_with = "as_seconds")]
    pub(crate) measure: Duration,
    /// Requests per second of all clients together, or `None` for a closed loop.
    pub(crate) rate: Option<f64>,
    /// Time after which a request counts as failed.
    #[serde(serialize_with = "as_seconds")]
    pub(crate) timeout: Duration,
}

/// Serializes a duration as seconds.
pub(crate) fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}

/// Combined result of all clients.
pub(crate) struct LoadResult {
    /// Time at which the clients started. In an open loop, the first request was due at this time.
    pub(crate) start: Instant,
    /// Start of the measurement.
    pub(crate) begin: Instant,
    /// Latencies by kind of request. Contains requests that started (or were due) during the measurement.
    pub(crate) latencies: Vec<Latencies>,
    /// Number of responses during the measurement, by kind of request.
    pub(crate) answers: Vec<u64>,
    /// Number of successful requests, including those before the measurement.
    pub(crate) done: u64,
    /// Number of failed requests, including those before the measurement.
    pub(crate) failed: u64,
    pub(crate) failure: Option<String>,
    /// Resource usage during the measurement.
    pub(crate) used: ResourceUse,
}

/// Resource usage during a measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResourceUse {
    pub(crate) seconds: f64,
    pub(crate) cores: f64,
    pub(crate) generator_cores: f64,
    pub(crate) other_cores: f64,
    pub(crate) member_mb: f64,
}

impl ResourceUse {
    pub(crate) fn write(&self, values: &mut Values) {
        values.insert(Metric::Cores, self.cores);
        values.insert(Metric::GeneratorCores, self.generator_cores);
        values.insert(Metric::OtherCores, self.other_cores);
        values.insert(Metric::MemberMb, self.member_mb);
    }
}

impl LoadResult {
    /// Returns the values of one kind of request.
    pub(crate) fn values(&self, kind: usize) -> Values {
        let mut values = Values::new();
        values.insert(Metric::Rate, self.answers[kind] as f64 / self.used.seconds);
        self.latencies[kind].write(&mut values);
        self.used.write(&mut values);
        values.insert(Metric::Failed, self.failed as f64);
        values
    }
}

/// Runs the clients against the members with these `pids`. `kinds` is the number of different kinds of requests.
pub(crate) async fn run_clients<C: Client>(
    pids: &[u32],
    clients: Vec<C>,
    kinds: usize,
    plan: Plan,
) -> anyhow::Result<LoadResult> {
    let count = clients.len();
    let start = Instant::now();
    let begin = start + plan.warm_up;
    let end = begin + plan.measure;
    let mut tasks = Vec::with_capacity(count);
    for (number, client) in clients.into_iter().enumerate() {
        let pace = match plan.rate {
            None => None,
            // Request `n` of client `c` is request `n * count + c` overall.
            Some(rate) => {
                let every = Duration::from_secs_f64(count as f64 / rate);
                let first = start + every.mul_f64(number as f64 / count as f64);
                Some((Timer::new()?, first, every))
            }
        };
        let driven = ClientTask {
            client,
            begin,
            end,
            timeout: plan.timeout,
            tally: Tally {
                latencies: (0..kinds).map(|_| Latencies::new()).collect(),
                answers: vec![0; kinds],
                done: 0,
                failed: 0,
                failure: None,
            },
        };
        tasks.push(tokio::spawn(driven.run(pace)));
    }
    let used = measure_usage(pids, begin, end).await?;
    let mut seen = LoadResult {
        start,
        begin,
        latencies: (0..kinds).map(|_| Latencies::new()).collect(),
        answers: vec![0; kinds],
        done: 0,
        failed: 0,
        failure: None,
        used,
    };
    for task in tasks {
        let tally = task.await??;
        for (sum, one) in seen.latencies.iter_mut().zip(&tally.latencies) {
            sum.add(one);
        }
        for (sum, one) in seen.answers.iter_mut().zip(&tally.answers) {
            *sum += one;
        }
        seen.done += tally.done;
        seen.failed += tally.failed;
        seen.failure = seen.failure.or(tally.failure);
    }
    Ok(seen)
}

/// Measures the resource usage of the members and the generator from `begin` to `end`.
pub(crate) async fn measure_usage(pids: &[u32], begin: Instant, end: Instant) -> anyhow::Result<ResourceUse> {
    let own = std::process::id();
    tokio::time::sleep_until(begin.into()).await;
    let sample = || anyhow::Ok((machine::busy(), Usage::of_all(pids), Usage::of(own)?));
    let (since, before) = (Instant::now(), sample()?);
    tokio::time::sleep_until(end.into()).await;
    let (elapsed, after) = (since.elapsed().as_secs_f64(), sample()?);
    let members = (after.1.cpu - before.1.cpu) / elapsed;
    let generator = (after.2.cpu - before.2.cpu) / elapsed;
    let all = (after.0 - before.0) / elapsed;
    Ok(ResourceUse {
        seconds: end.duration_since(begin).as_secs_f64(),
        cores: members,
        generator_cores: generator,
        other_cores: (all - members - generator).max(0.0),
        member_mb: after.1.resident_mb / pids.len().max(1) as f64,
    })
}

struct Tally {
    latencies: Vec<Latencies>,
    answers: Vec<u64>,
    done: u64,
    failed: u64,
    failure: Option<String>,
}

struct ClientTask<C> {
    client: C,
    begin: Instant,
    end: Instant,
    timeout: Duration,
    tally: Tally,
}

impl<C: Client> ClientTask<C> {
    async fn run(mut self, pace: Option<(Timer, Instant, Duration)>) -> anyhow::Result<Tally> {
        let mut n = 0;
        match pace {
            None => loop {
                let due = Instant::now();
                if due >= self.end {
                    break;
                }
                self.once(n, due).await;
                n += 1;
            },
            Some((timer, first, every)) => {
                let mut due = first;
                while due < self.end {
                    timer.until(due).await?;
                    self.once(n, due).await;
                    n += 1;
                    due += every;
                    // If the rate is too high, the remaining requests are not sent after the end.
                    if Instant::now() >= self.end + self.timeout {
                        self.tally.failed += 1;
                        self.tally
                            .failure
                            .get_or_insert_with(|| "the requested rate is too high".to_owned());
                        break;
                    }
                }
            }
        }
        Ok(self.tally)
    }

    async fn once(&mut self, n: u64, due: Instant) {
        let outcome = match tokio::time::timeout(self.timeout, self.client.request(n)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow::anyhow!("no response within {:?}", self.timeout)),
        };
        match outcome {
            Ok(kind) => {
                let now = Instant::now();
                self.tally.done += 1;
                if due >= self.begin {
                    self.tally.latencies[kind].record(now - due);
                }
                if now >= self.begin && now < self.end {
                    self.tally.answers[kind] += 1;
                }
            }
            Err(error) => {
                self.tally.failed += 1;
                self.tally.failure.get_or_insert_with(|| format!("{error:#}"));
                tokio::time::sleep(FAILURE_DELAY).await;
                // If this fails, the next request fails as well and reports the error.
                let _ = tokio::time::timeout(self.timeout, self.client.reopen()).await;
            }
        }
    }
}
