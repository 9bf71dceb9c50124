//! Temporary homes in the trash, with real agents.

use std::path::Path;
use std::process::Command;

use regent_harness::{Dev, eventually, session_state};
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::homes::{run, shell};

fn trashed(dev: &Dev) -> Vec<Value> {
    let homes = dev.json(&["home", "list"]);
    let homes = homes.as_array().unwrap().iter();
    homes.filter(|home| home["state"] == "trashed").cloned().collect()
}

/// Regression: `session delete` erased the files, although nobody had asked for that.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_session_leaves_its_files_in_the_trash() {
    let dev = Dev::single();
    for (name, flags, script, deletion) in [
        ("kept", "", "touch empty-file", ""),
        ("empty", "", "true", ""),
        ("asked", " --persistent-home=false", "touch file", ""),
        ("erased", "", "touch file", " --erase"),
    ] {
        run(
            &dev,
            &format!("session create sleep --name {name} --queue --wait{flags}"),
        );
        shell(&dev, name, script);
        run(&dev, &format!("session delete {name} --wait{deletion}"));
        assert_eq!(trashed(&dev).len(), 1, "{name}");
    }
    run(&dev, "home undelete kept");
    run(&dev, "session create sleep --name next --home kept --wait");
    assert_eq!(shell(&dev, "next", "ls"), "empty-file\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn trash_gives_way_on_a_small_disk() {
    let count = std::env::var("REGENT_TEST_SESSIONS").map_or(100, |count| count.parse().unwrap());
    let mut dev = Dev::single();
    let client = dev.client();
    dev.agent_online(&dev.agent_id()).await;
    dev.kill_agent(0);
    let data = crate::recovery::flag(&dev.file.agents[0].command, "--data").to_owned();
    let _disk = SmallDisk::mount(Path::new(&data), "96m");
    dev.restart_agent(0);

    let spec = json!({ "command": ["sh", "-c", "head -c 1500000 /dev/urandom > $HOME/result"] });
    let template = json!({ "metadata": { "name": "job" }, "spec": spec });
    dev.api(0).post("templates", template).await.ok(201);
    run(&dev, "session create sleep --name own --home own --queue --wait");
    shell(&dev, "own", "head -c 10000000 /dev/urandom > thesis");

    let jobs = async |worker: usize| {
        for n in (worker..count).step_by(2) {
            let name = format!("job-{n}");
            let body = json!({ "template": "job", "name": name });
            dev.api(0).post("sessions", body).await.ok(202);
            let name = name.parse().unwrap();
            let ended = session_state(&client, &name, SessionState::Terminated).await;
            assert_eq!(ended.exit.unwrap().code, Some(0));
            client.delete_session(&name).await.unwrap();
        }
    };
    tokio::join!(jobs(0), jobs(1));
    let left = trashed(&dev).len();
    assert!((10..60).contains(&left), "{left} homes are in the trash");

    // The persistent home grows into the space of the trash.
    for n in 0..10 {
        let free = || {
            rustix::fs::statvfs(&*data)
                .map(|disk| disk.f_bavail * disk.f_frsize)
                .unwrap()
        };
        eventually("room on the disk", async || (free() > 12 << 20).then_some(())).await;
        shell(
            &dev,
            "own",
            &format!("head -c 3000000 /dev/urandom > chapter-{n}"),
        );
    }
    assert_eq!(shell(&dev, "own", "cat * | wc -c").trim(), "40000000");
    run(&dev, "session delete own --wait");
    dev.kill_agent(0);
}

/// A tmpfs over a folder.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(folder: &'a Path, size: &str) -> Self {
        let options = format!("size={size},mode=0700");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "regent-test"])
            .arg(folder)
            .status();
        assert!(mount.unwrap().success(), "this test needs root, to mount a tmpfs");
        Self(folder)
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}
