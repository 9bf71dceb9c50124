//! Runs every client command, with table and JSON output, and checks exit codes: 0 on success, 1 for a failed request, 2
//! for wrong usage.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use regent_harness::{Dev, NO_LOGINS, eventually, regent, regent_command};
use serde_json::{Value, json};

use crate::session_programs;

/// Runs `regent` with these `REGENT_*` variables only. Returns its exit code, stdout and stderr.
fn run(args: &[&str], variables: &[(&str, &str)]) -> (i32, String, String) {
    let output = regent_command()
        .args(args)
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[tokio::test]
async fn client_commands_manage_all_resources() {
    // Settings for real nodes and agents in the shell. Each of them once broke `regent dev`.
    let settings = [
        ("REGENT_MAX_SESSIONS", "0"),
        ("REGENT_JOIN", "http://10.0.0.1:8000"),
        ("REGENT_CONFIG", "/nowhere/node.toml"),
        ("REGENT_DOCKER_HOST", "unix:///nowhere"),
    ];
    let dev = Dev::start_with_env(&[], &settings);
    sessions_and_commands(&dev).await;
    event_streams(&dev).await;
    agents_leases_templates_and_cluster(&dev).await;
    users_tokens_and_logins(&dev);
    identity_providers(&dev);
}

/// Prevents StreamSpace's fault 9: stopping a session never completed, and hibernating had no effect.
async fn sessions_and_commands(dev: &Dev) {
    let made = session_programs::create(dev, &["demo", "--tag", "t", "--cpu", "200m", "--memory", "64Mi"]);
    assert_eq!(
        (&made["state"], &made["tags"], &made["resources"]["cpu"]),
        (&json!("running"), &json!(["t"]), &json!("200m"))
    );
    let name = made["name"].as_str().unwrap();
    dev.assert_table(
        &["session", "list"],
        &["NAME", "STATE", "AGENT"],
        &[name, "running", "dev"],
    );
    dev.assert_table(
        &["sessions", "list", "--tag", "t", "--state", "running"],
        &["NAME"],
        &[name],
    );
    assert_eq!(
        dev.json(&["session", "list", "--user", "admin", "--agent", "dev"])[0]["name"],
        name
    );
    assert_eq!(dev.json(&["session", "list", "--state", "failed"]), json!([]));
    assert_eq!(dev.json(&["session", "get", name])["name"], name);
    assert_eq!(
        dev.json(&["session", "set", name, "--tag", "u"])["tags"],
        json!(["u"])
    );
    // `stop` once deleted the session with its files.
    assert_eq!(dev.cli(&["session", "stop", name]).0, 2);
    for (action, state) in [
        ("hibernate", "hibernated"),
        ("wake", "running"),
        ("delete", "terminated"),
    ] {
        let response = dev.json(&["session", action, name]);
        assert_eq!(response["name"], name);
        assert!(response["commandId"].is_string(), "{response}");
        eventually(state, || async {
            (dev.json(&["session", "get", name])["state"] == state).then_some(())
        })
        .await;
    }
    dev.assert_table(
        &["command", "list", "--session", name],
        &["ID", "ACTION", "STATUS"],
        &["stop_session", "completed"],
    );
    let commands = dev.json(&["commands", "list", "--agent", "dev", "--status", "completed"]);
    let id = commands[0]["commandId"].as_str().unwrap();
    assert_eq!(dev.json(&["command", "get", id])["commandId"], id);
    assert!(dev.cli_error(&["command", "cancel", id]).contains("wrong_state"));
    assert!(
        dev.cli_error(&["session", "get", "none"])
            .contains("session_not_found")
    );
    assert!(
        dev.cli_error(&["session", "create", "none"])
            .contains("template_not_found")
    );
    let full = dev.cli_error(&["session", "create", "demo", "--region", "nowhere"]);
    assert!(full.contains("no_agents_available"), "{full}");

    dev.api(0).agent(json!({ "agentId": "away" })).await;
    let command = dev
        .api(0)
        .post("agents/away/commands", json!({ "action": "a" }))
        .await
        .ok(202);
    let id = command["commandId"].as_str().unwrap();
    assert_eq!(dev.json(&["command", "cancel", id])["status"], "cancelled");
    let again = dev.json(&["command", "retry", id]);
    assert_eq!((&again["status"], &again["run"]), (&json!("pending"), &json!(2)));
    dev.cli_output(&["agent", "delete", "away", "--force"]);
}

async fn event_streams(dev: &Dev) {
    let watch = |args: &[&str]| {
        let urls: Vec<&str> = dev.file.nodes.iter().map(|n| n.http.as_str()).collect();
        let mut child = regent_command()
            .args(args)
            .env("REGENT_URL", urls.join(","))
            .env("REGENT_TOKEN", &dev.file.admin_token)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        (BufReader::new(child.stdout.take().unwrap()).lines(), child)
    };
    let index = dev.client().index().await.unwrap().unwrap();
    let made = session_programs::create(dev, &["sleep"]);
    let name = made["name"].as_str().unwrap();
    let after = format!("{index}.{}", u32::MAX);
    let (mut lines, mut child) = watch(&["events", "--after", &after, "--kind", "session", "-o", "json"]);
    let first: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(
        (&first["kind"], &first["subject"]),
        (&json!("session.created"), &json!(name))
    );
    // The command ends when its output is closed, even without further events.
    drop(lines);
    assert!(child.wait().unwrap().success());
    let (mut lines, mut child) = watch(&["session", "watch", name]);
    // Events before the connection are not shown, so cause events until one is printed.
    let busy = std::sync::atomic::AtomicBool::new(true);
    let line = std::thread::scope(|scope| {
        scope.spawn(|| {
            while busy.load(std::sync::atomic::Ordering::Relaxed) {
                dev.cli(&[
                    "session",
                    "set",
                    name,
                    "--tag",
                    &format!("{:?}", std::time::Instant::now())[..20],
                ]);
            }
        });
        let line = lines.next().unwrap().unwrap();
        busy.store(false, std::sync::atomic::Ordering::Relaxed);
        line
    });
    assert!(line.contains(name) && line.contains("session."), "{line}");
    child.kill().unwrap();
    child.wait().unwrap();
}

async fn agents_leases_templates_and_cluster(dev: &Dev) {
    dev.assert_table(
        &["agent", "list"],
        &["ID", "STATUS", "SCHEDULING"],
        &["dev", "online", "eligible"],
    );
    assert_eq!(dev.json(&["agents", "list"])[0]["agentId"], "dev");
    assert_eq!(dev.json(&["agent", "get", "dev"])["status"], "online");
    assert_eq!(dev.json(&["agent", "cordon", "dev"])["scheduling"], "cordoned");
    assert_eq!(
        dev.json(&["agent", "drain", "dev", "--deadline", "5m"])["scheduling"],
        "draining"
    );
    assert_eq!(dev.json(&["agent", "uncordon", "dev"])["scheduling"], "eligible");
    dev.api(0).agent(json!({ "agentId": "away" })).await;
    let secret = dev.cli_output(&["agent", "token", "away"]);
    assert_eq!(
        secret.lines().count(),
        1,
        "scripts need the secret without other text"
    );
    assert_eq!(
        dev.api(1)
            .with_token(secret.trim())
            .get("agents/away")
            .await
            .status,
        200
    );
    dev.cli_output(&["agent", "delete", "away", "--force"]);
    assert!(
        dev.cli_error(&["agent", "get", "away"])
            .contains("agent_not_found")
    );

    let grant = dev.json(&["lease", "acquire", "jobs/one", "--holder", "me", "--ttl", "1m"]);
    let token = grant["token"].to_string();
    assert_eq!(grant["ttlMs"], 60_000);
    dev.assert_table(
        &["lease", "list"],
        &["NAME", "HOLDER", "TOKEN"],
        &["jobs/one", "me", &token],
    );
    assert_eq!(dev.json(&["leases", "get", "jobs/one"])["holder"], "me");
    assert!(
        dev.cli_error(&["lease", "acquire", "jobs/one", "--holder", "you"])
            .contains("lease_held")
    );
    assert_eq!(
        dev.json(&["lease", "renew", "jobs/one", "--token", &token])["ttlMs"],
        60_000
    );
    dev.cli_output(&["lease", "verify", "jobs/one", "--token", &token]);
    dev.cli_output(&["lease", "release", "jobs/one", "--token", &token]);
    assert!(
        dev.cli_error(&["lease", "verify", "jobs/one", "--token", &token])
            .contains("lease_lost")
    );
    dev.cli_output(&["lease", "acquire", "jobs/one", "--holder", "me", "--ttl", "1h"]);
    let (code, _, note) = dev.cli(&["lease", "force-release", "jobs/one"]);
    assert!(code == 0 && note.contains("--now"), "{note}");
    assert_eq!(dev.json(&["lease", "get", "jobs/one"])["revoked"], true);
    dev.cli_output(&["lease", "force-release", "jobs/one", "--now"]);
    assert!(
        dev.cli_error(&["lease", "get", "jobs/one"])
            .contains("lease_not_found")
    );

    let file = dev.path().join("template.json");
    let manifest =
        json!({ "metadata": { "name": "mine" }, "spec": { "command": ["sleep"], "args": ["100"] } });
    std::fs::write(&file, manifest.to_string()).unwrap();
    let file = file.display().to_string();
    for _ in 0..2 {
        dev.assert_table(
            &["template", "apply", "--file", &file],
            &["NAME", "COMMAND"],
            &["mine", "sleep 100"],
        );
    }
    dev.assert_table(&["template", "list"], &["NAME"], &["demo", "true"]);
    assert_eq!(
        dev.json(&["templates", "get", "mine"])["manifest"]["spec"]["args"],
        json!(["100"])
    );
    std::fs::write(&file, dev.cli_output(&["template", "get", "mine"])).unwrap();
    for _ in 0..2 {
        dev.cli_output(&["template", "apply", "--file", &file]);
    }
    let changed = json!({ "metadata": { "name": "mine" }, "spec": { "command": ["true"] } });
    dev.api(0).put("templates/mine", changed).await.ok(200);
    let conflict = dev.cli_error(&["template", "apply", "--file", &file]);
    assert!(conflict.contains("remove metadata.revision"), "{conflict}");
    dev.cli_output(&["template", "delete", "mine"]);
    assert!(
        dev.cli_error(&["template", "get", "mine"])
            .contains("template_not_found")
    );

    let status = dev.json(&["cluster", "status"]);
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    // Members report their roles periodically.
    eventually("a leader and followers in the table", || async {
        let table = dev.cli_output(&["cluster", "status"]);
        (table.contains("leader") && table.contains("follower")).then_some(())
    })
    .await;
    assert!(dev.cli_output(&["version"]).starts_with("regent "));
    assert!(dev.json(&["version"])["version"].is_string());
}

fn users_tokens_and_logins(dev: &Dev) {
    let secret = |name: &str, text: &str| dev.write_secret(name, text).display().to_string();
    let (old, new) = (
        secret("old", "the old password"),
        secret("new", "the new password"),
    );
    let anna = dev.json(&[
        "user",
        "create",
        "anna",
        "--password-file",
        &old,
        "--sessions",
        "2",
        "--memory",
        "1Gi",
    ]);
    assert_eq!(
        (&anna["role"], &anna["quota"]),
        (&json!("user"), &json!({ "sessions": 2, "memory": "1Gi" }))
    );
    assert!(
        dev.cli_error(&["user", "create", "anna", "--password-file", &old])
            .contains("already_exists")
    );
    dev.assert_table(&["user", "list"], &["NAME", "ROLE"], &["anna", "user"]);
    dev.cli_output(&["user", "quota", "anna", "--disk", "5Gi", "--memory", "none"]);
    let users = dev.json(&["user", "list"]);
    let anna = users
        .as_array()
        .unwrap()
        .iter()
        .find(|user| user["username"] == "anna")
        .unwrap();
    assert_eq!(
        anna["quota"],
        json!({ "sessions": 2, "disk": "5Gi" }),
        "only the named limits change"
    );
    let line = dev.cli_output(&["login", "anna", "--password-file", &old, "--print"]);
    let token = line
        .trim()
        .strip_prefix("export REGENT_TOKEN=")
        .expect("a shell command")
        .to_owned();
    let url = dev.file.nodes[1].http.clone();
    let as_anna = |args: &[&str]| run(args, &[("REGENT_URL", &url), ("REGENT_TOKEN", &token)]);
    assert_eq!(as_anna(&["session", "list"]).0, 0);
    let (code, out, err) = as_anna(&["lease", "prefix", "list"]);
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("forbidden"), "{err}");
    dev.cli_output(&["user", "passwd", "anna", "--password-file", &new]);
    assert!(
        as_anna(&["session", "list"]).2.contains("unauthenticated"),
        "a new password ends all logins"
    );
    assert!(
        dev.cli_error(&["login", "anna", "--password-file", &old])
            .contains("unauthenticated")
    );
    assert!(dev.json(&["login", "anna", "--password-file", &new, "--print"])["token"].is_string());

    let secret = dev.cli_output(&[
        "token",
        "create",
        "--user",
        "anna",
        "--expires-in",
        "1h",
        "--description",
        "by test",
    ]);
    assert_eq!(secret.lines().count(), 1);
    let tokens = dev.json(&["token", "list"]);
    let made = tokens
        .as_array()
        .unwrap()
        .iter()
        .find(|token| token["description"] == "by test")
        .unwrap();
    dev.assert_table(
        &["tokens", "list"],
        &["ID", "FOR"],
        &[made["id"].as_str().unwrap(), "user:anna"],
    );
    dev.cli_output(&["token", "revoke", made["id"].as_str().unwrap()]);
    assert!(
        dev.cli_error(&["token", "revoke", made["id"].as_str().unwrap()])
            .contains("token_not_found")
    );
    assert_eq!(
        dev.json(&["user", "role", "anna", "operator"])["role"],
        "operator"
    );
    assert_eq!(
        dev.json(&["user", "groups", "anna", "staff"])["groups"][0],
        "staff"
    );
    dev.cli_output(&["user", "delete", "anna"]);
    assert!(
        dev.cli_error(&["user", "delete", "anna"])
            .contains("user_not_found")
    );
}

