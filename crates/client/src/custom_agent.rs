//! Agents that execute custom actions with handlers of your own. They run no sessions.
//!
//! Each process is a replica of its agent. The replicas elect a leader through the lease `agent/ID`, and only the leader gets
//! commands. `term` speaks the protocol, from a campaign to the loss of the lease, and `runs` calls the handlers.
//!
//! **A command can run more than once.** If the leader fails before the cluster has stored the result, the next leader runs the
//! command again, with the same id and a higher fencing token. `docs/build/agents.md` shows how to make that harmless.

mod runs;
mod term;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use regent_types::AgentId;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_MS};
use serde_json::Value;

use self::runs::Handlers;
pub use self::runs::{HandlerError, ReceivedCommand};
use self::term::{Settings, Term};
use crate::elector::DEFAULT_TTL;
use crate::{Client, Error};

/// An agent with one handler for each action.
///
/// ```no_run
/// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use regent_client::CustomAgent;
///
/// let agent = CustomAgent::new(client, "greeter".parse()?)
///     .on("greet", async |command| Ok(format!("Hello, {}", command.payload["name"]).into()));
/// agent.run().await?;
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("CustomAgent({}, {:?})", settings.id, handlers.keys())]
pub struct CustomAgent {
    settings: Settings,
    handlers: Handlers,
}

impl CustomAgent {
    /// Creates an agent without handlers. The client needs the agent's token, and should have the URLs of all nodes.
    pub fn new(client: Client, id: AgentId) -> Self {
        Self {
            settings: Settings {
                client,
                id,
                ttl: DEFAULT_TTL,
            },
            handlers: Handlers::new(),
        }
    }

    /// Sets the TTL of the lease: 1 s to 1 h [default: 5 s]. After a failure of the leader, commands wait for this time.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.ttl = ttl;
        self
    }

    /// Sets the handler of an action. It runs as a task of its own, so it may take up to five minutes, but must not block its thread.
    ///
    /// An error, a panic, or a result of more than 64 KiB fails the command, and nothing else.
    #[must_use]
    pub fn on<H, F>(mut self, action: &str, handler: H) -> Self
    where
        H: Fn(ReceivedCommand) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Value, HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(move |command| handler(command).boxed());
        self.handlers.insert(action.to_owned(), handler);
        self
    }

    /// Registers the agent if necessary, and executes commands whenever this replica leads. Reconnects while no node answers.
    ///
    /// Dropping the future ends the leadership. Handlers that still run learn that, and their results are discarded.
    ///
    /// # Errors
    /// Returns only with an error that retries cannot solve: the token is invalid or belongs to another agent, the TTL is out of
    /// range, or the agent is one that runs sessions.
    pub async fn run(&self) -> Result<(), Error> {
        let ttl = self.settings.ttl;
        if !(Duration::from_millis(MIN_TTL_MS)..=Duration::from_millis(MAX_TTL_MS)).contains(&ttl) {
            let error = format!("the TTL must be 1 s to 1 h, not {ttl:?}");
            return Err(Error::Configuration(error));
        }
        loop {
            Term::new(&self.settings, &self.handlers).run().await?;
        }
    }
}
