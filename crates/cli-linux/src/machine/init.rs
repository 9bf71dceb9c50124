//! `regent init`: creates a cluster of one machine, either empty or from a backup.

use std::path::PathBuf;

use anyhow::Context as _;
use regent_server::key_files;
use regent_server::recovery::{
    self, Backup, FirstMember, KeptTokens, RecoveryKey, RestoreOptions, encryption,
};
use regent_tls::{Authority, CA_DAYS};
use regent_types::keys::Keyring;
use regent_types::{NodeId, Revision};

use super::checks::Checks;
use super::layout::Layout;
use super::options::{DEFAULT_ROUTE, MachineOptions, NodeAddresses};
use super::plan::{Goal, Plan};
use super::settings_files::AgentSettings;
use super::{repeat, systemd};
use crate::commands::cluster::keys::{console_link, print_recovery_key};
use crate::commands::token::JOIN_TOKEN_LIFETIME;
use crate::join_token::{self, MachineRole};
use crate::server::first_start::{FIRST_MACHINE, FirstMachine};
use crate::{cluster_client, input, output};

const HELP: &str = "\
The machine gets a node with TLS, a store for homes, hourly backups, an audit log and an agent.
The command checks the machine first. Repeat it after a failure, or to give any node a new --address;
on a machine that is set up, it prints no secrets, and says whether it has changed anything.
Afterwards, `sudo regent ...` needs no login on this machine.

Example:
  m1$ sudo regent init
  m2$ sudo regent join TOKEN
  m3$ sudo regent join TOKEN";

const FIRST_NODE: NodeId = NodeId(1);

/// Flags of `regent init`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    machine: MachineOptions,
    /// Start from this backup. Its CA and the tokens of its agents are valid again.
    #[arg(
        long,
        value_name = "FILE",
        requires = "recovery_key_file",
        help_heading = "Restore"
    )]
    restore: Option<PathBuf>,
    /// File with the latest recovery key, or `-` for standard input.
    #[arg(long, value_name = "FILE", requires = "restore", help_heading = "Restore")]
    recovery_key_file: Option<PathBuf>,
    /// Confirm that all old nodes, agents and lease holders have stopped. Otherwise agents and leases wait for an hour.
    #[arg(long, requires = "restore", help_heading = "Restore")]
    old_cluster_is_dead: bool,
    /// Also keep the logins and tokens of users, including those that were revoked after the backup.
    #[arg(long, requires = "restore", help_heading = "Restore")]
    keep_tokens: bool,
}

/// A verified backup of a cluster that has issued its own certificates.
struct Origin {
    backup: Backup,
    key: RecoveryKey,
    keyring: Keyring,
}

pub(crate) async fn run(args: InitArgs) -> anyhow::Result<()> {
    let layout = Layout::open(args.machine.dir.as_deref())?;
    let goal = if args.restore.is_some() {
        Goal::Restore
    } else {
        Goal::Create
    };
    let Some(plan) = Plan::begin(&layout, goal)? else {
        return repeat::run(&args.machine, &layout, None).await;
    };
    if layout.node_file().exists() {
        repeat::update_settings(&args.machine, &layout, None).await?;
    } else {
        write_files(&args, &layout, &plan).await?;
    }
    systemd::start(&layout).await?;
    match layout.dir {
        Some(_) => print_commands(&layout)?,
        None => print_secrets(&layout, goal).await?,
    }
    Plan::delete(&layout)
}

async fn write_files(args: &InitArgs, layout: &Layout, plan: &Plan) -> anyhow::Result<()> {
    let mut name = args.machine.name()?;
    let addresses = args.machine.addresses(DEFAULT_ROUTE)?;
    if !args.machine.has_address() {
        output::note(&format!(
            "using the address {}; if the other machines reach this one at another, run `regent init --address ADDRESS`",
            addresses.host()
        ));
    }
    let origin = read_origin(args)?;
    Checks::of_machine(layout, Some(&addresses), args.machine.agent()).finish()?;
    // An interrupted run may have written the token of its new agent.
    let former_agent = args
        .machine
        .agent()
        .and_then(|_| layout.agent_token())
        .filter(|token| *token != plan.agent_token);
    let kept_token = if let Some(origin) = &origin {
        check_key(layout, &origin.key).await?;
        let kept = keep_agent_if_known(&args.machine, layout, &origin.backup, former_agent)?;
        name = origin
            .backup
            .state
            .name_for_machine(&name, kept.as_deref().and_then(hash_of).as_ref());
        kept
    } else {
        if former_agent.is_some() || !layout.store.content()?.is_empty() {
            let reason = "this machine has homes or saves of a former cluster; `regent join` or --restore continues with them";
            args.machine.require_set_aside(reason)?;
            layout.store.set_aside()?;
            layout.set_agent_aside()?;
        }
        None
    };
    let agent_token = kept_token.unwrap_or_else(|| plan.agent_token.clone());
    plan.store(layout)?;

    layout.node_data.set_aside()?;
    let keyring = if let Some(origin) = origin {
        restore(args, layout, &addresses, &origin).await?;
        origin.keyring
    } else {
        Keyring::new(Authority::create(CA_DAYS)?)
    };
    let machine = FirstMachine {
        name,
        agent_token: args.machine.agent().map(|_| agent_token.clone()),
        is_restored: plan.goal == Goal::Restore,
    };
    layout
        .node_data
        .write(key_files::KEYRING, &serde_json::to_string(&keyring)?)?;
    layout
        .node_data
        .write(FIRST_MACHINE, &serde_json::to_string(&machine)?)?;
    layout.write_ca(&keyring.ca.certificate)?;
    if let Some(runtime) = args.machine.agent() {
        let servers = std::slice::from_ref(&addresses.advertise_http);
        layout.write_agent_files(&AgentSettings {
            id: &machine.name,
            runtime,
            servers,
            token: &agent_token,
        })?;
    }
    layout.write_node_file(FIRST_NODE, &addresses)
}

