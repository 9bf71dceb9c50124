//! Programs that a user starts in a session, and logs.
//!
//! Docker and Kubernetes cannot send signals to such a program. [`in_shell`] therefore starts it through the shell of the
//! container, which first prints its process id and then becomes the program. [`take_pid`] reads this id, and [`kill`]
//! returns the command that sends a signal to it.
//!
//! Invariant: the user's variables take effect only in the last step of that shell. They are never arguments, which engines
//! put into their events and audit logs.

use std::io;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Shared};
use futures::stream::{self, BoxStream, StreamExt as _};
use regent_types::SessionName;
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio_util::io::ReaderStream;

use super::RuntimeError;

/// Lines of a log, in pieces of any size. Each line begins with a [`LogTime`](regent_types::LogTime) and a space.
pub type LogStream = BoxStream<'static, io::Result<Bytes>>;
/// Output of a program, from [`Channel::Stdout`] and [`Channel::Stderr`].
pub type ProgramOutput = BoxStream<'static, io::Result<(Channel, Bytes)>>;
/// Exit code of a program, or the error of the engine.
pub type ProgramExit = Shared<BoxFuture<'static, Result<i32, String>>>;

/// Exit code of a shell if the program cannot be executed.
pub const CANNOT_EXECUTE: u8 = 126;
/// Exit code of a shell if the program does not exist.
pub const NOT_FOUND: u8 = 127;
/// Shells add the number of the signal that killed a program to this exit code.
pub const SIGNAL_BASE: i32 = 128;
/// Size of the pieces in which output is read.
const READ_BYTES: usize = 32 << 10;
/// Maximum length of a process id with its line break.
const MAX_PID_BYTES: usize = 12;
/// Maximum pieces of standard error that may arrive before the process id. The two outputs have no common order.
const MAX_EARLY_PIECES: usize = 256;

/// Terminal type of programs in a terminal, unless the user sets another one.
pub const TERM: &str = "xterm-256color";
/// Variable from which the script of [`in_shell`] takes the result of [`exports`].
pub const EXPORTS: &str = "REGENT_EXPORTS";
/// Variable with the process id of the session's program, if that is not 1. Its output leads to the log.
pub const MAIN_PID: &str = "REGENT_MAIN_PID";
/// Prefix of the variables that name the free port that replaces a port of the template, in a session without a network of its own.
pub const ASSIGNED_PORT: &str = "REGENT_PORT_";

/// Starts the program in the background, unless it does not exist or cannot be executed.
const START_DETACHED: &str = r#"case $1 in */*)
  [ ! -e "$1" ] || { [ -f "$1" ] && [ -x "$1" ]; } || { echo "$1: cannot execute" >&2; exit 126; }
esac
command -v "$1" >/dev/null || { echo "$1: not found" >&2; exit 127; }
exec "$@" </dev/null >/dev/null 2>&1 &"#;
/// Sends a signal to the process group of the program. Omits `--`, for which busybox fails after sending the signal.
const KILL: &str = r#"kill "-$1" "-$2" 2>/dev/null || kill "-$1" "$2""#;

/// A program that was started in a session.
pub struct StartedProgram {
    /// Standard input, if it was requested.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Output. Ends when all processes have closed it.
    pub output: ProgramOutput,
    /// Exit code. Completes only when all that the program itself wrote can be read from `output` without waiting. Is an
    /// error if output may have been lost.
    pub exit: ProgramExit,
    /// Controls the running program.
    pub control: Box<dyn ProgramControl>,
}

/// Controls a program that was started in a session.
#[async_trait]
pub trait ProgramControl: Send + Sync {
    /// Changes the size of the terminal. Does nothing without a terminal.
    async fn resize(&self, size: TerminalSize);

