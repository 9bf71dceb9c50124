//! Finds the problems of agents. An agent is healthy if one of its replicas leads, and has passed its own checks.

use std::collections::BTreeMap;

use regent_node::problems::{Finding, MAX_FINDINGS, ProblemCode, Readers};
use regent_state::State;
use regent_state::record::{Agent, Exit, Isolation, Subject};
use regent_types::Time;

/// Sessions of an agent that are named.
const MAX_NAMED: usize = 10;
/// Remaining lifetime in milliseconds below which a token is a problem. Short-lived ones get a quarter of their lifetime.
const EXPIRY_NOTICE_MS: u64 = 14 * 24 * 3_600_000;
/// Time after its last attempt for which a copy is a problem, in milliseconds. A running one tries at least every 5 s.
const COPY_NOTICE_MS: u64 = 30_000;

type Check<'a> = &'a dyn Fn(&State, &Agent) -> Option<Finding>;

/// `now` is cluster time.
pub(super) fn find(state: &State, now: u64) -> Vec<Finding> {
    let has_drift = state.has_drift();
    let checks: [Check<'_>; 8] = [
        &|state, agent| if has_drift { stranded(state, agent) } else { None },
        &|_, agent| copied(agent, now),
        &offline,
        &|_, agent| without_leader(agent),
        &unhealthy,
        &|state, agent| expiring_token(state, agent, now),
        &|_, agent| unfinished_drain(agent, now),
        &shared_without_isolation,
    ];
    let mut found = Vec::new();
    for check in checks {
        found.extend(
            state
                .agents()
                .values()
                .filter_map(|agent| check(state, agent))
                .take(MAX_FINDINGS),
        );
    }
    found.extend(different_folders(state));
    let is_missed = |finding: &Finding| finding.code == ProblemCode::AgentOffline && !finding.is_announced;
    if found.iter().any(is_missed) && state.replacement_is_paused() {
        let message = "more than half of the agents are offline, so no session is replaced automatically";
        found.push(Finding::of_cluster(ProblemCode::ReplacementsPaused, message));
    }
    found
}

fn copied(agent: &Agent, now: u64) -> Option<Finding> {
    let running = agent
        .copies
        .iter()
        .filter(|copy| now < copy.seen_at.0 + COPY_NOTICE_MS);
    let mut addresses: Vec<_> = running.map(|copy| copy.address.as_str()).collect();
    if addresses.is_empty() {
        return None;
    }
    addresses.sort_unstable();
    addresses.dedup();
    let mut message = format!(
        "a machine was copied, and the second one with agent {} is refused at {}",
        agent.id,
        addresses.join(", ")
    );
    if let Some(connection) = agent.leading() {
        message = format!("{message}; the sessions run at {}", connection.address);
    }
    Some(Finding::new(ProblemCode::AgentCopied, &agent.id, message))
}

fn offline(state: &State, agent: &Agent) -> Option<Finding> {
    let is_expected = agent.allocated.live() > 0 || agent.is_in_service();
    if agent.is_online() || !is_expected {
        return None;
    }
    let cause = if agent.is_shutting_down {
        "its machine was shut down"
    } else {
        &agent.offline_reason
    };
    let mut message = format!(
        "agent {} has been offline since {} ({cause})",
        agent.id,
        Time::from(agent.offline_since)
    );
    if let count @ 1.. = agent.allocated.live() {
        let live = state
            .sessions_of_agent(&agent.id)
            .filter(|session| !session.state.is_final());
        let names: Vec<_> = live
            .take(MAX_NAMED)
            .map(|session| session.name.as_str())
            .collect();
        message = format!(
            "{message}; sessions that cannot be reached: {count} ({})",
            names.join(", ")
        );
    }
    Some(Finding {
        is_announced: agent.is_shutting_down,
        machine: state.member_named(&agent.id).map(|_| agent.id.clone()),
        ..Finding::new(ProblemCode::AgentOffline, &agent.id, message)
    })
}

fn without_leader(agent: &Agent) -> Option<Finding> {
    if !agent.is_online() || agent.leading().is_some() {
        return None;
    }
    let message = format!(
        "no replica of agent {} leads, so it executes no commands",
        agent.id
    );
    Some(Finding::new(ProblemCode::AgentWithoutLeader, &agent.id, message))
}

