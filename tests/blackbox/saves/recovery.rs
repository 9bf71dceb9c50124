//! Homes after a restore from a backup that is older than their saves.

use regent_harness::{Dev, eventually, require_programs};
use serde_json::json;

use super::{drained, exported, on_host, runs_on, start, wait_for};
use crate::homes::{restore, run, shell};

#[tokio::test(flavor = "multi_thread")]
async fn store_key_and_old_backup_bring_back_the_last_saves() {
    last_saves_return(&mut start(json!({})).await).await;
}

/// Destroys everything but the store. Uses the template `idle`.
pub(crate) async fn last_saves_return(dev: &mut Dev) {
    for name in ["old", "gone"] {
        run(
            dev,
            &format!("session create idle --name {name} --home {name} --wait"),
        );
        save(dev, name, "monday");
    }
    in_manifest(dev, "gone").await;
    let backup = back_up(dev);
    run(dev, "session delete gone --wait");
    run(dev, "home delete gone --now");
    save(dev, "old", "tuesday");
    run(dev, "session create idle --name new --home new --wait");
    save(dev, "new", "wednesday");
    in_manifest(dev, "wednesday").await;
    assert_eq!(
        on_host(dev, "grep -h 'failed to update the manifests' node-*.log || true"),
        ""
    );

    for (n, agent) in dev.file.agents.clone().iter().enumerate() {
        dev.kill_agent(n);
        regent_harness::end_processes_mentioning(&format!("{}/agent-{}/", dev.path().display(), agent.id));
        on_host(dev, &format!("rm -r agent-{}", agent.id));
    }
    restore(dev, &backup).await;
    for n in 0..dev.file.agents.len() {
        dev.restart_agent(n);
    }

    restarted(dev, "old").await;
    assert_eq!(shell(dev, "old", "cat file"), "tuesday\n");
    assert_eq!(exported(dev, "old@monday", "cat file"), "monday\n");
    for agent in &dev.file.agents {
        dev.agent_online(&agent.id).await;
    }
    run(dev, "session create idle --name new --home new --wait");
    assert_eq!(shell(dev, "new", "cat file"), "wednesday\n");
    dev.api(0).get("homes/gone").await.is(404);
    run(dev, "cluster confirm-accounts");
    regent_harness::eventually_matches(
        "a status without problems",
        async || dev.client().cluster().await.ok(),
        |status| {
            status
                .as_ref()
                .is_some_and(|status| regent_harness::problems(status).is_empty())
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn session_follows_a_home_that_moved_after_the_backup() {
    let mut dev = start(json!({})).await;
    run(
        &dev,
        "session create idle --name s --home s --on-host-lost replace --wait",
    );
    let backup = back_up(&dev);
    run(&dev, "agent drain dev");
    drained(&dev, "dev").await;
    runs_on(&dev, "s", "dev-2").await;
    save(&dev, "s", "moved");
    in_manifest(&dev, "moved").await;
    shell(&dev, "s", "echo unsaved > file");

    restore(&mut dev, &backup).await;
    restarted(&dev, "s").await;
    assert_eq!(shell(&dev, "s", "cat file"), "unsaved\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs restic"]
async fn recovery_key_and_restic_open_a_home_even_without_manifests() {
    require_programs(&["restic"]);
    let mut dev = start(json!({})).await;
    run(&dev, "session create idle --name s --home s --wait");
    save(&dev, "s", "kept");
    let command = in_manifest(&dev, "kept").await;
    dev.kill_node(0);
    for home in ["s", "-"] {
        let table = on_host(&dev, &command);
        let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
        let [name, .., repository, save, password] = row[..] else {
            panic!("{table}")
        };
        let dump = format!(
            "RESTIC_PASSWORD={password} restic --no-cache --no-lock -q -r {repository} dump {save} file"
        );
        assert_eq!((name, on_host(&dev, &dump).as_str()), (home, "kept\n"));
        on_host(&dev, "rm -rf home-store/manifests");
    }
}

/// Writes a text to the home of a session, and makes a snapshot of that name.
pub(crate) fn save(dev: &Dev, name: &str, text: &str) {
    shell(dev, name, &format!("echo {text} > file"));
    run(dev, &format!("home snapshot {name} {text}"));
}

pub(crate) fn back_up(dev: &Dev) -> String {
    let backup = dev.path().join("backup").display().to_string();
    run(dev, &format!("cluster backup {backup}"));
    backup
}

/// Waits until the store names a home or snapshot. Returns the script that reads the store, with the credentials in `bucket.env`.
pub(crate) async fn in_manifest(dev: &Dev, name: &str) -> String {
    dev.write_secret("recovery.key", &run(dev, "cluster recovery-key"));
    let node = &dev.file.nodes[0].command;
    let script = format!(
        "[ ! -e bucket.env ] || . ./bucket.env; {} cluster read-store {} --recovery-key-file recovery.key",
        node[0],
        crate::recovery::flag(node, "--home-store")
    );
    eventually("the manifest", async || {
        on_host(dev, &script).contains(name).then_some(())
    })
    .await;
    script
}

async fn restarted(dev: &Dev, name: &str) {
    wait_for(dev, &format!("sessions/{name}"), |session| {
        session["state"] == "running" && session["generation"] != 1
    })
    .await;
}
