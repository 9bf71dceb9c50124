//! No home goes back in time unnoticed, and its owner gets earlier files back without help.

use serde_json::json;

use super::faults::create;
use super::{exported, on_host, runs_on, snapshot, start, wait_for};
use crate::homes::{run, shell};

/// Regression: the files on a disk that was mounted again became the latest save.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn older_disk_is_rescued_and_not_used() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    run(&dev, "home snapshot work one");
    shell(&dev, "s", "echo unsaved > lost");
    on_host(&dev, "cp -a agent-dev/homes disk");
    shell(&dev, "s", "rm lost; echo two > later");
    run(&dev, "session delete s --wait");
    run(&dev, "home snapshot work two");

    on_host(&dev, "mv agent-dev/homes under; mv disk agent-dev/homes");
    run(&dev, "session create idle --name s --home work");
    let session = wait_for(&dev, "sessions/s", |session| session["state"] == "running").await;
    assert_eq!(shell(&dev, "s", "ls"), "file\nlater\n");
    assert!(
        session["reason"].to_string().contains("snapshot rescued-"),
        "{session}"
    );
    assert_eq!(
        exported(&dev, &snapshot(&dev, "rescued-").await, "cat lost"),
        "unsaved\n"
    );
}

/// Regression: a wake used the older files without a word, and saved them as the current state.
#[tokio::test(flavor = "multi_thread")]
async fn wake_does_not_use_an_older_disk() {
    let dev = start(json!({ "command": ["sleep", "1000"], "hibernate": "restart" })).await;
    create(&dev);
    run(&dev, "session hibernate s --wait");
    run(&dev, "home snapshot work one");
    on_host(&dev, "cp -a agent-dev/homes disk");
    run(&dev, "session wake s --wait");
    shell(&dev, "s", "echo two > later");
    run(&dev, "session hibernate s --wait");
    run(&dev, "home snapshot work two");

    on_host(&dev, "mv agent-dev/homes under; mv disk agent-dev/homes");
    run(&dev, "session wake s");
    wait_for(&dev, "sessions/s", |session| session["state"] == "running").await;
    assert_eq!(shell(&dev, "s", "ls"), "file\nlater\n");
}

/// Regression: a file that was deleted this morning needed an admin with restic.
#[tokio::test(flavor = "multi_thread")]
async fn owner_fetches_a_deleted_file_without_a_session() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    shell(
        &dev,
        "s",
        "mkdir -p a/b; echo draft > a/b/text; ln a/b/text a/z; ln -s / a/root",
    );
    dev.api(0).post("homes/work/save", json!({})).await.ok(202);
    wait_for(&dev, "homes/work", |home| home["saving"] == false).await;
    let morning = format!(
        "work@{}",
        dev.json(&["home", "history", "work"])[0]["name"]
            .as_str()
            .unwrap()
    );
    shell(&dev, "s", "rm -r a");
    run(&dev, "session delete s --wait");
    run(&dev, "home snapshot work evening");
    run(&dev, "home delete work");
    run(&dev, "home undelete work");

    assert_eq!(run(&dev, "home ls work -o name"), "file\n");
    assert_eq!(
        run(&dev, &format!("home ls {morning}:~/a -o name")),
        "b\nroot\nz\n"
    );
    let folder = dev.path().display();
    for (path, local) in [(":a/z", "one"), (":a/b/", "."), ("", "all")] {
        run(&dev, &format!("home cp {morning}{path} {folder}/{local}"));
    }
    assert_eq!(on_host(&dev, "cat one b/text all/a/z"), "draft\n".repeat(3));
    for path in ["a/root/etc", "..", "file/x"] {
        assert!(
            dev.cli_error(&["home", "ls", &format!("{morning}:{path}")])
                .contains("no such file")
        );
    }
    run(&dev, &format!("home revert {}", morning.replace('@', " ")));
    assert_eq!(exported(&dev, "work", "cat a/z"), "draft\n");
}

/// Regression: the destination `s:` became a local file of that name.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn saved_files_are_copied_into_a_session() {
    let dev = start(json!({})).await;
    create(&dev);
    shell(&dev, "s", "mkdir a; echo one > a/b");
    run(&dev, "home snapshot work first");
    shell(&dev, "s", "rm -r a file");
    for (path, to) in [(":file", "s:"), (":file", "s:other"), (":a", "s:"), ("", "s:all")] {
        run(&dev, &format!("home cp work@first{path} {to}"));
    }
    assert_eq!(shell(&dev, "s", "cat file other a/b all/a/b"), "one\n".repeat(4));
}

/// Regression: the copy failed with "the archive is empty".
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn save_of_an_empty_home_is_used_like_any_other() {
    let dev = start(json!({ "command": ["sleep", "1000"] })).await;
    create(&dev);
    shell(&dev, "s", "find . -mindepth 1 -delete");
    run(&dev, "home snapshot work empty");
    assert_eq!(run(&dev, "home ls work@empty -o name"), "");

    run(&dev, &format!("home cp work@empty {}/copy", dev.path().display()));
    assert_eq!(on_host(&dev, "find copy -type d -empty"), "copy\n");
    run(&dev, "home cp work@empty:. s:copy");
    assert_eq!(shell(&dev, "s", "find copy -type d -empty"), "copy\n");

    run(&dev, "session delete s --wait");
    run(&dev, "home revert work empty");
    assert_eq!(exported(&dev, "work", "ls -A"), "");
}

