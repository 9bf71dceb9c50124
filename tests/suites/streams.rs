//! Real programs in a real browser: a desktop, notebooks and an editor, opened through nodes and through reverse proxies.
//!
//! Most templates are those of `deploy/templates`, the configurations of the proxies those of `deploy/proxy`. A failing
//! test leaves a screenshot in `target/tmp`. `tests/suites/run.sh streams` installs the programs and runs the tests.

mod autobahn;
mod browser;
mod copies;
mod desktop;
mod lost_clients;
mod notebook;
mod profiles;
mod proxies;
mod templates;
mod viewer;

use std::path::{Path, PathBuf};

use regent_client::Client;
use regent_harness::{Dev, new_session, session_state};
use regent_types::SessionName;
use regent_types::session::{OpenSession, SessionState};
use regent_types::template::Manifest;

/// Returns the path of a file in `deploy`.
fn deployed(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(file)
}

/// Starts a session of the template in a manifest, and waits until it runs.
async fn start_session(client: &Client, template: &str, manifest: &str) -> SessionName {
    let manifest: Manifest = serde_saphyr::from_str(manifest).unwrap();
    client.create_template(&manifest).await.unwrap();
    let session = client.create_session(&new_session(template)).await.unwrap();
    session_state(client, &session.name, SessionState::Running)
        .await
        .name
}

/// Returns a link that opens a session in a browser.
async fn link(client: &Client, session: &SessionName) -> String {
    client
        .open_session(session, &OpenSession { port: None })
        .await
        .unwrap()
        .url
}

/// Returns a client of a node that does not hold the connection of the session's agent.
async fn client_without_agent(dev: &Dev) -> Client {
    let connected = dev.agent_online(&dev.agent_id()).await.node;
    let other = dev.file.nodes.iter().position(|node| Some(node.id) != connected);
    dev.client_of(other.expect("the cluster has three nodes"))
}
