//! Rule for the measured usage of sessions.

use regent_types::observe::SessionUsage;
use tokio::time::Instant;

use super::programs::start;
use super::{EVENT_TIMEOUT, GRACE, Rule, Target, Violation, name, newest};
use regent_runtime::RuntimeError;

/// Keeps 16 MiB in a variable, and uses all the CPU that it gets. Its children end quickly, so only their parent knows their time.
const LOAD: &str = "sleep 1000 & sleep 1000 & x=a; for i in 1 2 3 4 5 6 7 8 9 10 11 12; do x=$x$x$x$x; done
    while :; do (i=0; while [ $i -lt 2000 ]; do i=$((i + 1)); done); done";

pub(super) async fn usage(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("the usage contains all programs of the session, and nothing else");
    let runtime = target.open();
    let idle = newest(target.sleeper(name("idle")));
    let busy = newest(target.sleeper(name("busy")));
    let missing = |error: &RuntimeError| matches!(error, RuntimeError::NotFound { .. });
    let measured = runtime.usage(&idle.session, idle.start_id).await;
    rule.refused("usage of a missing session", measured, missing)?;
    // The kernel charges the cache of shared programs to the session that reads them first, which can be the idle one. The load exceeds that.
    rule.ok(runtime.start(&busy).await)?;
    rule.ok(runtime.start(&idle).await)?;
    let load = start(rule, &*runtime, &busy, &["sh", "-c", LOAD], false).await?;
    let is_plausible = |idle: SessionUsage, busy: SessionUsage| {
        idle.processes >= 1
            && idle.memory_bytes > 0
            && busy.processes >= idle.processes + 3
            && busy.memory_bytes >= idle.memory_bytes + (2 << 20)
            && (idle.cpu_millis + 10..2_000).contains(&busy.cpu_millis)
    };
    let deadline = Instant::now() + EVENT_TIMEOUT;
    loop {
        let (of_idle, of_busy) = tokio::join!(
            runtime.usage(&idle.session, idle.start_id),
            runtime.usage(&busy.session, busy.start_id)
        );
        let of_idle = rule.ok(of_idle)?;
        let of_busy = rule.ok(of_busy)?;
        if is_plausible(of_idle, of_busy) {
            break;
        }
        if Instant::now() >= deadline {
            return Err(rule.broken(format!("idle: {of_idle:?}; busy: {of_busy:?}")));
        }
    }
    load.control.signal("KILL").await;
    rule.ok(runtime.hibernate(&idle.session_ref()).await)?;
    let wrong = |error: &RuntimeError| matches!(error, RuntimeError::WrongState { .. });
    let measured = runtime.usage(&idle.session, idle.start_id).await;
    rule.refused("usage of a hibernated session", measured, wrong)?;
    for spec in [idle, busy] {
        rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    }
    Ok(())
}
