//! `regent agent serve`: executable files as actions. `set_up/enrolment.rs` has the long form of join tokens.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use regent_client::{CustomAgent, custom_agent::Describe};
use regent_harness::{Dev, eventually_matches, is_alive, regent_command, send, until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::process::Frozen;

/// Starts steps that leave the process group, the session or their parent, and that ignore SIGTERM. Each adds its pid to `pids`,
/// and then its fencing token and replica to `writes`, until the folder is deleted.
const STEPS: &str = r#"
step='trap "" TERM HUP; echo $$ >> pids; while echo $REGENT_LEASE_TOKEN $REPLICA >> "$PWD/writes"; do sleep 0.05; done'
sh -c "$step" &
setsid sh -c "$step" &
(setsid sh -c 'sh -c "$0" &' "$step" &)
until [ "$(cat pids | wc -l)" -ge 3 ]; do sleep 0.05; done 2> /dev/null
"#;
/// Waits for the file `go`.
const WAIT: &str = r#"while [ -d "$PWD" ] && [ ! -e go ]; do sleep 0.05; done"#;

/// Writes a script of `sh` into the folder `actions`.
pub(crate) fn write_action(folder: &Path, name: &str, script: &str) {
    write_executable(folder, name, &format!("#!/bin/sh\n{script}\n"));
}

fn write_executable(folder: &Path, name: &str, content: &str) {
    let actions = folder.join("actions");
    fs::create_dir_all(&actions).unwrap();
    fs::write(actions.join(name), content).unwrap();
    fs::set_permissions(actions.join(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// A cluster with the agent `web`, and the working folder of its actions.
struct Fleet {
    dev: Dev,
    token: String,
    folder: PathBuf,
}

/// A process of `agent serve`, which is killed when this is dropped.
struct Replica(Child);

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Replica {
    async fn exit_code(&mut self) -> Option<i32> {
        until("the end of serve", || self.0.try_wait().unwrap())
            .await
            .code()
    }
}

impl Fleet {
    async fn start() -> Self {
        let dev = Dev::single();
        let token = dev.api(0).agent(json!({ "agentId": "web" })).await;
        let folder = dev.path().join("serve");
        write_action(&folder, "echo", "cat");
        Self { dev, token, folder }
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = regent_command();
        command
            .args(["agent", "serve"])
            .args(arguments.split(' '))
            .current_dir(&self.folder)
            .env("REGENT_URL", self.dev.api(0).origin())
            .env("REGENT_TOKEN", &self.token)
            // A busy machine must not cost the lease.
            .env("REGENT_LEASE_TTL", "5m");
        command
    }

    fn serve(&self) -> Replica {
        Replica(self.command("web --actions actions").spawn().unwrap())
    }

    fn action(&self, name: &str, script: &str) {
        write_action(&self.folder, name, script);
    }

    /// Queues a command, and returns its path.
    async fn send(&self, body: Value) -> String {
        let command = self.dev.api(0).post("agents/web/commands", body).await.ok(202);
        format!("commands/{}", command["commandId"].as_str().unwrap())
    }

    async fn ended(&self, path: &str) -> Value {
        self.dev.api(0).get(&format!("{path}?wait=3m")).await.ok(200)
    }

    async fn run(&self, action: &str) -> Value {
        self.ended(&self.send(json!({ "action": action })).await).await
    }

    async fn wait_for(&self, path: &str, pointer: &str, expected: Value) {
        let read = async || self.dev.api(0).get(path).await.ok(200);
        eventually_matches(pointer, read, |record| record.pointer(pointer) == Some(&expected)).await;
    }

    /// Returns the complete lines of a file of the actions.
    fn lines(&self, name: &str) -> Vec<String> {
        let text = fs::read_to_string(self.folder.join(name)).unwrap_or_default();
        let lines = text
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'));
        lines.map(str::to_owned).collect()
    }

    /// Checks that the [`STEPS`] have started and ended, and prepares for the next ones.
    #[track_caller]
    fn assert_steps_have_ended(&self) {
        let pids = self.lines("pids");
        assert_eq!(pids.len(), 3);
        assert!(!pids.iter().any(|pid| is_alive(pid.parse().unwrap())), "{pids:?}");
        fs::remove_file(self.folder.join("pids")).unwrap();
    }
}

#[track_caller]
fn assert_ended_as(command: &Value, status: &str, error: &str) {
    assert_eq!(command["status"], status, "{command}");
    assert!(
        command["error"].as_str().unwrap_or_default().contains(error),
        "{command}"
    );
}

#[tokio::test]
async fn executable_files_are_actions() {
    let fleet = Fleet::start().await;
    let _replica = fleet.serve();
    let payload = r#"{"z": 1.50, "a": 123456789012345678901234567890, "sh": "$(touch hacked)"}"#;
    let send = [
        "command",
        "send",
        "web",
        "echo",
        "--payload",
        payload,
        "--wait",
        "-o",
        "json",
    ];
    let (_, printed, _) = fleet.dev.cli(&send);
    assert_eq!(
        printed.matches(payload).count(),
        2,
        "payload and result: {printed}"
    );
    assert!(!fleet.folder.join("hacked").exists());

    // These files are newer than the agent.
    fleet.action(
        "who",
        "echo $REGENT_COMMAND_ID $REGENT_SENDER $REGENT_ATTEMPT $REGENT_LEASE_NAME $REGENT_LEASE_TOKEN",
    );
    fleet.action("env", "env");
    fleet.action(
        "fail",
        "echo result; echo first >&2; printf 'no room' >&2; exit 3",
    );
    let who = fleet.run("who").await;
    let token = &fleet.dev.api(0).get("agents/web").await.ok(200)["token"];
    let id = who["commandId"].as_str().unwrap();
    assert_eq!(who["result"], format!("{id} admin 1 agent/web {token}"));
    let env = fleet.run("env").await["result"].to_string();
    assert!(env.contains("REGENT_ACTION=env"));
    assert!(!env.contains(&fleet.token));
    assert_ended_as(
        &fleet.run("fail").await,
        "failed",
        "exited with code 3: first\nno room",
    );
    assert_ended_as(&fleet.run("..").await, "failed", "it has: echo, env, fail, who");
}

#[tokio::test]
#[ignore = "variation"]
async fn cancel_after_the_end_of_an_action_leaves_its_result() {
    let fleet = Fleet::start().await;
    let _replica = fleet.serve();
    // The step outlives the action, and sends the cancel while the agent ends it.
    let cancel = format!(
        "REGENT_TOKEN={} {} command cancel $REGENT_COMMAND_ID > /dev/null",
        fleet.dev.file.admin_token,
        regent_harness::regent()
    );
    let step = format!("trap '{cancel}' TERM; touch ready; while :; do sleep 0.05; done");
    let script = format!("({step}) & until [ -e ready ]; do sleep 0.05; done; echo deployed");
    fleet.action("deploy", &script);
    let command = fleet.run("deploy").await;
    assert_eq!(
        json!([command["status"], command["result"]]),
        json!(["completed", "deployed"])
    );
}

#[tokio::test]
#[ignore = "variation"]
async fn rollout_shows_all_digits_of_payload_and_results() {
    let fleet = Fleet::start().await;
    fleet
        .dev
        .cli_output(&["agent", "register", "web", "--label", "role=web"]);
    let _replica = fleet.serve();
    let json = r#"{"z":1.50,"a":123456789012345678901234567890}"#;
    let send = format!("command send --label role=web echo --payload {json} --rollout v1 --wait");
    let output = |line: &str| fleet.dev.cli(&line.split(' ').collect::<Vec<_>>()).1;
    assert!(output(&send).contains(json));
    let document = output("command get --rollout v1 -o json");
    assert_eq!(document.matches(json).count(), 2, "{document}");
    assert!(output("command get --rollout v1 -o yaml").contains("agentId: web"));
    assert_eq!(output("command get --rollout v1 -o name").trim(), "web");
}

#[tokio::test]
#[ignore = "variation"]
async fn odd_actions_have_a_result_or_a_clear_error() {
    let fleet = Fleet::start().await;
    let _replica = fleet.serve();
    let payload = "x".repeat(500_000);
    for (script, result) in [
        ("true", Value::Null),
        (r"printf 'caf\351'", json!("caf\u{fffd}")),
        (r#"printf '{\n  "a": [1]\n}\n'"#, json!({ "a": [1] })),
        ("cat /dev/stdin", json!(payload)),
        ("head -c 3000000 /dev/zero >&2; echo loud", json!("loud")),
        (&format!("{STEPS} echo started"), json!("started")),
    ] {
        fleet.action("odd", script);
        let path = fleet.send(json!({ "action": "odd", "payload": payload })).await;
        let command = fleet.ended(&path).await;
        assert!(
            command["status"] == "completed" && command["result"] == result,
            "{script}: {}",
            command["error"]
        );
    }
    fleet.assert_steps_have_ended();

    for (content, status, error) in [
        (
            "#!/bin/sh\nhead -c 3000000 /dev/zero",
            "completed",
            "the result has 3000000 bytes",
        ),
        ("#!/bin/sh\nkill -9 $$", "failed", "exited with code 137"),
        ("#!/bin/sh\necho no room; exit 1", "failed", "code 1: no room"),
        (
            "#!/bin/sh\nkill -9 $PPID; sleep 600",
            "failed",
            "the watchdog has ended",
        ),
        ("#!/bin/sh\r\ntrue\r\n", "failed", "Windows line endings"),
        ("\u{feff}#!/bin/sh\ntrue", "failed", "byte order mark"),
        ("#!/no/such/program\n", "failed", "interpreter is not installed"),
    ] {
        write_executable(&fleet.folder, "odd", content);
        assert_ended_as(&fleet.run("odd").await, status, error);
    }

    for path in ["actions/echo", "actions"].map(|path| fleet.folder.join(path)) {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
        assert_ended_as(&fleet.run("echo").await, "failed", "chmod o-w");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o775)).unwrap();
        assert_eq!(fleet.run("echo").await["status"], "completed");
    }
}

#[tokio::test]
#[ignore = "variation"]
async fn cancel_and_timeout_end_all_processes() {
    let fleet = Fleet::start().await;
    let _replica = fleet.serve();
    for (trap, error) in [
        ("echo cleaned up >&2; exit 0", "cleaned up"),
        ("", "did not end after SIGTERM"),
    ] {
        fleet.action(
            "work",
            &format!("{STEPS} trap '{trap}' TERM; echo working >&2; {WAIT}"),
        );
        let path = fleet.send(json!({ "action": "work" })).await;
        fleet.wait_for(&path, "/progress/message", json!("working")).await;
        fleet
            .dev
            .api(0)
            .post(&format!("{path}/cancel"), Value::Null)
            .await
            .ok(200);
        assert_ended_as(&fleet.ended(&path).await, "cancelled", error);
        fleet.assert_steps_have_ended();
    }

    // On a busy machine, the timeout can come before some of the steps.
    fleet.action("work", &format!("{STEPS} {WAIT}"));
    let path = fleet.send(json!({ "action": "work", "timeout": "2s" })).await;
    assert_ended_as(&fleet.ended(&path).await, "failed", "time");
    assert!(
        !fleet
            .lines("pids")
            .iter()
            .any(|pid| is_alive(pid.parse().unwrap()))
    );
    assert_eq!(fleet.run("echo").await["status"], "completed");
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn action_ends_before_another_replica_runs_it() {
    let fleet = Fleet::start().await;
    fleet.action("work", &format!("{STEPS} {WAIT}"));
    let replicas = [0, 1, 2].map(|number| {
        let mut command = fleet.command("web --actions actions --lease-ttl 3s");
        Replica(command.env("REPLICA", number.to_string()).spawn().unwrap())
    });
    let path = fleet.send(json!({ "action": "work", "maxAttempts": 100 })).await;
    let writes = || -> Vec<(u64, usize)> {
        let parse = |line: &String| {
            let (token, replica) = line.split_once(' ').unwrap();
            (token.parse().unwrap(), replica.parse().unwrap())
        };
        fleet.lines("writes").iter().map(parse).collect()
    };
    // Waits for many writes, so that a step of the former leader would have written in between.
    let leader_after = async |former: u64| {
        let newer = || {
            writes()
                .into_iter()
                .filter(|(token, _)| *token > former)
                .skip(20)
                .last()
        };
        until("the next leader", newer).await
    };

    let (token, _) = leader_after(0).await;
    assert_eq!(fleet.dev.cli(&["lease", "force-release", "agent/web"]).0, 0);
    let (token, leader) = leader_after(token).await;
    let frozen = Frozen::new(replicas[leader].0.id());
    let (token, leader) = leader_after(token).await;
    drop(frozen);
    send(replicas[leader].0.id(), Signal::KILL);
    leader_after(token).await;

    fs::write(fleet.folder.join("go"), "").unwrap();
    assert_eq!(fleet.ended(&path).await["status"], "completed");
    let writes = writes();
    assert!(writes.is_sorted_by_key(|(token, _)| *token), "{writes:?}");
    assert!(
        !fleet
            .lines("pids")
            .iter()
            .any(|pid| is_alive(pid.parse().unwrap()))
    );
}

#[tokio::test]
#[ignore = "variation"]
async fn sigterm_lets_the_action_finish_and_a_standby_take_over() {
    let fleet = Fleet::start().await;
    fleet.action("work", &format!("echo working >&2; {WAIT}; echo done"));
    let mut leader = fleet.serve();
    let running = fleet.send(json!({ "action": "work" })).await;
    fleet
        .wait_for(&running, "/progress/message", json!("working"))
        .await;
    let mut standby = fleet.serve();
    let waiting = fleet.send(json!({ "action": "echo" })).await;

    send(leader.0.id(), Signal::TERM);
    fs::write(fleet.folder.join("go"), "").unwrap();
    assert_eq!(fleet.ended(&running).await["result"], "done");
    assert_eq!(leader.exit_code().await, Some(0));
    // The TTL is longer than this wait, so the leader must have released its lease.
    assert_eq!(fleet.ended(&waiting).await["status"], "completed");
    assert_eq!(fleet.run("echo").await["status"], "completed");
    send(standby.0.id(), Signal::TERM);
    assert_eq!(standby.exit_code().await, Some(0));
}

#[tokio::test]
#[ignore = "variation"]
async fn labels_version_and_actions_describe_the_agent() {
    let fleet = Fleet::start().await;
    let _replica = Replica(
        fleet
            .command("web --actions actions --label role=web")
            .spawn()
            .unwrap(),
    );
    fleet.wait_for("agents/web", "/labels/role", json!("web")).await;
    fleet.action("deploy", "true");
    let metadata = json!({ "version": env!("CARGO_PKG_VERSION"), "actions": ["deploy", "echo"] });
    fleet.wait_for("agents/web", "/metadata", metadata).await;
}

#[tokio::test]
#[ignore = "variation"]
async fn agent_of_the_library_changes_its_description() {
    let fleet = Fleet::start().await;
    let client = fleet.dev.client().with_token(&fleet.token).unwrap();
    let agent = CustomAgent::new(client, "web".parse().unwrap())
        .labels([("role", "web")])
        .metadata(json!({ "version": 1 }));
    let steps = async {
        fleet.wait_for("agents/web", "/metadata/version", json!(1)).await;
        agent.describe(Describe {
            labels: None,
            metadata: Some(json!({ "version": 2 })),
        });
        fleet.wait_for("agents/web", "/metadata/version", json!(2)).await;
        fleet.wait_for("agents/web", "/labels/role", json!("web")).await;
        agent.stop();
    };
    tokio::join!(agent.run(), steps).0.unwrap();
}

#[tokio::test]
#[ignore = "variation"]
async fn replicas_exchange_a_plain_join_token_once() {
    let fleet = Fleet::start().await;
    let secret = fleet.dev.cli_output(&["token", "create", "--join", "agent:db-*"]);
    let file = fleet.dev.write_secret("serve/join", &secret);
    let serve = |id: &str| {
        fleet.command(&format!(
            "{id} --actions actions --join-token-file join --data data"
        ))
    };
    let refused = serve("other").output().unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("rejected the join token"),
        "{refused:?}"
    );

    let run = async || {
        let read = async || {
            fleet
                .dev
                .cli(&["command", "send", "db-1", "echo", "--payload", "7", "--wait"])
        };
        eventually_matches("the result", read, |(_, printed, _)| printed.trim() == "7").await;
    };
    // Whichever of both leads, the other one takes over.
    let replicas = [(); 2].map(|()| Replica(serve("db-1").spawn().unwrap()));
    for mut replica in replicas {
        run().await;
        send(replica.0.id(), Signal::TERM);
        assert_eq!(replica.exit_code().await, Some(0));
    }
    let token = fs::metadata(fleet.folder.join("data/token")).unwrap();
    assert_eq!(token.permissions().mode() & 0o777, 0o600);

    // The cluster has accepted the exchange, and its response was lost.
    let data = fleet.folder.join("data");
    fs::rename(data.join("token"), data.join("token.pending")).unwrap();
    let mut resumed = Replica(serve("db-1").spawn().unwrap());
    until("the token", || data.join("token").exists().then_some(())).await;
    run().await;
    send(resumed.0.id(), Signal::TERM);
    assert_eq!(resumed.exit_code().await, Some(0));

    fs::remove_file(file).unwrap();
    // `REGENT_TOKEN` has the token of another agent.
    let _later = Replica(
        fleet
            .command("db-1 --actions actions --data data")
            .spawn()
            .unwrap(),
    );
    run().await;
}

#[tokio::test]
#[ignore = "variation"]
async fn wrong_settings_end_the_agent_with_their_cause() {
    let fleet = Fleet::start().await;
    for (arguments, code, cause) in [
        ("web", 2, "actions is not set"),
        (
            "web --actions missing",
            2,
            "cannot read the directory of actions missing",
        ),
        ("web --actions actions --label role", 2, "is not KEY=VALUE"),
        (
            "web --actions actions --label role=\t",
            1,
            "labels.role must have",
        ),
        ("web --actions actions --lease-ttl 1ms", 2, "between 1s and 1h"),
        ("web --actions actions --join-token-file join", 2, "use --data"),
        (
            "web --actions actions --token regent-join-cut --data data",
            2,
            "incomplete",
        ),
        (
            "dev --actions actions",
            1,
            "does not accept the token for this agent",
        ),
    ] {
        let output = fleet.command(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(cause),
            "{arguments}: {output:?}"
        );
    }
}
