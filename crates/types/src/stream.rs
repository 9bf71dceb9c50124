//! Byte streams between clients and programs in sessions.
//!
//! The node that needs a stream sends the frame `stream_open` to the session's agent. The agent connects to the target,
//! opens a WebSocket to `/api/v1/agents/streams/{id}` and sends a [`StreamReply`] as its first message. After that, each
//! binary message contains bytes of the stream. [`END`] ends one direction.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::duration::HumanDuration;
use crate::exec::TerminalSize;
use crate::{Code, LogTime, NodeId};

/// Text message after which the sender sends no more bytes. The other direction stays open.
pub const END: &str = "end";
/// Feature in `hello` of agents that open streams to ports, logs and programs.
pub const FEATURE: &str = "streams";

/// Id of a stream: the node that waits for the agent, and a secret that only this node and the agent know.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display, derive_more::Debug)]
#[display("{node}-{secret:032x}")]
#[debug("StreamId({node}-...)")]
pub struct StreamId {
    /// Node that waits for the agent.
    pub node: NodeId,
    /// Random number that makes the id impossible to guess.
    pub secret: u128,
}

// Not derived, so that the secret does not appear in logs.
/// Error for a text that is not a stream id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid stream id: expected `NODE-` and 32 hexadecimal digits")]
pub struct InvalidStreamId;

impl FromStr for StreamId {
    type Err = InvalidStreamId;

    fn from_str(text: &str) -> Result<Self, InvalidStreamId> {
        let (node, secret) = text.split_once('-').ok_or(InvalidStreamId)?;
        let is_valid = node.bytes().all(|b| b.is_ascii_digit())
            && secret.len() == 32
            && secret.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_valid {
            return Err(InvalidStreamId);
        }
        Ok(Self {
            node: node.parse().map_err(|_| InvalidStreamId)?,
            secret: u128::from_str_radix(secret, 16).map_err(|_| InvalidStreamId)?,
        })
    }
}

impl Serialize for StreamId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for StreamId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

/// Part of a session that a stream connects to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum StreamTarget {
    /// TCP port. The stream carries the bytes of the connection.
    Port(PortTarget),
    /// Output of the session's program. The stream carries lines that begin with a [`LogTime`] and a space. It ends when
    /// the log is complete.
    #[display("log")]
    Log(LogRequest),
    /// Program to start in the session. The stream carries the frames of `exec`.
    // Without its arguments, which may contain secrets.
    #[display("program {:?}", _0.public_name())]
    Exec(ExecRequest),
    /// Program that copies [files](crate::exec::files), with its arguments. The stream carries the frames of `exec`.
    #[display("files")]
    Files(Vec<String>),
    /// Measured usage. The stream carries one [`SessionUsage`](crate::observe::SessionUsage) as JSON.
    #[display("usage")]
    Usage,
    /// A save of a home, which needs no session. The stream carries a tar archive, and breaks if that is incomplete.
    #[display("export")]
    Export(Box<crate::save::HomeJob>),
}

/// TCP port that a program in the session listens on. `None` is the port that the template names first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortTarget(pub Option<u16>);

impl fmt::Display for PortTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(port) => write!(f, "port {port}"),
            None => f.write_str("the main port"),
        }
    }
}

/// Part of a session's log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogRequest {
    /// Continue with new lines until the session ends.
    #[serde(default)]
    pub follow: bool,
    /// Only this many lines before the end of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<u64>,
    /// Only lines of this time or later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<LogTime>,
    /// Log of the previous start of the session.
    #[serde(default)]
    pub previous: bool,
}

/// Program to start in a session.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, derive_more::Debug)]
#[serde(rename_all = "camelCase")]
#[debug("ExecRequest({:?}, tty: {tty:?}, ..)", self.public_name())]
pub struct ExecRequest {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Run the program in a terminal. Its standard error then is part of its standard output.
    #[serde(default)]
    pub tty: bool,
    /// Connect the standard input of the program. Otherwise it is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Do not wait for the program, and let it run when the stream ends.
    #[serde(default)]
    pub detach: bool,
    /// Directory of the program. A relative path begins at the directory in which programs start otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// Variables that are added to those of the session.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Time after which the process group of the program is killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<HumanDuration>,
    /// Size of the terminal when the program starts.
    #[serde(default)]
    pub size: TerminalSize,
}

impl ExecRequest {
    /// Returns the program without its arguments.
    pub fn program(&self) -> &str {
        self.command.first().map_or("", String::as_str)
    }

    /// Returns the program for events and logs. Callers pass a whole command line, an assignment or a URL by mistake, with secrets.
    pub fn public_name(&self) -> &str {
        self.program()
            .split(|c: char| c.is_whitespace() || matches!(c, '=' | ':'))
            .next()
            .unwrap_or_default()
    }
}

// Not derived, so that arguments and variables do not appear in logs. They may contain secrets.
/// First message of a stream, sent by the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamReply {
    /// The target is connected. Bytes follow in both directions.
    Opened,
    /// The target cannot be opened. The agent closes the WebSocket.
    Failed {
        /// Error code for the client that requested the stream.
        code: Code,
        /// Description of the error.
        detail: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_ids_survive_a_round_trip() {
        let id = StreamId {
            node: NodeId(3),
            secret: 7,
        };
        let text = id.to_string();
        assert_eq!(text, "3-00000000000000000000000000000007");
        assert_eq!(text.parse(), Ok(id.clone()));
        assert!(!format!("{id:?}").contains('7'));
        for bad in [
            "",
            "3",
            "3-7",
            "-00000000000000000000000000000007",
            "x-00000000000000000000000000000007",
        ] {
            assert_eq!(bad.parse::<StreamId>(), Err(InvalidStreamId), "{bad:?}");
        }
    }
}
