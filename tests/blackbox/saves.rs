//! Saves with real nodes, agents and helpers: drains, lost machines and snapshots on each runtime.

mod faults;
mod history;
pub(crate) mod recovery;

use std::path::PathBuf;

use regent_harness::{Dev, eventually, eventually_matches, require_programs, require_sandbox};
use serde_json::{Value, json};

use crate::homes::{run, shell};

/// Appends a line when it is stopped, which only the last save of a move can contain.
const PROGRAM: &str = "cd; trap 'echo stopped >> log; exit' TERM; sleep 1000 & wait";

#[tokio::test(flavor = "multi_thread")]
async fn files_follow_a_process() {
    let mut dev = start(json!({})).await;
    files_follow(&mut dev, [0, 1]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox"]
async fn files_follow_a_sandbox() {
    require_sandbox();
    let mut dev = Dev::single();
    apply(&dev, json!({})).await;
    run(&dev, "agent cordon dev");
    for id in ["one", "two"] {
        dev.add_agent(id, &["--isolation", "sandbox", "--host-timeout", "5s"])
            .await;
        dev.agent_online(&id.parse().unwrap()).await;
    }
    files_follow(&mut dev, [1, 2]).await;
}

/// F8: the deadline ended sessions, and left all files on the machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn drain_takes_temporary_homes_along() {
    let dev = start(json!({})).await;
    run(&dev, "agent cordon dev-2");
    let names = ["awake", "asleep", "ended"];
    for name in names {
        run(&dev, &format!("session create idle --name {name} --wait"));
        shell(&dev, name, &format!("echo {name} > file"));
    }
    run(&dev, "session hibernate asleep --wait");
    dev.api(0)
        .patch("sessions/ended", json!({ "maxSessionDuration": "1s" }))
        .await
        .ok(200);
    wait_for(&dev, "sessions/ended", |session| session["state"] == "terminated").await;
    run(&dev, "agent uncordon dev-2");
    run(&dev, "agent drain dev --deadline 1s");
    drained(&dev, "dev").await;
    assert_eq!(copies_on(&dev, "dev"), Vec::<PathBuf>::new());
    run(&dev, "session create idle --name ended");
    run(&dev, "session wake asleep");
    for name in names {
        runs_on(&dev, name, "dev-2").await;
        assert_eq!(shell(&dev, name, "cat file"), format!("{name}\n"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs restic"]
async fn restic_restores_a_home_without_the_cluster() {
    restic_restores(start(json!({})).await, "");
}

/// Follows `docs/reference/saves.md`. The script begins with `prelude`.
pub(crate) fn restic_restores(mut dev: Dev, prelude: &str) {
    require_programs(&["restic"]);
    run(&dev, "session create idle --name r --home keyed --wait");
    let key = run(&dev, "home key keyed");
    shell(&dev, "r", "echo later > file");
    run(&dev, "home snapshot keyed later");
    dev.kill_node(0);
    let restic = "restic --no-cache --no-lock --quiet";
    let script = format!(
        "{prelude}\n{key}{restic} check --read-data >&2; {restic} restore latest --tag exact --target out >&2; cat out/file"
    );
    assert_eq!(on_host(&dev, &script), "later\n");
}

/// Uses the template `idle` on two agents.
pub(crate) async fn files_follow(dev: &mut Dev, agents: [usize; 2]) {
    let [first, second] = agents.map(|n| dev.file.agents[n].id.to_string());
    run(dev, &format!("agent cordon {second}"));
    run(
        dev,
        "session create idle --name s --home work --on-host-lost replace --wait",
    );
    shell(
        dev,
        "s",
        "echo one > file; ln file link; mkdir .cache; echo big > .cache/x",
    );

    run(dev, "home snapshot work first");
    shell(dev, "s", "echo two > file");
    run(dev, "home clone work fork");
    let (code, _, told) = dev.cli(&["home", "revert", "work", "first"]);
    assert!(code == 0 && told.contains("in snapshot before-revert-"), "{told}");
    runs_on(dev, "s", &first).await;
    assert_eq!(shell(dev, "s", "cat link .cache/x; ls"), "one\nbig\nfile\nlink\n");
    assert_eq!(
        exported(dev, &snapshot(dev, "before-revert-").await, "cat link log"),
        "two\nstopped\n"
    );

    run(dev, &format!("agent uncordon {second}"));
    run(dev, &format!("agent drain {first}"));
    drained(dev, &first).await;
    runs_on(dev, "s", &second).await;
    assert_eq!(
        shell(dev, "s", "cat link log; ls -A"),
        "one\nstopped\nfile\nlink\nlog\n"
    );
    assert_eq!(dev.json(&["home", "describe", "fork"])["agentId"], second);

    run(dev, &format!("agent uncordon {first}"));
    shell(dev, "s", "echo saved > file");
    run(dev, "home snapshot work second");
    shell(dev, "s", "echo unsaved > file");
    dev.kill_agent(agents[1]);
    let moved = runs_on(dev, "s", &first).await;
    assert!(
        moved["reason"].as_str().unwrap().contains("from the save of 2"),
        "{moved}"
    );
    run(dev, "session create idle --name f --home fork --wait");
    assert_eq!(shell(dev, "f", "cat file"), "two\n");
    dev.restart_agent(agents[1]);
    assert_eq!(
        exported(dev, &snapshot(dev, "rescued-").await, "cat link"),
        "unsaved\n"
    );
    assert_eq!(shell(dev, "s", "cat link"), "saved\n");

    run(dev, "session delete s f --wait");
    // In the other order, the last save of the copy could retire the shared repository, which is then kept for a while.
    run(dev, "home delete fork --now");
    run(dev, "home delete work --now");
    let left = async || {
        (
            copies_on(dev, &first),
            copies_on(dev, &second),
            dev.api(0).metric("regent_home_store_bytes", "").await,
        )
    };
    eventually_matches("the deletion of all copies", left, |left| {
        *left == (vec![], vec![], 0)
    })
    .await;
}

/// Starts one node and two agents, with the template `idle`. The machine of a killed agent is lost after 5 s.
pub(crate) async fn start(spec: Value) -> Dev {
    let dev = Dev::start_with(&["--nodes", "1", "--agents", "2", "--host-timeout", "5s"]);
    apply(&dev, spec).await;
    dev
}

pub(crate) async fn apply(dev: &Dev, changes: Value) {
    let mut spec = json!({ "command": ["sh", "-c", PROGRAM], "saveExclude": ["/.cache"] });
    spec.as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    dev.api(0)
        .post(
            "templates",
            json!({ "metadata": { "name": "idle" }, "spec": spec }),
        )
        .await
        .ok(201);
}

/// Restarts a node without its store.
pub(crate) async fn drop_store(dev: &mut Dev, node: usize) {
    let command = &mut dev.file.nodes[node].command;
    let at = command.iter().position(|word| word == "--home-store").unwrap();
    command.drain(at..at + 2);
    dev.kill_node(node);
    dev.restart_node(node);
    let (client, id) = (dev.client_of(node), dev.file.nodes[node].id);
    let is_dropped = async || {
        client.readyz().await.ok()?;
        client
            .cluster()
            .await
            .ok()
            .filter(|cluster| !cluster.home_stores.contains(&id))
    };
    eventually("a node without a store", is_dropped).await;
}

/// Reads a record until it satisfies a condition.
pub(crate) async fn wait_for(dev: &Dev, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually_matches(path, async || dev.api(0).get(path).await.body, holds).await
}

pub(crate) async fn runs_on(dev: &Dev, session: &str, agent: &str) -> Value {
    wait_for(dev, &format!("sessions/{session}"), |session| {
        session["state"] == "running" && session["agentId"] == agent
    })
    .await
}

pub(crate) async fn drained(dev: &Dev, agent: &str) {
    wait_for(dev, &format!("agents/{agent}"), |agent| {
        agent["drain"]["complete"] == true
    })
    .await;
}

/// Waits for a snapshot of the home `work`, and returns it as `work@NAME`.
pub(crate) async fn snapshot(dev: &Dev, prefix: &str) -> String {
    let find = |home: &Value| {
        let mut names = home["snapshots"]
            .as_array()?
            .iter()
            .filter_map(|one| one["name"].as_str());
        Some(format!("work@{}", names.find(|name| name.starts_with(prefix))?))
    };
    find(&wait_for(dev, "homes/work", |home| find(home).is_some()).await).unwrap()
}

/// Runs a script in the unpacked export of a save.
pub(crate) fn exported(dev: &Dev, save: &str, script: &str) -> String {
    let archive = dev.command_at(0, &["home", "export", save]).output().unwrap();
    assert!(
        archive.status.success(),
        "{}",
        String::from_utf8_lossy(&archive.stderr)
    );
    let folder = regent_harness::untar(&archive.stdout);
    on_host(dev, &format!("cd {}; {script}", folder.path().display()))
}

/// Runs a script in the folder of the cluster.
#[track_caller]
pub(crate) fn on_host(dev: &Dev, script: &str) -> String {
    let output = std::process::Command::new("sh")
        .args(["-ec", script])
        .current_dir(dev.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the homes in the data folder of a process agent.
fn copies_on(dev: &Dev, agent: &str) -> Vec<PathBuf> {
    let list = |folder: PathBuf| {
        std::fs::read_dir(folder)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let roots = ["homes", "temporary"].map(|root| dev.path().join(format!("agent-{agent}/{root}")));
    roots
        .into_iter()
        .flat_map(list)
        .filter(|owner| !owner.ends_with(".trash"))
        .flat_map(list)
        .filter(|home| home.is_dir())
        .collect()
}