fn read_origin(args: &InitArgs) -> anyhow::Result<Option<Origin>> {
    let (Some(path), Some(key_file)) = (&args.restore, &args.recovery_key_file) else {
        return Ok(None);
    };
    let key = crate::recovery::read_key(key_file)?;
    let file = input::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let backup = encryption::read(path, file, Some(&key))?;
    let keyring = backup.state.keyring().cloned();
    let keyring = keyring.context(
        "the nodes of that cluster did not issue their own certificates: use `regent cluster restore`",
    )?;
    Ok(Some(Origin { backup, key, keyring }))
}

/// Returns the token of the machine's former agent if the backup has it. Otherwise sets that agent aside.
fn keep_agent_if_known(
    options: &MachineOptions,
    layout: &Layout,
    backup: &Backup,
    token: Option<String>,
) -> anyhow::Result<Option<String>> {
    let Some(token) = token else {
        return Ok(None);
    };
    if hash_of(&token).is_some_and(|hash| backup.state.token_by_hash(&hash).is_some()) {
        return Ok(Some(token));
    }
    options.require_set_aside(
        "this machine has the homes of an agent that the backup does not know. They may have changes that no save has, so prefer \
         a later backup",
    )?;
    layout.set_agent_aside()?;
    Ok(None)
}

fn hash_of(token: &str) -> Option<[u8; 32]> {
    let (_, hash) = recovery::hash_token(token).ok()?;
    Some(hash)
}

/// Rejects a key that opens the backup, but not the later saves.
async fn check_key(layout: &Layout, key: &RecoveryKey) -> anyhow::Result<()> {
    let store = &layout.store.path;
    recovery::store::check_key(store, key).await.map_err(|error| {
        anyhow::anyhow!(
            "in {}, {error}. Use the key that the last `regent cluster rotate-keys` has printed; if you did, move that file away",
            store.display()
        )
    })
}

async fn restore(
    args: &InitArgs,
    layout: &Layout,
    addresses: &NodeAddresses,
    origin: &Origin,
) -> anyhow::Result<()> {
    layout.node_data.take_from_service()?;
    anyhow::ensure!(
        layout.node_data.content()?.is_empty(),
        "another process writes to {}; stop it, and repeat this command",
        layout.node_data.path.display()
    );
    // A restore needs an empty folder that it can rename. The data directory may be a mount point, or have former files.
    let member = FirstMember {
        node: FIRST_NODE,
        data: layout.node_data.file("restored"),
        peer: addresses.advertise_peer.clone(),
        http: addresses.advertise_http.clone(),
    };
    let options = RestoreOptions {
        at: recovery::wall_ms(),
        above: Revision(0),
        kept_tokens: if args.keep_tokens {
            KeptTokens::All
        } else {
            KeptTokens::OfAgents
        },
        is_backup: true,
        old_cluster_is_dead: args.old_cluster_is_dead,
        admin_token: None,
        recovery_key: Some(origin.key.clone()),
    };
    recovery::restore(&origin.backup, &member, &options).await?;
    layout.node_data.take_content(&member.data)
}

async fn print_secrets(layout: &Layout, goal: Goal) -> anyhow::Result<()> {
    let client = cluster_client::connect_as_root(&layout.node_data.path)?;
    output::line(format!(
        "The cluster runs at {}. It needs three machines to survive the loss of one.",
        client.servers()[0]
    ))?;
    for machine in ["second", "third"] {
        let request = join_token::request(MachineRole::Node, None, JOIN_TOKEN_LIFETIME);
        let created = join_token::create(&client, &request).await?;
        let token = created
            .token
            .context("the response with a join token was lost; repeat this command")?;
        output::text(&format!(
            "\nOn the {machine} machine, run within {JOIN_TOKEN_LIFETIME}:\n    sudo regent join {token}\n"
        ))?;
    }
    output::text("\n`sudo regent cluster add` prints further commands.\n\n")?;
    if goal == Goal::Restore {
        output::text("Homes wait until all stores are back; see `sudo regent cluster status`.\n\n")?;
        output::line(crate::recovery::CHECK_ACCOUNTS)?;
        return Ok(output::line("    sudo regent cluster confirm-accounts")?);
    }
    output::line("This link opens the web console as an admin, once. Browsers warn of its certificate")?;
    output::line("until you have run `regent cluster browser-access set`.")?;
    output::text(&format!("    {}\n\n", console_link(&client).await?))?;
    print_recovery_key(&client.recovery_key().await?.key)
}

fn print_commands(layout: &Layout) -> anyhow::Result<()> {
    Ok(output::text(&format!(
        "Then, with REGENT_CONFIG={} in place of a login:
    regent cluster add            prints the token for `regent join` on another machine
    regent cluster console-link   prints a link to the web console
    regent cluster recovery-key   prints the key to all backups and saves; keep it outside of the cluster\n",
        layout.node_file().display()
    ))?)
}
