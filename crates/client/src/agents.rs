//! Calls for agents: registration, scheduling and commands.

use std::collections::BTreeMap;

use regent_types::AgentId;
#[cfg(doc)]
use regent_types::Code;
use regent_types::agent::{Agent, AgentList, DrainAgent, RegisterAgent};
use regent_types::auth::ApiToken;

use crate::page::{Page, fetch_all};
use crate::request::{ApiRequest, RetryPolicy};
use crate::waiting::Waiting;
use crate::{Client, Error};

/// Filter for lists of agents. The default matches all agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentFilter {
    /// Agents with all these labels.
    pub labels: BTreeMap<String, String>,
    /// Agents of this region.
    pub region: Option<String>,
}

impl Client {
    /// Exchanges a join token for an API token of an agent. This client must authenticate with the join token, which
    /// can be used once.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if the join token is for other agents.
    pub async fn enroll_agent(&self, id: &AgentId) -> Result<ApiToken, Error> {
        self.fetch(
            ApiRequest::post(["agents", id.as_str(), "token"]).retry_policy(RetryPolicy::OnlyIfNotApplied),
        )
        .await
    }

    /// Registers an agent, or updates its registration.
    ///
    /// # Errors
    /// [`Code::Forbidden`] unless the caller is this agent or an operator; [`Code::InvalidRequest`].
    pub async fn register_agent(&self, agent: &RegisterAgent) -> Result<Agent, Error> {
        // Agents register at each reconnect. Registration is idempotent, so it needs no idempotency key.
        self.fetch(
            ApiRequest::post(["agents", "register"])
                .body(agent)
                .retry_policy(RetryPolicy::Idempotent),
        )
        .await
    }

    /// Returns one page of the agents, sorted by id. A user gets those that list her as a sender.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn agents(&self, page: &Page) -> Result<AgentList, Error> {
        self.fetch(ApiRequest::get(["agents"]).query(page.query())).await
    }

    /// Returns all agents.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for agent in client.all_agents().await? {
    ///     println!("{}: {} sessions", agent.agent_id, agent.active_sessions);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn all_agents(&self) -> Result<Vec<Agent>, Error> {
        self.find_agents(&AgentFilter::default()).await
    }

    /// Returns the agents that match. A rollout with these labels and this region selects the same ones.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn find_agents(&self, filter: &AgentFilter) -> Result<Vec<Agent>, Error> {
        fetch_all(|page| async move {
            let labels = filter
                .labels
                .iter()
                .map(|(key, value)| ("label", format!("{key}={value}")));
            let region = filter.region.clone().map(|region| ("region", region));
            let request = ApiRequest::get(["agents"]).query(labels).query(region);
            let list: AgentList = self.fetch(request.query(page.query())).await?;
            Ok((list.agents, list.next_cursor))
        })
        .await
    }

    /// Returns an agent.
    ///
    /// # Errors
    /// [`Code::AgentNotFound`]; [`Code::Forbidden`] unless the caller is this agent, one of its senders or an operator.
    pub async fn agent(&self, id: &AgentId) -> Result<Agent, Error> {
        self.fetch(ApiRequest::get(["agents", id.as_str()])).await
    }

    /// Waits until an agent meets a condition, without a time limit. The node reports each change while a drain is under way.
    ///
    /// # Errors
    /// Those of [`Client::agent`].
    pub async fn wait_for_agent(
        &self,
        id: &AgentId,
        condition: impl FnMut(&Agent) -> bool,
    ) -> Result<Agent, Error> {
        Waiting::new(self, ApiRequest::get(["agents", id.as_str()]))
            .until(condition)
            .await
    }

    /// Deletes an agent and its tokens. Fails if the agent has sessions, unless `force` is set; then they become
    /// `lost`.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AgentNotFound`]; [`Code::WrongState`] if it has
    /// sessions.
    pub async fn delete_agent(&self, id: &AgentId, force: bool) -> Result<(), Error> {
        let force = force.then(|| ("force", "true".to_owned()));
        self.send(ApiRequest::delete(["agents", id.as_str()]).query(force))
            .await
            .map(drop)
    }

    /// Stops placing new sessions on an agent. Running sessions continue.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AgentNotFound`].
    pub async fn cordon_agent(&self, id: &AgentId) -> Result<Agent, Error> {
        self.fetch(ApiRequest::post(["agents", id.as_str(), "cordon"]))
            .await
    }

    /// Allows new sessions on an agent again, after [`cordon_agent`](Self::cordon_agent) or
    /// [`drain_agent`](Self::drain_agent).
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AgentNotFound`].
    pub async fn uncordon_agent(&self, id: &AgentId) -> Result<Agent, Error> {
        self.fetch(ApiRequest::post(["agents", id.as_str(), "uncordon"]))
            .await
    }

    /// Moves the sessions of an offline agent that have `onHostLost: replace`, and ends the others as lost. Exclusive
    /// sessions wait for the expiry of the host lease, unless the caller confirms that the machine is `powered_off`.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AgentNotFound`]; [`Code::WrongState`] if it is online.
    pub async fn declare_agent_lost(&self, id: &AgentId, powered_off: bool) -> Result<Agent, Error> {
        self.fetch(
            ApiRequest::post(["agents", id.as_str(), "lost"])
                .query([("poweredOff", powered_off.to_string())]),
        )
        .await
    }

    /// Stops placing new sessions on an agent, moves those with `onHostLost: replace`, and stops the others at the deadline,
    /// if there is one. Returns immediately.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AgentNotFound`].
    pub async fn drain_agent(&self, id: &AgentId, drain: &DrainAgent) -> Result<Agent, Error> {
        self.fetch(ApiRequest::post(["agents", id.as_str(), "drain"]).body(drain))
            .await
    }
}
