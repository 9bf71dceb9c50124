//! The part of a runtime that saves need: a confined helper beside a home, and a short pause of a session.

use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use regent_stream::BoxedDuplex;
use regent_types::frame::HomeReport;
use regent_types::{HomeId, SessionName, StartId, UserId};

use crate::error::RuntimeError;

/// Memory limit of a helper, which parses hostile folders and repositories.
pub const HELPER_MEMORY_BYTES: u64 = 2 << 30;
/// Longest freeze. With the time to end it, a session pauses for less than a second.
pub const FREEZE_TIMEOUT: Duration = Duration::from_millis(850);

/// Ends a freeze when it is awaited or dropped. Its output is true if the session was frozen until then.
pub type Thaw = BoxFuture<'static, bool>;

/// Access to the homes of a runtime.
#[async_trait]
pub trait HomeAccess: Send + Sync {
    /// Returns whether this agent has a folder or volume for a home.
    async fn has_home(&self, home: HomeId) -> Result<bool, RuntimeError>;

    /// Starts `regent internal home`, with the isolation of a session and without a network. Returns its standard input and
    /// output. The helper ends soon after they are dropped.
    async fn start_helper(&self, spec: HelperSpec) -> Result<BoxedDuplex, RuntimeError>;

    /// Freezes a running session for at most [`FREEZE_TIMEOUT`]. Returns `None` if that is not possible now.
    async fn freeze(&self, session: &SessionName, start_id: StartId) -> Option<Thaw>;

    /// Returns a number that stays the same only while no process of the session runs, or `None` if that is unknown.
    async fn activity(&self, session: &SessionName, start_id: StartId) -> Option<u64>;
}

/// Everything that a runtime needs to start a helper.
#[derive(Debug, Clone)]
pub struct HelperSpec {
    /// The home.
    pub home: HomeReport,
    /// Id of its owner, or 0 if that is unknown.
    pub user_id: UserId,
    /// Rights of the helper.
    pub access: Access,
    /// Gives it less processor time than sessions get.
    pub is_background: bool,
}

/// Rights of a helper in its home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It needs only the repository.
    None,
    /// It reads the home, which must exist.
    Read,
    /// It changes the home, which is created if it is missing.
    Write,
}
