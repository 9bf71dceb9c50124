//! The Autobahn test suite checks the WebSocket of a port. `autobahn.py` says how it is adapted to a stream of bytes.

use std::process::Command;

use regent_harness::{Dev, new_session, require_programs, session_state};
use regent_types::session::SessionState;
use serde_json::json;

/// Returns all bytes of each connection.
const ECHO: &str = "import os, socket, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := self.request.recv(65536):
            self.request.sendall(data)
socketserver.ThreadingTCPServer(('127.0.0.1', int(os.environ['PORT'])), Echo).serve_forever()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the Autobahn test suite: tests/suites/run.sh streams"]
async fn ports_pass_the_autobahn_suite() {
    let python =
        std::env::var_os("REGENT_TEST_AUTOBAHN").expect("this test needs tests/suites/run.sh streams");
    require_programs(&["python3"]);
    let dev = Dev::start();
    let client = dev.client();
    let ports = json!([{"containerPort": 7000, "appProtocol": "tcp"}]);
    let spec = json!({"command": ["/usr/bin/python3", "-c", ECHO], "ports": ports});
    let manifest = serde_json::from_value(json!({"metadata": {"name": "echo"}, "spec": spec}));
    client.create_template(&manifest.unwrap()).await.unwrap();
    let name = client.create_session(&new_session("echo")).await.unwrap().name;
    session_state(&client, &name, SessionState::Running).await;

    let node = dev.file.nodes[0].http.replacen("http", "ws", 1);
    let reports = concat!(env!("CARGO_TARGET_TMPDIR"), "/autobahn");
    let output = Command::new(python)
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/suites/streams/autobahn.py"
        ))
        .arg(format!("{node}/api/v1/sessions/{name}/ports/0"))
        .args([&dev.file.admin_token, reports])
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "99 passed\n",
        "see {reports}"
    );
}
