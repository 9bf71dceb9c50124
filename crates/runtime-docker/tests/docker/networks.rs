//! Networks of users: their number, their subnets and their removal.

use std::io::Write as _;
use std::process::{Command, Stdio};

use futures::{StreamExt as _, stream};
use regent_harness::docker::Engine;
use regent_harness::eventually;
use regent_runtime::{HibernateMode, Runtime as _, StartSpec};
use regent_runtime_docker::DockerOptions;
use regent_types::template::Network;
use regent_types::{FencingToken, UserId};

use crate::agent::{PAGE, SLEEP, TestAgent, spec, stop, with_port};

/// Returns a session of the user with this id. All users have the same name, like a deleted user and a later one.
pub(crate) fn of_user(agent: &TestAgent<'_>, user: u64, script: &str) -> StartSpec {
    StartSpec {
        user_id: UserId(user),
        ..spec(&agent.id, &format!("{}-{user}", agent.id), script)
    }
}

/// Regression: a server outside reached the next user of a subnet through the connections of the previous one. And each restart
/// of a container left its connections in the machine's table, for five days.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn new_container_inherits_no_tracked_connections() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "tracked");
    let runtime = agent.open().await;
    let script = format!("nc 192.0.2.2 80 -e sleep 1000 & {SLEEP}");
    let tracked = || {
        let table = std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap();
        table.matches("dport=80 ").count()
    };
    let session = |user, name, script| StartSpec {
        user_id: UserId(user),
        ..spec(&agent.id, name, script)
    };
    runtime.start(&session(1, "stays", &script)).await.unwrap();
    // Without a filter, only the creation of the network deletes them.
    let of_another_user = StartSpec {
        network: Network::Outbound,
        ..session(3, "other", SLEEP)
    };
    for (previous, next) in [
        (session(1, "first", &script), session(1, "second", SLEEP)),
        (session(2, "gone", &script), of_another_user),
    ] {
        runtime.start(&previous).await.unwrap();
        eventually("both connections", || async { (tracked() == 2).then_some(()) }).await;
        stop(&runtime, &previous).await;
        runtime.start(&next).await.unwrap();
        assert_eq!(tracked(), 1, "after the start of {}", next.session);
    }
}

/// Regression: Docker 28 forwards queries from the machine's namespace, where the filter of the session did not count them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn queries_for_names_have_a_rate() {
    let engine = &Engine::start_with_resolv_conf();
    let agent = TestAgent::new(engine, "queries");
    let options = DockerOptions {
        connection_limit: regent_linux::firewall::ConnectionLimit(32.try_into().unwrap()),
        ..agent.options()
    };
    let runtime = agent.open_with(options).await;
    let spec = spec(&agent.id, "queries-1", SLEEP);
    runtime.start(&spec).await.unwrap();
    let began = std::time::Instant::now();
    let burst = "for _ in $(seq 200); do timeout 2 nslookup -type=a outside.test 2>&1 & done; wait";
    let answers = shell(&agent, &spec, burst).matches("192.0.2.2").count() as u64;
    // 32 at once, and one in each second.
    assert!(
        (1..=33 + began.elapsed().as_secs()).contains(&answers),
        "{answers}"
    );
}

/// Regression: Docker 20.10 opens its firewall while it creates any network. Users without a filter then reached each other.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn users_stay_apart_while_the_firewall_of_the_engine_is_open() {
    let engine = &Engine::start();
    let iptables = |arguments: &str| {
        let output = Command::new("iptables")
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let agent = TestAgent::new(engine, "apart");
    let runtime = agent.open().await;
    runtime.separate_users().await;

    let outbound = |user, name, script| StartSpec {
        user_id: UserId(user),
        network: Network::Outbound,
        ..spec(&agent.id, name, script)
    };
    runtime
        .start(&with_port(outbound(1, "server", PAGE), 8080))
        .await
        .unwrap();
    runtime.start(&outbound(1, "own", SLEEP)).await.unwrap();
    runtime.start(&outbound(2, "other", SLEEP)).await.unwrap();
    engine.docker(&["network", "create", "site"]);
    let of_site = engine.docker(&["run", "-d", "--network", "site", "regent-test:1", "sleep", "1000"]);
    iptables("-I FORWARD -j ACCEPT");
    // Docker 28 also drops packets here.
    iptables("-t raw -I PREROUTING -j ACCEPT");

    let reaches = |container: &str, host: &str, port| {
        let connect = ["exec", container, "nc", "-w", "2", host, port, "-e", "true"];
        engine.docker_output(&connect).status.success()
    };
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let server = engine.docker(&["inspect", "--format", address, &agent.container("server")]);
    let [own, other] = ["own", "other"].map(|name| agent.container(name));
    let clients = [&of_site, &own, &other];
    assert_eq!(
        clients.map(|client| reaches(client, &server, "8080")),
        [true, true, false]
    );
    assert!(reaches(&other, "outside.test", "80"));
}

