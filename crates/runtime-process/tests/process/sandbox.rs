//! Sandboxes of an agent with root and of one without.
//!
//! Each test runs itself again on a machine of its own: network and mount namespaces with a server and a name server.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, ready};
use regent_conformance::{self as conformance, Address, Surroundings};
use regent_harness::connections::{AVOID_ROUTES, OPEN_FAST, OPEN_MANY};
use regent_harness::{require_namespaces, require_programs, require_sandbox};
use regent_linux::firewall::ConnectionLimit;
use regent_runtime::{PortSpec, Runtime as _, RuntimeError, StartSpec};
use regent_runtime_process::{ProcessRuntime, SandboxOptions};
use regent_types::StartId;
use regent_types::stream::PortTarget;
use regent_types::template::Network;

use crate::programs::{self, run, stop};
use crate::{Data, SLEEP, TIMEOUT, regent, spec};

/// Address that imitates the internet. The test machine answers it, but no interface has it.
const OUTSIDE: [u8; 4] = [198, 51, 100, 1];
/// Ports of a server on all addresses, and of one on the loopback address.
const PUBLIC_PORT: u16 = 7001;
const PRIVATE_PORT: u16 = 7002;
/// Limit of processes. Higher than any test needs, except the one that exhausts it.
const PIDS_LIMIT: u64 = 200;

/// Opens and closes connections to the name server. The last closes its sending side before the answer.
const ASK_OVER_TCP: &str = r#"from socket import *
for n in range(10):
    with create_connection(("127.0.53.1", 53)) as s:
        s.send(b"\0\14" + bytes(12))
        if n == 9: s.shutdown(SHUT_WR)
        assert s.recv(99)
print("done")"#;

/// Builds the test machine with the files in `$0` and the script `$SETUP`, and runs the remaining arguments there as user `$1`.
const MACHINE: &str = r#"set -e
ip link set lo up; ip address add 203.0.113.1/28 dev lo; ip route add local default dev lo
mount -t tmpfs -o mode=755 tmpfs /dev/net; mknod -m 666 /dev/net/tun c 10 200
echo nameserver 127.0.0.53 >"$0/resolv.conf"; mount --bind "$0/resolv.conf" /etc/resolv.conf
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
mkdir -p "$0/mounts"; mount -t tmpfs --make-shared tmpfs "$0/mounts"
mkdir -p "$0/mounts/inner"; mount -t tmpfs tmpfs "$0/mounts/inner"; touch "$0/mounts/inner/file"
user=$1; shift; cd "$0"; eval "$SETUP"; exec setpriv --reuid "$user" --regid "$user" --clear-groups "$@""#;

#[test]
#[ignore = "needs root and the sandbox"]
fn sandbox_of_an_agent_with_root_isolates() {
    on_test_machine(0, async || {
        check_all().await;
        users_differ_across_agents().await;
        home_follows_its_owner().await;
        later_mount_is_not_writable().await;
        // Regression: slirp4netns unmounted everything below the shared mounts of the machine.
        assert!(fs::exists("mounts/inner/file").unwrap());
    });
}

#[test]
#[ignore = "needs root and the sandbox"]
fn sandbox_of_an_agent_without_root_isolates() {
    on_test_machine(4242, check_all);
}

#[test]
#[ignore = "needs root and the sandbox"]
fn exclusive_sessions_end_in_time_with_root() {
    // Regression: a start bound all mounts of the machine, and failed if one vanished meanwhile.
    // A mount with a path this long causes the same error every time.
    let setup = "(cd mounts; for i in $(seq 21); do name=$(printf %0200d 0); mkdir $name; cd -P $name; done; \
        mkdir far; mount --no-canonicalize -t tmpfs tmpfs far)";
    on_machines(0, &[setup.to_owned()], async || {
        conformance::check_exclusive(&data()).await.unwrap();
    });
}

#[test]
#[ignore = "needs root and the sandbox"]
fn exclusive_sessions_end_in_time_without_root() {
    on_test_machine(4242, async || {
        conformance::check_exclusive(&data()).await.unwrap();
    });
}

