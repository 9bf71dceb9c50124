//! Describes problems of the cluster and how to resolve them, for `GET /cluster`.

use std::ops::Bound;
use std::sync::Arc;

use regent_raft::{ClusterStatus, Health, MemberStatus};
use regent_state::record::{self, Exit, Note, Scheduling, Session};
use regent_state::{SessionFilter, State};
use regent_types::session::SessionState;
use regent_types::{NodeId, Time};

use crate::leader::node_info::NodeInfo;

/// Free disk space, in percent, below which a problem is reported. A node stops when its disk is full.
const LOW_DISK_PERCENT: u64 = 10;

/// Offline agents, and sessions of each, that are named.
const MAX_NAMED: usize = 10;

/// Time in milliseconds after which a queued or unready session is a problem. The loss of its agent is a problem at once.
const LONG_WAIT_MS: u64 = 5 * 60_000;

/// Returns the problems of agents and sessions, which only operators may see. `now` is cluster time.
pub(super) fn of_sessions(state: &State, now: u64) -> Vec<String> {
    // After a restore, all agents are refused. Another finding says so.
    if state.leases_frozen(now).is_some() {
        return Vec::new();
    }
    let mut found = lost_machines(state);
    found.extend(unhealthy_machines(state));
    found.extend(unfinished_drains(state));
    found.extend(waiting_sessions(state, now));
    found.extend(unready_sessions(state, now));
    found.extend(delayed_stops(state));
    if !found.is_empty() && state.replacement_is_paused() {
        found.push(
            "more than half of the agents are offline, so no session is replaced automatically: check the network between \
             agents and nodes, and give up machines that are lost (`regent agent lost ID`)"
                .to_owned(),
        );
    }
    found.extend(super::save_status::findings(state));
    found
}

/// Returns the problems of sessions whose agent is offline.
fn lost_machines(state: &State) -> Vec<String> {
    let offline = state.agents().values().filter(|agent| !agent.is_online());
    let mut affected = offline.filter(|agent| agent.allocated.sessions > 0);
    let mut found: Vec<_> = (affected.by_ref().take(MAX_NAMED))
        .map(|agent| {
            let live = state.sessions_of_agent(&agent.id).filter(|session| !session.state.is_final());
            let names: Vec<_> = live.take(MAX_NAMED).map(|session| session.name.as_str()).collect();
            let more = match (agent.allocated.sessions as usize).saturating_sub(names.len()) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!(
                "agent {} has been offline since {}, so its sessions cannot be reached: {}{more}. Start the agent or repair \
                 its network; if its machine is lost, run `regent agent lost {0}`",
                agent.id,
                Time::from(agent.offline_since),
                names.join(", ")
            )
        })
        .collect();
    if let more @ 1.. = affected.count() {
        found.push(format!(
            "{more} more agents with sessions are offline; `regent agent list` shows all"
        ));
    }
    found
}

/// Returns the problems of agents that are online but cannot start sessions.
fn unhealthy_machines(state: &State) -> impl Iterator<Item = String> {
    let problems = state
        .agents()
        .values()
        .filter_map(|agent| Some((&agent.id, agent.problem()?)));
    problems.take(MAX_NAMED).map(|(id, problem)| {
        let is_full = state.agent(id).is_some_and(|agent| !agent.is_broken());
        let is_halted = |session: &&Arc<Session>| {
            is_full
                && session.state.is_final()
                && !session.is_deleted()
                && session.history().exit == Some(Exit::OutOfDisk)
        };
        let halted = state.sessions_of_agent(id).filter(is_halted).take(MAX_NAMED);
        let names: Vec<_> = halted
            .map(|session| format!("{} of {}", session.name, session.user))
            .collect();
        let lead = if names.is_empty() {
            ""
        } else {
            ". These sessions have used too much disk space: "
        };
        format!(
            "agent {id} gets no new sessions until its machine is repaired: {problem}{lead}{}",
            names.join(", ")
        )
    })
}

/// Returns the drains that no deadline will end.
fn unfinished_drains(state: &State) -> impl Iterator<Item = String> {
    let drained = state.agents().values().filter(|agent| {
        agent.scheduling == Scheduling::Draining { deadline: None }
            && agent.is_online()
            && agent.allocated.sessions > 0
    });
    drained.take(MAX_NAMED).map(|agent| {
        format!(
            "agent {} is being drained and still has {} sessions. Those that cannot move stay until their owners delete \
             them, or until `regent agent drain {0} --deadline DURATION` moves or ends them",
            agent.id, agent.allocated.sessions
        )
    })
}

/// Returns the sessions that no agent can run, each kind with the reason of its oldest one.
fn waiting_sessions(state: &State, now: u64) -> impl Iterator<Item = String> {
    let describe = |kind: &str, is_of_kind: &dyn Fn(&Session) -> bool| {
        let mut waiting = state.waiting_sessions().filter(|session| is_of_kind(session));
        let with_reason =
            |session: &Arc<Session>| Some((session.name.clone(), state.waiting_reason(session)?));
        let (oldest, reason) = waiting.find_map(with_reason)?;
        let count = 1 + waiting.count();
        Some(format!(
            "sessions {kind}: {count} (`regent session list --state pending`). The oldest, {oldest}, is {reason}"
        ))
    };
    let has_run = |session: &Session| session.generation > 0;
    let waits_long =
        |session: &Session| !has_run(session) && session.created_at.0.saturating_add(LONG_WAIT_MS) <= now;
    let lost = describe("that have lost their agent", &has_run);
    lost.into_iter()
        .chain(describe("in the queue for long", &waits_long))
}

