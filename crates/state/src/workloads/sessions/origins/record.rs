//! The record of a reserved session name.

use regent_types::{SessionId, SessionName, UserId};
use serde::{Deserialize, Serialize};

use crate::store::record::Record;
use crate::time::Correct;

/// Hexadecimal digits at the end of a generated name.
const RANDOM_DIGITS: usize = 8;

/// A session name that a browser has opened. Only its user can create sessions of that name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Name of the session.
    pub name: SessionName,
    /// Owner of the session.
    pub user_id: UserId,
    /// Session that reserved the name.
    pub first_session: SessionId,
}

/// Form of a session name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NameKind {
    Generated,
    Chosen,
}

/// Position of an origin among those of its user: generated names first, and then by age.
pub(crate) type OriginPosition = (NameKind, SessionId, SessionName);

impl Origin {
    pub(crate) fn position(&self) -> OriginPosition {
        let (_, suffix) = self.name.as_str().rsplit_once('-').unwrap_or_default();
        let is_random =
            suffix.len() == RANDOM_DIGITS && suffix.bytes().all(|digit| digit.is_ascii_hexdigit());
        let kind = if is_random {
            NameKind::Generated
        } else {
            NameKind::Chosen
        };
        (kind, self.first_session, self.name.clone())
    }
}

impl Record for Origin {
    type Key = SessionName;

    fn key(&self) -> SessionName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }
}

impl Correct for Origin {}