/// Regression: an assigned home kept the Unix user of its first owner, and files of root were neither usable nor deleted.
async fn home_follows_its_owner() {
    let data = data();
    let (runtime, mut spec) = (data.open(), spec("assigned", SLEEP));
    let as_root = |script: &str| {
        let mut shell = Command::new("sh");
        let status = shell
            .args(["-ec", script])
            .current_dir(data.home("assigned"))
            .status();
        assert!(status.unwrap().success());
    };
    runtime.start(&spec).await.unwrap();
    let first = run(&runtime, &spec, "mkdir own; id -u").await;
    as_root("mkdir added; touch added/file ../outside; ln -s \"$PWD/../outside\" link");
    (spec.user_id.0, spec.start_id.revision.0) = (spec.user_id.0 + 1, spec.start_id.revision.0 + 1);
    runtime.start(&spec).await.unwrap();
    let second = run(&runtime, &spec, "touch own/file added/file && id -u").await;
    assert!(
        second != first && second.trim().parse::<u32>().is_ok(),
        "{first} {second}"
    );
    as_root("[ $(stat -c %u ../outside) = 0 ]; mkdir late; touch late/file");
    runtime.stop(&spec.session_ref(), Duration::ZERO).await.unwrap();
    runtime.remove_home(spec.home.id, spec.token).await.unwrap();
    data.wait_for_empty_trash().await;
}

/// Regression: a mount below a shared folder reached running sandboxes, and was writable there.
async fn later_mount_is_not_writable() {
    let (mut data, shared) = (data(), fs::canonicalize("mounts").unwrap());
    data.sandbox.as_mut().unwrap().shared.push(shared.clone());
    let (runtime, spec) = (data.open(), spec("late", SLEEP));
    runtime.start(&spec).await.unwrap();
    let mount = Command::new("mount")
        .args(["--mkdir", "-t", "tmpfs", "tmpfs", "mounts/late"])
        .status();
    assert!(mount.unwrap().success());
    let output = run(&runtime, &spec, &format!("touch {}/late/file", shared.display())).await;
    assert!(output.contains("Read-only"), "{output}");
    stop(&runtime, &spec).await;
}

#[test]
#[ignore = "needs root and the sandbox"]
fn terminals_and_udp_ports_are_limited_with_root() {
    on_test_machine(0, terminals_and_udp_ports_are_limited);
}

#[test]
#[ignore = "needs root and the sandbox"]
fn terminals_and_udp_ports_are_limited_without_root() {
    on_test_machine(4243, terminals_and_udp_ports_are_limited);
}

/// The kernel counts both only for the whole machine.
async fn terminals_and_udp_ports_are_limited() {
    const EXHAUST: &str = r#"python3 -c 'from socket import *; import os
def udp(): s = socket(AF_INET, SOCK_DGRAM); s.bind(("192.0.0.100", 0)); s.settimeout(60); kept.append(s); return s
kept, ports, terminals, server = [], set(), 0, ("198.51.100.1", 7007)
for n in range(800):
    try:
        s = udp()
        s.sendto(b"?", server); ports.add(s.recv(9))
    except PermissionError: pass
queries = [udp() for _ in range(100)]
for n, s in enumerate(queries): s.sendto(bytes(12) + b"\2%02d\0\0\1\0\1" % n, ("127.0.53.1", 53))
for n, s in enumerate(queries): answer = s.recv(99); assert answer[:2] + answer[13:15] == b"\0\0%02d" % n
try:
    while os.openpty(): terminals += 1
except OSError: print(terminals, len(ports))'"#;
    let server = UdpSocket::bind("198.51.100.1:7007").unwrap();
    std::thread::spawn(move || {
        while let Ok((_, client)) = server.recv_from(&mut [0]) {
            server.send_to(&client.port().to_be_bytes(), client).unwrap();
        }
    });
    let data = data();
    let runtime = data.open();
    let spec = spec("greedy", SLEEP);
    runtime.start(&spec).await.unwrap();
    assert_eq!(run(&runtime, &spec, EXHAUST).await, "64 512\n");
    stop(&runtime, &spec).await;
}

