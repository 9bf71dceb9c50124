//! Runs a cluster with clients, injects the rounds of faults, and judges the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_harness::network::Network;
use regent_harness::processes_mentioning;
use regent_history::Violation;
use regent_types::AgentId;
use regent_types::session::SessionState;
use tokio::task::JoinSet;

use crate::faults::cluster::Cluster;
use crate::faults::nemesis::{ActiveFault, wait_for};
use crate::faults::plan::{Change, Fault, Plan, Round};
use crate::faults::workload::leases::Leases;
use crate::faults::workload::registers::Registers;
use crate::faults::workload::reports::{self, Reports};
use crate::faults::workload::sessions::Sessions;
use crate::faults::workload::watches::Watches;
use crate::faults::workload::{Run, join_all};
use crate::faults::{members, resources, verdict};

/// Checker name in violations by a cluster that does not recover in time.
pub(crate) const RECOVERY: &str = "recovery";
/// Checker name in violations by processes that exit unexpectedly or do not stop when asked.
pub(crate) const PROCESSES: &str = "processes exit only when asked";

/// Interval at which a node is asked whether it serves again.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for all sessions and commands to finish at the end. Far above the time that they need.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Options of a run.
pub(crate) struct RunOptions {
    pub(crate) plan: Plan,
    /// No new round starts after this time.
    pub(crate) duration: Duration,
    /// Minimum number of rounds, even if they need more time.
    pub(crate) min_rounds: u64,
    /// Rounds to repeat instead of those of the plan.
    pub(crate) rounds: Option<Vec<Round>>,
    /// Rule that the nodes break on purpose (see `regent_faults`).
    pub(crate) seeded_fault: Option<&'static str>,
    /// Time within which all nodes must serve again after the last fault was healed.
    pub(crate) recovery_timeout: Duration,
    /// Ends the run after the first round in which this checker reports a violation. Used with `seeded_fault`.
    pub(crate) stop_on: Option<&'static str>,
}

/// Result of a run.
pub(crate) struct Outcome {
    pub(crate) violations: Vec<Violation>,
    pub(crate) folder: PathBuf,
}

/// History that the clients recorded.
pub(crate) struct Records {
    pub(crate) registers: Arc<Registers>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) watches: Arc<Watches>,
}

