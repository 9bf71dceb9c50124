//! Rules for the files of a session that is halted or started again.

use regent_types::UserId;

use super::{GRACE, Rule, Target, Violation, exited, name, newest, programs};
use crate::{Exit, ObservedState, Runtime, StartSpec, Stop};

pub(super) async fn homes(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a newer generation of the same owner keeps the home, also after a failed start");
    let runtime = target.open();
    let mut spec = newest(target.sleeper(name("homes")));
    let broken = |after: &StartSpec| StartSpec {
        generation: after.generation + 1,
        user_id: after.user_id,
        ..newest(target.broken(after.session.clone()))
    };
    rule.equal(
        "starts in the first home",
        count_start(rule, &*runtime, &spec).await?,
        1,
    )?;
    spec.generation += 1;
    rule.equal(
        "starts after a restart",
        count_start(rule, &*runtime, &spec).await?,
        2,
    )?;

    rule.refused("broken start", runtime.start(&broken(&spec)).await, |_| true)?;
    spec.generation += 2;
    rule.equal(
        "starts after a failed one",
        count_start(rule, &*target.open(), &spec).await?,
        3,
    )?;

    spec.generation += 1;
    spec.user_id = UserId(spec.user_id.0 + 1);
    rule.equal(
        "starts of another owner",
        count_start(rule, &*runtime, &spec).await?,
        1,
    )?;

    let last = broken(&spec);
    rule.refused("broken start", runtime.start(&last).await, |_| true)?;
    rule.ok(runtime.stop(&last.session_ref(), Stop::with_grace(GRACE)).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())
}

pub(super) async fn halts(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("a halt ends the program without an event and keeps the home");
    let runtime = target.open();
    let mut events = runtime.watch();
    let mut spec = newest(target.sleeper(name("halts")));
    rule.ok(runtime.halt(&spec.session_ref(), GRACE).await)?;
    let modes = std::iter::once(None).chain(target.hibernate_modes().iter().copied().map(Some));
    for (earlier, mode) in modes.enumerate() {
        spec.generation += 1;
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
    rule.ok(runtime.stop(&spec.session_ref(), Stop::with_grace(GRACE)).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())?;

    let last = newest(target.exits_with_7(name("halts-end")));
    rule.ok(runtime.start(&last).await)?;
    rule.equal(
        "session of the first event",
        exited(rule, &mut events).await?.0,
        last.session.clone(),
    )?;
    rule.ok(runtime.stop(&last.session_ref(), Stop::with_grace(GRACE)).await)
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
