//! Shared folders in containers.

use std::process::Command;

use regent_conformance as conformance;
use regent_harness::docker::Engine;
use regent_runtime::Runtime as _;

use crate::Target;
use crate::agent::{TestAgent, assert_refuses_link};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn colleagues_share_a_folder() {
    let engine = &Engine::start();
    let top = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&top)
            .status();
        assert!(status.unwrap().success(), "{script}");
    };
    let source = top
        .path()
        .canonicalize()
        .unwrap()
        .join("team")
        .display()
        .to_string();
    let first = TestAgent::new(engine, "first");
    let second = TestAgent::new(engine, "second");
    shell("chmod 700 .; mkdir -m 777 team team/inner; mount -t tmpfs tmpfs team/inner");
    let checked = conformance::check_folders(&Target(&first), &Target(&second), &source).await;
    shell("umount team/inner; [ ! -e team-missing ]");
    checked.unwrap();

    // Root in a container replaces the mount point with a link, which the engine would follow at the next wake.
    let runtime = first.open().await;
    let spec = conformance::folder_writer(&Target(&first), "mallory", 0, &source);
    runtime.start(&spec).await.unwrap();
    let redirect = "mv /shared /old; mkdir /shared; ln -s /.regent /shared/team";
    engine.docker(&[
        "exec",
        &first.container(spec.session.as_str()),
        "sh",
        "-ec",
        redirect,
    ]);
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    let error = runtime.wake(&spec.session_ref()).await.unwrap_err();
    assert_refuses_link(&error, "/shared/team");
}
