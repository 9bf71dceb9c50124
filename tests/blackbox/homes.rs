//! Ways in which files were lost or reached the wrong session, with real agents.

use regent_harness::{Dev, eventually, session_state};
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::keepalives::applied_index;
use crate::recovery::{flag, set};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn files_survive_on_processes() {
    let dev = Dev::start_with(&["--nodes", "1", "--agents", "2"]);
    files_survive(dev, json!({})).await;
}

/// The entries are the creation, and the sending, acknowledgement and completion of the command. Saves would add their own later.
#[tokio::test]
#[ignore = "variation"]
async fn start_costs_four_log_entries_with_any_home() {
    let dev = Dev::single();
    dev.agent_online(&dev.agent_id()).await;
    let template =
        json!({ "metadata": { "name": "idle" }, "spec": { "command": ["sleep", "1000"], "save": false } });
    dev.api(0).post("templates", template).await.ok(201);
    for flags in [
        "--name temporary",
        "--name new --home kept",
        "--name again --home kept",
    ] {
        let before = applied_index(&dev).await;
        run(&dev, &format!("session create idle {flags} --wait"));
        let entries = applied_index(&dev).await - before;
        assert!(entries <= 4, "{flags}: {entries} entries");
        let name = flags.split(' ').nth(1).unwrap();
        run(&dev, &format!("session delete {name} --wait"));
        // The size of the home follows the end, and must not count for the next start.
        if name == "new" {
            let (client, home) = (dev.client(), "kept".parse().unwrap());
            eventually("its size", async || client.home(&home, None).await.unwrap().bytes).await;
        }
    }
}

/// Returns the standard error of `regent dev`.
pub(crate) async fn files_survive(mut dev: Dev, spec: Value) -> String {
    for (name, script, allow_exec) in [
        ("idle", "trap exit TERM; sleep 1000 & wait", true),
        ("locked", "echo hunter2 | tee $HOME/secret", false),
    ] {
        let mut spec = spec.clone();
        (spec["command"], spec["allowExec"]) = (json!(["sh", "-c", script]), json!(allow_exec));
        let template = json!({ "metadata": { "name": name }, "spec": spec });
        dev.api(0).post("templates", template).await.ok(201);
    }
    let [first, second] = [0, 1].map(|n| dev.file.agents[n].id.to_string());
    run(&dev, &format!("agent cordon {second}"));
    next_session_finds_its_home(&dev, &first, &second);
    reused_names_get_nothing(&mut dev, &first).await;
    restore_keeps_newer_files(&mut dev).await;
    restore_returns_no_home_to_its_former_owner(&mut dev, spec).await;
    let folder = dev.end(rustix::process::Signal::TERM);
    std::fs::read_to_string(folder.path().join("dev.stderr")).unwrap()
}

/// F1 and F2.
fn next_session_finds_its_home(dev: &Dev, first: &str, second: &str) {
    run(dev, "session create idle --name p1 --persistent-home --wait");
    shell(dev, "p1", "echo work > thesis.txt");
    let refusal = dev.cli_error(&["session", "create", "idle", "--persistent-home"]);
    assert!(refusal.contains("session p1 uses home idle"), "{refusal}");
    run(dev, "session delete p1 --wait");
    run(dev, "session create idle --name load --wait");
    let refusal = dev.cli_error(&["session", "create", "idle", "--name", "load", "--home", "kept"]);
    assert!(refusal.contains("exists with a temporary home"), "{refusal}");
    let refusal = dev.cli_error(&["session", "create", "idle", "--name", "load", "--env", "A=b"]);
    assert!(refusal.contains("exists with other variables"), "{refusal}");
    for (flag, remedy) in [
        ("--memory=2Gi", "restart load --update"),
        ("--idle-timeout=1h", "session set load"),
        ("--restart=always", "another name"),
    ] {
        let refusal = dev.cli_error(&["session", "create", "idle", "--name", "load", flag]);
        assert!(refusal.contains(remedy), "{refusal}");
    }
    run(dev, &format!("agent uncordon {second}"));
    run(dev, "session create idle --name web --persistent-home --wait");
    run(dev, "session create idle --name web --persistent-home");
    assert_eq!(shell(dev, "web", "cat thesis.txt"), "work\n");
    dev.assert_table(&["home", "list"], &["NAME", "SESSION"], &["idle", first, "web"]);
    run(dev, "session delete load --wait");
}

