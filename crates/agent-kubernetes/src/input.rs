//! Input of programs, with its end.
//!
//! Before Kubernetes 1.30, the API server cannot close the input of a program without closing the whole connection, and the
//! exit code is lost. So the input is sent in parts, each after a line with its size, and a shell in the pod passes them on.
//! A part of size 0 ends the input.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};

/// Size of the largest part. The shell starts a program for each part, so small parts are slow.
const MAX_PART_BYTES: usize = 256 << 10;
/// Passes the parts on to the program in its arguments. Prints its process id first, unless the image has no
/// `dd`. Signals are sent to the process group: the shell and `dd` do nothing, so that the program decides about its end.
const PASS_ON: &str = r#"
command -v dd > /dev/null || exit 127
echo "$$"
exec 3<&0
trap : HUP INT QUIT TERM
{
  trap '' HUP INT QUIT TERM
  while read -r size && [ "$size" -gt 0 ]; do
    dd bs="$size" count=1 iflag=fullblock || exit
  done <&3 2> /dev/null &
} | "$@" 3<&-
"#;

/// Returns the command that starts a program with the input of [`send_parts`].
pub(crate) fn from_parts(command: &[String]) -> Vec<String> {
    let shell = ["/bin/sh", "-c", PASS_ON, "sh"].map(str::to_owned);
    [&shell, command].concat()
}

/// Returns a writer for the input of a program that was started with [`from_parts`]. `ended` completes when the program ends.
pub(crate) fn send_parts(
    mut stdin: impl AsyncWrite + Send + Unpin + 'static,
    ended: impl Future + Clone + Send + 'static,
) -> DuplexStream {
    let (input, output) = tokio::io::duplex(MAX_PART_BYTES);
    tokio::spawn(async move {
        let sent = tokio::select! {
            _ = ended.clone() => return,
            sent = copy(output, &mut stdin) => sent,
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "a program no longer accepts input");
        }
        // Closing `stdin` would close the connection.
        ended.await;
    });
    input
}

async fn copy(mut input: DuplexStream, stdin: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut part = vec![0; MAX_PART_BYTES];
    loop {
        let size = input.read(&mut part).await?;
        stdin.write_all(format!("{size}\n").as_bytes()).await?;
        stdin.write_all(&part[..size]).await?;
        stdin.flush().await?;
        if size == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use futures::FutureExt as _;
    use tokio::process::{Child, Command};

    use super::*;

    async fn start(program: &[&str]) -> (Child, DuplexStream) {
        let program: Vec<_> = program.iter().map(ToString::to_string).collect();
        let command = from_parts(&program);
        let mut child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let pid = format!("{}\n", child.id().unwrap());
        let mut printed = vec![0; pid.len()];
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut printed)
            .await
            .unwrap();
        assert_eq!(printed, pid.as_bytes());
        let ended = futures::future::pending::<()>().shared();
        let input = send_parts(child.stdin.take().unwrap(), ended);
        (child, input)
    }

    #[tokio::test]
    async fn program_receives_all_input_and_its_end() {
        let sent: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
        let (child, mut input) = start(&["cat"]).await;
        let (output, ()) = tokio::join!(child.wait_with_output(), async {
            input.write_all(&sent).await.unwrap();
            input.shutdown().await.unwrap();
        });
        let output = output.unwrap();
        assert!(output.stdout == sent, "{} bytes", output.stdout.len());
        assert_eq!(output.status.code(), Some(0));
    }

    #[tokio::test]
    async fn program_ends_before_its_input_and_handles_signals() {
        let (mut child, _input) = start(&[
            "sh",
            "-c",
            "trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done",
        ])
        .await;
        let mut ready = [0; 6];
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut ready)
            .await
            .unwrap();
        let group = format!("-{}", child.id().unwrap());
        let killed = Command::new("kill")
            .args(["-s", "TERM", "--", &group])
            .status()
            .await;
        assert!(killed.unwrap().success());
        assert_eq!(child.wait().await.unwrap().code(), Some(7));
    }
}
