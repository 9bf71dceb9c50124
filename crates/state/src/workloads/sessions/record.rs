//! Sessions and their states.
//!
//! Data that exists only in some states is part of those states, so that a session cannot have, for example, a stop
//! command while it runs.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::session::SessionState as StateKind;
use regent_types::{
    AgentId, CommandId, FencingToken, Revision, SecretName, SessionId, SessionName, StartId, TemplateName,
    UserId, UserName,
};
use serde::{Deserialize, Serialize};

use super::tags::Tags;
use crate::limits::{MAX_METADATA, cut};
use crate::record::{Action, Manifest, Reservation, SessionHome, SessionOptions, Sleep};
use crate::store::record::{OVERHEAD, Record};
use crate::time::{Correct, Correction, Deadline, Timestamp};
use crate::usage::{Charge, Usage};

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Name. A later session can have it, too.
    pub name: SessionName,
    /// Id, which is never reused.
    pub id: SessionId,
    /// Name of its owner.
    pub user: UserName,
    /// Id of its owner. A later user of the same name has another id and no rights to the session.
    pub user_id: UserId,
    /// Name of the template that it was created from.
    pub template: TemplateName,
    /// Manifest of the template at that time, with the changes of the creator.
    pub manifest: Manifest,
    /// State, with the data that belongs to it.
    pub state: SessionState,
    /// Explanation of the state for users. Use [`Session::message`] to show it.
    pub reason: ArcStr,
    /// Why the session makes no progress, or what went wrong in the background.
    pub note: Option<Box<Note>>,
    /// True if `reason` says why the session was started again or moved. Users still see that reason when it runs.
    pub restarted: bool,
    /// Agent on which it is placed, also after its end. `None` while it waits for capacity, or sleeps without an agent.
    pub agent: Option<AgentId>,
    /// Number of its starts.
    pub generation: u32,
    /// Revision of its last start. See [`Session::start`].
    pub started: Revision,
    /// Its home. Only `homes` changes it.
    pub home: SessionHome,
    /// Room that it holds now, on its agent and in its owner's quota. `lifecycle` sets it together with the state.
    pub reserved: Reservation,
    /// User-defined tags.
    pub tags: Tags,
    /// Its settings. Sessions with equal options share them in memory.
    pub options: Arc<SessionOptions>,
    /// Address reported by the agent. `None` once the session has ended.
    pub url: Option<ArcStr>,
    /// JSON text reported by the agent.
    pub metadata: ArcStr,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Time of the last change.
    pub updated_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Exits and restarts of its program.
    pub history: Option<Arc<History>>,
    /// True if it was deleted, or is being deleted.
    pub is_deleted: bool,
    /// Deadline of the drain of its agent. A copy, so that its owner gets an event.
    pub drain_deadline: Option<Deadline>,
}

// With the two counters of its `Arc`, a session fits into an allocation of 320 bytes. The next size is 384.
const _: () = assert!(size_of::<Session>() <= 304);

impl Session {
    /// Returns true if an agent may have files that end with this session.
    pub fn has_temporary_files(&self) -> bool {
        match &self.home {
            SessionHome::Temporary(_, files) => files.agent().is_some(),
            SessionHome::Recorded(_) => !self.options.has_persistent_home(),
            SessionHome::Released => false,
        }
    }

