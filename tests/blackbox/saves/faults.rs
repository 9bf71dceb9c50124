//! Saves with failing homes and stores, a hostile agent, and a restored cluster.

use std::io::Read as _;
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regent_harness::wire::Api;
use regent_harness::{Dev, eventually_matches, send};
use reqwest::Method;
use ring::hmac;
use rustix::fs::XattrFlags;
use rustix::process::Signal;
use serde_json::json;

use super::{apply, copies_on, drop_store, exported, on_host, runs_on, start, wait_for};
use crate::homes::{run, shell};
use crate::keepalives::applied_index;

/// Starts the session `s` with the home `work` on the first of two agents.
pub(super) fn create(dev: &Dev) {
    run(dev, "agent cordon dev-2");
    run(
        dev,
        "session create idle --name s --home work --on-host-lost replace --wait",
    );
    run(dev, "agent uncordon dev-2");
    shell(dev, "s", "echo one > file");
}

/// Regression: one entry that no save could take kept a drain from finishing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn skipped_entry_stays_behind_and_blocks_no_drain() {
    let program = format!(
        "cd; trap 'mkdir -p {}; exit' TERM; sleep 1000 & wait",
        "d/".repeat(300)
    );
    let dev = start(json!({ "command": ["sh", "-c", program] })).await;
    create(&dev);
    run(&dev, "agent drain dev");
    let moved = wait_for(&dev, "sessions/s", |session| {
        session["generation"] == 2 && session["state"] == "running"
    })
    .await;
    assert_eq!(
        (moved["agentId"].as_str(), &*shell(&dev, "s", "cat file")),
        (Some("dev-2"), "one\n")
    );
    wait_for(&dev, "agents/dev", |agent| agent["drain"]["complete"] == true).await;
    assert_eq!(dev.json(&["agent", "get", "dev"])["drain"]["unsavedHomes"], 1);

    let notices = || dev.json(&["home", "describe", "work"])["notices"].to_string();
    let told = notices();
    assert!(
        told.contains("only on agent dev") && told.contains("~/d/d/d"),
        "{told}"
    );
    run(&dev, "session hibernate s --wait");
    assert_eq!(notices(), told);
    run(&dev, "home dismiss work");
    assert_eq!(notices(), "[]");
}

/// Regression: a comparison missed a file that fails only when it is read, so its folder was rescued sixteen times. The status
/// then blamed the new agent.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn folder_with_a_failing_file_is_set_aside() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    let file = on_host(&dev, "find $PWD/agent-dev/homes -name file");
    rustix::fs::setxattr(file.trim(), &b"user.\xff"[..], b"", XattrFlags::empty()).unwrap();
    run(&dev, "session delete s --wait");
    run(&dev, "agent drain dev --wait");

    assert_eq!(dev.json(&["agent", "get", "dev"])["drain"]["unsavedHomes"], 1);
    let home = dev.json(&["home", "describe", "work"]);
    assert_eq!(home["snapshots"].as_array().unwrap().len(), 1, "{home}");
    assert!(home["skipped"].is_null(), "{home}");
    run(&dev, "home revert work first");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn revert_keeps_files_whose_save_is_damaged() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    on_host(&dev, "mkdir kept; cp -r home-store/*-*/data kept");
    shell(&dev, "s", "echo two > file");
    run(&dev, "home snapshot work second");
    on_host(&dev, "cd home-store/*-*/; rm -r data; cp -r ../../kept/data .");

    dev.cli(&["home", "revert", "work", "first"]);
    wait_for(&dev, "sessions/s", |session| {
        session["generation"] == 2 && session["state"] == "running"
    })
    .await;
    assert_eq!(shell(&dev, "s", "cat file"), "two\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn export_works_after_damage_and_during_a_stuck_move() {
    let dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    on_host(&dev, "rm -r home-store/*-*/data");
    assert!(
        dev.cli_error(&["home", "export", "work@first"])
            .contains("cannot read the save")
    );

    // The target cannot write its note about the home.
    on_host(&dev, "touch agent-dev-2/saves");
    run(&dev, "agent drain dev");
    wait_for(&dev, "homes/work", |home| {
        home["saveError"].to_string().contains("cannot restore")
    })
    .await;
    shell(&dev, "s", "echo two > other");
    assert_eq!(exported(&dev, "work", "cat file other"), "one\ntwo\n");
}

/// Regression: an export went on after the revocation of its token.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn export_ends_with_its_token() {
    let dev = start(json!({})).await;
    create(&dev);
    // More than the buffers between the node and this test hold.
    shell(&dev, "s", "head -c 40000000 /dev/zero > large");
    run(&dev, "home snapshot work first");
    let made = dev.json(&["token", "create", "--expires-in", "1h"]);
    let mut export = dev.command_at(0, &["home", "export", "work"]);
    export.env("REGENT_TOKEN", made["token"].as_str().unwrap());
    let mut export = export.stdout(Stdio::piped()).spawn().unwrap();
    export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let revoke = ["token", "revoke", made["id"].as_str().unwrap()];
    assert!(dev.command_at(0, &revoke).status().unwrap().success());
    assert!(!export.wait_with_output().unwrap().status.success());
}