/// F3, F4 and F5.
async fn reused_names_get_nothing(dev: &mut Dev, first: &str) {
    let (client, agent) = (dev.client(), first.parse().unwrap());
    let second = dev.file.agents[1].id.to_string();
    run(dev, &format!("agent cordon {second}"));
    run(dev, "session create locked --name x");
    session_state(&client, &"x".parse().unwrap(), SessionState::Terminated).await;
    let refusal = dev.cli_error(&["session", "create", "idle", "--name", "x"]);
    assert!(
        refusal.contains("still has files of template locked"),
        "{refusal}"
    );
    dev.kill_agent(0);
    dev.agent_status(&agent, AgentStatus::Offline).await;
    run(dev, "session delete x --erase");
    run(dev, &format!("agent lost {first}"));
    run(dev, "session create idle --name x --queue");
    dev.restart_agent(0);
    session_state(&client, &"x".parse().unwrap(), SessionState::Running).await;
    assert_eq!(shell(dev, "x", "ls"), "");
    assert_eq!(run(dev, "session logs x"), "");

    run(dev, &format!("agent uncordon {second}"));
    run(dev, "session create idle --name web --wait");
    run(dev, "session delete web x --wait");
    run(dev, "session create idle --name p2 --persistent-home --wait");
    assert_eq!(shell(dev, "p2", "cat thesis.txt"), "work\n");
    run(dev, "session delete p2 --wait");
    run(dev, "home delete idle --now");
    eventually("the deletion of all homes", || async {
        client
            .all_homes(None, None)
            .await
            .unwrap()
            .is_empty()
            .then_some(())
    })
    .await;
}

/// F6.
async fn restore_keeps_newer_files(dev: &mut Dev) {
    let backup = dev.path().join("backup").display().to_string();
    run(dev, &format!("cluster backup {backup}"));
    run(dev, "session create idle --name late --wait");
    shell(dev, "late", "echo late > file");
    restore(dev, &backup).await;
    let client = dev.client();
    let home = eventually("the unknown home", || async {
        client.all_homes(None, None).await.ok()?.pop()
    })
    .await;
    assert_eq!(home.state.as_str(), "unknown");
    run(dev, &format!("home assign {} --to admin --as found", home.name));
    run(dev, "session create idle --name next --home found --wait");
    assert_eq!(shell(dev, "next", "cat file"), "late\n");
}

/// A home without saves has no manifest, so the restored log does not learn of its new owner.
async fn restore_returns_no_home_to_its_former_owner(dev: &mut Dev, mut spec: Value) {
    spec["command"] = json!(["sh", "-c", "trap exit TERM; sleep 1000 & wait"]);
    spec["save"] = json!(false);
    let template = json!({ "metadata": { "name": "unsaved" }, "spec": spec });
    dev.api(0).post("templates", template).await.ok(201);
    let password = dev.write_secret("password", "a-long-password-of-bob");
    run(
        dev,
        &format!("user create bob --password-file {}", password.display()),
    );
    run(dev, "session create unsaved --name first --home given --wait");
    run(dev, "session delete first --wait");
    let backup = dev.path().join("second-backup").display().to_string();
    run(dev, &format!("cluster backup {backup}"));
    let of_bob = "session create unsaved --name second --home given --user bob --wait";
    run(dev, "home assign given --to bob");
    run(dev, of_bob);
    shell(dev, "second", "echo private > file");
    run(dev, "session delete second --wait");

    restore(dev, &backup).await;
    let (_, _, refusal) = dev.cli(&[
        "session", "create", "unsaved", "--home", "given", "--queue", "--wait",
    ]);
    assert!(refusal.contains("was assigned after the backup"), "{refusal}");
    run(dev, "home assign given --to bob");
    run(dev, of_bob);
    assert_eq!(shell(dev, "second", "cat file"), "private\n");
}

/// Replaces the only node by one that is restored from a backup.
pub(crate) async fn restore(dev: &mut Dev, backup: &str) {
    begin_restore(dev, backup);
    eventually("the end of the wait for stores", async || {
        dev.client().readyz().await.ok()?;
        dev.client()
            .cluster()
            .await
            .ok()?
            .awaited_stores
            .is_empty()
            .then_some(())
    })
    .await;
}

/// Like [`restore`], without waiting for the node.
pub(crate) fn begin_restore(dev: &mut Dev, backup: &str) {
    let data = format!("{backup}.restored");
    let key = dev.write_secret("recovery.key", &run(dev, "cluster recovery-key"));
    dev.kill_node(0);
    let command = &dev.file.nodes[0].command;
    let (peer, http) = (flag(command, "--peer"), flag(command, "--http"));
    let flags = format!(
        "--node-id 1 --keep-tokens --old-cluster-is-dead --recovery-key-file {}",
        key.display()
    );
    run(
        dev,
        &format!("cluster restore {backup} --data {data} --peer {peer} --http {http} {flags}"),
    );
    set(&mut dev.file.nodes[0].command, "--data", &data);
    dev.restart_node(0);
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn run(dev: &Dev, command: &str) -> String {
    let (code, output, errors) = dev.cli(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{command}: {errors}");
    output
}

#[track_caller]
pub(crate) fn shell(dev: &Dev, session: &str, script: &str) -> String {
    dev.cli_output(&[
        "session",
        "exec",
        session,
        "--",
        "sh",
        "-c",
        &format!("cd && {script}"),
    ])
}
