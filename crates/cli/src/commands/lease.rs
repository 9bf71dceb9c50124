//! `regent lease`: leases and the name prefixes reserved for users and agents.

use clap::Subcommand;
use regent_client::{Client, LeaseState};
use regent_types::duration::HumanDuration;
use regent_types::lease::{AcquireLease, Lease, LeaseConfirmed, LeasePrefix, SetLeasePrefix};
use regent_types::{AgentId, FencingToken, LeaseName, UserName};
use serde_json::json;

use crate::linux_only::LinuxOnly;
use crate::output::{self, Format, or_dash};

const ACQUIRE_HELP: &str = "\
The lease expires after its TTL unless it is renewed. To run a program while holding a lease,
use `regent lease hold`.";

const PREFIX_HELP: &str = "\
Only the given users and agents, and operators, can then acquire these leases. Current holders
keep theirs. An earlier reservation of the same prefix is replaced. If several prefixes match a
name, the longest applies.

Example:
  regent lease prefix set prod/ --user anna --agent dev";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List leases that are currently held.
    List,
    /// Show a lease.
    Get {
        /// Name of the lease.
        name: LeaseName,
    },
    Hold(LinuxOnly),
    /// Acquire a lease and show it, with its fencing token.
    #[command(after_help = ACQUIRE_HELP)]
    Acquire {
        /// Name of the lease.
        name: LeaseName,
        /// Description of the holder, shown to others.
        #[arg(long)]
        holder: String,
        /// Time until the lease expires unless it is renewed.
        #[arg(long, value_name = "DURATION", default_value = "15s")]
        ttl: HumanDuration,
        /// Maximum time to wait if the lease is held [default: do not wait].
        #[arg(long, value_name = "DURATION")]
        wait: Option<HumanDuration>,
    },
    /// Renew a lease for another TTL.
    Renew(HeldLease),
    /// Release a lease.
    Release(HeldLease),
    /// Check that a lease is still held with this token.
    Verify(HeldLease),
    /// Print the holder of a lease whenever it changes.
    Watch {
        /// Name of the lease.
        name: LeaseName,
    },
    /// Take a lease away from its holder (operators only).
    ///
    /// Renewals fail immediately. The next candidate gets the lease when its TTL is over, so that the holder has stopped.
    ForceRelease {
        /// Name of the lease.
        name: LeaseName,
        /// Reason, shown in the event.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Do not wait for the TTL. Safe only if the holder is known to have stopped.
        #[arg(long)]
        now: bool,
    },
    /// Reserve lease names for certain users and agents.
    #[command(subcommand)]
    Prefix(PrefixCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum PrefixCommand {
    /// Reserve all lease names with a prefix (operators only).
    #[command(after_help = PREFIX_HELP)]
    Set {
        /// Prefix of the lease names, such as prod/.
        prefix: LeaseName,
        /// User who can acquire the leases; repeatable.
        #[arg(long = "user", value_name = "NAME")]
        users: Vec<UserName>,
        /// Agent that can acquire the leases; repeatable.
        #[arg(long = "agent", value_name = "ID")]
        agents: Vec<AgentId>,
        /// User who can read and watch the leases, but not acquire them; repeatable.
        #[arg(long = "reader", value_name = "NAME")]
        readers: Vec<UserName>,
    },
    /// List reserved prefixes.
    List,
    /// Remove the reservation of a prefix (operators only).
    Delete {
        /// Prefix of the lease names.
        prefix: LeaseName,
    },
}

/// A lease and its current fencing token.
#[derive(Debug, clap::Args)]
pub(crate) struct HeldLease {
    /// Name of the lease.
    name: LeaseName,
    /// Fencing token, printed when the lease was acquired.
    #[arg(long)]
    token: FencingToken,
}

const COLUMNS: [&str; 8] = [
    "NAME",
    "HOLDER",
    "OWNER",
    "TOKEN",
    "TTL",
    "REMAINING",
    "CANDIDATES",
    "AGE",
];

fn row(l: &Lease) -> Vec<String> {
    vec![
        l.name.to_string(),
        if l.revoked {
            format!("{} (revoked)", l.holder)
        } else {
            l.holder.clone()
        },
        l.owner.clone(),
        l.token.to_string(),
        HumanDuration(l.ttl_ms).to_string(),
        or_dash(l.remaining_ms.map(HumanDuration).as_ref()),
        l.candidates.len().to_string(),
        output::age(l.granted_at),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::List => output::records(format, &client.all_leases().await?, &COLUMNS, row),
        Command::Get { name } => output::record(format, &client.lease(&name).await?, &COLUMNS, row),
        Command::Acquire {
            name,
            holder,
            ttl,
            wait,
        } => {
            let grant = client
                .acquire_lease(
                    &name,
                    &AcquireLease {
                        holder,
                        ttl_ms: ttl.millis(),
                        wait_ms: wait.map(HumanDuration::millis),
                    },
                )
                .await?;
            if grant.waited {
                // A lease granted after waiting must be confirmed within seconds, too soon to type `regent lease renew`.
                client.renew_lease(&grant.name, grant.token).await?;
            }
            output::record(
                format,
                &grant,
                &["NAME", "HOLDER", "TOKEN", "TTL", "WAITED"],
                |g| {
                    vec![
                        g.name.to_string(),
                        g.holder.clone(),
                        g.token.to_string(),
                        HumanDuration(g.ttl_ms).to_string(),
                        if g.waited { "yes" } else { "no" }.to_owned(),
                    ]
                },
            )
        }
        Command::Renew(lease) => {
            print_confirmed(format, &client.renew_lease(&lease.name, lease.token).await?)
        }
        Command::Release(lease) => Ok(client.release_lease(&lease.name, lease.token).await?),
        Command::Verify(lease) => {
            print_confirmed(format, &client.verify_lease(&lease.name, lease.token).await?)
        }
        Command::Watch { name } => watch(client, &name, format).await,
        Command::Prefix(command) => prefix(client, command, format).await,
        Command::ForceRelease { name, reason, now } => {
            if now {
                client.force_release_lease_now(&name, reason.as_deref()).await?;
            } else {
                let lease = client.force_release_lease(&name, reason.as_deref()).await?;
                if lease.revoked {
                    output::note(&format!(
                        "revoked lease {name}; it ends within {}. If its holder has stopped, --now ends it immediately",
                        HumanDuration(lease.ttl_ms)
                    ));
                }
            }
            Ok(())
        }
    }
}

async fn prefix(client: &Client, command: PrefixCommand, format: Format) -> anyhow::Result<()> {
    const COLUMNS: [&str; 4] = ["PREFIX", "USERS", "AGENTS", "READERS"];
    let row = |p: &LeasePrefix| {
        let users: Vec<_> = p.users.iter().map(UserName::as_str).collect();
        let agents: Vec<_> = p.agents.iter().map(AgentId::as_str).collect();
        let readers: Vec<_> = p.readers.iter().map(UserName::as_str).collect();
        vec![
            p.prefix.to_string(),
            users.join(","),
            agents.join(","),
            readers.join(","),
        ]
    };
    match command {
        PrefixCommand::Set {
            prefix,
            users,
            agents,
            readers,
        } => {
            let set = client
                .set_lease_prefix(
                    &prefix,
                    &SetLeasePrefix {
                        users,
                        agents,
                        readers,
                    },
                )
                .await?;
            output::record(format, &set, &COLUMNS, row)
        }
        PrefixCommand::List => output::records(format, &client.all_lease_prefixes().await?, &COLUMNS, row),
        PrefixCommand::Delete { prefix } => Ok(client.delete_lease_prefix(&prefix).await?),
    }
}

/// Prints a line for each change until the command is interrupted. Reconnects to another node if the connection is lost.
async fn watch(client: &Client, name: &LeaseName, format: Format) -> anyhow::Result<()> {
    let print = |LeaseState { leader, revision }| match (format, leader) {
        (Format::Json | Format::Yaml, leader) => {
            let leader = leader.map(|l| json!({ "holder": l.holder, "owner": l.owner, "token": l.token }));
            output::item(
                format,
                &json!({ "name": name, "revision": revision, "leader": leader }),
            )
        }
        (Format::Table | Format::Name, Some(l)) => {
            let token = l.token.to_string();
            Ok(output::line(format!(
                "{revision:<10} held    {token:<10} {}",
                l.holder
            ))?)
        }
        (Format::Table | Format::Name, None) => Ok(output::line(format!("{revision:<10} free"))?),
    };
    output::follow(client.watch_lease(name), print).await
}

fn print_confirmed(format: Format, confirmed: &LeaseConfirmed) -> anyhow::Result<()> {
    output::record(format, confirmed, &["TOKEN", "TTL"], |c| {
        vec![c.token.to_string(), HumanDuration(c.ttl_ms).to_string()]
    })
}
