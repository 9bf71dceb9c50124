//! The suite `sandbox`: everyday programs in a sandbox, with the servers of a company.

use std::io::Read as _;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use regent_runtime::Runtime as _;

use crate::probes::{layout, session};
use crate::programs::{run, stop};
use crate::sandbox::on_machines;

/// Serves the current folder over TLS, until its input ends.
const PACKAGES: &str = "import http.server as h, ssl, sys, threading
server, tls = h.ThreadingHTTPServer(('', 443), h.SimpleHTTPRequestHandler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain('ca.pem', 'key.pem'); server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start(); print(flush=True); sys.stdin.read()";

/// Scripts and the ends of their output. Java keeps 80 MB, and produces garbage for five seconds.
const PROGRAMS: [(&str, &str); 5] = [
    (
        "install -Dm 600 /etc/company/key .ssh/id_ed25519; git clone git:project && cat project/README",
        "from git\n",
    ),
    (
        "/usr/bin/python3 -m venv v && v/bin/pip install hello && v/bin/python -m hello",
        "from pip\n",
    ),
    (
        "npm install --no-audit --registry https://packages --cafile /etc/ssl/certs/ca-certificates.crt hello && node node_modules/hello",
        "from npm\n",
    ),
    ("node -p 'process.constrainedMemory()'", "268435456\n"),
    (
        r#"echo 'class A { public static void main(String[] a) { var live = new byte[8000][];
            long end = System.currentTimeMillis() + 5000;
            for (int n = 0; System.currentTimeMillis() < end; n++) live[n % 8000] = new byte[10000];
            System.out.println("heap fits: " + (Runtime.getRuntime().maxMemory() < 200 << 20)); } }' >A.java
        javac A.java && java A"#,
        "heap fits: true\n",
    ),
];

#[test]
#[ignore = "needs Java and others: tests/suites/run.sh sandbox"]
fn everyday_programs_work_with_root() {
    on_machines(0, &[layout("suse") + include_str!("suites/company.sh")], work);
}

#[test]
#[ignore = "needs Java and others: tests/suites/run.sh sandbox"]
fn everyday_programs_work_without_root() {
    on_machines(
        4242,
        &[layout("ubuntu") + include_str!("suites/company.sh")],
        work,
    );
}

async fn work() {
    let mut python = Command::new("python3");
    python
        .args(["-c", PACKAGES])
        .current_dir("company")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut packages = python.spawn().unwrap();
    packages.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let git = TcpListener::bind("0.0.0.0:2222").unwrap();
    std::thread::spawn(move || {
        let client = OwnedFd::from(git.accept().unwrap().0);
        let mut sshd = Command::new("/usr/sbin/sshd");
        sshd.args(["-ief", "company/sshd_config"])
            .stdin(client.try_clone().unwrap())
            .stdout(client)
            .status()
    });

    let (data, mut spec) =
        session("trap 'sleep 11 && tar czf work.tgz project; exit' TERM; sleep 1000 & wait");
    spec.stop_timeout = Some(regent_runtime::FULL_GRACE);
    let runtime = data.open();
    runtime.start(&spec).await.unwrap();
    for (script, end) in PROGRAMS {
        let output = run(&runtime, &spec, &format!("exec 2>&1; {script}")).await;
        assert!(output.ends_with(end), "{script}: {output}");
    }
    spec.start_id.revision.0 += 1;
    crate::SLEEP.clone_into(&mut spec.args[1]);
    runtime.start(&spec).await.unwrap();
    assert_eq!(
        run(&runtime, &spec, "tar xOf work.tgz project/README").await,
        "from git\n"
    );
    stop(&runtime, &spec).await;
    packages.wait().unwrap();
}
