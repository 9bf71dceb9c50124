//! Users start programs in sessions and copy files, through nodes to which the agent is not connected.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Command, Output, Stdio};

use regent_harness::content::pass_through;
use regent_harness::{Dev, eventually, lacks, regent, session_state};
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::lease_hold::on_path;

fn run(dev: &Dev, node: usize, args: &[&str]) -> Output {
    dev.command_at(node, args).output().unwrap()
}

/// Runs a program in a session and returns its exit code and its outputs.
fn exec(dev: &Dev, node: usize, session: &str, command: &[&str]) -> (i32, String, String) {
    let output = run(
        dev,
        node,
        &[&["session", "exec", session, "--"], command].concat(),
    );
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

/// Creates a session, waits until it runs, and returns it.
pub(crate) fn create(dev: &Dev, args: &[&str]) -> Value {
    let output = run(
        dev,
        0,
        &[&["session", "create", "--wait", "-o", "json"], args].concat(),
    );
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.contains(" after "), "{errors}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
async fn programs_run_in_sessions_with_their_exit_codes() {
    let dev = Dev::start();
    create(&dev, &["sleep", "--name", "box"]);
    for node in 0..3 {
        let script = "echo \"$REGENT_SESSION\"; echo oops >&2; exit 3";
        let (code, stdout, stderr) = exec(&dev, node, "box", &["sh", "-c", script]);
        assert_eq!((code, &*stdout, &*stderr), (3, "box\n", "oops\n"));
    }
    assert_eq!(exec(&dev, 1, "box", &["no-such-program"]).0, 127);
    assert_eq!(exec(&dev, 1, "box", &["/"]).0, 126);
    assert_eq!(exec(&dev, 1, "box", &["sh", "-c", "kill -9 $$"]).0, 137);
    let (code, _, error) = exec(&dev, 1, "none", &["true"]);
    assert!(
        code == 125 && error.contains("session_not_found"),
        "{code} {error}"
    );

    interrupted_and_lost_programs_end(&dev).await;
    let cat = dev.command_at(2, &["session", "exec", "-i", "box", "--", "cat"]);
    pass_through(cat, 1 << 30);
    unread_input_does_not_cut_the_output(&dev);
    files_are_copied(&dev);

    let other = dev.api(1).user("bob", "user").await;
    let refused = dev
        .command_at(1, &["session", "exec", "box", "--", "true"])
        .env("REGENT_TOKEN", other.token())
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(125));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("forbidden"));
    dev.cli_output(&["session", "hibernate", "box"]);
    session_state(&dev.client(), &"box".parse().unwrap(), SessionState::Hibernated).await;
    let (code, _, error) = exec(&dev, 1, "box", &["true"]);
    assert!(code == 125 && error.contains("hibernated"), "{code} {error}");
}

