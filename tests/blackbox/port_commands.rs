//! Ports with a command, `$(HOME)` in variables, and the notice of a program that ran out of memory.

use regent_harness::{Dev, eventually, regent, require_programs, require_sandbox};
use serde_json::{Value, json};

use crate::homes::{run, shell};
use crate::saves::wait_for;

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_ports_start_on_demand() {
    let spec = json!({ "command": ["sleep", "1000"] });
    start_on_demand(
        &mut Dev::single(),
        0,
        spec,
        &format!("'{}' internal demo", regent()),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox and busybox"]
async fn commands_of_ports_start_in_a_sandbox() {
    require_sandbox();
    require_programs(&["busybox"]);
    let mut dev = Dev::start_with(&["--nodes", "1", "--isolation", "sandbox"]);
    let spec = json!({ "command": ["sleep", "1000"] });
    start_on_demand(&mut dev, 0, spec, "busybox httpd -f -p $PORT").await;
    memory_limit_is_explained(&dev).await;
}

/// Leaves the session `s` running. `serve` is a command line for an HTTP server at `$PORT`.
pub(crate) async fn start_on_demand(dev: &mut Dev, agent: usize, mut spec: Value, serve: &str) {
    // The server is a child, which must not outlive the command and keep its port.
    let tool = format!(
        r#"cd; echo "tool $PORT starts"; echo $$ >> starts; echo page > index.html; grep SigIgn /proc/self/status > signals
        sleep 1; {serve} & wait"#
    );
    spec["ports"] = json!([
        { "containerPort": 7001, "command": ["sh", "-c", tool], "requires": ["sh"] },
        { "containerPort": 7002, "command": ["absent-tool"], "requires": ["absent-tool"] },
        { "containerPort": 7003, "command": ["sh", "-c", "echo broken; exit 3"] },
    ]);
    spec["env"] = json!([{ "name": "PREFIX", "value": "$(HOME)/prefix" }]);
    spec["parameters"] = json!([{ "name": "GIVEN" }, { "name": "OFFERED", "default": "$(HOME)" }]);
    spec["defaultResources"] = json!({ "cpu": "500m", "memory": "256Mi" });
    let template = json!({ "metadata": { "name": "tools" }, "spec": spec });
    dev.api(0).post("templates", template).await.ok(201);
    run(
        dev,
        "session create tools --name s --env OWN=x$(HOME)$$ --param GIVEN=$(HOME) --queue --wait",
    );
    assert_eq!(
        shell(dev, "s", r#"[ "$OFFERED" = "$HOME" ] && echo "$OWN $GIVEN""#),
        "x$(HOME)$$ $(HOME)\n"
    );
    shell(
        dev,
        "s",
        r#"[ ! -e starts -a -z "$PORT" -a "$PREFIX" = "$HOME/prefix" ]"#,
    );
    let missing = |dev: &Dev| {
        let ports = dev.json(&["session", "get", "s"])["ports"].take();
        json!([ports[0]["missingProgram"], ports[1]["missingProgram"]])
    };
    assert_eq!(missing(dev), json!([null, "absent-tool"]));

    futures::future::join_all((0..4).map(|_| visit_until(dev, "s", "200"))).await;
    dev.kill_agent(agent);
    dev.restart_agent(agent);
    visit_until(dev, "s", "200").await;
    assert_eq!(shell(dev, "s", "grep -c . starts").trim(), "1");
    let ignored = shell(dev, "s", "cut -f 2 signals");
    assert_eq!(
        u64::from_str_radix(ignored.trim(), 16).unwrap() & 0b111,
        0,
        "it ignores SIGHUP, SIGINT or SIGQUIT"
    );

    // Like `pkill -f`, which also finds the parent of the command.
    let kill = "kill $(cut -d ' ' -f 4 /proc/$(cat starts)/stat); kill -KILL $(cat starts)";
    shell(dev, "s", kill);
    eventually("the second start", async || {
        visit_until(dev, "s", "200").await;
        (shell(dev, "s", "grep -c . starts").trim() == "2").then_some(())
    })
    .await;
    visit_until(dev, "s--7002", "lacks the program absent-tool").await;
    visit_until(dev, "s--7003", "its command has ended").await;
    let log = run(dev, "session logs s");
    for line in [" starts", "broken", "has ended with code 3"] {
        assert!(log.contains(line), "{log}");
    }

    run(dev, "session hibernate s --wait");
    assert_eq!(missing(dev), json!([null, "absent-tool"]));
    visit_until(dev, "s", "200").await;
}

/// A program other than the main one exceeds the limit.
pub(crate) async fn memory_limit_is_explained(dev: &Dev) {
    dev.cli(&[
        "session",
        "exec",
        "s",
        "--",
        "sh",
        "-c",
        "x=x; while :; do x=$x$x; done",
    ]);
    let is_explained = |session: &Value| session["reason"].as_str().unwrap().contains("ran out of memory");
    assert_eq!(
        wait_for(dev, "sessions/s", is_explained).await["state"],
        "running"
    );
}

/// Requests a page until its status or body contains a text.
async fn visit_until(dev: &Dev, host: &str, text: &str) {
    eventually(text, async || {
        let request = regent_harness::http_client().get(&dev.file.nodes[0].http);
        let request = request.header("host", format!("{host}.localhost"));
        let response = request.bearer_auth(&dev.file.admin_token).send().await.ok()?;
        let answer = format!("{} {}", response.status(), response.text().await.ok()?);
        (answer.starts_with(text) || text.contains(' ') && answer.contains(text)).then_some(())
    })
    .await;
}
