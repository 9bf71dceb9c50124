//! Conformance tests for implementations of [`Runtime`].
//!
//! Tests of a runtime implement [`Target`], which opens the runtime and provides specifications of test
//! sessions, and then call [`check`]. All runtimes share this suite, so that all keep the same rules. It uses
//! sessions named `conformance-*`, removes them afterwards, and needs a backend without sessions.

mod exclusive;
mod folders;
mod home_user;
mod isolation;
mod programs;
mod restarts;
mod usage;

use std::net::Ipv4Addr;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use regent_types::stream::PortTarget;
use regent_types::{FencingToken, HomeId, SessionName};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

pub use exclusive::check_exclusive;
pub use folders::{check_folders, folder_writer};
pub use home_user::check_home_users;
pub use isolation::{Address, Surroundings, check_containment, check_isolation};
use regent_runtime::fence::FenceError;
use regent_runtime::{
    Exit, HibernateMode, HomeSpec, ObservedState, Runtime, RuntimeError, RuntimeEvent, StartId, StartSpec,
};

/// Timeout for an event. Only a runtime that fails the test waits this long.
const EVENT_TIMEOUT: Duration = Duration::from_mins(1);

/// Interval between connection attempts to a port that is not open yet.
const PORT_INTERVAL: Duration = Duration::from_millis(20);

/// Grace period of stops. The test sessions exit immediately on SIGTERM.
const GRACE: Duration = Duration::from_secs(20);

/// Times after which actions are interrupted: immediately, during their first steps, and shortly before or
/// after their end.
const INTERRUPT_AFTER: [Duration; 6] = [
    Duration::ZERO,
    Duration::from_millis(2),
    Duration::from_millis(10),
    Duration::from_millis(40),
    Duration::from_millis(150),
    Duration::from_millis(600),
];

/// Runtime under test.
pub trait Target: Sync {
    /// Opens the runtime again for the same backend, like a restarted agent.
    fn open(&self) -> Box<dyn Runtime>;

    /// Returns a session that runs until it is stopped, as `sh -c SCRIPT`. `HOME` must name its home folder.
    fn sleeper(&self, session: SessionName) -> StartSpec;

    /// Returns a session that prints the line `one`, then the line `two` to standard error, and runs until it is stopped.
    fn prints_two_lines(&self, session: SessionName) -> StartSpec;

    /// Returns a session that exits with code 7.
    fn exits_with_7(&self, session: SessionName) -> StartSpec;

    /// Returns a session that serves two TCP ports, one of which is its main port. Every connection to one of them
    /// receives the number of the other one as a line, and then its own bytes back.
    fn server(&self, session: SessionName) -> StartSpec;

    /// Returns a session that cannot start, because its program or image does not exist.
    fn broken(&self, session: SessionName) -> StartSpec;

    /// Returns the hibernation modes that behave differently in this runtime.
    fn hibernate_modes(&self) -> &[HibernateMode] {
        &[HibernateMode::Pause, HibernateMode::Restart]
    }

    /// Lists everything that still belongs to a session: processes, folders, containers and volumes, except
    /// its home.
    fn leftovers<'a>(&'a self, session: &'a SessionName) -> BoxFuture<'a, Vec<String>>;
}

/// Describes a broken rule.
#[derive(Debug, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct Violation {
    /// Rule, as a sentence.
    pub rule: &'static str,
    /// Observed behaviour.
    pub what: String,
}

/// Runs all tests. Stops at the first broken rule.
pub async fn check(target: &dyn Target) -> Result<(), Violation> {
    start_and_stop_twice(target).await?;
    starts(target).await?;
    fencing(target).await?;
    for mode in target.hibernate_modes() {
        hibernate_and_wake(target, *mode).await?;
    }
    ports(target).await?;
    programs::logs(target).await?;
    programs::programs(target).await?;
    usage::usage(target).await?;
    exits(target).await?;
    restarts::failure_without_an_agent(target).await?;
    restarts::homes(target).await?;
    restarts::halts(target).await?;
    restarts::grace(target).await?;
    restarts::grace_after_pause(target).await?;
    exclusive::needs_deadlines(target).await?;
    adoption(target).await?;
    interruptions(target).await?;
    take_over(target).await?;
    roll_back(target).await?;
    restarts::remove_homes(target).await
}

