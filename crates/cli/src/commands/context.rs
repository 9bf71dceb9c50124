//! `regent context`: the clusters that `regent login` has stored.

use clap::Subcommand;
use serde_json::json;

use crate::cluster_client::{note_overrides, unknown_context};
use crate::contexts::Contexts;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List stored clusters and their logins.
    List,
    /// Select the cluster for later commands.
    Use {
        /// Name of the context.
        name: String,
    },
}

/// Runs the command, without a request to any cluster.
pub(crate) fn run(command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::List => list(&Contexts::load()?, format),
        Command::Use { name } => Contexts::update(|stored| {
            anyhow::ensure!(stored.contexts.contains_key(&name), unknown_context(&name));
            note_overrides(&stored.contexts[&name]);
            stored.current = Some(name);
            Ok(())
        }),
    }
}

/// Prints the contexts without their tokens.
fn list(stored: &Contexts, format: Format) -> anyhow::Result<()> {
    let records = stored.contexts.iter().map(|(name, context)| {
        let login = context.login.as_ref();
        json!({
            "name": name,
            "current": stored.current.as_ref() == Some(name),
            "user": login.map(|login| &login.user),
            "expiresAt": login.map(|login| login.expires_at),
            "url": context.urls.join(","),
        })
    });
    let columns = ["NAME", "CURRENT", "USER", "EXPIRES", "URL"];
    output::records(format, &records.collect::<Vec<_>>(), &columns, |record| {
        let text = |key: &str| record[key].as_str().unwrap_or("-").to_owned();
        let current = record["current"].to_string();
        vec![
            text("name"),
            current,
            text("user"),
            text("expiresAt"),
            text("url"),
        ]
    })
}
