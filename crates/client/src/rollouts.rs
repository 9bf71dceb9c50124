//! Calls for rollouts, which send one custom action to many agents.

use std::time::Duration;

#[cfg(doc)]
use regent_types::Code;
use regent_types::rollout::{
    CreateRollout, Rollout, RolloutAgent, RolloutAgentList, RolloutAgentStatus, RolloutList, RolloutStatus,
};
use regent_types::{Revision, RolloutName, json_text};
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::waiting::{WAIT_SLICE, Waiting};
use crate::{Client, Error};

impl Client {
    /// Starts a rollout, and waits until it has [settled](Rollout::is_settled). Check its `status`, and read the outcome on each agent with
    /// [`Client::all_rollout_agents`]. The call survives the loss of a node, and the rollout that of the caller.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use regent_client::types::rollout::CreateRollout;
    ///
    /// let labels = [("role".to_owned(), "web".to_owned())].into();
    /// let mut request = CreateRollout::new(labels, "deploy", serde_json::json!({ "version": "2.1" }));
    /// request.max_parallel = Some(5);
    /// let rollout = client.run_rollout(&request).await?;
    /// for agent in client.all_rollout_agents(&rollout.name, None).await? {
    ///     println!("{}: {}", agent.agent_id, agent.status.as_str());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::start_rollout`] and [`Client::wait_for_rollout`].
    pub async fn run_rollout(&self, rollout: &CreateRollout<impl Serialize>) -> Result<Rollout, Error> {
        let rollout = self.start_rollout(rollout, WAIT_SLICE).await?;
        if rollout.is_settled() {
            return Ok(rollout);
        }
        self.wait_for_rollout(&rollout.name).await
    }

    /// Starts a rollout, or finds the caller's one with this name and content. Returns when it has settled, at the latest after `wait`. Keep
    /// that to a few seconds, because a frozen node costs as much.
    ///
    /// # Errors
    /// [`Code::InvalidRequest`] if no agent matches to which the caller may send; [`Code::WrongState`] if the name has other content;
    /// [`Code::Busy`] if too many are open.
    pub async fn start_rollout(
        &self,
        rollout: &CreateRollout<impl Serialize>,
        wait: Duration,
    ) -> Result<Rollout, Error> {
        self.fetch(ApiRequest::post(["rollouts"]).body(rollout).wait(wait, None))
            .await
    }

    /// Waits until a rollout has [settled](Rollout::is_settled), without a time limit. Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::rollout`] that a retry cannot solve. The call goes on while the cluster is unavailable.
    pub async fn wait_for_rollout(&self, name: &RolloutName) -> Result<Rollout, Error> {
        self.rollout_when(name, None, Rollout::is_settled).await
    }

    /// Waits until a rollout differs from this record, or has settled. Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::wait_for_rollout`].
    pub async fn rollout_changed(&self, known: &Rollout) -> Result<Rollout, Error> {
        let is_new = |latest: &Rollout| latest != known || latest.is_settled();
        self.rollout_when(&known.name, Some(known.revision), is_new).await
    }

    async fn rollout_when(
        &self,
        name: &RolloutName,
        changed_after: Option<Revision>,
        is_done: impl Fn(&Rollout) -> bool,
    ) -> Result<Rollout, Error> {
        let mut waiting = Waiting::new(self, ApiRequest::get(["rollouts", name.as_str()]));
        loop {
            let rollout = waiting.next(changed_after).await?.json()?;
            if is_done(&rollout) {
                return Ok(rollout);
            }
        }
    }

    /// Returns a rollout.
    ///
    /// # Errors
    /// [`Code::RolloutNotFound`]; [`Code::Forbidden`] for callers other than operators and its sender.
    pub async fn rollout(&self, name: &RolloutName) -> Result<Rollout, Error> {
        self.fetch(ApiRequest::get(["rollouts", name.as_str()])).await
    }

