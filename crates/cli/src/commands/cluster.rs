//! `regent cluster`: status, members and leadership of a cluster.

mod add;
mod browser_access;
pub mod keys;

use std::cmp::Reverse;

use anyhow::Context as _;
use clap::Subcommand;
use regent_client::Client;
use regent_types::auth::{PatchQuota, Quota};
use regent_types::cluster::{Budget, Cluster, ClusterProblem, Member, Severity};
use regent_types::{Memory, NodeId, StoreId};

use super::quota::QuotaArgs;
use crate::linux_only::LinuxOnly;
use crate::output::{self, Format, or_dash};

const BUDGET_HELP: &str = "\
At the budget, the cluster refuses requests that add to its records. It deletes none, and deletions,
leases, logins and reports still work. Give each node 1.2 times the budget, plus 700 MiB.
Operators can see the budget, and admins can change it.";

const REMOVE_HELP: &str = "\
The node ID of a removed member cannot be used again. Fails if the remaining members would have
no quorum. If the node still runs, the command first waits until other stores have its saves.";

const RECOVERY_KEY_HELP: &str = "\
Keep the key secret, and outside of the cluster, for example in a password manager. Only
`regent cluster rotate-keys` changes it.

Example:
  (umask 077; regent cluster recovery-key > recovery.key)";

/// Interval at which a removal is requested again while saves are being copied.
const REMOVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show members, leader and problems of the cluster.
    Status {
        /// Print only the problems that need an operator, and exit with 1 if there is one.
        #[arg(long)]
        check: bool,
    },
    /// Create a join token for a new machine, and print how to use it.
    Add(add::AddArgs),
    /// Manage the names and the certificate under which browsers reach the cluster.
    #[command(subcommand)]
    BrowserAccess(browser_access::Command),
    /// Show or change the memory that all records may take on each node.
    #[command(after_help = BUDGET_HELP)]
    Budget {
        /// New budget, such as 6Gi.
        size: Option<Memory>,
    },
    /// Print a link that opens the web console as an admin, once and within an hour.
    ConsoleLink,
    /// Show or change the limits of users who have the role `user` and none of their own. Limits that you do not name stay.
    DefaultQuota {
        #[command(flatten)]
        quota: QuotaArgs,
        /// Remove all default limits.
        #[arg(long, conflicts_with = "QuotaArgs")]
        none: bool,
    },
    /// Print the certificate of the CA, for --ca-file.
    Ca,
    /// Replace the keys of the cluster, so that those on a removed machine are worthless.
    #[command(after_help = keys::ROTATE_HELP)]
    RotateKeys,
    /// Remove a member permanently.
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// Node ID of the member.
        id: NodeId,
        /// Do not wait, and remove it even if its store has the last copy of a save.
        #[arg(long)]
        force: bool,
    },
    /// Transfer leadership to another node, for example before maintenance.
    #[command(after_help = "Writes are delayed during the transfer, but do not fail.")]
    Transfer {
        /// Node ID of the new leader [default: any node that has caught up].
        #[arg(long, value_name = "ID")]
        to: Option<NodeId>,
    },
    /// Print the key that opens all backups, and the saves of all homes.
    #[command(after_help = RECOVERY_KEY_HELP)]
    RecoveryKey,
    AdminToken(LinuxOnly),
    Backup(LinuxOnly),
    Restore(LinuxOnly),
    Recover(LinuxOnly),
    ReadStore(LinuxOnly),
    /// Stop waiting for a lost store after a restore or recovery.
    #[command(
        after_help = "Homes continue from the other stores. If it returns, its later saves become snapshots."
    )]
    GiveUpStore {
        /// ID of the store, from `regent cluster status`.
        id: StoreId,
    },
    /// Let users log in again after a restore. First repeat the deletions, new passwords and lower roles since the backup.
    ConfirmAccounts,
    /// End the wait after a restore or recovery, so that leases are granted and agents connect.
    Unfreeze {
        /// Confirm that all nodes of the old cluster and all its lease holders have stopped. Otherwise a lease can have two
        /// holders.
        #[arg(long, required = true)]
        old_cluster_is_dead: bool,
    },
}

const COLUMNS: [&str; 13] = [
    "ID",
    "ROLE",
    "VOTER",
    "REACHABLE",
    "APPLIED",
    "DIGEST",
    "LAG MS",
    "VERSION",
    "DISK FREE",
    "BACKUP AGE",
    "HTTP",
    "PEER",
    "MACHINE",
];

fn row(m: &Member) -> Vec<String> {
    vec![
        m.id.to_string(),
        m.role.clone(),
        m.voter.to_string(),
        m.reachable.to_string(),
        or_dash(m.applied_index.as_ref()),
        // A young cluster has no checkpoint yet.
        or_dash(m.digest.as_ref().filter(|digest| !digest.starts_with("0:"))),
        or_dash(m.lag_ms.as_ref()),
        or_dash(m.version.as_ref()),
        or_dash(disk(m).as_ref()),
        or_dash(m.last_backup_at.map(output::age).as_ref()),
        m.http.clone(),
        m.peer.clone(),
        or_dash(m.name.as_ref()),
    ]
}

