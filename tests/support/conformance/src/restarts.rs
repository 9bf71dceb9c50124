//! Rules for a session that fails, is halted or is started again, and for its files.

use std::time::{Duration, Instant};

use regent_types::{HomeId, Revision, UserId};

use super::{
    EVENT_TIMEOUT, GRACE, PORT_INTERVAL, Rule, Target, Violation, exited, latest, name, newest, next,
    programs,
};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{
    Exit, FULL_GRACE, HibernateMode, ObservedState, Runtime, RuntimeError, StartId, StartSpec,
};

/// Time for which no agent runs. The job fails in the first half. A kubelet would restart a container within the second.
const AGENT_OUTAGE: Duration = Duration::from_secs(5);

/// Regression: Kubernetes ran such a job again, and the session ended with the success of that run.
pub(super) async fn failure_without_an_agent(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a job that fails while its agent is down has run once, and has failed");
    let runtime = target.open();
    let reader = newest(target.sleeper(name("unwatched")));
    let mut job = reader.clone();
    "cd; [ -e starts ] && is_again=1; echo job >>starts; [ -z $is_again ] || exit 0; \
     until [ -e fail ]; do sleep 0.05; done; sleep 1; exit 3"
        .clone_into(&mut job.args[1]);
    rule.ok(runtime.start(&job).await)?;
    let program = programs::start(rule, &*runtime, &job, &["sh", "-c", "cd; : >fail"], false).await?;
    programs::end(rule, program).await?;
    drop(runtime);
    // The rule is about something that must not happen, so no condition can end this wait.
    tokio::time::sleep(AGENT_OUTAGE).await;

    let runtime = target.open();
    let deadline = Instant::now() + EVENT_TIMEOUT;
    let mut state = ObservedState::Running;
    while state == ObservedState::Running && Instant::now() < deadline {
        // The control plane repeats a start whose result it has not received.
        state = rule.ok(runtime.start(&job).await)?.state;
        tokio::time::sleep(PORT_INTERVAL).await;
    }
    rule.equal("state", state, ObservedState::Exited(Exit::Code(3)))?;

    let reader = StartSpec {
        start_id: next(job.start_id),
        ..reader
    };
    let lines = count_start(rule, &*runtime, &reader).await?;
    rule.equal("lines of the job and the next start", lines, 2)?;
    rule.ok(runtime.stop(&reader.session_ref(), GRACE).await)
}

pub(super) async fn homes(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a start gets the home with its id, and only `remove_home` deletes that");
    let runtime = target.open();
    let mut spec = newest(target.sleeper(name("homes")));
    let broken = |after: &StartSpec| StartSpec {
        start_id: next(after.start_id),
        user_id: after.user_id,
        ..newest(target.broken(after.session.clone()))
    };
    rule.equal(
        "starts in the first home",
        count_start(rule, &*runtime, &spec).await?,
        1,
    )?;
    spec.start_id.revision.0 += 1;
    rule.equal(
        "starts after a restart",
        count_start(rule, &*runtime, &spec).await?,
        2,
    )?;

    rule.refused("broken start", runtime.start(&broken(&spec)).await, |_| true)?;
    spec.start_id.revision.0 += 2;
    rule.equal(
        "starts after a failed one",
        count_start(rule, &*target.open(), &spec).await?,
        3,
    )?;

    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    let mut other = StartSpec {
        session: name("homes-next"),
        ..spec.clone()
    };
    other.home.may_create = false;
    // An operator can assign a home to another user.
    other.user_id = UserId(spec.user_id.0 + 1);
    rule.equal(
        "starts of the next session",
        count_start(rule, &*runtime, &other).await?,
        4,
    )?;
    let listed = rule.ok(runtime.list().await)?;
    rule.equal(
        "listed home",
        listed.first().map(|one| one.notes.home),
        Some(spec.home.id),
    )?;

    let mut successor = other.clone();
    successor.start_id = StartId::new(50, 50);
    successor.home.id = HomeId(50);
    successor.home.may_create = true;
    rule.equal(
        "starts of a later session of that name",
        count_start(rule, &*runtime, &successor).await?,
        1,
    )?;
    let created = rule.ok(spec.new_home())?;
    rule.that(
        "the home is listed",
        rule.ok(runtime.homes().await)?.contains(&created),
    )?;

    stamps(target, spec.home.id, successor.home.id).await?;

    rule.ok(runtime.halt(&successor.session_ref(), GRACE).await)?;
    for home in [spec.home.id, successor.home.id, successor.home.id] {
        rule.ok(runtime.remove_home(home, spec.token).await)?;
    }
    rule.that(
        "the home is gone",
        !rule.ok(runtime.homes().await)?.contains(&created),
    )?;
    other.start_id = StartId::new(60, 60);
    let missing = |error: &RuntimeError| matches!(error, RuntimeError::HomeNotFound { .. });
    rule.refused("start without its home", runtime.start(&other).await, missing)?;
    rule.ok(runtime.stop(&other.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&other.session).await, Vec::new())
}

/// Deletes the homes of all earlier tests.
pub(super) async fn remove_homes(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("all homes can be listed and deleted");
    let runtime = target.open();
    let token = latest(newest(target.sleeper(name("last"))).token);
    for home in rule.ok(runtime.homes().await)? {
        rule.ok(runtime.remove_home(home.home_id, token).await)?;
    }
    rule.equal("homes", rule.ok(runtime.homes().await)?, Vec::new())
}

