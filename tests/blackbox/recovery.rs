//! `regent cluster backup`, `restore` and `recover` on clusters with sessions, leases, commands and users.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use regent_harness::wire::{Api, Socket};
use regent_harness::{Dev, eventually, free_address, new_session, restrict, session_state};
use regent_types::Time;
use regent_types::session::{Session, SessionState};
use serde_json::{Value, json};

use crate::sessions::{process_of, running_sessions};

const NEW_TOKEN: &str = "the-new-administrators-token";

/// A cluster with records of all kinds, and the new cluster that replaces it.
struct OldCluster {
    dev: Dev,
    sessions: Vec<Session>,
    lease_token: u64,
    /// ID of a command that was pending when the backup was created.
    pending_command: String,
    user: Api,
    /// ID of the only node in the new cluster.
    new_node: &'static str,
    key_file: String,
}

impl OldCluster {
    async fn new(new_node: &'static str) -> Self {
        let dev = Dev::start();
        let sessions = running_sessions(&dev.client(), "sleep", 2).await;
        let api = dev.api(0);
        let lease = json!({ "holder": "me", "ttlMs": 3_600_000 });
        let granted = api.post("leases/jobs/acquire", lease).await.ok(200);
        api.agent(json!({ "agentId": "away" })).await;
        let command = api
            .post("agents/away/commands", json!({ "action": "ping" }))
            .await;
        let pending_command = command.ok(202)["commandId"].as_str().unwrap().to_owned();
        let user = dev.api(1).user("anna", "user").await;
        eventually("the first store", async || dev.client().recovery_key().await.ok()).await;
        let key_file = dev.write_secret("recovery.key", &dev.cli_output(&["cluster", "recovery-key"]));
        Self {
            sessions,
            key_file: key_file.display().to_string(),
            lease_token: granted["token"].as_u64().unwrap(),
            pending_command,
            user,
            new_node,
            dev,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dev.path().join(name)
    }

    /// Kills all nodes. The agent and its sessions continue to run.
    fn kill_all(&mut self) {
        for node in 0..3 {
            self.dev.kill_node(node);
        }
    }

    /// Returns the flags for a new cluster. Its node has the addresses of the old node 1.
    fn new_cluster<'a>(&'a self, data: &'a str) -> Vec<&'a str> {
        let command = &self.dev.file.nodes[0].command;
        vec![
            data,
            "--node-id",
            self.new_node,
            "--peer",
            flag(command, "--peer"),
            "--http",
            flag(command, "--http"),
        ]
    }

    /// Starts the node of the new cluster with this data directory.
    async fn start(&mut self, data: &Path) {
        let command = &mut self.dev.file.nodes[0].command;
        let members = format!("{}={}", self.new_node, flag(command, "--peer"));
        set(command, "--node-id", self.new_node);
        set(command, "--data", data.to_str().unwrap());
        set(command, "--members", &members);
        self.dev.restart_node(0);
        eventually("the restored cluster to be ready", || async {
            self.dev.client_of(0).readyz().await.ok()
        })
        .await;
    }

    fn new_token_file(&self) -> PathBuf {
        let file = self.path("new.token");
        fs::write(&file, NEW_TOKEN).unwrap();
        restrict(&file);
        file
    }
}

pub(crate) fn flag<'a>(command: &'a [String], name: &str) -> &'a str {
    let at = command.iter().position(|word| word == name);
    &command[at.unwrap_or_else(|| panic!("no {name}")) + 1]
}

pub(crate) fn set(command: &mut [String], name: &str, value: &str) {
    let at = command.iter().position(|word| word == name).unwrap();
    value.clone_into(&mut command[at + 1]);
}

/// Returns the content of all files below a directory.
fn content(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for item in fs::read_dir(folder).unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            found.extend(content(&path));
        } else {
            let bytes = fs::read(&path).unwrap();
            found.insert(path, bytes);
        }
    }
    found
}

#[track_caller]
fn succeed(dev: &Dev, args: &[&str]) -> Value {
    let args: Vec<&str> = args.iter().copied().chain(["--output", "json"]).collect();
    let (code, out, err) = dev.cli(&args);
    assert_eq!(code, 0, "{args:?}: {err}");
    serde_json::from_str(&out).unwrap()
}

#[track_caller]
fn fail(dev: &Dev, args: &[&str], texts: &[&str]) {
    let (code, out, err) = dev.cli(args);
    assert_ne!(code, 0, "{args:?} succeeded: {out}");
    for text in texts {
        assert!(
            err.contains(text),
            "{text:?} is not in the error of {args:?}: {err}"
        );
    }
}

