//! Interface between the agent and the backend that runs sessions: this machine, Docker or Kubernetes.
//!
//! The control plane delivers commands at least once, and another replica can take over at any time.
//! Therefore **all actions are idempotent by session and start id**, and every runtime keeps these rules:
//!
//! - Repeating the current start returns its state, running or exited, and starts nothing.
//! - A name has one start at a time. A newer one removes the older one first, also if that is of another session. Actions on
//!   an older start are rejected.
//! - A start uses the home with its id, and creates it only if the command allows that.
//! - A failed start leaves nothing behind but its home.
//! - Work without a time limit, such as a pull, does not fail a start. The start returns [`RuntimeError::Waiting`].
//! - A halt ends the program. A stop also removes its log and other remains.
//! - Only `remove_home` deletes a home.
//! - A session that ended with its machine is listed with [`Exit::Unknown`], so that it starts again.
//! - An incomplete stop or removal returns an error.
//! - Actions with a fencing token older than the highest seen are rejected.
//! - `list` finds every running session, even if its start was never recorded.
//!
//! `tests/support/conformance` tests these rules for any runtime. The crate `linux` has the tools for implementing them.

use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use regent_linux::deadlines::Deadlines;
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::observe::SessionUsage;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::{ClusterId, FencingToken, HomeId, Revision, SessionName};
use serde::{Deserialize, Serialize};

use crate::disk::{DiskSpace, DiskTarget, DiskUsage};
use crate::exec::{LogStream, StartedProgram};
use crate::stamps::HomeStamp;

mod blocking;
pub mod disk;
pub mod engine_log;
mod error;
pub mod exec;
pub mod fence;
pub mod folders;
pub mod home_user;
pub mod names;
mod observed;
pub mod resources;
pub mod saved_logs;
pub mod saves;
mod spec;
pub mod stamps;

pub use blocking::run_blocking;
pub use error::RuntimeError;
pub use observed::{Observed, ObservedState, RuntimeEvent, Scheduling, subscribe};
pub use regent_types::StartId;
pub use regent_types::agent::TemplateKind;
pub use regent_types::frame::{Exclusive, Exit, HomeReport};
pub use spec::{
    ContainerSpec, ENV_GENERATION, ENV_SESSION, ENV_TOKEN, FULL_GRACE, FolderMount, HOST_NAME, HibernateMode,
    HomeSpec, OOM_SCORE_ADJ, PortSpec, READY_TIMEOUT, SessionCheck, SessionRef, StartNotes, StartSpec,
    WaitTimes, home_owner, requested_capabilities, requested_user,
};

/// Backend that runs an agent's sessions.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "lowercase")]
#[display("{}", self.as_str())]
pub enum RuntimeKind {
    /// Processes on this machine.
    Process,
    /// Containers of a Docker engine.
    Docker,
    /// Pods of a Kubernetes cluster.
    Kubernetes,
}

impl RuntimeKind {
    /// Returns the name used by the command line and in the agent's registration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Docker => "docker",
            Self::Kubernetes => "kubernetes",
        }
    }
}

