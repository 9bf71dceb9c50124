//! `regent session exec`: runs a program in a session.
//!
//! Exits with the code of the program, as `docker exec` does: 125 if Regent failed, 126 if the program cannot be executed, 127
//! if it does not exist, and 128 plus the number of a signal that killed it.

use std::convert::Infallible;
use std::io::{IsTerminal as _, Read as _, stdin};
use std::process::ExitCode;

use anyhow::ensure;
use regent_client::{ProgramEvent, ProgramInput, ProgramOutput};
use regent_types::SessionName;
use regent_types::exec::TerminalSize;
use regent_types::stream::ExecRequest;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::global_options::GlobalOptions;
use crate::{cluster_client, output, tokio_runtime};

pub(super) const EXEC_HELP: &str = "\
Examples:
  regent session exec web -- ls -l /tmp                Run a program
  regent session exec -it web -- bash                  Open a shell
  tar c . | regent session exec -i web -- tar x        Pass data to a program

Exit codes: the code of the program; 125 if Regent failed, 126 and 127 if the program cannot be executed or does not exist.";

/// Exit code if Regent failed.
const FAILED: u8 = 125;
/// Exit code of a program that was killed by SIGPIPE, for a closed output.
const OUTPUT_CLOSED: u8 = 141;
/// Size of the pieces in which the input is read.
const READ_BYTES: usize = 32 << 10;
/// Pieces of input that wait for the network.
const INPUT_QUEUE: usize = 4;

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
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Name of the session.
    name: SessionName,
    /// Program and arguments.
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    command: Vec<String>,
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
    let program = ExecRequest {
        command: args.command,
        tty: args.tty,
        stdin: args.interactive,
        detach: args.detach,
    };
    let (signals, repeated) = (Signals::new()?, Signals::new()?.repeated());
    let resized = signal(SignalKind::window_change())?;
    let (sink, events) = client.exec(&args.name, &program).await?;
    let _raw = if args.tty { RawTerminal::enter()? } else { None };
    tokio::select! {
        received = receive(events) => received,
        // If sending fails, output and exit code may still arrive. Otherwise `receive` reports the broken connection.
        Ok(never) = send(sink, signals, args.interactive, args.tty.then_some(resized)) => match never {},
        number = repeated => Ok(128 + number),
    }
}

/// Prints the output of the program and returns its exit code.
async fn receive(mut events: ProgramOutput) -> anyhow::Result<u8> {
    let (mut stdout, mut stderr) = (output::async_stdout(), tokio::io::stderr());
    loop {
        match events.next().await? {
            ProgramEvent::Stdout(bytes) => print(&mut stdout, &bytes).await?,
            ProgramEvent::Stderr(bytes) => print(&mut stderr, &bytes).await?,
            ProgramEvent::Exited(code) => return Ok(u8::try_from(code).unwrap_or(u8::MAX)),
        }
    }
}

async fn print(to: &mut (impl AsyncWrite + Unpin), content: &[u8]) -> Result<(), output::WriteError> {
    to.write_all(content).await?;
    Ok(to.flush().await?)
}

/// Sends input, signals and the size of the terminal. Returns only after an error.
async fn send(
    mut sink: ProgramInput,
    mut signals: Signals,
    is_interactive: bool,
    mut resized: Option<Signal>,
) -> anyhow::Result<Infallible> {
    let mut input = is_interactive.then(read_input);
    if resized.is_some() {
        send_size(&mut sink).await?;
    }
    loop {
        tokio::select! {
            piece = next_piece(&mut input) => if let Some(piece) = piece {
                sink.write(&piece).await?;
            } else {
                input = None;
                sink.close().await?;
            },
            (name, _) = signals.next() => sink.signal(name).await?,
            () = next_size(&mut resized) => send_size(&mut sink).await?,
        }
    }
}

async fn send_size(sink: &mut ProgramInput) -> anyhow::Result<()> {
    // Standard output may be a file.
    let Ok(size) = tcgetwinsize(stdin()) else {
        return Ok(());
    };
    let size = TerminalSize {
        width: size.ws_col,
        height: size.ws_row,
    };
    Ok(sink.resize(size).await?)
}

/// Reads standard input in a thread, because a read of a terminal cannot be cancelled.
fn read_input() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE);
    std::thread::spawn(move || {
        let mut stdin = stdin().lock();
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(size @ 1..) = stdin.read(&mut buffer) {
            if sender.blocking_send(buffer[..size].to_vec()).is_err() {
                return;
            }
        }
    });
    receiver
}

async fn next_piece(input: &mut Option<mpsc::Receiver<Vec<u8>>>) -> Option<Vec<u8>> {
    match input {
        Some(input) => input.recv().await,
        None => std::future::pending().await,
    }
}

/// Waits until the size of the terminal changes. Never returns without a terminal.
async fn next_size(resized: &mut Option<Signal>) {
    if let Some(resized) = resized {
        resized.recv().await;
    } else {
        std::future::pending::<()>().await;
    }
}

/// Signals that are passed to the program.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    quit: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            quit: signal(SignalKind::quit())?,
        })
    }

    /// Returns the number of a signal once it has arrived twice in a row.
    async fn repeated(mut self) -> u8 {
        let mut last = None;
        loop {
            let (_, number) = self.next().await;
            if last.replace(number) == Some(number) {
                return number;
            }
        }
    }

    /// Returns the name and number of the next signal.
    async fn next(&mut self) -> (&'static str, u8) {
        tokio::select! {
            _ = self.interrupt.recv() => ("INT", 2),
            _ = self.terminate.recv() => ("TERM", 15),
            _ = self.hang_up.recv() => ("HUP", 1),
            _ = self.quit.recv() => ("QUIT", 3),
        }
    }
}

/// Passes each key to the program, including Ctrl-C. Restores the terminal on drop.
struct RawTerminal {
    before: Termios,
}

impl RawTerminal {
    fn enter() -> anyhow::Result<Option<Self>> {
        if !stdin().is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Drain, &raw)?;
        Ok(Some(Self { before }))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Fails only if the terminal was closed.
        let _ = tcsetattr(stdin(), OptionalActions::Drain, &self.before);
    }
}
