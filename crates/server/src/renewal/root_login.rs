//! Keeps a login for the root user of this machine in the data folder.
//!
//! The token exists before it is needed, so `regent cluster status` also works without a quorum.

use regent_node::api::Api;
use regent_node::ids;
use regent_node::problems::{NodeProblems, ProblemCode};
use regent_state::{Operation, State};
use regent_types::keys::RootLogin;

use super::{CHECK_INTERVAL, in_data_folder};
use crate::key_files::{read_root_login, write_root_login};

/// Runs until it is dropped. Returns at once if the node does not issue its own certificate.
pub(super) async fn run(api: &Api, problems: &NodeProblems) {
    if api.options().keyring().is_none() {
        return;
    }
    // A damaged file is replaced like a missing one.
    let mut stored = in_data_folder(api, read_root_login)
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    let mut token = stored.token.clone();
    loop {
        if let Some(new) = renew_if_due(api, &token).await {
            token = new;
        }
        let login = RootLogin {
            urls: member_urls(api),
            token: token.clone(),
        };
        if !token.is_empty() && login != stored {
            match in_data_folder(api, move |data| write_root_login(data, &login).map(|()| login)).await {
                Ok(written) => {
                    stored = written;
                    problems.set(ProblemCode::KeysNotStored, None);
                }
                Err(error) => {
                    let message = format!("it cannot store the login of root: {error}");
                    problems.set(ProblemCode::KeysNotStored, Some(message));
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns a new token. The old one stays valid until it expires, because a command may be using it.
async fn renew_if_due(api: &Api, token: &str) -> Option<String> {
    let is_due = |state: &State| {
        let is_member = state.member(&api.id()).is_some_and(|member| member.is_live());
        let token = state.token_by_hash(&ids::secret_hash(token));
        let half_time = token.and_then(|token| Some(token.created_at.0.midpoint(token.expires_at?.0)));
        is_member && half_time.is_none_or(|at| at <= api.node().cluster_now())
    };
    // Ask the quorum before a renewal, because a restarted node may not have applied its token yet.
    if !is_due(&api.node().view().state) || !is_due(&api.read().await.ok()?.state) {
        return None;
    }
    let (secret, hash) = ids::secret();
    let operation = Operation::CreateRootToken {
        node: api.id(),
        id: ids::token_id(),
        hash,
    };
    api.propose_own(operation).await.ok()?.applied.ok()?;
    Some(secret)
}

fn member_urls(api: &Api) -> Vec<String> {
    let view = api.node().view();
    let others = view
        .state
        .members()
        .values()
        .filter(|member| member.is_live() && member.id != api.id());
    let mut urls = vec![api.options().advertise_http.clone()];
    urls.extend(others.map(|member| member.http.clone()));
    urls
}
