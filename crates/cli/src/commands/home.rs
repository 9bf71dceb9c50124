//! `regent home`: the home directories that do not end with a session.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Subcommand;
use futures::TryStreamExt as _;
use regent_client::{Client, Export, SavePart};
use regent_types::home::{AssignHome, CloneHome, Home, HomeState};
use regent_types::{AgentId, Code, HomeName, IdError, Memory, SnapshotName, UserName};

use super::copy::Location;
use crate::output::{self, Format, or_dash};
use crate::usage_error::UsageError;

mod history;

/// Interval between two notes about progress.
const NOTE_INTERVAL: Duration = Duration::from_secs(2);
/// Time without progress after which a command stops waiting.
const PROGRESS_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List persistent homes, and those that sessions have left behind.
    List {
        /// Show only homes of this user.
        #[arg(long, value_name = "NAME")]
        user: Option<UserName>,
        /// Show only homes on this agent.
        #[arg(long, value_name = "ID")]
        agent: Option<AgentId>,
    },
    /// Show where a home is, which session uses it, how long it is kept, and its snapshots.
    #[command(alias = "get")]
    Describe(HomeArgs),
    /// Remove the notices about lost and rescued work, which `home describe` shows.
    Dismiss(HomeArgs),
    /// Move a persistent or saved home to the trash for 7 days. Other homes and single saves are deleted for good.
    Delete {
        #[command(flatten)]
        target: SaveArgs,
        /// Delete the home with all its saves for good, also from the trash. A saved home needs an admin.
        #[arg(long)]
        now: bool,
    },
    /// Take a home out of the trash.
    Undelete {
        #[command(flatten)]
        home: HomeArgs,
        /// New name, if another home has its name by now.
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<HomeName>,
    },
    /// List the automatic saves and the snapshots of a home, newest first.
    History(HomeArgs),
    /// List a folder in a save. Needs no session.
    Ls(history::PathArgs),
    /// Copy a file or folder from a save to this machine, or into a session.
    Cp {
        #[command(flatten)]
        source: history::PathArgs,
        /// A local path, or NAME:PATH in a session; as for `cp -a`.
        destination: Location,
    },
    /// Save a home now, and keep that state under a name.
    Snapshot {
        #[command(flatten)]
        home: HomeArgs,
        /// Name of the new snapshot.
        snapshot: SnapshotName,
    },
    /// Replace the files of a home by those of a snapshot, and restart its session.
    ///
    /// The current files become the snapshot `before-revert-TIME`. A hibernated session is stopped, and stays asleep.
    Revert {
        #[command(flatten)]
        home: HomeArgs,
        /// Name of a snapshot, or of a save in `home history`.
        snapshot: SnapshotName,
    },
    /// Create a home from the files of another one, or from its snapshot.
    Clone {
        #[command(flatten)]
        source: SaveArgs,
        /// Name of the new home.
        new: HomeName,
    },
    /// Write a home or its snapshot to standard output, as a tar archive. Exits with 1 if the save lacks files.
    Export {
        #[command(flatten)]
        source: SaveArgs,
        /// Leave out the files that are damaged in all stores. The archive names them in DAMAGED-FILES.txt.
        #[arg(long)]
        skip_damaged: bool,
    },
    /// Print the variables with which `restic` opens the saves of a home, also without a cluster.
    Key(SaveArgs),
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

#[derive(Debug, clap::Args)]
pub(crate) struct SaveArgs {
    /// Name of the home, and of a snapshot or a save in `home history`.
    #[arg(value_name = "NAME[@SAVE]", value_parser = parse_save)]
    save: (HomeName, Option<SnapshotName>),
    /// Owner of the home [default: you].
    #[arg(long, value_name = "NAME")]
    user: Option<UserName>,
}

fn parse_save(text: &str) -> Result<(HomeName, Option<SnapshotName>), IdError> {
    let (name, snapshot) = text.split_once('@').unzip();
    Ok((
        name.unwrap_or(text).parse()?,
        snapshot.map(str::parse).transpose()?,
    ))
}

