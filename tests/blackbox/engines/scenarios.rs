//! Scenarios that Docker and Kubernetes must pass: a leader that is killed during starts, parallel starts, and connections to
//! sessions. StreamSpace's tests are in `acceptance`.

use std::time::Instant;

use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, eventually, session_state};
use regent_types::agent::AgentStatus;
use regent_types::session::{Session, SessionState};
use serde_json::json;

use crate::engines::cluster::{Target, TestCluster, session_request};
use crate::engines::deployment::page_template;

/// A session is `starting` until its program listens, and fails above its disk limit.
pub(crate) async fn readiness_and_disk_limit_apply(target: &impl Target) {
    let cluster = TestCluster::with_single_agent(target, &[]).await;
    let mut spec = target.sleeper();
    spec["args"] = json!(["until [ -e /tmp/listen ]; do sleep 1; done; exec httpd -f -p 8080"]);
    spec["ports"] = json!([{ "containerPort": 8080 }]);
    spec["defaultResources"] = json!({ "cpu": "500m", "memory": "128Mi", "disk": "2Mi" });
    cluster.create_template("slow", spec).await;
    let (client, name) = (
        &cluster.client,
        cluster.create_sessions("slow", 1).await.remove(0).name,
    );
    let shell = |script| {
        cluster
            .dev
            .cli(&["session", "exec", name.as_str(), "--", "sh", "-c", script])
    };
    let waiting = eventually("the program to run", async || {
        client
            .session(&name)
            .await
            .ok()
            .filter(|session| session.program_runs)
    })
    .await;
    assert_eq!(waiting.state, SessionState::Starting);
    shell("touch /tmp/listen");
    session_state(client, &name, SessionState::Running).await;

    shell("head -c 5000000 /dev/urandom > /tmp/big");
    let failed = session_state(client, &name, SessionState::Failed).await;
    assert!(failed.exit.unwrap().out_of_disk, "{failed:?}");
}

/// Returns the cluster, in which the session `s` runs.
pub(crate) async fn commands_of_ports_start_on_demand(target: &impl Target) -> TestCluster {
    let mut cluster = TestCluster::with_single_agent(target, &[]).await;
    cluster
        .dev
        .cli_output(&["agent", "cordon", cluster.dev.agent_id().as_str()]);
    crate::port_commands::start_on_demand(
        &mut cluster.dev,
        cluster.processes[0],
        target.sleeper(),
        "httpd -f -p $PORT",
    )
    .await;
    cluster
}

/// The leader is killed during ten starts, when some sessions run that the control plane does not know about yet. The
/// next leader must adopt them all and start none twice.
pub(crate) async fn killed_leader_does_not_cause_duplicate_starts(target: &impl Target) {
    let mut cluster = TestCluster::with_replicas(target).await;
    let before = cluster.leader_elected(None, 3).await;
    let sessions = cluster.create_sessions("sleeper", 10).await;
    eventually("the first container", || async {
        sessions
            .iter()
            .any(|session| !target.running(&session.name).is_empty())
            .then_some(())
    })
    .await;
    let leader = cluster.leader(&before);
    let killed = Instant::now();
    cluster.dev.kill_agent(leader);
    let after = cluster.leader_elected(before.token, 2).await;
    eprintln!("next replica leads {:?} after the kill", killed.elapsed());
    assert_ne!(cluster.leader(&after), leader);
    for session in &sessions {
        let now = session_state(&cluster.client, &session.name, SessionState::Running).await;
        assert_eq!(
            now.generation, 1,
            "{} was started again: {}",
            now.name, now.reason
        );
        only_container(target, session);
    }
    eprintln!("all ten sessions run {:?} after the kill", killed.elapsed());
    // The killed replica comes back as a standby and does not replace the new leader.
    cluster.dev.restart_agent(leader);
    let again = cluster.leader_elected(before.token, 3).await;
    assert_eq!(again.token, after.token);
    // StreamSpace's failover figure: time from the leader's death to the next completed command, without other load.
    let killed = Instant::now();
    cluster.dev.kill_agent(cluster.leader(&again));
    cluster.client.delete_session(&sessions[0].name).await.unwrap();
    session_state(&cluster.client, &sessions[0].name, SessionState::Terminated).await;
    eprintln!(
        "stop completed {:?} after the leader was killed",
        killed.elapsed()
    );
    stop_sessions(&cluster, target, &sessions[1..]).await;
}

