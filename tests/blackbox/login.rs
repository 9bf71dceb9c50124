//! Stored logins: `regent login`, `logout`, `whoami` and `context`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use regent_harness::Json;
use regent_harness::tls::{Cluster, text};
use regent_harness::wire::PASSWORD;
use regent_harness::{Dev, regent_command};
use serde_json::{Value, json};

use crate::membership::wait_for_voters;

#[allow(dead_code, reason = "the tests of the server use the rest")]
#[path = "../../crates/server/tests/server/http/issuer.rs"]
mod issuer;
mod renewal;

/// A user's shell with an empty configuration folder.
struct Shell(tempfile::TempDir);

impl Shell {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn command(&self, line: &str) -> Command {
        let mut command = regent_command();
        command
            .args(line.split(' '))
            .env("XDG_CONFIG_HOME", self.0.path())
            .env("REGENT_PASSWORD", PASSWORD)
            .stdin(Stdio::null());
        command
    }

    /// Checks the exit code and a part of the output, and returns stdout.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, part: &str) -> String {
        check(&self.command(line).output().unwrap(), code, part)
    }

    fn file(&self) -> PathBuf {
        self.0.path().join("regent/contexts.json")
    }

    fn stored(&self) -> Value {
        serde_json::from_slice(&fs::read(self.file()).unwrap()).unwrap()
    }

    fn token(&self, context: &str) -> String {
        let token = &self.stored()["contexts"][context]["login"]["token"];
        token.as_str().unwrap().to_owned()
    }
}

#[track_caller]
fn check(output: &Output, code: i32, part: &str) -> String {
    let all = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{all}");
    assert!(all.contains(part), "{part:?} is not in {all}");
    text(&output.stdout)
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn login_is_stored_until_logout() {
    let dev = Dev::single();
    let (shell, url, admin) = (Shell::new(), dev.file.nodes[0].http.clone(), dev.api(0));
    admin.user("anna", "user").await;
    shell.expect(&format!("login --url {url}"), 2, "regent login USER");
    shell.expect(
        &format!("login anna --url {url} --print"),
        0,
        "export REGENT_TOKEN=",
    );
    assert!(!shell.file().exists());
    let printed = shell.expect(&format!("login anna --url {url}/"), 0, "as anna");
    assert_eq!(printed, "");
    assert_eq!(
        (mode(shell.file().parent().unwrap()), mode(&shell.file())),
        (0o700, 0o600)
    );
    let name = url.strip_prefix("http://").unwrap();
    let token = shell.token(name);
    shell.expect("whoami", 0, "anna");
    shell.expect(&format!("whoami --url {name}"), 0, "anna");
    shell.expect("lease hold job -- true", 0, "");
    assert!(!shell.expect("context list -o json", 0, "anna").contains(&token));

    // The variable wins, and `logout` leaves its token alone.
    let as_admin = |line| shell.command(line).env("REGENT_TOKEN", admin.token()).output();
    check(&as_admin("whoami").unwrap(), 0, "admin");
    check(&as_admin("logout").unwrap(), 0, "REGENT_TOKEN stays valid");
    admin.get("auth/me").await.ok(200);
    assert_eq!(admin.with_token(&token).get("auth/me").await.status, 401);
    assert!(!shell.stored().to_string().contains(&token));
    shell.expect("whoami", 1, "regent login");

    // Nodes give the same answer to revoked and to expired tokens.
    shell.expect("login anna", 0, name);
    let anna = admin.with_token(&shell.token(name));
    anna.post("auth/logout", json!({})).await.ok(204);
    shell.expect("session list", 1, "regent login");
    shell.expect("logout", 0, "");

    shell.expect("login anna", 0, name);
    fs::set_permissions(shell.file(), Permissions::from_mode(0o640)).unwrap();
    shell.expect("whoami", 2, "chmod 600");
    // Neither services nor commands with both variables read the file.
    shell.expect("agent run --agent-id a --runtime process", 2, "is not set");
    check(&as_admin(&format!("whoami --url {url}")).unwrap(), 0, "admin");
    fs::set_permissions(shell.file(), Permissions::from_mode(0o600)).unwrap();

    drop(dev);
    shell.expect("logout", 1, "failed to revoke it");
    assert_eq!(shell.stored()["contexts"][name]["login"], Value::Null);
}

#[tokio::test]
async fn flags_share_sessions_reserve_agents_and_keep_tokens() {
    let dev = Dev::single();
    let (shell, admin) = (Shell::new(), dev.api(0));
    let run = |token: &str, line: &str| {
        let mut command = shell.command(line);
        command.env("REGENT_URL", &dev.file.nodes[0].http);
        check(&command.env("REGENT_TOKEN", token).output().unwrap(), 0, "")
    };
    let anna = admin.user("anna", "user").await;
    run(admin.token(), "session create sleep --name web --queue");
    for (action, status) in [("share", 200), ("unshare", 403)] {
        run(admin.token(), &format!("session {action} web --user anna"));
        assert_eq!(anna.get("sessions/web").await.status, status, "{action}");
    }
    for (flag, is_reserved) in [
        ("--allow-user anna", true),
        ("--cpu 1", true),
        ("--allow-all", false),
    ] {
        let agent = run(admin.token(), &format!("agent register gpu {flag} -o json"));
        assert_eq!(agent.contains("anna"), is_reserved, "{flag}: {agent}");
    }
    let create = |token: &str, flags: &str| {
        let created = run(token, &format!("token create -o json{flags}"));
        let created: Value = serde_json::from_str(&created).unwrap();
        created["token"].as_str().unwrap().to_owned()
    };
    let parent = create(admin.token(), "");
    let children = [(create(&parent, ""), 401), (create(&parent, " --permanent"), 200)];
    admin
        .with_token(&parent)
        .post("auth/logout", json!({}))
        .await
        .ok(204);
    for (token, status) in children {
        assert_eq!(admin.with_token(&token).get("auth/me").await.status, status);
    }
}

#[tokio::test]
async fn context_remembers_the_ca_file() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    wait_for_voters(&cluster.client(), &[1]).await;
    let user = serde_json::from_value(json!({ "username": "anna", "password": PASSWORD })).unwrap();
    cluster.client().create_user(&user).await.unwrap();
    let shell = Shell::new();
    let mut login = shell.command(&format!("login anna --ca-file ca.pem --url {}", cluster.url(0)));
    check(
        &login.current_dir(cluster.file("ca")).output().unwrap(),
        0,
        "as anna",
    );
    shell.expect("whoami", 0, "anna");
    shell.expect("whoami --ca-file /nowhere.pem", 1, "/nowhere.pem");
}

