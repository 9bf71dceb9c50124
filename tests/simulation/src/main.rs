//! Command-line program `simulate`. Runs each seed in a separate process.

// This program reports its results on stdout and stderr.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::Context;
use clap::Parser;
use regent_simulation::run::{Environment, Plan, Scenario, run};
use regent_simulation::trace::Trace;

/// Environment variable that `random.c` reads.
const SEED_VARIABLE: &str = "REGENT_SIMULATION_RANDOM";

/// Runs simulated clusters with random faults, one for each seed
#[derive(Debug, Parser)]
struct Args {
    /// Number of seeds to run
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Simulated seconds with faults in each run
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Check availability instead: cause each tolerable fault once, with syncs and round trips of this many milliseconds
    #[arg(long, value_name = "SYNC:ROUND_TRIP")]
    availability: Option<Environment>,
    /// Check exclusive sessions instead, with more faults of agents and their machines
    #[arg(long, conflicts_with = "availability")]
    exclusive: bool,
    /// Check custom actions against a diary of their handlers instead
    #[arg(long, conflicts_with_all = ["availability", "exclusive"])]
    commands: bool,
    /// Check instead that a leader appends no expiry of an earlier term
    #[cfg(feature = "testing")]
    #[arg(long, conflicts_with_all = ["availability", "exclusive", "commands"])]
    stalled_leader: bool,
    /// Number of seeds to run in parallel [default: number of processors]
    #[arg(long)]
    jobs: Option<usize>,
    /// Rule to break on purpose (needs a build with the feature `testing`)
    #[arg(long)]
    fault: Option<String>,
    /// Write a trace of the seed to this file, to compare two runs
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Stop after the first seed that fails
    #[arg(long)]
    stop: bool,
    /// Run the seed in this process
    #[arg(long, hide = true)]
    in_process: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if args.in_process {
        return run_seed(&args);
    }
    let jobs = args
        .jobs
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    let started = Instant::now();
    let next = AtomicU64::new(args.seed);
    let end = args.seed + args.seeds;
    let (red, simulated_ms) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs)
            .map(|_| {
                scope.spawn(|| -> anyhow::Result<()> {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= end || (args.stop && red.load(Ordering::Relaxed) > 0) {
                            return Ok(());
                        }
                        let (passed, ms) = run_in_subprocess(&args, seed)?;
                        simulated_ms.fetch_add(ms, Ordering::Relaxed);
                        red.fetch_add(u64::from(!passed), Ordering::Relaxed);
                    }
                })
            })
            .collect();
        for worker in workers {
            worker
                .join()
                .map_err(|_| anyhow::anyhow!("a worker panicked"))??;
        }
        anyhow::Ok(())
    })?;
    let (red, seconds) = (red.into_inner(), started.elapsed().as_secs_f64());
    #[allow(clippy::cast_precision_loss)] // only printed
    let hours = simulated_ms.into_inner() as f64 / 3_600_000.0;
    println!(
        "{} seeds, {red} failed; simulated {hours:.2} hours in {seconds:.0} s ({:.2} hours per minute, {jobs} jobs)",
        args.seeds,
        hours * 60.0 / seconds
    );
    Ok(if red == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs a seed in a new process. Returns whether it passed, and the simulated milliseconds.
fn run_in_subprocess(args: &Args, seed: u64) -> anyhow::Result<(bool, u64)> {
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let mut command = Command::new(program);
    command
        .arg("--in-process")
        .args([
            "--seed",
            &seed.to_string(),
            "--seconds",
            &args.seconds.to_string(),
        ])
        .env(SEED_VARIABLE, seed.to_string());
    if let Some(fault) = &args.fault {
        command.args(["--fault", fault]);
    }
    if let Some(environment) = &args.availability {
        command.args(["--availability", &environment.to_string()]);
    }
    if args.exclusive {
        command.arg("--exclusive");
    }
    if args.commands {
        command.arg("--commands");
    }
    #[cfg(feature = "testing")]
    if args.stalled_leader {
        command.arg("--stalled-leader");
    }
    if let Some(trace) = &args.trace {
        command.arg("--trace").arg(trace);
    }
    let output = command.output().context("cannot run a seed")?;
    std::io::stderr().write_all(&output.stderr)?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut lines = text.lines();
    let ms = lines.next().and_then(|line| line.strip_prefix("simulated_ms "));
    let ms = ms.and_then(|ms| ms.parse().ok()).unwrap_or(0);
    let rest: Vec<&str> = lines.collect();
    println!("{}", rest.join("\n"));
    if ms == 0 {
        println!(
            "seed {seed}: FAILED, the process ended with {}\nreproduce with: just simulate --seed {seed}",
            output.status
        );
    }
    Ok((output.status.success(), ms))
}

fn run_seed(args: &Args) -> anyhow::Result<ExitCode> {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .without_time()
        .init();
    if let Some(fault) = &args.fault {
        regent_simulation::seed_fault(fault).map_err(anyhow::Error::msg)?;
    }
    let kept: Option<Box<dyn Write + Send>> = match &args.trace {
        None => None,
        Some(path) => Some(Box::new(std::io::BufWriter::new(
            std::fs::File::create(path).with_context(|| format!("cannot create {}", path.display()))?,
        ))),
    };
    let plan = Plan {
        seed: args.seed,
        faults_ms: args.seconds * 1_000,
        scenario: match args.availability {
            Some(environment) => Scenario::Availability(environment),
            None if args.exclusive => Scenario::Exclusive,
            None if args.commands => Scenario::Commands,
            #[cfg(feature = "testing")]
            None if args.stalled_leader => Scenario::StalledLeader,
            None => Scenario::RandomFaults,
        },
    };
    let report = run(&plan, &Trace::kept(kept))?;
    println!("simulated_ms {}\n{report}", report.simulated_ms);
    Ok(if report.verdict.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
