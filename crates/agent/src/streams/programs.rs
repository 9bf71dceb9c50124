//! Connects programs that users start in sessions to their streams.
//!
//! Invariant: a program ends if its stream breaks, unless the user detached it. The exit code follows the complete output.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use regent_client::NodeStream;
use regent_stream::channels::{FrameReader, FrameWriter};
use regent_types::exec::{Channel, ExecStatus, SIGNALS, TIMED_OUT};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use regent_runtime::exec::{ProgramControl, ProgramExit, ProgramOutput, SIGNAL_BASE, StartedProgram};

/// Exit code if the agent or the engine failed.
const AGENT_FAILED: i32 = 125;
/// Total time to wait for output after a program has exited. Its children may keep the output open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);
/// Pieces of output after which all that an exited program wrote itself has passed. Two full pipes of 1 MiB have 64.
const MAX_LATE_PIECES: usize = 256;
/// Exit code of a program that SIGKILL has ended.
const KILLED: i32 = SIGNAL_BASE + 9;
/// Time for the runtime to report the exit of a program that was killed at its timeout.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a program to end after its stream broke.
const HANGUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of heartbeats while the program does not read its input. The stream is not read then, so only a write can detect
/// that it is broken.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the node to read the remaining output after the end of the program.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_mins(10);

/// Connects a program to its stream until it ends. Kills it after the time `limit`.
pub(crate) async fn connect(
    stream: NodeStream,
    program: StartedProgram,
    limit: Option<Duration>,
) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(stream);
    let StartedProgram {
        mut stdin,
        output,
        exit,
        control,
    } = program;
    let heartbeat = Notify::new();
    let code = exit_within(limit, &*control, &exit).boxed().shared();
    let sent = tokio::select! {
        sent = send_output(FrameWriter::new(writer), output, code.clone(), &heartbeat) => sent,
        // Keeps the timeout running while the client does not read.
        never = code.then(|_| std::future::pending()) => never,
        received = receive_input(FrameReader::new(&mut reader), &mut stdin, &*control, &heartbeat) => {
            received.and(Err(io::ErrorKind::ConnectionAborted.into()))
        }
    };
    if sent.is_err() || matches!(exit.peek(), Some(Err(_))) {
        hang_up(&*control, &exit).await;
    }
    // An earlier close would look like the end of a complete input.
    drop(stdin);
    if sent.is_ok() {
        // Closing a connection with unread input resets it, which discards output that is not sent yet.
        let _ = timeout(
            CLOSE_TIMEOUT,
            tokio::io::copy(&mut reader, &mut tokio::io::sink()),
        )
        .await;
    }
    sent
}

/// Returns the exit code of a program. Kills its process group if it has not ended after `limit`.
async fn exit_within(
    limit: Option<Duration>,
    control: &dyn ProgramControl,
    exit: &ProgramExit,
) -> Result<i32, String> {
    if let Ok(ended) = timeout(limit.unwrap_or(Duration::MAX), exit.clone()).await {
        return ended;
    }
    control.signal("KILL").await;
    match timeout(KILL_TIMEOUT, exit.clone()).await {
        // Container engines report an exit only after the output, which a child or a slow client can delay.
        Ok(Ok(KILLED)) | Err(_) => Ok(TIMED_OUT.into()),
        Ok(ended) => ended,
    }
}

/// Ends a program without a stream.
pub(crate) async fn end(program: StartedProgram) {
    let StartedProgram { exit, control, .. } = program;
    hang_up(&*control, &exit).await;
}

async fn hang_up(control: &dyn ProgramControl, exit: &ProgramExit) {
    for signal in ["HUP", "KILL"] {
        control.signal(signal).await;
        // A stopped program handles the signal only after it continues.
        control.signal("CONT").await;
        if timeout(HANGUP_TIMEOUT, exit.clone()).await.is_ok() {
            return;
        }
    }
    tracing::warn!("a program of a user did not end after its connection was lost");
}