fn identity_providers(dev: &Dev) {
    let provider = "name: company\nissuer: https://login.example.org\nclientId: regent\nclientSecret: hidden\n\
                    userClaim: email\nrules: [{claims: {groups: staff}, role: user}]\n";
    let file = dev.write_secret("provider.yaml", provider).display().to_string();
    dev.assert_table(&["provider", "apply", "-f", &file], &["NAME"], &["company"]);
    dev.assert_table(&["provider", "list"], &["ISSUER"], &["login.example.org"]);
    let printed = dev.cli_output(&["provider", "get", "company"]);
    assert!(
        printed.contains("staff") && !printed.contains("hidden"),
        "{printed}"
    );
    dev.cli_output(&["provider", "delete", "company"]);
    assert!(
        dev.cli_error(&["provider", "get", "company"])
            .contains("provider_not_found")
    );
}

#[test]
fn exit_code_is_2_for_wrong_usage_and_1_for_failed_requests() {
    for args in [
        &["nonsense"][..],
        &[],
        &["session"],
        &["session", "create"],
        &["session", "create", "Not A Name"],
        &["session", "list", "--state", "asleep"],
        &["session", "list", "--output", "xml"],
        &["lease", "renew", "x"],
        &["lease", "acquire", "x", "--holder", "h", "--ttl", "soon"],
        &["command", "list", "--status", "lost"],
        &["template", "apply", "--file", "/nowhere"],
        &["login", "anna", "--provider", "company"],
        &["login", "--jwt-file", "-", "--password-file", "-"],
        &["server"],
        &["agent", "run", "--runtime", "abacus"],
        &["dev", "--nodes", "0"],
        &["dev", "--port", "1"],
    ] {
        let (code, out, err) = run(args, &[]);
        assert_eq!((code, out.as_str()), (2, ""), "{args:?}: {err}");
        assert!(!err.is_empty(), "{args:?}");
    }
    for args in [
        &["--help"][..],
        &["session", "--help"],
        &["--version"],
        &["help", "server"],
    ] {
        assert_eq!(run(args, &[]).0, 0, "{args:?}");
    }
    let (code, out, err) = run(
        &["session", "list", "--url", "http://127.0.0.1:9"],
        &[("REGENT_TOKEN", "t")],
    );
    assert_eq!((code, out.as_str()), (1, ""), "{err}");
    assert!(err.contains("http://127.0.0.1:9"), "{err}");
}

