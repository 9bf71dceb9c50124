//! Rules for the logs of sessions and the programs that users start in them.

use futures::StreamExt as _;
use regent_types::LogTime;
use regent_types::exec::Channel;
use regent_types::stream::{ExecRequest, LogRequest};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::{EVENT_TIMEOUT, GRACE, Rule, Target, Violation, name, newest};
use regent_runtime::exec::{LogStream, NOT_FOUND, StartedProgram, detached};
use regent_runtime::{Runtime, RuntimeError, StartSpec};

pub(super) async fn logs(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("the log has both outputs with their times, and ends with the session");
    let runtime = target.open();
    let spec = newest(target.prints_two_lines(name("logs")));
    let missing = |error: &RuntimeError| matches!(error, RuntimeError::NotFound { .. });
    let request = |follow, tail| LogRequest {
        follow,
        tail,
        ..LogRequest::default()
    };
    let whole = request(true, None);
    let opened = runtime.logs(&spec.session, spec.start_id, &whole).await;
    rule.refused("log of a missing session", opened.map(|_| "a log"), missing)?;
    rule.ok(runtime.start(&spec).await)?;
    let mut log = rule.ok(runtime.logs(&spec.session, spec.start_id, &whole).await)?;
    let lines = read_lines(rule, &mut log, 2).await?;
    rule.equal(
        "lines",
        texts(rule, &lines)?,
        vec!["one".to_owned(), "two".to_owned()],
    )?;
    let last = rule.ok(runtime
        .logs(&spec.session, spec.start_id, &request(false, Some(1)))
        .await);
    let last = read_lines(rule, &mut last?, usize::MAX).await?;
    rule.equal(
        "last line",
        last.lines().collect(),
        vec![lines.lines().last().unwrap_or_default()],
    )?;
    let since = LogRequest {
        since: LogTime::of_line(last.as_bytes()),
        ..LogRequest::default()
    };
    let since = rule.ok(runtime.logs(&spec.session, spec.start_id, &since).await);
    rule.equal(
        "lines since the last one",
        read_lines(rule, &mut since?, usize::MAX).await?,
        last,
    )?;
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    rule.equal(
        "lines after the stop",
        read_lines(rule, &mut log, usize::MAX).await?,
        String::new(),
    )
}

pub(super) async fn programs(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("programs run in the session with input, separate outputs, exit code and signals");
    let runtime = target.open();
    let spec = newest(target.sleeper(name("programs")));
    rule.ok(runtime.start(&spec).await)?;

    let script = "echo \"$REGENT_SESSION\"; echo error >&2; cat; exit 3";
    let mut program = start(rule, &*runtime, &spec, &["sh", "-c", script], false).await?;
    let mut stdin = program
        .stdin
        .take()
        .ok_or_else(|| rule.broken("no input".to_owned()))?;
    // More than all buffers on the way.
    let input = "0123456789abcde\n".repeat(20_000);
    let bytes = input.as_bytes();
    // Closes the input at its end.
    let written = async move {
        stdin.write_all(bytes).await?;
        stdin.shutdown().await
    };
    let (written, ended) = tokio::join!(written, end(rule, program));
    written.map_err(|error| rule.broken(error.to_string()))?;
    let (stdout, stderr, code) = ended?;
    rule.that(
        "all input comes back",
        stdout == format!("{}\n{input}", spec.session),
    )?;
    rule.equal("errors and exit code", (stderr.as_str(), code), ("error\n", 3))?;

    let program = start(rule, &*runtime, &spec, &["no-such-program"], false).await?;
    rule.equal(
        "exit code of a missing program",
        end(rule, program).await?.2,
        i32::from(NOT_FOUND),
    )?;

    let program = start(
        rule,
        &*runtime,
        &spec,
        &["sh", "-c", "[ -t 0 ] && [ -t 1 ] && echo terminal"],
        true,
    );
    let (stdout, _, code) = end(rule, program.await?).await?;
    rule.equal(
        "output in a terminal",
        (stdout.as_str(), code),
        ("terminal\r\n", 0),
    )?;

    let program = start(rule, &*runtime, &spec, &["sleep", "1000"], false).await?;
    program.control.signal("TERM").await;
    rule.equal("exit code after a signal", end(rule, program).await?.2, 128 + 15)?;

    let request = ExecRequest {
        command: vec!["sleep".to_owned(), "1000".to_owned()],
        detach: true,
        ..ExecRequest::default()
    };
    let program = rule.ok(runtime
        .exec(&spec.session, spec.start_id, &detached(&request))
        .await)?;
    rule.equal("exit code of a detached start", end(rule, program).await?.2, 0)?;

    rule.ok(runtime.hibernate(&spec.session_ref()).await)?;
    let wrong = |error: &RuntimeError| matches!(error, RuntimeError::WrongState { .. });
    let started = runtime.exec(&spec.session, spec.start_id, &request).await;
    rule.refused(
        "program in a hibernated session",
        started.map(|_| "a program"),
        wrong,
    )?;
    // Also ends the detached program.
    rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    rule.equal("leftovers", target.leftovers(&spec.session).await, Vec::new())
}

pub(super) async fn start(
    rule: Rule,
    runtime: &dyn Runtime,
    spec: &StartSpec,
    command: &[&str],
    tty: bool,
) -> Result<StartedProgram, Violation> {
    let request = ExecRequest {
        command: command.iter().map(|&word| word.to_owned()).collect(),
        tty,
        stdin: true,
        ..ExecRequest::default()
    };
    rule.ok(runtime.exec(&spec.session, spec.start_id, &request).await)
}

/// Waits for the end of a program. Returns its outputs and exit code.
pub(super) async fn end(rule: Rule, mut program: StartedProgram) -> Result<(String, String, i32), Violation> {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let ended = timeout(EVENT_TIMEOUT, async {
        while let Some(piece) = program.output.next().await {
            match piece.map_err(|error| rule.broken(error.to_string()))? {
                (Channel::Stderr, bytes) => stderr.extend_from_slice(&bytes),
                (_, bytes) => stdout.extend_from_slice(&bytes),
            }
        }
        program.exit.await.map_err(|error| rule.broken(error))
    });
    let code = ended
        .await
        .unwrap_or_else(|_| Err(rule.broken("the program did not end".to_owned())))?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok((text(stdout), text(stderr), code))
}

/// Reads this many lines, or all until the end of the log.
async fn read_lines(rule: Rule, log: &mut LogStream, count: usize) -> Result<String, Violation> {
    let mut text = Vec::new();
    let read = timeout(EVENT_TIMEOUT, async {
        while text.split(|byte| *byte == b'\n').count() <= count
            && let Some(bytes) = log.next().await
        {
            text.extend_from_slice(&bytes.map_err(|error| rule.broken(error.to_string()))?);
        }
        Ok(())
    });
    read.await
        .unwrap_or_else(|_| Err(rule.broken("the log did not continue or end".to_owned())))?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Returns the lines without their times, which must be ordered.
fn texts(rule: Rule, lines: &str) -> Result<Vec<String>, Violation> {
    let times: Vec<_> = lines
        .lines()
        .map(|line| LogTime::of_line(line.as_bytes()))
        .collect();
    rule.that(
        "each line has a time",
        times.iter().all(Option::is_some) && times.is_sorted(),
    )?;
    Ok(lines
        .lines()
        .map(|line| line[LogTime::LENGTH + 1..].to_owned())
        .collect())
}
