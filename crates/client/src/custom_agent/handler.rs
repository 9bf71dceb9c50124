//! Runs a handler as a task, and connects it to its replica: validity goes in, progress and the result come out.
//!
//! A handler is never aborted, because that would leave its work at an arbitrary point.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use regent_types::command::MAX_PROGRESS_CHARS;
use regent_types::frame::Progress;
use regent_types::{CommandId, FencingToken, UserName};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::outcome::ActionResult;
use super::runs::{Delivery, Returned};
use crate::clock::boot_ms;

/// Minimum time between two frames of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Error of a handler. The sender of the command gets its text.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

pub(super) type Handler =
    Arc<dyn Fn(ReceivedCommand) -> BoxFuture<'static, Result<ActionResult, HandlerError>> + Send + Sync>;

#[derive(Default)]
pub(super) struct Handlers {
    pub(super) by_action: BTreeMap<String, Handler>,
    /// Handler of all other actions.
    pub(super) fallback: Option<Handler>,
}

impl Handlers {
    fn find(&self, action: &str) -> Result<Handler, String> {
        let handler = self.by_action.get(action).or(self.fallback.as_ref());
        handler.cloned().ok_or_else(|| {
            let actions = self.by_action.keys().cloned().collect::<Vec<_>>().join(", ");
            format!("the agent has no action {action}; it has: {actions}")
        })
    }
}

/// The facts behind [`ReceivedCommand::is_valid`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// End of the lease's validity in milliseconds of [`boot_ms`]. Once it is 0, the lease is lost, and it stays so.
    pub until: u64,
    /// True after a cancel or a timeout. The lease is still renewed.
    pub is_stop_requested: bool,
}

/// A command as its handler gets it.
#[derive(Debug, Clone)]
pub struct ReceivedCommand {
    /// Id of the command. It is the same whenever the command runs again, so it can serve as an idempotency key.
    pub id: CommandId,
    /// Name of the action.
    pub action: String,
    /// Arguments from the sender; an empty object if there are none.
    pub payload: Value,
    /// JSON of the payload as the sender wrote it. Unlike `payload`, it keeps the order of keys, and numbers of more than 64 bits.
    pub payload_text: String,
    /// User who has sent the command.
    pub sender: Option<UserName>,
    /// Fencing token of this leader. Pass it to the target of the action, which must reject a lower one than it has seen.
    pub token: FencingToken,
    /// Number of the attempt, starting at 1. Above that, an earlier leader may have run the command in part or in full.
    pub attempt: u32,
    shared: Arc<Shared>,
}

/// State that a handler shares with its replica.
#[derive(Debug)]
struct Shared {
    validity: watch::Sender<Validity>,
    has_given_up: AtomicBool,
    progress: watch::Sender<Progress>,
}

impl ReceivedCommand {
    /// Returns whether the handler may go on. Call it directly before each action. It reads the clock, so it is correct even
    /// directly after a freeze.
    ///
    /// It turns false for good after a request to stop (a cancel or a timeout), and when this replica no longer leads. A handler
    /// that has seen that has given up: whatever it returns, its command does not complete. So do not call it after the last action.
    pub fn is_valid(&self) -> bool {
        let validity = *self.shared.validity.borrow();
        if validity.is_stop_requested || boot_ms() >= validity.until {
            self.give_up();
        }
        !self.shared.has_given_up.load(Ordering::SeqCst)
    }

    /// Waits until [`is_valid`](Self::is_valid) is false. The handler has then given up.
    pub async fn invalidated(&self) {
        let mut validity = self.validity();
        loop {
            // First, so that no change between the check and the wait is missed.
            let remaining = validity.borrow_and_update().until.saturating_sub(boot_ms());
            if !self.is_valid() {
                return;
            }
            let _ = tokio::time::timeout(Duration::from_millis(remaining), validity.changed()).await;
        }
    }

    /// Returns a channel with each renewal of the lease and each request to stop, for a handler that works in another process.
    /// Reading it does not give up, so call [`give_up`](Self::give_up) after stopping that work.
    pub fn validity(&self) -> watch::Receiver<Validity> {
        self.shared.validity.subscribe()
    }

