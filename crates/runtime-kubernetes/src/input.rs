//! Sends the input of a program over a second connection, to a shell in the pod that writes it into a pipe.
//!
//! The connection of the program itself is not suitable:
//! - The end of the input closes it, and the exit code is lost. Only version 5 of the protocol can end the input alone, and
//!   that version loses output (`websocket`).
//! - If the program exits with unread input, the connection is reset, and the last output is lost.
//!
//! The shell receives a line with the process id of the program. Parts of the input follow, each after a line with its size.
//! A part of size 0 ends the input.
//!
//! Variables take a similar way. The API has no field for them, and arguments would appear in its audit log.

use std::io;

use regent_runtime::exec::{EXPORTS, script};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};

/// Size of the largest part. The shell starts a program for each part, so small parts are slow.
const MAX_PART_BYTES: usize = 256 << 10;
/// Runs the script in its argument with a new pipe as input. The original input becomes descriptor 3.
const WITH_PIPE: &str =
    r#"dd iflag=fullblock < /dev/null 2> /dev/null || exit 127; exec 3<&0; : | /bin/sh -c "$1""#;
/// Prints its process id, and writes the parts into the pipe. Opening a pipe through `/proc` yields either of its ends.
///
/// Exits with 0 only after the complete input. After a failure, kills the program if it still reads from the pipe. Otherwise
/// discards the remaining input.
const WRITE: &str = r#"
exec 4> "/proc/$$/fd/0" <&3 2> /dev/null
echo "$$"
read -r program || exit
while read -r size; do
  [ "$size" != 0 ] || exit 0
  dd bs="$size" count=1 iflag=fullblock >&4 || break
done
if [ "/proc/$program/fd/0" -ef "/proc/$$/fd/4" ]; then
  kill -KILL "-$program" || kill -KILL "$program"
else
  dd of=/dev/null bs=65536
fi
exit 1
"#;
/// Prints its process id, copies one line of input into a new pipe, and keeps that open until the end of the input.
/// Keeps both ends open, because the line can arrive before its reader.
const HOLD: &str = r#"exec 3<&0; : | /bin/sh -c 'exec 4<> "/proc/$$/fd/0" <&3; echo "$$"
IFS= read -r line && printf "%s\n" "$line" >&4 && read -r line'"#;

/// Returns the command that starts the writer of the pipe.
pub(crate) fn writer() -> Vec<String> {
    script(WITH_PIPE, &[WRITE.to_owned()])
}

/// Returns shell code that takes standard input from the writer with this process id.
pub(crate) fn reader(writer: u32) -> String {
    format!("exec < /proc/{writer}/fd/4 || exit\n")
}

/// Returns the command that receives the variables of a program as one line of input.
pub(crate) fn holder() -> Vec<String> {
    script(HOLD, &[])
}

/// Returns shell code that takes the variables from the holder with this process id.
pub(crate) fn variables(holder: u32) -> String {
    format!("IFS= read -r {EXPORTS} < /proc/{holder}/fd/4 || exit\n")
}

/// Returns the input of a program that was started with [`reader`]. Sends it to `stdin` of the writer until `ended` completes.
pub(crate) fn send_parts(
    mut stdin: impl AsyncWrite + Send + Unpin + 'static,
    program: u32,
    ended: impl Future<Output = ()> + Send + 'static,
) -> DuplexStream {
    let (input, output) = tokio::io::duplex(MAX_PART_BYTES);
    tokio::spawn(async move {
        let send = async {
            if let Err(error) = copy(output, &mut stdin, program).await {
                tracing::debug!(%error, "a program no longer accepts input");
            }
            // The connection stays open, because parts may still be in flight.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = ended => {}
            () = send => {}
        }
    });
    input
}

async fn copy(
    mut input: DuplexStream,
    stdin: &mut (impl AsyncWrite + Unpin),
    program: u32,
) -> io::Result<()> {
    stdin.write_all(format!("{program}\n").as_bytes()).await?;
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
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Stdio;

    use regent_runtime::exec::{exports, in_shell};
    use regent_types::stream::ExecRequest;
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::process::{Child, ChildStdin, Command};

    use super::*;

    /// Starts a command, and reads the process id that it prints.
    async fn spawn(command: &[String]) -> (Child, u32) {
        let mut child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut pid = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut pid)
            .await
            .unwrap();
        (child, pid.trim().parse().unwrap())
    }

    /// Returns `cat`, its process id, and the input of its writer.
    async fn start_cat() -> (Child, u32, ChildStdin) {
        let (writer, pid) = spawn(&writer()).await;
        let request = ExecRequest {
            command: vec!["cat".to_owned()],
            ..ExecRequest::default()
        };
        let (child, pid) = spawn(&in_shell(&request, &reader(pid))).await;
        (child, pid, writer.stdin.unwrap())
    }

    #[tokio::test]
    async fn variables_arrive_through_the_holder() {
        // More than a pipe holds.
        let value = " ā\n\\'\"$1 ".repeat(5_000);
        let request = ExecRequest {
            command: ["printenv", "ODD"].map(str::to_owned).into(),
            env: [("ODD".to_owned(), value.clone())].into(),
            ..ExecRequest::default()
        };
        let (mut holder, pid) = spawn(&holder()).await;
        let line = exports(&request).unwrap() + "\n";
        let stdin = holder.stdin.as_mut().unwrap();
        stdin.write_all(line.as_bytes()).await.unwrap();
        let command = in_shell(&request, &variables(pid));
        let output = Command::new(&command[0]).args(&command[1..]).output().await;
        assert!(
            output
                .unwrap()
                .stdout
                .ends_with(format!("\n{value}\n").as_bytes())
        );
        // Closes its input.
        holder.wait().await.unwrap();
    }

    #[tokio::test]
    async fn program_receives_all_input_and_its_end() {
        let sent: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
        let (child, pid, stdin) = start_cat().await;
        let mut input = send_parts(stdin, pid, std::future::pending());
        let (output, ()) = tokio::join!(child.wait_with_output(), async {
            input.write_all(&sent).await.unwrap();
            input.shutdown().await.unwrap();
        });
        let output = output.unwrap();
        assert!(output.stdout == sent, "{} bytes", output.stdout.len());
        assert_eq!(output.status.code(), Some(0));
    }

    #[tokio::test]
    async fn incomplete_input_kills_the_program() {
        for parts in ["", "2\nab", "9\nab"] {
            let (mut child, pid, mut stdin) = start_cat().await;
            stdin
                .write_all(format!("{pid}\n{parts}").as_bytes())
                .await
                .unwrap();
            drop(stdin);
            assert_eq!(child.wait().await.unwrap().signal(), Some(9), "{parts:?}");
        }
    }
}
