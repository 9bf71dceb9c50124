//! Messages of programs that are started in sessions.
//!
//! A client and its node exchange binary WebSocket messages. Their first byte is the channel. The channels and their numbers
//! are those of `v5.channel.k8s.io`, except for [`Channel::Signal`].

use serde::{Deserialize, Serialize};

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
    /// it does not exist. 125 if the agent failed.
    pub exit_code: i32,
    /// Error of the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Characters per line.
    #[serde(alias = "Width")]
    pub width: u16,
    /// Number of lines.
    #[serde(alias = "Height")]
    pub height: u16,
}

/// Signals that clients can send to a program.
pub const SIGNALS: [&str; 10] = [
    "HUP", "INT", "QUIT", "KILL", "USR1", "USR2", "TERM", "CONT", "STOP", "WINCH",
];