async fn acquire(api: &Api, name: &str) -> regent_harness::wire::HttpResponse {
    let body = json!({ "holder": "me", "ttlMs": 60_000 });
    api.post(&format!("leases/{name}/acquire"), body).await
}

#[tokio::test]
#[ignore = "slow"]
async fn restored_cluster_never_reuses_tokens_and_delays_leases() {
    let mut past = OldCluster::new("7").await;
    check_scheduled_backups(&mut past).await;
    past.user.get("cluster/backup").await.problem(403, "forbidden");
    let anonymous = past.user.with_token("");
    let answer = anonymous.get("cluster/backup").await;
    answer.problem(401, "unauthenticated");
    let file = past.path("a.backup");
    let name = file.to_str().unwrap();
    let written = succeed(&past.dev, &["cluster", "backup", name]);
    assert_eq!((&written["sessions"], &written["users"]), (&json!(2), &json!(2)));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    fail(&past.dev, &["cluster", "backup", name], &["already exists"]);
    past.kill_all();
    fail(
        &past.dev,
        &["cluster", "backup", past.path("b").to_str().unwrap()],
        &["no server answered"],
    );
    assert!(!past.path("b").exists());

    // Damaged and incomplete backups are rejected, and no data directory is created.
    let whole = fs::read(&file).unwrap();
    let damaged = past.path("damaged.backup");
    let new = past.path("new");
    let data = new.to_str().unwrap();
    for at in [0, whole.len() / 2, whole.len() - 9] {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        fs::write(&damaged, bytes).unwrap();
        let mut args = vec![
            "cluster",
            "restore",
            damaged.to_str().unwrap(),
            "--recovery-key-file",
            &past.key_file,
            "--data",
        ];
        args.extend(past.new_cluster(data));
        fail(&past.dev, &args, &["damaged.backup", "is damaged"]);
        fs::write(&damaged, &whole[..at]).unwrap();
        fail(&past.dev, &args, &["damaged.backup is damaged"]);
    }
    assert!(!new.exists());

    // Use another address, so that the agent does not connect: its API token is revoked in this cluster.
    let home = past.dev.file.nodes[0].http.clone();
    past.serve_at(&free_address());
    let token_file = past.new_token_file();
    let mut restore = vec![
        "cluster",
        "restore",
        name,
        "--recovery-key-file",
        &past.key_file,
        "--data",
    ];
    restore.extend(past.new_cluster(data));
    restore.extend(["--bootstrap-token-file", token_file.to_str().unwrap()]);
    let restore_began = Instant::now();
    let made = succeed(&past.dev, &restore);
    assert_eq!(made["formerClusterId"], written["clusterId"]);
    assert_ne!(made["clusterId"], written["clusterId"]);
    assert!(made["revision"].as_u64() > written["revision"].as_u64());
    assert!(made["noLeaseBefore"].is_string());
    let before = content(&new);
    fail(&past.dev, &restore, &["is not empty"]);
    assert_eq!(content(&new), before);
    let mut nowhere = restore.clone();
    nowhere[2] = "/nonexistent/backup";
    fail(&past.dev, &nowhere, &["/nonexistent/backup", "No such file"]);

    drop((restore, nowhere));
    past.start(&new).await;
    let old = past.dev.api(0);
    old.get("sessions").await.problem(401, "unauthenticated");
    let api = old.with_token(NEW_TOKEN);
    let sessions = api.get("sessions").await.ok(200);
    assert_eq!(sessions["total"], 2);
    let login = json!({ "username": "anna", "password": regent_harness::wire::PASSWORD });
    // Regression: a user who was deleted after the backup logged in with her old password.
    let anonymous = old.with_token("");
    anonymous
        .post("auth/login", login.clone())
        .await
        .problem(403, "forbidden");
    let problems = api.get("cluster").await.ok(200)["problems"].to_string();
    assert!(problems.contains("regent cluster confirm-accounts"), "{problems}");
    api.post("cluster/confirm-accounts", json!(null)).await.ok(200);
    anonymous.post("auth/login", login).await.ok(200);
    let command = api
        .get(&format!("commands/{}", past.pending_command))
        .await
        .ok(200);
    assert_eq!(
        (&command["status"], &command["error"]),
        (&json!("failed"), &json!("restored; it may have run"))
    );
    assert_eq!(api.get("leases").await.ok(200)["leases"], json!([]));
    let cluster = api.get("cluster").await.ok(200);
    assert_eq!(cluster["formerClusterIds"], json!([written["clusterId"]]));
    assert!(cluster["leasesFrozenUntil"].is_string());
    let rejected = acquire(&api, "jobs").await;
    let wait: u64 = rejected.header("retry-after").parse().unwrap();
    assert!((3_000..=3_672).contains(&wait), "{wait}");
    let problem = rejected.problem(503, "leases_frozen");
    // The node adds the time between the restore and its start to cluster time, and to all deadlines.
    let time = |value: &Value| serde_json::from_value::<Time>(value.clone()).unwrap();
    let moved_ms = time(&problem["until"])
        .0
        .checked_sub(time(&made["noLeaseBefore"]).0);
    assert!(
        moved_ms.is_some_and(|ms| u128::from(ms) <= restore_began.elapsed().as_millis()),
        "{problem} after {made}"
    );
    let key = api.agent(json!({ "agentId": "another" })).await;
    let mut socket = Socket::connect(&api, "agent_id=another&protocol=3", &key).await;
    socket
        .send(json!({ "type": "hello", "payload": { "protocol": 3 } }))
        .await;
    let (code, reason) = socket.closed().await;
    assert_eq!(code, 1013);
    assert!(reason.contains("the cluster was restored"), "{reason}");
    assert!(
        cluster["problems"].to_string().contains("cluster unfreeze"),
        "{cluster}"
    );
    assert!(api.post("cluster/unfreeze", json!({})).await.ok(200)["leasesFrozenUntil"].is_null());
    acquire(&api, "jobs").await.ok(200);
    let last_revision = api.get("cluster").await.header("x-regent-index").to_owned();

    // Restore the same backup again, without a delay for leases. The backup does not know the first restored cluster.
    past.dev.kill_node(0);
    past.serve_at(&home);
    let again = past.path("again");
    let mut restore = vec![
        "cluster",
        "restore",
        name,
        "--recovery-key-file",
        &past.key_file,
        "--data",
    ];
    restore.extend(past.new_cluster(again.to_str().unwrap()));
    restore.extend(["--keep-tokens", "--old-cluster-is-dead"]);
    let made = succeed(&past.dev, &restore);
    let first_revision = made["revision"].as_u64().unwrap();
    assert!(made["noLeaseBefore"].is_null());
    drop(restore);
    past.start(&again).await;
    let api = past.dev.api(0);
    let granted = acquire(&api, "jobs").await.ok(200);
    let token = granted["token"].as_u64().unwrap();
    assert!(token > past.lease_token && token > last_revision.parse().unwrap());
    let renew = json!({ "token": past.lease_token });
    api.post("leases/jobs/renew", renew)
        .await
        .problem(409, "lease_lost");

    // The agent has run all the time. It joins the new cluster with its sessions and accepts commands.
    let agent = past.dev.agent_id();
    let client = past.dev.client_of(0);
    eventually("the agent in the new cluster", || async {
        let agent = client.agent(&agent).await.ok()?;
        agent.token.filter(|token| token.0 > first_revision)
    })
    .await;
    for before in &past.sessions {
        let now = session_state(&client, &before.name, SessionState::Running).await;
        assert_eq!(process_of(&now), process_of(before), "{} was restarted", now.name);
    }
    let session = client.create_session(&new_session("sleep")).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;
    let (membership, fence) = (past.agent_file("cluster.json"), past.agent_file("fence.json"));
    assert_eq!(membership["clusterId"], made["clusterId"]);
    assert_eq!(membership["origin"], written["clusterId"]);
    let highest = fence.to_string();
    let highest: u64 = highest
        .chars()
        .filter(char::is_ascii_digit)
        .collect::<String>()
        .parse()
        .unwrap();
    assert!(highest > first_revision, "{fence}");

    // The agent also follows a third cluster from the same backup, which has never heard of the agent's current one.
    past.dev.kill_node(0);
    let third = past.path("third");
    let mut restore = vec![
        "cluster",
        "restore",
        name,
        "--recovery-key-file",
        &past.key_file,
        "--data",
    ];
    restore.extend(past.new_cluster(third.to_str().unwrap()));
    restore.extend(["--keep-tokens", "--old-cluster-is-dead"]);
    succeed(&past.dev, &restore);
    drop(restore);
    past.start(&third).await;
    let new_token = past.dev.agent_online(&agent).await.token.unwrap();
    assert!(new_token.0 > highest.max(token));
    eventually("the agent to follow", || async {
        (past.agent_file("cluster.json")["clusterId"] != made["clusterId"]).then_some(())
    })
    .await;
    for before in &past.sessions {
        let now = session_state(&client, &before.name, SessionState::Running).await;
        assert_eq!(process_of(&now), process_of(before), "{} was restarted", now.name);
    }
}

