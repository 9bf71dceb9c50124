//! Ordinary events that did harm: a reboot, a node from an old copy, new members, a lost token and a drain without room.

use std::process::Command;

use regent_client::ProgramEvent;
use regent_harness::tls::Cluster;
use regent_harness::{
    Dev, eventually, is_alive, new_session, regent, regent_command, require_namespaces, send, session_state,
    until,
};
use regent_types::session::SessionState;
use regent_types::stream::ExecRequest;
use rustix::process::Signal;
use serde_json::json;

use crate::homes::{run, shell};
use crate::membership::{add_node, join_token};
use crate::saves::{apply, exported, on_host, wait_for};
use crate::tls::online;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn shutdown_of_the_machine_stops_and_saves_processes() {
    sessions_outlast_a_shutdown(&mut Dev::single(), json!({})).await;
}

/// Regression: a reboot killed programs in their handlers, and made no last save.
pub(crate) async fn sessions_outlast_a_shutdown(dev: &mut Dev, mut spec: serde_json::Value) {
    let program = "cd; trap 'sleep 3; echo done >> life; exit 1' TERM; touch ready; sleep 1000 & wait";
    spec["command"] = json!(["sh", "-c", program]);
    spec["stopTimeout"] = json!("1m");
    apply(dev, spec).await;
    run(dev, "session create idle --name s --home work --wait");
    run(dev, "session create idle --name asleep --wait");
    shell(dev, "s", "until [ -e ready ]; do sleep 0.1; done");
    run(dev, "home snapshot work first");
    run(dev, "session hibernate asleep --wait");

    let agent = dev.file.agents[0].pid;
    send(agent, Signal::USR1);
    until("the end of the agent", || (!is_alive(agent)).then_some(())).await;
    wait_for(dev, "cluster", |status| {
        status["problems"].to_string().contains("was shut down")
    })
    .await;
    let last_save = dev.json(&["home", "history", "work"])[0]["name"]
        .as_str()
        .unwrap()
        .to_owned();

    dev.restart_agent(0);
    wait_for(dev, "sessions/s", |session| {
        session["state"] == "running" && session["generation"] == 2
    })
    .await;
    assert_eq!(exported(dev, &format!("work@{last_save}"), "cat life"), "done\n");
    assert_eq!(dev.json(&["session", "get", "asleep"])["state"], "hibernated");
    run(dev, "session wake asleep --wait");
}

/// Regression: it stayed behind for good, and could still vote.
#[tokio::test(flavor = "multi_thread")]
async fn node_from_an_older_copy_stops_for_good() {
    let mut dev = Dev::start();
    let leader = dev.leader().await;
    let victim = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let data = dev.file.nodes[victim].data.display().to_string();
    dev.kill_node(victim);
    on_host(&dev, &format!("cp -a {data} copy"));
    dev.restart_node(victim);
    // Without the third node, a write proves that the victim has acknowledged it.
    eventually("the victim", async || dev.client_of(victim).readyz().await.ok()).await;
    dev.kill_node(other);
    run(&dev, "agent cordon dev");
    dev.restart_node(other);
    eventually("the third node", async || {
        dev.client_of(other).readyz().await.ok()
    })
    .await;
    dev.kill_node(victim);
    on_host(&dev, &format!("rm -r {data}; mv copy {data}"));

    for expected in ["stopped: ", "cannot start: "] {
        dev.restart_node(victim);
        let name = format!("node-{victim}");
        until("its exit", || {
            dev.has_ended(&name, dev.file.nodes[victim].pid).then_some(())
        })
        .await;
        let last = on_host(&dev, &format!("tail -n 1 {name}.again.log"));
        assert!(
            last.contains(expected) && last.contains("has lost entries"),
            "{last}"
        );
    }
    run(&dev, "agent uncordon dev");
}

