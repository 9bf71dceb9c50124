//! Users start programs in sessions and copy files, through nodes to which the agent is not connected.

use std::process::Command;

use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, session_state};
use regent_types::session::{CreateSession, SessionState};
use serde_json::{Value, json};

/// Creates a session, waits until it runs, and returns it.
pub(crate) fn create(dev: &Dev, args: &[&str]) -> Value {
    let args = [&["session", "create", "--wait", "-o", "json"], args].concat();
    let output = dev.command_at(0, &args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.contains(" after "), "{errors}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn programs_run_in_sessions_with_their_exit_codes() {
    let scenarios = Scenarios::with_processes(Dev::start());
    scenarios.programs_run(|_| Command::new("true")).await;
    scenarios.children_do_not_keep_exec_open().await;
}

#[tokio::test]
async fn folder_is_copied_into_a_session_and_back() {
    let dev = Dev::single();
    create(&dev, &["sleep", "--name", "box"]);
    let (from, to) = (dev.path().join("from"), dev.path().join("to"));
    std::fs::create_dir(&from).unwrap();
    std::fs::write(from.join("file"), "text").unwrap();
    dev.cli_output(&["session", "cp", from.to_str().unwrap(), "box:folder"]);
    assert_eq!(
        dev.cli_output(&["session", "exec", "box", "--", "cat", "folder/file"]),
        "text"
    );
    dev.cli_output(&["session", "cp", "box:folder", to.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(to.join("file")).unwrap(), "text");
}

#[tokio::test]
#[ignore = "needs find and tar"]
async fn odd_files_are_copied_as_by_cp() {
    Scenarios::with_processes(Dev::start()).files_are_copied().await;
}

#[tokio::test]
#[ignore = "needs script and BusyBox"]
async fn shell_in_a_session_works_in_a_terminal() {
    Scenarios::with_processes(Dev::single())
        .shell_works_in_a_terminal()
        .await;
}

/// The example of the client's documentation, and a program that fails.
#[tokio::test]
async fn client_starts_a_session_and_runs_programs() {
    let dev = Dev::single();
    let client = dev.client();
    let request = CreateSession::new("sleep".parse().unwrap()).env("GREETING", "hello");
    let session = client.start_session(&request).await.unwrap();
    let script = "echo $GREETING; echo no >&2; exit 3";
    let output = client.run(&session.name, ["sh", "-c", script]).await.unwrap();
    assert_eq!(
        (output.exit_code, &*output.stdout, &*output.stderr),
        (3, &b"hello\n"[..], &b"no\n"[..])
    );

    let request = CreateSession::new("shell-loop".parse().unwrap()).args(["echo bye; exit 7"]);
    let name = client.create_session(&request).await.unwrap().name;
    let failed = session_state(&client, &name, SessionState::Failed).await;
    assert_eq!(failed.exit.and_then(|exit| exit.code), Some(7));
    assert_eq!(failed.last_output.as_deref().map(str::trim), Some("bye"));
    let error = client.wait_until_started(&name, failed.id).await.unwrap_err();
    assert!(matches!(error, regent_client::Error::SessionEnded(_)), "{error}");

    // A later session of that name does not end the wait with a success.
    let mut later = request.args(["sleep 1000"]);
    later.name = Some(name.clone());
    client.start_session(&later).await.unwrap();
    let error = client.wait_until_started(&name, failed.id).await.unwrap_err();
    assert!(
        matches!(error, regent_client::Error::SessionReplaced(_)),
        "{error}"
    );
}

/// A repeated request finds the session. Secrets in `env` are visible to the owner and to operators only.
#[tokio::test]
async fn sessions_have_names_and_parameters() {
    let dev = Dev::single();
    let script = "echo \"got $SECRET\"; exec sleep 1000";
    let args = [
        "shell-loop",
        "--name",
        "web",
        "--env",
        "SECRET=hunter2",
        "--",
        script,
    ];
    let first = create(&dev, &args);
    assert_eq!(create(&dev, &args)["createdAt"], first["createdAt"]);
    let api = dev.api(0);
    let session = api.get("sessions/web").await.ok(200);
    assert_eq!(session["program"]["env"]["SECRET"], "hunter2");
    assert_eq!(session["program"]["args"], json!([script]));
    assert_eq!(
        dev.cli_output(&["session", "exec", "web", "--", "printenv", "SECRET"]),
        "hunter2\n"
    );

    let exec = ["session", "exec", "-e", "OTHER=hunter2", "web", "--", "true"];
    dev.cli_output(&exec);
    let mut template = api.get("templates/shell-loop").await.ok(200)["manifest"].clone();
    template["spec"]["allowEnv"] = json!(false);
    api.put("templates/shell-loop", template).await.ok(200);
    let (code, _, errors) = dev.cli(&exec);
    assert!(code == 125 && errors.contains("allowEnv"), "{errors}");

    let request = |more: Value| {
        let mut request = json!({ "template": "sleep" });
        request
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        request
    };
    let taken = api.post("sessions", request(json!({ "name": "web" }))).await;
    taken.problem(409, "session_exists");
    // Regression: an operator's `create --name` returned the session of another user.
    let user = json!({ "username": "mal", "password": "a good password" });
    api.post("users", user).await.ok(201);
    create(&dev, &["sleep", "--name", "nightly", "--user", "mal"]);
    create(&dev, &["sleep", "--name", "nightly", "--user", "mal"]);
    let foreign = dev.cli_error(&["session", "create", "sleep", "--name", "nightly"]);
    assert!(foreign.contains("session_exists"), "{foreign}");
    assert!(foreign.contains("such as admin-nightly"), "{foreign}");
    let shared = dev.cli_output(&["session", "share", "web", "--user", "mal"]);
    assert!(shared.contains("user:mal"), "{shared}");
    let image = api.post("sessions", request(json!({ "image": "other:1" }))).await;
    assert!(
        image.problem(400, "invalid_request")["detail"]
            .as_str()
            .unwrap()
            .contains("allowImage")
    );
    let path = api
        .post("sessions", request(json!({ "image": "../info#" })))
        .await;
    let problem = path.problem(400, "invalid_request");
    assert!(
        problem["detail"]
            .as_str()
            .unwrap()
            .contains("must be an image reference")
    );
    for name in ["a--80", "A", &"a".repeat(57)] {
        api.post("sessions", request(json!({ "name": name })))
            .await
            .problem(400, "invalid_request");
    }
    api.user("bob", "user")
        .await
        .get("sessions/web")
        .await
        .problem(403, "forbidden");

    dev.cli_output(&["session", "delete", "web"]);
    session_state(&dev.client(), &"web".parse().unwrap(), SessionState::Terminated).await;
    let second = create(&dev, &["sleep", "--name", "web"]);
    assert_eq!(
        (&second["template"], &second["generation"]),
        (&json!("sleep"), &json!(1))
    );
    let events = api
        .request(reqwest::Method::GET, "events?after=0.0")
        .send()
        .await
        .unwrap();
    let events = read_until(events, "started \\\"printenv\\\"").await;
    assert!(events.contains("session.accessed"), "{events}");
    assert!(
        !events.contains("hunter2"),
        "an event contains a secret: {events}"
    );
}

/// Reads an event stream until it contains a text.
async fn read_until(mut response: reqwest::Response, text: &str) -> String {
    let mut received = String::new();
    while !received.contains(text) {
        let chunk = tokio::time::timeout(regent_harness::WAIT_TIMEOUT, response.chunk()).await;
        received.push_str(&String::from_utf8_lossy(&chunk.unwrap().unwrap().unwrap()));
    }
    received
}
