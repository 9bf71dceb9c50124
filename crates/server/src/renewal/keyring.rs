//! Keeps the keyring of this node equal to that in the log.
//!
//! Invariant: a node never returns to an older keyring, although it passes those when it replays its log.

use regent_node::agents::registry::ConnectionRegistry;
use regent_node::api::Api;
use regent_node::problems::{NodeProblems, ProblemCode};
use regent_save_stores::recovery::encryption;
use regent_state::Operation;
use regent_tls::Credentials;
use regent_types::keys::Keyring;

use super::{CHECK_INTERVAL, in_data_folder};
use crate::key_files;

/// Runs until it is dropped. Returns at once if the node does not issue its own certificate.
pub(super) async fn run(api: &Api, problems: &NodeProblems, registry: &ConnectionRegistry) {
    while let Some(tls) = &api.options().tls
        && let Some(own) = tls.keyring()
    {
        let logged = api.node().view().state.keyring().cloned();
        if let Some(newer) = logged.filter(|logged| logged.is_newer_than(&own)) {
            let error = adopt(api, registry, tls, &own, newer).await.err();
            let message = error.map(|error| format!("it cannot use the new keys: {error}"));
            problems.set(ProblemCode::KeysNotStored, message);
        } else if let Some(operation) = next_operation(api, &own)
            && let Err(error) = api.propose_own(operation).await
        {
            tracing::debug!(%error, "failed to record the keyring of this node; retrying");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn adopt(
    api: &Api,
    registry: &ConnectionRegistry,
    tls: &Credentials,
    old: &Keyring,
    new: Keyring,
) -> Result<(), String> {
    let generation = new.generation;
    let stored = in_data_folder(api, move |data| {
        key_files::write_keyring(data, &new).map(|()| new)
    })
    .await;
    tls.set_keyring(stored.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())?;
    if generation != old.generation {
        // The agents reconnect and keep their leases. They then fetch the new CA, and get new keys for their connections.
        registry.close_all("the keys of the cluster were rotated; connect again");
        tracing::info!(generation, "using the new keys of the cluster");
    }
    Ok(())
}

fn next_operation(api: &Api, own: &Keyring) -> Option<Operation> {
    let view = api.node().view();
    view.state.cluster_id()?;
    let Some(logged) = view.state.keyring() else {
        return Some(Operation::SetFirstKeyring(own.clone(), encryption::new_key()));
    };
    // The list is empty if the last member in it was removed. Another confirmation then ends the rotation.
    let awaited = view.state.members_without_keyring();
    if logged.is_rotating && (awaited.contains(&api.id()) || awaited.is_empty()) {
        return Some(Operation::ConfirmKeyring {
            node: api.id(),
            generation: own.generation,
        });
    }
    None
}
