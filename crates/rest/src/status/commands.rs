//! Finds the queues of commands that do not move, and names the cause with its remedy.

use regent_node::problems::{Finding, MAX_FINDINGS, ProblemCode};
use regent_state::State;
use regent_state::record::{Agent, Command, Scheduling};
use regent_types::Time;

/// Time for which a command can wait for its turn, or for its handler to stop, before that is a problem. In milliseconds.
const MAX_WAIT_MS: u64 = 180_000;

/// `now` is cluster time.
pub(super) fn find(state: &State, now: u64) -> Vec<Finding> {
    let agents = state.agents_with_commands();
    agents
        .filter_map(|agent| old_queue(state, agent, now))
        .take(MAX_FINDINGS)
        .collect()
}

fn old_queue(state: &State, agent: &Agent, now: u64) -> Option<Finding> {
    let id = &agent.id;
    let running = state.running_command(id);
    let oldest = state
        .commands_without_session(id)
        .find(|command| !command.is_out());
    let message = if let Some(oldest) = oldest.filter(|oldest| oldest.queued_at().0 + MAX_WAIT_MS <= now) {
        let count = state.queued_without_session(id) - usize::from(running.is_some());
        let since = Time::from(oldest.queued_at());
        let cause = running.map_or_else(|| obstacle(agent), |running| blocker(running));
        format!("commands wait for agent {id}: {count}, the oldest since {since}; {cause}")
    } else {
        let ignores_stop = running?.stop()?.at.0 + MAX_WAIT_MS <= now;
        if !ignores_stop {
            return None;
        }
        format!("agent {id} can start no command; {}", blocker(running?))
    };
    Some(Finding::new(ProblemCode::CommandsWaiting, id, message))
}

/// Describes the command behind which the others wait.
fn blocker(command: &Command) -> String {
    let Command {
        id, action, agent, ..
    } = command;
    match command.stop() {
        Some(stop) => format!(
            "command {id} ({action}) was asked to stop at {}, and still runs: run `regent lease force-release agent/{agent}`, or without a \
             standby restart the agent's process",
            Time::from(stop.at)
        ),
        None => format!("command {id} ({action}) still runs: if it hangs, run `regent command cancel {id}`"),
    }
}

/// Describes why an agent without a running command gets none.
fn obstacle(agent: &Agent) -> String {
    if agent.scheduling != Scheduling::Eligible {
        return format!("the agent is cordoned: run `regent agent uncordon {}`", agent.id);
    }
    let state = if !agent.is_online() {
        "is offline"
    } else if agent.leading().is_none() {
        "has no leading replica"
    } else {
        "does not respond"
    };
    format!("the agent {state}")
}
