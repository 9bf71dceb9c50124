//! The machine of an exclusive session fails, or a part of it does. The session runs again, and its copies never overlap.

use std::time::Duration;

use regent_harness::copies::uptime;
use regent_harness::network::Cut;
use regent_harness::{eventually, send, until};
use rustix::process::Signal;
use serde_json::json;

use super::fleet::{Fleet, Nodes, SHORT};

/// Fault of one process.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Intact,
    Killed,
    Frozen,
}

impl Fault {
    pub(crate) const ALL: [Self; 3] = [Self::Intact, Self::Killed, Self::Frozen];

    fn inject(self, pid: u32) {
        match self {
            Self::Intact => {}
            Self::Killed => send(pid, Signal::KILL),
            Self::Frozen => send(pid, Signal::STOP),
        }
    }
}

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn session_moves_only_after_its_old_copy_has_ended() {
    let fleet = Fleet::start(6, Nodes::One).await;
    tokio::join!(
        partition(&fleet, Cut::Both),
        process_faults(&fleet, [Fault::Frozen; 3]),
        replaced_session_overlaps(&fleet),
    );
}

pub(crate) async fn partition(fleet: &Fleet, cut: Cut) {
    let pair = fleet.pair(&format!("cut-{cut:?}").to_lowercase(), SHORT).await;
    pair.create_exclusive().await;
    pair.first.cut(cut);
    pair.moves().await;
    pair.first.heal();
    pair.first_returns().await;
}

/// Injects a fault each into agent, shim and watchdog. The session must run again while the faults last.
pub(crate) async fn process_faults(fleet: &Fleet, [agent, shim, watchdog]: [Fault; 3]) {
    let pair = fleet
        .pair(&format!("{agent:?}-{shim:?}-{watchdog:?}").to_lowercase(), SHORT)
        .await;
    let before = pair.create_exclusive().await;
    let machine = &pair.first;
    let pids = until("shim and watchdog", || {
        Some([machine.agent(), machine.shim()?, machine.watchdog()?])
    })
    .await;
    for (fault, pid) in [agent, shim, watchdog].into_iter().zip(pids) {
        fault.inject(pid);
    }
    if agent != Fault::Intact {
        pair.moves().await;
    } else if shim == Fault::Killed || watchdog != Fault::Intact {
        pair.runs(|session| session.generation > before.generation).await;
    } else {
        fleet
            .copies
            .runs_at(&pair.case, uptime() + Duration::from_secs(6))
            .await;
    }
    for (fault, pid) in [agent, shim, watchdog].into_iter().zip(pids) {
        if fault == Fault::Frozen {
            send(pid, Signal::CONT);
        }
    }
    if agent == Fault::Killed {
        machine.start_agent();
    }
    pair.first_returns().await;
}

/// Proves that the record shows an overlap: `replace` without `exclusive` has one.
async fn replaced_session_overlaps(fleet: &Fleet) {
    let pair = fleet.pair("twice", SHORT).await;
    pair.create("twice", json!({ "onHostLost": "replace" })).await;
    send(pair.first.agent(), Signal::KILL);
    pair.moves().await;
    eventually("an overlap", async || {
        let copies = fleet.copies.of("twice");
        copies.iter().any(|copy| copy.late_lines > 0).then_some(())
    })
    .await;
}
