//! Calls for commands, which are instructions to agents.

mod follow;

#[cfg(doc)]
use regent_types::Code;
use regent_types::command::{Command, CommandList, CommandStatus, CreateCommand};
use regent_types::{AgentId, CommandId, RolloutName, SessionName};

pub use self::follow::FollowedCommand;
use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::waiting::WAIT_SLICE;
use crate::{Client, Error};

/// Filter for lists of commands. The default matches all commands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommandFilter {
    /// Commands for this agent.
    pub agent: Option<AgentId>,
    /// Commands for this session.
    pub session: Option<SessionName>,
    /// Commands of this rollout.
    pub rollout: Option<RolloutName>,
    /// Commands with this status.
    pub status: Option<CommandStatus>,
}

impl CommandFilter {
    fn query(&self) -> Vec<(&'static str, String)> {
        [
            ("agent", self.agent.as_ref().map(ToString::to_string)),
            ("session", self.session.as_ref().map(ToString::to_string)),
            ("rollout", self.rollout.as_ref().map(ToString::to_string)),
            ("status", self.status.map(|status| status.as_str().to_owned())),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
    }
}

impl Client {
    /// Sends a command to an agent, and waits until it has completed. Returns its latest record, which has the result.
    ///
    /// A command waits for an offline agent without a limit, unless it has `expires_in`. The call survives the loss of a node.
    /// To follow the progress, or to keep the text of the result, use [`Client::submit_command`].
    ///
    /// # Errors
    /// Those of [`Client::create_command`] and [`Client::wait_for_command`].
    pub async fn send_command(&self, agent: &AgentId, command: &CreateCommand) -> Result<Command, Error> {
        let mut command = self.submit_command(agent, command, WAIT_SLICE).await?;
        command.completed().await?;
        Ok(command.into_record())
    }

    /// Queues a command for an agent. Returns before the agent executes it.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators and the agent's senders; [`Code::AgentNotFound`];
    /// [`Code::WrongState`] if the session is on another agent; [`Code::Busy`] if too many commands are open.
    pub async fn create_command(&self, agent: &AgentId, command: &CreateCommand) -> Result<Command, Error> {
        self.fetch(ApiRequest::post(["agents", agent.as_str(), "commands"]).body(command))
            .await
    }

    /// Waits until a command has completed, without a time limit. Returns its latest record.
    ///
    /// # Errors
    /// [`Error::CommandFailed`] if it has failed, has expired or was cancelled; [`Error::ResultRemoved`]; and those of [`Client::command`].
    pub async fn wait_for_command(&self, id: &CommandId) -> Result<Command, Error> {
        let mut command = self.follow_command(id).await?;
        command.completed().await?;
        Ok(command.into_record())
    }

    /// Returns one page of the matching commands, oldest first.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn commands(&self, filter: &CommandFilter, page: &Page) -> Result<CommandList, Error> {
        self.fetch(
            ApiRequest::get(["commands"])
                .query(filter.query())
                .query(page.query()),
        )
        .await
    }

    /// Returns all matching commands, oldest first.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use regent_client::CommandFilter;
    /// use regent_client::types::command::CommandStatus;
    ///
    /// let status = Some(CommandStatus::Failed);
    /// for command in client.all_commands(&CommandFilter { status, ..Default::default() }).await? {
    ///     client.retry_command(&command.command_id).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn all_commands(&self, filter: &CommandFilter) -> Result<Vec<Command>, Error> {
        fetch_all(|page| async move {
            let list = self.commands(filter, &page).await?;
            Ok((list.commands, list.next_cursor))
        })
        .await
    }

    /// Returns a command.
    ///
    /// # Errors
    /// [`Code::CommandNotFound`]; [`Code::Forbidden`] for a command of another user.
    pub async fn command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::get(["commands", id.as_str()])).await
    }

    /// Cancels a command. A custom action that was handed out is only asked to stop: it stays open, with `stop_requested`, and can
    /// still complete. Other actions cannot be cancelled once the agent has acknowledged them.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators and its sender; [`Code::CommandNotFound`]; [`Code::WrongState`] if its status
    /// does not allow it.
    pub async fn cancel_command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::post(["commands", id.as_str(), "cancel"]))
            .await
    }

    /// Retries a command that failed, was cancelled or expired. It goes to the end of its queue.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators and its sender; [`Code::CommandNotFound`]; [`Code::WrongState`] if its status
    /// does not allow it.
    pub async fn retry_command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::post(["commands", id.as_str(), "retry"]))
            .await
    }

    /// Deletes a command that has ended.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators and its sender; [`Code::CommandNotFound`]; [`Code::WrongState`] if it is open.
    pub async fn delete_command(&self, id: &CommandId) -> Result<(), Error> {
        self.send(ApiRequest::delete(["commands", id.as_str()]))
            .await
            .map(drop)
    }
}
