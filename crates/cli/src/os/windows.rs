//! Ctrl-C, the console and files on Windows. `unix.rs` documents the items that both have.
//!
//! Files have no modes here, and inherit the access list of their folder. Copies create no symbolic links: those need a
//! privilege, and one to `\\host\share` would make Windows send the user's credentials to that host.

use std::fs::{self, File, FileType, Metadata};
use std::io::{self, IsTerminal as _, Read as _, stdin};
use std::os::windows::fs::OpenOptionsExt as _;
pub(crate) use std::os::windows::io::AsHandle;
use std::path::Path;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use crossterm_winapi::{ConsoleMode, Handle, ScreenBuffer};
use futures::stream::{self, BoxStream, StreamExt as _};
use regent_types::exec::TerminalSize;
use signal_hook::consts::SIGINT;
use tar::EntryType;
use tokio::signal::windows::{CtrlC, ctrl_c};

/// Interval at which the size of the console is read. Its events would compete with the reads of standard input.
const SIZE_INTERVAL: Duration = Duration::from_millis(200);
const CTRL_Z: u8 = 0x1a;

// Flags of `SetConsoleMode` and `CreateFile`.
const ENABLE_PROCESSED_INPUT: u32 = 0x1;
const ENABLE_LINE_INPUT: u32 = 0x2;
const ENABLE_ECHO_INPUT: u32 = 0x4;
const ENABLE_VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;
const FILE_WRITE_ATTRIBUTES: u32 = 0x100;
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// Receives Ctrl-C as SIGINT. Other signals never arrive.
pub(crate) struct Signal(Option<CtrlC>);

impl Signal {
    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<()>> {
        self.0.as_mut().map_or(Poll::Pending, |keys| keys.poll_recv(cx))
    }
}

pub(crate) fn signal(number: i32) -> io::Result<Signal> {
    (number == SIGINT).then(ctrl_c).transpose().map(Signal)
}

pub(crate) fn ending_signals() -> Vec<i32> {
    vec![SIGINT]
}

pub(crate) fn ignores_hangups() -> bool {
    true
}

pub(crate) fn terminal_size() -> TerminalSize {
    let Ok(console) = ScreenBuffer::current().and_then(|console| console.info()) else {
        return TerminalSize::default();
    };
    let window = console.terminal_window();
    TerminalSize {
        width: window.right.abs_diff(window.left) + 1,
        height: window.bottom.abs_diff(window.top) + 1,
    }
}

#[expect(clippy::unnecessary_wraps, reason = "can fail on Unix")]
pub(crate) fn size_changes() -> io::Result<BoxStream<'static, ()>> {
    let changes = stream::unfold(terminal_size(), |last| async move {
        while terminal_size() == last {
            tokio::time::sleep(SIZE_INTERVAL).await;
        }
        Some(((), terminal_size()))
    });
    Ok(changes.boxed())
}

/// Makes the console interpret escape sequences. Consoles before Windows 10 cannot, and print them.
pub(crate) fn enable_escape_sequences() {
    let _ = Handle::current_out_handle()
        .map(ConsoleMode::from)
        .and_then(|console| console.set_mode(console.mode()? | ENABLE_VIRTUAL_TERMINAL_PROCESSING));
}

pub(crate) struct RawTerminal {
    before: u32,
}

impl RawTerminal {
    pub(crate) fn enter() -> io::Result<Self> {
        let keyboard = keyboard()?;
        let before = keyboard.mode()?;
        let line_editing = ENABLE_PROCESSED_INPUT | ENABLE_LINE_INPUT | ENABLE_ECHO_INPUT;
        keyboard.set_mode(before & !line_editing | ENABLE_VIRTUAL_TERMINAL_INPUT)?;
        Ok(Self { before })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Fails only if the console was closed.
        let _ = keyboard().and_then(|keyboard| keyboard.set_mode(self.before));
    }
}

fn keyboard() -> io::Result<ConsoleMode> {
    Handle::current_in_handle().map(ConsoleMode::from)
}

pub(crate) fn read_stdin(buffer: &mut [u8]) -> io::Result<usize> {
    let size = stdin().read(buffer)?;
    // The standard library reports Ctrl-Z as the end of the input, also in a raw terminal.
    if size == 0 && stdin().is_terminal() && keyboard()?.mode()? & ENABLE_LINE_INPUT == 0 {
        return [CTRL_Z].as_slice().read(buffer);
    }
    Ok(size)
}

/// Never returns. The next write reports a closed pipe.
pub(crate) async fn closed(_: io::Stdout) {
    std::future::pending::<()>().await;
}

pub(crate) fn duplicate(stream: &impl AsHandle) -> io::Result<File> {
    Ok(stream.as_handle().try_clone_to_owned()?.into())
}

pub(crate) fn has_called_sudo(_: u32) -> bool {
    false
}

pub(crate) fn mode(_: &Metadata) -> u32 {
    0o700
}

pub(crate) fn umask() -> u32 {
    0
}

pub(crate) fn temporary(_: u32) -> tempfile::Builder<'static, 'static> {
    tempfile::Builder::new()
}

pub(crate) fn create_private_folders(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Checks after opening. The flag against links would also bypass the drivers of compressed and cloud files.
pub(crate) fn open_without_following(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if path.is_symlink() {
        return Err(io::Error::other("it was replaced by a link"));
    }
    Ok(file)
}

pub(crate) fn shared_inode(_: &Metadata) -> Option<(u64, u64)> {
    None
}

pub(crate) fn archive_path(path: &Path) -> Vec<u8> {
    path.to_string_lossy().replace('\\', "/").into_bytes()
}

pub(crate) fn is_pipe(_: FileType) -> bool {
    false
}

pub(crate) fn create_link_or_pipe(_: EntryType, _: &Path, _: &Path) -> Option<io::Result<()>> {
    None
}

/// Sets only the time, and only one from 1970 to 2106: others could overflow.
pub(crate) fn set_attributes(path: &Path, _: Option<u32>, seconds: i64) -> io::Result<()> {
    let Ok(seconds) = u32::try_from(seconds) else {
        return Ok(());
    };
    let file = File::options()
        .access_mode(FILE_WRITE_ATTRIBUTES)
        // Also opens folders.
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(path)?;
    file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.into()))
}

pub(crate) fn is_received_link(_: &Metadata) -> bool {
    false
}

pub(crate) fn hand_over(program: &mut std::process::Command) -> io::Result<std::process::ExitStatus> {
    program.status()
}