async fn start_and_stop_twice(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("repeated starts and stops have no further effect");
    let runtime = target.open();
    let spec = target.sleeper(name("twice"));
    rule.equal(
        "list before the first start",
        rule.ok(runtime.list().await)?.len(),
        0,
    )?;
    let first = rule.ok(runtime.start(&spec).await)?;
    let second = rule.ok(runtime.start(&spec).await)?;
    rule.equal("state", first.state, ObservedState::Running)?;
    rule.equal("result of the second start", &second, &first)?;
    rule.equal("list", rule.ok(runtime.list().await)?, vec![first])?;
    for _ in 0..2 {
        rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
        rule.equal("list after a stop", rule.ok(runtime.list().await)?.len(), 0)?;
        rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;
    }
    // The name can be used again.
    rule.ok(runtime.start(&spec).await)?;
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)
}

async fn starts(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a newer start replaces the older one, and actions on the older one are rejected");
    let runtime = target.open();
    let old = target.sleeper(name("generations"));
    let new = StartSpec {
        start_id: next(old.start_id),
        ..old.clone()
    };
    let first = rule.ok(runtime.start(&old).await)?;
    let second = rule.ok(runtime.start(&new).await)?;
    rule.equal("start id", second.start_id, new.start_id)?;
    rule.that(
        "a new program was started",
        first.pid.is_none() || first.pid != second.pid,
    )?;
    rule.equal("list", rule.ok(runtime.list().await)?, vec![second.clone()])?;
    let stale = |error: &RuntimeError| {
        matches!(error, RuntimeError::StaleStart { have, requested, .. }
            if *have == new.start_id && *requested == old.start_id)
    };
    rule.refused("start of the older start", runtime.start(&old).await, stale)?;
    rule.refused(
        "stop of the older start",
        runtime.stop(&old.session_ref(), GRACE).await,
        stale,
    )?;
    rule.refused(
        "hibernate of the older start",
        runtime.hibernate(&old.session_ref()).await,
        stale,
    )?;
    rule.refused(
        "halt of the older start",
        runtime.halt(&old.session_ref(), GRACE).await,
        stale,
    )?;
    rule.refused(
        "wake of the older start",
        runtime.wake(&old.session_ref()).await,
        stale,
    )?;
    rule.equal(
        "list after the rejected actions",
        rule.ok(runtime.list().await)?,
        vec![second],
    )?;
    rule.ok(runtime.stop(&new.session_ref(), GRACE).await)
}

async fn fencing(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("an older fencing token is rejected, also after a restart of the agent");
    let runtime = target.open();
    let spec = target.sleeper(name("fencing"));
    let newer = FencingToken(spec.token.0 + 1);
    rule.ok(runtime.start(&spec).await)?;
    let raised = StartSpec {
        token: newer,
        ..target.sleeper(name("fencing-newer"))
    };
    rule.ok(runtime.start(&raised).await)?;
    drop(runtime);
    let runtime = target.open();
    let fenced = |error: &RuntimeError| {
        !error.is_retryable()
            && matches!(error, RuntimeError::Fence(FenceError::Fenced { highest, .. }) if *highest == newer)
    };
    let other = StartSpec {
        token: spec.token,
        ..target.sleeper(name("fencing-third"))
    };
    rule.refused("start", runtime.start(&other).await, fenced)?;
    rule.refused("stop", runtime.stop(&spec.session_ref(), GRACE).await, fenced)?;
    rule.refused("hibernate", runtime.hibernate(&spec.session_ref()).await, fenced)?;
    rule.refused("wake", runtime.wake(&spec.session_ref()).await, fenced)?;
    rule.refused("halt", runtime.halt(&spec.session_ref(), GRACE).await, fenced)?;
    rule.equal("sessions", rule.ok(runtime.list().await)?.len(), 2)?;
    for session in [&spec, &raised] {
        let mut session = session.session_ref();
        session.token = newer;
        rule.ok(runtime.stop(&session, GRACE).await)?;
    }
    Ok(())
}