    /// Returns the reason with its note, as shown to users.
    pub fn message(&self) -> Cow<'_, str> {
        match &self.note {
            None => Cow::Borrowed(&self.reason),
            Some(note) if self.reason.is_empty() => Cow::Owned(cut(note.to_string())),
            Some(note) => Cow::Owned(cut(format!("{}; {note}", self.reason))),
        }
    }

    /// Returns true if its platform cannot run the program yet. No deadline ends that.
    pub fn waits_for_platform(&self) -> bool {
        matches!(self.note.as_deref(), Some(Note::Waiting(_)))
    }

    /// Returns the resources that count against its owner's quota and its agent's capacity.
    pub fn taken(&self) -> Usage {
        if self.state.is_final() {
            Usage::default()
        } else {
            self.reserved.into()
        }
    }

    /// Returns the room that the session needs to be awake, beyond what it holds.
    pub(crate) fn missing_room(&self) -> Usage {
        Usage::from(self.options.reservation()).minus(self.taken())
    }

    /// Returns the approximate size of the parts that its owner can enlarge: manifest, tags, placement and lists of names.
    /// A manifest counts even if it is shared in memory, because snapshots contain a copy for each session.
    pub fn bytes(&self) -> u64 {
        let placement = &self.options.placement;
        let options = &self.options;
        let labels = placement.labels.iter().chain(&options.chosen.placement.labels);
        let labels = labels.flat_map(|(key, value)| [key, value]);
        let guests = options.shared_with.iter();
        let secrets = &options.chosen.program.secrets;
        let texts = (labels.chain(&placement.platform).chain(&placement.region))
            .chain(&options.chosen.program.env)
            .chain(secrets.keys())
            .chain(guests.clone().flat_map(|guests| &guests.groups))
            .map(String::as_str)
            .chain(secrets.values().map(SecretName::as_str))
            .chain(guests.flat_map(|guests| guests.users.keys().map(UserName::as_str)));
        let texts: usize = texts.map(|text| size_of::<[u64; 3]>() + text.len()).sum();
        (self.manifest.text.len() + self.tags.bytes() + texts) as u64
    }

    /// Returns the exits and restarts of its program.
    pub fn history(&self) -> History {
        self.history.as_deref().cloned().unwrap_or_default()
    }

    /// Returns the lease under which an exclusive session was last started.
    pub fn host_grant(&self) -> Option<&HostGrant> {
        self.history.as_ref()?.host.as_ref()
    }

    /// Returns the id of its last start. Reports of other starts are stale.
    pub fn start(&self) -> StartId {
        StartId {
            revision: self.started,
            session: self.id,
        }
    }

    /// Returns true if the session waits for an agent with capacity.
    pub(crate) fn is_queued(&self) -> bool {
        self.agent.is_none() && matches!(self.state, SessionState::Pending { .. })
    }

    /// Returns true if the session is in the fair queue, for a start or for a wake.
    pub fn waits_for_room(&self) -> bool {
        self.is_queued() || matches!(self.state, SessionState::Hibernated { is_wanted: true, .. })
    }

    /// Returns true if the session is hibernated, and no agent has anything of it but its home.
    pub(crate) fn sleeps_without_agent(&self) -> bool {
        self.agent.is_none() && self.state.sleep().is_some()
    }

    /// Returns the session with an empty text of its manifest.
    pub(crate) fn without_manifest(&self) -> Self {
        let mut session = self.clone();
        session.manifest.text = ArcStr::new();
        session
    }

    /// Returns true if its manifest contains values that its creator has set.
    pub(crate) fn has_own_variables(&self) -> bool {
        let own = &self.options.chosen.program;
        !own.env.is_empty() || !own.parameters.is_empty()
    }

    /// Drops the manifest if it contains such values. For records that stay after the deletion of the session.
    pub(crate) fn forget_variables(&mut self) {
        if self.has_own_variables() {
            self.manifest.text = ArcStr::new();
        }
    }

    /// Returns the session with the URL and metadata that its agent reported. Ignores metadata that is too large.
    pub(crate) fn with_details(&self, url: Option<&str>, metadata: Option<&str>) -> Self {
        let mut session = self.clone();
        if let Some(url) = url {
            session.url = (!url.is_empty()).then(|| cut(url.to_owned()).into());
        }
        if let Some(metadata) = metadata.filter(|text| !text.is_empty() && text.len() <= MAX_METADATA) {
            session.metadata = metadata.into();
        }
        session
    }
}

impl Record for Session {
    type Key = SessionName;

