//! `regent lease hold`: runs a program while holding a lease.
//!
//! A holder may act while its lease is *valid*. Each renewal extends the validity, which ends before another candidate can
//! acquire the lease ([`regent_client::guard`]).
//!
//! - `holder` and `supervisor` run in the `hold` process, which renews the lease and reports its validity to the watchdog.
//!   `agent serve` takes the place of `hold` for its actions.
//! - `watchdog` is a separate process and the parent of the program. It stops the program in time, even if `hold` was
//!   killed or is frozen. [`regent_linux::watchdog::Plan`] decides when, `messages` is the protocol between both processes.
//! - `backstop` is the parent of the watchdog, and covers a watchdog that is killed or frozen.
//! - `descendants` makes all three subreapers, so each of them can kill whatever the program has started.
//! - `launcher` starts the program so that it dies with the watchdog.
//! - `group` signals the program's process group, `terminal` gives it access to the terminal.
//!
//! ```text
//! hold -> backstop (sh) -> watchdog -> program -> its descendants
//! ```
//!
//! Invariant: all descendants of the program have ended before the lease is no longer valid, whatever happens to `hold`, to the
//! watchdog, to both, or to any single node of the cluster. docs/reference/elections.md lists what is not covered.

mod backstop;
mod descendants;
mod exit_code;
mod group;
mod holder;
mod launcher;
pub(crate) mod messages;
mod signals;
pub(crate) mod supervisor;
mod terminal;
mod watchdog;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser as _, Subcommand as _};
use regent_client::{Error, LeaderElector};
use regent_types::duration::HumanDuration;
use regent_types::{Code, LeaseName};

use crate::global_options::GlobalOptions;
use crate::{client_warnings, cluster_client, output, tokio_runtime};

/// Time without the lease after which `hold` prints that it is waiting.
const WAITING_NOTICE_DELAY: Duration = Duration::from_secs(1);

const HELP: &str = "\
The program and all processes that it has started, also daemons, are stopped (SIGTERM, then
SIGKILL) before another candidate can acquire the lease, even if this command is killed or frozen.
The signals TERM, INT, HUP, QUIT, USR1 and USR2 are forwarded to the program. Its environment
contains REGENT_LEASE_NAME and REGENT_LEASE_TOKEN, the fencing token. With a --ttl below 3s, the
failure of a cluster node can also stop the program.

Examples:
  Run a service on one machine at a time, with others as standby:
  regent lease hold prod/scheduler -- ./scheduler --port 80

  Run a cron job on one of several machines; the others skip it:
  regent lease hold jobs/nightly --wait 0 --at-least 5m -- ./nightly.sh

Exit codes:
  N      exit code of the program, or 128 + N if signal N ended it
  123    another candidate held the lease until --wait was over
  124    the lease was lost, so the program was stopped
  125    this command failed, or no node responded within --wait
  126    the program cannot be executed
  127    the program was not found
  2      wrong usage";

/// Flags of `regent lease hold`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct HoldArgs {
    /// Name of the lease.
    name: LeaseName,
    /// Time until the lease expires without renewal.
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    ttl: HumanDuration,
    /// Maximum time to wait for the lease; 0 tries once [default: unlimited].
    #[arg(long, value_name = "DURATION")]
    wait: Option<HumanDuration>,
    /// Keep the lease at least this long, even if the program ends earlier.
    #[arg(long, value_name = "DURATION")]
    at_least: Option<HumanDuration>,
    /// Run the program in its own PID namespace, which the kernel ends as a whole.
    ///
    /// Its descendants then end even if this command and both its helper processes are killed together. The program sees only
    /// its own processes. Needs root or unprivileged user namespaces.
    #[arg(long)]
    pid_namespace: bool,
    /// Description of the holder, shown to others [default: HOSTNAME/PID].
    #[arg(long)]
    holder: Option<String>,
    /// Program to run, with its arguments.
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