/// Regression: without its rule, the agent only logged a warning.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn no_session_gets_a_network_without_the_agents_rule() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "ruleless");
    let runtime = agent.open().await;
    let session = |name, network| StartSpec {
        network,
        hibernate: Some(HibernateMode::Pause),
        ..spec(&agent.id, name, SLEEP)
    };
    let (asleep, outbound) = (
        session("asleep", Network::Outbound),
        session("new", Network::Outbound),
    );
    runtime.start(&asleep).await.unwrap();
    runtime.hibernate(&asleep.session_ref()).await.unwrap();

    // Only its owner can change this table, which ends with that process.
    let mut owner = Command::new("nft");
    owner.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = owner.spawn().unwrap();
    writeln!(
        owner.stdin.as_ref().unwrap(),
        "add table inet regent {{ flags owner; }}"
    )
    .unwrap();
    eventually("the table", async || {
        let list = Command::new("nft")
            .args(["list", "table", "inet", "regent"])
            .output();
        list.unwrap().status.success().then_some(())
    })
    .await;
    runtime.separate_users().await;
    for refused in [
        runtime.start(&outbound).await,
        runtime.wake(&asleep.session_ref()).await,
    ] {
        let text = format!("{refused:?}");
        assert!(
            text.contains("nftables") && text.contains("cannot separate"),
            "{text}"
        );
    }
    let alone = session("alone", Network::None);
    runtime.start(&alone).await.unwrap();
    runtime.hibernate(&alone.session_ref()).await.unwrap();
    runtime.wake(&alone.session_ref()).await.unwrap();

    // Closes its input.
    owner.wait().unwrap();
    runtime.start(&outbound).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn subnets_avoid_networks_and_routes_until_none_is_left() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "subnets");
    engine.docker(&["network", "create", "--subnet", "10.99.0.0/23", "foreign"]);
    let route = ["route", "add", "10.99.2.128/25", "via", "192.0.2.2"];
    assert!(Command::new("ip").args(route).status().unwrap().success());
    let options = DockerOptions {
        subnet_pools: vec!["10.99.0.0/22".parse().unwrap()],
        ..agent.options()
    };
    let runtime = agent.open_with(options).await;
    let [first, second] = [1, 2].map(|user| with_port(of_user(&agent, user, PAGE), 8080));
    let url = runtime.start(&first).await.unwrap().url;
    assert_eq!(url.as_deref(), Some("http://10.99.3.2:8080/"));
    let refused = runtime.start(&second).await.unwrap_err();
    assert!(refused.to_string().contains("docker-subnet-pool"), "{refused}");
    assert_eq!(agent.leftovers("subnets-2"), [""; 0]);
    stop(&runtime, &first).await;
    assert_eq!(runtime.start(&second).await.unwrap().url, url);
    stop(&runtime, &second).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn network_exists_as_long_as_a_container_needs_it() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "sweep");
    let runtime = agent.open().await;
    let [asleep, crashed] = [1, 2].map(|user| of_user(&agent, user, SLEEP));
    runtime.start(&asleep).await.unwrap();
    runtime.hibernate(&asleep.session_ref()).await.unwrap();
    let needed = agent.networks();

    let broken = StartSpec {
        command: "/no/such/program".to_owned(),
        ..of_user(&agent, 3, "")
    };
    runtime.start(&broken).await.unwrap_err();
    assert_eq!(agent.networks(), needed, "after a failed start");

    // The same remains as after a crash during a stop.
    runtime.start(&crashed).await.unwrap();
    engine.docker(&["rm", "--force", &agent.container("sweep-2")]);
    agent.open().await.take_over(FencingToken(1)).await.unwrap();
    eventually("the removal after a takeover", async || {
        (agent.networks() == needed).then_some(())
    })
    .await;

    runtime.wake(&asleep.session_ref()).await.unwrap();
    stop(&runtime, &asleep).await;
    assert_eq!(agent.networks(), [""; 0]);
}