async fn hibernate_and_wake(target: &dyn Target, mode: HibernateMode) -> Result<(), Violation> {
    let rule =
        Rule("repeated hibernates and wakes have no further effect, and a restarted agent sees the state");
    let runtime = target.open();
    let spec = StartSpec {
        hibernate: Some(mode),
        ..newest(target.sleeper(name("hibernate")))
    };
    let session = spec.session_ref();
    let missing = |error: &RuntimeError| matches!(error, RuntimeError::NotFound { .. });
    rule.refused(
        "hibernate of a missing session",
        runtime.hibernate(&session).await,
        missing,
    )?;
    rule.refused("wake of a missing session", runtime.wake(&session).await, missing)?;
    let started = rule.ok(runtime.start(&spec).await)?;
    let mut events = runtime.watch();
    for _ in 0..2 {
        let hibernated = rule.ok(runtime.hibernate(&session).await)?;
        rule.equal("state", hibernated.state, ObservedState::Hibernated)?;
    }
    let again = rule.ok(runtime.start(&spec).await)?;
    rule.equal(
        "state after a repeated start",
        again.state,
        ObservedState::Hibernated,
    )?;
    let other = target.open();
    let listed = rule.ok(other.list().await)?;
    rule.equal(
        "listed state",
        listed.first().map(|s| s.state),
        Some(ObservedState::Hibernated),
    )?;
    for _ in 0..2 {
        let awake = rule.ok(other.wake(&session).await)?;
        rule.equal("state", awake.state, ObservedState::Running)?;
        if mode == HibernateMode::Pause {
            rule.equal("pid", awake.pid, started.pid)?;
        }
    }
    let listed = rule.ok(runtime.list().await)?;
    rule.equal(
        "listed state",
        listed.first().map(|s| s.state),
        Some(ObservedState::Running),
    )?;
    // Hibernating and stopping send no exit events.
    rule.ok(runtime.stop(&session, GRACE).await)?;
    let last = newest(target.exits_with_7(name("hibernate-end")));
    rule.ok(runtime.start(&last).await)?;
    rule.equal(
        "session of the first event",
        exited(rule, &mut events).await?.0,
        last.session.clone(),
    )?;
    rule.ok(runtime.stop(&last.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())
}

async fn ports(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("connections reach the programs of a running session, and nothing else");
    let runtime = target.open();
    let session = name("ports");
    let open = async |start_id, port| {
        let opened = runtime.open(&session, start_id, PortTarget(port));
        opened.await.map(|_| "a connection")
    };
    let missing = |error: &RuntimeError| matches!(error, RuntimeError::NotFound { .. });
    rule.refused(
        "connection to a missing session",
        open(StartId::new(1, 1), None).await,
        missing,
    )?;
    let old = newest(target.server(session.clone()));
    let new = StartSpec {
        start_id: next(old.start_id),
        ..old.clone()
    };
    rule.ok(runtime.start(&old).await)?;
    rule.ok(runtime.start(&new).await)?;
    let start_id = new.start_id;

    let second = exchange(rule, &*runtime, &new, None).await?;
    let main = exchange(rule, &*runtime, &new, Some(second)).await?;
    let again = exchange(rule, &*runtime, &new, Some(main)).await?;
    rule.equal("port named by the main port", again, second)?;

    // This program belongs to no session.
    let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let other = other.and_then(|listener| Ok((listener.local_addr()?.port(), listener)));
    let (port, _listener) = other.map_err(|error| rule.broken(error.to_string()))?;
    let closed = |error: &RuntimeError| matches!(error, RuntimeError::PortUnreachable { .. });
    rule.refused(
        "connection to a port on which no program of the session listens",
        open(start_id, Some(port)).await,
        closed,
    )?;
    let stale = |error: &RuntimeError| matches!(error, RuntimeError::StaleStart { .. });
    rule.refused(
        "connection to the older start",
        open(old.start_id, None).await,
        stale,
    )?;
    let future = |error: &RuntimeError| matches!(error, RuntimeError::StartNotFound { .. });
    rule.refused(
        "connection to a future start",
        open(next(start_id), None).await,
        future,
    )?;

    let wrong = |error: &RuntimeError| matches!(error, RuntimeError::WrongState { .. });
    rule.ok(runtime.hibernate(&new.session_ref()).await)?;
    rule.refused(
        "connection to a hibernated session",
        open(start_id, None).await,
        wrong,
    )?;
    rule.ok(runtime.wake(&new.session_ref()).await)?;
    exchange(rule, &*runtime, &new, None).await?;
    rule.ok(runtime.stop(&new.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&session).await, Vec::new())
}

/// Connects to a port of [`Target::server`], sends data and expects it back. Returns the port that the program names.
async fn exchange(
    rule: Rule,
    runtime: &dyn Runtime,
    spec: &StartSpec,
    port: Option<u16>,
) -> Result<u16, Violation> {
    let exchanged = async {
        // A start returns before the second port is open, and a wake may return before the main port is.
        let stream = loop {
            let opened = runtime.open(&spec.session, spec.start_id, PortTarget(port));
            match opened.await {
                Err(RuntimeError::PortUnreachable { .. }) => tokio::time::sleep(PORT_INTERVAL).await,
                opened => break rule.ok(opened)?,
            }
        };
        let mut stream = BufReader::new(stream);
        let mut named = String::new();
        let done = async {
            stream.read_line(&mut named).await?;
            stream.write_all(b"question\n").await?;
            stream.flush().await?;
            let mut answer = String::new();
            stream.read_line(&mut answer).await?;
            Ok::<_, std::io::Error>(answer)
        };
        let answer = done
            .await
            .map_err(|error| rule.broken(format!("connection to port {port:?}: {error}")))?;
        rule.equal("answer", answer.as_str(), "question\n")?;
        let named = named.trim().parse();
        named.map_err(|error| rule.broken(format!("port in the first line of port {port:?}: {error}")))
    };
    tokio::time::timeout(EVENT_TIMEOUT, exchanged)
        .await
        .unwrap_or_else(|_| Err(rule.broken(format!("no answer from port {port:?} before the timeout"))))
}

async fn exits(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("an exit is reported with its code, stays visible until a stop, and causes no restart");
    let runtime = target.open();
    let mut events = runtime.watch();
    let spec = newest(target.exits_with_7(name("exits")));
    rule.ok(runtime.start(&spec).await)?;
    let event = exited(rule, &mut events).await?;
    rule.equal(
        "event",
        event,
        (spec.session.clone(), spec.start_id, Exit::Code(7)),
    )?;
    let gone = ObservedState::Exited(Exit::Code(7));
    let again = rule.ok(runtime.start(&spec).await)?;
    rule.equal("state after a repeated start", again.state, gone)?;
    let listed = rule.ok(target.open().list().await)?;
    rule.equal(
        "listed states",
        listed.iter().map(|s| s.state).collect(),
        vec![gone],
    )?;
    let wrong = |error: &RuntimeError| matches!(error, RuntimeError::WrongState { .. });
    rule.refused("hibernate", runtime.hibernate(&spec.session_ref()).await, wrong)?;
    rule.refused("wake", runtime.wake(&spec.session_ref()).await, wrong)?;
    let opened = runtime.open(&spec.session, spec.start_id, PortTarget(Some(1)));
    rule.refused("connection", opened.await.map(|_| "a connection"), wrong)?;
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())
}

