//! `regent cluster read-store`: shows how to get files back when only a store and the recovery key are left.

use std::path::PathBuf;

use regent_server::recovery::store;

use super::read_key;
use crate::output::{self, Format, or_dash};

const HELP: &str = "\
This command needs no cluster and no backup, and changes nothing. Its output contains passwords.

Example:
  regent cluster read-store /var/lib/regent-homes --recovery-key-file recovery.key
  restic --no-lock --repo REPOSITORY restore SAVE --target files";

const COLUMNS: [&str; 7] = [
    "HOME",
    "USER",
    "SNAPSHOT",
    "SAVED",
    "REPOSITORY",
    "SAVE",
    "PASSWORD",
];

/// Flags of `regent cluster read-store`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ReadStoreArgs {
    /// Directory or bucket, as in --home-store.
    store: String,
    /// File with the output of `regent cluster recovery-key`.
    #[arg(long, value_name = "FILE")]
    recovery_key_file: PathBuf,
}

pub(crate) async fn read(args: ReadStoreArgs, format: Format) -> anyhow::Result<()> {
    let content = store::read(&args.store, &read_key(&args.recovery_key_file)?).await;
    let content =
        content.map_err(|error| anyhow::anyhow!("cannot read the store {}: {error}", args.store))?;
    for warning in &content.warnings {
        output::note(&format!("warning: {warning}"));
    }
    output::records(format, &content.saves, &COLUMNS, |one| {
        vec![
            or_dash(one.home.as_ref()),
            or_dash(one.user.as_ref()),
            or_dash(one.snapshot.as_ref()),
            or_dash(one.saved_at.as_ref()),
            one.repository.clone(),
            // As restic shortens it.
            format!("{:.8}", one.save),
            one.password.clone(),
        ]
    })
}
