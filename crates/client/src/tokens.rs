//! Calls for API tokens.

#[cfg(doc)]
use regent_types::Code;
use regent_types::auth::{ApiToken, CreateToken, TokenList};
use regent_types::{AgentId, TokenId};

use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Creates a token. Only this response contains the secret.
    ///
    /// The secret is missing if the response to an earlier attempt of this call was lost. Revoke the token then and
    /// create another.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use regent_client::types::auth::CreateToken;
    ///
    /// let request = CreateToken { expires_in: Some("1h".parse()?), ..CreateToken::default() };
    /// let secret = client.create_token(&request).await?.token;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::Forbidden`] if the caller may not act for the subject; [`Code::UserNotFound`]; [`Code::QuotaExceeded`].
    pub async fn create_token(&self, token: &CreateToken) -> Result<ApiToken, Error> {
        self.fetch(ApiRequest::post(["tokens"]).body(token)).await
    }

    /// Creates a token for an agent. As with [`create_token`](Self::create_token), only this response contains the
    /// secret.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators.
    pub async fn create_agent_token(&self, agent: &AgentId) -> Result<ApiToken, Error> {
        self.fetch(ApiRequest::post(["agents", agent.as_str(), "token"]))
            .await
    }

    /// Returns one page of the tokens that the caller can see, sorted by id.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for agents.
    pub async fn tokens(&self, page: &Page) -> Result<TokenList, Error> {
        self.fetch(ApiRequest::get(["tokens"]).query(page.query())).await
    }

    /// Returns all tokens that the caller can see.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for agents.
    pub async fn all_tokens(&self) -> Result<Vec<ApiToken>, Error> {
        fetch_all(|page| async move {
            let list = self.tokens(&page).await?;
            Ok((list.tokens, list.next_cursor))
        })
        .await
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for another user's token; [`Code::TokenNotFound`].
    pub async fn delete_token(&self, id: &TokenId) -> Result<(), Error> {
        self.send(ApiRequest::delete(["tokens", id.as_str()]))
            .await
            .map(drop)
    }
}