/// Returns the free disk space in MiB and percent.
fn disk(m: &Member) -> Option<String> {
    let free = m.disk_free?;
    let total = m.disk_total.filter(|total| *total > 0)?;
    Some(format!(
        "{} MiB ({} %)",
        free >> 20,
        free.saturating_mul(100) / total
    ))
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        // Also works without a quorum.
        Command::Status { check: false } => show(&client.cluster().await?, format),
        Command::Status { check: true } => check(&client.cluster().await?, format),
        Command::Add(args) => add::run(client, args, format).await,
        Command::BrowserAccess(command) => browser_access::run(client, command, format).await,
        Command::ConsoleLink => keys::print(format, "url", &keys::console_link(client).await?),
        Command::Ca => {
            let ca = client
                .ca()
                .await?
                .context("the nodes of this cluster do not issue their own certificates")?;
            keys::print(format, "certificate", &ca.certificate)
        }
        Command::Budget { size } => {
            if let Some(size) = size {
                client.set_budget(size).await?;
            }
            show_budget(&client.budget().await?, format)
        }
        Command::RotateKeys => keys::rotate(client, format).await,
        Command::DefaultQuota { quota, none } => {
            let patch = PatchQuota::from(quota);
            if none {
                client.set_default_quota(&Quota::default()).await?;
            } else if patch != PatchQuota::default() {
                client.patch_default_quota(&patch).await?;
            }
            show_quota(&client.default_quota().await?, format)
        }
        Command::Remove { id, force: true } => show(&client.force_remove_member(id).await?, format),
        Command::Remove { id, force: false } => show(&remove(client, id).await?, format),
        Command::Transfer { to } => show(&client.transfer_leadership(to).await?, format),
        Command::GiveUpStore { id } => show(&client.give_up_store(&id).await?, format),
        Command::ConfirmAccounts => {
            let cluster = client.confirm_accounts().await?;
            output::note("the accounts are confirmed; users can log in again");
            show(&cluster, format)
        }
        Command::Unfreeze { .. } => show(&client.unfreeze().await?, format),
        Command::RecoveryKey => keys::print(format, "key", &client.recovery_key().await?.key),
    }
}

fn check(cluster: &Cluster, format: Format) -> anyhow::Result<()> {
    let printed = match format {
        Format::Json | Format::Yaml => output::document(format, cluster),
        Format::Table | Format::Name => {
            let mut errors = cluster
                .problems
                .iter()
                .filter(|problem| problem.severity == Severity::Error);
            errors.try_for_each(show_problem)
        }
    };
    // First, because a closed output counts as a success.
    anyhow::ensure!(!cluster.needs_action(), "the cluster needs an operator");
    printed
}

fn show_problem(problem: &ClusterProblem) -> anyhow::Result<()> {
    Ok(problem.to_string().lines().try_for_each(output::line)?)
}

/// Repeats the request until other stores have the saves of the node, and shows each new problem.
pub async fn remove(client: &Client, id: NodeId) -> anyhow::Result<Cluster> {
    let mut shown = Vec::new();
    loop {
        let cluster = client.remove_member(id).await?;
        if !cluster.home_stores.contains(&id) {
            return Ok(cluster);
        }
        let messages: Vec<_> = cluster
            .problems
            .into_iter()
            .map(|problem| problem.message)
            .collect();
        for message in messages.iter().filter(|message| !shown.contains(*message)) {
            output::note(message);
        }
        shown = messages;
        tokio::time::sleep(REMOVE_INTERVAL).await;
    }
}

fn show_budget(budget: &Budget, format: Format) -> anyhow::Result<()> {
    output::record(format, budget, &["BUDGET", "USED", "LARGEST TABLES"], |budget| {
        let mut tables: Vec<_> = budget.tables.iter().collect();
        tables.sort_by_key(|(_, size)| Reverse(size.0));
        let largest = tables.iter().take(3).map(|(noun, size)| format!("{noun} {size}"));
        vec![
            budget.budget.to_string(),
            budget.used.to_string(),
            largest.collect::<Vec<_>>().join(", "),
        ]
    })
}

fn show_quota(quota: &Quota, format: Format) -> anyhow::Result<()> {
    let columns = ["SESSIONS", "CPU", "MEMORY", "DISK", "GPUS"];
    output::record(format, quota, &columns, |quota| {
        vec![
            or_dash(quota.sessions.as_ref()),
            or_dash(quota.cpu.as_ref()),
            or_dash(quota.memory.as_ref()),
            or_dash(quota.disk.as_ref()),
            or_dash(quota.gpu.as_ref()),
        ]
    })
}

fn tolerance(cluster: &Cluster) -> String {
    let line = match cluster.failure_tolerance {
        1 => "failure tolerance: 1 machine".to_owned(),
        machines => format!("failure tolerance: {machines} machines"),
    };
    let line = match cluster.excepted_homes {
        _ if cluster.failure_tolerance == 0 => line,
        0 => line,
        1 => format!("{line}, except for 1 home"),
        homes => format!("{line}, except for {homes} homes"),
    };
    match cluster.unsaved_homes {
        0 => line,
        homes => format!("{line}; homes that are not saved: {homes} (see `regent home list`)"),
    }
}

fn show(cluster: &Cluster, format: Format) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => output::document(format, cluster),
        Format::Name => output::records(format, &cluster.members, &COLUMNS, row),
        Format::Table => {
            output::line(tolerance(cluster))?;
            output::line(format!(
                "cluster {}, leader {}, term {}, feature level {}, as node {} sees it",
                or_dash(cluster.cluster_id.as_ref()),
                or_dash(cluster.leader.as_ref()),
                cluster.term,
                cluster.feature_level,
                cluster.node
            ))?;
            output::records(format, &cluster.members, &COLUMNS, row)?;
            if cluster.problems.is_empty() {
                output::line("no problems found")?;
            }
            cluster.problems.iter().try_for_each(show_problem)
        }
    }
}