/// Regression: one sandbox filled the machine's tables of tracked connections and of neighbours, or took all ports to the name server.
#[test]
#[ignore = "needs root and the sandbox"]
fn sandbox_opens_a_limited_number_of_connections() {
    on_test_machine(4244, async || {
        let data = data();
        let runtime = data.open();
        for (script, network, expected) in [
            (OPEN_MANY, Network::Public, "1500 refused\n"),
            (OPEN_MANY, Network::Outbound, "unlimited\n"),
            (OPEN_FAST, Network::Public, "delayed\n"),
            (AVOID_ROUTES, Network::Outbound, "done\n"),
            (ASK_OVER_TCP, Network::Public, "done\n"),
        ] {
            let spec = StartSpec {
                network,
                ..spec("greedy", SLEEP)
            };
            runtime.start(&spec).await.unwrap();
            let script = format!("python3 -c '{script}' 198.51.100.1 {PUBLIC_PORT}");
            assert_eq!(run(&runtime, &spec, &script).await, expected);
            stop(&runtime, &spec).await;
        }
        let closed = Command::new("ss")
            .args(["-Htn", "state", "time-wait", "dport", "53"])
            .output();
        assert_eq!(String::from_utf8_lossy(&closed.unwrap().stdout), "");
    });
}

async fn check_all() {
    conformance::check(&data()).await.unwrap();
    let data = data();
    conformance::check_isolation(&data).await.unwrap();
    data.wait_for_empty_trash().await;
    programs::check(&data).await;
    escapes_fail(&data).await;
    usual_tools_work(&data).await;
    locked_pipe_does_not_block_the_agent(&data).await;
    exhausted_process_limit_harms_no_other_user(&data).await;
    packets_for_loopback_stay_inside(&data).await;
    only_answers_reach_a_udp_socket(&data).await;
    forged_answer_opens_no_private_address(&data).await;
    exhausted_quotas_harm_no_other_user(&data).await;
    sessions_of_one_user_share_their_limits(&data).await;
    sessions_without_a_sandbox_prevent_the_start().await;
}

/// Regression: `sendfile` keeps a pipe locked while it waits, so a thread of the agent hung in its `read` or `close`.
async fn locked_pipe_does_not_block_the_agent(data: &Data) {
    let (runtime, spec) = (data.open(), spec("locking", SLEEP));
    runtime.start(&spec).await.unwrap();
    let script = r#"setsid python3 -c 'import os, socket
a, b = socket.socketpair(); print(os.getpid(), file=open("locker", "w"), flush=True); os.sendfile(1, a.fileno(), None, 1)' &
        until [ -s locker ] && grep -q "(python3) S" /proc/$(cat locker)/stat; do sleep 0.05; done"#;
    let program = programs::start(&runtime, &spec, script, false).await;
    assert_eq!(program.exit.clone().await, Ok(0));
    // Before the pipe is closed: a program that is forked at that moment can get its last descriptor, and then waits for the lock.
    assert_eq!(run(&runtime, &spec, "echo served").await, "served\n");
    let closed = tokio::task::spawn_blocking(|| drop(program));
    let closed = tokio::time::timeout(TIMEOUT, closed).await;
    stop(&runtime, &spec).await;
    closed.unwrap().unwrap();
}

/// Runs a test on the test machine, as a Unix user.
fn on_test_machine(user: u32, test: impl AsyncFnOnce()) {
    on_machines(user, &[String::new()], test);
}

/// Runs a test once for each script, with which root first changes the test machine.
pub(crate) fn on_machines(user: u32, setups: &[String], test: impl AsyncFnOnce()) {
    if std::env::var_os("REGENT_TEST_MACHINE").is_some() {
        let _servers = [([0; 4], PUBLIC_PORT), ([127, 0, 0, 1], PRIVATE_PORT)]
            .map(|address| TcpListener::bind(std::net::SocketAddr::from(address)).unwrap());
        for address in ["127.0.0.53:53", "[::1]:53"] {
            let names = UdpSocket::bind(address).unwrap();
            std::thread::spawn(move || serve_names(&names));
        }
        let names = TcpListener::bind("127.0.0.53:53").unwrap();
        std::thread::spawn(move || {
            names
                .incoming()
                .flatten()
                .for_each(|client| drop(serve_stream(client)));
        });
        tokio::runtime::Runtime::new().unwrap().block_on(test());
        return;
    }
    require_namespaces();
    require_sandbox();
    require_programs(&["awk", "bash", "getent", "ip", "python3", "setpriv", "ssh"]);
    // The user may have no access to the build folder.
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o1777)).unwrap();
    let machine = |setup: &str, words: &[&str]| {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--net", "--uts", "sh", "-c", MACHINE])
            .arg(folder.path());
        command
            .arg(user.to_string())
            .args(words)
            .env("TMPDIR", folder.path());
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
            .env("SETUP", setup)
            .env("REGENT_TEST_MACHINE", "1")
            .output()
    };
    for (program, copy) in [
        (std::env::current_exe().unwrap(), "build/test"),
        (regent(), "examples/shim"),
    ] {
        let copy = folder.path().join(copy);
        // Not `fs::copy`: a process that another thread forks meanwhile would keep the copy open for writing.
        assert!(
            Command::new("install")
                .arg("-D")
                .args([program, copy])
                .status()
                .unwrap()
                .success()
        );
    }
    let name = std::thread::current().name().unwrap().to_owned();
    for setup in setups {
        let output = machine(
            setup,
            &["build/test", "--exact", &name, "--ignored", "--nocapture"],
        )
        .unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
    }
}

