//! Exchanges a join token for an agent's own token, once, and keeps that in a data folder.
//!
//! A join token has two forms. The *long* one begins with `regent-join-`, and has the URLs of the members and the hash of their CA.
//! The *plain* one is only a secret, so the caller must know the URLs and the CA. `folder` has the files, `verified` finds the CA,
//! and `upkeep` keeps the stored CA and URLs current while the agent runs.
//!
//! Invariant: the secret of a long token is sent only to a server with a certificate from the CA that the token names.

mod folder;
mod upkeep;
mod verified;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_dial::{Backoff, Proxies};
use regent_tls::{JoinToken, Trust};
use regent_types::auth::ApiToken;
use regent_types::{AgentId, Code};
use sha2::{Digest as _, Sha256};

use self::folder::{CA, Folder, PENDING_TOKEN, TOKEN, URLS};
pub use self::verified::VerifiedCluster;
use crate::client::{Upkeep, display_name};
use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error};

/// Bounds of the delay between two attempts to reach the cluster.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Gets the credentials of an agent: from the cluster at its first start, and from its data folder afterwards.
///
/// ```no_run
/// # async fn example(join_token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// use regent_client::types::AgentId;
/// use regent_client::{CustomAgent, Enrolment};
///
/// let id = AgentId::new("web-1")?;
/// let credentials = Enrolment::new(id.clone(), "/var/lib/deployer").join(join_token).await?;
/// let agent = CustomAgent::new(credentials.client()?, id);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Enrolment {
    agent: AgentId,
    folder: Folder,
    servers: Vec<String>,
    trust: Trust,
}

/// The token of an agent, and the way to its cluster.
#[derive(derive_more::Debug, Clone)]
pub struct Credentials {
    /// API token of the agent.
    #[debug(skip)]
    pub token: String,
    /// URLs of the nodes.
    pub servers: Vec<String>,
    /// CA of the nodes, and the client certificate.
    pub trust: Trust,
    upkeep: Upkeep,
}

/// Error of an enrolment.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrolmentError {
    /// The join token, an option or a stored file cannot be used. The secret was not sent.
    #[error("{0}")]
    Invalid(String),
    /// A file of the data folder cannot be read or written.
    #[error("cannot use {}", path.display())]
    File {
        /// The file, or the folder.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// No server with the CA of the join token has answered.
    #[error("found no node of the token's cluster, and sent no secret:\n- {}", failures.join("\n- "))]
    ClusterNotFound {
        /// One sentence for each URL.
        failures: Vec<String>,
        /// True if a server has not answered, so that a later attempt may succeed.
        is_retryable: bool,
    },
    /// The join token has expired, is used up, or is for other agents.
    #[error("the cluster rejected the join token of agent {agent}")]
    Rejected {
        /// Agent that was to be enrolled.
        agent: AgentId,
        /// Response of the cluster.
        source: Box<Error>,
    },
}

impl Enrolment {
    /// Name of the file with the agent's token in the data folder.
    pub const TOKEN_FILE: &str = TOKEN;

    /// Creates an enrolment. The folder belongs to this agent, and its replicas on one machine can share it.
    pub fn new(agent: AgentId, data: impl Into<PathBuf>) -> Self {
        Self {
            agent,
            folder: Folder::new(data),
            servers: Vec::new(),
            trust: Trust::default(),
        }
    }

