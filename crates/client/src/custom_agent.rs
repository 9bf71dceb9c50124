//! Agents that execute custom actions with handlers of your own. They run no sessions.
//!
//! Each process is a replica of its agent. The replicas elect a leader through the lease `agent/ID`, and only the leader gets
//! commands. `term` speaks the protocol, from a campaign to the loss of the lease. `runs` decides what to start and to report, and
//! `handler` runs it. `worker` keeps both across terms, so a process never runs two handlers, and repeats nothing after a short outage.
//!
//! **A command can run more than once.** If the leader fails before the cluster has stored the result, the next leader runs the
//! command again, with the same id and a higher fencing token. `docs/build/agents.md` shows how to make that harmless.

mod handler;
mod outcome;
mod rejoin;
mod runs;
mod signals;
mod term;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use regent_types::AgentId;
pub use regent_types::frame::Describe;
use regent_types::labels::{self, Invalid};
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_MS};
use serde_json::Value;
use tokio::sync::{Mutex, watch};

use self::handler::Handlers;
pub use self::handler::{HandlerError, ReceivedCommand, Validity};
pub use self::outcome::ActionResult;
use self::rejoin::Rejoin;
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
#[debug("CustomAgent({}, {:?})", settings.id, settings.handlers.by_action.keys())]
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
                handlers: Handlers::default(),
                description: watch::Sender::default(),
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

    /// Sets the labels by which senders can select the agent: up to 64. A label of an operator wins over one with the same key.
    #[must_use]
    pub fn labels<K: Into<String>, V: Into<String>>(self, labels: impl IntoIterator<Item = (K, V)>) -> Self {
        let labels = labels.into_iter().map(|(key, value)| (key.into(), value.into()));
        self.describe(Describe {
            labels: Some(labels.collect::<BTreeMap<_, _>>()),
            metadata: None,
        });
        self
    }

    /// Sets JSON that describes the agent, such as its version: up to 64 KiB.
    #[must_use]
    pub fn metadata(self, metadata: Value) -> Self {
        self.describe(Describe {
            labels: None,
            metadata: Some(metadata),
        });
        self
    }

    /// Replaces the labels, the metadata or both, also while the agent runs. A field that is `None` stays as it is.
    ///
    /// Returns immediately. The replica sends them whenever it leads, and logs a warning if the cluster refuses them.
    pub fn describe(&self, change: Describe) {
        self.settings.description.send_modify(|description| {
            if change.labels.is_some() {
                description.labels = change.labels;
            }
            if change.metadata.is_some() {
                description.metadata = change.metadata;
            }
        });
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
        let to_text = |value: Value| ActionResult::Json(value.to_string());
        let handler = Arc::new(move |command| handler(command).map_ok(to_text).boxed());
        self.settings
            .handlers
            .by_action
            .insert(action.to_owned(), handler);
        self
    }

    /// Sets the handler of all actions that have none of their own. It runs like those of [`on`](Self::on).
    #[must_use]
    pub fn fallback<H, F>(mut self, handler: H) -> Self
    where
        H: Fn(ReceivedCommand) -> F + Send + Sync + 'static,
        F: Future<Output = Result<ActionResult, HandlerError>> + Send + 'static,
    {
        self.settings.handlers.fallback = Some(Arc::new(move |command| handler(command).boxed()));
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
    /// Only errors that retries cannot solve: the token is invalid or belongs to another agent, the TTL or a label is out of range, or the
    /// agent is one that runs sessions.
    pub async fn run(&self) -> Result<(), Error> {
        let ttl = self.settings.ttl;
        if !(Duration::from_millis(MIN_TTL_MS)..=Duration::from_millis(MAX_TTL_MS)).contains(&ttl) {
            let error = format!("the TTL must be 1 s to 1 h, not {ttl:?}");
            return Err(Error::Configuration(error));
        }
        if let Some(labels) = &self.settings.description.borrow().labels
            && let Err(Invalid { field, message }) = labels::check("labels", labels)
        {
            return Err(Error::Configuration(format!("{field} {message}")));
        }
        let mut worker = self.worker.lock().await;
        let mut members = MemberLearner::new(self.settings.client.clone(), self.settings.members.subscribe());
        let learning = async {
            while members.learn_next().await {
                let announcement = self.settings.members.borrow().clone();
                let urls = announcement.map_or_default(|(_, urls)| urls);
                if !self.settings.client.update_enrolment(&urls).await {
                    members.repeat();
                }
            }
            std::future::pending().await
        };
        let terms = async {
            // A dropped call may have left a handler.
            worker.wait_for_handler().await;
            let mut rejoin = Rejoin::new();
            while !self.settings.is_stopping() {
                let ended = Term::new(&self.settings, &mut worker, &mut rejoin).run().await;
                worker.wait_for_handler().await;
                ended?;
                let _ = tokio::time::timeout(rejoin.next_delay(), self.settings.stop_requested()).await;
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
