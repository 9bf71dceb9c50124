//! `regent home`: the home directories that do not end with a session.

use clap::Subcommand;
use regent_client::Client;
use regent_types::home::{AssignHome, Home, HomeState};
use regent_types::{AgentId, HomeName, Memory, UserName};

use crate::output::{self, Format, or_dash};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List persistent homes, and those that sessions have left behind.
    #[command(alias = "ls")]
    List {
        /// Show only homes of this user.
        #[arg(long, value_name = "NAME")]
        user: Option<UserName>,
        /// Show only homes on this agent.
        #[arg(long, value_name = "ID")]
        agent: Option<AgentId>,
    },
    /// Show where a home is, which session uses it, and how long it is kept.
    #[command(alias = "get")]
    Describe(HomeArgs),
    /// Delete a home with all its files. They cannot be recovered.
    Delete(HomeArgs),
    /// Give a home to a user as a persistent one, such as an unknown home after a restore.
    Assign {
        #[command(flatten)]
        home: HomeArgs,
        /// New owner.
        #[arg(long, value_name = "USER")]
        to: UserName,
        /// New name of the home [default: the current one].
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<HomeName>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct HomeArgs {
    /// Name of the home.
    name: HomeName,
    /// Owner of the home [default: you].
    #[arg(long, value_name = "NAME")]
    user: Option<UserName>,
}

const COLUMNS: [&str; 8] = [
    "NAME", "USER", "TEMPLATE", "AGENT", "SESSION", "SIZE", "AGE", "KEPT",
];

pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    let home = match command {
        Command::List { user, agent } => {
            let homes = client.all_homes(user.as_ref(), agent.as_ref()).await?;
            return output::records(format, &homes, &COLUMNS, row);
        }
        Command::Describe(HomeArgs { name, user }) => {
            let home = client.home(&name, user.as_ref()).await?;
            if format == Format::Table {
                return describe(&home);
            }
            home
        }
        Command::Delete(HomeArgs { name, user }) => client.delete_home(&name, user.as_ref()).await?,
        Command::Assign { home, to, new_name } => {
            let to = AssignHome {
                user: to,
                name: new_name,
            };
            client.assign_home(&home.name, home.user.as_ref(), &to).await?
        }
    };
    output::record(format, &home, &COLUMNS, row)
}

fn row(home: &Home) -> Vec<String> {
    vec![
        home.name.to_string(),
        home.user.to_string(),
        home.template.to_string(),
        or_dash(home.agent_id.as_ref()),
        or_dash(home.session.as_ref()),
        or_dash(home.bytes.map(Memory::rounded).as_ref()),
        output::age(home.created_at),
        kept(home),
    ]
}

fn describe(home: &Home) -> anyhow::Result<()> {
    let locked = if home.locked { " (allowExec: false)" } else { "" };
    for (label, value) in [
        ("Name", home.name.to_string()),
        ("Id", home.id.to_string()),
        ("User", home.user.to_string()),
        ("Template", format!("{}{locked}", home.template)),
        ("Agent", or_dash(home.agent_id.as_ref())),
        ("Storage", or_dash(home.storage.as_ref())),
        ("Session", or_dash(home.session.as_ref())),
        (
            "Size",
            home.bytes.map_or("-".to_owned(), |bytes| {
                format!("{} at the end of its last session", Memory::rounded(bytes))
            }),
        ),
        ("Created", home.created_at.to_string()),
        ("Kept", kept(home)),
    ] {
        output::line(format!("{label:<14}{value}"))?;
    }
    Ok(())
}

fn kept(home: &Home) -> String {
    match (home.kept_until, home.state) {
        (Some(time), _) => format!("until {time}"),
        (None, HomeState::Persistent) => "until it is deleted".to_owned(),
        (None, HomeState::Unknown) => "unknown home: assign or delete it".to_owned(),
        (None, state) => state.as_str().to_owned(),
    }
}
