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

    // Regression: root in a container owned the folder, and kept all colleagues from starting with `chmod 1777`.
    let runtime = first.open().await;
    let owner = conformance::folder_writer(&Target(&first), "oscar", 0, &source);
    let error = runtime.start(&owner).await.unwrap_err();
    assert!(format!("{error:?}").contains("chown daemon"), "{error:?}");
    shell("chown daemon team");
    let spec = conformance::folder_writer(&Target(&first), "mallory", 0, &source);
    runtime.start(&spec).await.unwrap();
    let container = first.container(spec.session.as_str());
    engine.docker(&["exec", &container, "sh", "-c", "! chmod 1777 /shared/team"]);

    // Root in a container replaces the mount point with a link, which the engine would follow at the next wake.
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
