//! Decides whether a session may start.
//!
//! A start that is refused ends its session. So every rule that stops a program in order to start it again asks here first.
//! Invariant: only a deletion, a deadline of the session itself, or fencing stops a program that is known not to start again.

use regent_types::AgentId;

use crate::outcome::Rejection;
use crate::policy::exclusion;
use crate::record::Session;
use crate::state::State;
use crate::workloads::secrets;

impl State {
    /// Returns why a session must not start, on this agent if there is one: its owner has lost a right, or a secret is missing.
    pub fn start_refusal(&self, session: &Session, agent: Option<&AgentId>) -> Option<String> {
        exclusion(self, session, agent).or_else(|| secrets::missing(self, session))
    }
}

/// Rejects a request that needs a start which [`State::start_refusal`] refuses.
pub(super) fn require_startable(
    state: &State,
    session: &Session,
    agent: Option<&AgentId>,
) -> Result<(), Rejection> {
    require_admitted(state, session, agent)?;
    secrets::missing(state, session).map_or(Ok(()), |why| Err(Rejection::WrongState(why)))
}

/// Rejects a request about a session whose owner has lost a right.
pub(super) fn require_admitted(
    state: &State,
    session: &Session,
    agent: Option<&AgentId>,
) -> Result<(), Rejection> {
    exclusion(state, session, agent).map_or(Ok(()), |why| Err(Rejection::Forbidden(why)))
}
