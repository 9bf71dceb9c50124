//! Exchanges a join token for the agent's own API token.
//!
//! Happens at the first start. Later starts, and other replicas with the same data directory, use the stored token.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::{Backoff, Client, Error, Trust};
use regent_types::AgentId;

use crate::cluster_client::with_tls_hint;
use crate::secrets;

/// File in the data directory with the agent's API token.
const AGENT_TOKEN: &str = "token";
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Returns the stored API token, or requests one from the cluster. Retries until the cluster can be reached.
pub(crate) async fn api_token(
    servers: &[String],
    agent: &AgentId,
    data: &Path,
    join_token: &Path,
    trust: &Trust,
) -> anyhow::Result<String> {
    let token_file = data.join(AGENT_TOKEN);
    if token_file.exists() {
        return secrets::read(&token_file);
    }
    secrets::create_folder(data)?;
    // A full disk must not use up the join token.
    secrets::stage(&token_file, b"probe", secrets::PRIVATE)?;
    let client = Client::with_trust(servers, Some(secrets::read(join_token)?), trust)?;
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        match client.enroll_agent(agent).await {
            Ok(response) => {
                let token = response.token.context("the response contains no token")?;
                secrets::write(&token_file, &token)?;
                return Ok(token);
            }
            // Another replica with this data directory has used the join token.
            Err(Error::Problem(_)) if token_file.exists() => return secrets::read(&token_file),
            // The agent may start before its cluster. Retry only if the join token was certainly not used.
            Err(error) if error.is_retryable() && !error.is_outcome_unknown() => {
                let error = with_tls_hint(error.into(), "--ca-file (REGENT_CA_FILE)");
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to exchange the join token; retrying"
                );
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Err(error) if error.is_outcome_unknown() => {
                return Err(error).with_context(|| {
                    format!(
                        "no response to the join request of agent {agent}; the join token may be used up: start the agent \
                         again, and if it is rejected, create a new join token with `regent token create --join \
                         agent:{agent}`"
                    )
                });
            }
            Err(error) => {
                return Err(error)
                    .with_context(|| format!("the cluster rejected the join token of agent {agent}"));
            }
        }
    }
}