/// Twenty sessions start in parallel while another start does not finish. It must not delay other starts or stops.
pub(crate) async fn slow_start_does_not_delay_others(target: &impl Target) {
    let cluster = TestCluster::with_single_agent(target, &["--parallel", "8"]).await;
    cluster.create_template("slow", target.endless_start()).await;
    let slow = cluster
        .client
        .create_session(&session_request("slow"))
        .await
        .unwrap();
    eventually("the reason of the slow start", || async {
        let session = cluster.client.session(&slow.name).await.ok()?;
        (session.state == SessionState::Starting && session.reason.contains(target.endless_start_reason()))
            .then_some(())
    })
    .await;
    let began = Instant::now();
    let sessions = cluster.run_sessions(20).await;
    eprintln!("twenty sessions run after {:?}, eight at a time", began.elapsed());
    stop_sessions(&cluster, target, &sessions[..5]).await;
    let agent = cluster.client.agent(&cluster.agent).await.unwrap();
    assert_eq!(agent.status, AgentStatus::Online);
    let still_starting = cluster.client.session(&slow.name).await.unwrap();
    assert_eq!(
        still_starting.state,
        SessionState::Starting,
        "the slow start finished too early: {}",
        still_starting.reason
    );
    stop_sessions(&cluster, target, &sessions[5..]).await;
}

/// Browsers open a session through every node, also through those to which its agent is not connected.
pub(crate) async fn session_opens_through_every_node(target: &impl Target) {
    let cluster = TestCluster::on(Dev::start(), target, &[]).await;
    let template = serde_json::from_str(&page_template("regent-test:1")).unwrap();
    cluster.client.create_template(&template).await.unwrap();
    let created = cluster
        .client
        .create_session(&session_request("page"))
        .await
        .unwrap();
    let session = session_state(&cluster.client, &created.name, SessionState::Running).await;
    let browser = regent_harness::http_client();
    for node in &cluster.dev.file.nodes {
        let request = browser
            .get(&node.http)
            .header("host", format!("{}.localhost", session.name))
            .bearer_auth(&cluster.dev.file.admin_token);
        let page = request.send().await.unwrap().text().await.unwrap();
        assert_eq!(page.trim(), session.name.as_str(), "through node {}", node.id);
    }
    stop_sessions(&cluster, target, &[session]).await;
}

/// The image of `tests/support/docker/add-root-init.sh` runs from a template that says nothing about security, if `flags`
/// let the agent allow it. Its server has no capabilities left.
pub(crate) async fn image_that_changes_its_user_serves_https(target: &impl Target, flags: &[&str]) {
    let cluster = TestCluster::with_single_agent(target, flags).await;
    let spec = json!({
        "baseImage": "regent-test-root:1", "env": [{ "name": "PUID", "value": "1234" }],
        "ports": [{ "containerPort": 443, "appProtocol": "https" }],
        "defaultResources": { "cpu": "500m", "memory": "128Mi" }, "shmSize": "96Mi",
    });
    cluster.create_template("root", spec).await;
    let created = cluster.create_sessions("root", 1).await;
    let session = session_state(&cluster.client, &created[0].name, SessionState::Running).await;
    let page = eventually("the page", || async {
        let request = regent_harness::http_client()
            .get(format!("{}/page", cluster.dev.file.nodes[0].http))
            .header("host", format!("{}.localhost", session.name))
            .bearer_auth(&cluster.dev.file.admin_token);
        request
            .send()
            .await
            .ok()?
            .error_for_status()
            .ok()?
            .text()
            .await
            .ok()
    })
    .await;
    assert_eq!(page, "user 1234, CapEff:\t0000000000000000, shm 96");
    stop_sessions(&cluster, target, &[session]).await;
}

