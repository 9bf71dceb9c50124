//! Looks for the problems of the cluster, with one file of checks for each kind of subject.
//!
//! Every node runs all checks on its own view, so the status needs neither a leader nor a quorum. Invariant: health needs recent
//! evidence. A member that sends no report, or does not apply entries, is a problem and does not count for the failure tolerance.

mod agents;
mod commands;
mod keys;
mod machines;
mod members;
mod own;
pub(crate) mod saves;
mod sessions;
pub(crate) mod tolerance;

use std::sync::Arc;
use std::time::Duration;

use regent_node::api::Api;
use regent_node::membership::node_info_cache::NodeInfoCache;
use regent_node::problems::{Finding, NodeProblems, ProblemCode, ProblemTracker, Readers};
use regent_node::readiness::Readiness;
use regent_node::replica::Node;
use regent_raft::time::system::wall_ms;
use regent_sign_in::Providers;
use regent_state::State;
use regent_types::Time;
use tokio::time::{Instant, sleep};

/// Interval of the checks. A request of an operator also runs them.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Use of the budget from which the status warns.
const LOW_BUDGET_PERCENT: u64 = 80;

/// The sources of the status, and its problems.
pub struct Monitor {
    pub api: Api,
    pub readiness: Arc<Readiness>,
    pub node_info: NodeInfoCache,
    pub node_problems: NodeProblems,
    pub problems: ProblemTracker,
}

impl Monitor {
    pub fn node(&self) -> &Node {
        self.api.node()
    }
}

/// Runs the checks until it is dropped.
pub async fn run(monitor: Arc<Monitor>, providers: Arc<Providers>) {
    let checks = async {
        loop {
            own::check(&monitor);
            let members = monitor.node().status().members;
            let applied = members.iter().map(|member| member.revision.0).max();
            monitor.problems.record_applied(applied.unwrap_or_default());
            check(&monitor, &monitor.node().view().state);
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::join!(checks, own::check_providers(&monitor, &providers));
}

fn low_budget(state: &State) -> Option<Finding> {
    let code = match state.bytes() * 100 / state.budget() {
        100.. => ProblemCode::BudgetReached,
        LOW_BUDGET_PERCENT.. => ProblemCode::BudgetLow,
        _ => return None,
    };
    let mut message = state.describe_budget();
    if let Some((user, bytes)) = state.largest_sender().filter(|(_, bytes)| *bytes >= 1 << 20) {
        let mib = bytes.div_ceil(1 << 20);
        message = format!(
            "{message}; the open commands of {user} have {mib} MiB (`regent command list --status pending`), and deleting an agent frees its commands"
        );
    }
    Some(Finding::of_cluster(code, message))
}

/// Updates the list of problems.
pub(crate) fn check(monitor: &Monitor, state: &State) {
    let now = monitor.node().cluster_now();
    let mut found = members::find(monitor, state);
    found.extend(tolerance::crowded_machine(monitor));
    found.extend(low_budget(state));
    found.extend(keys::find(state));
    found.extend(saves::find(monitor, state));
    if state.awaits_confirmation() {
        let message = "this cluster was restored from a backup, and refuses all logins until an admin has confirmed its accounts";
        found.push(Finding::of_cluster(ProblemCode::AccountsUnconfirmed, message).shown_to(Readers::All));
    }
    // A frozen cluster refuses all agents, which explains their problems and those of sessions.
    if let Some(until) = state.leases_frozen(now).map(Time) {
        let message = format!(
            "this cluster was restored and grants no leases and accepts no agents until {until}, because lease holders of the \
             previous cluster may still be active"
        );
        found.push(Finding::of_cluster(ProblemCode::LeasesFrozen, message).shown_to(Readers::All));
    } else {
        // These checks call rules, on all nodes. A panic is a problem of its own.
        found.extend(regent_panics::catch(|| agents::find(state, now)).unwrap_or_default());
        found.extend(regent_panics::catch(|| commands::find(state, now)).unwrap_or_default());
        found.extend(regent_panics::catch(|| sessions::find(state, now)).unwrap_or_default());
    }
    machines::merge(state, &mut found);
    // Directly after a start, cluster time is still that of the snapshot.
    monitor.problems.update(found, Instant::now(), Time(wall_ms()));
}
