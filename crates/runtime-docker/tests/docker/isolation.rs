//! Separation of sessions from other users, the agent and its machine; container runtimes; image references.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use regent_conformance::{self as conformance, Address, Surroundings};
use regent_harness::connections::{AVOID_ROUTES, OPEN_FAST, OPEN_MANY};
use regent_harness::docker::Engine;
use regent_harness::{eventually, require_programs};
use regent_runtime::{Runtime as _, RuntimeError, StartSpec};
use regent_runtime_docker::DockerOptions;
use regent_types::template::Network;

use crate::Target;
use crate::agent::{PAGE, SLEEP, TestAgent, page, spec, stop, with_port, write};

impl Surroundings for Target<'_> {
    fn connect_script(&self) -> &'static str {
        r#"nc -w 3 "$1" "$2" -e true"#
    }

    fn routes_to<'a>(&'a self, server: &'a StartSpec) -> BoxFuture<'a, Vec<Address>> {
        let id = self.0.container(server.session.as_str());
        // A published port would be another route.
        assert_eq!(self.0.engine.docker(&["port", &id]), "");
        let format =
            "{{slice .Name 1}} {{range .NetworkSettings.Networks}}{{.IPAddress}} {{.Gateway}}{{end}}";
        let hosts = self.0.engine.docker(&["inspect", "--format", format, &id]);
        let routes = hosts
            .split(' ')
            .chain([server.session.as_str()])
            .map(|host| (host.to_owned(), 8080));
        std::future::ready(routes.collect()).boxed()
    }

    fn routes_to_loopback(&self) -> BoxFuture<'_, Vec<Address>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        // Keeps the listener open until the test process ends.
        std::mem::forget(listener);
        let format = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
        let gateways = self.0.networks().into_iter().map(|network| {
            let subnet = self
                .0
                .engine
                .docker(&["network", "inspect", "--format", format, &network]);
            subnet.replace(".0/24", ".1")
        });
        let hosts = gateways.chain(["127.0.0.1", "192.0.2.1", "host.docker.internal"].map(str::to_owned));
        std::future::ready(hosts.map(|host| (host, port)).collect()).boxed()
    }

    fn outside(&self) -> BoxFuture<'_, Vec<Address>> {
        let addresses = ["outside.test", "192.0.2.2"].map(|host| (host.to_owned(), 80));
        std::future::ready(addresses.into()).boxed()
    }

    fn private(&self) -> Vec<Address> {
        std::mem::forget(TcpListener::bind("0.0.0.0:80").unwrap());
        // The last two belong to the machine.
        [
            "169.254.169.254",
            "10.9.0.1",
            "100.100.100.200",
            "172.16.0.1",
            "192.168.255.1",
            "192.0.2.1",
            "10.212.0.1",
        ]
        .map(|host| (host.to_owned(), 80))
        .into()
    }

    fn secrets(&self) -> Vec<PathBuf> {
        vec![self.0.data.path().join("token")]
    }

    fn provides_user(&self) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn docker_runtime_isolates_sessions() {
    // Deep folders make the engine run out of files for a moment, which would fail other tests.
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "isolates");
    write(agent.data.path(), "token", "secret");
    if let Err(violation) = conformance::check_isolation(&Target(&agent)).await {
        panic!("{violation}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and gVisor"]
async fn allowed_runtime_runs_a_session_on_gvisor() {
    let engine = &Engine::start();
    require_programs(&["/usr/bin/runsc"]);
    let agent = TestAgent::new(engine, "gvisor");
    let script = "dmesg > /tmp/index.html; exec httpd -f -p 127.0.0.1:8080 -h /tmp";
    let mut spec = with_port(spec(&agent.id, "gvisor-1", script), 8080);
    spec.container.security.runtime = Some("runsc".to_owned());
    let refused = agent.open().await.start(&spec).await.unwrap_err();
    assert!(matches!(refused, RuntimeError::InvalidSpec { .. }), "{refused}");
    assert!(refused.to_string().contains("docker-allow-runtime"), "{refused}");

    let options = DockerOptions {
        allowed_runtimes: vec!["runsc".to_owned()],
        ..agent.options()
    };
    let runtime = agent.open_with(options).await;
    let refused = runtime.start(&spec).await.unwrap_err();
    assert!(refused.to_string().contains("network: outbound"), "{refused}");
    spec.network = Network::Restricted;
    let refused = runtime.start(&spec).await.unwrap_err();
    assert!(refused.to_string().contains("cannot be enforced"), "{refused}");
    for network in [Network::Outbound, Network::None] {
        spec.network = network;
        runtime.start(&spec).await.unwrap();
        // Regression: a response did not end if its last bytes arrived together with the end of the connection.
        for _ in 0..20 {
            let kernel_log = page(&runtime, &spec).await;
            assert!(kernel_log.contains("gVisor"), "{kernel_log}");
        }
        stop(&runtime, &spec).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn users_stay_apart_on_an_engine_without_a_firewall() {
    let engine = &Engine::start_with("--bridge none --iptables=false");
    let agent = TestAgent::new(engine, "open");
    let runtime = agent.open().await;
    for (user, name, script) in [(1, "server", PAGE), (1, "own", SLEEP), (2, "other", SLEEP)] {
        let spec = StartSpec {
            user_id: regent_types::UserId(user),
            network: Network::Outbound,
            ..spec(&agent.id, name, script)
        };
        runtime.start(&spec).await.unwrap();
    }
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let server = engine.docker(&["inspect", "--format", address, &agent.container("server")]);
    let reaches_server = |name| {
        let connect = [
            "exec",
            &agent.container(name),
            "nc",
            "-w",
            "2",
            &server,
            "8080",
            "-e",
            "true",
        ];
        engine.docker_output(&connect).status.success()
    };
    eventually("a connection without the rule", async || {
        reaches_server("other").then_some(())
    })
    .await;

    runtime.separate_users().await;
    assert!(reaches_server("own"));
    assert!(!reaches_server("other"));
}

/// The health check of an image runs before the gate opens.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_has_no_network_before_its_filter() {
    let engine = &Engine::start();
    let check = "HEALTHCHECK --interval=1ms CMD nc -w 1 169.254.169.254 80 -e true && echo open >> /seen || echo closed >> /seen";
    let base = engine.docker(&["create", "regent-test:1", "true"]);
    engine.docker(&["commit", "--change", check, &base, "eager:1"]);
    let agent = TestAgent::new(engine, "eager");
    let mut spec = with_port(
        spec(
            &agent.id,
            "eager-1",
            &format!("nc outside.test 80 -e true && echo online >> /starts; {PAGE}"),
        ),
        8080,
    );
    spec.image = Some("eager:1".to_owned());
    let runtime = agent.open().await;
    runtime.start(&spec).await.unwrap();
    let id = agent.container("eager-1");
    let has_started = async |count: usize| {
        let starts = async || {
            (engine
                .docker(&["exec", &id, "sh", "-c", "cat /starts; true"])
                .lines()
                .count()
                == count)
                .then_some(())
        };
        eventually("a connection of the program", starts).await;
    };
    has_started(1).await;
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    runtime.wake(&spec.session_ref()).await.unwrap();
    has_started(2).await;

    // Imitates an agent that was killed in the middle of a wake.
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    engine.docker(&["network", "disconnect", &agent.networks()[0], &id]);
    engine.docker(&["network", "connect", "none", &id]);
    engine.docker(&["start", &id]);
    runtime.take_over(spec.token).await.unwrap();
    has_started(3).await;
    assert_eq!(engine.docker(&["exec", &id, "sort", "-u", "/seen"]), "closed");

    // The gate opens only behind a filter.
    engine.docker(&["restart", &id]);
    has_started(4).await;
}

/// A pipe at `/etc/group` blocked the engine at the next wake, and with it the whole agent.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn odd_lists_of_users_never_reach_the_engine() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "odd");
    let runtime = agent.open().await;
    for (name, script, wakes) in [
        ("pipe", "mkfifo /etc/group", false),
        ("large", "truncate -s 100M /etc/passwd", false),
        (
            "home",
            "mkfifo /config/a; ln -s /config/a /b; ln -s ../b /etc/group",
            false,
        ),
        ("device", "ln -sf /dev/zero /etc/passwd", false),
        ("link", "mv /etc/passwd /a; ln -s /a /etc/passwd", true),
    ] {
        let spec = StartSpec {
            network: Network::None,
            ..spec(&agent.id, name, SLEEP)
        };
        runtime.start(&spec).await.unwrap();
        engine.docker(&["exec", &agent.container(name), "sh", "-ec", script]);
        runtime.hibernate(&spec.session_ref()).await.unwrap();
        let woken = runtime.wake(&spec.session_ref()).await;
        assert!(
            if wakes {
                woken.is_ok()
            } else {
                format!("{woken:?}").contains("regular file")
            },
            "{name}: {woken:?}"
        );
    }
}

/// All sessions of an agent mount the same files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn session_cannot_change_the_files_of_the_relay() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "relay-files");
    let runtime = agent.open().await;
    let spec = with_port(spec(&agent.id, "relay-files-1", PAGE), 8080);
    runtime.start(&spec).await.unwrap();
    let id = agent.container("relay-files-1");
    let output = engine.docker_output(&["exec", &id, "rm", "/.regent/regent"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("Read-only"), "{error}");
    stop(&runtime, &spec).await;
}

/// Regression: root in a container took a lease on these files, and the starts of other users waited for it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn files_of_the_relay_cannot_be_leased() {
    const LEASE_EACH: &str = "import fcntl, pathlib, sys
for path in pathlib.Path(f'/proc/{sys.argv[1]}/root/.regent').iterdir():
    try: fcntl.fcntl(open(path), fcntl.F_SETLEASE, fcntl.F_WRLCK); print('granted')
    except BlockingIOError: print('refused')";
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "leased");
    let start = async |options, name| {
        let runtime = agent.open_with(options).await;
        runtime.start(&spec(&agent.id, name, SLEEP)).await.unwrap();
        let pid = engine.docker(&[
            "inspect",
            "--format",
            "{{.State.Pid}}",
            &agent.container("leased-1"),
        ]);
        eventually("all leases to be refused", async || {
            let output = Command::new("python3")
                .args(["-c", LEASE_EACH, &pid])
                .output()
                .unwrap();
            let answers = String::from_utf8(output.stdout).unwrap();
            (answers.contains("refused") && !answers.contains("granted")).then_some(())
        })
        .await;
    };
    start(agent.options(), "leased-1").await;
    engine.docker(&[
        "stop",
        &engine.docker(&["ps", "--quiet", "--filter", "name=regent-relay"]),
    ]);
    start(agent.options(), "leased-2").await;
    // A copy has another time, so it counts as an upgrade.
    let (mut upgraded, folder) = (agent.options(), tempfile::tempdir().unwrap());
    let copy = folder.path().join("regent");
    std::fs::copy(&upgraded.regent_executable, &copy).unwrap();
    upgraded.regent_executable = copy;
    start(upgraded, "leased-3").await;
}