/// A signal reaches the program, and a lost connection ends it.
async fn interrupted_and_lost_programs_end(dev: &Dev) {
    let script = "trap 'echo interrupted; exit 5' INT; echo ready; while :; do sleep 0.05; done";
    let mut client = dev
        .command_at(1, &["session", "exec", "box", "--", "sh", "-c", script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = client.stdout.take().unwrap();
    let mut ready = [0; 6];
    output.read_exact(&mut ready).unwrap();
    regent_harness::send(client.id(), rustix::process::Signal::INT);
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert_eq!(
        (&*rest, client.wait().unwrap().code()),
        ("interrupted\n", Some(5))
    );

    // With `-i`, the input fills all buffers, so that neither node nor agent read from their connections.
    for (number, flags, is_running) in [(7, &[][..], false), (8, &["-i"], false), (9, &["--detach"], true)] {
        let marker = format!("{number}000{}", dev.pid());
        let args = [&["session", "exec"], flags, &["box", "--", "sleep", &marker]].concat();
        let mut client = dev.command_at(1, &args).stdin(endless_input()).spawn().unwrap();
        let runs = || {
            !exec(dev, 0, "box", &["pgrep", "-f", &format!("^sleep {marker}")])
                .1
                .is_empty()
        };
        eventually("the program to start", || async { runs().then_some(()) }).await;
        client.kill().unwrap();
        client.wait().unwrap();
        if !is_running {
            eventually("the program to end", || async { (!runs()).then_some(()) }).await;
        }
        assert_eq!(runs(), is_running);
    }
}

fn endless_input() -> File {
    File::open("/dev/zero").unwrap()
}

fn unread_input_does_not_cut_the_output(dev: &Dev) {
    for node in 0..3 {
        let mut head = dev.command_at(
            node,
            &["session", "exec", "-i", "box", "--", "head", "-c", "10000000"],
        );
        let output = head.stdin(endless_input()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.stdout.len(), output.status.code()),
            (10_000_000, Some(0)),
            "{errors}"
        );
    }
}

fn files_are_copied(dev: &Dev) {
    let (from, to) = (dev.path().join("site"), dev.path().join("copies"));
    std::fs::create_dir_all(from.join("img")).unwrap();
    std::fs::create_dir(&to).unwrap();
    std::fs::write(from.join("index"), "page").unwrap();
    std::fs::write(from.join("img/logo"), [0, 1, 2]).unwrap();
    let copy = |source: &str, destination: &str| {
        let output = run(dev, 1, &["session", "cp", source, destination]);
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (from, to) = (from.to_str().unwrap(), to.to_str().unwrap());
    let prepare = "ln -s site/img link && mkdir locked && touch locked/file && chmod 0 locked/file && ! cat locked/file";
    // Sessions that run as root can read every file.
    if exec(dev, 1, "box", &["sh", "-c", prepare]).0 == 0 {
        assert!(!copy("box:locked", to).0, "an incomplete copy succeeded");
    }
    for (source, destination) in [
        (from, "box:"),
        (from, "box:new"),
        ("box:site", to),
        ("box:new/img/logo", &format!("{to}/logo")),
        (&format!("{from}/index"), "box:link"),
        ("box:site/img/.", &format!("{to}/img")),
    ] {
        let (copied, error) = copy(source, destination);
        assert!(copied, "{source} to {destination}: {error}");
    }
    let read = |path: &str| std::fs::read(format!("{to}/{path}")).unwrap();
    assert_eq!(
        (read("site/index"), read("site/img/logo")),
        (b"page".to_vec(), vec![0, 1, 2])
    );
    assert_eq!(
        (read("logo"), read("img/index")),
        (vec![0, 1, 2], b"page".to_vec())
    );
    for (source, destination, reason) in [
        ("box:/no/such/file", to, "file_not_found"),
        (from, "none:", "session_not_found"),
        (from, to, "one of both"),
    ] {
        let (copied, error) = copy(source, destination);
        assert!(
            !copied && error.contains(reason),
            "{source} to {destination}: {error}"
        );
    }
}

/// A real terminal: its size, Ctrl-C, Ctrl-D, and a program that uses the whole screen.
#[tokio::test]
async fn shell_in_a_session_works_in_a_terminal() {
    if lacks("script", on_path("script")) {
        return;
    }
    let dev = Dev::start();
    create(&dev, &["sleep", "--name", "box"]);
    let (resize, screen) = (dev.path().join("resize"), dev.path().join("screen"));
    let inner = format!(
        "stty rows 40 cols 100; (until [ -e {} ]; do sleep 0.05; done; stty -F /dev/tty rows 50 cols 120) & \
         {} session exec -it box -- sh -c 'echo ready; exec sh'; echo \"code $?\"",
        resize.display(),
        regent()
    );
    let mut script = Command::new("script")
        .args(["-qefc", &inner, screen.to_str().unwrap()])
        .env("SHELL", "/bin/sh")
        .env("REGENT_URL", &dev.file.nodes[1].http)
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut keyboard = script.stdin.take().unwrap();
    let mut press = |keys: &str| keyboard.write_all(keys.as_bytes()).unwrap();
    let shown = async |text: &str| {
        eventually(text, || async {
            let screen = std::fs::read(&screen).unwrap_or_default();
            String::from_utf8_lossy(&screen).contains(text).then_some(())
        })
        .await;
    };
    shown("ready").await;
    press("stty size\n");
    shown("40 100").await;
    std::fs::write(resize, "").unwrap();
    press("until [ \"$(stty size)\" = \"50 120\" ]; do sleep 0.05; done; echo resi\"\"zed\n");
    shown("resized").await;
    // The output must come from the program itself: a Ctrl-C is lost while the shell is still starting it.
    press("echo wa\"\"its > text; tail -f text\n");
    shown("waits").await;
    press("\x03");
    press("echo code-$?\n");
    shown("code-130").await;
    if !lacks("busybox", on_path("busybox")) {
        press("busybox vi note; echo saved-$?\n");
        shown("- note 1/1").await;
        press("ifirst line\x1b");
        shown("- note [Modified]").await;
        press(":wq\n");
        shown("saved-0").await;
        assert_eq!(exec(&dev, 0, "box", &["cat", "note"]).1, "first line\n");
    }
    press("\x04");
    shown("code 0").await;
    drop(keyboard);
    script.wait().unwrap();
}

/// A repeated request finds the session. Secrets in `env` are visible to the owner and to operators only.
#[tokio::test]
async fn sessions_have_names_and_parameters() {
    let dev = Dev::start();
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
    let api = dev.api(1);
    let session = api.get("sessions/web").await.ok(200);
    assert_eq!(session["program"]["env"]["SECRET"], "hunter2");
    assert_eq!(session["program"]["args"], json!([script]));
    assert_eq!(exec(&dev, 1, "web", &["printenv", "SECRET"]).1, "hunter2\n");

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
    let image = api.post("sessions", request(json!({ "image": "other:1" }))).await;
    assert!(
        image.problem(400, "invalid_request")["detail"]
            .as_str()
            .unwrap()
            .contains("allowImage")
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

    dev.cli_output(&["session", "stop", "web"]);
    session_state(&dev.client(), &"web".parse().unwrap(), SessionState::Terminated).await;
    let second = create(&dev, &["sleep", "--name", "web"]);
    assert_eq!(
        (&second["template"], &second["generation"]),
        (&json!("sleep"), &json!(2))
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