    fn key(&self) -> SessionName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn memory(&self) -> u64 {
        let output = self
            .history
            .as_ref()
            .and_then(|history| history.last_output.as_ref());
        let texts = [
            Some(&self.metadata),
            Some(&self.reason),
            self.url.as_ref(),
            output,
        ];
        let texts: usize = texts.into_iter().flatten().map(ArcStr::len).sum();
        // A session is in many indexes.
        2 * OVERHEAD + (size_of::<Self>() + texts) as u64 + self.bytes()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, now: Timestamp) {
        self.changed = revision;
        self.updated_at = now;
    }

    fn charge(&self) -> Option<Charge<'_>> {
        Some(Charge {
            usage: self.taken(),
            user: &self.user,
            user_id: self.user_id,
            agent: self.agent.as_ref(),
        })
    }
}

impl Correct for Session {
    fn correct(&mut self, correction: Correction) {
        self.state.correct(correction);
        self.created_at.correct(correction);
        self.updated_at.correct(correction);
        self.drain_deadline.correct(correction);
    }
}

/// Exits and restarts of a session's program.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct History {
    /// The last exit, if the agent has reported how it happened.
    pub exit: Option<Exit>,
    /// Last lines of the output, if the last exit was a failure.
    pub last_output: Option<ArcStr>,
    /// Number of restarts.
    pub restarts: u32,
    /// Number of restarts by policy since the program last ran for long.
    pub restarts_in_a_row: u32,
    /// See [`Session::host_grant`].
    pub host: Option<HostGrant>,
    /// Restarts in a row up to the last exit with 0. They lengthen the backoff, but do not count against `maxRestarts`.
    pub restarts_at_last_success: u32,
}

/// Grant of `host/{id}` under which an exclusive session was started.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostGrant {
    /// Agent that started it.
    pub agent: AgentId,
    /// Token of the lease.
    pub token: FencingToken,
    /// True if the agent has confirmed the end of the program.
    pub has_ended: bool,
}

/// End of a session's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Exit {
    /// Exited with this code.
    Code(i32),
    /// Killed by this signal.
    Signal(i32),
    /// Killed because it exceeded its memory limit.
    OutOfMemory,
    /// Its container was removed outside of Regent.
    Removed,
    /// The agent did not observe the exit.
    Unknown,
    /// Stopped because its health check failed.
    Unhealthy,
    /// Ended by or with the watchdog of an exclusive session.
    Fenced,
    /// Stopped because it exceeded its disk limit, or filled the disk of its agent.
    OutOfDisk,
    /// Ended by its platform, as in a drain of Kubernetes.
    Evicted,
}

/// A rule of sessions that becomes due with time. `crate::timers` returns the operation for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SessionTimer {
    /// A transitional state takes too long.
    Overdue,
    MaxDuration,
    /// The idle timeout ends, unless the session was used. Only the leader knows that.
    Idle,
    /// The backoff before a restart ends.
    Restart,
    /// A pause becomes a stop.
    Stop,
}

impl SessionTimer {
    pub(crate) const ALL: &[Self] = &[
        Self::Overdue,
        Self::MaxDuration,
        Self::Idle,
        Self::Restart,
        Self::Stop,
    ];

    /// Returns the cluster time at which the rule is due, or `None` if it does not apply to the session.
    pub(crate) fn due_at(self, session: &Session) -> Option<u64> {
        match self {
            Self::Overdue => Some(session.state.deadline()?.0),
            Self::MaxDuration => {
                if session.state.is_ending() {
                    return None;
                }
                let limit = session.options.max_duration?;
                Some(session.created_at.plus(limit).0)
            }
            Self::Idle => {
                let SessionState::Running {
                    since,
                    is_ready: true,
                } = session.state
                else {
                    return None;
                };
                Some(since.plus(session.options.idle_timeout?).0)
            }
            Self::Restart => {
                let SessionState::Restarting { at } = session.state else {
                    return None;
                };
                Some(at.0)
            }
            Self::Stop => {
                let SessionState::Hibernated {
                    stop_at,
                    is_wanted: false,
                    ..
                } = session.state
                else {
                    return None;
                };
                Some(stop_at?.0)
            }
        }
    }
}

