//! `regent session exec`: runs a program in a session.
//!
//! Exits with the code of the program, as `docker exec` does: 125 if Regent failed, 126 if the program cannot be executed, 127
//! if it does not exist, and 128 plus the number of a signal that killed it.

use std::io::{self, IsTerminal as _, stdin};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};
use regent_client::{ProgramEvent, ProgramInput, ProgramOutput};
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use regent_types::exec::TIMED_OUT;
use regent_types::stream::ExecRequest;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::global_options::GlobalOptions;
use crate::os::{self, RawTerminal, terminal_size};
use crate::terminal_filter::{Permit, TerminalFilter};
use crate::{cluster_client, output, pairs, tokio_runtime};

pub(super) const EXEC_HELP: &str = "\
Examples:
  regent session exec web -- ls -l /tmp                Run a program
  regent session exec -it web -- bash                  Open a shell
  regent session exec -w src -e CC=clang web -- make   Choose a directory and a variable
  tar c . | regent session exec -i web -- tar x        Pass data to a program

Exit codes: the code of the program; 124 after --timeout, 125 if Regent failed, 126 and 127 if the program cannot be executed
or does not exist.";

/// Exit code if Regent failed.
const FAILED: u8 = 125;
/// Exit code of a program that was killed by SIGPIPE, for a closed output.
const OUTPUT_CLOSED: u8 = 141;
/// Size of the pieces in which the input is read.
const READ_BYTES: usize = 32 << 10;
/// Pieces of input that wait for the network.
const INPUT_QUEUE: usize = 4;
/// Time for the program to end after SIGTERM or SIGHUP. A signal waits behind input that the program does not read.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `regent session exec`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExecArgs {
    /// Pass standard input to the program.
    #[arg(short, long)]
    interactive: bool,
    /// Run the program in a terminal.
    #[arg(short, long)]
    tty: bool,
    /// Let the program run in the background, without input and output.
    #[arg(short, long, conflicts_with_all = ["interactive", "tty", "timeout"])]
    detach: bool,
    /// Directory of the program [default: that of the session].
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Environment variable; repeatable. Without a value, passes that of this shell, if it has one.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Kill the program and its process group after this time, such as 30s.
    #[arg(long, value_name = "DURATION")]
    timeout: Option<HumanDuration>,
    /// Name of the session.
    name: SessionName,
    /// Program and arguments.
    #[arg(trailing_var_arg = true, required = true, value_name = "PROGRAM")]
    command: Vec<String>,
}

impl ExecArgs {
    /// Returns the flags of `exec -i NAME -- COMMAND`.
    pub(super) fn interactive(name: SessionName, command: Vec<String>) -> Self {
        Self {
            interactive: true,
            tty: false,
            detach: false,
            workdir: None,
            env: Vec::new(),
            timeout: None,
            name,
            command,
        }
    }
}

/// Runs the program and returns its exit code.
pub(crate) fn run(args: ExecArgs, global: &GlobalOptions) -> ExitCode {
    let executed = tokio_runtime::single_threaded()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| {
            let executed = runtime.block_on(execute(args, global));
            // A thread may still wait for input.
            runtime.shutdown_background();
            executed.map_err(cluster_client::with_hint)
        });
    let code = match executed {
        Ok(code) => code,
        Err(error) if output::is_closed(&error) => OUTPUT_CLOSED,
        Err(error) => {
            output::error(&error);
            FAILED
        }
    };
    ExitCode::from(code)
}

async fn execute(args: ExecArgs, global: &GlobalOptions) -> anyhow::Result<u8> {
    ensure!(
        !(args.tty && args.interactive) || stdin().is_terminal(),
        "standard input is not a terminal; remove --tty"
    );
    let client = cluster_client::connect(global)?;
    let variables = args
        .env
        .iter()
        .filter_map(|variable| match variable.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((variable.clone(), std::env::var(variable).ok()?)),
        });
    // Before the size is read, so that no change is missed.
    let resized = if args.tty {
        os::size_changes()?
    } else {
        stream::empty().boxed()
    };
    let program = ExecRequest {
        env: pairs::unique("--env", variables)?,
        command: args.command,
        tty: args.tty,
        stdin: args.interactive,
        detach: args.detach,
        cwd: args.workdir,
        timeout: args.timeout,
        size: terminal_size(),
    };
    let started = Instant::now();
    let (sink, events) = client.exec(&args.name, &program).await?;
    // Until here, a signal ends this process, for example while the session wakes.
    let forwarded_signals = signals()?;
    let last_signal = last_signal(signals()?);
    let raw = (args.tty && args.interactive)
        .then(RawTerminal::enter)
        .transpose()?;
    let permit = if args.tty { Permit::Screen } else { Permit::Text };
    let code = tokio::select! {
        received = receive(events, permit) => received?,
        // If sending fails, output and exit code may still arrive. Otherwise `receive` reports the broken connection.
        Ok(error) = send(sink, forwarded_signals, args.interactive, resized) => {
            return Err(error).context("cannot read standard input");
        }
        number = last_signal => 128 + number,
    };
    drop(raw);
    if let Some(timeout) = args.timeout
        && code == TIMED_OUT
        && started.elapsed() >= timeout.duration()
    {
        output::note(&format!("the program timed out after {timeout}"));
    }
    Ok(code)
}

