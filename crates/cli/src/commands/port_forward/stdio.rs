//! `regent session port-forward --stdio`: one connection on standard input and output, like `ssh -W`.
//!
//! Each direction ends on its own. The command succeeds once both have ended. Only bytes of the program reach stdout.

use std::io::{self, IsTerminal as _, Read as _, stdin};
use std::pin::pin;

use anyhow::Context as _;
use regent_client::Client;
use regent_types::SessionName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::output::{self, WriteError};
use crate::terminal_filter::{Permit, TerminalFilter};

/// Maximum number of bytes that are read at a time.
const CHUNK_BYTES: usize = 64 << 10;

pub(super) async fn run(client: &Client, session: &SessionName, port: u16) -> anyhow::Result<()> {
    let (mut reader, writer) = tokio::io::split(client.connect_port(session, port).await?);
    let mut sent = pin!(send(writer));
    let was_sent = {
        let mut received = pin!(receive(&mut reader));
        tokio::select! {
            received = &mut received => received.map(|()| None)?,
            // After a failed write, the answer of the program may still arrive, or the reason of the failure.
            sent = &mut sent => {
                let sent = sent?;
                received.await.map(|()| Some(sent))?
            }
        }
    };
    let sent = match was_sent {
        Some(sent) => sent,
        // A person would not know that the command waits for Ctrl-D. On Windows, only the exit closes the output.
        None if stdin().is_terminal() || cfg!(windows) => Ok(()),
        None => tokio::select! {
            biased;
            sent = sent => sent?,
            closed = reader.read_u8() => closed.map(drop),
        },
    };
    sent.with_context(|| format!("the connection to port {port} ended before all input was sent"))
}

/// Sends standard input and its end. The inner error is that of the connection.
async fn send(mut writer: impl AsyncWrite + Unpin) -> anyhow::Result<io::Result<()>> {
    let (sender, mut chunks) = mpsc::channel(1);
    // A read of standard input cannot be cancelled, and the runtime would wait for its own threads.
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = stdin().read(&mut buffer).map(|size| buffer[..size].to_vec());
            if chunk.as_ref().is_ok_and(Vec::is_empty) || sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    while let Some(chunk) = chunks.recv().await {
        let chunk = chunk.context("cannot read the input")?;
        if let Err(error) = writer.write_all(&chunk).await.and(writer.flush().await) {
            return Ok(Err(error));
        }
    }
    Ok(writer.shutdown().await)
}

/// Prints the bytes of the program, and closes standard output after the last one.
async fn receive(mut reader: impl AsyncRead + Unpin) -> anyhow::Result<()> {
    let mut stdout = output::async_stdout();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut filter = TerminalFilter::new(&output::stdout(), Permit::Text);
    while let size @ 1.. = reader
        .read(&mut buffer)
        .await
        .context("the connection to the session broke")?
    {
        stdout
            .write_all(&filter.pass(&buffer[..size]))
            .await
            .map_err(WriteError::from)?;
        stdout.flush().await.map_err(WriteError::from)?;
    }
    #[cfg(unix)]
    crate::os::close_stdout()?;
    Ok(())
}