/// State of a session.
///
/// The `deadline` of a transitional state is `None` while the agent is offline, because the agent cannot act then, and
/// while the session waits for capacity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// Waiting for capacity, or for the start command to be sent.
    Pending {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
    },
    /// Start command sent.
    Starting {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
    },
    /// Its program runs.
    Running {
        /// Time at which it last started or woke.
        since: Timestamp,
        /// False until its port accepts connections and its health check has passed. Users see it as `starting` until then.
        is_ready: bool,
    },
    /// Waiting for its agent to hibernate it.
    Hibernating {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
        /// Restored if hibernation fails.
        running_since: Timestamp,
    },
    /// Hibernated. `sleep.rs` describes what it keeps.
    Hibernated {
        /// Condition of its program.
        sleep: Sleep,
        /// Time at which a pause becomes a stop.
        stop_at: Option<Deadline>,
        /// True while a wake waits for room. Users then see it as `waking`.
        is_wanted: bool,
    },
    /// Waiting for its agent to wake it, or to start it again.
    Waking {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
        /// Condition before the wake. `None` for a new start.
        from: Option<Sleep>,
    },
    /// Waiting for its agent to stop it.
    Terminating {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
        /// The stop command.
        command: CommandId,
        /// State to return to if the stop command is cancelled before it is sent. `None` if the stop cannot be
        /// cancelled.
        previous: Option<PreviousState>,
    },
    /// Stopped, or exited successfully. Final.
    Terminated {
        /// Time of the end.
        at: Timestamp,
        /// The stop command. `None` if the session exited without one.
        command: Option<CommandId>,
    },
    /// Failed to start, or exited with an error. Final.
    Failed {
        /// Time of the end.
        at: Timestamp,
    },
    /// Lost with its agent, which was deleted or declared lost. Final.
    Lost {
        /// Time of the loss.
        at: Timestamp,
        /// The stop command, if the session was being stopped.
        command: Option<CommandId>,
    },
    /// Waiting for the end of the backoff after an exit.
    Restarting {
        /// Time of the next start.
        at: Deadline,
    },
    /// Waiting for its agent to end its program, so that it can leave that agent.
    Moving {
        /// Time at which the state is overdue.
        deadline: Option<Deadline>,
        /// The stop command.
        command: CommandId,
        /// Next step.
        then: AfterStop,
    },
    /// Waiting for its home to arrive on its agent. It has no deadline, because agents end a job that makes no progress.
    Restoring {
        /// True if it has left another agent, to which it returns if its home cannot follow.
        is_move: bool,
    },
}

/// Step of a session after its agent has ended its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AfterStop {
    /// It keeps its part of the quota, and is placed again.
    Start,
    /// It sleeps without an agent.
    Sleep,
    /// Like `Sleep`, followed by a wake.
    Wake,
}

impl Correct for SessionState {
    fn correct(&mut self, correction: Correction) {
        match self {
            Self::Running { since: at, .. }
            | Self::Hibernating {
                running_since: at, ..
            }
            | Self::Terminating {
                previous: Some(PreviousState::Running { since: at }),
                ..
            }
            | Self::Terminated { at, .. }
            | Self::Failed { at }
            | Self::Lost { at, .. } => at.correct(correction),
            Self::Restarting { at } => at.correct(correction),
            Self::Hibernated { stop_at, .. } => stop_at.correct(correction),
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Restoring { .. }
            | Self::Waking { .. }
            | Self::Moving { .. }
            | Self::Terminating { .. } => {}
        }
        let mut deadline = self.deadline();
        deadline.correct(correction);
        self.set_deadline(deadline);
    }
}

/// State of a session before it was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreviousState {
    /// See [`SessionState::Running`].
    Running {
        /// Time at which it last started or woke.
        since: Timestamp,
    },
    /// See [`SessionState::Hibernated`].
    Hibernated(Sleep),
}

