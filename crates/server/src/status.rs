//! Looks for the problems of the cluster, with one file of checks for each kind of subject.
//!
//! Every node runs all checks on its own view, so the status needs neither a leader nor a quorum. Invariant: health needs recent
//! evidence. A member that sends no report, or does not apply entries, is a problem and does not count for the failure tolerance.

mod agents;
mod keys;
mod machines;
mod members;
mod own;
pub(crate) mod saves;
mod sessions;
pub(crate) mod tolerance;

use std::time::Duration;

use regent_raft::time::system::wall_ms;
use regent_state::State;
use regent_types::Time;
use tokio::time::{Instant, sleep};

use crate::app::AppState;
use crate::problems::{Finding, ProblemCode, Readers};

/// Interval of the checks. A request of an operator also runs them.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the checks until it is dropped.
pub(crate) async fn run(app: AppState) {
    let checks = async {
        loop {
            own::check(&app);
            let members = app.node().status().members;
            let applied = members.iter().map(|member| member.revision.0).max();
            app.problems().record_applied(applied.unwrap_or_default());
            check(&app, &app.node().view().state);
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::join!(checks, own::check_providers(&app));
}

/// Updates the list of problems.
pub(crate) fn check(app: &AppState, state: &State) {
    let now = app.node().cluster_now();
    let mut found = members::find(app, state);
    found.extend(tolerance::crowded_machine(app));
    found.extend(keys::find(state));
    found.extend(saves::find(app, state));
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
        found.extend(regent_panics::catch(|| sessions::find(state, now)).unwrap_or_default());
    }
    machines::merge(state, &mut found);
    // Directly after a start, cluster time is still that of the snapshot.
    app.problems().update(found, Instant::now(), Time(wall_ms()));
}