/// Regression: the export of a save without a large sparse file exited with 0.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn export_of_a_partial_save_fails_and_names_the_files() {
    let dev = start(json!({})).await;
    create(&dev);
    shell(&dev, "s", "truncate -s 1T sparse");
    let export = dev.command_at(0, &["home", "export", "work"]).output().unwrap();
    let told = String::from_utf8_lossy(&export.stderr);
    assert_eq!(export.status.code(), Some(1), "{told}");
    assert!(told.lines().last().unwrap().contains("~/sparse"), "{told}");
    assert!(regent_harness::untar(&export.stdout).path().join("file").exists());

    let copy = dev.path().join("copy");
    let told = dev.cli_error(&["home", "cp", "work", copy.to_str().unwrap()]);
    assert!(told.contains("~/sparse") && copy.join("file").exists(), "{told}");
}

/// Regression: one damaged pack cost all files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn owner_gets_the_files_that_are_not_damaged() {
    let mut dev = start(json!({})).await;
    create(&dev);
    run(&dev, "home snapshot work one");
    shell(&dev, "s", "head -c 100000 /dev/urandom > .new; mv .new broken");
    run(&dev, "home snapshot work two");
    on_host(&dev, "rm $(ls -S home-store/*/data/*/* | head -n 1)");
    dev.kill_agent(0);
    wait_for(&dev, "sessions/s", |session| {
        session["reason"].to_string().contains("--skip-damaged")
    })
    .await;
    assert!(
        dev.cli_error(&["home", "export", "work@two"])
            .contains("--skip-damaged")
    );
    let archive = dev
        .command_at(0, &["home", "export", "work@two", "--skip-damaged"])
        .output()
        .unwrap();
    let folder = regent_harness::untar(&archive.stdout);
    assert_eq!(
        on_host(
            &dev,
            &format!("cd {}; cat file DAMAGED-FILES.txt", folder.path().display())
        ),
        "one\nbroken\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn sessions_leave_a_lost_machine_without_an_operator() {
    let mut dev = start(json!({ "onHostLost": "restore" })).await;
    run(&dev, "agent cordon dev-2");
    for (name, flag) in [("person", ""), ("database", " --on-host-lost wait")] {
        run(
            &dev,
            &format!("session create idle --name {name} --home {name} --wait{flag}"),
        );
        shell(&dev, name, "echo saved > file");
        run(&dev, &format!("home snapshot {name} first"));
    }
    run(&dev, "agent uncordon dev-2");
    dev.kill_agent(0);
    runs_on(&dev, "person", "dev-2").await;
    assert!(
        dev.json(&["session", "get", "database"])["next"]
            .to_string()
            .contains("--from-save")
    );
    run(&dev, "session restart database --from-save --wait");
    for name in ["person", "database"] {
        assert_eq!(shell(&dev, name, "cat file"), "saved\n");
    }
}

/// Regression: a user who had lost access to an agent could still export her home, and read her last output.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn lost_access_to_the_agent_ends_all_reads() {
    let dev = start(json!({ "command": ["sh", "-c", "echo secret | tee file; exit 1"] })).await;
    let admin = dev.api(0);
    admin
        .post(
            "users",
            json!({ "username": "anna", "password": "a long password" }),
        )
        .await
        .ok(201);
    let token = admin.post("tokens", json!({ "user": "anna" })).await.ok(201);
    let anna = dev.api(0).with_token(token["token"].as_str().unwrap());
    anna.post(
        "sessions",
        json!({ "template": "idle", "name": "s", "home": "work" }),
    )
    .await
    .ok(202);
    let home = wait_for(&dev, "homes/work?user=anna", |home| {
        home["savedAt"].is_string() && home["session"].is_null()
    })
    .await;
    anna.get("homes/work/files").await.ok(200);
    assert!(anna.get("sessions/s").await.ok(200)["lastOutput"].is_string());

    let reserved = json!({ "agentId": home["agentId"], "platform": "process", "allowedUsers": ["admin"] });
    admin.post("agents/register", reserved).await.ok(200);
    for read in ["files", "export", "key"] {
        anna.get(&format!("homes/work/{read}")).await.is(403);
    }
    // On another agent, she could read the files again.
    anna.post("homes/work/clone", json!({ "name": "other" }))
        .await
        .is(403);
    anna.post("sessions/s/restart", json!({})).await.is(409);
    for path in ["sessions/s", "sessions"] {
        assert!(
            !anna.get(path).await.ok(200).to_string().contains("secret\\n"),
            "{path}"
        );
    }
    assert!(anna.get("sessions/s").await.ok(200)["lastOutput"].is_null());
}