impl SessionState {
    /// Returns the state without its data, as the API shows it.
    pub fn kind(&self) -> StateKind {
        match self {
            Self::Pending { .. } | Self::Restoring { .. } => StateKind::Pending,
            Self::Starting { .. } | Self::Running { is_ready: false, .. } => StateKind::Starting,
            Self::Running { is_ready: true, .. } => StateKind::Running,
            Self::Hibernating { .. }
            | Self::Moving {
                then: AfterStop::Sleep,
                ..
            } => StateKind::Hibernating,
            Self::Hibernated { is_wanted: false, .. } => StateKind::Hibernated,
            Self::Waking { .. } | Self::Hibernated { is_wanted: true, .. } => StateKind::Waking,
            Self::Restarting { .. } | Self::Moving { .. } => StateKind::Restarting,
            Self::Terminating { .. } => StateKind::Terminating,
            Self::Terminated { .. } => StateKind::Terminated,
            Self::Failed { .. } => StateKind::Failed,
            Self::Lost { .. } => StateKind::Lost,
        }
    }

    /// Returns the name of the state, such as `running`.
    pub fn as_str(&self) -> &'static str {
        self.kind().as_str()
    }

    /// Returns true if the program runs, also if it is not ready yet.
    pub fn has_program(&self) -> bool {
        matches!(self, Self::Running { .. })
    }

    /// Returns true if a program exists that is meant to continue: it runs, or is paused.
    pub(crate) fn keeps_program(&self) -> bool {
        matches!(
            self,
            Self::Running { .. }
                | Self::Hibernating { .. }
                | Self::Hibernated {
                    sleep: Sleep::Paused,
                    ..
                }
                | Self::Waking {
                    from: Some(Sleep::Paused),
                    ..
                }
        )
    }

    /// Returns the condition of the program if the session is hibernated.
    pub fn sleep(&self) -> Option<Sleep> {
        if let Self::Hibernated { sleep, .. } = self {
            Some(*sleep)
        } else {
            None
        }
    }

    /// Returns the step that the session takes if it has to leave its agent now.
    pub(crate) fn after_stop(&self) -> AfterStop {
        match self {
            Self::Moving { then, .. } => *then,
            Self::Hibernated { is_wanted: true, .. } => AfterStop::Wake,
            Self::Hibernated { is_wanted: false, .. } | Self::Hibernating { .. } => AfterStop::Sleep,
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Running { .. }
            | Self::Waking { .. }
            | Self::Terminating { .. }
            | Self::Terminated { .. }
            | Self::Failed { .. }
            | Self::Lost { .. }
            | Self::Restarting { .. }
            | Self::Restoring { .. } => AfterStop::Start,
        }
    }

    /// Returns true if the session is live and waits for no command.
    pub(crate) fn is_settled(&self) -> bool {
        matches!(
            self,
            Self::Running { .. } | Self::Hibernated { .. } | Self::Restarting { .. } | Self::Restoring { .. }
        )
    }

    /// Returns true if the session waits for its home.
    pub fn is_restoring(&self) -> bool {
        matches!(self, Self::Restoring { .. })
    }

    /// Returns true if the session has ended.
    pub fn is_final(&self) -> bool {
        self.ended_at().is_some()
    }

    /// Returns true if the session has ended or is being stopped.
    pub fn is_ending(&self) -> bool {
        self.is_final() || matches!(self, Self::Terminating { .. })
    }

    /// Returns true if the session waits for its agent, for capacity, or for its program to become ready.
    pub fn is_transitional(&self) -> bool {
        self.kind().is_transitional()
    }

    /// Returns the time at which the session ended.
    pub fn ended_at(&self) -> Option<Timestamp> {
        match self {
            Self::Terminated { at, .. } | Self::Failed { at } | Self::Lost { at, .. } => Some(*at),
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Running { .. }
            | Self::Hibernating { .. }
            | Self::Hibernated { .. }
            | Self::Restoring { .. }
            | Self::Waking { .. }
            | Self::Restarting { .. }
            | Self::Moving { .. }
            | Self::Terminating { .. } => None,
        }
    }

    /// Returns the command that stops or stopped the session.
    pub fn stop_command(&self) -> Option<&CommandId> {
        match self {
            Self::Terminating { command, .. } => Some(command),
            Self::Terminated { command, .. } | Self::Lost { command, .. } => command.as_ref(),
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Running { .. }
            | Self::Hibernating { .. }
            | Self::Hibernated { .. }
            | Self::Restoring { .. }
            | Self::Waking { .. }
            | Self::Restarting { .. }
            | Self::Moving { .. }
            | Self::Failed { .. } => None,
        }
    }

    /// Returns the time at which a transitional state is overdue.
    pub fn deadline(&self) -> Option<Deadline> {
        match self {
            Self::Pending { deadline }
            | Self::Starting { deadline }
            | Self::Hibernating { deadline, .. }
            | Self::Waking { deadline, .. }
            | Self::Moving { deadline, .. }
            | Self::Terminating { deadline, .. } => *deadline,
            Self::Running { .. }
            | Self::Hibernated { .. }
            | Self::Restoring { .. }
            | Self::Terminated { .. }
            | Self::Failed { .. }
            | Self::Restarting { .. }
            | Self::Lost { .. } => None,
        }
    }

    /// Sets the deadline of a transitional state. Other states have none.
    pub(crate) fn set_deadline(&mut self, at: Option<Deadline>) {
        match self {
            Self::Pending { deadline }
            | Self::Starting { deadline }
            | Self::Hibernating { deadline, .. }
            | Self::Waking { deadline, .. }
            | Self::Moving { deadline, .. }
            | Self::Terminating { deadline, .. } => *deadline = at,
            Self::Running { .. }
            | Self::Hibernated { .. }
            | Self::Restoring { .. }
            | Self::Terminated { .. }
            | Self::Failed { .. }
            | Self::Restarting { .. }
            | Self::Lost { .. } => {}
        }
    }
}

