//! Records that `regent init`, `join` or `leave` is under way, so that the same command can continue after an interruption.

use anyhow::Context as _;
use regent_linux::files;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use crate::secrets;
use crate::usage_error::UsageError;

const FILE: &str = "plan.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Goal {
    Create,
    Restore,
    Join,
    /// The machine is empty, and the cluster was asked to remove its node.
    Leave,
}

impl Goal {
    fn command(self) -> &'static str {
        match self {
            Self::Create => "regent init",
            Self::Restore => "regent init --restore",
            Self::Join => "regent join",
            Self::Leave => "regent leave",
        }
    }
}

/// The choices of a machine. The cluster recognises a repeated join by them.
#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) goal: Goal,
    /// Random id of the node's data directory.
    pub(super) incarnation: String,
    /// Token for a new agent. A machine keeps its former agent and token if the cluster knows them.
    pub(super) agent_token: String,
}

impl Plan {
    pub(super) fn new(goal: Goal) -> Self {
        Self {
            goal,
            incarnation: format!("{:032x}", rand::random::<u128>()),
            agent_token: secrets::random("regent_"),
        }
    }

    /// Returns the plan of an interrupted run with this goal, or a new one. Returns `None` if the machine is set up.
    pub(super) fn begin(layout: &Layout, goal: Goal) -> anyhow::Result<Option<Self>> {
        let has_settings = layout.node_file().exists() || layout.agent_file().exists();
        let traces = [
            layout.node_file(),
            layout.agent_file(),
            layout.node_data.file("log"),
        ];
        let trace = traces.iter().find(|path| path.exists());
        let reason = match (Self::load(layout)?, trace) {
            (Some(plan), _) if plan.goal == goal => return Ok(Some(plan)),
            (_, None) => return Ok(Some(Self::new(goal))),
            // A restore over a cluster would discard it.
            (None, Some(_)) if has_settings && goal != Goal::Restore => return Ok(None),
            (Some(other), Some(_)) => {
                format!(
                    "`{}` has not finished on this machine: repeat it, or give it up with `regent leave --force`",
                    other.goal.command()
                )
            }
            (None, Some(trace)) => format!(
                "this machine already belongs to a cluster ({} exists), and nothing was changed. `regent cluster status` shows \
                 that cluster, `regent cluster add` admits another machine, and `regent leave` takes this one out",
                trace.display()
            ),
        };
        Err(UsageError(reason).into())
    }

    pub(super) fn load(layout: &Layout) -> anyhow::Result<Option<Self>> {
        let file = layout.node_settings.file(FILE);
        files::read_json(&file).with_context(|| format!("cannot read {}", file.display()))
    }

    pub(super) fn store(&self, layout: &Layout) -> anyhow::Result<()> {
        layout.node_settings.write(FILE, &serde_json::to_string(self)?)
    }

    pub(super) fn delete(layout: &Layout) -> anyhow::Result<()> {
        files::remove_synced(&layout.node_settings.file(FILE))?;
        Ok(())
    }
}
