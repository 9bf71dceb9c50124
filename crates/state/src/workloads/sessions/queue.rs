//! Creates and finds the commands of a session.

use std::sync::Arc;

use regent_types::{AgentId, CommandId};

use crate::core::commands::NewCommand;
use crate::record::{Action, Command, Session};
use crate::state::State;
use crate::txn::Txn;

impl NewCommand {
    /// Returns a command for the current start of a session.
    pub(crate) fn for_session(id: CommandId, agent: AgentId, session: &Session, action: Action) -> Self {
        Self {
            start: session.start(),
            generation: session.generation,
            ..Self::new(id, agent, Some(session.name.clone()), action)
        }
    }

    /// Returns the stop of all starts of a session until now. After a restore, the agent may have one that the log does not know.
    pub(crate) fn stop(txn: &Txn<'_>, id: CommandId, agent: AgentId, session: &Session) -> Self {
        let mut stop = Self::for_session(id, agent, session, Action::StopSession);
        stop.start.revision = txn.revision();
        stop
    }
}

/// Returns the session's open command with this action.
pub(crate) fn open_command(state: &State, session: &Session, action: &Action) -> Option<Arc<Command>> {
    state
        .session_commands(session)
        .filter(|command| command.action == *action && !command.state.is_final())
        .last()
        .cloned()
}
