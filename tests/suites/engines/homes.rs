//! Checks that a deployment saves homes with the settings that it ships.

use regent_harness::docker::Engine;
use regent_harness::eventually;

use crate::engines::deployment::{delete_session, run_regent};

/// Writes a file to a new home, and takes a snapshot. Needs the template of `create_running_session`.
pub(super) async fn save_a_home(engine: &Engine, node: &str) {
    let regent = |args: &[&str]| run_regent(engine, node, args).unwrap();
    regent(&[
        "session", "create", "page", "--name", "writer", "--home", "work", "--wait",
    ]);
    regent(&["session", "exec", "writer", "--", "touch", "/config/note"]);
    regent(&["home", "snapshot", "work", "first"]);
    delete_session(engine, node, "writer").await;
}

/// Asserts that the stores have the snapshot of [`save_a_home`].
pub(super) async fn assert_home_is_saved(engine: &Engine, node: &str) {
    let files = eventually("the files of the snapshot", || async {
        run_regent(engine, node, &["home", "ls", "work@first"]).ok()
    })
    .await;
    assert!(files.contains("note"), "{files}");
}
