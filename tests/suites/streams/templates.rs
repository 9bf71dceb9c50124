//! The programs of `deploy/templates`, each started and used. Those from Debian also run in a sandbox.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use futures::{SinkExt as _, StreamExt as _};
use regent_harness::{Dev, eventually, regent, require_programs, require_sandbox, session_state};
use regent_types::SessionName;
use regent_types::session::SessionState;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use super::browser::{Browser, PROGRAMS as BROWSER};
use super::notebook::{CREATE, run_cell};
use super::{deployed, link};

/// Starts a cluster with all shipped templates, which must apply without a warning.
fn cluster() -> Dev {
    let dev = Dev::single();
    let folder = deployed("templates");
    let (code, applied, warnings) =
        dev.cli(&["template", "apply", "-o", "json", "-f", folder.to_str().unwrap()]);
    assert_eq!((code, warnings.as_str()), (0, ""));
    for template in serde_json::from_str::<Vec<Value>>(&applied).unwrap() {
        assert!(template["manifest"]["spec"]["icon"].is_string(), "{template}");
    }
    dev
}

async fn start(dev: &Dev, template: &str) -> SessionName {
    create(dev, json!({ "template": template })).await
}

async fn create(dev: &Dev, request: Value) -> SessionName {
    let request = serde_json::from_value(request).unwrap();
    let session = dev.client().create_session(&request).await.unwrap();
    session_state(&dev.client(), &session.name, SessionState::Running)
        .await
        .name
}

/// Starts a session without isolation, and one in a sandbox. The first leaves a persistent home to the second.
async fn start_both(dev: &mut Dev, template: &str) -> Vec<SessionName> {
    let first = json!({ "template": template, "persistentHome": false });
    vec![create(dev, first).await, start_in_sandbox(dev, template).await]
}

async fn start_in_sandbox(dev: &mut Dev, template: &str) -> SessionName {
    require_sandbox();
    dev.cli_output(&["agent", "cordon", dev.agent_id().as_str()]);
    dev.add_agent("box", &["--isolation", "sandbox"]).await;
    dev.agent_online(&"box".parse().unwrap()).await;
    start(dev, template).await
}

/// Returns the output of a program if it succeeds.
fn output(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().unwrap();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    (output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn jupyterlab_runs_code_in_its_kernel() {
    require_programs(&BROWSER);
    require_programs(&["jupyter-lab"]);
    let dev = cluster();
    let session = start(&dev, "workspace").await;
    let browser = Browser::start(&[]).await;
    let url = link(&dev.client(), &session).await;
    browser.open_program(&url, ".jp-Launcher").await;
    assert_eq!(browser.run(CREATE).await.unwrap(), 201);
    run_cell(&browser, "/lab/tree/test.ipynb").await;
}

/// Lets code-server open a terminal that runs a command, and show Markdown as a preview. Typing would race with views that take the
/// focus, and code-server skips an automatic task that it has not found within 10 s.
const PROJECT: &str = r#"mkdir -p .vscode
    echo '{"workbench.startupEditor": "terminal",
        "workbench.editorAssociations": {"*.md": "vscode.markdown.preview.editor"}}' > .vscode/settings.json
    echo '[ "$TERM_PROGRAM" != vscode ] ||
        { code-server --install-extension ~/mine.vsix > ~/log 2>&1; expr 6 + 36 > ~/answer; }' >> .bashrc
    echo '**Hello**' > README.md"#;

/// Packs an extension, which that command installs. It writes a file when it is activated.
const EXTENSION: &str = r#"mkdir extension
    echo '{"name": "mine", "publisher": "me", "version": "1.0.0", "engines": {"vscode": "^1.0.0"}, "main": "main.js",
        "activationEvents": ["*"]}' > extension/package.json
    echo 'require("fs").writeFileSync(process.env.HOME + "/active", __dirname)' > extension/main.js
    /usr/bin/python3 -m zipfile -c mine.vsix extension"#;

