//! Open tabs through interruptions and hibernation, with a page that keeps sending requests and reloads when one fails.

use std::cell::RefCell;

use regent_harness::{Dev, eventually_or, require_programs, send, session_state};
use regent_types::SessionName;
use regent_types::session::SessionState;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::browser::{Browser, PROGRAMS};
use super::link;
use crate::homes::run;

const SERVE: &str = r#"cd; echo "<title>start $REGENT_GENERATION</title><script>$0</script>" > index.html
    exec /usr/bin/python3 -m http.server --bind 127.0.0.1 "$PORT""#;
const POLL: &str = "setInterval(() => fetch('/', {cache: 'no-store'}).then((it) => it.status == 503 && location.reload()), 500)";
/// Returns the notice, or else the title of the tab and the unsaved work of its page.
const VIEW: &str =
    "return notice.hidden ? `${document.title}, ${frames[0].work ?? 'fresh'}` : notice.innerText";

struct Tab {
    browser: Browser,
    session: SessionName,
    dev: Dev,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn tab_returns_after_a_silent_node_and_a_restart() {
    for (viewer, work) in [("screen", "fresh"), ("app", "unsaved")] {
        let tab = Tab::open(Some(viewer), "1h").await;
        tab.shows(VIEW, "start 1, fresh").await;
        tab.browser.run("frames[0].work = 'unsaved'").await.unwrap();

        let node = tab.dev.file.nodes[0].pid;
        send(node, Signal::STOP);
        tab.shows(VIEW, "No connection to the cluster").await;
        send(node, Signal::CONT);
        tab.shows(VIEW, &format!("start 1, {work}")).await;

        run(&tab.dev, "session restart page");
        // Regression: the viewer reloaded a page that had the only copy of some work.
        tab.shows(VIEW, "The programs of this session have ended").await;
        tab.browser
            .run("notice.querySelector('button').click()")
            .await
            .unwrap();
        let start = if viewer == "app" { 1 } else { 2 };
        tab.shows(VIEW, &format!("start {start}, {work}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn screen_reconnects_when_another_node_falls_silent() {
    let tab = Tab::open_in(Dev::start(), Some("screen"), "1h").await;
    tab.shows(VIEW, "start 1, fresh").await;
    tab.browser.run("frames[0].work = 'stalled'").await.unwrap();

    let other = tab.dev.file.nodes[2].pid;
    send(other, Signal::STOP);
    tab.shows(VIEW, "start 1, fresh").await;
    send(other, Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn forgotten_tab_lets_its_session_sleep_until_a_key() {
    let tab = Tab::open(Some("app"), "15s").await;
    tab.shows(VIEW, "start 1").await;
    tab.shows(VIEW, "The session sleeps").await;
    session_state(&tab.dev.client(), &tab.session, SessionState::Hibernated).await;

    tab.browser.type_text("x").await;
    tab.shows(VIEW, "start 1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn page_that_reloads_itself_does_not_wake_its_session() {
    let tab = Tab::open(None, "1h").await;
    tab.shows("return document.title", "start 1").await;
    run(&tab.dev, "session hibernate page --wait");
    tab.shows("return document.body.innerText", "The session sleeps")
        .await;

    tab.browser.type_into("button", " ").await;
    tab.shows("return document.title", "start 1").await;
}

impl Tab {
    async fn open(viewer: Option<&str>, idle_timeout: &str) -> Self {
        Self::open_in(Dev::single(), viewer, idle_timeout).await
    }

    /// Opens the page through the first node.
    async fn open_in(dev: Dev, viewer: Option<&str>, idle_timeout: &str) -> Self {
        require_programs(&PROGRAMS);
        let browser = Browser::start(&[]).await;
        let spec = json!({
            "command": ["sh", "-c", SERVE, POLL],
            "ports": [{"containerPort": 8000, "viewer": viewer}],
            "idleTimeout": idle_timeout,
        });
        let manifest = serde_json::from_value(json!({"metadata": {"name": "page"}, "spec": spec})).unwrap();
        dev.client().create_template(&manifest).await.unwrap();
        run(&dev, "session create page --name page --wait");
        let session = "page".parse().unwrap();
        browser.open(&link(&dev.client_of(0), &session).await).await;
        Self {
            browser,
            session,
            dev,
        }
    }

    /// Waits until the result of a script contains a text.
    async fn shows(&self, script: &str, text: &str) {
        let last = RefCell::new(String::new());
        eventually_or(text, &|| last.borrow().clone(), || async {
            let shown = self.browser.run(script).await.unwrap_or_else(Value::String);
            *last.borrow_mut() = shown.to_string();
            last.borrow().contains(text).then_some(())
        })
        .await;
    }
}