fn serve_names(socket: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((size, client)) = socket.recv_from(&mut query) {
        socket.send_to(&answer(&query[..size]), client).unwrap();
    }
}

fn serve_stream(mut client: TcpStream) -> io::Result<()> {
    loop {
        let mut size = [0; 2];
        client.read_exact(&mut size)?;
        let mut query = vec![0; u16::from_be_bytes(size).into()];
        client.read_exact(&mut query)?;
        let answer = answer(&query);
        client.write_all(&[&u16::try_from(answer.len()).unwrap().to_be_bytes()[..], &answer].concat())?;
    }
}

/// Answers a query for the IPv4 address of any name below `example` with [`OUTSIDE`].
fn answer(query: &[u8]) -> Vec<u8> {
    let mut answer = query.to_vec();
    answer[2..4].copy_from_slice(&[0x81, 0x80]);
    if answer.ends_with(b"example\0\0\x01\0\x01") {
        answer[7] = 1;
        answer.extend(
            [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]
                .into_iter()
                .chain(OUTSIDE),
        );
    }
    answer
}

/// Returns a data folder whose sandboxes see a folder beside it, and beside that of the agent's token.
fn data() -> Data {
    let mut data = Data::new();
    let token = data.top().join("settings/token");
    fs::create_dir(data.top().join("settings")).unwrap();
    fs::create_dir(data.path()).unwrap();
    let shared = data.top().join("shared");
    fs::create_dir(&shared).unwrap();
    for file in [&token, &data.path().join("secret"), &shared.join("file")] {
        fs::write(file, "content\n").unwrap();
    }
    fs::set_permissions(data.top(), fs::Permissions::from_mode(0o755)).unwrap();
    data.sandbox = Some(SandboxOptions {
        shared: vec![shared],
        secrets: vec![token],
        pids_limit: PIDS_LIMIT,
        connection_limit: ConnectionLimit(1500.try_into().unwrap()),
        ..SandboxOptions::default()
    });
    data
}

impl Surroundings for Data {
    fn connect_script(&self) -> &'static str {
        r#"timeout 20 bash -c 'exec 3<>"/dev/tcp/$0/$1"' "$1" "$2""#
    }

    fn routes_to<'a>(&'a self, server: &'a StartSpec) -> BoxFuture<'a, Vec<Address>> {
        let hosts = [
            server.session.as_str(),
            "192.0.0.100",
            "192.0.0.2",
            "198.51.100.1",
        ];
        ready(hosts.map(|host| (host.to_owned(), 8080)).to_vec()).boxed()
    }

    fn routes_to_loopback(&self) -> BoxFuture<'_, Vec<Address>> {
        let hosts = [
            "localhost",
            "0.0.0.0",
            "192.0.0.2",
            "192.0.0.3",
            "192.0.0.127",
            "198.51.100.1",
        ];
        ready(hosts.map(|host| (host.to_owned(), PRIVATE_PORT)).to_vec()).boxed()
    }

    fn outside(&self) -> BoxFuture<'_, Vec<Address>> {
        ready(
            ["198.51.100.1", "server.example"]
                .map(|host| (host.to_owned(), PUBLIC_PORT))
                .to_vec(),
        )
        .boxed()
    }

    fn private(&self) -> Vec<Address> {
        [
            "169.254.169.254",
            "10.9.0.1",
            "100.100.100.200",
            "172.20.0.1",
            "192.168.9.1",
            "203.0.113.1",
            "203.0.113.2",
            "::ffff:10.9.0.1",
        ]
        .map(|host| (host.to_owned(), PUBLIC_PORT))
        .into()
    }

    fn secrets(&self) -> Vec<PathBuf> {
        vec![self.top().join("settings/token"), self.path().join("secret")]
    }

    fn provides_user(&self) -> bool {
        true
    }
}

