//! Compares a sandbox with its machine, under the `/etc` of several distributions.

use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use regent_runtime::{Runtime as _, StartSpec};
use regent_runtime_process::SandboxOptions;

use crate::programs::{run, stop};
use crate::sandbox::on_machines;
use crate::{Data, SLEEP, spec};

/// Scripts that must succeed on the machine, and print the same in a sandbox.
const PROBES: [&str; 13] = [
    "getent ahostsv4 server.example",
    "getent ahostsv4 server",
    "getent hosts printer",
    "! getent ahostsv4 missing.invalid.",
    "bash -c 'exec 3<>/dev/tcp/10.0.2.50/7004'",
    "/usr/bin/python3 -c 'import ssl; n = len(ssl.create_default_context().get_ca_certs()); assert n; print(n)'",
    "cat /etc/ssl/certs/*.0 | cksum",
    "ssh -TG git | grep -x 'port 2222'",
    "ssh -TG git | grep -x 'connecttimeout 77'",
    "readlink /etc/localtime && date -d @0 +%H%Z",
    "cat /etc/company/proxy /etc/os-release",
    "nproc",
    r#"[ -d "$(getent passwd "$(id -un)" | cut -d: -f6)" ]"#,
];

/// Scripts with their output in a sandbox, where it differs on purpose.
const DIFFERENCES: [(&str, &str); 3] = [
    ("whoami; echo $HOME", "a+b@example.com\n/home/a+b@example.com\n"),
    (
        "cat /etc/private /etc/service/file /etc/owned /etc/ssl/mixed/key 2>/dev/null",
        "",
    ),
    (
        "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes 2>/dev/null || cat memory.max",
        "268435456\n",
    ),
];

/// Calls of i386 with their errno in a sandbox. Without the filter, all but the first would have another result.
const CALLS: [(&str, i32); 12] = [
    ("6,99,0", 9),
    ("286,0,0", 1),
    ("287,0,0", 1),
    ("288,99,0", 1),
    ("120,0x10000200,0", 1),
    ("310,0x10000000,0", 1),
    ("359,40,1", 1),
    ("360,40,1", 1),
    ("340,1,0", 1),
    ("102,1,0", 38),
    ("435,0,0", 38),
    ("425,0,0", 38),
];

#[test]
#[ignore = "needs root and the sandbox"]
fn sandbox_equals_its_machine_with_root() {
    on_machines(0, &layouts(), compare);
}

#[test]
#[ignore = "needs root and the sandbox"]
fn sandbox_equals_its_machine_without_root() {
    on_machines(4242, &layouts(), compare);
}

fn layouts() -> [String; 5] {
    ["debian", "ubuntu", "fedora", "suse", "managed"].map(layout)
}

pub(crate) fn layout(name: &str) -> String {
    format!("export LAYOUT={name}\n{}", include_str!("probes/layouts.sh"))
}

/// Returns a session with 256 MiB of a user with an e-mail name, and a data folder for it.
pub(crate) fn session(script: &str) -> (Data, StartSpec) {
    let (mut data, mut spec) = (Data::new(), spec("probes", script));
    // This machine has its own `/run`, so it does not know the ids that other tests have claimed.
    data.sandbox = Some(SandboxOptions {
        users: "69000-69999".parse().unwrap(),
        ..SandboxOptions::default()
    });
    (spec.user, spec.memory_bytes) = ("a+b@example.com".parse().unwrap(), Some(256 << 20));
    spec.allowed_networks = vec!["10.0.2.0/24".parse().unwrap()];
    (data, spec)
}

async fn compare() {
    let _servers = (
        TcpListener::bind("10.0.2.50:7004").unwrap(),
        UdpSocket::bind("127.0.0.54:53").unwrap(),
    );
    let (data, spec) = session(SLEEP);
    let runtime = data.open();
    runtime.start(&spec).await.unwrap();
    let mut cases = Vec::from(PROBES.map(|script| {
        let outside = Command::new("sh")
            .args(["-c", script])
            .env_clear()
            .output()
            .unwrap();
        assert!(outside.status.success(), "{script}: {outside:?}");
        (
            format!("{script} || echo failed"),
            String::from_utf8(outside.stdout).unwrap(),
        )
    }));
    cases.extend(DIFFERENCES.map(|(script, output)| (script.to_owned(), output.to_owned())));
    if cfg!(target_arch = "x86_64") {
        let script = format!(
            "python3 -c '{}' {}",
            include_str!("probes/i386.py"),
            CALLS.map(|(call, _)| call).join(" ")
        );
        cases.push((script, CALLS.map(|(_, errno)| format!("{errno}\n")).concat()));
    }
    let mut wrong = Vec::new();
    for (script, expected) in cases {
        let inside = run(&runtime, &spec, &script).await;
        wrong.extend((inside != expected).then(|| format!("{script}: {inside:?}, not {expected:?}")));
    }
    stop(&runtime, &spec).await;
    assert!(wrong.is_empty(), "{:?}: {wrong:#?}", std::env::var("LAYOUT"));
}
