//! Tests panics in a child process. The child runs this test executable again.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "all of it is a test")]

use std::process::Command;

use regent_panics::{EXIT_CODE, Panicked, contain, exit_on_panic};

/// Environment variable that tells the child process where to panic.
const PLACE: &str = "REGENT_TEST_PANIC";

#[tokio::test]
async fn only_uncontained_panics_end_the_process() {
    match std::env::var(PLACE) {
        Ok(place) => panic_in(&place).await,
        Err(_) => check_exit_codes(),
    }
}

async fn panic_in(place: &str) {
    exit_on_panic(|panic| eprintln!("{panic}"), |_| ());
    let contained = contain(async {
        tokio::task::yield_now().await;
        panic!("in one request");
    });
    assert_eq!(
        contained.await,
        Err::<(), _>(Panicked("in one request".to_owned()))
    );
    if place == "task" {
        let _ = tokio::spawn(async { panic!("in a task") }).await;
    }
}

fn check_exit_codes() {
    let exit_code = |place| {
        let this = std::env::current_exe().unwrap();
        let child = Command::new(this).env(PLACE, place).output().unwrap();
        child.status.code()
    };
    assert_eq!(exit_code("request"), Some(0));
    assert_eq!(exit_code("task"), Some(EXIT_CODE));
}
