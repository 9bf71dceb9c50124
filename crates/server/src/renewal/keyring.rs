//! Keeps the keyring of this node equal to that in the log.
//!
//! Invariant: a node never returns to an older keyring, although it passes those when it replays its log.

use regent_state::Operation;
use regent_tls::Credentials;
use regent_types::keys::Keyring;

use super::{CHECK_INTERVAL, in_data_folder};
use crate::app::AppState;
use crate::key_files;
use crate::problems::ProblemCode;
use crate::recovery::encryption;

/// Runs until it is dropped. Returns at once if the node does not issue its own certificate.
pub(super) async fn run(app: &AppState) {
    while let Some(tls) = &app.options().tls
        && let Some(own) = tls.keyring()
    {
        let logged = app.node().view().state.keyring().cloned();
        if let Some(newer) = logged.filter(|logged| logged.is_newer_than(&own)) {
            let error = adopt(app, tls, &own, newer).await.err();
            let message = error.map(|error| format!("it cannot use the new keys: {error}"));
            app.node_problems().set(ProblemCode::KeysNotStored, message);
        } else if let Some(operation) = next_operation(app, &own)
            && let Err(error) = app.propose_own(operation).await
        {
            tracing::debug!(%error, "failed to record the keyring of this node; retrying");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn adopt(app: &AppState, tls: &Credentials, old: &Keyring, new: Keyring) -> Result<(), String> {
    let generation = new.generation;
    let stored = in_data_folder(app, move |data| {
        key_files::write_keyring(data, &new).map(|()| new)
    })
    .await;
    tls.set_keyring(stored.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())?;
    if generation != old.generation {
        // The agents reconnect and keep their leases. They then fetch the new CA, and get new keys for their connections.
        app.registry()
            .close_all("the keys of the cluster were rotated; connect again");
        tracing::info!(generation, "using the new keys of the cluster");
    }
    Ok(())
}

fn next_operation(app: &AppState, own: &Keyring) -> Option<Operation> {
    let view = app.node().view();
    view.state.cluster_id()?;
    let Some(logged) = view.state.keyring() else {
        return Some(Operation::SetFirstKeyring(own.clone(), encryption::new_key()));
    };
    // The list is empty if the last member in it was removed. Another confirmation then ends the rotation.
    let awaited = view.state.members_without_keyring();
    if logged.is_rotating && (awaited.contains(&app.id()) || awaited.is_empty()) {
        return Some(Operation::ConfirmKeyring {
            node: app.id(),
            generation: own.generation,
        });
    }
    None
}