/// Regression: they kept calling the node that they were given.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn agent_and_login_outlive_their_only_node() {
    let mut dev = Dev::single();
    let config = dev.path().join("config");
    let password = dev.file.admin_password.clone();
    let with_login = |line: &str| {
        let mut command = regent_command();
        command
            .args(line.split(' '))
            .env("XDG_CONFIG_HOME", &config)
            .env("REGENT_PASSWORD", &password);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    with_login(&format!("login admin --url {}", dev.file.nodes[0].http));
    let token = join_token(&dev.client(), "node").await;
    let folder = dev.path().join("second");
    let second = add_node(&mut dev, 2, Some(&token), &folder);
    wait_for(&dev, "cluster", |status| status["members"][1]["voter"] == true).await;
    with_login("cluster remove 1 --force");
    until("the end of node 1", || {
        (!is_alive(dev.file.nodes[0].pid)).then_some(())
    })
    .await;

    with_login("session create sleep --queue --wait");
    let epoch = async |dev: &Dev| dev.client_of(second).agent(&dev.agent_id()).await.unwrap().epoch;
    let before = epoch(&dev).await;
    dev.kill_agent(0);
    dev.restart_agent(0);
    eventually("the restarted agent", async || {
        (epoch(&dev).await > before).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_folder_gives_an_admin_token_and_leaves_an_event() {
    let mut dev = Dev::single();
    let audit_log = dev.path().join("audit");
    dev.kill_node(0);
    dev.file.nodes[0]
        .command
        .push(format!("--audit-log={}", audit_log.display()));
    dev.restart_node(0);
    dev.leader().await;
    let request = |data: &std::path::Path| {
        regent_command()
            .args(["cluster", "admin-token", "--data"])
            .arg(data)
            .output()
            .unwrap()
    };
    assert!(!request(dev.path()).status.success());
    let token = String::from_utf8(request(&dev.file.nodes[0].data).stdout).unwrap();
    let admin = dev.api(0).with_token(token.trim());
    admin.get("cluster/recovery-key").await.is(200);
    let event = eventually("the event is in the audit log", async || {
        let events = std::fs::read_to_string(&audit_log).ok()?;
        events
            .lines()
            .find(|line| line.contains("admin-token"))
            .map(str::to_owned)
    })
    .await;
    assert!(event.contains("token.created"), "{event}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn ended_sessions_are_reported_truthfully() {
    let dev = Dev::single();
    let program = "cd; echo >> starts; [ $(wc -l < starts) = 1 ]";
    apply(
        &dev,
        json!({ "command": ["sh", "-c", program], "restart": "always", "maxRestarts": 1 }),
    )
    .await;
    run(&dev, "session create idle --name flaky");
    let failed = wait_for(&dev, "sessions/flaky", |session| session["state"] == "failed").await;
    assert_eq!(failed["generation"], 3, "{failed}");

    run(&dev, "session create sleep --name stays --wait");
    let error = dev.cli_error(&["agent", "drain", "dev", "--deadline", "1s", "--wait"]);
    assert!(
        error.contains("session stays of admin is pending") && !error.contains("flaky"),
        "{error}"
    );
}

/// The error was that of rustls about `close_notify`.
#[tokio::test(flavor = "multi_thread")]
async fn exec_names_the_restart_of_its_node() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    cluster.ready(0).await;
    let client = cluster.client();
    let agent = cluster.start_agent(&client).await;
    online(&client, &agent).await;
    let session = client.create_session(&new_session("sleep")).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;
    let request = ExecRequest {
        command: ["sh", "-c", "echo; sleep 1000"].map(str::to_owned).into(),
        ..ExecRequest::default()
    };
    let (_input, mut output) = client.exec(&session.name, &request).await.unwrap();
    assert!(matches!(output.next().await, Ok(ProgramEvent::Stdout(_))));

    send(cluster.pid(0), Signal::TERM);
    let error = output.next().await.unwrap_err().to_string();
    assert!(error.contains("as it does at a restart"), "{error}");
}

/// Docker 29.5 gives each container a time namespace. With an offset, a watchdog would misread the deadlines of its agent.
#[test]
#[ignore = "needs root"]
fn watchdog_refuses_a_boot_clock_with_an_offset() {
    require_namespaces();
    let folder = tempfile::tempdir().unwrap();
    // Without an offset, the watchdog gets as far as the missing deadline.
    for (seconds, expected) in [("0", "is not valid on this machine"), ("-1", "an offset")] {
        let output = Command::new("unshare")
            .args(["--time", "--fork", "--boottime", seconds, regent()])
            .args(["internal", "guard", "sandbox", ".", "1", "permit", "true"])
            .current_dir(&folder)
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{error}");
    }
}
