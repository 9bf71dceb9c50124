//! Calls for sessions.

use std::time::Duration;

#[cfg(doc)]
use regent_types::Code;
use regent_types::observe::{SessionUsage, Timeline};
use regent_types::session::{
    CreateSession, OpenSession, PatchSession, RestartSession, Session, SessionAction, SessionLink,
    SessionList, SessionState, ShareSession,
};
use regent_types::{AgentId, SessionId, SessionName, UserName};
use reqwest::Method;

use crate::page::{Page, fetch_all};
use crate::request::{ApiRequest, RetryPolicy};
use crate::waiting::Waiting;
use crate::{Client, Error};

/// Time that a measurement takes at most on a healthy agent.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(3);

/// Filter for lists of sessions. The default matches all sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionFilter {
    /// Sessions of this user.
    pub user: Option<UserName>,
    /// Sessions that others share with the caller, instead of its own.
    pub shared: bool,
    /// Sessions in this state.
    pub state: Option<SessionState>,
    /// Sessions that have not ended (`true`), or that have (`false`).
    pub live: Option<bool>,
    /// Sessions on this agent.
    pub agent: Option<AgentId>,
    /// Sessions with this tag.
    pub tag: Option<String>,
}

impl SessionFilter {
    fn query(&self) -> Vec<(&'static str, String)> {
        [
            ("user", self.user.as_ref().map(ToString::to_string)),
            ("state", self.state.map(|state| state.as_str().to_owned())),
            ("agent", self.agent.as_ref().map(ToString::to_string)),
            ("live", self.live.map(|live| live.to_string())),
            ("shared", self.shared.then(|| true.to_string())),
            ("tag", self.tag.clone()),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
    }
}

/// A record with its version, which makes later changes conditional.
#[derive(Debug, Clone, PartialEq)]
pub struct WithEtag<T> {
    /// The record.
    pub record: T,
    /// Version of the record, for the `if_match` parameter of later changes.
    pub etag: Option<String>,
}

impl Client {
    /// Creates a session. Returns when an agent is selected, before the session runs.
    ///
    /// # Errors
    /// [`Code::TemplateNotFound`], [`Code::SessionExists`], [`Code::QuotaExceeded`], [`Code::NoAgentsAvailable`] unless the
    /// session may queue, and [`Code::InvalidRequest`] with the invalid fields.
    pub async fn create_session(&self, session: &CreateSession) -> Result<Session, Error> {
        self.fetch(ApiRequest::post(["sessions"]).body(session)).await
    }

    /// Creates a session and waits until it has started.
    ///
    /// # Errors
    /// Those of [`Client::create_session`] and [`Client::wait_until_started`].
    pub async fn start_session(&self, session: &CreateSession) -> Result<Session, Error> {
        let created = self.create_session(session).await?;
        self.wait_until_started(&created.name, created.id).await
    }

    /// Waits until a session runs, or its program has completed without an error. Returns its latest record.
    ///
    /// The cluster limits the time of a start, but not the wait for capacity, for an offline agent, or for a user to wake the
    /// session. Use `tokio::time::timeout` to limit those.
    ///
    /// # Errors
    /// [`Error::SessionEnded`] if the session failed or was deleted, and those of [`Client::wait_for_session`].
    pub async fn wait_until_started(&self, name: &SessionName, id: SessionId) -> Result<Session, Error> {
        let outcome = |session: &Session| {
            has_started(session.state, session.exit.is_some())
                .filter(|started| !(*started && session.agent_offline))
        };
        match self
            .wait_for_session(name, id, |session| outcome(session).is_some())
            .await?
        {
            session if outcome(&session) == Some(true) => Ok(session),
            session => Err(Error::SessionEnded(Box::new(session))),
        }
    }

    /// Waits until the session with this name and id meets a condition, without a time limit. The node reports each change.
    ///
    /// # Errors
    /// [`Error::SessionReplaced`], and those of [`Client::session`].
    pub async fn wait_for_session(
        &self,
        name: &SessionName,
        id: SessionId,
        mut condition: impl FnMut(&Session) -> bool,
    ) -> Result<Session, Error> {
        let waiting = Waiting::new(self, ApiRequest::get(["sessions", name.as_str()]));
        let session = waiting
            .until(|session: &Session| session.id != id || condition(session))
            .await?;
        if session.id != id {
            return Err(Error::SessionReplaced(session.name));
        }
        Ok(session)
    }

    /// Measures CPU, memory and processes of a session. Takes one or two seconds, and does not wake the session.
    ///
    /// # Errors
    /// Those of [`Client::session`]; [`Code::WrongState`] unless it runs; [`Code::AgentUnreachable`].
    pub async fn session_usage(&self, name: &SessionName) -> Result<SessionUsage, Error> {
        let mut request = ApiRequest::get(["sessions", name.as_str(), "usage"]);
        request.duration = MEASUREMENT_DURATION;
        self.fetch(request).await
    }

    /// Returns the latest changes of a session in words.
    ///
    /// # Errors
    /// Those of [`Client::session`].
    pub async fn session_timeline(&self, name: &SessionName) -> Result<Timeline, Error> {
        self.fetch(ApiRequest::get(["sessions", name.as_str(), "timeline"]))
            .await
    }

    /// Returns one page of the matching sessions, in alphabetical order.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if a user asks for another user's sessions.
    pub async fn sessions(&self, filter: &SessionFilter, page: &Page) -> Result<SessionList, Error> {
        self.fetch(
            ApiRequest::get(["sessions"])
                .query(filter.query())
                .query(page.query()),
        )
        .await
    }