/// Runs a cluster on a network that was created for its plan.
pub(crate) fn run(network: Network, options: RunOptions) -> Outcome {
    let folder = tempfile::Builder::new()
        .prefix("regent-faults-")
        .tempdir()
        .unwrap();
    let path = folder.keep();
    let inside = network.inside(Cluster::client_host(&options.plan));
    let cluster = Cluster::start(network, &path, options.plan.clone(), options.seeded_fault);
    let thread = {
        let cluster = cluster.clone();
        // Moves the thread to the host of the clients. Everything that it starts runs there.
        std::thread::spawn(move || {
            inside.enter();
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(run_cluster(cluster, options))
        })
    };
    let mut violations = thread.join();
    let passed = violations.as_ref().is_ok_and(Vec::is_empty);
    cluster.end(!passed);
    let left = processes_mentioning(&path.display().to_string());
    if let Ok(violations) = &mut violations
        && passed
        && !left.is_empty()
    {
        let what = format!("processes still run after the end: {left:?}");
        violations.push(Violation::new(PROCESSES, what));
    }
    let passed = violations.as_ref().is_ok_and(Vec::is_empty);
    if passed {
        let _ = std::fs::remove_dir_all(&path);
    } else {
        eprintln!("logs and data are kept in {}", path.display());
    }
    match violations {
        Ok(violations) => Outcome {
            violations,
            folder: path,
        },
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

async fn run_cluster(cluster: Arc<Cluster>, options: RunOptions) -> Vec<Violation> {
    eprintln!("seed {}: {:?}", options.plan.seed, options.plan);
    cluster.wait_for_leader().await;
    if options.plan.change == Change::Members {
        // The member table is complete a moment after the first start. A cluster that loses a founder before that
        // cannot replace it.
        members::wait_for_agreement(&cluster)
            .await
            .expect("a healthy cluster agrees on its members");
    }
    cluster.start_agent().await;
    let run = Run::new(cluster.clone());
    let records = Records {
        registers: Registers::new(&run).await,
        leases: Arc::default(),
        reports: Reports::new(&run).await,
        sessions: Sessions::new(&run).await,
        watches: Arc::default(),
    };
    let before = resources::usage(&cluster);
    let mut samples = resources::Samples::default();
    let mut clients = JoinSet::new();
    records.registers.spawn(&run, &mut clients);
    records.leases.spawn(&run, &mut clients);
    records.sessions.spawn(&run, &mut clients);
    records.reports.spawn(&run, &mut clients);
    records.watches.spawn(&run, &mut clients);

    let mut violations = Vec::new();
    let started = Instant::now();
    let mut number = 0;
    let mut longest = Duration::ZERO;
    while number < options.min_rounds || started.elapsed() < options.duration {
        let round = match &options.rounds {
            Some(rounds) => rounds[usize::try_from(number).unwrap() % rounds.len()].clone(),
            None => options.plan.round(number),
        };
        number += 1;
        longest = longest.max(run_round(&cluster, &run, &records, &options, round, &mut violations).await);
        samples.take(&cluster);
        if let Some(checker) = options.stop_on {
            violations = verdict::check_history(&records);
            if violations.iter().any(|violation| violation.checker == checker) {
                break;
            }
        }
    }
    eprintln!(
        "seed {}: {number} rounds in {} s; recovery took at most {} ms",
        options.plan.seed,
        started.elapsed().as_secs(),
        longest.as_millis()
    );
    eprintln!("seed {}: {:?}", options.plan.seed, cluster.changes());
    run.stop();
    join_all(clients).await;
    if options.stop_on.is_none() && !violations.is_empty() {
        // The recorded history may explain the violations.
        violations.extend(verdict::check_history(&records));
    } else if options.stop_on.is_none() {
        violations.extend(restart_exited(&cluster));
        let agreed = members::wait_for_agreement(&cluster).await;
        violations.extend(agreed.map_err(|what| Violation::new(RECOVERY, what)).err());
        settle(&cluster, &records, &mut violations).await;
        violations.extend(verdict::check_settled_cluster(&cluster, &records).await);
        let mut before = before;
        before.retain(|name, _| cluster.should_run(name));
        violations.extend(resources::check(&before, &resources::usage(&cluster)).err());
        violations.extend(samples.check().err());
        violations.extend(verdict::check_activity(&cluster, &records));
    }
    violations.extend(panics(cluster.path()));
    violations
}

/// Runs one round. Returns how quickly all nodes served again.
async fn run_round(
    cluster: &Arc<Cluster>,
    run: &Arc<Run>,
    records: &Records,
    options: &RunOptions,
    round: Round,
    violations: &mut Vec<Violation>,
) -> Duration {
    eprintln!("  round {}, {} ms:", round.number, round.duration.as_millis());
    let mut active = Vec::new();
    let host_lost = round.faults.contains(&Fault::LoseAgentHost);
    for fault in round.faults {
        match ActiveFault::begin(cluster, fault).await {
            Ok(fault) => active.push(fault),
            Err(what) => violations.push(Violation::new(PROCESSES, what)),
        }
    }
    tokio::time::sleep(round.duration).await;
    for fault in &mut active {
        let healed = fault.heal().await;
        violations.extend(healed.map_err(|what| Violation::new(PROCESSES, what)).err());
    }
    violations.extend(restart_exited(cluster));
    let healed = Instant::now();
    let members = cluster.members().into_iter();
    let serves = members.map(|node| serves(run, records, node));
    let timeout = options.recovery_timeout * 6;
    let all = tokio::time::timeout(timeout, futures::future::join_all(serves)).await;
    let took = healed.elapsed();
    let what = match all {
        Err(_) => Some(format!(
            "some nodes do not serve {timeout:?} after all faults were healed"
        )),
        Ok(_) if took > options.recovery_timeout => Some(format!(
            "some nodes did not serve until {took:?} after all faults were healed"
        )),
        Ok(_) => None,
    };
    if let Some(what) = what {
        let what = format!(
            "round {}: {what}; the limit is {:?}",
            round.number, options.recovery_timeout
        );
        violations.push(Violation::new(RECOVERY, what));
    }
    for fault in &mut active {
        let finished = fault.finish().await;
        violations.extend(finished.map_err(|what| Violation::new(RECOVERY, what)).err());
    }
    if host_lost {
        let resident = async || records.sessions.resident_runs().then_some(());
        let again = wait_for("restart of the resident session after the power loss", resident).await;
        violations.extend(again.map_err(|what| Violation::new(RECOVERY, what)).err());
    }
    tokio::time::sleep(round.pause).await;
    took
}

/// Starts all processes that are not running. An unexpected exit is a violation.
fn restart_exited(cluster: &Cluster) -> Vec<Violation> {
    let ended = cluster.start_missing().into_iter();
    ended
        .map(|name| Violation::new(PROCESSES, format!("{name} exited unexpectedly")))
        .collect()
}

/// Waits until a write and a read through this node succeed.
async fn serves(run: &Run, records: &Records, node: usize) {
    while !records.registers.probe(run, node).await {
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Stops all sessions, and waits until they have ended and all commands are complete.
async fn settle(cluster: &Cluster, records: &Records, violations: &mut Vec<Violation>) {
    let client = cluster.client(0);
    // These agents were played by clients, so their remaining commands would never complete.
    for agent in reports::AGENTS {
        let _ = client.delete_agent(&AgentId::new(agent).unwrap(), true).await;
    }
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let sessions = client
            .all_sessions(&regent_client::SessionFilter::default())
            .await;
        let sessions = sessions.unwrap_or_default();
        let open: Vec<_> = sessions
            .iter()
            // The sessions that serve as registers were never placed and stay.
            .filter(|session| Sessions::users().any(|user| user == session.user.as_str()))
            .filter(|session| !session.state.is_final())
            .collect();
        for session in &open {
            if session.state != SessionState::Terminating {
                let _ = client.delete_session(&session.name).await;
            }
        }
        let commands = client
            .all_commands(&regent_client::CommandFilter::default())
            .await;
        let unfinished = commands.as_ref().map_or(usize::MAX, |commands| {
            commands
                .iter()
                .filter(|command| !command.status.is_final())
                .count()
        });
        let left = records.sessions.processes();
        if !sessions.is_empty() && open.is_empty() && unfinished == 0 && left.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            let what = format!("sessions or commands did not finish within {SETTLE_TIMEOUT:?}");
            let states = open
                .iter()
                .map(|session| format!("{} {}: {}", session.name, session.state.as_str(), session.reason));
            let commands = commands.unwrap_or_default();
            let commands = commands
                .iter()
                .filter(|command| !command.status.is_final())
                .map(|command| format!("{command:?}"));
            let left = left
                .iter()
                .map(|(session, pid)| format!("{session} still runs as process group {pid}"));
            violations.push(
                Violation::new(regent_history::effects::ENDS, what)
                    .with(states.chain(commands).chain(left).collect::<Vec<_>>()),
            );
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns a violation for each log that contains a panic.
fn panics(folder: &Path) -> Vec<Violation> {
    let logs = std::fs::read_dir(folder).into_iter().flatten().flatten();
    logs.filter_map(|log| {
        let text = std::fs::read_to_string(log.path()).ok()?;
        let line = text.lines().find(|line| line.contains("panicked at"))?.to_owned();
        let name = log.file_name().to_string_lossy().into_owned();
        Some(Violation::new(PROCESSES, format!("{name} contains a panic")).with([line]))
    })
    .collect()
}
