//! The token that `regent cluster add` prints, if the nodes issue their own certificates.
//!
//! It has the URLs of the members, the hash of the CA and a secret. A checksum detects a token that was cut off.
//!
//! Invariant: the secret is sent only to a server whose certificate comes from the CA with that hash.

use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regent_client::{Client, Trust};
use regent_types::AgentId;
use regent_types::auth::{ApiToken, CreateToken};
use regent_types::duration::HumanDuration;
use sha2::{Digest as _, Sha256};

use crate::usage_error::UsageError;

const PREFIX: &str = "regent-join-";
const CHECKSUM_BYTES: usize = 4;
/// Time that each member has to present the CA.
const CA_TIMEOUT: Duration = Duration::from_secs(5);

/// The most that a new machine gets. The cluster enforces it; the token only tells `regent join` what to ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineRole {
    /// A node, with the keys of the cluster, and an agent.
    Node,
    /// Only an agent.
    Agent,
}

impl MachineRole {
    fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Agent => "agent",
        }
    }
}

/// A parsed token.
pub struct JoinToken {
    /// Role of the new machine.
    pub role: MachineRole,
    /// Base URLs of the members.
    pub urls: Vec<String>,
    ca_hash: [u8; 32],
    secret: String,
}

/// A cluster whose CA has the hash in the token.
pub struct VerifiedCluster {
    /// Certificate of that CA in PEM format.
    pub ca: String,
    /// Trusts only that CA, and authenticates with the secret of the token.
    pub client: Client,
}

impl JoinToken {
    /// Creates a token. If the nodes have their certificates from files, it is only the secret.
    pub async fn create(
        client: &Client,
        role: MachineRole,
        replaces: Option<&AgentId>,
        lifetime: HumanDuration,
    ) -> anyhow::Result<ApiToken> {
        let scope = match (role, replaces) {
            (MachineRole::Node, None) => "node".to_owned(),
            (MachineRole::Agent, None) => "agent:*".to_owned(),
            (role, Some(dead)) => format!("{}-replacing:{dead}", role.as_str()),
        };
        let request = CreateToken {
            join: Some(scope),
            description: "regent cluster add".to_owned(),
            expires_in: Some(lifetime),
            ..CreateToken::default()
        };
        let mut created = client.create_token(&request).await?;
        if let Some(ca) = client.ca().await? {
            let members = client.cluster().await?.members.into_iter();
            let urls = members
                .filter(|member| member.reachable)
                .map(|member| member.http)
                .collect();
            let ca_hash = regent_tls::fingerprint(&ca.certificate);
            created.token = created.token.map(|secret| {
                Self {
                    role,
                    urls,
                    ca_hash,
                    secret,
                }
                .to_text()
            });
        }
        Ok(created)
    }

    /// Returns true if the text is such a token, or the beginning of one.
    pub fn has_prefix(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    fn to_text(&self) -> String {
        let words = format!("{} {} {}", self.role.as_str(), self.secret, self.urls.join(" "));
        let content = [&self.ca_hash, words.as_bytes()].concat();
        let bytes = [&content, &Sha256::digest(&content)[..CHECKSUM_BYTES]].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
        let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !Sha256::digest(content).starts_with(checksum) {
            return None;
        }
        let (ca_hash, words) = content.split_first_chunk()?;
        let mut words = std::str::from_utf8(words).ok()?.split(' ');
        let role = words.next()?;
        Some(Self {
            role: [MachineRole::Node, MachineRole::Agent]
                .into_iter()
                .find(|known| known.as_str() == role)?,
            ca_hash: *ca_hash,
            secret: words.next()?.to_owned(),
            urls: words.map(str::to_owned).collect(),
        })
    }

    /// Downloads the CA from the first member that has the right one.
    pub async fn verify_cluster(&self) -> anyhow::Result<VerifiedCluster> {
        let mut failures = Vec::new();
        for url in &self.urls {
            let stranger = Client::with_tls([url], None, regent_tls::accept_any_certificate())?;
            match stranger.with_timeout(CA_TIMEOUT).ca().await {
                Ok(Some(ca)) if regent_tls::fingerprint(&ca.certificate) == self.ca_hash => {
                    let client = self.client(&self.urls, &ca.certificate)?;
                    return Ok(VerifiedCluster { ca: ca.certificate, client });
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

    /// Returns a client that sends the secret to these members. `ca` must be [verified](JoinToken::verify_cluster).
    pub fn client(&self, urls: &[String], ca: &str) -> anyhow::Result<Client> {
        if let Some(url) = urls.iter().find(|url| !url.starts_with("https://")) {
            anyhow::bail!("{url} is not an https URL, so the join token would be sent in plain text");
        }
        Ok(Client::with_tls(
            urls,
            Some(self.secret.clone()),
            Trust::from_pem(ca)?,
        )?)
    }
}

impl FromStr for JoinToken {
    type Err = UsageError;

    fn from_str(text: &str) -> Result<Self, UsageError> {
        // Terminals and mail programs break long lines.
        let text: String = text.split_whitespace().collect();
        let reason = if Self::has_prefix(&text) {
            "the join token is incomplete or was changed: copy the whole output of `regent cluster add`"
                .to_owned()
        } else {
            format!(
                "a join token begins with {PREFIX}: copy the whole output of `regent cluster add`. If the nodes have their \
                 certificates from files, follow the steps that it prints"
            )
        };
        Self::decode(&text).ok_or(UsageError(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_token_is_accepted() {
        let urls = vec![
            "https://10.0.0.1:8000".to_owned(),
            "https://[::1]:8000".to_owned(),
        ];
        let token = JoinToken {
            role: MachineRole::Agent,
            urls,
            ca_hash: [b' '; 32],
            secret: "regent_secret".to_owned(),
        };
        let text = token.to_text();
        let wrapped = format!("{}\n  {}\n", &text[..80], &text[80..]);
        assert_eq!(wrapped.parse::<JoinToken>().unwrap().to_text(), text);
        for length in 0..text.len() {
            assert!(text[..length].parse::<JoinToken>().is_err(), "{length}");
        }
    }
}
