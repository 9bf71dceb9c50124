//! Merges the problems of a machine that does not answer into one, because one action ends them all.

use regent_node::problems::{Finding, ProblemCode};
use regent_state::State;

/// Replaces the findings about the agent and the store of each such machine by sentences in that of its node.
pub(super) fn merge(state: &State, found: &mut Vec<Finding>) {
    let is_machine =
        |finding: &Finding| finding.code == ProblemCode::NodeUnreachable && finding.machine.is_some();
    let mut machines: Vec<_> = found.extract_if(.., |finding| is_machine(finding)).collect();
    for machine in &mut machines {
        let name = machine
            .machine
            .clone()
            .expect("only findings with a name were taken");
        machine.message = format!("machine {name}: {}", machine.message);

        let is_its_agent =
            |other: &mut Finding| other.code == ProblemCode::AgentOffline && other.id == name.as_str();
        if found.extract_if(.., is_its_agent).count() > 0 {
            // Only the number, because all users can read this finding.
            let sessions = state.agent(&name).map_or(0, |agent| agent.allocated.live());
            machine.message = format!(
                "{}. Its agent is offline too, with {sessions} sessions",
                machine.message
            );
        }

        let member = state.member_named(&name);
        let has_store = member.is_some_and(|member| member.store.is_some());
        if has_store
            && found
                .extract_if(.., |other| other.code == ProblemCode::MirrorsMissing)
                .count()
                > 0
        {
            machine.message += ". Some saves are now on one machine only, so switch off no other";
        }
    }
    found.extend(machines);
}