/// Regression: the agent sent the text as part of a URL, so a user chose its request to the engine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn image_cannot_name_another_resource_of_the_engine() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "image-url");
    let spec = StartSpec {
        image: Some("../info#".to_owned()),
        ..spec(&agent.id, "image-url-1", SLEEP)
    };
    let refused = agent.open().await.start(&spec).await.unwrap_err();
    assert!(matches!(refused, RuntimeError::InvalidSpec { .. }), "{refused}");
    assert!(
        refused.to_string().contains("must be an image reference"),
        "{refused}"
    );
}

/// Regression: one container filled the machine's tables of tracked connections and of neighbours.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_opens_a_limited_number_of_connections() {
    const CAUSE_RESET: &str = "from socket import *; import sys
s = create_connection((sys.argv[1], int(sys.argv[2])))
s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, if_nameindex()[-1][1].encode()); s.setsockopt(SOL_SOCKET, SO_DONTROUTE, 1)
s.send(b'?'); print(s.getsockopt(SOL_SOCKET, SO_ERROR))";
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "greedy");
    let runtime = agent.open().await;
    for n in 0..4 {
        let spec = spec(&agent.id, &format!("greedy-{n}"), SLEEP);
        runtime.start(&spec).await.unwrap();
    }
    for (name, script, expected) in [
        ("greedy-0", OPEN_FAST, "delayed\n"),
        ("greedy-1", AVOID_ROUTES, "done\n"),
        ("greedy-2", CAUSE_RESET, "0\n"),
        ("greedy-3", OPEN_MANY, "2048 refused\n"),
    ] {
        assert_eq!(run_in_network(&agent, name, script), expected);
    }
}

