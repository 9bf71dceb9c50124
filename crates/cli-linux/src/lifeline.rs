//! Ends nodes and agents of `regent dev` when `dev` itself has ended.

use regent_linux::lifeline::{self, ProcessId};

use crate::usage_error::UsageError;

/// The process that this one must not outlive, or none.
#[derive(Clone, Copy)]
pub(crate) struct Lifeline(Option<ProcessId>);

impl Lifeline {
    /// Parses the hidden flag `--lifeline`. Fails if that process has already ended.
    pub(crate) fn parse(flag: Option<&str>) -> anyhow::Result<Self> {
        let id: Option<ProcessId> = flag
            .map(str::parse)
            .transpose()
            .map_err(|e: String| UsageError(format!("--lifeline: {e}")))?;
        if id.is_some_and(|id| !id.is_alive()) {
            anyhow::bail!("this command belongs to a `regent dev` that has ended: start `regent dev` again");
        }
        Ok(Self(id))
    }

    /// Returns the ID of the process, to pass on to child processes.
    pub(crate) fn id(self) -> Option<ProcessId> {
        self.0
    }

    /// Waits until the process has ended, forever if there is none. Also returns if the process cannot be watched, since
    /// continuing could leave this process behind.
    pub(crate) async fn ended(self) {
        match self.0 {
            None => std::future::pending().await,
            Some(id) => {
                if let Ok(lifeline) = lifeline::Lifeline::open(id) {
                    let _ = lifeline.ended().await;
                }
            }
        }
    }
}
