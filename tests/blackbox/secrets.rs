//! Secrets reach the programs of sessions, and nothing else. The tests of `state` have their rules.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, eventually_matches, regent, require_programs, unpack};
use serde_json::json;

use crate::hold_process::wait_for_exit;
use crate::homes::run;

#[tokio::test(flavor = "multi_thread")]
async fn program_gets_the_current_value_at_each_start() {
    Scenarios::with_processes(Dev::single())
        .secrets_become_variables()
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn value_is_in_no_response_log_or_bundle() {
    const VALUE: &str = "hunter2";
    let dev = Dev::start_with_env(&["--nodes", "1"], &[("REGENT_LOG", "trace")]);
    let api = dev.api(0);
    let mut seen = Vec::new();
    for path in ["secrets/own", "secrets/shared?scope=templates"] {
        seen.push(api.put(path, json!({ "value": VALUE })).await.ok(201).to_string());
        for invalid in [
            json!(VALUE),
            json!({ VALUE: 1 }),
            json!({ "value": format!("{VALUE}\0") }),
        ] {
            seen.push(api.put(path, invalid).await.ok(400).to_string());
        }
    }
    let spec = json!({ "command": ["sleep", "600"], "env": [{ "name": "SHARED", "secret": "shared" }] });
    let template = json!({ "metadata": { "name": "keyed" }, "spec": spec });
    seen.push(api.post("templates", template).await.ok(201).to_string());
    run(&dev, "session create keyed --name s --secret OWN=own --wait");
    let inside = dev.cli_output(&["session", "exec", "s", "--", "sh", "-c", "echo $OWN $SHARED"]);
    assert_eq!(inside.trim_end(), format!("{VALUE} {VALUE}"));

    // Regression: the records of the session kept the values on the disk of its agent.
    let mut grep = Command::new("grep");
    let found = grep
        .args(["-rl", VALUE])
        .arg(dev.path().join("agent-dev"))
        .output()
        .unwrap();
    assert_eq!(found.status.code(), Some(1), "{found:?}");

    let paths =
        "secrets secrets?scope=templates templates sessions sessions/s sessions/s/timeline commands agents";
    for path in paths.split(' ') {
        seen.push(api.get(path).await.ok(200).to_string());
    }
    let bundle = dev.path().join("bundle.tar.gz");
    dev.cli_output(&["debug", "--out", bundle.to_str().unwrap()]);
    unpack(&bundle, dev.path());
    let events = fs::read_to_string(dev.path().join("regent-debug/events.jsonl")).unwrap();
    assert!(events.contains("secret.set"), "{events}");
    seen.push(events);
    seen.push(fs::read_to_string(dev.path().join("regent-debug/commands.json")).unwrap());

    let files = fs::read_dir(dev.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let logs = files.filter(|path| path.extension().is_some_and(|end| end == "log"));
    let logs: String = logs.map(|path| fs::read_to_string(path).unwrap()).collect();
    assert!(
        logs.contains("command sent") && logs.contains("session started"),
        "{logs}"
    );
    seen.push(logs);
    // Regression: sled logged the bytes of entries as numbers.
    let numbers = format!("{:?}", VALUE.as_bytes());
    for line in seen.iter().flat_map(|text| text.lines()) {
        assert!(
            !line.contains(VALUE) && !line.contains(numbers.trim_matches(['[', ']'])),
            "{line}"
        );
    }
}

/// A variable such as `LD_PRELOAD` would let a user read the secrets of a locked template.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn secret_is_no_way_around_the_rules_for_variables() {
    let dev = Dev::single();
    let api = dev.api(0);
    api.put("secrets/own", json!({ "value": "a" })).await.ok(201);
    let choice = json!([{ "name": "SIZE", "choices": ["small"], "default": "small" }]);
    for (name, spec) in [
        ("locked", json!({ "command": ["true"], "allowExec": false })),
        ("menu", json!({ "command": ["true"], "parameters": choice })),
    ] {
        let template = json!({ "metadata": { "name": name }, "spec": spec });
        api.post("templates", template).await.ok(201);
    }
    for (arguments, refusal) in [
        ("locked --secret A=own", "`allowEnv` is false"),
        ("menu --secret SIZE=own", "is a parameter"),
        ("menu --secret REGENT_USER=own", "is set by Regent"),
        ("menu --secret A=own --env A=b", "is also in `secrets`"),
    ] {
        let line = format!("session create {arguments}");
        let error = dev.cli_error(&line.split(' ').collect::<Vec<_>>());
        assert!(error.contains(refusal), "{line}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn deleted_session_has_no_variables_to_update() {
    let dev = Dev::single();
    run(&dev, "session create sleep --name s --env A=hunter2 --wait");
    run(&dev, "session delete s --wait");
    assert_eq!(dev.json(&["session", "get", "s"])["program"]["env"], json!({}));
    let error = dev.cli_error(&["session", "restart", "s", "--update"]);
    assert!(error.contains("was deleted"), "{error}");
}

/// Regression: the client waited for 30 s, and its node repeated the rejected wake without a pause.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn client_learns_that_a_wake_lacks_a_secret() {
    let dev = Dev::single();
    let api = dev.api(0);
    api.put("secrets/key", json!({ "value": "a" })).await.ok(201);
    let spec = json!({ "command": ["sleep", "600"], "hibernate": "restart" });
    let template = json!({ "metadata": { "name": "stops" }, "spec": spec });
    api.post("templates", template).await.ok(201);
    run(&dev, "session create stops --name s --secret A=key --wait");
    run(&dev, "session hibernate s --wait");
    run(&dev, "secret delete key");
    let (_, _, error) = dev.cli(&["session", "exec", "s", "--", "true"]);
    assert_eq!(error.matches("secret key does not exist").count(), 1, "{error}");
}

/// Regression: nothing warned that the next crash or drain would end these sessions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn status_names_sessions_that_could_not_start_again() {
    let dev = Dev::single();
    let api = dev.api(0);
    let value = json!({ "value": "a" });
    let lacking = async || {
        let mut problems = dev.client().cluster().await.unwrap().problems;
        problems.retain(|problem| problem.code == "session_lacks_secret");
        problems.iter().map(ToString::to_string).collect::<String>()
    };
    let reason = |name| dev.json(&["session", "get", name])["reason"].to_string();
    let template = |description| {
        let env = json!([{ "name": "DB", "secret": "db" }]);
        let spec = json!({ "description": description, "command": ["sleep", "600"], "allowExec": false, "env": env });
        json!({ "metadata": { "name": "locked" }, "spec": spec })
    };
    api.put("secrets/db?scope=templates", value.clone()).await.ok(201);
    api.post("templates", template("old")).await.ok(201);
    run(&dev, "session create locked --name outdated --wait");
    api.put("secrets/own", value.clone()).await.ok(201);
    run(&dev, "session create sleep --name private --secret A=own --wait");

    api.put("templates/locked", template("new")).await.ok(200);
    assert_eq!(lacking().await, "");
    api.put("secrets/db?scope=templates", value.clone()).await.ok(200);
    run(&dev, "secret delete own");
    let problems = lacking().await;
    for name in ["outdated", "private"] {
        assert!(
            problems.contains(&format!("session {name} cannot start again")),
            "{problems}"
        );
        assert!(reason(name).contains("cannot start again"), "{}", reason(name));
    }

    run(&dev, "session restart outdated --update --wait");
    api.put("secrets/own", value).await.ok(201);
    assert_eq!(lacking().await, "");
    assert!(!reason("private").contains("secret"), "{}", reason("private"));
}

/// Regression: the first line of a pasted key was stored, and the shell ran the others.
#[tokio::test]
#[ignore = "needs script"]
async fn prompt_keeps_a_pasted_key_from_the_shell() {
    require_programs(&["script"]);
    let dev = Dev::single();
    for (name, pasted, status) in [
        ("key", "begin\rbody\r\rend\r\x04", 0),
        ("word", "typo\x15one lineä\x7f\r\n\x04", 0),
        ("given-up", "begin\r\x03rest\r", 1),
    ] {
        let log = dev.path().join(name);
        let line = format!(
            r#"{} secret set {name}; echo "status $?"; read next; echo "next <$next>""#,
            regent()
        );
        let mut script = Command::new("script")
            .args(["-qefc", &line])
            .arg(&log)
            .env("SHELL", "/bin/sh")
            .env("REGENT_URL", &dev.file.nodes[0].http)
            .env("REGENT_TOKEN", &dev.file.admin_token)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut keyboard = script.stdin.take().unwrap();
        let screen = async || fs::read_to_string(&log).unwrap_or_default();
        for (shown, typed) in [
            ("press Ctrl-D: ".to_owned(), pasted),
            (format!("status {status}"), "typed later\n"),
            ("next <typed later>".to_owned(), ""),
        ] {
            eventually_matches(&shown, screen, |screen| screen.contains(&shown)).await;
            keyboard.write_all(typed.as_bytes()).unwrap();
        }
        drop(keyboard);
        wait_for_exit(&mut script).await;
        assert!(!screen().await.contains("begin"), "the value was shown");
    }
    assert!(!run(&dev, "secret list").contains("given-up"));
    run(
        &dev,
        "session create sleep --name s --secret KEY=key --secret WORD=word --wait",
    );
    assert_eq!(
        run(&dev, "session exec s -- printenv KEY WORD"),
        "begin\nbody\n\nend\n\none line\n"
    );
}