    /// Sends a signal, such as `INT`, to the program and its children. Does nothing after its end.
    async fn signal(&self, signal: &'static str);
}

/// Returns the command that starts a program through the shell of its container. The shell runs `prologue` first.
pub fn in_shell(request: &ExecRequest, prologue: &str) -> Vec<String> {
    let mut lines = vec![prologue.to_owned()];
    if request.tty {
        // Set the size before printing the process id, so that `stty` cannot undo a later resize.
        let TerminalSize { width, height } = request.size;
        lines.push(format!(
            "stty rows {height} cols {width} >/dev/null 2>&1; export TERM={TERM}"
        ));
    }
    lines.push(r#"echo "$$""#.to_owned());
    if let Some(cwd) = &request.cwd {
        // Start a relative path with `./`. Without that prefix, `cd` would search `CDPATH`, and give `-` a meaning.
        let start = if cwd.starts_with('/') { "" } else { "./" };
        let cwd = cwd.replace('\'', r"'\''");
        lines.push(format!("cd -P '{start}{cwd}' || exit {CANNOT_EXECUTE}"));
    }
    if !request.env.is_empty() {
        lines.push(format!(
            "apply() {{ unset {EXPORTS}; eval \"$2\"; }}; apply '\n' \"${EXPORTS}\" || exit {CANNOT_EXECUTE}"
        ));
    }
    lines.push(r#"exec "$@""#.to_owned());
    script(&lines.join("\n"), &request.command)
}

/// Returns one line of shell code that sets the variables of a request, if it has any. `${1}` is a line break.
pub fn exports(request: &ExecRequest) -> Option<String> {
    let mut line = "export".to_owned();
    for (name, value) in &request.env {
        line.push_str(" \"");
        for character in name.chars().chain(['=']).chain(value.chars()) {
            match character {
                '\n' => line.push_str("${1}"),
                '"' | '$' | '`' | '\\' => line.extend(['\\', character]),
                _ => line.push(character),
            }
        }
        line.push('"');
    }
    (!request.env.is_empty()).then_some(line)
}

/// Returns the error for a request that needs a shell in a container without one.
pub fn lacks_shell(session: &SessionName, action: &'static str) -> RuntimeError {
    RuntimeError::WrongState {
        session: session.clone(),
        action,
        state: "has no working /bin/sh; use an image with a shell".to_owned(),
    }
}

/// Returns a request that starts a program in the background.
pub fn detached(request: &ExecRequest) -> ExecRequest {
    ExecRequest {
        command: script(START_DETACHED, &request.command),
        tty: false,
        stdin: false,
        ..request.clone()
    }
}

/// Returns the command that sends a signal to a program started by [`in_shell`].
pub fn kill(pid: u32, signal: &str) -> Vec<String> {
    script(KILL, &[signal.to_owned(), pid.to_string()])
}

/// Returns the command that runs a script with the shell of a container.
pub fn script(script: &str, arguments: &[String]) -> Vec<String> {
    let shell = ["/bin/sh", "-c", script, "sh"];
    shell
        .into_iter()
        .map(str::to_owned)
        .chain(arguments.iter().cloned())
        .collect()
}

/// Takes the process id from the start of standard output, and returns it with the remaining output. Returns `None` if the
/// shell could not be started.
///
/// After an error, the program may be running and must not be started again.
pub async fn take_pid(mut output: ProgramOutput) -> Result<Option<(u32, ProgramOutput)>, RuntimeError> {
    let failed = |error: io::Error| RuntimeError::Engine {
        what: "cannot read the output of the program".to_owned(),
        retryable: false,
        source: error.into(),
    };
    let mut stdout = BytesMut::new();
    let mut early = Vec::new();
    while let Some((channel, bytes)) = output.next().await.transpose().map_err(failed)? {
        if channel == Channel::Stderr {
            if early.len() == MAX_EARLY_PIECES {
                return Err(failed(io::Error::other("the shell did not print its process id")));
            }
            early.push(Ok((channel, bytes)));
            continue;
        }
        stdout.extend_from_slice(&bytes);
        if let Some(end) = stdout.iter().position(|byte| *byte == b'\n') {
            let pid = String::from_utf8_lossy(&stdout.split_to(end + 1))
                .trim_end()
                .parse();
            if !stdout.is_empty() {
                early.push(Ok((channel, stdout.freeze())));
            }
            return Ok(pid
                .ok()
                .map(|pid| (pid, stream::iter(early).chain(output).boxed())));
        }
        if stdout.len() > MAX_PID_BYTES {
            break;
        }
    }
    Ok(None)
}

/// Returns the output of a program from one of its pipes.
pub fn output_of(output: Option<impl AsyncRead + Send + 'static>, channel: Channel) -> ProgramOutput {
    let output = output.map(|output| ReaderStream::with_capacity(output, READ_BYTES));
    let output = stream::iter(output).flatten();
    output.map(move |read| Ok((channel, read?))).boxed()
}

/// Returns the same output, and a receiver that is notified when it ends or is dropped.
pub fn notify_at_end(output: ProgramOutput) -> (ProgramOutput, oneshot::Receiver<()>) {
    let (sender, ended) = oneshot::channel();
    let notify = stream::once(async move { drop(sender) }).filter_map(|()| std::future::ready(None));
    (output.chain(notify).boxed(), ended)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn pid_is_taken_from_the_output() {
        use Channel::{Stderr, Stdout};
        for (pieces, expected) in [
            (vec![(Stdout, "12\n")], Some("12:")),
            (
                vec![(Stdout, "1"), (Stdout, "2\r\nout"), (Stdout, "put")],
                Some("12:output"),
            ),
            (vec![(Stderr, "7\n"), (Stdout, "12\n")], Some("12:7\n")),
            (vec![(Stderr, "early\n"), (Stdout, "12\n")], Some("12:early\n")),
            (vec![(Stdout, "no such file or directory")], None),
            (vec![(Stdout, "no\nshell\n")], None),
            (vec![], None),
        ] {
            let output = stream::iter(pieces.clone()).map(|(channel, text)| Ok((channel, Bytes::from(text))));
            let mut taken = None;
            if let Some((pid, rest)) = take_pid(output.boxed()).await.unwrap() {
                let rest = rest.map(|piece| piece.unwrap().1.to_vec()).concat().await;
                taken = Some(format!("{pid}:{}", String::from_utf8_lossy(&rest)));
            }
            assert_eq!(taken.as_deref(), expected, "{pieces:?}");
        }
        let broken = stream::iter([Err(io::ErrorKind::ConnectionReset.into())]);
        assert!(take_pid(broken.boxed()).await.is_err());
    }

    #[test]
    fn variables_pass_the_shell_unchanged_and_are_no_arguments() {
        let value: String = ('\x01'..='\u{180}')
            .chain(" $1 ${1} `id` \\\n\n1".chars())
            .collect();
        let request = ExecRequest {
            command: ["printenv", "ODD", EXPORTS].map(str::to_owned).into(),
            env: [("ODD".to_owned(), value.clone())].into(),
            ..ExecRequest::default()
        };
        let (command, exports) = (in_shell(&request, ""), exports(&request).unwrap());
        assert!(!exports.contains('\n') && !command[2].contains("ODD"));
        let mut shell = Command::new(&command[0]);
        let output = shell.args(&command[1..]).env(EXPORTS, exports).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.split_once('\n').unwrap().1, value + "\n");
    }

    #[test]
    fn scripts_start_detach_and_kill_a_program() {
        let run = |command: Vec<String>| Command::new(&command[0]).args(&command[1..]).output().unwrap();
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let request = |command: &str| ExecRequest {
            command: words(command),
            detach: true,
            ..ExecRequest::default()
        };
        let started = run(in_shell(&request("printf %s a$b"), ""));
        assert!(started.stdout.ends_with(b"\na$b"));
        assert_eq!(run(detached(&request("/")).command).status.code(), Some(126));
        assert_eq!(
            run(detached(&request("no-such-program")).command).status.code(),
            Some(i32::from(NOT_FOUND))
        );
        assert!(run(detached(&request("true")).command).status.success());
        let mut sleeper = Command::new("sleep").arg("600").spawn().unwrap();
        assert!(run(kill(sleeper.id(), "TERM")).status.success());
        assert_eq!(sleeper.wait().unwrap().code(), None);
    }
}
