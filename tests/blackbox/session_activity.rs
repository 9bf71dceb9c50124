//! Traffic counts as use of a session, and a visit wakes it if it is hibernated.

use std::time::Duration;

use futures::StreamExt as _;
use regent_client::Client;
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, session_state};
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use regent_types::session::{Session, SessionState};
use reqwest::Method;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::session_clients::{Browser, echo};
use crate::session_program;

/// Idle timeout of sessions. Longer than any pause of the test on a busy machine.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test]
#[ignore = "slow"]
async fn visits_wake_sessions_and_keep_them_awake() {
    let dev = Dev::start();
    let session = session_program::start(&dev).await;
    let browser = Browser::open(&dev.api(0), &session.name, &dev.api(0)).await;
    wake(&dev, &session.name, &browser).await;
    stay_awake(&dev).await;
}

async fn wake(dev: &Dev, session: &SessionName, browser: &Browser) {
    // Reads through the same node as the browser, so that this node knows the state of the session.
    let client = dev.client_of(1);
    let node = dev.api(1);
    // A person sees the state of the session, on a page that loads itself again.
    hibernate(&client, session).await;
    let navigate = || {
        browser
            .request(Method::GET, &node, "/headers")
            .header("accept", "text/html")
    };
    let page = node.send(navigate()).await;
    assert_eq!(
        (page.status, page.header("retry-after")),
        (503, "1"),
        "{}",
        page.text
    );
    for part in ["http-equiv=\"refresh\"", "hibernat", session.as_str()] {
        assert!(page.text.contains(part), "no {part}: {}", page.text);
    }
    eventually("the page of the session", || async {
        (node.send(navigate()).await.status == 200).then_some(())
    })
    .await;
    // An open page does not wake the session. Clients with an API token do, and wait.
    hibernate(&client, session).await;
    assert_eq!(browser.get(&node, "/headers").await.status, 503);
    assert_eq!(browser.websocket(&node).await.err(), Some(503));
    let mut port = client.connect_port(session, 0).await.unwrap();
    hibernate(&client, session).await;
    let read = timeout(WAIT_TIMEOUT, port.read_u8()).await;
    let error = read.expect("the connection ends").unwrap_err();
    assert!(error.to_string().contains("is hibernat"), "{error}");
}

async fn hibernate(client: &Client, session: &SessionName) {
    client.hibernate_session(session).await.unwrap();
    session_state(client, session, SessionState::Hibernated).await;
}

async fn stay_awake(dev: &Dev) {
    let client = dev.client();
    let used = start(&client).await;
    let browser = Browser::open(&dev.api(0), &used.name, &dev.api(0)).await;
    let mut socket = browser.websocket(&dev.api(2)).await.unwrap();
    let unused = start(&client).await;
    eventually("the hibernation of the unused session", async || {
        echo(&mut socket, "still here").await;
        let now = client.session(&unused.name).await.unwrap();
        (now.state == SessionState::Hibernated).then_some(())
    })
    .await;
    let now = client.session(&used.name).await.unwrap();
    assert_eq!(
        (now.state, now.updated_at),
        (used.state, used.updated_at),
        "{}",
        now.reason
    );
    // The session hibernates although the WebSocket is open, and closes it.
    session_state(&client, &used.name, SessionState::Hibernated).await;
    let message = timeout(WAIT_TIMEOUT, socket.next())
        .await
        .expect("the WebSocket ends");
    assert!(!matches!(message, Some(Ok(_))), "{message:?}");
}

async fn start(client: &Client) -> Session {
    let mut request = session_program::request();
    request.idle_timeout = Some(HumanDuration(IDLE_TIMEOUT.as_millis().try_into().unwrap()));
    let created = client.create_session(&request).await.unwrap();
    session_state(client, &created.name, SessionState::Running).await
}