async fn adoption(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a restarted agent adopts running sessions");
    let runtime = target.open();
    let spec = newest(target.sleeper(name("adoption")));
    let started = rule.ok(runtime.start(&spec).await)?;
    drop(runtime);
    let runtime = target.open();
    rule.equal("list", rule.ok(runtime.list().await)?, vec![started.clone()])?;
    rule.equal(
        "result of a repeated start",
        rule.ok(runtime.start(&spec).await)?,
        started,
    )?;
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())
}

/// Interrupts actions at various points, like a killed agent. Repeating the action must succeed.
async fn interruptions(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("an interrupted action can be repeated and leaves no duplicates");
    for (round, after) in INTERRUPT_AFTER.into_iter().enumerate() {
        // The interrupted stop of the previous round may still be running.
        let spec = newest(target.sleeper(name(&format!("cut-off-{round}"))));
        let session = spec.session_ref();
        let log_interrupt = |what| tracing::debug!(what, ?after, "interrupting action");
        log_interrupt("start");
        interrupt(after, target.open().start(&spec)).await;
        let runtime = target.open();
        let started = rule.ok(runtime.start(&spec).await)?;
        rule.equal("state", started.state, ObservedState::Running)?;
        rule.equal("sessions", rule.ok(runtime.list().await)?.len(), 1)?;
        log_interrupt("hibernate");
        interrupt(after, target.open().hibernate(&session)).await;
        let asleep = rule.ok(runtime.hibernate(&session).await)?;
        rule.equal("state", asleep.state, ObservedState::Hibernated)?;
        log_interrupt("wake");
        interrupt(after, target.open().wake(&session)).await;
        let awake = rule.ok(runtime.wake(&session).await)?;
        rule.equal("state", awake.state, ObservedState::Running)?;
        rule.equal("sessions", rule.ok(target.open().list().await)?.len(), 1)?;
        log_interrupt("stop");
        interrupt(after, target.open().stop(&session, GRACE)).await;
        rule.ok(runtime.stop(&session, GRACE).await)?;
        rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;
    }
    Ok(())
}

/// Starts an action and drops it after a delay.
async fn interrupt<T>(after: Duration, action: BoxFuture<'_, T>) {
    // The action may complete in time or be interrupted. Both are valid.
    let _ = tokio::time::timeout(after, action).await;
}

