//! Finds the token and the addresses of `agent run` and `agent serve` in their settings, or gets them with a join token.

use std::path::{Path, PathBuf};

use regent_client::{Credentials, Enrolment, EnrolmentError, Trust};
use regent_types::AgentId;

use crate::join_token::JoinToken;
use crate::secrets;
use crate::settings::required;
use crate::usage_error::UsageError;

/// The settings that lead to the credentials of an agent.
pub(crate) struct Sources<'a> {
    pub(crate) agent: &'a AgentId,
    /// URLs, separated by commas.
    pub(crate) servers: Option<&'a str>,
    pub(crate) trust: Trust,
    pub(crate) data: Option<&'a Path>,
    pub(crate) token: Option<&'a str>,
    pub(crate) token_file: Option<&'a Path>,
    pub(crate) join_token_file: Option<&'a Path>,
}

impl Sources<'_> {
    /// Returns the credentials. The exchange of a join token waits until the cluster can be reached.
    pub(crate) async fn resolve(&self) -> anyhow::Result<Credentials> {
        if self.servers.is_some() && self.urls().is_empty() {
            return Err(UsageError("servers has no URL: give it one, or remove it".to_owned()).into());
        }
        if let Some(data) = self.data {
            secrets::check_owner(data)?;
        }
        let token = match (self.token, self.token_file) {
            (Some(token), None) => Some(token.to_owned()),
            (None, Some(file)) => Some(secrets::read(file)?),
            (None, None) => None,
            (Some(_), Some(_)) => {
                return Err(UsageError(
                    "token and token-file are both set: remove one of them, also from the environment (REGENT_TOKEN, \
                     REGENT_TOKEN_FILE)"
                        .to_owned(),
                )
                .into());
            }
        };
        let credentials = match token {
            Some(token) if !JoinToken::has_prefix(&token) => {
                Credentials::new(token, self.urls(), self.trust.clone())
            }
            join_token => self.enrol(join_token).await?,
        };
        required(credentials.servers.first(), "servers")?;
        Ok(credentials)
    }

    /// Returns the stored credentials, or exchanges `join_token` or the content of the join token file.
    async fn enrol(&self, join_token: Option<String>) -> anyhow::Result<Credentials> {
        let no_token =
            || UsageError("the agent has no API token: use --token-file or --join-token-file".to_owned());
        if self.data.is_none() && join_token.is_none() && self.join_token_file.is_none() {
            return Err(no_token().into());
        }
        let data = required(self.data, "data").map_err(|error| {
            UsageError(format!(
                "a join token needs a directory for the agent's own token; {error}"
            ))
        })?;
        let enrolment = Enrolment::new(self.agent.clone(), data)
            .servers(self.urls())
            .trust(self.trust.clone());
        // The join token file may have been deleted after the first start.
        if let Some(credentials) = enrolment.stored().map_err(with_exit_code)? {
            return Ok(credentials);
        }
        let join_token = match join_token {
            Some(token) => token,
            None => secrets::read(self.join_token_file.ok_or_else(no_token)?)?,
        };
        enrolment.join(&join_token).await.map_err(with_exit_code)
    }

    fn urls(&self) -> Vec<String> {
        let urls = self.servers.unwrap_or_default().split(',').map(str::trim);
        urls.filter(|url| !url.is_empty()).map(str::to_owned).collect()
    }
}

fn with_exit_code(error: EnrolmentError) -> anyhow::Error {
    match error {
        EnrolmentError::Invalid(reason) => UsageError(reason).into(),
        error => error.into(),
    }
}

/// The kind of token that the command line names.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TokenFlag {
    None,
    Token,
    TokenFile,
    JoinTokenFile,
}

impl TokenFlag {
    pub(crate) fn of(token: Option<&str>, token_file: Option<&Path>, join_token_file: Option<&Path>) -> Self {
        match (token, token_file, join_token_file) {
            (_, _, Some(_)) => Self::JoinTokenFile,
            (_, Some(_), None) => Self::TokenFile,
            (Some(_), None, None) => Self::Token,
            (None, None, None) => Self::None,
        }
    }

    /// Removes the other kinds from the loaded settings. Many shells have a `REGENT_TOKEN` for client commands, which must not
    /// conflict with `--token-file`.
    pub(crate) fn override_others(self, token: &mut Option<String>, token_file: &mut Option<PathBuf>) {
        if matches!(self, Self::TokenFile | Self::JoinTokenFile) {
            *token = None;
        }
        if matches!(self, Self::Token | Self::JoinTokenFile) {
            *token_file = None;
        }
    }
}
