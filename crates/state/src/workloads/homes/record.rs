//! Homes, and how sessions refer to them.
//!
//! A temporary home is a few fields of its session, which saves memory. It gets a record as soon as it may be saved, so the code
//! of saves knows only records.

use regent_types::level::Since;
use regent_types::{AgentId, HomeId, HomeName, Revision, SessionName, TemplateName, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::limits::TRASH_RETENTION_MS;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// A home that outlives its session, or that may be saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// Unique id.
    pub id: HomeId,
    /// Name, unique for its owner. It contains the id unless the home is persistent.
    pub name: HomeName,
    /// Name of its owner.
    pub user: UserName,
    /// Id of its owner. `None` if the home is unknown or its owner was deleted.
    pub user_id: Option<UserId>,
    /// Template of its last session.
    pub template: TemplateName,
    /// True once a session has bound it to that template. See [`State::is_bound`](crate::State::is_bound).
    pub is_bound: bool,
    /// True once a second template has used it. All its files are then saved, whatever its template omits.
    pub has_changed_template: bool,
    /// True if that template had `allowExec: false` when it got the home.
    pub is_locked: bool,
    /// Place of the files.
    pub files: Files,
    /// Shared storage that has the files. All agents with that storage can use them.
    pub storage: Option<String>,
    /// Name of the last session that got the home. [`State::session_in`](crate::State::session_in) tells if it still uses it.
    pub session: SessionName,
    /// Decides how long it is kept.
    pub state: HomeState,
    /// Time at which it was recorded.
    pub created_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Id of the lock that its template had when it got the home.
    pub lock_id: Option<Revision>,
    /// Size at the end of its last session.
    pub bytes: Option<u64>,
    /// Name that it had before it was moved to the trash. A temporary home has had none.
    pub former_name: Option<HomeName>,
    /// Set once the home has lost its owner. A restore from a backup with that user gives it back to her.
    pub lost_owner: Option<LostOwner>,
    /// Revision of the last `home assign`, or at which an open home became bound; 0 if neither has happened.
    pub assignment: Revision,
    /// [Id](crate::record::Template::id) that its template had when it got the home.
    #[serde(with = "Since::<3>")]
    pub template_id: Revision,
}

/// Last owner of a home, and the name under which she had it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct LostOwner {
    pub user: UserId,
    pub home: HomeName,
}

impl Home {
    /// Returns the time at which the home is deleted without a request.
    pub fn kept_until(&self) -> Option<Timestamp> {
        match self.state {
            HomeState::Expiring { since, for_ms } => Some(since.plus(for_ms)),
            HomeState::Trashed(since) => Some(since.plus(TRASH_RETENTION_MS)),
            HomeState::Persistent | HomeState::Temporary | HomeState::Unknown | HomeState::Deleting => None,
        }
    }

    /// Takes the home from an owner who is no longer in the log.
    pub(crate) fn disown(&mut self) {
        if let Some(user) = self.user_id.take() {
            self.lost_owner = Some(LostOwner {
                user,
                home: self.name.clone(),
            });
            // `return_to` recognises a home from the trash by this name, which copies and assigned homes still have.
            if !self.is_trashed() {
                self.former_name = None;
            }
        }
    }

    /// Returns the id of the former owner. See [`Home::disown`].
    pub(super) fn lost_owner_id(&self) -> Option<UserId> {
        self.lost_owner.as_ref().map(|owner| owner.user)
    }

    /// Undoes [`Home::disown`] if it took the home from this user. The home becomes persistent, unless she had deleted it.
    pub(super) fn return_to(&mut self, user: UserId, now: Timestamp) {
        let Some(owner) = self.lost_owner.take_if(|owner| owner.user == user) else {
            return;
        };
        self.user_id = Some(user);
        self.name = owner.home;
        self.state = if self.former_name.is_some() || self.is_trashed() {
            HomeState::Trashed(now)
        } else {
            HomeState::Persistent
        };
    }

    /// Moves the home to the trash, and frees its name for another home.
    pub(super) fn move_to_trash(&mut self, now: Timestamp) {
        self.former_name = Some(self.name.clone());
        self.name = HomeName::generated(self.name.as_str(), self.id);
        self.state = HomeState::Trashed(now);
    }

    /// Lets the retention of an expiring or trashed home begin again.
    pub(super) fn restart_retention(&mut self, now: Timestamp) {
        if let HomeState::Expiring { since, .. } | HomeState::Trashed(since) = &mut self.state {
            *since = now;
        }
    }

    /// Returns true if the home is in the trash.
    pub fn is_trashed(&self) -> bool {
        matches!(self.state, HomeState::Trashed(_))
    }

    /// Returns true if the home is in the trash, and was not persistent before.
    pub fn is_discarded(&self) -> bool {
        self.is_trashed() && self.former_name.is_none()
    }

    /// Returns true if the home ends with its session.
    pub fn is_temporary(&self) -> bool {
        self.state == HomeState::Temporary
    }
}

impl Record for Home {
    type Key = HomeId;

    fn key(&self) -> HomeId {
        self.id
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for Home {
    fn correct(&mut self, correction: Correction) {
        if let HomeState::Expiring { since, .. } | HomeState::Trashed(since) = &mut self.state {
            since.correct(correction);
        }
        self.created_at.correct(correction);
    }
}

/// State of a home with a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeState {
    /// Kept until it is deleted on request.
    Persistent,
    /// Left behind by a session, or by a deleted user.
    Expiring {
        /// Start of the retention.
        since: Timestamp,
        /// Length of the retention in milliseconds.
        for_ms: u64,
    },
    /// Found on an agent or in a store, without a known owner. No session can use it until an admin assigns it.
    Unknown,
    /// Waiting for its agent to delete it. Final.
    Deleting,
    /// Ends with its session. Users see it only as a part of that: it has no events, and no request can name it.
    Temporary,
    /// Deleted at this time, on request or with its session. No session can use it, but its owner can get it back.
    Trashed(Timestamp),
}

/// Place of a home's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Files {
    /// No start was sent, so they exist nowhere.
    None,
    /// A start that creates them was sent to this agent, which has not confirmed it.
    Requested(AgentId),
    /// This agent has them.
    Created(AgentId),
}

impl Files {
    /// Returns the agent that has the files, or may have them.
    pub fn agent(&self) -> Option<&AgentId> {
        match self {
            Self::None => None,
            Self::Requested(agent) | Self::Created(agent) => Some(agent),
        }
    }
}

/// Home of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionHome {
    /// A temporary home that is not saved.
    Temporary(HomeId, Files),
    /// A home with a record. That may have been deleted since the session ended.
    Recorded(HomeId),
    /// The session was deleted, and cannot start again.
    Released,
}

impl SessionHome {
    /// Returns the id of the home.
    pub fn id(&self) -> Option<HomeId> {
        match self {
            Self::Temporary(id, _) | Self::Recorded(id) => Some(*id),
            Self::Released => None,
        }
    }

    /// Returns the agent that may have the files of a home without a record.
    pub(crate) fn unrecorded_on(&self) -> Option<&AgentId> {
        match self {
            Self::Temporary(_, files) => files.agent(),
            Self::Recorded(_) | Self::Released => None,
        }
    }
}
