//! `regent completion` and `regent man`: generate shell completion and man pages from the definition of the command line.

use std::path::PathBuf;

use anyhow::Context as _;
use clap_complete::Shell;

use crate::output;

const COMPLETION_HELP: &str = "\
Examples:
  source <(regent completion bash)                                           This shell only
  regent completion bash > /usr/share/bash-completion/completions/regent     All users";

/// Flags of `regent completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = COMPLETION_HELP)]
pub(crate) struct CompletionArgs {
    /// Shell that will read the script.
    shell: Shell,
}

/// Flags of `regent man`.
#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Directory for the man pages, such as /usr/local/share/man/man1. Created if it does not exist.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

/// Prints the completion script for a shell.
pub(crate) fn completion(args: &CompletionArgs, mut command: clap::Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "regent", &mut script);
    Ok(output::text(&String::from_utf8(script)?)?)
}

/// Writes a man page for each command.
pub(crate) fn pages(args: &ManArgs, command: clap::Command) -> anyhow::Result<()> {
    let write = || {
        std::fs::create_dir_all(&args.out)?;
        // A full disk must not leave pages that are cut off.
        let staged = tempfile::tempdir_in(&args.out)?;
        clap_mangen::generate_to(command, staged.path())?;
        std::fs::read_dir(staged.path())?.try_for_each(|page| {
            let page = page?;
            std::fs::rename(page.path(), args.out.join(page.file_name()))
        })
    };
    write().with_context(|| format!("cannot write man pages to {}", args.out.display()))
}
