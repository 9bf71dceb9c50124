//! `regent lease hold` without root: however a holder ends, none of its steps writes after its successor has started.
//!
//! Regression: only the process group of the program was stopped, so a step under `timeout` wrote on.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use regent_harness::{Dev, eventually_or, send};
use regent_types::LeaseName;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::hold_process::Hold;
use crate::lease_hold::{wait_for_candidates, watchdog};
use crate::process::Frozen;

/// Starts steps that leave the process group, the session or their parent. They ignore SIGTERM, and write their name until the
/// folder is deleted.
const STEPS: &str = r#"
    step='trap "" TERM HUP; while echo $0 >> "$OUT"; do sleep 0.05; done'
    timeout 600 sh -c "$step" timeout &
    setsid sh -c "$step" setsid &
    nohup sh -c "$step" nohup &
    (setsid sh -c 'sh -c "$0" daemon &' "$step" &)
    while [ -d "${OUT%/*}" ] && [ ! -e "$OUT.go" ]; do sleep 0.05; done
"#;

/// Way in which the first holder ends.
#[derive(Debug, Clone, Copy)]
enum Ending {
    ProgramEnds,
    Terminated,
    Revoked,
    HoldKilled,
    /// SIGKILL to the process group of `hold`.
    GroupKilled,
    HoldFrozen,
    WatchdogKilled,
    WatchdogFrozen,
    /// The watchdog and its parent, so that only `hold` is left.
    HelpersKilled,
    /// `hold` and the watchdog, as by `pkill -9 regent`.
    BothKilled,
    BothFrozen,
}

impl Ending {
    /// Returns the exit code of a `hold` that releases its lease. Otherwise the successor waits for a short TTL.
    fn exit_code(self) -> Option<i32> {
        match self {
            Self::ProgramEnds => Some(0),
            Self::Terminated => Some(128 + 15),
            Self::WatchdogKilled | Self::HelpersKilled => Some(125),
            Self::Revoked
            | Self::HoldKilled
            | Self::GroupKilled
            | Self::HoldFrozen
            | Self::WatchdogFrozen
            | Self::BothKilled
            | Self::BothFrozen => None,
        }
    }
}

#[tokio::test]
async fn steps_end_before_the_lease_is_released() {
    let dev = Dev::single();
    for ending in [
        Ending::ProgramEnds,
        Ending::Terminated,
        Ending::WatchdogKilled,
        Ending::HelpersKilled,
    ] {
        ends_all_steps(&dev, ending).await;
    }
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn steps_end_before_the_lease_expires() {
    let dev = Dev::single();
    tokio::join!(
        ends_all_steps(&dev, Ending::Revoked),
        ends_all_steps(&dev, Ending::HoldKilled),
        ends_all_steps(&dev, Ending::GroupKilled),
        ends_all_steps(&dev, Ending::HoldFrozen),
        ends_all_steps(&dev, Ending::WatchdogFrozen),
        ends_all_steps(&dev, Ending::BothKilled),
        ends_all_steps(&dev, Ending::BothFrozen),
    );
}

async fn ends_all_steps(dev: &Dev, ending: Ending) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
    let name = format!("steps-{ending:?}").to_lowercase();
    let ttl = if ending.exit_code().is_some() {
        "20s"
    } else {
        "10s"
    };
    let out = folder.path().join("first.out");
    let mut first = Hold::start_unprivileged(dev, out, &name, &["--ttl", ttl], &["sh", "-c", STEPS]);
    eventually_or("all steps to write", &|| first.errors(), || async {
        let output = first.output();
        let steps = ["timeout", "setsid", "nohup", "daemon"];
        steps.iter().all(|step| output.contains(step)).then_some(())
    })
    .await;
    let mut processes = first.descendants();
    let watchdog = watchdog(&processes);
    processes.remove(&watchdog);
    let successor = [
        "sh",
        "-c",
        r#"echo successor >> "$0""#,
        first.out.to_str().unwrap(),
    ];
    let out = folder.path().join("next.out");
    let mut next = Hold::start_unprivileged(dev, out, &name, &["--ttl", "20s"], &successor);
    wait_for_candidates(dev, &name, 1).await;

    let mut frozen = Vec::new();
    match ending {
        Ending::ProgramEnds => first.finish_program(),
        Ending::Terminated => send(first.pid(), Signal::TERM),
        Ending::Revoked => {
            let lease = LeaseName::new(&name).unwrap();
            dev.client().force_release_lease(&lease, None).await.unwrap();
        }
        Ending::HoldKilled => send(first.pid(), Signal::KILL),
        Ending::GroupKilled => {
            kill_process_group(Pid::from_raw(first.pid().cast_signed()).unwrap(), Signal::KILL).unwrap();
        }
        Ending::HoldFrozen => frozen.push(Frozen::new(first.pid())),
        Ending::WatchdogKilled => send(watchdog.pid, Signal::KILL),
        Ending::WatchdogFrozen => frozen.push(Frozen::new(watchdog.pid)),
        Ending::HelpersKilled => kill_together([watchdog.parent().pid, watchdog.pid]),
        Ending::BothKilled => kill_together([first.pid(), watchdog.pid]),
        Ending::BothFrozen => frozen.extend([Frozen::new(first.pid()), Frozen::new(watchdog.pid)]),
    }

    assert_eq!(next.exit_code().await, 0, "{ending:?}: {}", next.errors());
    processes.retain(|process| process.is_alive());
    assert!(
        processes.is_empty(),
        "{ending:?}: {processes:?} outlived the lease"
    );
    assert_eq!(
        first.output().lines().next_back(),
        Some("successor"),
        "{ending:?}"
    );
    if let Some(code) = ending.exit_code() {
        assert_eq!(first.exit_code().await, code, "{ending:?}: {}", first.errors());
    }
}

/// Stops the processes first, so that neither reacts to the end of the other.
fn kill_together(pids: [u32; 2]) {
    for signal in [Signal::STOP, Signal::KILL] {
        for pid in pids {
            send(pid, signal);
        }
    }
}
