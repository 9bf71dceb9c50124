//! Calls the handlers of commands, and turns their outcomes into frames.
//!
//! Invariant: within one term, each run of a command calls its handler once, however often it is delivered.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use regent_types::command::MAX_JSON_BYTES;
use regent_types::frame::{AgentFrame, CommandFrame, Complete, FailedFrame};
use regent_types::json_text;
use regent_types::{CommandId, FencingToken, UserName};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::clock::boot_ms;

/// Characters of an error that are sent. The cluster stores no more.
const MAX_ERROR_CHARS: usize = 2_000;

/// Error of a handler. The sender of the command gets its text.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

type Handler = Arc<dyn Fn(ReceivedCommand) -> BoxFuture<'static, Result<Value, HandlerError>> + Send + Sync>;
/// Handlers by their action.
pub(super) type Handlers = BTreeMap<String, Handler>;

/// A command as its handler gets it.
#[derive(Debug, Clone)]
pub struct ReceivedCommand {
    /// Id of the command. It is the same whenever the command runs again, so it can serve as an idempotency key.
    pub id: CommandId,
    /// Arguments from the sender; an empty object if there are none.
    pub payload: Value,
    /// User who has sent the command.
    pub sender: Option<UserName>,
    /// Fencing token of this leader. Pass it to the target of the action, which must reject a lower one than it has seen.
    pub token: FencingToken,
    /// End of the leadership in milliseconds of [`boot_ms`]; 0 once it is lost.
    valid_until: watch::Receiver<u64>,
}

impl ReceivedCommand {
    /// Returns whether this replica still leads. Call it directly before each action. It reads the clock, so it is correct even
    /// directly after a freeze. Once it is false, the result of the handler is discarded, and the command runs again.
    pub fn is_valid(&self) -> bool {
        boot_ms() < *self.valid_until.borrow()
    }

    /// Waits until this replica no longer leads.
    pub async fn invalidated(&self) {
        let mut valid_until = self.valid_until.clone();
        while self.is_valid() {
            let remaining = valid_until.borrow_and_update().saturating_sub(boot_ms());
            let _ = tokio::time::timeout(Duration::from_millis(remaining), valid_until.changed()).await;
        }
    }
}

/// A command and the number of its run.
type RunKey = (CommandId, u32);

/// Runs of one term.
pub(super) struct Runs<'a> {
    handlers: &'a Handlers,
    valid_until: watch::Sender<u64>,
    /// Outcome of each run that may be delivered again, or `None` while its handler runs.
    outcomes: BTreeMap<RunKey, Option<AgentFrame>>,
    tasks: JoinSet<(RunKey, AgentFrame)>,
}

impl<'a> Runs<'a> {
    pub(super) fn new(handlers: &'a Handlers) -> Self {
        Self {
            handlers,
            valid_until: watch::Sender::new(0),
            outcomes: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Tells the handlers until when they may act.
    pub(super) fn set_valid_until(&self, until: u64) {
        self.valid_until.send_replace(until);
    }

    /// Starts the handler of a command unless this run is known. Returns the outcome of a run that has ended.
    pub(super) fn start(&mut self, frame: CommandFrame) -> Option<AgentFrame> {
        let key = (frame.command_id.clone(), frame.run);
        if let Some(known) = self.outcomes.get(&key) {
            return known.clone();
        }
        // The cluster sends a command only after the previous one has ended.
        self.outcomes.retain(|_, outcome| outcome.is_none());
        self.outcomes.insert(key.clone(), None);

        let handler = self.handlers.get(&frame.action).cloned().ok_or_else(|| {
            let actions = self.handlers.keys().cloned().collect::<Vec<_>>().join(", ");
            format!("the agent has no action {}; it has: {actions}", frame.action)
        });
        let command = ReceivedCommand {
            id: frame.command_id,
            payload: frame.payload,
            sender: frame.sender,
            token: frame.token,
            valid_until: self.valid_until.subscribe(),
        };
        self.tasks.spawn(async move {
            let called = AssertUnwindSafe(async { handler?(command).await })
                .catch_unwind()
                .await;
            let result = match called {
                Ok(Ok(result)) => Ok(result),
                Ok(Err(error)) => Err(error.to_string()),
                Err(panic) => Err(format!("the handler panicked: {}", message_of(&*panic))),
            };
            (key.clone(), outcome(key, result))
        });
        None
    }

    /// Waits until a handler has ended, and returns its outcome. Cancel safe.
    pub(super) async fn next_outcome(&mut self) -> AgentFrame {
        let Some(Ok((key, outcome))) = self.tasks.join_next().await else {
            // No handler runs, or the runtime is shutting down.
            return std::future::pending().await;
        };
        self.outcomes.insert(key, Some(outcome.clone()));
        outcome
    }
}

impl Drop for Runs<'_> {
    /// Lets the handlers end by themselves: to abort them would leave their work at an arbitrary point.
    fn drop(&mut self) {
        self.set_valid_until(0);
        self.tasks.detach_all();
    }
}

fn outcome((command_id, run): RunKey, result: Result<Value, String>) -> AgentFrame {
    match result {
        Ok(result) => {
            let refusal = json_text::check(&result.to_string(), MAX_JSON_BYTES).err();
            let omitted = refusal.map(|why| format!("the result {why}"));
            AgentFrame::Complete(Complete {
                command_id,
                run: Some(run),
                // A node that does not know `omitted` stores this note.
                result: omitted
                    .as_ref()
                    .map_or(result, |why| serde_json::json!({ "omitted": why })),
                omitted,
            })
        }
        Err(error) => {
            tracing::warn!(command = %command_id, error, "command failed");
            let error = error.chars().take(MAX_ERROR_CHARS).collect();
            AgentFrame::Failed(FailedFrame::permanent(command_id, Some(run), error))
        }
    }
}

fn message_of(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or(panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}