/// Options without effect are accepted for scripts, but not shown.
#[test]
fn help_shows_only_options_with_an_effect() {
    let help = |args: &[&str]| {
        let (code, out, err) = run(&[args, &["--help"]].concat(), &[]);
        assert_eq!(code, 0, "{err}");
        out
    };
    for (command, shown, hidden) in [
        (&["session", "create"][..], "--url", "--config"),
        (&["session", "create"], "--output", "--log-format"),
        (&["agent", "run"], "--ca-file", "--url"),
        (&["agent", "run"], "--ca-file", "--context"),
        (&["logout"], "--context", "--output"),
        (&["server"], "--config", "--ca-file"),
        (&["cluster", "restore"], "--output", "--url"),
        (&["lease", "hold"], "--url", "--output"),
        (&["dev"], "--nodes", "Global options"),
    ] {
        let text = help(command);
        assert!(text.contains(shown), "{command:?} lacks {shown}: {text}");
        assert!(!text.contains(hidden), "{command:?} shows {hidden}: {text}");
    }
    let (code, _, err) = run(&["version", "--url", "http://127.0.0.1:9"], &[]);
    assert_eq!(code, 0, "{err}");
}

/// A command succeeded although its output, a new token, could not be written to a full disk.
#[test]
fn failed_write_to_stdout_is_an_error() {
    let version = |out: Stdio| {
        let mut command = regent_command();
        command.arg("version").stdout(out).output().unwrap()
    };
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = version(full.into());
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{err}");
    assert!(err.contains("cannot write the output"), "{err}");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = version(writer.into());
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

/// Compose files pass unset variables on as empty ones.
#[test]
fn empty_variables_count_as_absent() {
    let names = "URL OUTPUT CA_FILE CERT_FILE KEY_FILE CONFIG LOG LOG_FORMAT OTLP_ENDPOINT CPU MAX_SESSIONS NODE_ID DATA \
        HEARTBEAT PLAINTEXT LABELS RUNTIME TOKEN PASSWORD";
    let names: Vec<String> = names.split(' ').map(|name| format!("REGENT_{name}")).collect();
    let empty: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
    // Logs begin with the time.
    let run = |args, variables| {
        let (code, out, err) = run(args, variables);
        (code, out, err.replace(|c: char| c.is_ascii_digit(), ""))
    };
    for args in [
        &["version"][..],
        &["server"],
        &["agent", "run"],
        &["dev", "--runtime", "kubernetes"],
        &["whoami", "--context", "none"],
    ] {
        assert_eq!(run(args, &empty), run(args, &[]), "{args:?}");
    }
}

/// `debug` and `man` left files that were cut off, and the others left temporary files.
#[test]
fn failed_write_names_the_file_and_leaves_none() {
    for command in [
        "debug --url http://127.0.0.1:9 --out out/file",
        "man --out out",
        "ca --out out",
    ] {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().join("out");
        std::fs::create_dir(&out).unwrap();
        // Writes fail as on a full disk.
        let output = std::process::Command::new("sh")
            .args([
                "-c",
                &format!("trap '' XFSZ; ulimit -f 0; exec \"$0\" {command}"),
                regent(),
            ])
            .env("XDG_CONFIG_HOME", NO_LOGINS)
            .current_dir(folder.path())
            .output()
            .unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && err.contains(" out"),
            "{command}: {err}"
        );
        assert_eq!(std::fs::read_dir(out).unwrap().count(), 0, "{command}");
    }
}

