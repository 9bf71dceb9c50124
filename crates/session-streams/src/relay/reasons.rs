//! Decides whether clients can reach a session, and explains to them why not.

use std::time::Duration;

use regent_state::State;
use regent_state::record::Session;
use regent_types::session::SessionState;
use regent_types::stream::PortTarget;
use regent_types::template::Manifest;
use regent_types::{Code, Problem};

/// Time for which new connections wait for an agent that went offline. An agent tries to reconnect at least every 5 s.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if clients can reach a port of a session now, or start programs if there is no `port`. The main port waits until
/// the session is ready. The others do not, because they may serve to find out why it is not.
pub(crate) fn is_open(session: &Session, port: Option<PortTarget>) -> bool {
    let is_main = |PortTarget(number)| {
        let manifest = serde_json::from_str::<Manifest>(&session.manifest.text);
        let main = manifest
            .ok()
            .and_then(|manifest| Some(manifest.spec.ports.first()?.container_port));
        number.is_none() || number == main
    };
    session.state.kind() == SessionState::Running
        || (session.state.has_program() && !port.is_some_and(is_main))
}

/// Returns true if the session is hibernated or about to be, and no wake is requested.
pub(crate) fn is_asleep(session: &Session) -> bool {
    matches!(
        session.state.kind(),
        SessionState::Hibernating | SessionState::Hibernated
    )
}

/// Returns the state of a session with its reason. The reason can name files, so guests must not get it.
pub fn describe(session: &Session) -> String {
    let state = describe_for_guest(session);
    match &*session.message() {
        "" => state,
        message => format!("{state}: {message}"),
    }
}

/// Returns the state of a session without its reason.
pub(crate) fn describe_for_guest(session: &Session) -> String {
    format!("session {} is {}", session.name, session.state.as_str())
}

/// Returns the error for a session whose agent has been offline for at least `timeout`.
pub fn agent_offline(state: &State, session: &Session, now: u64, timeout: Duration) -> Option<Problem> {
    let agent = state.agent(session.agent.as_ref()?)?;
    let offline_for = Duration::from_millis(now.saturating_sub(agent.offline_since.0));
    (!agent.is_online() && offline_for >= timeout).then(|| {
        let id = &agent.id;
        let name = &session.name;
        let detail = format!("agent {id} of session {name} is offline; try again when it is back");
        Problem::new(Code::AgentUnreachable, detail)
    })
}