impl OldCluster {
    /// Changes the HTTP address for the next start of the new node.
    fn serve_at(&mut self, http: &str) {
        let node = &mut self.dev.file.nodes[0];
        let address = http.trim_start_matches("http://");
        set(&mut node.command, "--http", address);
        node.http = format!("http://{address}");
    }

    fn agent_file(&self, name: &str) -> Value {
        let data = flag(&self.dev.file.agents[0].command, "--data");
        serde_json::from_slice(&fs::read(Path::new(data).join(name)).unwrap()).unwrap()
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn cluster_recovers_from_the_data_of_one_node() {
    let mut past = OldCluster::new("1").await;
    let survivor = past.dev.file.nodes[0].data.clone();
    let folder = survivor.to_str().unwrap().to_owned();
    fail(
        &past.dev,
        &["cluster", "recover", "--data", &folder, "--dry-run"],
        &["in use by another process"],
    );
    let last = past
        .dev
        .client()
        .create_session(&new_session("sleep"))
        .await
        .unwrap();
    // Only data that node 1 has can be recovered, so wait until it has the session.
    let index = past.dev.client().index().await.unwrap().unwrap();
    eventually("the session on node 1", || async {
        past.dev
            .client_of(0)
            .index()
            .await
            .ok()?
            .filter(|at| *at >= index)
    })
    .await;
    past.dev.kill_node(1);
    past.dev.kill_node(2);
    check_stale_backup(&past).await;
    past.dev.kill_node(0);
    // The data of node 2 is lost. Node 3 returns later with its old data.
    fs::remove_dir_all(&past.dev.file.nodes[1].data).unwrap();
    let before = content(&survivor);

    let (code, out, err) = past
        .dev
        .cli(&["cluster", "recover", "--data", &folder, "--dry-run"]);
    assert_eq!(code, 0, "{err}");
    for text in [
        "Node 1 has the most recent log",
        "The data of nodes 2 and 3 is missing",
        "are lost",
        "no cluster was created",
    ] {
        assert!(out.contains(text), "{text:?} is not in {out}");
    }
    let node_3 = past.dev.file.nodes[2].data.to_str().unwrap().to_owned();
    let both = succeed(
        &past.dev,
        &[
            "cluster",
            "recover",
            "--data",
            &folder,
            "--data",
            &node_3,
            "--dry-run",
        ],
    );
    assert_eq!(both["survivors"].as_array().unwrap().len(), 2);
    assert!(
        both["losses"][0]
            .as_str()
            .unwrap()
            .contains("majority of the voters are available")
    );
    fail(
        &past.dev,
        &[
            "cluster",
            "recover",
            "--data",
            &folder,
            "--data",
            &folder,
            "--dry-run",
        ],
        &["both belong to node 1"],
    );
    fail(
        &past.dev,
        &["cluster", "recover", "--data", "/proc", "--dry-run"],
        &["/proc is not the data folder of a node"],
    );
    fail(&past.dev, &["cluster", "recover", "--data", &folder], &["--into"]);

    let into = past.path("recovered");
    let mut recover = vec!["cluster", "recover", "--data", &folder, "--into"];
    recover.extend(past.new_cluster(into.to_str().unwrap()));
    recover.extend(["--keep-tokens", "--old-cluster-is-dead"]);
    let recovered = succeed(&past.dev, &recover);
    assert_eq!(recovered["chosen"], 1);
    assert_eq!(content(&survivor), before, "the old data was modified");
    fail(&past.dev, &recover, &["is not empty"]);
    drop(recover);
    past.start(&into).await;
    let client = past.dev.client_of(0);
    for session in past.sessions.iter().chain([&last]) {
        client.session(&session.name).await.unwrap();
    }
    let cluster = client.cluster().await.unwrap();
    assert_eq!(cluster.members.len(), 1);
    assert_eq!(
        cluster.cluster_id.unwrap().as_str(),
        recovered["made"]["clusterId"].as_str().unwrap()
    );
    let agent = past.dev.agent_id();
    eventually("the agent in the new cluster", || async {
        let agent = client.agent(&agent).await.ok()?;
        agent
            .token
            .filter(|token| Some(token.0) > recovered["made"]["revision"].as_u64())
    })
    .await;

    // Node 3 still belongs to the old cluster, so it must reject the new node 1.
    past.dev.restart_node(2);
    let log = past.path("node-2.again.log");
    let new_id = recovered["made"]["clusterId"].as_str().unwrap();
    eventually("node 3 to reject the new cluster", || async {
        let text = fs::read_to_string(&log).ok()?;
        text.lines()
            .find(|line| line.contains("retrying peer=1") && line.contains("different clusters"))?;
        past.dev.client_of(2).readyz().await.is_err().then_some(())
    })
    .await;
    let cluster = client.cluster().await.unwrap();
    assert_eq!(cluster.members.len(), 1, "{cluster:?}");

    // Its machine joins the new cluster as a new node.
    past.dev.kill_node(2);
    let token = succeed(&past.dev, &["cluster", "add"]);
    let token_file = past.path("join.token");
    fs::write(&token_file, token["token"].as_str().unwrap()).unwrap();
    restrict(&token_file);
    let (data, server) = (past.path("joined"), past.dev.file.nodes[0].http.clone());
    let command = &mut past.dev.file.nodes[2].command;
    set(command, "--node-id", "8");
    set(command, "--data", data.to_str().unwrap());
    let at = command.iter().position(|word| word == "--members").unwrap();
    command.drain(at..at + 2);
    let joins = [
        "--join",
        &server,
        "--join-token-file",
        token_file.to_str().unwrap(),
    ];
    command.extend(joins.map(str::to_owned));
    past.dev.restart_node(2);
    let joined = past.dev.client_of(2);
    eventually("the session on the node that joined", || async {
        joined.readyz().await.ok()?;
        joined.session(&last.name).await.ok()
    })
    .await;
    let cluster = joined.cluster().await.unwrap();
    assert_eq!(cluster.cluster_id.unwrap().as_str(), new_id);
    assert_eq!(cluster.members.len(), 2);
}

/// Checks that a node creates scheduled backups, deletes old ones, and that the newest can be restored.
async fn check_scheduled_backups(past: &mut OldCluster) {
    let folder = past.path("backups");
    past.dev.kill_node(1);
    let before = past.dev.file.nodes[1].command.clone();
    let command = &mut past.dev.file.nodes[1].command;
    command.extend(["--backup-interval", "1s", "--backup-keep", "2"].map(str::to_owned));
    let output = Command::new(&command[0]).args(&command[1..]).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("add --backup-dir"), "{error}");
    command.extend(["--backup-dir".to_owned(), folder.display().to_string()]);
    past.dev.restart_node(1);
    let kept = || {
        let mut names: Vec<PathBuf> = fs::read_dir(&folder)
            .into_iter()
            .flatten()
            .map(|item| item.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "backup"))
            .collect();
        names.sort();
        names
    };
    let first = eventually("a backup", || async { kept().first().cloned() }).await;
    eventually("two newer backups", || async {
        (!first.exists() && kept().len() == 2).then_some(())
    })
    .await;
    assert!(past.dev.api(1).metric("regent_backups_total", "done").await >= 3);
    past.dev.kill_node(1);
    let newest = kept().pop().unwrap();
    assert_eq!(fs::metadata(&newest).unwrap().permissions().mode() & 0o777, 0o600);
    check_restorable(past, &newest);
    past.dev.file.nodes[1].command = before;
    past.dev.restart_node(1);
    eventually("service after the restart", || async {
        past.dev.client_of(1).readyz().await.ok()
    })
    .await;
}

