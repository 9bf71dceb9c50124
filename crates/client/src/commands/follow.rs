//! Follows a command with requests that the node answers when the command changes or ends.

use std::time::Duration;

use regent_types::command::{Command, CommandStatus, CreateCommand};
use regent_types::{AgentId, CommandId, json_text};
use serde::Serialize;

use crate::request::ApiRequest;
use crate::send::ApiResponse;
use crate::waiting::Waiting;
use crate::{Client, Error};

/// The latest known record of a command, with calls that wait for later ones.
///
/// ```no_run
/// # async fn example(client: regent_client::Client, id: regent_client::types::CommandId) -> Result<(), regent_client::Error> {
/// let mut command = client.follow_command(&id).await?;
/// while !command.record().status.is_final() {
///     println!("{:?}", command.record().progress);
///     command.changed().await?;
/// }
/// println!("{}", command.completed().await?.result);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct FollowedCommand {
    client: Client,
    record: Command,
    text: String,
}

/// Event at which a node answers a waiting request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    Change,
    End,
}

impl Client {
    /// Queues a command for an agent, and returns when it has ended, at the latest after `wait`. Keep that to a few seconds, because
    /// a frozen node costs as much. The payload is a [`Value`](serde_json::Value), or a [`JsonText`](json_text::JsonText), which keeps
    /// numbers of any size.
    ///
    /// # Errors
    /// Those of [`Client::create_command`].
    pub async fn submit_command(
        &self,
        agent: &AgentId,
        command: &CreateCommand<impl Serialize>,
        wait: Duration,
    ) -> Result<FollowedCommand, Error> {
        let request = ApiRequest::post(["agents", agent.as_str(), "commands"]).body(command);
        FollowedCommand::new(self, &self.send(request.wait(wait, None)).await?)
    }

    /// Reads a command, in order to follow it, or to get its payload and its result as text.
    ///
    /// # Errors
    /// Those of [`Client::command`].
    pub async fn follow_command(&self, id: &CommandId) -> Result<FollowedCommand, Error> {
        FollowedCommand::new(
            self,
            &self.send(ApiRequest::get(["commands", id.as_str()])).await?,
        )
    }
}

impl FollowedCommand {
    fn new(client: &Client, response: &ApiResponse) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            record: response.json()?,
            text: String::from_utf8_lossy(&response.body).into_owned(),
        })
    }

    /// Returns the latest known record.
    pub fn record(&self) -> &Command {
        &self.record
    }

    /// Returns that record as the node has sent it.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the JSON of the payload, with the sender's order of keys and all digits.
    pub fn payload_text(&self) -> &str {
        json_text::member(&self.text, "payload").unwrap_or("null")
    }

    /// Returns the JSON of the result, with the agent's order of keys and all digits.
    pub fn result_text(&self) -> &str {
        json_text::member(&self.text, "result").unwrap_or("null")
    }

    /// Waits until the record changes, for example by new progress. Returns immediately if the command has ended. Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::command`] that a retry cannot solve. The call goes on while the cluster is unavailable.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.wait(Until::Change).await
    }

    /// Waits until the command has completed, without a time limit. Returns its latest record. Cancel safe.
    ///
    /// # Errors
    /// [`Error::CommandFailed`] if it has failed, has expired or was cancelled; [`Error::ResultRemoved`]; and those of [`Self::changed`].
    pub async fn completed(&mut self) -> Result<&Command, Error> {
        self.wait(Until::End).await?;
        if self.record.status != CommandStatus::Completed {
            return Err(Error::CommandFailed(Box::new(self.record.clone())));
        }
        if self.record.trimmed {
            return Err(Error::ResultRemoved(Box::new(self.record.clone())));
        }
        Ok(&self.record)
    }

    pub(super) fn into_record(self) -> Command {
        self.record
    }

    async fn wait(&mut self, until: Until) -> Result<(), Error> {
        let id = self.record.command_id.clone();
        let mut waiting = Waiting::new(&self.client, ApiRequest::get(["commands", id.as_str()]));
        while !self.record.status.is_final() {
            let changed_after = (until == Until::Change).then_some(self.record.revision);
            let latest = Self::new(&self.client, &waiting.next(changed_after).await?)?;
            let is_changed = latest.record != self.record;
            *self = latest;
            if is_changed && until == Until::Change {
                break;
            }
        }
        Ok(())
    }
}
