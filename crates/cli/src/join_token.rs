//! Creates join tokens, and connects a new machine to the cluster of its token.
//!
//! Invariant: the secret of a token is sent only to a server whose certificate comes from the CA that the token names.

use std::time::Duration;

use regent_client::{Client, Proxies, Trust};
pub use regent_tls::{JoinToken, MachineRole};
use regent_types::AgentId;
use regent_types::auth::{ApiToken, CreateToken};
use regent_types::duration::HumanDuration;

use crate::usage_error::UsageError;

/// Time that each member has to present the CA.
const CA_TIMEOUT: Duration = Duration::from_secs(5);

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

/// A cluster whose CA has the hash in the token.
pub struct VerifiedCluster {
    /// Certificate of that CA in PEM format.
    pub ca: String,
    secret: String,
    proxies: Proxies,
}

impl VerifiedCluster {
    /// Downloads the CA from the first member that has the right one.
    pub async fn find(token: &JoinToken, proxies: Proxies) -> anyhow::Result<Self> {
        let mut failures = Vec::new();
        for url in &token.urls {
            let stranger =
                Client::with_tls([url], None, regent_tls::accept_any_certificate(), proxies.clone())?;
            match stranger.with_timeout(CA_TIMEOUT).ca().await {
                Ok(Some(ca)) if regent_tls::fingerprint(&ca.certificate) == token.ca_hash => {
                    return Ok(Self {
                        ca: ca.certificate,
                        secret: token.secret.clone(),
                        proxies,
                    });
                }
                Ok(_) => failures.push(format!(
                    "{url} has another CA than the token. If the keys were rotated since, create a new token; otherwise another \
                     server has that address"
                )),
                Err(error) => failures.push(format!(
                    "{:#}; check that the node runs, and that the firewall lets this machine reach it",
                    anyhow::Error::new(error)
                )),
            }
        }
        anyhow::bail!(
            "found no node of the token's cluster, and sent no secret:\n- {}",
            failures.join("\n- ")
        )
    }

    /// Returns a client that trusts only this CA, and sends the secret of the token to these members.
    pub fn client(&self, urls: &[String]) -> anyhow::Result<Client> {
        if let Some(url) = urls.iter().find(|url| !url.starts_with("https://")) {
            anyhow::bail!("{url} is not an https URL, so the join token would be sent in plain text");
        }
        let tls = Trust::from_pem(&self.ca)?;
        Ok(Client::with_tls(
            urls,
            Some(self.secret.clone()),
            tls,
            self.proxies.clone(),
        )?)
    }
}