/// Regression: a home of 4 MiB, with many names for a file that kept changing, stored 1.7 GB in a minute.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn saves_stop_at_the_quota_of_the_store() {
    let dev = start(json!({})).await;
    run(&dev, "user quota admin --disk 1Gi");
    create(&dev);
    run(&dev, "home snapshot work first");
    let (repository, _) = last_save(&dev);
    // Nodes count the lengths of the files, so this is one MiB below the limit.
    on_host(
        &dev,
        &format!("truncate -s 10239M $(find . -name {repository})/filler"),
    );

    // The save begins below the limit, so it fails only if its bytes count before its end.
    shell(
        &dev,
        "s",
        "echo two > file; head -c 45000000 /dev/urandom > large",
    );
    let error = dev.cli_error(&["home", "snapshot", "work", "second"]);
    assert!(error.contains("quota in the store"), "{error}");
    assert_eq!(exported(&dev, "work@first", "cat file"), "one\n");
    shell(&dev, "s", "rm large");
    run(&dev, "user quota admin --disk 2Gi");
    run(&dev, "home snapshot work second");
    assert_eq!(exported(&dev, "work@second", "cat file"), "two\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn restart_restores_a_deleted_or_partial_folder() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    std::fs::remove_dir_all(&copies_on(&dev, "dev")[0]).unwrap();
    run(&dev, "session restart s --wait");
    assert_eq!(shell(&dev, "s", "cat file"), "one\n");

    // Imitates an interrupted restore that the backup of the cluster does not know.
    run(&dev, "home snapshot work second");
    on_host(&dev, "sed -i '/is_partial/s/false/true/' agent-dev/saves/*.json");
    shell(&dev, "s", "echo half > file");
    run(&dev, "session restart s --wait");
    assert_eq!(shell(&dev, "s", "cat file"), "one\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn copy_fails_if_the_machine_is_lost_before_its_save() {
    let dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    // The agent's next job waits for this pipe.
    on_host(&dev, "set agent-dev/saves/*.json; rm $1; mkfifo $1");
    let error = std::thread::scope(|scope| {
        let copy = scope.spawn(|| dev.cli_error(&["home", "clone", "work", "fork"]));
        let asked = wait_for(&dev, "homes/work", |home| home["saving"] == true);
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(asked));
        send(dev.file.agents[0].pid, Signal::KILL);
        copy.join().unwrap()
    });
    assert!(error.contains("lost before the save"), "{error}");
    runs_on(&dev, "s", "dev-2").await;
    assert_eq!(exported(&dev, "work", "cat file"), "one\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn copy_does_not_show_the_key_of_its_source() {
    let dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home clone work gift");
    assert!(
        dev.cli(&["home", "key", "gift"])
            .2
            .contains("from which it was copied")
    );
    run(&dev, "session create idle --name g --home gift --wait");
    run(&dev, "home snapshot gift own");
    let password = |home| dev.json(&["home", "key", home])["password"].clone();
    assert_ne!(password("gift"), password("work"));
}

/// The first node, which agents ask first, has no store. So it passes their files to the others.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn lost_and_damaged_stores_are_repaired() {
    let mut dev = Dev::start_with(&["--agents", "2"]);
    apply(&dev, json!({})).await;
    drop_store(&mut dev, 0).await;
    create(&dev);
    let repository = async || last_save(&dev).0;
    run(&dev, "home snapshot work first");
    let lost = repository().await;

    on_host(
        &dev,
        "mkdir new; touch new/new-disk; mv home-store lost; mv -T new home-store",
    );
    let next = eventually_matches("a new repository", repository, |name| *name != lost).await;
    assert!(
        dev.cli_error(&["home", "revert", "work", "first"])
            .contains("offline or lost")
    );
    assert_eq!(
        dev.json(&["home", "describe", "work"])["snapshots"][0]["atRisk"],
        true
    );
    on_host(&dev, &format!("truncate -s 0 home-store/{next}/data/*/*"));
    run(&dev, "agent drain dev");
    runs_on(&dev, "s", "dev-2").await;
    assert_eq!(shell(&dev, "s", "cat file"), "one\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn agent_reaches_only_its_own_repositories() {
    let dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    let own = as_leading_connection(&dev, "dev");
    let other = as_leading_connection(&dev, "dev-2");
    let home = dev.json(&["home", "describe", "work"])["id"].clone();
    let ask = json!({ "homeId": home, "periodic": true });
    let (repository, last) = last_save(&dev);
    let before = applied_index(&dev).await;
    let file = |agent, name| format!("agents/{agent}/homes/files?repository={repository}&name={name}");
    let saved = |save| {
        let result = json!({ "saved": { "save": save, "bytes": 4, "used": 4, "exact": true, "recent": true, "last": false, "readErrors": false } });
        json!({ "homeId": home, "ticket": before, "repository": repository, "result": result })
    };
    let forged = saved(json!("0".repeat(64)));

    own.post("agents/dev/homes/reports", saved(last)).await.is(204);
    assert!(
        other
            .post("agents/dev-2/homes/jobs", ask.clone())
            .await
            .ok(200)
            .is_null()
    );
    other.post("agents/dev/homes/jobs", ask).await.is(403);
    other
        .post("agents/dev-2/homes/reports", forged.clone())
        .await
        .is(409);
    for path in [file("dev", "config"), file("dev-2", "config")] {
        other.get(&path).await.is(403);
        other.put(&path, json!("forged")).await.is(403);
    }
    own.get(&file("dev", "../regent-store-id")).await.is(400);
    let misnamed = format!(
        "agents/dev/homes/files?repository={repository}&name=index/{}",
        "0".repeat(64)
    );
    own.put(&misnamed, json!("forged")).await.is(400);
    own.delete(&file("dev", "config")).await.is(405);
    own.send(own.request(Method::PUT, &file("dev", "config")).body("forged"))
        .await
        .is(204);
    assert_eq!(
        applied_index(&dev).await,
        before,
        "an unchanged home and refusals need no entry"
    );
    assert_eq!(exported(&dev, "work@first", "cat file"), "one\n");

    run(&dev, "agent drain dev");
    runs_on(&dev, "s", "dev-2").await;
    own.post("agents/dev/homes/reports", forged).await.is(409);
    own.get(&file("dev", "config")).await.is(403);
    assert_eq!(exported(&dev, "work", "cat file"), "one\n");
}

/// Regression: reports of saves that did not exist pushed the real ones out of the history.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn save_whose_list_names_no_snapshot_is_refused() {
    let dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home snapshot work first");
    let own = as_leading_connection(&dev, "dev");
    let home = dev.json(&["home", "describe", "work"])["id"].clone();
    let ask = json!({ "homeId": home, "periodic": true });
    let job = own.post("agents/dev/homes/jobs", ask).await.ok(200);
    let repository = job["repository"]["id"].as_str().unwrap();
    let file = |name: &str| format!("agents/dev/homes/files?repository={repository}&name={name}");

    // A valid list that has only the configuration and the previous list.
    let previous = job["repository"]["list"].as_str().unwrap();
    let lines = own.request(Method::GET, &file(previous)).send().await.unwrap();
    let lines = lines.text().await.unwrap();
    let config = lines.lines().find(|line| line.ends_with("config")).unwrap();
    let list = format!(
        "{config}\n{}  {previous}\n",
        previous.strip_prefix("lists/").unwrap()
    );
    let hash = ring::digest::digest(&ring::digest::SHA256, list.as_bytes());
    let name = format!(
        "lists/{}",
        hash.as_ref()
            .iter()
            .fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"))
    );
    own.send(own.request(Method::PUT, &file(&name)).body(list))
        .await
        .is(204);

    let before = dev.json(&["home", "history", "work"]);
    let saved = json!({ "save": "0".repeat(64), "bytes": 4, "used": 4, "exact": true, "recent": true, "last": false, "readErrors": false });
    let report = json!({ "homeId": home, "ticket": job["ticket"], "repository": repository, "list": name, "result": { "saved": saved } });
    assert!(own.post("agents/dev/homes/reports", report).await.status >= 400);
    assert_eq!(dev.json(&["home", "history", "work"]), before);
}

/// Returns the repository and the id of the last save of the home `work`.
fn last_save(dev: &Dev) -> (String, serde_json::Value) {
    let key = dev.json(&["home", "key", "work"]);
    let (_, repository) = key["repository"].as_str().unwrap().rsplit_once('/').unwrap();
    (repository.to_owned(), key["save"].clone())
}

/// Returns the API as a compromised agent has it. Derives the key of its connection as a node does.
fn as_leading_connection(dev: &Dev, id: &str) -> Api {
    let secret = std::fs::read_to_string(dev.path().join("cluster.secret")).unwrap();
    let epoch = &dev.json(&["agent", "get", id])["epoch"];
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.trim().as_bytes());
    let key = hmac::sign(&secret, format!("regent connection key {id} {epoch}").as_bytes());
    dev.api(0)
        .with_token(run(dev, &format!("agent token {id}")).trim())
        .with_connection_key(&URL_SAFE_NO_PAD.encode(key))
}
