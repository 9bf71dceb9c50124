//! Calls for commands, which are instructions to agents.

#[cfg(doc)]
use regent_types::Code;
use regent_types::command::{Command, CommandList, CommandStatus};
use regent_types::{AgentId, CommandId, SessionName};

use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::{Client, Error};

/// Filter for lists of commands. The default matches all commands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommandFilter {
    /// Commands for this agent.
    pub agent: Option<AgentId>,
    /// Commands for this session.
    pub session: Option<SessionName>,
    /// Commands with this status.
    pub status: Option<CommandStatus>,
}

impl CommandFilter {
    fn query(&self) -> Vec<(&'static str, String)> {
        [
            ("agent", self.agent.as_ref().map(ToString::to_string)),
            ("session", self.session.as_ref().map(ToString::to_string)),
            ("status", self.status.map(|status| status.as_str().to_owned())),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
    }
}

impl Client {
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
    /// [`Code::CommandNotFound`]; [`Code::Forbidden`] for a command of another user's session.
    pub async fn command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::get(["commands", id.as_str()])).await
    }

    /// Cancels a command. Fails if the agent has acknowledged it.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::CommandNotFound`]; [`Code::WrongState`] if its status
    /// does not allow it.
    pub async fn cancel_command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::post(["commands", id.as_str(), "cancel"]))
            .await
    }

    /// Retries a command that failed, was cancelled or expired.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::CommandNotFound`]; [`Code::WrongState`] if its status
    /// does not allow it.
    pub async fn retry_command(&self, id: &CommandId) -> Result<Command, Error> {
        self.fetch(ApiRequest::post(["commands", id.as_str(), "retry"]))
            .await
    }
}
