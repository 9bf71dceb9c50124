//! Shared folders in sandboxes.

use std::fs;

use regent_conformance as conformance;
use regent_runtime::Runtime as _;
use regent_runtime_process::SandboxOptions;

use crate::Data;
use crate::sandbox::on_machines;

/// Creates a folder that contains a mount, and one that is read-only as under the systemd unit.
const SETUP: &str = r#"(mkdir -m 700 mounts/folders; cd mounts/folders; chown "$user" .
mkdir -m 777 team team/inner protected; mount -t tmpfs tmpfs team/inner; mount --bind -o ro protected protected)"#;

#[test]
#[ignore = "needs root and the sandbox"]
fn colleagues_share_a_folder_with_root() {
    on_machines(0, &[SETUP.to_owned()], colleagues_share_a_folder);
}

#[test]
#[ignore = "needs root and the sandbox"]
fn colleagues_share_a_folder_without_root() {
    on_machines(4251, &[SETUP.to_owned()], colleagues_share_a_folder);
}

async fn colleagues_share_a_folder() {
    let agent = || {
        let mut data = Data::new();
        data.sandbox = Some(SandboxOptions::default());
        data
    };
    let top = fs::canonicalize("mounts/folders").unwrap();
    let source = |name: &str| top.join(name).display().to_string();
    let first = agent();
    conformance::check_folders(&first, &agent(), &source("team"))
        .await
        .unwrap();
    assert!(!top.join("team-missing").exists());

    let spec = conformance::folder_writer(&first, "erin", 2005, &source("protected"));
    let error = first.open().start(&spec).await.unwrap_err();
    assert!(error.to_string().contains("ReadWritePaths="), "{error}");
}