fn unhealthy(state: &State, agent: &Agent) -> Option<Finding> {
    let problem = agent.problem()?;
    let mut message = format!("agent {} gets no new sessions: {problem}", agent.id);
    // A disk that is completely full makes the agent unhealthy, so both problems name these sessions.
    let halted = state.sessions_of_agent(&agent.id).filter(|session| {
        session.state.is_final() && !session.is_deleted && session.history().exit == Some(Exit::OutOfDisk)
    });
    let names: Vec<_> = halted
        .take(MAX_NAMED)
        .map(|session| format!("{} of {}", session.name, session.user))
        .collect();
    if !names.is_empty() {
        message = format!(
            "{message}. These sessions have used too much disk space: {}",
            names.join(", ")
        );
    }
    let code = if agent.is_broken() {
        ProblemCode::AgentUnhealthy
    } else {
        ProblemCode::AgentDiskLow
    };
    Some(Finding::new(code, &agent.id, message))
}

fn expiring_token(state: &State, agent: &Agent, now: u64) -> Option<Finding> {
    let message = agent.connections.iter().find_map(|(replica, connection)| {
        let token = state.token(&connection.token)?;
        let end = token.expires_at?.0;
        // The tokens of agents have no lifetime of their own.
        let is_former = matches!(token.subject, Subject::Agent(_));
        let notice = EXPIRY_NOTICE_MS.min(end.saturating_sub(token.created_at.0) / 4);
        if !is_former && now + notice < end {
            return None;
        }
        let user = match replica.as_str() {
            "" => format!("agent {}", agent.id),
            name => format!("replica {name} of agent {}", agent.id),
        };
        let cause = if is_former {
            ", because a newer one was used"
        } else {
            ""
        };
        Some(format!("the token of {user} expires at {}{cause}", Time(end)))
    })?;
    Some(Finding::new(ProblemCode::AgentTokenExpiring, &agent.id, message))
}

/// Finds the agents that offer different folders under one name.
fn different_folders(state: &State) -> Option<Finding> {
    let mut first_with = BTreeMap::new();
    let mut differences = BTreeMap::new();
    for agent in state.agents().values().filter(|agent| agent.is_online()) {
        for name in agent
            .folder_ids
            .keys()
            .filter(|name| agent.folder_id(name).is_some())
        {
            let first = *first_with.entry(name).or_insert(agent);
            if agent.has_other_folder(name, first) {
                let difference = || {
                    format!(
                        "agents {} and {} have different folders named {name}",
                        first.id, agent.id
                    )
                };
                differences.entry(name).or_insert_with(difference);
            }
        }
    }
    if differences.is_empty() {
        return None;
    }
    let differences: Vec<_> = differences.into_values().take(MAX_FINDINGS).collect();
    let message = format!(
        "{}; their sessions do not see each other's files, and do not move between them",
        differences.join("; ")
    );
    Some(Finding::of_cluster(ProblemCode::FoldersDiffer, message))
}

fn stranded(state: &State, agent: &Agent) -> Option<Finding> {
    let stranded = state.stranded_by_drift(&agent.id);
    let first = stranded.first()?;
    let message = format!(
        "after a drain or a loss of agent {}, {} could start on no other one. Obstacles for template {}: {}",
        agent.id,
        first.summary(stranded.len()),
        first.session.template,
        first.reason
    );
    Some(Finding::new(ProblemCode::SessionsCannotMove, &agent.id, message))
}

fn unfinished_drain(agent: &Agent, now: u64) -> Option<Finding> {
    let sessions = agent.allocated.sessions;
    let has_time = agent.drain_deadline().is_some_and(|deadline| now < deadline.0);
    if !agent.is_draining() || !agent.is_online() || sessions == 0 || has_time {
        return None;
    }
    let message = format!(
        "agent {} is being drained and still has {sessions} sessions",
        agent.id
    );
    Some(Finding::new(ProblemCode::DrainUnfinished, &agent.id, message))
}

fn shared_without_isolation(state: &State, agent: &Agent) -> Option<Finding> {
    if agent.capabilities.isolation != Some(Isolation::None) || agent.allocated.sessions < 2 {
        return None;
    }
    let mut live = state
        .sessions_of_agent(&agent.id)
        .filter(|session| !session.state.is_final());
    let first = live.next()?;
    live.find(|other| other.user != first.user)?;
    let message = format!(
        "sessions of different users run without isolation on agent {}, and can read each other's files and the agent's token",
        agent.id
    );
    Some(Finding::new(ProblemCode::NoIsolation, &agent.id, message).shown_to(Readers::All))
}
