//! Runs the checks of availability on slow disks and networks. `just simulate-availability` has more environments.

use crate::seeds::{simulate, text};

/// Syncs of 150 ms or a round trip of 60 ms left the cluster without a leader, and a frozen node cost an agent its lease.
#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn slow_disks_and_default_ttls_tolerate_any_one_fault() {
    let run = simulate(&["--availability", "300:0"]);
    assert!(run.status.success(), "{}", text(&run));
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn slow_disks_in_distant_zones_tolerate_any_one_fault() {
    let run = simulate(&["--availability", "1000:200"]);
    assert!(run.status.success(), "{}", text(&run));
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn too_slow_network_is_reported_with_the_flag() {
    let output = text(&simulate(&["--availability", "0:600"]));
    assert!(output.contains("the round trip to node 2 takes"), "{output}");
    assert!(output.contains("raise --election-timeout"), "{output}");
}
