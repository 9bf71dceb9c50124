//! Signals, terminals and files on Linux and macOS. `windows.rs` is the counterpart.

use std::fs::{self, File, FileType, Metadata, Permissions};
use std::io::{self, stdin};
pub(crate) use std::os::fd::AsFd as AsHandle;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use futures::stream::{self, BoxStream, StreamExt as _};
use regent_types::exec::TerminalSize;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use tar::EntryType;
pub(crate) use tokio::signal::unix::Signal;
use tokio::sync::oneshot;

/// Nanoseconds in the time of each extracted link. They mark links whose target the sender has chosen, because links can
/// have no extended attributes.
const RECEIVED_LINK_NANOS: i64 = 7_777_700;

/// Installs the handler of a signal, which then no longer ends the process.
pub(crate) fn signal(number: i32) -> io::Result<Signal> {
    tokio::signal::unix::signal(number.into())
}

/// Returns the signals by which a user can end this process.
pub(crate) fn ending_signals() -> Vec<i32> {
    let all = [SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];
    all.into_iter().filter(|number| !is_ignored(*number)).collect()
}

/// Returns whether this process may run under `nohup`, which a handler of SIGHUP would undo.
pub(crate) fn ignores_hangups() -> bool {
    is_ignored(SIGHUP)
}

/// Without `/proc`, as on macOS, assumes that only SIGHUP is ignored.
fn is_ignored(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.map_or(number == SIGHUP, |mask| mask >> (number - 1) & 1 == 1)
}

/// Returns the size of the first standard stream that has one.
pub(crate) fn terminal_size() -> TerminalSize {
    let sizes = [
        tcgetwinsize(stdin()),
        tcgetwinsize(rustix::stdio::stdout()),
        tcgetwinsize(io::stderr()),
    ];
    let size = sizes
        .into_iter()
        .flatten()
        .find(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or_else(TerminalSize::default, |size| TerminalSize {
        width: size.ws_col,
        height: size.ws_row,
    })
}

/// Yields after each change of [`terminal_size`].
pub(crate) fn size_changes() -> io::Result<BoxStream<'static, ()>> {
    let mut resized = signal(SIGWINCH)?;
    Ok(stream::poll_fn(move |cx| resized.poll_recv(cx)).boxed())
}

/// Passes each key to the program, including Ctrl-C. Restores the terminal on drop.
pub(crate) struct RawTerminal {
    before: Termios,
}

impl RawTerminal {
    pub(crate) fn enter() -> io::Result<Self> {
        let before = tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Drain, &raw)?;
        Ok(Self { before })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Discards unread keys, such as the rest of a pasted secret, which the shell would run. Fails only if the terminal was closed.
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &self.before);
    }
}

/// Waits for standard input. Returns 0 at its end.
pub(crate) fn read_stdin(buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match rustix::io::read(stdin(), &mut *buffer) {
            // `nohup` leaves an input that is open only for writing.
            Err(Errno::BADF) => return Ok(0),
            // Another program has made the input non-blocking.
            Err(Errno::AGAIN | Errno::INTR) => {
                rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], None))?;
            }
            read => return Ok(read?),
        }
    }
}

/// Waits until the reader of stdout closes the pipe. Never returns if stdout is a file.
pub(crate) async fn closed(out: io::Stdout) {
    if cfg!(target_os = "macos") {
        // Its `poll` fails for terminals. The next write reports a closed pipe.
        return std::future::pending().await;
    }
    let (sender, receiver) = oneshot::channel();
    // Uses a thread, since tokio can watch a borrowed file descriptor only with unsafe code.
    std::thread::spawn(move || {
        // `poll` reports errors and hang-ups even without flags.
        let mut fds = [PollFd::new(&out, PollFlags::empty())];
        while poll(&mut fds, None) == Err(Errno::INTR) {}
        let _ = sender.send(());
    });
    let _ = receiver.await;
}

/// Signals the end of the output to its reader.
pub(crate) fn close_stdout() -> io::Result<()> {
    // A socket may also be standard input, which keeps it open. Fails for other files.
    let _ = rustix::net::shutdown(rustix::stdio::stdout(), rustix::net::Shutdown::Write);
    Ok(rustix::stdio::dup2_stdout(File::open("/dev/null")?)?)
}

/// Returns a standard stream without its buffer.
pub(crate) fn duplicate(stream: &impl AsHandle) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// Returns true if this user has started this process as root, and is therefore as trusted as root.
pub(crate) fn has_called_sudo(user: u32) -> bool {
    rustix::process::geteuid().is_root()
        && std::env::var("SUDO_UID").is_ok_and(|caller| caller == user.to_string())
}

pub(crate) fn mode(file: &Metadata) -> u32 {
    file.mode()
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[allow(clippy::useless_conversion, reason = "modes have 16 bits on macOS")]
pub(crate) fn umask() -> u32 {
    // Only a change returns it.
    let umask = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(umask);
    umask.bits().into()
}

/// Returns a builder of temporary files or folders with this mode.
pub(crate) fn temporary(mode: u32) -> tempfile::Builder<'static, 'static> {
    let mut builder = tempfile::Builder::new();
    builder.permissions(Permissions::from_mode(mode));
    builder
}

pub(crate) fn create_private_folders(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Opens a file for reading. Follows no link at its last name, and does not wait for the writer of a pipe.
pub(crate) fn open_without_following(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Returns the device and inode of a file with several names.
pub(crate) fn shared_inode(file: &Metadata) -> Option<(u64, u64)> {
    (file.nlink() > 1).then(|| (file.dev(), file.ino()))
}

/// Returns a path as a tar archive stores it.
pub(crate) fn archive_path(path: &Path) -> Vec<u8> {
    path.as_os_str().as_encoded_bytes().to_vec()
}

pub(crate) fn is_pipe(kind: FileType) -> bool {
    kind.is_fifo()
}

/// Returns `None` if copies to this system omit that kind of file.
pub(crate) fn create_link_or_pipe(kind: EntryType, target: &Path, path: &Path) -> Option<io::Result<()>> {
    match kind {
        EntryType::Symlink => Some(std::os::unix::fs::symlink(target, path)),
        #[cfg(target_os = "linux")]
        EntryType::Fifo => Some(rustix::fs::mkfifoat(CWD, path, Mode::RUSR).map_err(io::Error::from)),
        _ => None,
    }
}

/// Sets the mode and time of an extracted file. A link has no mode, and gets the mark for [`is_received_link`].
pub(crate) fn set_attributes(path: &Path, mode: Option<u32>, seconds: i64) -> io::Result<()> {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: mode.map_or(RECEIVED_LINK_NANOS, |_| 0),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    let mode_set = mode.map_or(Ok(()), |mode| set_mode(path, mode));
    let time_set = rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW);
    match time_set.map_err(io::Error::from).and(mode_set) {
        // An existing folder has another owner, or the file system has no modes.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => Ok(()),
        result => result,
    }
}

pub(crate) fn is_received_link(file: &Metadata) -> bool {
    file.is_symlink() && file.mtime_nsec() == RECEIVED_LINK_NANOS
}

/// Replaces this process with a program, which then receives its signals. Returns only on failure.
pub(crate) fn hand_over(program: &mut std::process::Command) -> io::Result<std::process::ExitStatus> {
    Err(std::os::unix::process::CommandExt::exec(program))
}