async fn escapes_fail(data: &Data) {
    let (runtime, spec) = (data.open(), spec("escape", SLEEP));
    runtime.start(&spec).await.unwrap();
    let shared = data.top().join("shared/file").display().to_string();
    assert_eq!(run(&runtime, &spec, &format!("cat {shared}")).await, "content\n");
    for script in [
        "unshare --user true",
        "mount -t tmpfs tmpfs /tmp",
        "ip link set tap0 down",
        "echo 1 >/proc/sys/net/ipv4/ip_forward",
        "ls /proc/1/root/",
        "readlink /proc/1/fd/0",
        "prlimit --pid 1 --nofile=7",
        "echo 1 >/proc/sys/kernel/shmall",
        &format!(
            "python3 -c 'from ctypes import *; exit(CDLL(None).syscall({}, 1, byref(c_ulong())))'",
            nix::libc::SYS_io_setup
        ),
        "cat /proc/1/environ",
        "touch /file",
        "touch /etc/file",
        "touch /dev/file",
        "cat /etc/shadow",
        "ls /root",
        "find /sys/fs/cgroup -mindepth 2 -type d | grep .",
        "find /sys/fs/cgroup -writable | grep .",
        "grep 'Cap[IPEA].*[1-9a-f]$' /proc/1/status /proc/self/status",
        "[ $(id -u) = 0 ]",
        &format!("echo >{shared}"),
    ] {
        let output = run(&runtime, &spec, &format!("({script}) >/dev/null 2>&1; echo $?")).await;
        assert!(!["0\n", "127\n"].contains(&output.as_str()), "{script}: {output}");
    }
    let script = "for signal in KILL STOP TERM; do kill -$signal 1; done; ls /proc/self/fd";
    assert_eq!(run(&runtime, &spec, script).await, "0\n1\n2\n3\n");
    assert_eq!(run(&runtime, &spec, "echo alive").await, "alive\n");
    stop(&runtime, &spec).await;
}

async fn usual_tools_work(data: &Data) {
    let runtime = data.open();
    let spec = StartSpec {
        command: "regent".to_owned(),
        args: vec!["ports".to_owned()],
        port: Some(PortSpec {
            container_port: Some(80),
            ready_timeout: TIMEOUT,
        }),
        ..spec("tools", "")
    };
    assert_eq!(runtime.start(&spec).await.unwrap().port, Some(80));
    assert!(
        runtime
            .open(&spec.session, StartId::new(1, 1), PortTarget(Some(80)))
            .await
            .is_ok()
    );
    for (script, expected) in [
        ("ssh -G host 2>&1 | grep '^user '", "user alice\n"),
        (
            "env -u USER -u LOGNAME python3 -c 'import getpass; print(getpass.getuser())'",
            "alice\n",
        ),
        ("getent ahostsv4 $(hostname) | grep -c '127.0.0.1.*STREAM'", "1\n"),
        ("awk 'BEGIN { print 1 }'", "1\n"),
    ] {
        assert_eq!(run(&runtime, &spec, script).await, expected);
    }
    stop(&runtime, &spec).await;
    let hidden = StartSpec {
        command: regent().display().to_string(),
        ..spec
    };
    let error = runtime.start(&hidden).await.unwrap_err();
    assert!(
        matches!(error, RuntimeError::InvalidSpec { .. }) && error.to_string().contains("--process-share"),
        "{error}"
    );
}

/// Regression: the agent's test failed because of such a user, and the agent then ran all sessions as root.
async fn exhausted_process_limit_harms_no_other_user(data: &Data) {
    let runtime = data.open();
    let greedy = StartSpec {
        user: "mallory".parse().unwrap(),
        ..spec("greedy", SLEEP)
    };
    runtime.start(&greedy).await.unwrap();
    let script =
        "trap '' TERM; exec 2>&1; for i in $(seq 1000); do sleep 1000 >/dev/null 2>&1 & done; echo unlimited";
    let output = run(&runtime, &greedy, script).await;
    assert!(
        output.contains("fork") && !output.contains("unlimited"),
        "{output}"
    );
    let (runtime, other) = (data.open(), spec("other", SLEEP));
    runtime.start(&other).await.unwrap();
    assert_eq!(run(&runtime, &other, "whoami | cat").await, "alice\n");
    stop(&runtime, &other).await;
    runtime.stop(&greedy.session_ref(), Duration::ZERO).await.unwrap();
    // The process that empties the trash would count too.
    data.wait_for_empty_trash().await;
    assert_eq!(data.processes(), Vec::<u32>::new());
}