    /// Returns all matching sessions.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if a user asks for another user's sessions.
    pub async fn all_sessions(&self, filter: &SessionFilter) -> Result<Vec<Session>, Error> {
        fetch_all(|page| async move {
            let list = self.sessions(filter, &page).await?;
            Ok((list.sessions, list.next_cursor))
        })
        .await
    }

    /// Returns a session.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session.
    pub async fn session(&self, name: &SessionName) -> Result<Session, Error> {
        self.fetch(ApiRequest::get(["sessions", name.as_str()])).await
    }

    /// Returns a session with its version.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session.
    pub async fn session_with_etag(&self, name: &SessionName) -> Result<WithEtag<Session>, Error> {
        let response = self.send(ApiRequest::get(["sessions", name.as_str()])).await?;
        Ok(WithEtag {
            record: response.json()?,
            etag: response.etag(),
        })
    }

    /// Changes a session. With `if_match`, the call fails with [`Code::Changed`] if the
    /// session no longer has this version.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended.
    pub async fn patch_session(
        &self,
        name: &SessionName,
        patch: &PatchSession,
        if_match: Option<&str>,
    ) -> Result<Session, Error> {
        self.fetch(
            ApiRequest::new(Method::PATCH, ["sessions", name.as_str()])
                .body(patch)
                .if_match(if_match),
        )
        .await
    }

    /// Ends a session, and moves a temporary home to the trash. Returns before it has ended.
    /// Further calls return the same command.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session.
    pub async fn delete_session(&self, name: &SessionName) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::delete(["sessions", name.as_str()])).await
    }

    /// Like [`Client::delete_session`], but erases a temporary home.
    ///
    /// # Errors
    /// As for [`Client::delete_session`].
    pub async fn erase_session(&self, name: &SessionName) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::delete(["sessions", name.as_str()]).query([("erase", true.to_string())]))
            .await
    }

    /// Starts the program of a session again, with the same home. Also for sessions that failed or exited. Returns before it
    /// runs; see [`Client::wait_until_started`].
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it was stopped or
    /// is changing its state; [`Code::QuotaExceeded`] and [`Code::NoAgentsAvailable`] if it had ended.
    pub async fn restart_session(&self, name: &SessionName) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::post(["sessions", name.as_str(), "restart"]))
            .await
    }

    /// Like [`Client::restart_session`], with an update, with an empty home, or from the last save.
    ///
    /// # Errors
    /// Those of [`Client::restart_session`]; for an update also those of [`Client::create_session`]. With `from_save`,
    /// [`Code::WrongState`] if the agent is online, the home has no save, or the session is exclusive.
    pub async fn restart_session_with(
        &self,
        name: &SessionName,
        how: &RestartSession,
    ) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::post(["sessions", name.as_str(), "restart"]).body(how))
            .await
    }

    /// Hibernates a running session, or cancels a wake that waits for room. Returns before it is hibernated.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] in other states.
    pub async fn hibernate_session(&self, name: &SessionName) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::put(["sessions", name.as_str(), "hibernate"]))
            .await
    }

    /// Wakes a hibernated session. Returns before it runs, and without a command if it waits for room.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] unless it is
    /// hibernated; [`Code::QuotaExceeded`].
    pub async fn wake_session(&self, name: &SessionName) -> Result<SessionAction, Error> {
        self.fetch(ApiRequest::put(["sessions", name.as_str(), "wake"]))
            .await
    }

    /// Lets a user or a group open the pages of a session.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::UserNotFound`]; [`Code::Forbidden`] for another user's session.
    pub async fn share_session(&self, name: &SessionName, with: &ShareSession) -> Result<Session, Error> {
        self.fetch(ApiRequest::post(["sessions", name.as_str(), "share"]).body(with))
            .await
    }

    /// Reverts [`Client::share_session`].
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session.
    pub async fn unshare_session(&self, name: &SessionName, with: &ShareSession) -> Result<Session, Error> {
        self.fetch(ApiRequest::post(["sessions", name.as_str(), "unshare"]).body(with))
            .await
    }

    /// Returns a link that opens a session in a browser.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended, or
    /// the node has no session domain.
    pub async fn open_session(&self, name: &SessionName, open: &OpenSession) -> Result<SessionLink, Error> {
        self.fetch(
            ApiRequest::post(["sessions", name.as_str(), "open"])
                .body(open)
                .retry_policy(RetryPolicy::Idempotent),
        )
        .await
    }

    /// Reports activity of the user, which restarts the idle timeout of the session.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended.
    pub async fn touch_session(&self, name: &SessionName) -> Result<(), Error> {
        self.send(
            ApiRequest::post(["sessions", name.as_str(), "heartbeat"]).retry_policy(RetryPolicy::Idempotent),
        )
        .await
        .map(drop)
    }
}

/// Returns whether a session runs or has completed without an error, or `None` while that is undecided.
fn has_started(state: SessionState, has_exited: bool) -> Option<bool> {
    match state {
        SessionState::Running => Some(true),
        // Otherwise it was deleted or ended, possibly before it ran.
        SessionState::Terminated => Some(has_exited),
        SessionState::Terminating | SessionState::Failed | SessionState::Lost => Some(false),
        SessionState::Pending
        | SessionState::Starting
        | SessionState::Hibernating
        | SessionState::Hibernated
        | SessionState::Waking
        | SessionState::Restarting
        | SessionState::Unknown => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_that_completed_has_started() {
        assert_eq!(has_started(SessionState::Running, true), Some(true));
        assert_eq!(has_started(SessionState::Terminated, true), Some(true));
        assert_eq!(has_started(SessionState::Terminated, false), Some(false));
        assert_eq!(has_started(SessionState::Failed, true), Some(false));
        assert_eq!(has_started(SessionState::Starting, true), None);
    }
}