/// Users start programs in sessions, also in a terminal, and copy files.
pub(crate) async fn programs_run_in_sessions(target: &impl Target) {
    let scenarios = session_scenarios(target).await;
    scenarios
        .programs_run(|session| target.engine_exec(session))
        .await;
    scenarios.files_are_copied().await;
    scenarios.shell_works_in_a_terminal().await;
}

/// Users restart sessions, read the logs of failed ones, and follow those of running ones.
pub(crate) async fn logs_survive_failures(target: &impl Target) {
    let mut scenarios = session_scenarios(target).await;
    scenarios.usage_is_measured().await;
    scenarios.restarts_keep_the_home("/config").await;
    scenarios.secrets_become_variables().await;
    scenarios.log_has_the_bytes_of_the_program().await;
    scenarios.failed_session_shows_its_last_output().await;
    scenarios.followed_log_survives_wake_and_failures(2).await;
}

pub(crate) async fn session_scenarios(target: &impl Target) -> Scenarios {
    let mut cluster = TestCluster::on(Dev::start(), target, &[]).await;
    // The agent of `regent dev` could run this template, too.
    cluster.dev.kill_agent(0);
    cluster
        .dev
        .agent_status(&cluster.dev.agent_id(), AgentStatus::Offline)
        .await;
    let mut spec = target.sleeper();
    spec["defaultResources"] = json!({ "cpu": "300m", "memory": "32Mi" });
    cluster.create_template("script", spec).await;
    Scenarios {
        dev: cluster.dev,
        agent: cluster.agent,
        process: cluster.processes[0],
        template: "script",
        folder: "/tmp",
    }
}

/// A persistent home is kept for the next session, a temporary one of the same name does not get it, and only `home delete`
/// deletes it.
pub(crate) async fn persistent_home_outlives_its_sessions(target: &impl Target) {
    let cluster = TestCluster::with_single_agent(target, &[]).await;
    let run = |command: &str| crate::homes::run(&cluster.dev, command);
    let work_in = |session: &str, flag: &str| {
        run(&format!(
            "session create sleeper --name {session} --label of=box {flag} --wait"
        ));
        let script = format!("echo {session} >> ~/sessions && cat ~/sessions");
        let sessions = cluster
            .dev
            .cli_output(&["session", "exec", session, "--", "sh", "-c", &script]);
        run(&format!("session delete {session} --wait"));
        sessions
    };
    assert_eq!(work_in("monday", "--home=thesis"), "monday\n");
    assert_eq!(work_in("monday", "--persistent-home=false"), "monday\n");
    assert_eq!(work_in("tuesday", "--home=thesis"), "monday\ntuesday\n");
    let homes_are = async |count| {
        eventually("the deletion of a home", || async {
            (target.homes().len() == count).then_some(())
        })
        .await;
    };
    homes_are(1).await;
    run("home delete thesis --now");
    homes_are(0).await;
}

/// Deletes sessions with their files, and checks that nothing is left of them.
pub(crate) async fn stop_sessions(cluster: &TestCluster, target: &impl Target, sessions: &[Session]) {
    for session in sessions {
        cluster.client.erase_session(&session.name).await.unwrap();
    }
    for session in sessions {
        nothing_is_left(cluster, target, session).await;
    }
}

/// Waits until a deleted session has ended, and checks that its objects and its temporary home are gone.
async fn nothing_is_left(cluster: &TestCluster, target: &impl Target, session: &Session) {
    let name = &session.name;
    session_state(&cluster.client, name, SessionState::Terminated).await;
    assert_eq!(target.leftovers(name), Vec::<String>::new(), "{name}");
    // Kubernetes removes a claim some time after its last pod.
    eventually("the deletion of the home", || async {
        (!target.homes().contains(name)).then_some(())
    })
    .await;
}

/// Returns the only container or pod of a session, which must have been started once.
fn only_container(target: &impl Target, session: &Session) -> String {
    let running = target.running(&session.name);
    assert_eq!(running.len(), 1, "{} runs as {running:?}", session.name);
    assert_eq!(running[0].1, 1, "{} was started more than once", session.name);
    running[0].0.clone()
}