/// Starts a node that grants every login, and that names the received token as the group of its user. It answers the first
/// poll of a device login with "pending", and the second with a failure of the provider.
async fn scripted_node() -> String {
    let user = |group: &str| {
        json!({ "username": "anna", "role": "user", "groups": [group], "quota": {}, "createdAt": 0,
            "used": { "sessions": 0, "cpu": "0", "memory": "0" } })
    };
    let login = move |token: &Value| Json(json!({ "token": token, "expiresAt": 0, "user": user("") }));
    let polls = Arc::new(AtomicUsize::new(0));
    let poll = move |Json(body): Json<Value>| async move {
        let problem = json!({ "type": "about:blank", "title": "", "status": 502, "detail": "",
            "code": "provider_unreachable" });
        match polls.fetch_add(1, Ordering::Relaxed) {
            0 => (StatusCode::ACCEPTED, Json(json!({}))),
            1 => (StatusCode::BAD_GATEWAY, Json(problem)),
            _ => (StatusCode::OK, login(&body["deviceCode"])),
        }
    };
    let device = json!({ "deviceCode": "of-device", "userCode": "AB-CD", "verificationUri": "https://idp/device",
        "intervalMs": 1, "expiresInMs": 600_000 });
    let me = move |headers: HeaderMap| async move {
        let token = headers.get("authorization");
        Json(user(token.map_or("no-token", |token| token.to_str().unwrap())))
    };
    let jwt = move |Json(body): Json<Value>| async move { login(&body["jwt"]) };
    let providers = json!({ "providers": [{ "name": "company" }] });
    let routes = Router::new()
        .route("/api/v1/auth/providers", get(|| async { Json(providers) }))
        .route("/api/v1/auth/device", post(|| async { Json(device) }))
        .route("/api/v1/auth/device/token", post(poll))
        .route("/api/v1/auth/jwt", post(jwt))
        .route("/api/v1/auth/me", get(me));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, routes).await });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_token_reaches_only_its_own_cluster() {
    let (shell, one, two) = (Shell::new(), scripted_node().await, scripted_node().await);
    shell.expect(
        &format!("login --context one --url {one}"),
        0,
        "https://idp/device and confirm the code AB-CD",
    );
    shell.expect("whoami", 0, "Bearer of-device");
    shell.expect(&format!("whoami --url {two}"), 0, "no-token");
    shell.expect(&format!("whoami --url {one},{two}"), 0, "no-token");
    shell.expect(
        &format!("whoami --context one --url {two}"),
        2,
        "regent context list",
    );
    shell.expect(&format!("logout --url {two}"), 0, "no login is stored");

    // The node chooses the token, and a shell evaluates it.
    let jwt = shell.0.path().join("jwt");
    fs::write(&jwt, "x;$(id)").unwrap();
    for (flag, printed) in [("", "export REGENT_TOKEN='x;$(id)'"), (" -o json", "\"token\":")] {
        let mut print = shell.command(&format!(
            "login --print --url {two} --jwt-file {}{flag}",
            jwt.display()
        ));
        check(&print.env("REGENT_OUTPUT", "yaml").output().unwrap(), 0, printed);
    }

    // Concurrent logins lose none of each other's contexts.
    fs::write(&jwt, "of-jwt\n").unwrap();
    let start = |number| {
        let line = format!(
            "login --context c{number} --url {two} --jwt-file {}",
            jwt.display()
        );
        shell.command(&line).stderr(Stdio::piped()).spawn().unwrap()
    };
    let logins: Vec<_> = (0..8).map(start).collect();
    for login in logins {
        check(&login.wait_with_output().unwrap(), 0, "logged in");
    }
    assert_eq!(shell.stored()["contexts"].as_object().unwrap().len(), 9);
    shell.expect("whoami", 0, "Bearer of-jwt");
    shell.expect(&format!("whoami --url {one}"), 0, "Bearer of-device");
    shell.expect("context use none", 2, "regent context list");
    shell.expect("context use one", 0, "");
    shell.expect("whoami", 0, "Bearer of-device");
    shell.expect("whoami --context c3", 0, "Bearer of-jwt");
}
