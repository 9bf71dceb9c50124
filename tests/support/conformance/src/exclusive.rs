//! Rules for exclusive sessions. Their processes are found in `/proc`, so the sessions must run on this machine.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures::StreamExt as _;
use regent_linux::deadlines::{Deadline, Deadlines, now};
use regent_linux::lifeline::{ProcessId, stat};
use regent_types::FencingToken;
use regent_types::agent::Isolation;
use regent_types::stream::LogRequest;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{EVENT_TIMEOUT, GRACE, Rule, Target, Violation, name, newest, programs};
use regent_runtime::{
    Exclusive, Exit, HibernateMode, Observed, ObservedState, Runtime, RuntimeError, StartSpec,
};

/// Gives the schedule its widest margins: SIGTERM 8 s, SIGKILL 2 s and the kernel's timer 1 s before the deadline.
const VALIDITY_MS: u64 = 40_000;
/// Time from a renewal to its deadline. Shorter than the validity, so that the test is.
const REMAINING_MS: u64 = 14_000;
/// Interval of renewals, and of checks of a condition.
const INTERVAL: Duration = Duration::from_millis(50);
/// Script that survives SIGTERM, as does its child in another kernel session.
const STUBBORN: &str = "trap 'echo terminated' TERM; setsid sh -c 'trap \"\" TERM; echo ready; sleep 1000' & \
     while :; do wait; done";