    /// Sets the URLs of the nodes. A plain join token needs them at each start. They replace those of a long one.
    #[must_use]
    pub fn servers<S: Into<String>>(mut self, servers: impl IntoIterator<Item = S>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the CA and the client certificate. The CA replaces that of a long join token, except during the exchange.
    #[must_use]
    pub fn trust(mut self, trust: Trust) -> Self {
        self.trust = trust;
        self
    }

    /// Returns the credentials of an earlier [`join`](Self::join), or `None` if the folder has none.
    ///
    /// # Errors
    /// If a file is unreadable, or if other users can read the token.
    pub fn stored(&self) -> Result<Option<Credentials>, EnrolmentError> {
        let Some(token) = self.folder.read_token()? else {
            return Ok(None);
        };
        let mut credentials = Credentials::new(token, self.servers.clone(), self.trust.clone());
        if self.servers.is_empty()
            && let Some(urls) = self.folder.read_urls()?
        {
            credentials.servers = urls;
            credentials.upkeep.urls_in = Some(self.folder.path().into());
        }
        if self.trust.ca.is_none() && self.folder.read(CA)?.is_some() {
            credentials.trust.ca = Some(self.folder.file(CA));
            credentials.upkeep.has_ca = true;
        }
        Ok(Some(credentials))
    }

    /// Returns the [stored](Self::stored) credentials. If there are none, exchanges the join token and stores them, with mode 600.
    /// Waits without a limit while the cluster cannot be reached, because a machine may start before it.
    ///
    /// # Errors
    /// See [`EnrolmentError`]. A folder that cannot be written does not use the join token up.
    pub async fn join(&self, join_token: &str) -> Result<Credentials, EnrolmentError> {
        if let Some(credentials) = self.stored()? {
            return Ok(credentials);
        }
        let long = self.parse(join_token)?;
        // Another replica with this folder may be making the exchange.
        let _lock = self.folder.lock().await?;
        if let Some(credentials) = self.stored()? {
            return Ok(credentials);
        }
        let client = if let Some(token) = long {
            let cluster = find_cluster(&token).await?;
            self.folder.write(CA, &cluster.ca)?;
            self.folder.write_urls(&token.urls)?;
            cluster.client(&token.urls)?
        } else {
            // An attempt with a long token may have left them.
            self.folder.remove(CA)?;
            self.folder.remove(URLS)?;
            Client::with_trust(&self.servers, Some(join_token.to_owned()), &self.trust).map_err(invalid)?
        };
        self.folder.write(TOKEN, &self.exchange(&client).await?)?;
        self.folder.remove(PENDING_TOKEN)?;
        tracing::info!(agent = %self.agent, "exchanged the join token");
        let missing = || EnrolmentError::Invalid("the new token was deleted from the data folder".to_owned());
        self.stored()?.ok_or_else(missing)
    }

    /// Returns `None` for a plain token.
    fn parse(&self, text: &str) -> Result<Option<JoinToken>, EnrolmentError> {
        if !JoinToken::has_prefix(text) {
            if self.servers.is_empty() {
                return Err(invalid(
                    "this join token does not begin with regent-join-, so it names no node: also set the URLs of the nodes",
                ));
            }
            return Ok(None);
        }
        let mut token = JoinToken::decode(text)
            .ok_or_else(|| invalid("the join token is incomplete or was changed: copy all of it"))?;
        if !self.servers.is_empty() {
            let parsed = self.servers.iter().map(|url| crate::parse_server(url));
            let parsed = parsed.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
            token.urls = parsed.iter().map(display_name).collect();
        }
        verified::require_https(&token.urls)?;
        Ok(Some(token))
    }

    /// Returns the agent's token. Its secret is stored before the request, because a lost response must not lock the agent out.
    async fn exchange(&self, client: &Client) -> Result<String, EnrolmentError> {
        let secret = self.folder.pending_token()?;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.request_token(client, &secret).await {
                Ok(token) => return Ok(token),
                Err(error) if is_temporary(&error) => tracing::warn!(
                    error = with_causes(&error),
                    tls = error.tls_failure(),
                    "failed to exchange the join token; retrying"
                ),
                Err(error) => {
                    self.folder.remove(PENDING_TOKEN)?;
                    let agent = self.agent.clone();
                    let source = Box::new(error);
                    return Err(EnrolmentError::Rejected { agent, source });
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn request_token(&self, client: &Client, secret: &str) -> Result<String, Error> {
        let mut request =
            ApiRequest::post(["agents", self.agent.as_str(), "token"]).retry_policy(RetryPolicy::Idempotent);
        request.token_hash = Some(hex::encode(Sha256::digest(secret)));
        let rejection = match client.fetch::<ApiToken>(request).await {
            // A node that does not know the header generates the token.
            Ok(created) => return Ok(created.token.unwrap_or_else(|| secret.to_owned())),
            Err(error) if is_temporary(&error) => return Err(error),
            Err(rejection) => rejection,
        };
        // An earlier attempt may have used the join token.
        match client.with_token(secret)?.agent(&self.agent).await {
            Err(error) if is_temporary(&error) => Err(error),
            Err(error) if error.code() != Some(Code::AgentNotFound) => Err(rejection),
            Ok(_) | Err(_) => Ok(secret.to_owned()),
        }
    }
}

impl Credentials {
    /// Returns the credentials of an agent that has its token from elsewhere.
    pub fn new(token: String, servers: Vec<String>, trust: Trust) -> Self {
        Self {
            token,
            servers,
            trust,
            upkeep: Upkeep::default(),
        }
    }

    /// Returns a client. A [`CustomAgent`](crate::CustomAgent) with it updates the stored CA and URLs when the cluster changes them.
    ///
    /// # Errors
    /// As for [`Client::with_trust`].
    pub fn client(&self) -> Result<Client, Error> {
        let mut client = Client::with_trust(&self.servers, Some(self.token.clone()), &self.trust)?;
        client.upkeep = self.upkeep.clone();
        Ok(client)
    }
}

async fn find_cluster(token: &JoinToken) -> Result<VerifiedCluster, EnrolmentError> {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        match VerifiedCluster::find(token, Proxies::from_env()).await {
            Err(EnrolmentError::ClusterNotFound {
                failures,
                is_retryable: true,
            }) => {
                tracing::warn!(
                    ?failures,
                    "failed to find the cluster of the join token; retrying"
                );
            }
            found => return found,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || error.is_outcome_unknown()
}

fn invalid(reason: impl std::fmt::Display) -> EnrolmentError {
    EnrolmentError::Invalid(reason.to_string())
}

fn with_causes(error: &Error) -> String {
    let first: &dyn std::error::Error = error;
    let chain = std::iter::successors(Some(first), |error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
