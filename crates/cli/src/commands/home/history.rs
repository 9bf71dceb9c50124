//! `regent home history`, `ls` and `cp`: find an earlier version of a file, and get it back.

use std::io;

use futures::TryStreamExt as _;
use regent_client::{Client, Export, SavePart};
use regent_types::home::{SavedFile, Snapshot};
use regent_types::{HomeName, IdError, Memory, SnapshotName, UserName};

use super::{HomeArgs, parse_save, require_complete};
use crate::commands::copy::{Location, STDIO};
use crate::files::unpack::{Destination, refuse_received_links};
use crate::output::{self, Format};
use crate::usage_error::UsageError;
use crate::{files, os};

#[derive(Debug, clap::Args)]
pub(crate) struct PathArgs {
    /// Home, a save in `home history` [default: the last one], and a path in the home.
    #[arg(value_name = "NAME[@SAVE][:PATH]", value_parser = parse_source)]
    source: Source,
    /// Owner of the home [default: you].
    #[arg(long, value_name = "NAME")]
    user: Option<UserName>,
}

#[derive(Debug, Clone)]
struct Source {
    home: HomeName,
    save: Option<SnapshotName>,
    /// Without empty names and `.`, so that its last name is the first one in the archive.
    path: String,
}

fn parse_source(text: &str) -> Result<Source, IdError> {
    let (save, path) = text.split_once(':').unwrap_or((text, ""));
    let (home, save) = parse_save(save)?;
    let mut names = path.split('/').peekable();
    names.next_if_eq(&"~");
    let names: Vec<_> = names.filter(|name| !matches!(*name, "" | ".")).collect();
    Ok(Source {
        home,
        save,
        path: names.join("/"),
    })
}

impl PathArgs {
    fn part(&self) -> SavePart<'_> {
        SavePart {
            home: &self.source.home,
            user: self.user.as_ref(),
            save: self.source.save.as_ref(),
            path: &self.source.path,
            skip_damaged: false,
        }
    }
}

pub(super) async fn list_saves(client: &Client, home: &HomeArgs, format: Format) -> anyhow::Result<()> {
    let saves = client.home_history(&home.name, home.user.as_ref()).await?;
    output::records(
        format,
        &saves,
        &["NAME", "CREATED", "AGE", "SIZE", "NOTE"],
        |save: &Snapshot| {
            vec![
                save.name.to_string(),
                save.created_at.to_string(),
                output::age(save.created_at),
                Memory::rounded(save.bytes).to_string(),
                warning(save).unwrap_or("-").to_owned(),
            ]
        },
    )
}

/// Returns the worst flaw of a save.
pub(super) fn warning(save: &Snapshot) -> Option<&'static str> {
    if save.at_risk {
        return Some("possibly damaged, or in stores that are offline");
    }
    if save.partial {
        return Some("lacks files");
    }
    (!save.exact).then_some("not exact")
}

pub(super) async fn list_files(client: &Client, source: &PathArgs, format: Format) -> anyhow::Result<()> {
    let folder = client.saved_files(source.part()).await?;
    if folder.total > folder.entries.len() {
        output::note(&format!(
            "showing {} of {} entries; `home cp` gets all",
            folder.entries.len(),
            folder.total
        ));
    }
    output::records(
        format,
        &folder.entries,
        &["NAME", "KIND", "BYTES", "MODIFIED"],
        |file: &SavedFile| {
            // A program in the session has chosen the name.
            let [name, kind] = [&file.name, &file.kind].map(|text| text.replace(char::is_control, "?"));
            vec![name, kind, file.bytes.to_string(), file.modified_at.to_string()]
        },
    )
}

pub(super) async fn copy(client: &Client, source: &PathArgs, to: &Location) -> anyhow::Result<()> {
    let part = source.part();
    match to {
        Location::Local(path) if path == STDIO => {
            let message = "`regent home export` writes a tar archive; write ./- for a file of this name";
            Err(UsageError(message.to_owned()).into())
        }
        Location::Local(path) => {
            refuse_received_links(path)?;
            let destination = Destination::new(path, part.path, false)?.with_umask();
            let Export { archive, skipped } = client.export_home(part).await?;
            files::receive(archive.map_err(|_| broken()), destination, os::ending_signals()).await?;
            require_complete(skipped.as_deref())
        }
        Location::Session(session, path) => {
            let name = files::split(part.path).1.unwrap_or(".");
            let Export { archive, skipped } = client.export_home(part).await?;
            let archive = archive.map_err(|_| broken());
            client.upload_files(session, path, Some(name), archive).await?;
            require_complete(skipped.as_deref())
        }
    }
}

/// Returns the error for an archive that ends early. A node can report a failure only by breaking the connection, so the error of
/// the client would blame the network.
fn broken() -> io::Error {
    io::Error::other("the connection broke, or the save is damaged; see `regent home export --skip-damaged`")
}
