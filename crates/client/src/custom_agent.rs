//! Agents that execute custom actions with handlers of your own. They run no sessions.
//!
//! Each process is a replica of its agent. The replicas elect a leader through the lease `agent/ID`, and only the leader gets
//! commands. `term` speaks the protocol, from a campaign to the loss of the lease. `runs` decides what to start and to report, and
//! `handler` runs it. `worker` keeps both across terms, so a process never runs two handlers, and repeats nothing after a short outage.
//!
//! **A command can run more than once.** If the leader fails before the cluster has stored the result, the next leader runs the
//! command again, with the same id and a higher fencing token. `docs/build/agents.md` shows how to make that harmless.

mod handler;
mod runs;
mod signals;
mod term;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use regent_types::AgentId;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_MS};
use serde_json::Value;
use tokio::sync::{Mutex, watch};

use self::handler::Handlers;
pub use self::handler::{HandlerError, ReceivedCommand};
use self::signals::StopSignals;
use self::term::{Settings, Term};
use self::worker::Worker;
use crate::elector::DEFAULT_TTL;
use crate::{Client, Error, MemberLearner};

/// An agent with one handler for each action.
///
/// ```no_run
/// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use regent_client::CustomAgent;
///
/// let agent = CustomAgent::new(client, "greeter".parse()?)
///     .on("greet", async |command| Ok(format!("Hello, {}", command.payload["name"]).into()));
/// agent.run_until_signal().await?;
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("CustomAgent({}, {:?})", settings.id, settings.handlers.keys())]
pub struct CustomAgent {
    settings: Settings,
    worker: Mutex<Worker>,
}

impl CustomAgent {
    /// Creates an agent without handlers. The client needs the agent's token.
    pub fn new(client: Client, id: AgentId) -> Self {
        Self {
            settings: Settings {
                client,
                id,
                ttl: DEFAULT_TTL,
                handlers: Handlers::new(),
                is_stopping: watch::Sender::new(false),
                members: watch::Sender::new(None),
            },
            worker: Mutex::default(),
        }
    }

    /// Sets the TTL of the lease: 1 s to 1 h [default: 5 s]. After a failure of the leader, commands wait for this time.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.ttl = ttl;
        self
    }

    /// Sets the handler of an action. It runs as a task of its own, so it may take any time, but must not block its thread.
    ///
    /// An error or a panic fails the command, and nothing else. A result of more than 512 KiB is left out.
    #[must_use]
    pub fn on<H, F>(mut self, action: &str, handler: H) -> Self
    where
        H: Fn(ReceivedCommand) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Value, HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(move |command| handler(command).boxed());
        self.settings.handlers.insert(action.to_owned(), handler);
        self
    }

    /// Like [`run`](Self::run), but the first SIGTERM or SIGINT [stops](Self::stop) the agent, and the second one ends the process at
    /// once. For programs that are only an agent: these signals no longer end the process by themselves, also after the call.
    ///
    /// # Errors
    /// Those of [`run`](Self::run).
    pub async fn run_until_signal(&self) -> Result<(), Error> {
        let mut signals = StopSignals::install()
            .map_err(|error| Error::Configuration(format!("cannot receive signals: {error}")))?;
        let second_signal = async {
            signals.next().await;
            tracing::info!(
                "stopping after the running command; a second signal ends the process immediately"
            );
            self.stop();
            signals.next().await
        };
        tokio::select! {
            ended = self.run() => ended,
            code = second_signal => std::process::exit(code),
        }
    }

    /// Registers the agent if necessary, and executes commands whenever this replica leads, until it is [stopped](Self::stop).
    /// Reconnects while no node answers, also to members that the client was not given. Takes no signal.
    ///
    /// Dropping the future ends the leadership without an orderly stop. A handler that still runs is invalidated.
    ///
    /// # Errors
    /// Only errors that retries cannot solve: the token is invalid or belongs to another agent, the TTL is out of range, or the
    /// agent is one that runs sessions.
    pub async fn run(&self) -> Result<(), Error> {
        let ttl = self.settings.ttl;
        if !(Duration::from_millis(MIN_TTL_MS)..=Duration::from_millis(MAX_TTL_MS)).contains(&ttl) {
            let error = format!("the TTL must be 1 s to 1 h, not {ttl:?}");
            return Err(Error::Configuration(error));
        }
        let mut worker = self.worker.lock().await;
        let mut members = MemberLearner::new(self.settings.client.clone(), self.settings.members.subscribe());
        let learning = async {
            while members.learn_next().await {}
            std::future::pending().await
        };
        let terms = async {
            // A dropped call may have left a handler.
            worker.wait_for_handler().await;
            while !self.settings.is_stopping() {
                let ended = Term::new(&self.settings, &mut worker).run().await;
                worker.wait_for_handler().await;
                ended?;
            }
            Ok(())
        };
        tokio::select! {
            ended = terms => ended,
            never = learning => never,
        }
    }

    /// Begins an orderly stop, which is final. The agent starts no further command, reports the running one when its handler has
    /// returned, and releases its lease, so that a standby takes over immediately. Then [`run`](Self::run) returns.
    pub fn stop(&self) {
        self.settings.is_stopping.send_replace(true);
    }
}
