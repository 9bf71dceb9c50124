//! Creates and parses the join tokens of machines. [`VerifiedCluster`] connects a new machine to the cluster of its token.

use regent_client::Client;
pub use regent_client::enrolment::VerifiedCluster;
pub use regent_tls::{JoinToken, MachineRole};
use regent_types::AgentId;
use regent_types::auth::{ApiToken, CreateToken};
use regent_types::duration::HumanDuration;

use crate::usage_error::UsageError;

/// Returns the request for a token that admits one machine.
pub fn request(role: MachineRole, replaces: Option<&AgentId>, lifetime: HumanDuration) -> CreateToken {
    let scope = match (role, replaces) {
        (MachineRole::Node, None) => "node".to_owned(),
        (MachineRole::Agent, None) => "agent:*".to_owned(),
        (role, Some(dead)) => format!("{}-replacing:{dead}", role.as_str()),
    };
    CreateToken {
        join: Some(scope),
        description: "regent cluster add".to_owned(),
        expires_in: Some(lifetime),
        ..CreateToken::default()
    }
}

/// Creates a token, and returns it in `token`. If the nodes have their certificates from files, it is only the secret.
pub async fn create(client: &Client, request: &CreateToken) -> anyhow::Result<ApiToken> {
    let mut created = client.create_token(request).await?;
    created.token = created.machine_token.take().or(created.token);
    Ok(created)
}

/// Parses a token that a person has copied.
pub fn parse(text: &str) -> Result<JoinToken, UsageError> {
    let reason = if JoinToken::has_prefix(text) {
        "the join token is incomplete or was changed: copy the whole output of `regent cluster add`"
    } else {
        "a join token begins with regent-join-: copy the whole output of `regent cluster add`. If the nodes have their \
         certificates from files, follow the steps that it prints"
    };
    JoinToken::decode(text).ok_or_else(|| UsageError(reason.to_owned()))
}
