//! No home goes back in time unnoticed, and its owner gets earlier files back without help.

use serde_json::json;

use super::faults::create;
use super::{exported, on_host, snapshot, start, wait_for};
use crate::homes::{run, shell};

/// D4: the files on a disk that was mounted again became the latest save.
#[tokio::test(flavor = "multi_thread")]
async fn older_disk_is_rescued_and_not_used() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    run(&dev, "home snapshot work one");
    shell(&dev, "s", "echo unsaved > lost");
    on_host(&dev, "cp -a agent-dev/homes disk");
    shell(&dev, "s", "rm lost; echo two > later");
    run(&dev, "session delete s --wait");
    run(&dev, "home snapshot work two");

    on_host(&dev, "mv agent-dev/homes under; mv disk agent-dev/homes");
    run(&dev, "session create idle --name s --home work");
    let session = wait_for(&dev, "sessions/s", |session| session["state"] == "running").await;
    assert_eq!(shell(&dev, "s", "ls"), "file\nlater\n");
    assert!(
        session["reason"].to_string().contains("snapshot rescued-"),
        "{session}"
    );
    assert_eq!(
        exported(&dev, &snapshot(&dev, "rescued-").await, "cat lost"),
        "unsaved\n"
    );
}