/// Regression: a server outside reached a container through connections that an earlier one with its address had opened.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_accepts_connections_only_from_its_network() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "inbound");
    let runtime = agent.open().await;
    let spec = with_port(spec(&agent.id, "inbound", PAGE), 8080);
    runtime.start(&spec).await.unwrap();
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.Gateway}}{{end}}";
    let addresses = engine.docker(&["inspect", "--format", format, &agent.container("inbound")]);
    let (own, gateway) = addresses.split_once(' ').unwrap();
    let connects = |source| {
        let script = "import socket, sys; socket.create_connection((sys.argv[1], 8080), 2, (sys.argv[2], 0))";
        let mut python = Command::new("python3");
        python.args(["-c", script, own, source]);
        python.output().unwrap().status.success()
    };
    eventually("a connection from the gateway", || async {
        connects(gateway).then_some(())
    })
    .await;
    assert!(!connects("192.0.2.1"));
}

/// Regression: the init could not close its output while another process kept that pipe locked, so the container never ended.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn container_with_a_locked_pipe_is_stopped() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "locking");
    let runtime = agent.open().await;
    // The `cat` of busybox waits in `sendfile`.
    let script = "trap '' TERM; exec 3>/proc/self/fd/1 >/dev/null 2>&1; nc -l -p 9 -e sleep 1000 &
        until nc 127.0.0.1 9 -e sh -c 'exec cat >&3'; do sleep 0.1; done";
    let spec = spec(&agent.id, "locking", script);
    runtime.start(&spec).await.unwrap();
    let id = agent.container("locking");
    eventually("a locked pipe", || async {
        let pids = engine.docker_output(&["exec", &id, "sh", "-c", "grep -qx cat /proc/*/cmdline"]);
        pids.status.success().then_some(())
    })
    .await;
    runtime.stop(&spec.session_ref(), Duration::ZERO).await.unwrap();
}

/// Returns the output of a Python script of the machine that runs in the network of a session.
fn run_in_network(agent: &TestAgent<'_>, session: &str, script: &str) -> String {
    let pid = agent
        .engine
        .docker(&["inspect", "--format", "{{.State.Pid}}", &agent.container(session)]);
    let output = Command::new("nsenter")
        .args(["--net", "--target", &pid, "python3", "-c", script])
        .args(["192.0.2.2", "80"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