/// Prints the output of the program and returns its exit code.
async fn receive(mut events: ProgramOutput, permit: Permit) -> anyhow::Result<u8> {
    let mut stdout = output::async_stdout();
    let mut stderr = tokio::io::stderr();
    let mut of_stdout = TerminalFilter::new(&output::stdout(), permit);
    let mut of_stderr = TerminalFilter::new(&io::stderr(), permit);
    loop {
        match events.next().await? {
            ProgramEvent::Stdout(bytes) => print(&mut stdout, &of_stdout.pass(&bytes)).await?,
            ProgramEvent::Stderr(bytes) => print(&mut stderr, &of_stderr.pass(&bytes)).await?,
            ProgramEvent::Exited(code) => return Ok(u8::try_from(code).unwrap_or(u8::MAX)),
        }
    }
}

async fn print(to: &mut (impl AsyncWrite + Unpin), content: &[u8]) -> Result<(), output::WriteError> {
    to.write_all(content).await?;
    Ok(to.flush().await?)
}

/// Sends input, signals and the size of the terminal. Returns the error of standard input, or fails with that of the connection.
async fn send(
    mut sink: ProgramInput,
    mut signals: Signals,
    is_interactive: bool,
    mut resized: BoxStream<'static, ()>,
) -> Result<io::Error, regent_client::Error> {
    let mut input = is_interactive.then(read_input);
    loop {
        tokio::select! {
            piece = next_piece(&mut input) => match piece {
                Some(Ok(piece)) => sink.write(&piece).await?,
                // The program must not take an incomplete input for the whole.
                Some(Err(error)) => return Ok(error),
                None => {
                    input = None;
                    sink.close().await?;
                }
            },
            Some((name, _)) = signals.next() => sink.signal(name).await?,
            Some(()) = resized.next() => sink.resize(terminal_size()).await?,
        }
    }
}

/// Reads standard input in a thread, because a read of a terminal cannot be cancelled.
fn read_input() -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE);
    std::thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let piece = match os::read_stdin(&mut buffer) {
                Ok(0) => return,
                read => read.map(|size| buffer[..size].to_vec()),
            };
            if sender.blocking_send(piece).is_err() {
                return;
            }
        }
    });
    receiver
}

async fn next_piece<T>(input: &mut Option<mpsc::Receiver<T>>) -> Option<T> {
    match input {
        Some(input) => input.recv().await,
        None => std::future::pending().await,
    }
}

/// Names and numbers of the signals that this process receives.
type Signals = SelectAll<BoxStream<'static, (&'static str, u8)>>;

/// Returns the signals that are passed to the program.
fn signals() -> io::Result<Signals> {
    let all = [("HUP", 1), ("INT", 2), ("QUIT", 3), ("TERM", 15)];
    let streams = all
        .into_iter()
        .filter(|(name, _)| *name != "HUP" || !os::ignores_hangups())
        .map(|(name, number): (_, u8)| {
            let mut signal = os::signal(number.into())?;
            Ok(stream::poll_fn(move |cx| signal.poll_recv(cx))
                .map(move |()| (name, number))
                .boxed())
        });
    streams.collect()
}

/// Returns the number of a signal that ends this process: the same one twice in a row, or one that the program has outlived.
async fn last_signal(mut signals: Signals) -> u8 {
    let mut last = 0;
    let mut limit = Duration::MAX;
    while let Ok(Some((name, number))) = tokio::time::timeout(limit, signals.next()).await {
        if std::mem::replace(&mut last, number) == number {
            break;
        }
        // The others come from a keyboard, and interactive programs survive them.
        if matches!(name, "TERM" | "HUP") {
            limit = TERMINATE_TIMEOUT;
        }
    }
    last
}