    /// Declares that the handler has left its work unfinished, so the command does not complete. Without a request to stop, the
    /// replica also stops leading, and the next leader runs the command again.
    pub fn give_up(&self) {
        self.shared.has_given_up.store(true, Ordering::SeqCst);
    }

    /// Reports progress: a message of up to 500 characters, and 0 to 100 percent. Never blocks, and works on any thread. The cluster
    /// stores the latest report, at most once a second.
    pub fn progress(&self, message: impl AsRef<str>, percent: Option<u8>) {
        self.shared.progress.send_modify(|progress| {
            progress.message = message.as_ref().chars().take(MAX_PROGRESS_CHARS).collect();
            progress.percent = percent.map(|percent| percent.min(100).into());
        });
    }
}

/// A handler that was started.
pub(super) struct RunningHandler {
    task: JoinHandle<Result<ActionResult, HandlerError>>,
    shared: Arc<Shared>,
    progress: watch::Receiver<Progress>,
    next_progress: Instant,
}

pub(super) enum HandlerEvent {
    Progress(Progress),
    /// The handler has ended. Contains its last progress if that was not returned yet.
    Returned(Option<Progress>, Returned),
}

impl RunningHandler {
    pub(super) fn start(handlers: &Handlers, delivery: Delivery, valid_until: u64) -> Self {
        let Delivery { frame, payload_text } = delivery;
        let handler = handlers.find(&frame.action);
        let (sender, progress) = watch::channel(Progress {
            command_id: frame.command_id.clone(),
            run: Some(frame.run),
            message: String::new(),
            percent: None,
        });
        let shared = Arc::new(Shared {
            validity: watch::Sender::new(Validity {
                until: valid_until,
                is_stop_requested: false,
            }),
            has_given_up: AtomicBool::new(false),
            progress: sender,
        });
        let command = ReceivedCommand {
            id: frame.command_id,
            action: frame.action,
            payload: frame.payload,
            payload_text,
            sender: frame.sender,
            token: frame.token,
            attempt: frame.attempt,
            shared: shared.clone(),
        };
        Self {
            task: tokio::spawn(async move { handler?(command).await }),
            shared,
            progress,
            next_progress: Instant::now(),
        }
    }

    /// Lets the handler act until this time, unless its lease was lost.
    pub(super) fn extend(&self, until: u64) {
        self.shared.validity.send_modify(|validity| {
            if validity.until > 0 {
                validity.until = until;
            }
        });
    }

    pub(super) fn request_stop(&self) {
        self.shared
            .validity
            .send_modify(|validity| validity.is_stop_requested = true);
    }

    pub(super) fn lose_lease(&self) {
        self.shared.validity.send_modify(|validity| validity.until = 0);
    }

    /// Waits for new progress, or for the end of the handler. Must not be called after that. Cancel safe.
    pub(super) async fn next_event(&mut self) -> HandlerEvent {
        let progress = async {
            tokio::time::sleep_until(self.next_progress).await;
            self.progress.changed().await
        };
        let joined = tokio::select! {
            biased;
            joined = &mut self.task => joined,
            Ok(()) = progress => {
                self.next_progress = Instant::now() + PROGRESS_INTERVAL;
                return HandlerEvent::Progress(self.progress.borrow_and_update().clone());
            }
        };
        let mut has_given_up = self.shared.has_given_up.load(Ordering::SeqCst);
        let result = match joined.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(Ok(panic)) => Err(format!("the handler panicked: {}", message_of(&*panic))),
            // The runtime is shutting down.
            Err(Err(cancelled)) => {
                has_given_up = true;
                Err(cancelled.to_string())
            }
        };
        let progress = self.progress.borrow_and_update();
        if let Err(error) = &result {
            tracing::warn!(command = %progress.command_id, error, "handler failed");
        }
        let unsent = progress.has_changed().then(|| progress.clone());
        HandlerEvent::Returned(unsent, Returned { result, has_given_up })
    }
}

fn message_of(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or(panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}
