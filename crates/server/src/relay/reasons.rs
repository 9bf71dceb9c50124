//! Explains to clients why they cannot reach a session.

use std::time::Duration;

use regent_state::State;
use regent_state::record::Session;
use regent_types::{Code, Problem};

/// Time for which new connections wait for an agent that went offline. An agent tries to reconnect at least every 5 s.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the state of a session with its reason.
pub(crate) fn describe(session: &Session) -> String {
    let (name, state) = (&session.name, session.state.as_str());
    match &*session.message() {
        "" => format!("session {name} is {state}"),
        message => format!("session {name} is {state}: {message}"),
    }
}

/// Returns the error for a session whose agent has been offline for at least `timeout`.
pub(crate) fn agent_offline(
    state: &State,
    session: &Session,
    now: u64,
    timeout: Duration,
) -> Option<Problem> {
    let agent = state.agent(session.agent.as_ref()?)?;
    let offline_for = Duration::from_millis(now.saturating_sub(agent.offline_since.0));
    (!agent.is_online() && offline_for >= timeout).then(|| {
        let (id, name) = (&agent.id, &session.name);
        let detail = format!("agent {id} of session {name} is offline; try again when it is back");
        Problem::new(Code::AgentUnreachable, detail)
    })
}