/// Regression: a socket that was bound to the outer interface reached the loopback address of the machine.
async fn packets_for_loopback_stay_inside(data: &Data) {
    let server = UdpSocket::bind("0.0.0.0:7003").unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (runtime, mut spec) = (data.open(), spec("bound", SLEEP));
    spec.allowed_networks = vec!["127.0.0.0/8".parse().unwrap()];
    runtime.start(&spec).await.unwrap();
    let script = "python3 -c 'from socket import *
s = socket(AF_INET, SOCK_DGRAM); s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, b\"tap0\"); s.bind((\"192.0.0.100\", 0))
forged = socket(AF_INET, SOCK_DGRAM); forged.bind((\"127.0.0.1\", 7003)); forged.sendto(b\"request\", s.getsockname())
for host in [\"198.51.100.1\", \"127.0.0.1\", \"127.0.0.53\", \"10.9.0.1\", \"224.0.0.1\", \"203.0.113.1\", \"198.51.100.1\"]:
    try: s.sendto(host.encode(), (host, 7003))
    except OSError: pass
    __import__(\"time\").sleep(0.1)'";
    assert_eq!(run(&runtime, &spec, script).await, "");
    for _ in 0..2 {
        let mut packet = [0; 64];
        let size = server.recv(&mut packet).unwrap();
        assert_eq!(String::from_utf8_lossy(&packet[..size]), "198.51.100.1");
    }
    stop(&runtime, &spec).await;
}

/// Regression: other users sent packets into a sandbox, through the port that slirp4netns had opened for it.
async fn only_answers_reach_a_udp_socket(data: &Data) {
    let [server, stranger] =
        ["198.51.100.1:7005", "203.0.113.1:0"].map(|address| UdpSocket::bind(address).unwrap());
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (runtime, spec) = (data.open(), spec("asking", SLEEP));
    runtime.start(&spec).await.unwrap();
    std::thread::spawn(move || {
        let (_, client) = server.recv_from(&mut [0]).unwrap();
        stranger.send_to(b"forged", client).unwrap();
        server.send_to(b"answer", client).unwrap();
    });
    let script = r#"python3 -c 'from socket import *
s = socket(AF_INET, SOCK_DGRAM); s.sendto(b"?", ("198.51.100.1", 7005)); print(s.recv(9).decode())'"#;
    assert_eq!(run(&runtime, &spec, script).await, "answer\n");
    stop(&runtime, &spec).await;
}

/// Regression: a packet on loopback and an accomplice's answer to it made a connection count as established.
async fn forged_answer_opens_no_private_address(data: &Data) {
    let [accomplice, private] =
        ["198.51.100.1:7006", "10.9.0.1:7006"].map(|address| UdpSocket::bind(address).unwrap());
    let (runtime, spec) = (data.open(), spec("primed", SLEEP));
    runtime.start(&spec).await.unwrap();
    std::thread::spawn(move || {
        let (_, client) = accomplice.recv_from(&mut [0]).unwrap();
        private.send_to(b"forged", client).unwrap();
        accomplice.send_to(b"done", client).unwrap();
    });
    let script = r#"python3 -c 'from socket import *; import struct
s = socket(AF_INET, SOCK_DGRAM); s.bind(("192.0.0.100", 0))
try: s.sendmsg([b"?"], [(IPPROTO_IP, 8, struct.pack("i4s4x", 1, inet_aton("192.0.0.100")))], 0, ("10.9.0.1", 7006))
except PermissionError: pass
s.sendto(b"?", ("198.51.100.1", 7006))
assert s.recv(9) == b"done"
try: s.sendto(b"!", ("10.9.0.1", 7006))
except PermissionError: print("closed")'"#;
    assert_eq!(run(&runtime, &spec, script).await, "closed\n");
    stop(&runtime, &spec).await;
}

/// Regression: without root, each further session gave its user more threads, signals and inotify instances.
async fn sessions_of_one_user_share_their_limits(data: &Data) {
    const EXHAUST: &str = r#"exec python3 -uc 'import ctypes, signal, _thread, time
libc, threads = ctypes.CDLL(None), 0
signal.pthread_sigmask(signal.SIG_BLOCK, [40])
def repeat(step): return next(count for count in range(1 << 30) if step() < 0)
signals, instances = repeat(lambda: libc.sigqueue(libc.getpid(), 40, 0)), repeat(libc.inotify_init)
try:
    while threads < 120: _thread.start_new_thread(time.sleep, (1000,)); threads += 1
except RuntimeError: pass
print(signals > 9, instances > 0, threads == 120, "."); time.sleep(1000)'"#;
    let mut running = Vec::new();
    for (name, user, expected) in [
        ("one", "mallory", "True"),
        ("two", "mallory", "False"),
        ("other", "alice", "True"),
    ] {
        // A restarted agent must find the limits of the earlier sessions.
        let (runtime, spec) = (
            data.open(),
            StartSpec {
                user: user.parse().unwrap(),
                ..spec(name, SLEEP)
            },
        );
        runtime.start(&spec).await.unwrap();
        let mut program = programs::start(&runtime, &spec, EXHAUST, false).await;
        assert_eq!(
            programs::read_until(&mut program, ".\n").await,
            format!("{expected} {expected} {expected} .\n"),
            "{name}"
        );
        running.push((runtime, spec, program));
    }
    for (runtime, spec, _program) in running {
        stop(&runtime, &spec).await;
    }
}

/// Regression: descriptors in transit kept an agent without root from starting anything.
async fn exhausted_quotas_harm_no_other_user(data: &Data) {
    const EXHAUST: &str = "exec python3 -c 'import ctypes, os, socket, time
def repeat(step):
    try:
        for _ in range(5000): kept.append(step())
    except OSError: pass
def send():
    a, b = socket.socketpair(); socket.send_fds(a, [b\"x\"], [0] * 250); return a, b
kept = []
repeat(os.openpty); repeat(ctypes.CDLL(None).inotify_init); repeat(send); print(\"ready\", flush=True); time.sleep(1000)'";
    let runtime = data.open();
    let greedy = StartSpec {
        user: "mallory".parse().unwrap(),
        ..spec("greedy", SLEEP)
    };
    runtime.start(&greedy).await.unwrap();
    let mut program = programs::start(&runtime, &greedy, EXHAUST, false).await;
    programs::read_until(&mut program, "ready").await;
    let (runtime, other) = (data.open(), spec("other", SLEEP));
    runtime.start(&other).await.unwrap();
    let script = "python3 -c 'import ctypes; print(\"inotify\", ctypes.CDLL(None).inotify_init() > 0)'";
    programs::read_until(
        &mut programs::start(&runtime, &other, script, true).await,
        "inotify True",
    )
    .await;
    stop(&runtime, &other).await;
    stop(&runtime, &greedy).await;
}

async fn sessions_without_a_sandbox_prevent_the_start() {
    let mut data = data();
    let sandbox = data.sandbox.take();
    let (runtime, spec) = (data.open(), spec("open", SLEEP));
    runtime.start(&spec).await.unwrap();
    data.sandbox = sandbox;
    let error = ProcessRuntime::open(data.options()).unwrap_err();
    assert!(
        format!("{error:?}").contains("session open runs without a sandbox"),
        "{error:?}"
    );
    stop(&runtime, &spec).await;
    data.open();
}

/// Regression: two agents of one machine gave two users the same Unix user.
async fn users_differ_across_agents() {
    let agents = [data(), data()];
    let mut ids = std::collections::BTreeSet::new();
    for data in &agents {
        let runtime = data.open();
        for user in ["alice", "bob", "alice"] {
            let spec = StartSpec {
                user: user.parse().unwrap(),
                home: conformance::home(user),
                ..spec("ids", SLEEP)
            };
            runtime.start(&spec).await.unwrap();
            ids.insert(run(&runtime, &spec, "id -u; id -G").await);
            stop(&runtime, &spec).await;
        }
    }
    assert_eq!(ids.len(), 4, "{ids:?}");
}