/// Temporary addition to the reason of a session. Each note replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// The agent is offline, so the session's deadline does not run.
    AgentOffline {
        /// The agent.
        agent: AgentId,
        /// Why the agent is offline; may be empty.
        reason: String,
    },
    /// A command failed and is being retried.
    Retrying {
        /// Action of the command.
        action: Action,
        /// Error of the failed run.
        error: String,
        /// Number of the next run.
        run: u32,
    },
    /// The stop command is queued behind another command of the session.
    StopBlocked {
        /// Action and status of that command.
        by: String,
    },
    /// The agent has had the stop command for a long time.
    StopDelayed,
    /// The session has ended, but its agent failed to remove what remained of it.
    CleanupFailed {
        /// The agent.
        agent: AgentId,
        /// Error of the last attempt.
        error: String,
    },
    /// The program starts or runs, but is not ready. Contains the condition, which completes "waiting for".
    NotReady(String),
    /// The platform cannot run the program yet. Contains the condition, such as a machine or an image.
    Waiting(String),
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AgentOffline { agent, reason } => {
                write!(f, "waiting for agent {agent}, which is offline")?;
                if reason.is_empty() {
                    Ok(())
                } else {
                    write!(f, " ({reason})")
                }
            }
            Self::Retrying { action, error, run } => {
                write!(f, "retrying: {action} failed: {error} (next run: {run})")
            }
            Self::StopBlocked { by } => write!(f, "stop is queued behind {by}"),
            Self::NotReady(condition) | Self::Waiting(condition) => write!(f, "waiting for {condition}"),
            Self::StopDelayed => f.write_str("the agent has not stopped it yet"),
            Self::CleanupFailed { agent, error } => {
                write!(f, "cleanup on agent {agent} failed: {error}")
            }
        }
    }
}
