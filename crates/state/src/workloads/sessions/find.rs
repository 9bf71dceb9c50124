//! Finds sessions for lists.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdSet;
use regent_types::session::SessionState as StateKind;
use regent_types::{AgentId, SessionName, UserName};

use crate::record::{Session, User};
use crate::state::State;

/// Conditions that a listed session must meet.
#[derive(Debug, Clone, Copy, Default)]
pub struct SessionFilter<'a> {
    /// Its user.
    pub user: Option<&'a UserName>,
    /// Another user with whom it is shared.
    pub guest: Option<&'a User>,
    /// Its agent.
    pub agent: Option<&'a AgentId>,
    /// Its state.
    pub state: Option<StateKind>,
    /// True for sessions that have not ended, false for those that have.
    pub is_live: Option<bool>,
    /// One of its tags. There is no index of tags, because it would take more memory than all others together.
    pub tag: Option<&'a str>,
}

impl SessionFilter<'_> {
    fn matches(&self, session: &Session) -> bool {
        self.state.is_none_or(|state| session.state.kind() == state)
            && self
                .is_live
                .is_none_or(|is_live| session.state.is_final() != is_live)
            && self
                .agent
                .is_none_or(|agent| session.agent.as_ref() == Some(agent))
            && self.tag.is_none_or(|tag| session.tags.contains(tag))
            && self.guest.is_none_or(|guest| {
                let guests = session.options.shared_with.as_ref();
                guest.name != session.user && guests.is_some_and(|guests| guests.contains(guest))
            })
    }
}

impl State {
    /// Returns the sessions that match the filter and have names in the range, sorted by name.
    pub fn find_sessions<'a>(
        &'a self,
        filter: SessionFilter<'a>,
        names: (Bound<&'a str>, Bound<&'a str>),
    ) -> Box<dyn Iterator<Item = &'a Arc<Session>> + 'a> {
        let of_index = |index: Option<&'a OrdSet<SessionName>>| {
            let names = index.into_iter().flat_map(move |all| all.range::<_, str>(names));
            let sessions = names.filter_map(|name| self.session(name));
            Box::new(sessions.filter(move |session| filter.matches(session)))
        };
        match filter {
            SessionFilter { user: Some(user), .. } => of_index(self.names_of_user(user)),
            SessionFilter { guest: Some(_), .. } => of_index(Some(&self.index.shared_sessions)),
            SessionFilter {
                agent: Some(agent), ..
            } => {
                let index = self.index.by_agent.get(agent);
                let summaries = index.into_iter().flat_map(move |all| all.range::<_, str>(names));
                let sessions = summaries.filter_map(|(name, _)| self.session(name));
                Box::new(sessions.filter(move |session| filter.matches(session)))
            }
            SessionFilter {
                state: Some(state), ..
            } if state != StateKind::Running => of_index(self.index.by_state.get(&state)),
            _ => {
                let sessions = self.sessions().range::<_, str>(names).map(|(_, session)| session);
                Box::new(sessions.filter(move |session| filter.matches(session)))
            }
        }
    }

    /// Returns the number of sessions that match the filter, or `None` if only [`State::find_sessions`] can tell.
    pub fn count_found(&self, filter: &SessionFilter<'_>) -> Option<usize> {
        match filter {
            SessionFilter {
                user: None,
                guest: None,
                agent: None,
                tag: None,
                state,
                is_live,
            } => {
                let kinds = StateKind::ALL.into_iter().filter(|kind| {
                    state.is_none_or(|state| state == *kind)
                        && is_live.is_none_or(|is_live| kind.is_final() != is_live)
                });
                Some(kinds.map(|kind| self.count_sessions(kind)).sum())
            }
            _ => None,
        }
    }

    /// Returns the number of sessions in a state.
    pub fn count_sessions(&self, state: StateKind) -> usize {
        let others = &self.index.by_state;
        match state {
            StateKind::Running => self.sessions().len() - others.values().map(OrdSet::len).sum::<usize>(),
            state => others.get(&state).map_or(0, OrdSet::len),
        }
    }
}
