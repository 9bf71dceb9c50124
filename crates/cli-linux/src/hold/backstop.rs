//! The backstop: parent of the watchdog. Kills all descendants of the program when the watchdog has ended.
//!
//! It is a subreaper, so it inherits the orphans of a dead watchdog. After it has started the watchdog, it replaces itself with
//! a shell, which keeps that role and which `pkill regent` spares. A frozen watchdog is killed by its
//! [`KillTimer`](regent_linux::watchdog::KillTimer), and then counts as dead.
//!
//! Invariant: the watchdog starts the program only after the backstop has reported that it is ready.

use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustix::process::Pid;

use super::descendants::Descendants;
use super::launcher::accept_from;
use super::signals;
use super::watchdog::WatchdogArgs;
use crate::secrets;

/// Number of attempts to kill all descendants, as in the script. Later ones would only find processes of another user, or
/// those that are blocked in the kernel and end by themselves.
const KILL_ROUNDS: u32 = 500;
/// Pause between two attempts, as in the script.
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Ignores the signals that a service manager sends to all processes, and waits for the watchdog. A line from it says that
/// no descendant is left. If its socket closes without one, each round kills the tree from the top, so that no script goes on after
/// its step was killed. The shell reaps zombies while it waits for a command. Only kernels with `CONFIG_PROC_CHILDREN` have
/// the files `children`.
const SCRIPT: &str = r#"trap "" TERM INT HUP QUIT USR1 USR2 PIPE
echo; read -r _ && exit
add_children() {
  if [ -e /proc/$$/task/$$/children ]; then
    for file in /proc/$1/task/*/children; do line=; read -r line < "$file"; found="$found $line"; done
  else
    for file in /proc/[0-9]*/stat; do
      line=; read -r line < "$file"
      case ${line##*) } in ?" $1 "*) found="$found ${line%% *}" ;; esac
    done
  fi
}
round=0
while found=; add_children $$; set -- $found; [ $# -gt 0 ] && [ $((round += 1)) -le 500 ]; do
  while [ $# -gt 0 ]; do
    found=
    for pid; do add_children "$pid"; kill -9 "$pid" "-$pid"; done
    set -- $found
  done
  (sleep 0.01)
done"#;

/// Runs `regent internal backstop`.
pub(super) fn main(args: &WatchdogArgs) -> ExitCode {
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        // `hold` reports that the watchdog did not start.
        Err(_) => ExitCode::FAILURE,
    }
}

fn run(args: &WatchdogArgs) -> io::Result<()> {
    signals::survive_forwarded()?;
    let mut descendants = Descendants::adopt()?;
    let socket = secrets::random("regent-backstop-");
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&socket)?)?;
    let watchdog = args.command(&["watchdog", "--backstop", &socket]).spawn()?;
    let mut stream =
        accept_from(&listener, Pid::from_child(&watchdog))?.ok_or(io::ErrorKind::UnexpectedEof)?;
    // Returns only on a system without a shell, such as a container with only static programs.
    let _ = Command::new("/bin/sh")
        .args(["-c", SCRIPT])
        .env_clear()
        .stdin(OwnedFd::from(stream.try_clone()?))
        .stdout(OwnedFd::from(stream.try_clone()?))
        .stderr(Stdio::null())
        .exec();
    stream.write_all(b"\n")?;
    if stream.read_exact(&mut [0]).is_ok() {
        return Ok(());
    }
    for _ in 0..KILL_ROUNDS {
        if descendants.kill(None).is_ok_and(|have_ended| have_ended) {
            break;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}