/// Previews need a service worker. Its scope is below `/`, so sessions allow it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn code_server_runs_a_shell_and_shows_a_preview() {
    require_programs(&BROWSER);
    require_programs(&["code-server"]);
    require_sandbox();
    let mut dev = cluster();
    dev.cli_output(&["agent", "cordon", dev.agent_id().as_str()]);
    dev.add_agent("box", &["--isolation", "sandbox"]).await;
    dev.agent_online(&"box".parse().unwrap()).await;
    let session = start(&dev, "workspace").await;
    let exec = |script| {
        dev.cli(&["session", "exec", session.as_str(), "--", "sh", "-c", script])
            .1
    };
    exec(PROJECT);
    exec(EXTENSION);
    let browser = Browser::start(&[]).await;
    let url = dev.cli_output(&["session", "open", session.as_str(), "--port", "editor"]);
    browser.open_program(url.trim(), ".monaco-workbench").await;
    eventually("the file from the terminal", || async {
        (exec("cat answer") == "42\n").then_some(())
    })
    .await;
    let log = exec("cat log");
    assert!(log.contains("successfully installed"), "{log}");
    let preview = "return document.querySelector('iframe.webview.ready') !== null
        || document.querySelector('.explorer-item[aria-label*=README]').click()";
    holds(&browser, preview).await;
    let worker = "return navigator.serviceWorker.getRegistrations().then(all => all.some(one => one.active))";
    holds(&browser, worker).await;
    let frames = ["#program", "iframe.webview.ready", "#active-frame"];
    eventually("the preview", async || {
        browser
            .frame_text(&frames)
            .await
            .ok()
            .filter(|text| text == "Hello")
    })
    .await;
    eventually("the extension", async || {
        exec("cat active").starts_with("/home/").then_some(())
    })
    .await;
}

/// Waits until a script in the page returns `true`.
async fn holds(browser: &Browser, script: &str) {
    eventually(script, || async {
        (browser.run(script).await.ok()? == true).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: tests/suites/run.sh streams"]
async fn postgresql_keeps_its_tables_over_a_restart() {
    require_programs(&["psql"]);
    let mut dev = cluster();
    for session in start_both(&mut dev, "postgresql").await {
        let address = forward(&dev, &session, 5432).await;
        let sql = async |sql: &str| {
            let url = format!("postgresql://postgres@{address}/postgres");
            eventually(sql, || async {
                output(Command::new("psql").args(["-XqAt", "-c", sql, &url]))
            })
            .await
        };
        sql("create table if not exists t as select 42").await;
        let (code, _, error) = dev.cli(&["session", "restart", session.as_str(), "--wait"]);
        assert_eq!(code, 0, "{error}");
        assert_eq!(sql("select * from t").await, "42");
    }
}

/// Starts `port-forward`, which ends with the cluster. Returns its local address.
async fn forward(dev: &Dev, session: &SessionName, port: u16) -> SocketAddr {
    let (name, port) = (session.as_str(), format!(":{port}"));
    let url = format!("REGENT_URL={}", dev.file.nodes[0].http);
    let token = format!("REGENT_TOKEN={}", dev.file.admin_token);
    let command = [
        "env",
        &url,
        &token,
        regent(),
        "session",
        "port-forward",
        name,
        &port,
    ];
    dev.spawn(name, &command.map(str::to_owned));
    eventually("the address of the forwarded port", || async {
        let log = std::fs::read_to_string(dev.path().join(format!("{name}.again.log"))).ok()?;
        log.split_once("forwarding ")?.1.split(' ').next()?.parse().ok()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn headless_chromium_evaluates_a_script() {
    require_programs(&["chromium"]);
    let mut dev = cluster();
    let (code, _, errors) = dev.cli(&["session", "create", "headless-chromium", "--wait"]);
    assert_eq!(code, 1);
    assert!(errors.contains("other Unix users could control"), "{errors}");
    let session = start_in_sandbox(&mut dev, "headless-chromium").await;
    let (node, host) = (&dev.file.nodes[0].http, format!("{session}.localhost"));
    let bearer = format!("Bearer {}", dev.file.admin_token);
    let page = eventually("a page of the browser", || async {
        let list = reqwest::Client::new()
            .get(format!("{node}/json/list"))
            .header("host", &host);
        let list: Vec<Value> = list
            .header("authorization", &bearer)
            .send()
            .await
            .ok()?
            .json()
            .await
            .ok()?;
        list.into_iter().find(|target| target["type"] == "page")
    })
    .await;
    let id = page["id"].as_str().unwrap();
    assert_eq!(
        page["webSocketDebuggerUrl"],
        format!("ws://localhost:9222/devtools/page/{id}")
    );
    let url = format!("{}/devtools/page/{id}", node.replacen("http", "ws", 1));
    let mut request = url.into_client_request().unwrap();
    request.headers_mut().insert("host", host.parse().unwrap());
    request
        .headers_mut()
        .insert("authorization", bearer.parse().unwrap());
    let (mut socket, _) = tokio_tungstenite::connect_async(request).await.unwrap();
    let call = json!({ "id": 1, "method": "Runtime.evaluate", "params": { "expression": "6 * 7" } });
    socket.send(call.to_string().into()).await.unwrap();
    let answer: Value = serde_json::from_slice(&socket.next().await.unwrap().unwrap().into_data()).unwrap();
    assert_eq!(answer["result"]["result"]["value"], 42, "{answer}");
}
