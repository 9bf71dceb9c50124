//! Messages of programs that are started in sessions.
//!
//! A client and its node exchange binary WebSocket messages. Their first byte is the channel. The channels and their numbers
//! are those of `v5.channel.k8s.io`, except for [`Channel::Signal`].

use serde::{Deserialize, Serialize};

/// Interface of the program that copies files in a session. Its standard error has notes and errors for the user.
///
/// | arguments | effect |
/// | --- | --- |
/// | `pack PATH` | writes a tar archive of a file or folder |
/// | `unpack FOLDER` | extracts an archive into a folder, which it creates |
/// | `unpack PATH SOURCE` | extracts an archive of `SOURCE` as `cp -a SOURCE PATH` would copy it |
pub mod files {
    /// Output of `unpack` before it reads the archive.
    pub const READY: &[u8] = b"\n";
    /// Exit code for an archive that is damaged or leaves its destination.
    pub const INVALID_ARCHIVE: u8 = 65;
    /// Exit code if a file or folder does not exist.
    pub const NO_SUCH_FILE: u8 = 66;
    /// Exit code if the session may not read or write a file.
    pub const DENIED: u8 = 77;
}

/// Channel of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Standard input of the program.
    Stdin,
    /// Standard output, or the output of the terminal.
    Stdout,
    /// Standard error.
    Stderr,
    /// [`ExecStatus`] as JSON, the last message.
    Status,
    /// [`TerminalSize`] as JSON.
    Resize,
    /// Name of a signal for the program, such as `INT`.
    Signal,
    /// Number of a channel that ends. Clients end [`Channel::Stdin`].
    Close,
}

impl Channel {
    /// Returns the first byte of the messages.
    pub fn number(self) -> u8 {
        match self {
            Self::Stdin => 0,
            Self::Stdout => 1,
            Self::Stderr => 2,
            Self::Status => 3,
            Self::Resize => 4,
            Self::Signal => 5,
            Self::Close => 255,
        }
    }

    /// Returns the channel with this number.
    pub fn from_number(number: u8) -> Option<Self> {
        [
            Self::Stdin,
            Self::Stdout,
            Self::Stderr,
            Self::Status,
            Self::Resize,
            Self::Signal,
            Self::Close,
        ]
        .into_iter()
        .find(|channel| channel.number() == number)
    }
}

/// End of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecStatus {
    /// Exit code of the program, 128 plus the number of the signal that killed it, 126 if it cannot be executed, or 127 if
    /// it does not exist. 124 after its timeout, and 125 if the agent failed.
    pub exit_code: i32,
    /// Error of the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Characters per line.
    #[serde(alias = "Width")]
    pub width: u16,
    /// Number of lines.
    #[serde(alias = "Height")]
    pub height: u16,
}

impl Default for TerminalSize {
    fn default() -> Self {
        Self {
            width: 80,
            height: 24,
        }
    }
}

/// Exit code of a program that was killed at its timeout, as that of `timeout(1)`.
pub const TIMED_OUT: u8 = 124;
/// Maximum size of the query that describes a program. A URL has less than 64 KiB, also one of the Kubernetes API.
pub const MAX_QUERY_BYTES: usize = 60_000;

/// Checks the size of the query that describes a program.
///
/// # Errors
/// Describes the problem if the query exceeds [`MAX_QUERY_BYTES`].
pub fn check_query_size(query: &str) -> Result<(), String> {
    if query.len() <= MAX_QUERY_BYTES {
        return Ok(());
    }
    Err(format!(
        "arguments and variables take {} bytes in the URL, and the limit is {MAX_QUERY_BYTES}; \
         pass large data on standard input",
        query.len()
    ))
}

/// Returns whether shells accept the name of a variable. Containers start programs through a shell.
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Signals that clients can send to a program.
pub const SIGNALS: [&str; 10] = [
    "HUP", "INT", "QUIT", "KILL", "USR1", "USR2", "TERM", "CONT", "STOP", "WINCH",
];