/// Runs second to last, because the fence stays raised.
async fn take_over(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a takeover fences off the previous leader, and the new leader can manage its sessions");
    let before = target.open();
    let after = target.open();
    let spec = newest(target.sleeper(name("taken-over")));
    let started = rule.ok(before.start(&spec).await)?;
    let newer = latest(spec.token);
    rule.ok(after.take_over(newer).await)?;
    rule.ok(after.take_over(newer).await)?;
    rule.equal("list", rule.ok(after.list().await)?, vec![started])?;
    let fenced = |error: &RuntimeError| matches!(error, RuntimeError::Fence(_));
    let mut session = spec.session_ref();
    let late = newest(target.sleeper(name("too-late")));
    rule.refused("start by the previous leader", before.start(&late).await, fenced)?;
    rule.refused(
        "hibernate by the previous leader",
        before.hibernate(&session).await,
        fenced,
    )?;
    rule.refused(
        "stop by the previous leader",
        before.stop(&session, GRACE).await,
        fenced,
    )?;
    rule.refused(
        "takeover by the previous leader",
        before.take_over(spec.token).await,
        fenced,
    )?;
    session.token = newer;
    rule.ok(after.stop(&session, GRACE).await)?;
    for spec in [&spec, &late] {
        rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;
    }
    Ok(())
}

async fn roll_back(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a failed start returns a permanent error and leaves nothing behind");
    let runtime = target.open();
    let mut spec = target.broken(name("broken"));
    spec.token = latest(newest(spec.clone()).token);
    for _ in 0..2 {
        rule.refused("start", runtime.start(&spec).await, |error| !error.is_retryable())?;
        rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;
        rule.equal("sessions", rule.ok(runtime.list().await)?.len(), 0)?;
    }
    Ok(())
}

/// Returns a temporary home for a test session. Sessions with different names get different homes.
pub fn home(session: &str) -> HomeSpec {
    let hash = session.bytes().fold(0_u32, |hash, byte| {
        hash.wrapping_mul(31).wrapping_add(byte.into())
    });
    HomeSpec {
        id: HomeId(hash.into()),
        may_create: true,
        is_persistent: false,
    }
}

/// Returns the id of a later start of the same session.
fn next(start_id: StartId) -> StartId {
    StartId::new(start_id.session.0, start_id.revision.0 + 1)
}

fn name(what: &str) -> SessionName {
    SessionName::new(format!("conformance-{what}")).expect("the name is valid")
}

/// Returns the token to which [`take_over`] raises the fence, given the token of the previous tests.
fn latest(token: FencingToken) -> FencingToken {
    FencingToken(token.0 + 1)
}

/// Sets the token to which [`fencing`] has raised the fence.
fn newest(mut spec: StartSpec) -> StartSpec {
    spec.token.0 += 1;
    spec
}

async fn exited(
    rule: Rule,
    events: &mut BoxStream<'static, RuntimeEvent>,
) -> Result<(SessionName, StartId, Exit), Violation> {
    let news = |event: &RuntimeEvent| {
        !matches!(
            event,
            RuntimeEvent::Progress { .. } | RuntimeEvent::Changed { .. } | RuntimeEvent::Rescheduled(_)
        )
    };
    let mut exits = events.filter(|event| std::future::ready(news(event)));
    match tokio::time::timeout(EVENT_TIMEOUT, exits.next()).await {
        Ok(Some(RuntimeEvent::Exited {
            session,
            start_id,
            exit,
            ..
        })) => Ok((session, start_id, exit)),
        Ok(other) => Err(rule.broken(format!("expected an exit event, got {other:?}"))),
        Err(_) => Err(rule.broken("no event before the timeout".to_owned())),
    }
}

#[derive(Clone, Copy)]
struct Rule(&'static str);

impl Rule {
    fn broken(self, what: String) -> Violation {
        Violation { rule: self.0, what }
    }

    fn ok<T>(self, result: Result<T, RuntimeError>) -> Result<T, Violation> {
        result.map_err(|error| self.broken(format!("{error} ({error:?})")))
    }

    fn that(self, what: &str, holds: bool) -> Result<(), Violation> {
        if holds {
            Ok(())
        } else {
            Err(self.broken(format!("not true: {what}")))
        }
    }

    #[expect(clippy::needless_pass_by_value, reason = "callers pass temporary values")]
    fn equal<T: PartialEq + std::fmt::Debug>(self, what: &str, is: T, should: T) -> Result<(), Violation> {
        if is == should {
            Ok(())
        } else {
            Err(self.broken(format!("{what}: expected {should:?}, got {is:?}")))
        }
    }

    fn refused<T: std::fmt::Debug>(
        self,
        what: &str,
        result: Result<T, RuntimeError>,
        right: impl Fn(&RuntimeError) -> bool,
    ) -> Result<(), Violation> {
        match result {
            Err(error) if right(&error) => Ok(()),
            Err(error) => Err(self.broken(format!("{what} was rejected with the wrong error: {error:?}"))),
            Ok(done) => Err(self.broken(format!("{what} was not rejected: {done:?}"))),
        }
    }
}