/// A start has no container between the creation of its network and that of the container.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn stops_do_not_remove_the_network_of_a_start() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "overlap");
    let runtime = agent.open().await;
    let [started, missing] = [1, 2].map(|user| of_user(&agent, user, SLEEP));
    let starts = async {
        for _ in 0..3 {
            runtime.start(&started).await.unwrap();
            stop(&runtime, &started).await;
        }
    };
    let stops = stream::repeat(&missing).for_each_concurrent(2, |spec| stop(&runtime, spec));
    tokio::select! {
        () = starts => {}
        () = stops => unreachable!("the stops repeat"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn sessions_wake_after_their_network_was_pruned() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "prune");
    let runtime = agent.open().await;
    let specs = ["one", "two"]
        .map(|name| with_port(spec(&agent.id, name, &format!("echo >> /starts; {PAGE}")), 8080));
    for spec in &specs {
        runtime.start(spec).await.unwrap();
        runtime.hibernate(&spec.session_ref()).await.unwrap();
    }
    engine.docker(&["network", "prune", "--force"]);
    assert_eq!(agent.networks(), [""; 0]);
    // The second one finds another network of the same name.
    for spec in &specs {
        runtime.wake(&spec.session_ref()).await.unwrap();
        let script = "for _ in $(seq 600); do wget -qO- $HOSTNAME:8080 >/dev/null && break; sleep 0.1; done; wget -qO- one:8080; wc -l < /starts";
        assert_eq!(shell(&agent, spec, script), "one\n2");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn locked_session_and_its_owner_do_not_reach_each_other() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "locked");
    let runtime = agent.open().await;
    let [db, open, locked] = ["db", "open", "locked"].map(|name| StartSpec {
        is_locked: name == "locked",
        ..with_port(spec(&agent.id, name, PAGE), 8080)
    });
    runtime.start(&db).await.unwrap();
    for (spec, expected) in [(&open, ["db", "open", "open"]), (&locked, [""; 3])] {
        let url = runtime.start(spec).await.unwrap().url.unwrap();
        let requests = [(spec, "db:8080"), (spec, "$REGENT_SESSION:8080"), (&db, &url)];
        assert_eq!(
            requests.map(|(from, to)| shell(&agent, from, &format!("timeout 5 wget -qO- {to}; true"))),
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn restricted_session_and_its_owner_do_not_reach_each_other() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "restricted");
    let runtime = agent.open().await;
    // The allowed network contains the addresses of all containers.
    let session = |name, network| StartSpec {
        network,
        allowed_networks: vec!["10.0.0.0/8".parse().unwrap()],
        ..with_port(spec(&agent.id, name, PAGE), 8080)
    };
    let db = session("db", Network::Outbound);
    let db_url = runtime.start(&db).await.unwrap().url.unwrap();
    for (spec, expected) in [
        (session("open", Network::Public), ["db", "open", "open"]),
        (session("alone", Network::Restricted), ["", "", "alone"]),
    ] {
        let url = runtime.start(&spec).await.unwrap().url.unwrap();
        let requests = [(&spec, &*db_url), (&db, &*url), (&spec, "$HOSTNAME:8080")];
        assert_eq!(
            requests.map(|(from, to)| shell(&agent, from, &format!("timeout 5 wget -qO- {to}; true"))),
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn session_equals_a_container_of_docker_run() {
    let engine = &Engine::start_with("--mtu 1400");
    let agent = TestAgent::new(engine, "ordinary");
    let mut spec = spec(&agent.id, "ordinary", SLEEP);
    spec.container.security.read_only_root_filesystem = true;
    agent.open().await.start(&spec).await.unwrap();
    let script = "grep 1400 /sys/class/net/eth0/mtu && cp /bin/busybox /tmp && /tmp/busybox echo runs";
    let expected = engine.docker(&["run", "--rm", "--entrypoint", "sh", "regent-test:1", "-c", script]);
    assert_eq!(shell(&agent, &spec, script), expected);
}

fn shell(agent: &TestAgent<'_>, spec: &StartSpec, script: &str) -> String {
    agent.engine.docker(&[
        "exec",
        &agent.container(spec.session.as_str()),
        "sh",
        "-c",
        script,
    ])
}