/// The helper processes, as subcommands of `regent internal`.
#[derive(Debug, clap::Parser)]
enum Helper {
    /// Run the watchdog, and kill all processes that it leaves behind.
    Backstop(watchdog::WatchdogArgs),
    /// Run the program, and stop it before the lease ends.
    Watchdog {
        /// Name of the abstract socket of the backstop.
        #[arg(long)]
        backstop: String,
        #[command(flatten)]
        args: watchdog::WatchdogArgs,
    },
    /// Start the program so that it dies with the watchdog.
    Launch(launcher::LaunchArgs),
}

/// Runs the helper process that the arguments name, if any. Call it before the command line is parsed: building the whole tree of
/// commands in each of the three helpers would take most of the time that a program needs to start.
pub(crate) fn run_internal() -> Option<ExitCode> {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let [internal, name, ..] = &arguments[..] else {
        return None;
    };
    if internal != "internal" || !Helper::has_subcommand(name.to_str()?) {
        return None;
    }
    Some(match Helper::parse_from(arguments) {
        Helper::Backstop(args) => backstop::main(&args),
        Helper::Watchdog { backstop, args } => watchdog::main(&args, &backstop),
        Helper::Launch(args) => launcher::main(&args),
    })
}

/// Runs the command. Errors get an exit code of their own, to distinguish them from exit codes of the program.
pub(crate) fn run(args: HoldArgs, global: &GlobalOptions) -> ExitCode {
    client_warnings::start();
    let code = tokio_runtime::single_threaded()
        .context("cannot start")
        .and_then(|runtime| runtime.block_on(hold(args, global)));
    ExitCode::from(code.unwrap_or_else(|error| {
        output::error(&error);
        exit_code::HOLD_FAILED
    }))
}

async fn hold(args: HoldArgs, global: &GlobalOptions) -> anyhow::Result<u8> {
    let mut signals = holder::ForwardedSignals::new().context("cannot install signal handlers")?;
    let holder = args.holder.clone().unwrap_or_else(default_holder);
    let ttl = Duration::from_millis(args.ttl.millis());
    let name = args.name.clone();
    let client = cluster_client::connect(global)?;
    let mut elector = LeaderElector::new(client.clone(), name.clone(), holder).ttl(ttl);
    if let Some(wait) = args.wait {
        elector = elector.wait(wait.duration());
    }
    // Without this message, waiting for a held lease would look the same as waiting for a wrong URL.
    let print_notice = async {
        loop {
            tokio::time::sleep(WAITING_NOTICE_DELAY).await;
            // The client library reports unreachable nodes itself.
            if !matches!(client.lease(&name).await, Err(Error::Unreachable { .. })) {
                break;
            }
        }
        output::note(&format!(
            "waiting for lease {name}; `regent lease get {name}` shows its holder"
        ));
        std::future::pending::<!>().await
    };
    let leadership = tokio::select! {
        campaigned = elector.campaign() => match campaigned {
            Ok(leadership) => leadership,
            Err(error) => {
                let is_held = error.code() == Some(Code::LeaseHeld);
                let error = cluster_client::with_hint(error.into());
                if is_held {
                    output::error(&error);
                    return Ok(exit_code::LEASE_HELD);
                }
                return Err(error);
            }
        },
        never = print_notice => match never {},
        // Closing the connection also removes this candidate from the queue.
        signal = signals.next() => return Ok(exit_code::for_signal(signal)),
    };
    let code = holder::run(&leadership, &args, &mut signals).await;
    // Only now, after the program has ended.
    if let Err(error) = leadership.resign().await {
        let error = anyhow::Error::new(error);
        output::error(&error.context("failed to release the lease; it will expire after its TTL"));
    }
    code
}

/// Returns a path to the running executable for helper processes. They must have the same version as this process. So if a
/// package upgrade replaced or deleted the file while `hold` was running, the path refers to the old file.
fn own_executable() -> PathBuf {
    let path = std::env::current_exe().ok();
    path.filter(|path| path.exists())
        .unwrap_or_else(|| PathBuf::from("/proc/self/exe"))
}

fn default_holder() -> String {
    let name = rustix::system::uname();
    format!("{}/{}", name.nodename().to_string_lossy(), std::process::id())
}