    /// Returns one page of the rollouts, oldest first, without their payloads.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn rollouts(&self, status: Option<RolloutStatus>, page: &Page) -> Result<RolloutList, Error> {
        let status = status.map(|status| ("status", status.as_str().to_owned()));
        self.fetch(ApiRequest::get(["rollouts"]).query(status).query(page.query()))
            .await
    }

    /// Returns all rollouts, oldest first, without their payloads.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn all_rollouts(&self, status: Option<RolloutStatus>) -> Result<Vec<Rollout>, Error> {
        fetch_all(|page| async move {
            let list = self.rollouts(status, &page).await?;
            Ok((list.rollouts, list.next_cursor))
        })
        .await
    }

    /// Returns one page of the agents of a rollout, with their results and errors, sorted by id.
    ///
    /// # Errors
    /// Those of [`Client::rollout`].
    pub async fn rollout_agents(
        &self,
        name: &RolloutName,
        status: Option<RolloutAgentStatus>,
        page: &Page,
    ) -> Result<RolloutAgentList, Error> {
        let status = status.map(|status| ("status", status.as_str().to_owned()));
        let request = ApiRequest::get(["rollouts", name.as_str(), "agents"]);
        self.fetch(request.query(status).query(page.query())).await
    }

    /// Returns all agents of a rollout.
    ///
    /// # Errors
    /// Those of [`Client::rollout`].
    pub async fn all_rollout_agents(
        &self,
        name: &RolloutName,
        status: Option<RolloutAgentStatus>,
    ) -> Result<Vec<RolloutAgent>, Error> {
        fetch_all(|page| async move {
            let list = self.rollout_agents(name, status, &page).await?;
            Ok((list.agents, list.next_cursor))
        })
        .await
    }

    /// Returns a rollout as one JSON text, with all its agents in the member `agents`. Unlike the parsed records, it has the
    /// payload and the results with their order of keys and all digits. [`json_text`] takes it apart.
    ///
    /// # Errors
    /// Those of [`Client::rollout`].
    pub async fn rollout_text(&self, name: &RolloutName) -> Result<String, Error> {
        let rollout = self.send(ApiRequest::get(["rollouts", name.as_str()])).await?;
        let rollout = String::from_utf8_lossy(&rollout.body);
        let agents = fetch_all(|page| async move {
            let request = ApiRequest::get(["rollouts", name.as_str(), "agents"]);
            let response = self.send(request.query(page.query())).await?;
            let list: RolloutAgentList<IgnoredAny> = response.json()?;
            let text = String::from_utf8_lossy(&response.body);
            let agents = json_text::elements(json_text::member(&text, "agents").unwrap_or_default());
            Ok((agents.map(str::to_owned).collect(), list.next_cursor))
        })
        .await?;
        let members = rollout.trim_end().strip_suffix('}').unwrap_or_default();
        Ok(format!(r#"{members},"agents":[{}]}}"#, agents.join(",")))
    }

    /// Cancels a rollout. No further agent gets the action, and the handlers that run are asked to stop.
    ///
    /// # Errors
    /// Those of [`Client::rollout`]; [`Code::WrongState`] if it has ended.
    pub async fn cancel_rollout(&self, name: &RolloutName) -> Result<Rollout, Error> {
        self.fetch(ApiRequest::post(["rollouts", name.as_str(), "cancel"]))
            .await
    }

    /// Runs the action of a rollout again where it has failed, and continues with the agents that have had no turn.
    ///
    /// # Errors
    /// Those of [`Client::rollout`]; [`Code::WrongState`] if it has completed.
    pub async fn retry_rollout(&self, name: &RolloutName) -> Result<Rollout, Error> {
        self.fetch(ApiRequest::post(["rollouts", name.as_str(), "retry"]))
            .await
    }

    /// Deletes a rollout that has ended, with its commands.
    ///
    /// # Errors
    /// Those of [`Client::rollout`]; [`Code::WrongState`] unless it has ended.
    pub async fn delete_rollout(&self, name: &RolloutName) -> Result<(), Error> {
        self.send(ApiRequest::delete(["rollouts", name.as_str()]))
            .await
            .map(drop)
    }
}
