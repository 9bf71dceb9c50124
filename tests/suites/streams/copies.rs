//! `regent session cp` with all forms of paths.

use regent_harness::Dev;
use regent_harness::sessions::Scenarios;

#[tokio::test]
#[ignore = "130 copies: tests/suites/run.sh streams"]
async fn paths_of_copies_work_as_with_cp() {
    Scenarios::with_processes(Dev::single())
        .paths_work_as_with_cp(|_| None)
        .await;
}
