//! Checks that a request comes from the connection that leads an agent, and not only from a holder of its token.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use regent_node::agents::connection_key::ConnectionKeys;
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::{Permission, State};
use regent_types::save::ConnectionKey;
use regent_types::{AgentId, Code};
use utoipa::IntoParams;

/// The key that a request presents. It is empty if the header is missing.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct PresentedKey {
    /// `key` from the `welcome` of the connection that leads the agent.
    #[param(rename = "X-Regent-Connection-Key", value_type = String)]
    key: ConnectionKey,
}

impl<S: Sync> FromRequestParts<S> for PresentedKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let header = parts.headers.get(ConnectionKey::HEADER);
        let text = header.and_then(|value| value.to_str().ok()).unwrap_or_default();
        Ok(Self {
            key: ConnectionKey(text.to_owned()),
        })
    }
}

impl PresentedKey {
    /// Answers 403 unless the caller may act as the agent, and has the key of its leading connection in this state.
    pub fn authorize(
        &self,
        api: &Api,
        state: &State,
        caller: &AuthenticatedCaller,
        agent: &AgentId,
    ) -> Result<()> {
        caller.authorize(state, Permission::ConnectAgent(agent))?;
        let keys = ConnectionKeys::new(&api.options().signing_secret());
        let leading = state.agent(agent).and_then(|agent| agent.leading());
        if leading.is_some_and(|connection| keys.accepts(agent, connection.epoch, &self.key)) {
            return Ok(());
        }
        let detail = format!("only the connection that leads agent {agent} can work on its homes");
        Err(ApiError::new(Code::NotLeading, detail))
    }
}