/// Script that locks the pipe of its output at SIGTERM, so that process 1 of a sandbox cannot close it and exit.
const LOCKING: &str = "exec python3 -c 'import os, signal, socket
pipe = os.open(\"/dev/stdout\", os.O_WRONLY); a, b = socket.socketpair()
signal.signal(signal.SIGTERM, lambda *_: os.sendfile(pipe, a.fileno(), None, 1))
print(\"ready\", flush=True); os.close(1); os.close(2); signal.pause()'";

/// Runs the tests of exclusive sessions. [`Target::sleeper`] must run `sh -c SCRIPT`.
pub async fn check_exclusive(target: &dyn Target) -> Result<(), Violation> {
    starts(target).await?;
    permits(target).await?;
    exits(target).await?;
    deadlines(target).await
}

pub(super) async fn needs_deadlines(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a runtime without deadlines rejects exclusive sessions");
    let runtime = target.open();
    if runtime.deadlines().is_some() {
        return Ok(());
    }
    let spec = newest(exclusive(target.sleeper(name("exclusive")), 1));
    rule.refused("start", runtime.start(&spec).await, is_invalid)
}

async fn starts(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("an exclusive session starts only with a valid deadline of its own grant");
    let runtime = target.open();
    let _lease = Lease::renew(&*runtime, 1);
    write(runtime.deadlines().expect("the lease has checked it"), 2, now());
    for token in [2, 3] {
        let spec = script(target, "late", token, STUBBORN);
        rule.refused("start", start(&*runtime, &spec).await, |error| {
            error.is_retryable() && error.to_string().contains("host lease")
        })?;
        rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;
    }
    let broken = exclusive(target.broken(name("broken")), 1);
    rule.refused(
        "start of a missing program",
        start(&*runtime, &broken).await,
        is_invalid,
    )?;
    let mut pausing = script(target, "pausing", 1, STUBBORN);
    pausing.hibernate = Some(HibernateMode::Pause);
    rule.refused("start with pausing", runtime.start(&pausing).await, is_invalid)
}

async fn permits(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("an exclusive session runs only with the permit of its start");
    let runtime = target.open();
    let _lease = Lease::renew(&*runtime, 7);
    let spec = script(target, "permits", 7, STUBBORN);
    rule.refused("start without a permit", runtime.start(&spec).await, |error| {
        error.to_string().contains("permit")
    })?;
    rule.ok(start(&*runtime, &spec).await)?;
    prints(rule, &*runtime, &spec, "ready").await?;
    let permits = runtime.deadlines().expect("the lease has checked it").permits();
    let revoke = || permits.revoke(&spec.session, spec.start_id).ok();
    rule.equal("revocation while the program runs", revoke(), Some(false))?;
    ends_with(rule, &*runtime, &spec, Exit::Fenced).await?;
    rule.equal("revocation after its end", revoke(), Some(true))
}

async fn exits(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("the watchdog passes on signals and the exit of the program");
    let runtime = target.open();
    let _lease = Lease::renew(&*runtime, 4);
    for (text, exit) in [
        ("setsid sleep 1000 & exit 7", Exit::Code(7)),
        ("kill -KILL $$", Exit::Signal(9)),
        ("kill -TERM $$", Exit::Signal(15)),
    ] {
        let spec = script(target, "exits", 4, text);
        rule.ok(start(&*runtime, &spec).await)?;
        ends_with(rule, &*runtime, &spec, exit).await?;
    }
    let spec = script(target, "exits", 4, "exit 161");
    rule.ok(start(&*runtime, &spec).await)?;
    let code = if runtime.isolation() == Isolation::Sandbox {
        161
    } else {
        255
    };
    ends_with(rule, &*runtime, &spec, Exit::Code(code)).await?;
    for (text, grace, exit) in [
        (
            // The child reports, because it would miss a SIGTERM that arrives while it still has the handler of its parent.
            "trap 'sleep 0.2; exit 3' TERM; sh -c 'echo ready; exec sleep 1000' & wait",
            GRACE,
            Exit::Code(3),
        ),
        (STUBBORN, Duration::ZERO, Exit::Signal(9)),
    ] {
        let spec = script(target, "halts", 4, text);
        rule.ok(start(&*runtime, &spec).await)?;
        prints(rule, &*runtime, &spec, "ready").await?;
        rule.ok(runtime.halt(&spec.session_ref(), grace).await)?;
        ends_with(rule, &*runtime, &spec, exit).await?;
    }
    Ok(())
}

async fn deadlines(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("all processes of an exclusive session end before the last deadline of its grant");
    let runtime = target.open();
    let ending = Lease::renew(&*runtime, 5);
    let _lasting = Lease::renew(&*runtime, 6);
    let woken = script(target, "woken", 6, "sleep 1000 & wait");
    rule.ok(start(&*runtime, &woken).await)?;
    rule.ok(runtime.hibernate(&woken.session_ref()).await)?;
    rule.equal("processes during hibernation", processes(&woken), Vec::new())?;
    rule.ok(runtime.wake(&woken.session_ref()).await)?;

    let [expiring, frozen] = ["expiring", "frozen"].map(|what| script(target, what, 5, STUBBORN));
    let is_sandbox = runtime.isolation() == Isolation::Sandbox;
    let locking = is_sandbox.then(|| script(target, "locking", 5, LOCKING));
    let fenced: Vec<_> = [&expiring, &frozen].into_iter().chain(&locking).collect();
    for spec in &fenced {
        rule.ok(start(&*runtime, spec).await)?;
        prints(rule, &*runtime, spec, "ready").await?;
    }
    let _program = programs::start(rule, &*runtime, &frozen, &["sleep", "1000"], false).await?;
    let (between, watchdog, parent) = ancestors(rule, &frozen)?;
    // A container depends on its init. A sandbox depends on no process.
    let others = is_sandbox.then(|| [between, vec![parent]].concat());
    for process in others.into_iter().flatten().chain([watchdog]) {
        signal(process, Signal::STOP);
    }
    let deadline = ending.end();
    let is_gone = async || fenced.iter().all(|spec| processes(spec).is_empty());
    let gone = until(rule, "the end of all processes", is_gone).await;
    let gone_at = now();
    signal(parent, Signal::CONT);
    gone?;
    rule.that("the processes ended before the deadline", gone_at < deadline)?;
    prints(rule, &*runtime, &expiring, "terminated").await?;
    for spec in fenced {
        ends_with(rule, &*target.open(), spec, Exit::Fenced).await?;
    }

    // This session started first, so only renewals can have kept it running.
    signal(ancestors(rule, &woken)?.1, Signal::KILL);
    ends_with(rule, &*runtime, &woken, Exit::Fenced).await
}

/// Thread that renews the deadline of a grant until it is dropped.
struct Lease(mpsc::Sender<()>, JoinHandle<u64>);

impl Lease {
    fn renew(runtime: &dyn Runtime, token: u64) -> Self {
        let deadlines = runtime
            .deadlines()
            .expect("the runtime runs exclusive sessions")
            .clone();
        let renew = move || write(&deadlines, token, now() + REMAINING_MS);
        let mut last = renew();
        let (sender, dropped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while dropped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                last = renew();
            }
            last
        });
        Self(sender, thread)
    }

    /// Stops the renewals. Returns the last deadline.
    fn end(self) -> u64 {
        drop(self.0);
        self.1.join().expect("renewals do not panic")
    }
}

