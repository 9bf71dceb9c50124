//! Saves in a bucket, of busy programs, without root and on a full store. `steps` has faults at each step of a move.

mod steps;

use regent_harness::docker::Engine;
use regent_harness::{Dev, eventually, free_address, require_namespaces, require_programs, require_sandbox};
use serde_json::json;

use crate::homes::{begin_restore, run, shell};
use crate::recovery::set;
use crate::saves::recovery::{back_up, in_manifest, last_saves_return, save};
use crate::saves::{
    apply, drop_store, exported, files_follow, on_host, restic_restores, runs_on, start, wait_for,
};

const KEEPS_VERSIONS: &str = "store_keeps_versions";

/// Moves money between 2,000 accounts for ever. Each start first records their sum.
const TRANSFERS: &str = "
import random, sqlite3
db = sqlite3.connect('bank.db', isolation_level=None)
db.executescript('pragma journal_mode = wal; pragma synchronous = off; create table if not exists a (n, pad)')
if not db.execute('select count(*) from a').fetchone()[0]:
    db.executemany('insert into a values (100, ?)', [('x' * 1000,)] * 2000)
print('sum', db.execute('select sum(n) from a').fetchone()[0], flush=True)
while True:
    x, y = random.sample(range(1, 2001), 2)
    db.executescript(f'begin; update a set n = n - 1 where rowid = {x}; update a set n = n + 1 where rowid = {y}; commit')
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Garage and restic"]
async fn bucket_is_a_store() {
    require_programs(&["garage"]);
    let (address, key, secret) = (free_address(), format!("GK{}", "1".repeat(24)), "2".repeat(64));
    let endpoint = format!("http://{address}");
    let env = [
        // Regression: the address for restic was the general one, although this one takes precedence.
        ("AWS_ENDPOINT_URL_S3", &*endpoint),
        ("AWS_ENDPOINT", "http://127.0.0.1:1"),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", &key),
        ("AWS_SECRET_ACCESS_KEY", &secret),
    ];
    let mut dev = Dev::start_with_env(&["--nodes", "1", "--agents", "2", "--host-timeout", "5s"], &env);
    let folder = dev.path().join("garage");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/garage.sh");
    let command = [
        script.to_owned(),
        folder.display().to_string(),
        address.clone(),
        free_address(),
    ];
    dev.spawn("garage", &command);
    eventually("the bucket", async || {
        folder.join("bucket.env").exists().then_some(())
    })
    .await;
    set(
        &mut dev.file.nodes[0].command,
        "--home-store",
        "s3://homes/of/regent",
    );
    restart_with_other_store(&mut dev).await;
    apply(&dev, json!({})).await;
    files_follow(&mut dev, [0, 1]).await;
    // Garage gives each file a version, but keeps no deleted one.
    assert!(!run(&dev, "cluster status -o json").contains(KEEPS_VERSIONS));
    assert_eq!(on_host(&dev, "ls home-store"), "regent-store-id\n");
    let exports = env.map(|(name, value)| format!("export {name}={value}\n"));
    dev.write_secret("bucket.env", &exports.concat());
    for agent in &dev.file.agents {
        run(&dev, &format!("agent uncordon {}", agent.id));
    }
    last_saves_return(&mut dev).await;
    restic_restores(
        dev,
        &format!("export AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO and curl"]
async fn status_names_a_bucket_that_keeps_erased_files() {
    require_programs(&["minio", "curl"]);
    let address = free_address();
    let endpoint = format!("http://{address}");
    let env = [
        ("AWS_ENDPOINT", &*endpoint),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "minioadmin"),
        ("AWS_SECRET_ACCESS_KEY", "minioadmin"),
    ];
    let mut dev = Dev::start_with_env(&["--nodes", "1"], &env);
    let server = format!(
        "env MINIO_UPDATE=off MINIO_BROWSER=off minio server --address {address} {}/minio",
        dev.path().display()
    );
    dev.spawn("minio", &server.split(' ').map(str::to_owned).collect::<Vec<_>>());
    let put = "curl -fsS --noproxy '*' --retry 60 --retry-delay 1 --retry-all-errors --aws-sigv4 aws:amz:us-east-1:s3 \
               --user minioadmin:minioadmin -H x-amz-content-sha256:UNSIGNED-PAYLOAD -X PUT";
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    on_host(
        &dev,
        &format!("{put} {endpoint}/homes; {put} {endpoint}/homes?versioning= -d '{versioning}'"),
    );
    // Regression: MinIO still lists an erased repository, which the status called unknown.
    let [erased, foreign] = ["1-1-1-0123456789abcdef", "2-2-2-0123456789abcdef"];
    for (method, repository) in [("PUT", erased), ("DELETE", erased), ("PUT", foreign)] {
        on_host(
            &dev,
            &format!("{put} -X {method} {endpoint}/homes/{repository}/config -d ''"),
        );
    }
    set(&mut dev.file.nodes[0].command, "--home-store", "s3://homes");
    restart_with_other_store(&mut dev).await;
    let cluster = wait_for(&dev, "cluster", |cluster| {
        let status = cluster.to_string();
        status.contains(KEEPS_VERSIONS) && status.contains("unknown_repositories")
    })
    .await
    .to_string();
    assert!(
        cluster.contains(foreign) && !cluster.contains(erased),
        "{cluster}"
    );
}

/// Regression: the error spoke of a rename.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace"]
async fn status_names_a_folder_without_hard_links() {
    require_programs(&["strace"]);
    let mut dev = Dev::start_with(&["--nodes", "1"]);
    let folder = dev.path().join("no-links").display().to_string();
    let mut command = dev.file.nodes[0].command.clone();
    set(&mut command, "--home-store", &folder);
    let strace = "strace -D -f --seccomp-bpf -o /dev/null -e trace=linkat -e inject=linkat:error=EPERM";
    command.splice(..0, strace.split(' ').map(str::to_owned));
    drop_store(&mut dev, 0).await;
    dev.file.nodes[0].command = command;
    dev.kill_node(0);
    dev.restart_node(0);
    eventually("the node", async || dev.client().readyz().await.ok()).await;
    wait_for(&dev, "cluster", |cluster| {
        cluster.to_string().contains("has no hard links")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and minutes"]
async fn database_survives_twenty_lost_machines() {
    let mut dev =
        start(json!({ "command": ["/usr/bin/python3", "-c", TRANSFERS], "saveInterval": "5s", "restoreExact": true })).await;
    run(
        &dev,
        "session create idle --name s --home work --on-host-lost replace --wait",
    );
    for round in 0..=20 {
        let log = eventually("the sum", async || {
            Some(dev.cli(&["session", "logs", "s"]).1).filter(|log| log.ends_with('\n'))
        })
        .await;
        assert_eq!(log, "sum 200000\n", "after {round} losses");
        let before = dev.json(&["session", "get", "s"]);
        wait_for(&dev, "sessions/s", |session| {
            session["savedAt"] != before["savedAt"]
        })
        .await;
        let lost = usize::from(before["agentId"] != "dev");
        let [gone, other] = [lost, 1 - lost].map(|n| dev.file.agents[n].id.clone());
        dev.kill_agent(lost);
        regent_harness::end_processes_mentioning(&format!("{}/agent-{gone}/", dev.path().display()));
        on_host(&dev, &format!("rm -r agent-{gone}"));
        eventually("the loss", async || {
            dev.client().declare_agent_lost(&gone, false).await.ok()
        })
        .await;
        runs_on(&dev, "s", other.as_str()).await;
        dev.restart_agent(lost);
        dev.agent_online(&gone).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox"]
async fn files_follow_a_sandbox_without_root() {
    require_sandbox();
    let mut dev = Dev::start_with(&["--nodes", "1", "--host-timeout", "5s"]);
    apply(&dev, json!({})).await;
    run(&dev, "agent cordon dev");
    let unshare = "unshare --user --map-user 1000 --map-group 1000";
    dev.file.agents[0]
        .command
        .splice(..0, unshare.split(' ').map(str::to_owned));
    for id in ["one", "two"] {
        dev.add_agent(id, &["--isolation", "sandbox"]).await;
        dev.agent_online(&id.parse().unwrap()).await;
    }
    files_follow(&mut dev, [1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn only_an_exclusive_container_is_not_paused() {
    let engine = Engine::start();
    let dev = Dev::start_with_env(
        &["--nodes", "1", "--runtime", "docker"],
        &[("DOCKER_HOST", &engine.host)],
    );
    let program = "cd; while echo >> a; do echo >> z; done";
    apply(
        &dev,
        json!({ "baseImage": "regent-test:1", "command": ["sh", "-c", program] }),
    )
    .await;
    for (name, flag, is_exact) in [("shared", "", true), ("only", " --exclusive", false)] {
        run(
            &dev,
            &format!("session create idle --name {name} --home {name} --wait{flag}"),
        );
        // On a busy machine, a pause can end too early, or the program gets no time during a save.
        let snapshot = (0..10).find(|n| {
            run(&dev, &format!("home snapshot {name} n{n}"));
            dev.json(&["home", "describe", name])["snapshots"][n]["exact"] == is_exact
        });
        let lead = exported(
            &dev,
            &format!("{name}@n{}", snapshot.unwrap()),
            "echo $(($(wc -c < a) - $(wc -c < z)))",
        );
        assert!(!is_exact || ["0\n", "1\n"].contains(&&*lead), "{lead}");
        run(&dev, &format!("session delete {name} --wait"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "part of the suite"]
async fn status_names_a_home_whose_save_hangs() {
    let dev = start(json!({ "saveInterval": "5s" })).await;
    run(&dev, "session create idle --name s --home work --wait");
    run(&dev, "home snapshot work first");
    // The agent's next job waits for this pipe.
    on_host(
        &dev,
        "set agent-dev/saves/*.json; cp $1 note; mkfifo pipe; ln -f pipe $1",
    );
    shell(&dev, "s", "echo late > file");
    wait_for(&dev, "cluster", |status| {
        status["problems"].to_string().contains("three intervals")
    })
    .await;
    on_host(&dev, "cat note > pipe");
    wait_for(&dev, "cluster", |status| status["problems"] == json!([])).await;
    assert_eq!(exported(&dev, "work", "cat file"), "late\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "part of the suite"]
async fn only_an_admin_ends_the_wait_for_unreadable_manifests() {
    let mut dev = start(json!({})).await;
    run(&dev, "session create idle --name s --home s --wait");
    save(&dev, "s", "monday");
    let backup = back_up(&dev);
    save(&dev, "s", "tuesday");
    in_manifest(&dev, "tuesday").await;
    on_host(
        &dev,
        "cd home-store; ls manifests > ../folder; mv manifests/* manifests/other",
    );
    begin_restore(&mut dev, &backup);
    eventually("the node", async || dev.client().readyz().await.ok()).await;
    wait_for(&dev, "cluster", |status| {
        status["problems"].to_string().contains("another recovery key")
    })
    .await;

    on_host(
        &dev,
        "cd home-store/manifests; echo | tee -a other/homes/*; mv other $(cat ../../folder)",
    );
    let status = wait_for(&dev, "cluster", |status| {
        status["problems"].to_string().contains("is damaged")
    })
    .await;
    assert!(
        dev.cli_error(&["home", "snapshot", "s", "early"])
            .contains("waits for stores")
    );
    run(
        &dev,
        &format!(
            "cluster give-up-store {}",
            status["awaitedStores"][0].as_str().unwrap()
        ),
    );
    run(&dev, "cluster confirm-accounts");
    wait_for(&dev, "cluster", |status| status["problems"] == json!([])).await;
    in_manifest(&dev, "monday").await;
}

/// Regression: each attempt uploaded the same files again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and restic"]
async fn retry_reuses_the_packs_of_the_failed_save() {
    require_namespaces();
    require_programs(&["restic"]);
    let mut dev = start(json!({})).await;
    let filler = use_small_store(&mut dev).await;
    run(&dev, "session create idle --name s --home work --wait");
    run(&dev, "home snapshot work first");
    on_host(&dev, &format!("fallocate -l 50M {filler}"));
    let sum = shell(&dev, "s", "head -c 60M /dev/urandom > large; cksum large");
    assert!(
        dev.cli_error(&["home", "snapshot", "work", "second"])
            .contains("is full")
    );
    on_host(&dev, &format!("rm {filler}"));
    run(&dev, "home snapshot work second");
    assert_eq!(exported(&dev, "work@second", "cksum large"), sum);

    let key = run(&dev, "home key work@second");
    let in_repository = |script| on_host(&dev, &format!("{key}cd $(dirname {filler})/*-*/; {script}"));
    let mebibytes: u64 = in_repository("du -sm . | cut -f 1").trim().parse().unwrap();
    assert!(mebibytes < 70, "{mebibytes}");
    in_repository("restic -r . --no-cache --no-lock check --read-data");
    // Mirrors get only the files that a list names.
    in_repository("for pack in data/*/*; do grep -q $pack lists/* || exit 1; done");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "part of the suite"]
async fn changed_exclusions_drop_no_files() {
    let dev = start(json!({})).await;
    run(&dev, "session create idle --name s --home work --wait");
    run(&dev, "home snapshot work first");
    shell(&dev, "s", "mkdir .cache; echo kept | tee file .cache/other");
    let spec = json!({ "command": ["true"], "saveExclude": ["file"] });
    dev.api(0)
        .put(
            "templates/idle",
            json!({ "metadata": { "name": "idle" }, "spec": spec }),
        )
        .await
        .ok(200);
    run(&dev, "session delete s --wait");
    run(&dev, "agent drain dev --wait");
    assert_eq!(exported(&dev, "work", "cat file .cache/other"), "kept\nkept\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn full_store_stops_the_drain_and_not_the_session() {
    require_namespaces();
    let mut dev = start(json!({})).await;
    let filler = use_small_store(&mut dev).await;
    on_host(&dev, &format!("fallocate -l 88000000 {filler}"));
    run(&dev, "session create idle --name s --on-host-lost replace --wait");
    let sum = shell(&dev, "s", "head -c 20000000 /dev/urandom > large; cksum large");
    run(&dev, "agent drain dev --deadline 1s");
    let told = wait_for(&dev, "sessions/s", |session| {
        session["reason"].to_string().contains("the store is full")
    })
    .await;
    assert_eq!(
        (&told["state"], &told["generation"]),
        (&json!("running"), &json!(1))
    );
    // A write fails at once, but the node records a full store only at its next check.
    eventually("the metric of full stores", async || {
        (dev.api(0).metric("regent_home_stores_full", "").await == 1).then_some(())
    })
    .await;
    std::fs::remove_file(filler).unwrap();
    runs_on(&dev, "s", "dev-2").await;
    assert_eq!(shell(&dev, "s", "cksum large"), sum);
}

/// The restore filled the disk. The agent then became unhealthy, deleted its copy, and was chosen again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn small_agent_gets_a_home_only_if_it_fits() {
    require_namespaces();
    let mut dev = Dev::single();
    apply(&dev, json!({})).await;
    run(
        &dev,
        "session create idle --name s --home work --on-host-lost replace --wait",
    );
    shell(
        &dev,
        "s",
        "yes | head -c 30M > a; cp a b; ln a link; truncate -s 80M holes",
    );
    add_small_agent(&mut dev, &[]).await;
    run(&dev, "agent drain dev");
    wait_for(&dev, "sessions/s", |session| {
        session["reason"].to_string().contains("too little room")
    })
    .await;
    shell(&dev, "s", "rm b");
    run(&dev, "home snapshot work smaller");
    runs_on(&dev, "s", "small").await;
    assert!(!dev.agent_log(1).contains("cannot start sessions"));
}

/// Two restores filled the disk together, and kept their halves. A revert deleted files and then refused to write any.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn small_agent_takes_one_of_two_homes_and_reverts_it() {
    take_one_of_two_homes(&[]).await;
}

/// The kernel reported the full disk before the restore did, and the halves stayed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn small_agent_without_reserve_takes_one_of_two_homes() {
    take_one_of_two_homes(&["--disk-reserve", "0"]).await;
}

async fn take_one_of_two_homes(flags: &[&str]) {
    require_namespaces();
    let mut dev = Dev::start_with(&["--nodes", "1", "--host-timeout", "5s"]);
    apply(&dev, json!({})).await;
    for (name, script) in [
        ("a", "yes | head -c 35M > big"),
        ("b", "yes | head -c 35M > big"),
        ("c", "seq 1500 | xargs touch"),
    ] {
        run(
            &dev,
            &format!("session create idle --name {name} --home {name} --on-host-lost replace --wait"),
        );
        shell(&dev, name, &format!("{script}; echo one > file"));
        assert_eq!(dev.cli(&["home", "snapshot", name, "first"]).0, 0);
    }
    dev.kill_agent(0);
    add_small_agent(&mut dev, flags).await;
    let has_arrived = |name: &&str| {
        let session = dev.json(&["session", "get", name]);
        session["agentId"] == "small" && session["state"] == "running"
    };
    let name = eventually("one home", async || ["a", "b"].into_iter().find(has_arrived)).await;
    wait_for(&dev, "sessions/c", |session| {
        session["reason"].to_string().contains("inodes")
    })
    .await;
    let copies = async || {
        (shell(&dev, name, "find ../.. -name big -o -name 1 2>/dev/null | wc -l") == "1\n").then_some(())
    };
    eventually("the deletion of the other copies", copies).await;

    shell(
        &dev,
        name,
        "echo two > file; fallocate -l $(($(df -k --output=avail . | tail -1) - 3500))K ../../../filler",
    );
    assert_eq!(dev.cli(&["home", "revert", name, "first"]).0, 0);
    runs_on(&dev, name, "small").await;
    assert_eq!(shell(&dev, name, "cat file"), "one\n");
}

/// Adds the agent `small`, with a disk of 60 MiB and 1,000 inodes.
async fn add_small_agent(dev: &mut Dev, flags: &[&str]) {
    let data = dev.path().join("agent-small").display().to_string();
    let mount =
        format!("mount --mkdir -t tmpfs -o size=60m,nr_inodes=1000,mode=700 tmpfs {data}; exec \"$@\"");
    dev.file.agents[0].command.splice(
        ..0,
        ["unshare", "--mount", "sh", "-ec", &mount, "sh"].map(str::to_owned),
    );
    dev.add_agent("small", flags).await;
}

/// Gives the node a store of 100 MiB. Returns the path for a file that fills it.
async fn use_small_store(dev: &mut Dev) -> String {
    let store = dev.path().join("home-store").display().to_string();
    let mount = format!("mount -t tmpfs -o size=100m tmpfs {store}; exec \"$@\"");
    dev.file.nodes[0].command.splice(
        ..0,
        ["unshare", "--mount", "sh", "-ec", &mount, "sh"].map(str::to_owned),
    );
    restart_with_other_store(dev).await;
    format!("/proc/{}/root{store}/filler", dev.file.nodes[0].pid)
}

async fn restart_with_other_store(dev: &mut Dev) {
    (0..dev.file.agents.len()).for_each(|n| dev.kill_agent(n));
    wait_for(dev, "agents", |list| !list.to_string().contains("online")).await;
    // First without a store, so that the record of the new one can be awaited.
    let command = dev.file.nodes[0].command.clone();
    drop_store(dev, 0).await;
    dev.file.nodes[0].command = command;
    dev.kill_node(0);
    dev.restart_node(0);
    let is_recorded = async || {
        dev.client()
            .cluster()
            .await
            .ok()
            .filter(|cluster| !cluster.home_stores.is_empty())
    };
    eventually("the new store", is_recorded).await;
    for n in 0..dev.file.agents.len() {
        dev.restart_agent(n);
        dev.agent_online(&dev.file.agents[n].id).await;
    }
}
