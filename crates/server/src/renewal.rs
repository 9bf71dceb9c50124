//! Renews the keys, certificates and tokens that would otherwise expire (decision 0054).
//!
//! - `keyring`: each node stores the CA of the log, and takes its steps of a rotation.
//! - `root_login`: each node keeps a valid token for the root user of its machine.
//! - `regent_session_streams::certificate`: the leader orders the certificate for browsers.
//!
//! A node renews its own certificate without the log, in `regent-tls`. Everything is renewed after half of its lifetime.

mod keyring;
mod root_login;

use std::io;
use std::path::Path;
use std::time::Duration;

use regent_node::agents::registry::ConnectionRegistry;
use regent_node::api::Api;
use regent_node::problems::NodeProblems;

/// Interval at which each task looks for work.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until it is dropped.
pub(crate) async fn run(api: Api, problems: NodeProblems, registry: ConnectionRegistry) {
    tokio::join!(
        keyring::run(&api, &problems, &registry),
        root_login::run(&api, &problems),
        regent_session_streams::certificate::run(&api)
    );
}

/// Reads or writes files of the data folder on a thread that may block.
async fn in_data_folder<T: Send + 'static>(
    api: &Api,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let data = api.options().data.clone();
    tokio::task::spawn_blocking(move || work(&data)).await?
}
