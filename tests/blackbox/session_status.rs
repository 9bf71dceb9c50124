//! Tests the commands that show and change several sessions: `list`, `top`, `describe`, and the actions with `--wait`.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use regent_client::Client;
use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, regent_command, timeouts};
use regent_types::{Code, SessionName};
use serde_json::{Value, json};

#[tokio::test]
async fn sessions_are_measured_described_and_awaited() {
    let scenarios = Scenarios::with_processes(Dev::single());
    let dev = &scenarios.dev;
    scenarios.usage_is_measured().await;
    measurement_is_no_use(dev).await;
    several_sessions(dev).await;
    failure_is_explained(dev);
}

async fn measurement_is_no_use(dev: &Dev) {
    let body = json!({ "template": "sleep", "name": "a" });
    let created = dev.api(0).post("sessions?wait=1m", body).await.ok(202);
    assert_eq!(created["state"], "running");
    let described = dev.cli_output(&["session", "describe", "a"]);
    for part in [
        "Processes     1\n",
        "m of ",
        "created, assigned to agent dev (by admin)",
        "running",
    ] {
        assert!(described.contains(part), "no {part:?} in\n{described}");
    }
    let after = dev.json(&["session", "get", "a"]);
    assert_eq!(after["status"]["lastActivity"], Value::Null);
}

async fn several_sessions(dev: &Dev) {
    let session = |args: &str| {
        let (code, out, err) = dev.cli(&format!("session {args}").split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{args}: {err}");
        out
    };
    assert_eq!(session("create sleep --name b --wait -q"), "b\n");
    assert_eq!(session("list -q"), "a\nb\n");
    assert_eq!(session("list -q --all"), "a\nb\nmeasured\n");
    assert_eq!(session("list -q --state terminated"), "measured\n");
    let hibernated: Value = serde_saphyr::from_str(&session("hibernate a b --wait -o yaml")).unwrap();
    assert_eq!(
        [&hibernated[0]["state"], &hibernated[1]["state"]],
        ["hibernated"; 2]
    );
    let refused = dev.client().session_usage(&SessionName::new("a").unwrap()).await;
    assert_eq!(refused.unwrap_err().code(), Some(Code::WrongState));
    assert!(session("wake a --wait").contains("running"));
    assert!(session("create sleep --name b --wait").contains("running"));

    let (code, out, err) = dev.cli(&["session", "delete", "a", "none", "b", "--wait", "-q"]);
    assert_eq!((code, out.as_str()), (1, "a\nb\n"), "{err}");
    assert!(err.contains("session_not_found"), "{err}");
    assert_eq!(session("list -q"), "");
}

/// `create --wait` was silent during a backoff, and colours in the last output were printed as escapes.
fn failure_is_explained(dev: &Dev) {
    let manifest = json!({ "metadata": { "name": "broken" }, "spec": {
        "command": ["sh", "-c", r"printf '\033[31mno\tconfig\033[0m\n'; exit 3"],
        "ports": [{ "containerPort": 80 }], "restart": "always" } });
    let file = dev.write_secret("broken.json", &manifest.to_string());
    dev.cli_output(&["template", "apply", "-f", file.to_str().unwrap()]);
    let mut create = dev.command_at(0, &["session", "create", "broken", "--name", "c", "--wait"]);
    let mut create = create
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(create.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let is_explained = notes.any(|note| note.contains("is restarting") && note.contains("backoff"));
    create.kill().unwrap();
    create.wait().unwrap();
    assert!(is_explained);
    let described = dev.cli_output(&["session", "describe", "c"]);
    for part in [
        "Ports         80 (http)\n",
        "Last exit     code 3\n",
        "Last output:\nno config\n",
    ] {
        assert!(described.contains(part), "no {part:?} in\n{described}");
    }
}

/// The link to the console and the first URL ended with the leader, which the README tells users to kill.
#[tokio::test]
async fn dev_prints_the_leader_last() {
    let folder = tempfile::tempdir().unwrap();
    let mut dev = regent_command();
    dev.args(["dev", "--isolation", "none", "--http-port", "0", "--data"])
        .arg(folder.path().join("dev"))
        .args(timeouts::LONG.as_flattened());
    let mut dev = dev.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines = BufReader::new(dev.stdout.take().unwrap()).lines().take(4);
    let lines: Vec<String> = lines.map(Result::unwrap).collect();
    let value = |line: usize| lines[line].split_once('=').unwrap().1;
    let urls: Vec<&str> = value(1).split(',').collect();
    regent_tls::install_provider();
    let cluster = Client::new(&urls, Some(value(2).to_owned()))
        .unwrap()
        .cluster()
        .await;
    dev.kill().unwrap();
    dev.wait().unwrap();
    assert!(
        lines[0].ends_with(urls[0]) && lines[3].contains(urls[0]),
        "{urls:?}"
    );
    let cluster = cluster.unwrap();
    let leader = cluster
        .members
        .iter()
        .find(|member| Some(member.id) == cluster.leader);
    assert_eq!(leader.unwrap().http, urls[2], "{urls:?}");
}