/// Runs sessions. Every implementation must keep the rules in the module documentation.
///
/// Calls may take long, because a stop waits for its grace period. Callers may run calls for different
/// sessions in parallel. Dropping a returned future does not undo the action.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    // Properties of the backend.

    /// Returns the kind of this runtime.
    fn kind(&self) -> RuntimeKind;

    /// Returns how this runtime separates sessions from each other and from the agent.
    fn isolation(&self) -> Isolation;

    /// Identifies the backend. Two replicas have the same id if and only if each finds the other's sessions.
    fn runtime_id(&self) -> &str;

    /// Returns the kinds of templates that this runtime can start, for placement.
    fn template_kinds(&self) -> &'static [TemplateKind];

    /// Returns whether agents of other clusters may use the same backend. If so, the runtime finds no
    /// sessions until [`Runtime::set_cluster`] is called.
    fn is_shared(&self) -> bool {
        false
    }

    /// Returns whether the sessions run on the agent's machine, and so end with it.
    fn is_local(&self) -> bool {
        false
    }

    /// Returns whether hibernation removes the log.
    fn loses_log_in_hibernation(&self) -> bool {
        false
    }

    /// Returns the deadlines that the watchdogs of exclusive sessions read, or `None` if this runtime cannot run such sessions.
    fn deadlines(&self) -> Option<&Deadlines> {
        None
    }

    // Life of the agent, from its start to its deletion.

    /// Sets the cluster of this agent. The runtime manages only sessions of that cluster. Called before any
    /// action, always with the same cluster.
    fn set_cluster(&self, cluster: &ClusterId) {
        let _ = cluster;
    }

    /// Raises the backend's fence to this token. Actions with older tokens are rejected from then on.
    async fn take_over(&self, token: FencingToken) -> Result<(), RuntimeError>;

    /// Completes, in the background, the starts of a killed agent whose sessions already count as running. An agent without
    /// replicas calls this when it starts. [`Runtime::take_over`] includes it.
    fn complete_starts(&self) {}

    /// Checks that this machine can start sessions, whatever their templates are. A `thorough` check may run a program. The error
    /// is for operators. The agent also checks that [`Runtime::list`] works.
    async fn check(&self, thorough: bool) -> Result<(), RuntimeError> {
        let _ = thorough;
        Ok(())
    }

    /// Returns true if a template that requires this software cannot start here. `name` is a program, or an image with
    /// [`LOCAL_IMAGE_PREFIX`](regent_types::template::LOCAL_IMAGE_PREFIX). A runtime lacks nothing of the kind that it does not use.
    async fn lacks(&self, name: &str) -> bool {
        let _ = name;
        false
    }

    /// Waits for calls that would create objects after the agent has exited, and makes no more of them.
    async fn close(&self) {}

    /// Removes what the runtime has created for itself. Call this after the last stop of an agent that does not return.
    ///
    /// Also settles cancelled starts: afterwards, each of them is either removed or part of [`Runtime::list`].
    async fn clean_up(&self, _: FencingToken) -> Result<(), RuntimeError> {
        Ok(())
    }

    // Life of a session.

    /// Starts a session. Returns the existing session if this start was already started. Returns the session as exited
    /// if its program exits before its port accepts connections.
    async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError>;

    /// Hibernates a running session, which then uses no CPU time.
    async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError>;

    /// Wakes a hibernated session.
    async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError>;

    /// Ends the program of a running or hibernated session, but keeps its log where possible. The session
    /// is then listed as exited, never with [`Exit::Unknown`]. Succeeds if the session has exited or does not exist.
    async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError>;

    /// Stops a session and removes everything that belongs to it except its home. `grace` limits its
    /// [grace period](StartSpec::grace). Succeeds if the session does not exist.
    async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError>;

    /// Lists all sessions, sorted by name. Needs no fencing token, because it changes nothing. Takes no
    /// locks, so sessions that are being started or stopped may appear as exited or be missing. Callers must
    /// ignore sessions for which they have an action in progress.
    async fn list(&self) -> Result<Vec<Observed>, RuntimeError>;

    /// Returns a stream of future events. Sessions started by an earlier agent process send events only after
    /// the first `list`.
    fn watch(&self) -> BoxStream<'static, RuntimeEvent>;

    // Homes.

    /// Lists the homes that sessions of this agent have created.
    async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError>;

    /// Returns a stamp of a home, or 0 if the home or the stamp does not exist.
    async fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError>;

    /// Raises a stamp of a home durably. Does nothing if the home does not exist, or if the stamp is not lower.
    async fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError>;

    /// Returns the access that saves need, or `None` if this runtime cannot save homes.
    fn home_access(&self) -> Option<&dyn saves::HomeAccess> {
        None
    }

    /// Deletes a home. The caller makes sure that no running or hibernated session uses it. Succeeds if it does not exist.
    async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError>;

    // Access to a session.

    /// Connects to a port of a running session. Changes nothing, so it needs no fencing token.
    ///
    /// Connects only to programs of this session, never to those of the host or of other sessions.
    async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError>;

    /// Reads the log of a session that has not been removed, also after its program exited. A followed log ends with the
    /// program. [`LogRequest::previous`] has no effect.
    async fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError>;

    /// Returns the command with which [`Runtime::exec`] starts the program that copies [files](regent_types::exec::files).
    async fn file_program(
        &self,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<Vec<String>, RuntimeError>;

    /// Starts a program in a running session, with the user, environment and limits of the session.
    async fn exec(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError>;

    // Measurements.

    /// Measures a running session, including the programs that users started in it. Takes about [`regent_linux::usage::INTERVAL`].
    async fn usage(&self, session: &SessionName, start_id: StartId) -> Result<SessionUsage, RuntimeError>;

    /// Measures the files of a session, also after its end where that is possible.
    async fn disk_usage(&self, target: &DiskTarget) -> Result<DiskUsage, RuntimeError> {
        let _ = target;
        Err(disk::failed(std::io::ErrorKind::Unsupported.into()))
    }

    /// Returns true while the files of removed sessions or homes are deleted in the background, so that their space is about to return.
    fn is_deleting_files(&self) -> bool {
        false
    }

    /// Returns the space of the file systems that sessions fill, as far as this process can see them. The first one has the temporary
    /// homes. Must be cheap.
    async fn disk_space(&self) -> Vec<DiskSpace> {
        Vec::new()
    }
}