const COLUMNS: [&str; 9] = [
    "NAME", "USER", "TEMPLATE", "AGENT", "SESSION", "SIZE", "SAVED", "AGE", "KEPT",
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
        Command::Dismiss(HomeArgs { name, user }) => {
            return Ok(client.dismiss_notices(&name, user.as_ref()).await?);
        }
        Command::Delete {
            target: SaveArgs { save, user },
            now,
        } => match save {
            (name, Some(snapshot)) => {
                return Ok(client.delete_snapshot(&name, user.as_ref(), &snapshot).await?);
            }
            (name, None) if now => client.delete_home_now(&name, user.as_ref()).await?,
            (name, None) => client.delete_home(&name, user.as_ref()).await?,
        },
        Command::Undelete { home, new_name } => {
            let undeleted = client.undelete_home(&home.name, home.user.as_ref(), new_name);
            match undeleted.await {
                Err(error) if error.code() == Some(Code::AlreadyExists) => {
                    return Err(error).context("choose another name with `--as NAME`");
                }
                result => result?,
            }
        }
        Command::Snapshot { home, snapshot } => {
            let exists = |home: &Home| {
                home.saves
                    .snapshots
                    .iter()
                    .find(|one| one.name == snapshot)
                    .cloned()
            };
            let asked = client
                .save_home(&home.name, home.user.as_ref(), Some(snapshot.clone()))
                .await?;
            let home = finish(client, asked, |home| exists(home).is_some() || !home.saves.saving).await?;
            let made = exists(&home).context("the save has failed, so there is no snapshot; try again")?;
            anyhow::ensure!(
                !made.partial,
                "the snapshot was made, but it lacks files: {}",
                or_dash(home.saves.skipped.as_ref())
            );
            if !made.exact {
                output::note("files changed during the save, so a database in this snapshot may be broken");
            }
            home
        }
        Command::Revert { home, snapshot } => {
            let asked = client
                .revert_home(&home.name, home.user.as_ref(), snapshot)
                .await?;
            let home = finish(client, asked, |_| false).await?;
            let mut names = home.saves.snapshots.iter().map(|one| one.name.as_str());
            if let Some(undo) = names.rfind(|name| name.starts_with("before-revert-")) {
                output::note(&format!("the previous files are in snapshot {undo}"));
            }
            home
        }
        Command::Clone { source, new } => {
            save_first(client, &source).await?;
            let (name, snapshot) = source.save;
            client
                .clone_home(&name, source.user.as_ref(), &CloneHome { name: new, snapshot })
                .await?
        }
        Command::History(home) => return history::list_saves(client, &home, format).await,
        Command::Ls(source) => return history::list_files(client, &source, format).await,
        Command::Cp { source, destination } => return history::copy(client, &source, &destination).await,
        Command::Export { source, skip_damaged } => {
            let part = SavePart {
                home: &source.save.0,
                user: source.user.as_ref(),
                save: source.save.1.as_ref(),
                path: "",
                skip_damaged,
            };
            return export(client, &source, part).await;
        }
        Command::Key(source) => return print_key(client, &source, format).await,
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

/// Waits until a home has no transfer or `is_done`, and shows the progress of a long one.
async fn finish(client: &Client, asked: Home, is_done: impl Fn(&Home) -> bool) -> anyhow::Result<Home> {
    let mut shown = String::new();
    let mut shown_at = Instant::now();
    let mut has_ended = |home: &Home| {
        let Some(step) = &home.saves.transfer else {
            return true;
        };
        if is_done(home) || home.saves.save_error.is_some() {
            return true;
        }
        if *step != shown && shown_at.elapsed() >= NOTE_INTERVAL {
            output::note(step);
            shown.clone_from(step);
            shown_at = Instant::now();
        }
        shown_at.elapsed() >= PROGRESS_TIMEOUT
    };
    let home = if has_ended(&asked) {
        asked
    } else {
        client
            .wait_for_home(&asked.name, Some(&asked.user), has_ended)
            .await?
    };
    if !is_done(&home) {
        if let Some(error) = &home.saves.save_error {
            anyhow::bail!("{}", output::printable(error));
        }
        if let Some(step) = &home.saves.transfer {
            anyhow::bail!("no progress while {step}; the request stays open");
        }
    }
    Ok(home)
}

/// Saves the current files, unless a snapshot is named. Says so if an older save has to do.
async fn save_first(client: &Client, source: &SaveArgs) -> anyhow::Result<()> {
    let ((name, None), user) = (&source.save, source.user.as_ref()) else {
        return Ok(());
    };
    let (home, why) = match client.save_home(name, user, None).await {
        Err(regent_client::Error::Problem(problem)) if problem.code == Code::WrongState => {
            (client.home(name, user).await?, Some(problem.detail))
        }
        asked => {
            let asked = asked?;
            let was_behind = asked.saves.saving && asked.session.is_some();
            let before = asked.saves.saved_at;
            let home = finish(client, asked, |home| !home.saves.saving).await?;
            anyhow::ensure!(
                !home.saves.save_lost,
                "the current files or their machine were lost before the save; run this again to use the previous save"
            );
            if let Some(error) = &home.saves.save_error {
                output::note(error);
            }
            if let Some(skipped) = &home.saves.skipped {
                output::note(&format!(
                    "the save lacks the current versions of some files: {skipped}"
                ));
            }
            let is_behind = was_behind && home.saves.saved_at == before;
            (
                home,
                is_behind.then(|| "no later one has files of one moment".to_owned()),
            )
        }
    };
    if let Some((at, why)) = home.saves.saved_at.zip(why) {
        output::note(&format!("using the save of {at}: {why}"));
    }
    Ok(())
}

async fn export(client: &Client, source: &SaveArgs, part: SavePart<'_>) -> anyhow::Result<()> {
    let name = part.home;
    if output::stdout().is_terminal() {
        return Err(UsageError(format!("the output is a tar archive: add `> {name}.tar`")).into());
    }
    save_first(client, source).await?;
    let Export { mut archive, skipped } = client.export_home(part).await?;
    let mut bytes = 0;
    let mut shown_at = Instant::now();
    // A node can report a failure only by breaking the connection, so the error would blame the network.
    let broken = format!(
        "the archive is incomplete: the connection broke, or the save is damaged; see `regent home describe {name}`, and --skip-damaged"
    );
    while let Some(piece) = archive.try_next().await.ok().with_context(|| broken.clone())? {
        output::bytes(&piece)?;
        bytes += piece.len() as u64;
        if shown_at.elapsed() >= NOTE_INTERVAL {
            output::note(&format!("exported {}", Memory::rounded(bytes)));
            shown_at = Instant::now();
        }
    }
    require_complete(skipped.as_deref())
}

/// Fails after an export or copy from a save that lacks files, so that no script takes the result for complete.
fn require_complete(skipped: Option<&str>) -> anyhow::Result<()> {
    match skipped {
        Some(skipped) => anyhow::bail!(
            "the result may be incomplete, because the save lacks files or has earlier versions of them: {skipped}"
        ),
        None => Ok(()),
    }
}

async fn print_key(client: &Client, source: &SaveArgs, format: Format) -> anyhow::Result<()> {
    let (name, snapshot) = &source.save;
    let user = source.user.as_ref();
    if client.home(name, user).await?.saves.saved_at.is_none() {
        save_first(client, source).await?;
    }
    let key = client.home_key(name, user, snapshot.as_ref()).await?;
    if format != Format::Table {
        return output::document(format, &key);
    }
    let nodes: Vec<_> = key.nodes.iter().map(ToString::to_string).collect();
    output::export("RESTIC_REPOSITORY", &key.repository)?;
    output::export("RESTIC_PASSWORD", &key.password)?;
    Ok(output::line(format!(
        "# on node {}: restic --no-lock restore {} --target FOLDER",
        nodes.join(" or "),
        key.save
    ))?)
}

fn row(home: &Home) -> Vec<String> {
    vec![
        home.name.to_string(),
        home.user.to_string(),
        home.template.to_string(),
        or_dash(home.agent_id.as_ref()),
        or_dash(home.session.as_ref()),
        or_dash(home.bytes.map(Memory::rounded).as_ref()),
        match &home.saves.save_error {
            Some(_) => "failing".to_owned(),
            None => or_dash(home.saves.saved_at.map(output::age).as_ref()),
        },
        output::age(home.created_at),
        kept(home),
    ]
}

fn describe(home: &Home) -> anyhow::Result<()> {
    let rule = if home.locked {
        " (allowExec: false)"
    } else if home.bound {
        " (no other can use this home)"
    } else {
        ""
    };
    for (label, value) in [
        ("Name", home.name.to_string()),
        ("Id", home.id.to_string()),
        ("User", home.user.to_string()),
        ("Template", format!("{}{rule}", home.template)),
        ("Agent", or_dash(home.agent_id.as_ref())),
        ("Storage", or_dash(home.storage.as_ref())),
        ("Session", or_dash(home.session.as_ref())),
        ("Size", or_dash(home.bytes.map(Memory::rounded).as_ref())),
        ("Created", home.created_at.to_string()),
        ("Kept", kept(home)),
        ("Saved", or_dash(home.saves.saved_at.as_ref())),
        (
            "Transfer",
            or_dash(home.saves.save_error.as_ref().or(home.saves.transfer.as_ref())),
        ),
    ] {
        output::line(format!("{label:<14}{value}"))?;
    }
    if let Some(skipped) = &home.saves.skipped {
        output::line(format!("{:<14}{skipped}", "Not saved"))?;
    }
    for notice in &home.saves.notices {
        output::line(format!("{:<14}{notice}", "Notice"))?;
    }
    for snapshot in &home.saves.snapshots {
        let size = Memory::rounded(snapshot.bytes);
        let note = history::warning(snapshot).map_or_default(|text| format!(", {text}"));
        output::line(format!(
            "{:<14}{} ({}, {size}{note})",
            "Snapshot", snapshot.name, snapshot.created_at
        ))?;
    }
    Ok(())
}

fn kept(home: &Home) -> String {
    match (home.kept_until, home.state) {
        (Some(time), HomeState::Trashed) => format!("in the trash until {time}"),
        (Some(time), _) => format!("until {time}"),
        (None, HomeState::Persistent) => "until it is deleted".to_owned(),
        (None, HomeState::Unknown) => "unknown home: assign or delete it".to_owned(),
        (None, state) => state.as_str().to_owned(),
    }
}