/// Starts a session with a permit, as the agent does.
async fn start(runtime: &dyn Runtime, spec: &StartSpec) -> Result<Observed, RuntimeError> {
    let permits = runtime
        .deadlines()
        .expect("the runtime runs exclusive sessions")
        .permits();
    let granted = permits.grant(&spec.session, spec.start_id, spec.token, || Ok(()));
    granted.expect("the test can write its data folder");
    runtime.start(spec).await
}

fn write(deadlines: &Deadlines, token: u64, valid_until: u64) -> u64 {
    let deadline = Deadline {
        valid_until,
        validity_ms: VALIDITY_MS,
    };
    // Fails after the test has removed the folder.
    let _ = deadlines.write(FencingToken(token), deadline);
    valid_until
}

fn exclusive(mut spec: StartSpec, token: u64) -> StartSpec {
    spec.exclusive = Some(Exclusive {
        host_token: FencingToken(token),
    });
    spec.start_id.revision.0 = 99;
    spec
}

fn script(target: &dyn Target, what: &str, token: u64, text: &str) -> StartSpec {
    let mut spec = exclusive(target.sleeper(name(what)), token);
    spec.args = vec!["-c".to_owned(), text.to_owned()];
    spec.env
        .insert("MARK".to_owned(), format!("mark-{what}-{}-", std::process::id()));
    spec
}

fn is_invalid(error: &RuntimeError) -> bool {
    matches!(error, RuntimeError::InvalidSpec { .. })
}

/// Waits for the exit of a session, checks it, and removes the session.
async fn ends_with(rule: Rule, runtime: &dyn Runtime, spec: &StartSpec, exit: Exit) -> Result<(), Violation> {
    let state = async || {
        let listed = runtime.list().await.ok()?;
        Some(listed.iter().find(|found| found.session == spec.session)?.state)
    };
    until(rule, "an exit", async || {
        state().await != Some(ObservedState::Running)
    })
    .await?;
    rule.equal(
        spec.session.as_str(),
        state().await,
        Some(ObservedState::Exited(exit)),
    )?;
    until(rule, "the end of all processes", async || {
        processes(spec).is_empty()
    })
    .await?;
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)
}

async fn prints(rule: Rule, runtime: &dyn Runtime, spec: &StartSpec, word: &str) -> Result<(), Violation> {
    until(rule, word, async || {
        let request = LogRequest::default();
        let Ok(log) = runtime.logs(&spec.session, spec.start_id, &request).await else {
            return false;
        };
        let pieces: Vec<_> = log.collect().await;
        let bytes: Vec<u8> = pieces.into_iter().flatten().flatten().collect();
        String::from_utf8_lossy(&bytes).contains(word)
    })
    .await
}

async fn until(rule: Rule, what: &str, holds: impl AsyncFn() -> bool) -> Result<(), Violation> {
    let waited = timeout(EVENT_TIMEOUT, async {
        while !holds().await {
            sleep(INTERVAL).await;
        }
    });
    waited
        .await
        .map_err(|_| rule.broken(format!("timed out waiting for: {what}")))
}

/// Returns the running processes that have the environment of a session.
fn processes(spec: &StartSpec) -> Vec<ProcessId> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let marked = pids.filter(|pid| read(*pid, "environ").contains(&spec.env["MARK"]));
    marked.filter_map(|pid| ProcessId::of(pid).ok()).collect()
}

/// Returns the processes between the program and its watchdog, the watchdog, and the parent of the watchdog.
fn ancestors(rule: Rule, spec: &StartSpec) -> Result<(Vec<ProcessId>, ProcessId, ProcessId), Violation> {
    let is_watchdog = |process: &ProcessId| read(process.pid, "cmdline").contains("internal\0guard");
    let parent = |process: &ProcessId| ProcessId::of(stat(process.pid).ok()?.ppid.unsigned_abs()).ok();
    let programs = processes(spec)
        .into_iter()
        .filter(|process| !is_watchdog(process));
    let program = programs.min_by_key(|process| process.start);
    let chain: Vec<_> = std::iter::successors(program.as_ref().and_then(parent), parent).collect();
    let at = chain.iter().position(is_watchdog);
    let at = at.ok_or_else(|| rule.broken(format!("{} does not run below a watchdog", spec.session)))?;
    Ok((chain[..at].to_vec(), chain[at], chain[at + 1]))
}

fn read(pid: u32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

fn signal(process: ProcessId, signal: Signal) {
    if let Ok(Some(handle)) = process.open() {
        let _ = handle.signal(signal);
    }
}