pub(super) async fn halts(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a halt ends the program without an event and keeps the home");
    let runtime = target.open();
    let mut events = runtime.watch();
    let mut spec = newest(target.sleeper(name("halts")));
    rule.ok(runtime.halt(&spec.session_ref(), GRACE).await)?;
    let modes = std::iter::once(None).chain(target.hibernate_modes().iter().copied().map(Some));
    for (earlier, mode) in modes.enumerate() {
        spec.start_id.revision.0 += 1;
        spec.hibernate = mode;
        rule.equal("starts", count_start(rule, &*runtime, &spec).await?, earlier + 1)?;
        if mode.is_some() {
            rule.ok(runtime.hibernate(&spec.session_ref()).await)?;
        }
        for _ in 0..2 {
            rule.ok(runtime.halt(&spec.session_ref(), GRACE).await)?;
            let listed = rule.ok(target.open().list().await)?;
            let state = listed.first().map(|session| session.state);
            let has_exited = matches!(state, Some(ObservedState::Exited(exit)) if exit != Exit::Unknown);
            rule.that(&format!("{state:?} is a known exit"), has_exited)?;
        }
    }
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;

    let last = newest(target.exits_with_7(name("halts-end")));
    rule.ok(runtime.start(&last).await)?;
    rule.equal(
        "session of the first event",
        exited(rule, &mut events).await?.0,
        last.session.clone(),
    )?;
    rule.ok(runtime.stop(&last.session_ref(), GRACE).await)
}

pub(super) async fn grace(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a handler for SIGTERM can run programs until the `stopTimeout` of its own start");
    let runtime = target.open();
    let mut spec = newest(target.sleeper(name("grace")));
    for (timeout, work, log) in [(60, 1, ""), (1, 9, "1 0\n"), (60, 0, "1 0\n")] {
        spec.start_id.revision.0 += 1;
        spec.stop_timeout = Some(Duration::from_secs(timeout));
        spec.args[1] = format!(
            r"cd; trap 'sleep {work}; echo {work} $? >>log; exit' TERM; sleep 1000 & touch log {work}; wait"
        );
        rule.ok(runtime.start(&spec).await)?;
        let read = format!("cd; until [ -e {work} ]; do sleep 0.05; done; cat log");
        let program = programs::start(rule, &*runtime, &spec, &["sh", "-c", &read], false).await?;
        rule.equal(
            "results of the handlers",
            programs::end(rule, program).await?.0.as_str(),
            log,
        )?;
    }
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)
}

pub(super) async fn grace_after_pause(target: &dyn Target) -> Result<(), Violation> {
    if !target.hibernate_modes().contains(&HibernateMode::Pause) {
        return Ok(());
    }
    let rule = Rule("a stop lets a paused session handle SIGTERM");
    let runtime = target.open();
    let mut spec = newest(target.sleeper(name("paused-grace")));
    let successor = StartSpec {
        start_id: next(spec.start_id),
        ..spec.clone()
    };
    spec.hibernate = Some(HibernateMode::Pause);
    spec.stop_timeout = Some(Duration::from_mins(1));
    "cd; trap 'sleep 1 && echo handled >>starts; exit' TERM; sleep 1000 & : >ready; wait"
        .clone_into(&mut spec.args[1]);
    rule.ok(runtime.start(&spec).await)?;
    let wait = ["sh", "-c", "cd; until [ -e ready ]; do sleep 0.05; done"];
    let program = programs::start(rule, &*runtime, &spec, &wait, false).await?;
    programs::end(rule, program).await?;

    rule.ok(runtime.hibernate(&spec.session_ref()).await)?;
    rule.ok(runtime.stop(&spec.session_ref(), FULL_GRACE).await)?;
    let lines = count_start(rule, &*runtime, &successor).await?;
    rule.equal("lines of the handler and the next start", lines, 2)?;
    rule.ok(runtime.stop(&successor.session_ref(), GRACE).await)
}

/// Starts a session and adds a line to a file in its home. Returns the number of lines.
async fn count_start(rule: Rule, runtime: &dyn Runtime, spec: &StartSpec) -> Result<usize, Violation> {
    rule.ok(runtime.start(spec).await)?;
    let command = [
        "sh",
        "-c",
        "echo start >> \"$HOME/starts\" && cat \"$HOME/starts\"",
    ];
    let program = programs::start(rule, runtime, spec, &command, false).await?;
    let (stdout, stderr, code) = programs::end(rule, program).await?;
    rule.equal("errors and exit code", (stderr.as_str(), code), ("", 0))?;
    Ok(stdout.lines().count())
}

async fn stamps(target: &dyn Target, home: HomeId, other: HomeId) -> Result<(), Violation> {
    let rule = Rule("a stamp belongs to one home, and only grows");
    let missing = HomeId(51);
    let writer = target.open();
    for (home, value) in [(home, 9), (home, 12), (home, 10), (missing, 5)] {
        rule.ok(writer
            .raise_home_stamp(home, HomeStamp::Assignment, Revision(value))
            .await)?;
    }
    let reader = target.open();
    for (home, stamp, expected) in [
        (home, HomeStamp::Assignment, 12),
        (home, HomeStamp::Origin, 0),
        (other, HomeStamp::Assignment, 0),
        (missing, HomeStamp::Assignment, 0),
    ] {
        rule.equal(
            "stamp",
            rule.ok(reader.home_stamp(home, stamp).await)?,
            Revision(expected),
        )?;
    }
    Ok(())
}