async fn send_output(
    mut writer: FrameWriter<impl AsyncWrite + Unpin>,
    mut output: ProgramOutput,
    mut exit: impl Future<Output = Result<i32, String>> + Unpin,
    heartbeat: &Notify,
) -> io::Result<()> {
    let mut code = None;
    let mut is_open = true;
    // After the exit: the end of the time for children, the time spent waiting for output, and the pieces of output.
    let mut deadline = None;
    let mut waited = Duration::ZERO;
    let mut pieces = 0;
    while is_open || code.is_none() {
        let asked = Instant::now();
        if pieces >= MAX_LATE_PIECES && deadline.is_some_and(|deadline| deadline <= asked) {
            break;
        }
        let is_silent = tokio::time::sleep(OUTPUT_TIMEOUT.saturating_sub(waited));
        tokio::select! {
            // Output comes before the timeout, because both are ready after a pause of the agent.
            biased;
            ended = &mut exit, if code.is_none() => {
                code = Some(ended);
                deadline = Some(Instant::now() + OUTPUT_TIMEOUT);
            }
            piece = output.next(), if is_open => match piece {
                Some(piece) => {
                    if code.is_some() {
                        waited += asked.elapsed();
                        pieces += 1;
                    }
                    let (channel, bytes) = piece?;
                    writer.send(channel.number(), &bytes).await?;
                }
                None => is_open = false,
            },
            () = is_silent, if code.is_some() => break,
            () = heartbeat.notified() => writer.send(Channel::Stderr.number(), &[]).await?,
        }
    }
    let status = match code.expect("the loop ends only after the program") {
        Ok(exit_code) => ExecStatus {
            exit_code,
            error: None,
        },
        Err(error) => ExecStatus {
            exit_code: AGENT_FAILED,
            error: Some(error),
        },
    };
    let status = serde_json::to_vec(&status).map_err(io::Error::other)?;
    writer.send(Channel::Status.number(), &status).await?;
    writer.shutdown().await
}

/// Passes messages of the client to the program. Returns when the client closes the stream.
async fn receive_input(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    stdin: &mut Option<Box<dyn AsyncWrite + Send + Unpin>>,
    control: &dyn ProgramControl,
    heartbeat: &Notify,
) -> io::Result<()> {
    while let Some((channel, content)) = reader.next().await? {
        match Channel::from_number(channel) {
            Some(Channel::Stdin) => {
                if let Some(open) = stdin {
                    let written = async {
                        open.write_all(&content).await?;
                        open.flush().await
                    };
                    // An error means that the program has closed its input.
                    if with_heartbeats(written, heartbeat).await.is_err() {
                        *stdin = None;
                    }
                }
            }
            Some(Channel::Close) => {
                if let Some(mut open) = stdin.take() {
                    let _ = open.shutdown().await;
                }
            }
            Some(Channel::Resize) => {
                if let Ok(size) = serde_json::from_slice(&content) {
                    control.resize(size).await;
                }
            }
            Some(Channel::Signal) => {
                let signal = SIGNALS.iter().find(|signal| signal.as_bytes() == &*content);
                if let Some(signal) = signal {
                    control.signal(signal).await;
                }
            }
            Some(Channel::Stdout | Channel::Stderr | Channel::Status) | None => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "received a message on a wrong channel",
                ));
            }
        }
    }
    Ok(())
}

/// Requests heartbeats until a write to the program completes.
async fn with_heartbeats<T>(write: impl Future<Output = T>, heartbeat: &Notify) -> T {
    let mut write = pin!(write);
    loop {
        match timeout(HEARTBEAT_INTERVAL, &mut write).await {
            Ok(written) => return written,
            Err(_) => heartbeat.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::channel::mpsc;

    use super::*;

    /// Regression: a child in the background kept the stream open for as long as it printed.
    #[tokio::test(start_paused = true)]
    async fn children_do_not_keep_the_stream_open() {
        for pause in [Duration::from_millis(1), Duration::from_millis(300)] {
            let child = futures::stream::repeat(())
                .take(10_000)
                .then(move |()| async move {
                    tokio::time::sleep(pause).await;
                    Ok((Channel::Stdout, Bytes::from(".")))
                });
            let (started, exit) = (Instant::now(), std::future::ready(Ok(0)));
            let writer = FrameWriter::new(tokio::io::sink());
            send_output(writer, child.boxed(), exit, &Notify::new())
                .await
                .unwrap();
            assert!(started.elapsed() < 2 * OUTPUT_TIMEOUT, "{pause:?}");
        }
    }

    /// Regression: the timeout could win against output that was ready at the same time.
    #[tokio::test(start_paused = true)]
    async fn pause_after_the_exit_does_not_cut_the_output() {
        // `select!` chooses at random unless it is biased.
        for _ in 0..64 {
            // Stays open, like a pipe that a child of the program holds.
            let (pipe, output) = mpsc::unbounded();
            let exit = std::future::ready(Ok(0)).boxed().shared();
            let (mut sent, heartbeat) = (Vec::new(), Notify::new());
            let mut send = send_output(FrameWriter::new(&mut sent), output.boxed(), exit, &heartbeat).boxed();
            assert!((&mut send).now_or_never().is_none());
            pipe.unbounded_send(Ok((Channel::Stdout, Bytes::from("last"))))
                .unwrap();
            tokio::time::advance(OUTPUT_TIMEOUT * 2).await;
            send.await.unwrap();
            let first = FrameReader::new(&*sent).next().await.unwrap();
            assert_eq!(first, Some((Channel::Stdout.number(), Bytes::from("last"))));
        }
    }
}
