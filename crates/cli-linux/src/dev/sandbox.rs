//! Chooses the isolation of the agents of `regent dev`: the sandbox, unless it does not work on this machine.

use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use super::DevArgs;
use crate::agent::config::{Isolation, RuntimeKind};
use crate::output;

/// Returns the isolation for agents with their folders in `data`, or `None` if they run containers.
pub(super) async fn choose(args: &DevArgs, data: &Path) -> Option<Isolation> {
    if args.runtime != RuntimeKind::Process {
        return None;
    }
    if args.isolation.is_some() {
        return args.isolation;
    }
    if !args.process_share.is_empty() {
        return Some(Isolation::Sandbox);
    }
    match check(data).await {
        Ok(()) => Some(Isolation::Sandbox),
        Err(reason) => {
            output::note(&format!(
                "sessions run as your Unix user, because no sandbox works here: {reason:#}"
            ));
            Some(Isolation::None)
        }
    }
}

/// Starts and ends a sandbox. Its files are in `data`, because the place of an agent's folder can prevent sandboxes too.
async fn check(data: &Path) -> anyhow::Result<()> {
    let checked = Command::new(std::env::current_exe()?)
        .args(["internal", "check-sandbox"])
        .env("TMPDIR", data)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let errors = String::from_utf8_lossy(&checked.stderr);
    anyhow::ensure!(
        checked.status.success(),
        "{}",
        errors.trim().trim_start_matches("error: ")
    );
    Ok(())
}
