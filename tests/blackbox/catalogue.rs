//! The catalogue marks the templates that no agent can run.

use regent_harness::{Dev, eventually};
use serde_json::json;

use crate::homes::run;

#[tokio::test(flavor = "multi_thread")]
async fn template_is_unavailable_until_its_program_is_installed() {
    let dev = Dev::single();
    let admin = dev.client();
    let program = dev.path().join("editor");
    let spec =
        json!({"command": ["sleep", "600"], "requires": ["sleep", program], "baseImage": "localhost/editor"});
    let manifest = serde_json::from_value(json!({"metadata": {"name": "editor"}, "spec": spec})).unwrap();
    let name = admin.create_template(&manifest).await.unwrap().name;
    let reason = || async { admin.template(&name).await.unwrap().unavailable };

    assert!(
        eventually("the reason", reason)
            .await
            .contains("editor is not installed")
    );
    assert!(
        dev.cli_error(&["session", "create", "editor"])
            .contains("editor is not installed")
    );

    std::fs::write(&program, "").unwrap();
    eventually("an agent for it", || async {
        reason().await.is_none().then_some(())
    })
    .await;
    run(&dev, "session create editor --wait");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox"]
async fn program_that_sandboxes_cannot_see_is_missing() {
    regent_harness::require_sandbox();
    let dev = Dev::start_with(&["--nodes", "1", "--isolation", "sandbox"]);
    let admin = dev.client();
    let hidden = dev.path().join("editor");
    std::fs::write(&hidden, "").unwrap();
    for (name, program) in [("visible", json!("/bin/sleep")), ("hidden", json!(hidden))] {
        let manifest =
            json!({"metadata": {"name": name}, "spec": {"command": [program, "600"], "requires": [program]}});
        admin
            .create_template(&serde_json::from_value(manifest).unwrap())
            .await
            .unwrap();
    }

    let name = "hidden".parse().unwrap();
    eventually("the reason", || async {
        admin.template(&name).await.unwrap().unavailable
    })
    .await;
    run(&dev, "session create visible --wait");
    drop(dev.end(rustix::process::Signal::TERM));
}
