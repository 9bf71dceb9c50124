//! The part of `regent init` and `regent join` that needs a running node.
//!
//! With `--dir`, those commands start nothing. So they leave a file in the data directory, and the node does the rest at its first
//! start. It deletes the file last, and repeats all steps if it is killed before that.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use regent_linux::files;
use regent_server::Server;
use regent_types::auth::Quota;
use regent_types::{AgentId, Cpu, Memory};
use serde::{Deserialize, Serialize};

use crate::cluster_client;
use crate::commands::template::apply::apply;

/// File of `regent init`, with a [`FirstMachine`].
pub(crate) const FIRST_MACHINE: &str = "first-machine.json";
/// File of `regent join`, with the response of the cluster.
pub(crate) const ADMISSION: &str = "admission.json";

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of attempts between two warnings. The first ones fail until the node is a member and has a login for root.
const ATTEMPTS_PER_WARNING: u64 = 30;
/// Enough for a few notebooks and a desktop, so that a user's mistake does not fill the cluster.
const DEFAULT_QUOTA: Quota = Quota {
    sessions: Some(5),
    cpu: Some(Cpu(8_000)),
    memory: Some(Memory(16 << 30)),
    disk: None,
    gpu: None,
};

macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../../../deploy/templates/", $name))),)*]
    };
}

/// Names and contents of the files in `deploy/templates`.
const TEMPLATES: &[(&str, &str)] = embed![
    "browser.yaml",
    "headless-chromium.yaml",
    "icons/code.svg",
    "icons/database.svg",
    "icons/globe.svg",
    "icons/terminal.svg",
    "postgresql.yaml",
    "shell.yaml",
    "workspace.yaml",
];

/// The machine on which `regent init` has run.
#[derive(Serialize, Deserialize)]
pub(crate) struct FirstMachine {
    pub(crate) name: AgentId,
    pub(crate) agent_token: Option<String>,
    /// A restored cluster keeps its templates and its default quota.
    pub(crate) is_restored: bool,
}

/// Returns true until the node has completed `regent init`.
pub(crate) fn is_pending(data: &Path) -> bool {
    data.join(FIRST_MACHINE).exists()
}

/// Retries until `regent init` is complete. Returns at once on all other nodes.
pub(super) async fn complete(server: &Server, data: &Path) {
    let mut attempts = 0;
    while let Err(error) = try_to_complete(server, data).await {
        attempts += 1;
        if attempts % ATTEMPTS_PER_WARNING == 0 {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to complete `regent init`; retrying"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_to_complete(server: &Server, data: &Path) -> anyhow::Result<()> {
    let file = data.join(FIRST_MACHINE);
    let Some(machine) = files::read_json::<FirstMachine>(&file)? else {
        return Ok(());
    };
    server
        .name_first_machine(machine.name, machine.agent_token.as_deref())
        .await
        .map_err(anyhow::Error::msg)?;
    let client = cluster_client::connect_as_root(data)?;
    if !machine.is_restored {
        client.set_default_quota(&DEFAULT_QUOTA).await?;
        // Manifests refer to their icons by paths.
        let folder = tempfile::tempdir_in(data)?;
        std::fs::create_dir(folder.path().join("icons"))?;
        for (name, content) in TEMPLATES {
            std::fs::write(folder.path().join(name), content)?;
        }
        let dry_run = false;
        let report = apply(&client, &[folder.path().to_owned()], dry_run)
            .await
            .context("cannot apply the shipped templates")?;
        anyhow::ensure!(report.failures == 0, "the cluster has refused a shipped template");
    }
    files::remove_synced(&file)?;
    Ok(())
}