/// Returns the number of sessions that have not become ready for long, with an example. No idle timeout ends them.
fn unready_sessions(state: &State, now: u64) -> Option<String> {
    let filter = SessionFilter {
        state: Some(SessionState::Starting),
        ..SessionFilter::default()
    };
    let mut late = state.find_sessions(filter, (Bound::Unbounded, Bound::Unbounded)).filter(|session| {
        matches!(session.state, record::SessionState::Running { since, .. } if since.0.saturating_add(LONG_WAIT_MS) <= now)
    });
    let first = &late.next()?.name;
    Some(format!(
        "sessions that do not become ready: {}, such as {first} (`regent session list --state starting`)",
        1 + late.count()
    ))
}

/// Returns the sessions that an online agent fails to stop.
fn delayed_stops(state: &State) -> impl Iterator<Item = String> {
    let stopping = [SessionState::Terminating, SessionState::Restarting]
        .into_iter()
        .flat_map(|kind| {
            let filter = SessionFilter {
                state: Some(kind),
                ..SessionFilter::default()
            };
            state.find_sessions(filter, (Bound::Unbounded, Bound::Unbounded))
        });
    let delayed = stopping.filter(|session| {
        matches!(
            session.note.as_deref(),
            Some(Note::Retrying { .. } | Note::StopDelayed)
        )
    });
    let describe = |session: &Arc<Session>| {
        format!(
            "session {} does not stop; check the log of its agent: {}",
            session.name,
            session.message()
        )
    };
    delayed.take(MAX_NAMED).map(describe)
}

/// Returns all detected problems, beginning with those of the queried node and of the quorum.
pub(super) fn find(
    status: &ClusterStatus,
    state: &State,
    node_info: impl Fn(NodeId) -> Option<NodeInfo>,
) -> Vec<String> {
    let mut found = Vec::new();
    let voters: Vec<&MemberStatus> = status.members.iter().filter(|member| member.voter).collect();
    let reachable = voters.iter().filter(|member| member.reachable).count();
    let quorum = voters.len() / 2 + 1;
    match &status.health {
        Health::Diverged => found.push(format!(
            "the state of node {} (the queried node) differs from the majority's, so the node serves no requests: replace it \
             (`regent cluster add`, then `regent cluster remove {0}`) and keep its data directory for a bug report",
            status.node
        )),
        Health::Failed(why) => found.push(format!("node {} (the queried node) has failed: {why}", status.node)),
        Health::Starting(what) => found.push(format!("node {} (the queried node) is waiting for {what}", status.node)),
        Health::NoLeader => found.push(format!(
            "node {} (the queried node) has no working connection to a leader: check that the peer ports of all nodes are \
             reachable in both directions",
            status.node
        )),
        Health::Serving | Health::NoQuorum | Health::HungDisk | Health::Stopping => {}
    }
    if reachable < quorum {
        found.push(format!(
            "no quorum: node {} reaches {reachable} of {} voters and needs {quorum}. Writes fail. Start the missing \
             nodes or repair the network; if their data is permanently lost, see `regent cluster recover`",
            status.node,
            voters.len()
        ));
    } else if status.leader.is_none() {
        found.push(
            "no leader; if this lasts longer than a few seconds, check the logs of the nodes".to_owned(),
        );
    }
    for member in status.members.iter().filter(|member| !member.reachable) {
        let spare = reachable.saturating_sub(quorum);
        let warning = match (member.voter, reachable >= quorum, spare) {
            (true, true, 0) => "; the cluster cannot tolerate another failed voter",
            _ => "",
        };
        if let Some(error) = &member.handshake_error {
            found.push(format!(
                "node {} at {} is unreachable{warning}. The handshake failed: {error}",
                member.id, member.peer
            ));
            continue;
        }
        found.push(format!(
            "node {} at {} is unreachable{warning}. Start it or repair its network; if its machine or data is lost, add \
             another node (`regent cluster add`) and remove this one (`regent cluster remove {0}`)",
            member.id, member.peer
        ));
    }
    for alarm in &status.alarms {
        found.push(format!("{alarm}; {}", alarm.remedy()));
    }
    for member in &status.members {
        if let Some(removed) = state.member(&member.id).filter(|known| !known.is_live()) {
            found.push(format!("node {} is being removed", removed.id));
        } else if !member.voter && member.reachable && reachable >= quorum {
            found.push(format!(
                "node {} is not a voter yet; it becomes one automatically after it has caught up and stayed healthy",
                member.id
            ));
        }
        let Some(NodeInfo {
            disk_free: Some(free),
            disk_total: Some(total),
            ..
        }) = node_info(member.id)
        else {
            continue;
        };
        if total > 0 && free.saturating_mul(100) / total < LOW_DISK_PERCENT {
            found.push(format!(
                "node {} has {} MiB free of {} MiB disk space and stops when the disk is full: free some space",
                member.id,
                free >> 20,
                total >> 20
            ));
        }
    }
    let versions: std::collections::BTreeSet<String> = status
        .members
        .iter()
        .filter_map(|member| Some(node_info(member.id)?.version))
        .collect();
    if versions.len() > 1 {
        found.push(format!(
            "the nodes run different versions ({}): finish the upgrade to enable new features",
            Vec::from_iter(versions).join(", ")
        ));
    }
    if reachable >= quorum && voters.len() == 2 {
        found.push(
            "with two voters, the loss of either one stops the cluster; add a third (`regent cluster add`)"
                .to_owned(),
        );
    }
    found
}