/// These commands waited forever without a message.
#[test]
fn waiting_commands_report_unreachable_nodes() {
    for command in [&["events"][..], &["lease", "hold", "x", "--", "true"]] {
        let mut child = regent_command()
            .args(command)
            .env("REGENT_URL", "http://127.0.0.1:9")
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let line = BufReader::new(child.stderr.take().unwrap()).lines().next();
        child.kill().unwrap();
        child.wait().unwrap();
        let line = line.unwrap().unwrap();
        assert!(line.contains("no node answers; retrying"), "{command:?}: {line}");
    }
}

#[test]
fn invalid_configuration_is_wrong_usage() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("regent.toml");
    std::fs::write(&file, "node-id = 1\nhartbeat = \"5s\"\n").unwrap();
    let file = file.display().to_string();
    for command in [&["server"][..], &["agent", "run"]] {
        let (code, _, err) = run(&[command, &["--config", &file]].concat(), &[]);
        assert_eq!(code, 2, "{err}");
        assert!(err.contains("hartbeat") || err.contains("node-id"), "{err}");
        let (code, _, err) = run(&[command, &["--config", "/nowhere.toml"]].concat(), &[]);
        assert_eq!(code, 2, "{err}");
    }
    let (code, _, err) = run(&["server", "--heartbeat", "5 parsecs"], &[]);
    assert_eq!(code, 2, "{err}");
}

/// A shell that is set up for `regent dev` has an administrator's token in `REGENT_TOKEN`.
#[test]
fn agent_flag_token_file_overrides_regent_token() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing.token").display().to_string();
    let data = folder.path().join("data").display().to_string();
    let output = regent_command()
        .args([
            "agent",
            "run",
            "--agent-id",
            "a",
            "--servers",
            "http://127.0.0.1:1",
        ])
        .args(["--token-file", &missing, "--data", &data])
        .env("REGENT_TOKEN", "token-of-another-user")
        .output()
        .unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{err}");
    assert!(
        err.contains("missing.token") && err.contains("cannot be read"),
        "{err}"
    );
}