/// Checks that a node without a quorum creates a backup only with `--stale`.
async fn check_stale_backup(past: &OldCluster) {
    // Directly after the loss, the node still tries to write the event.
    let early = past.path("early.backup");
    succeed(
        &past.dev,
        &["cluster", "backup", early.to_str().unwrap(), "--stale"],
    );
    eventually("the node to report the lost quorum", async || {
        let readiness = past.dev.api(0).get("/readyz").await;
        readiness.text.contains("cannot reach a quorum").then_some(())
    })
    .await;
    let file = past.path("alone.backup");
    let path = file.to_str().unwrap();
    fail(&past.dev, &["cluster", "backup", path], &["quorum"]);
    assert!(!file.exists(), "the failed backup left a file");
    succeed(&past.dev, &["cluster", "backup", path, "--stale"]);
    check_restorable(past, &file);
}

fn check_restorable(past: &OldCluster, backup: &Path) {
    let (backup, data) = (backup.to_str().unwrap(), past.path("unused"));
    let data_text = data.to_str().unwrap();
    let check = ["cluster", "restore", backup, "--dry-run", "--data", data_text];
    fail(&past.dev, &check, &["is encrypted", "--recovery-key-file"]);
    let check = [&check[..], &["--recovery-key-file", &past.key_file]].concat();
    assert!(succeed(&past.dev, &check)["sessions"].as_u64().unwrap() >= 2);
    assert!(!data.exists());
}
