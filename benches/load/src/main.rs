//! Measures etcd and Regent alternately, with the same workloads on the same machine and file system.
//!
//! This file controls the order of the measurements. [`cluster`] starts and stops three members of each system,
//! [`workloads`] contains the workloads, [`load`] runs the clients, [`measure`] defines values and goals, and
//! [`report`] presents the results. [`commands`] is a separate comparison with NATS.

mod args;
mod cloud;
mod cluster;
mod commands;
mod disk;
mod export;
mod grpc;
mod http;
mod load;
mod machine;
mod measure;
mod output;
mod pace;
mod process;
mod relay;
mod report;
mod rpc;
mod workloads;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;

use args::Args;
use cluster::etcd::Etcd;
use cluster::{Cluster, QUIET, Site, System};
use machine::Machine;
use measure::{Measured, Metric, Row};
use output::say;
use report::Report;
use workloads::{Place, Settings, Work};

/// File name of Regent's executable.
const PROGRAM: &str = "regent";
/// Exit code that shells use for programs that were stopped with Ctrl-C.
const ENDED_BY_SIGNAL: u8 = 130;

fn main() -> anyhow::Result<ExitCode> {
    process::guarded()?;
    workloads::streams::program::serve_if_requested()?;
    process::many_files()?;
    let args = Args::read();
    // One thread needs the least CPU, and the generator shares the CPU with the servers.
    let mut builder = if args.threads > 1 {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = builder.worker_threads(args.threads.into()).enable_all().build()?;
    runtime.block_on(async {
        tokio::select! {
            result = run(&args) => result,
            // Dropping the other future stops all processes that it started.
            signal = signal() => signal,
        }
    })
}

async fn signal() -> anyhow::Result<ExitCode> {
    let mut term = tokio::signal::unix::signal(SignalKind::terminate())?;
    tokio::select! {
        ctrl_c = tokio::signal::ctrl_c() => ctrl_c?,
        _ = term.recv() => {}
    }
    Ok(ExitCode::from(ENDED_BY_SIGNAL))
}

async fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let chosen = |work: &Work| args.only.is_empty() || args.only.iter().any(|only| only == work.name());
    let works: Vec<Work> = Work::all().into_iter().filter(chosen).collect();
    for only in &args.only {
        ensure!(
            works.iter().any(|work| work.name() == only),
            "--only: there is no work {only:?}"
        );
    }
    let data = args.data.clone().unwrap_or_else(|| own("target/data"));
    std::fs::create_dir_all(&data)?;
    let bench = Bench {
        args,
        regent: program(args, &data)?,
        data: &data,
    };
    let settings = args.settings()?;
    let disk = settings.cloud.as_ref().map_or(&data, |cloud| &cloud.disks[0]);
    let machine = Machine::of(disk, args.disk_for())?;
    say(machine.text());
    let out = args.out.clone().unwrap_or_else(|| own("target/report"));
    if args.commands {
        commands::run(&bench.node_command(), args.rounds.into(), &settings, &data, &out).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let systems = systems(args)?;
    let mut report = Report {
        time: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        machine,
        versions: Vec::new(),
        regent_args: args.regent_arg.clone(),
        rows: rows(&works, &settings),
        settings,
        measured: Vec::new(),
    };
    for round in 0..usize::from(args.rounds) {
        // The systems take turns at being first, because the second one finds a warmer machine.
        let mut turns = systems.clone();
        if round % 2 == 1 {
            turns.reverse();
        }
        for system in turns {
            // A smoke test runs all workloads of a system on one cluster.
            for works in works.chunk_by(|a, b| args.smoke || a.place() == b.place()) {
                let place = works[0].place();
                // Workloads with their own cluster run only in the first round, and repeat their trials themselves.
                if round > 0 && place != Place::Shared {
                    continue;
                }
                let works: Vec<Work> = works
                    .iter()
                    .copied()
                    .filter(|work| system == System::Regent || !work.is_regent_only())
                    .collect();
                if !works.is_empty() {
                    bench.measure(system, round, &works, &mut report).await?;
                }
            }
        }
    }
    say(format!("\n{}", report.text()));
    report.write(&out)?;
    say(format!("\nbench.json and bench.md are in {}", out.display()));
    Ok(if report.failures().is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns the rows of all workloads. If the request rate is fixed, it is not a goal.
fn rows(works: &[Work], settings: &Settings) -> Vec<Row> {
    let mut rows: Vec<Row> = works.iter().flat_map(|work| work.rows(settings)).collect();
    if settings.plan.rate.is_some() {
        for row in &mut rows {
            row.goals.retain(|goal| goal.metric != Metric::Rate);
        }
    }
    rows
}

/// Returns the systems to measure in this order.
fn systems(args: &Args) -> anyhow::Result<Vec<System>> {
    let mut systems = vec![System::Etcd, System::Regent];
    systems.retain(|system| args.system.is_none_or(|only| only == *system));
    ensure!(
        !systems.contains(&System::Etcd) || Etcd::program().is_some(),
        "etcd is not installed; install the package etcd-server, or pass --system regent"
    );
    Ok(systems)
}

/// Copies Regent's executable, so that a build during the benchmark cannot replace it.
fn program(args: &Args, data: &Path) -> anyhow::Result<TempDir> {
    let program = match &args.regent {
        Some(regent) => regent.clone(),
        None => build()?,
    };
    let folder = tempfile::Builder::new().prefix("program-").tempdir_in(data)?;
    std::fs::copy(&program, folder.path().join(PROGRAM))
        .with_context(|| format!("no program: {}", program.display()))?;
    Ok(folder)
}

/// Builds Regent with the profile and the allocator of the container image.
fn build() -> anyhow::Result<PathBuf> {
    let workspace = own("../..").canonicalize()?;
    let target = workspace.join("target");
    let status = std::process::Command::new("cargo")
        .args([
            "build",
            "--profile",
            "dist",
            "--locked",
            "--package",
            "regent",
            "--features",
            "jemalloc",
            "--target-dir",
        ])
        .arg(&target)
        .current_dir(&workspace)
        .status()
        .context("cargo")?;
    ensure!(status.success(), "Regent could not be built");
    Ok(target.join("dist").join(PROGRAM))
}

/// Returns a path in the folder of this package.
fn own(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

struct Bench<'a> {
    args: &'a Args,
    regent: TempDir,
    data: &'a Path,
}

impl Bench<'_> {
    /// Returns the start of the command line of a node.
    fn node_command(&self) -> Vec<String> {
        let program = self.regent.path().join(PROGRAM).display().to_string();
        [&[program, "server".to_owned()], &self.args.regent_arg[..]].concat()
    }

    /// Measures workloads that share a cluster on one system. The cluster has a new folder, which is kept if
    /// something fails.
    async fn measure(
        &self,
        system: System,
        round: usize,
        works: &[Work],
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let folder = tempfile::Builder::new().prefix("bench-").tempdir_in(self.data)?;
        let failures = report.failures_of_measured();
        let measured = self.measure_in(folder.path(), system, round, works, report).await;
        if measured.is_err() {
            let kept = folder.keep();
            return measured
                .with_context(|| format!("{}; its logs are in {}", system.name(), kept.display()));
        }
        if report.failures_of_measured() > failures {
            say(format!(
                "{}: something failed; its logs are in {}",
                system.name(),
                folder.keep().display()
            ));
        }
        measured
    }

    async fn measure_in(
        &self,
        folder: &Path,
        system: System,
        round: usize,
        works: &[Work],
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let settings = report.settings.clone();
        // Writes cached data of the previous cluster to disk, so that this cluster does not have to wait for it.
        if !self.args.smoke {
            rustix::fs::sync();
        }
        let site = Site::new(folder, settings.cloud.as_ref())?;
        let mut cluster = Cluster::start(system, &site, &self.node_command()).await?;
        if round == 0 && !report.versions.iter().any(|(known, _)| *known == system) {
            report.versions.push((system, cluster.version().to_owned()));
        }
        if works.iter().any(|work| work.place() == Place::Shared) {
            cluster.prepare(settings.records).await?;
        }
        for work in works {
            let cores = cluster.settle(settings.settle).await;
            if cores > QUIET {
                say(format!(
                    "the members of {} still use {cores:.2} cores",
                    system.name()
                ));
            }
            let rows: Vec<Row> = work.rows(&settings);
            let results = work.run(&mut cluster, &settings).await;
            for result in results.with_context(|| format!("the work {:?}", work.name()))? {
                let row = &rows[result.row];
                let measured = Measured {
                    row: row.id.clone(),
                    system,
                    round,
                    values: result.values,
                    failure: result.failure,
                };
                say(report::line(row, &measured));
                report.measured.push(measured);
            }
        }
        cluster.end();
        Ok(())
    }
}
