//! `regent ssh-config`: one block of settings for all hosts named `SESSION.regent` or `SESSION.CONTEXT.regent`.
//!
//! ssh takes the first value of each setting, so the block is at the top of the file, and has only what a connection needs. For a
//! name that the block does not accept, `ProxyCommand false` keeps ssh from looking the host up in DNS.
//!
//! Invariant: no host name can add a shell command. Host names are untrusted: a git submodule can contain any.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::folder::Folder;
use super::forwardings;
use crate::{output, secrets};

const HELP: &str = "\
Examples:
  regent ssh-config --install   Set up ssh, once for all sessions
  ssh lab.regent                Reach the session `lab` in the current context
  ssh lab.work.regent           Reach it in the context `work`";

const BEGIN: &str = "# Begin of regent ssh-config";
const END: &str = "# End of regent ssh-config";

/// Flags of `regent ssh-config`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ConfigArgs {
    /// Add the settings to the top of ~/.ssh/config, or update them there.
    #[arg(long)]
    install: bool,
}

pub(crate) fn run(args: &ConfigArgs) -> anyhow::Result<()> {
    let block = block(&Folder::find()?)?;
    if args.install {
        install(&block)
    } else {
        Ok(output::text(&format!("{block}\n"))?)
    }
}

fn block(folder: &Folder) -> anyhow::Result<String> {
    // Without the characters that would end the quotes around the name in `ProxyCommand`.
    let hosts = if cfg!(windows) {
        "*.regent,!*&*,!*|*,!*<*,!*>*,!*^*,!*%*"
    } else {
        "*.regent,!*'*"
    };
    let options = options(folder)?.join("\n  ");
    // `Host *` lets the user's following lines apply to all hosts, as they did at the top of the file.
    Ok(format!(
        "{BEGIN}
Match originalhost \"{hosts}\"
  {options}
Host *.regent
  ProxyCommand false
Host *
{END}"
    ))
}

/// Returns the settings of a connection.
pub(super) fn options(folder: &Folder) -> anyhow::Result<Vec<String>> {
    let program = escape(&program()?)?;
    let quote = if cfg!(windows) { '"' } else { '\'' };
    let options: [&str; _] = [
        &format!("ProxyCommand {quote}{program}{quote} ssh --proxy -- {quote}%n{quote}"),
        "HostName %h",
        "User regent",
        &format!("IdentityFile \"{}\"", escape(&folder.key())?),
        "IdentitiesOnly yes",
        // A session must not be able to ask for a password.
        "PreferredAuthentications publickey",
        // A shared connection would lead to the old cluster after `regent context use`.
        "ControlPath none",
        "StrictHostKeyChecking no",
        "UserKnownHostsFile /dev/null",
        "LogLevel ERROR",
    ];
    Ok(options.map(str::to_owned).into())
}

/// Returns the path of this program. Prefers one in `PATH`: package managers keep such a link, and change its target at an upgrade.
fn program() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let resolved = own.canonicalize()?;
    let called = std::env::args_os().next().map_or_default(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path)
        .filter(|folder| folder.is_absolute())
        .map(|folder| folder.join(format!("regent{}", std::env::consts::EXE_SUFFIX)));
    let mut candidates = in_path.chain(std::path::absolute(called));
    let link = candidates.find(|candidate| candidate.canonicalize().is_ok_and(|target| target == resolved));
    Ok(link.unwrap_or(own))
}

/// Returns a path for use between quotes. Rejects characters that the versions of OpenSSH do not escape alike.
fn escape(path: &Path) -> anyhow::Result<String> {
    let special = if cfg!(windows) { "\"" } else { "\"'\\" };
    let text = path.to_string_lossy();
    ensure!(
        !text.contains(|c: char| c.is_control() || special.contains(c)),
        "ssh cannot use the path {text}: choose a folder without any of {special}"
    );
    Ok(text.replace('%', "%%"))
}

fn install(block: &str) -> anyhow::Result<()> {
    let home = std::env::home_dir().context("there is no home directory")?;
    secrets::create_folder(&home.join(".ssh"))?;
    let file = home.join(".ssh").join("config");
    // Keeps a link, for example into a repository of dotfiles.
    let file = file.canonicalize().unwrap_or(file);
    let old = match fs::read_to_string(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };
    let new = if let Some((before, rest)) = old.split_once(BEGIN) {
        let (_, after) = rest
            .split_once(END)
            .with_context(|| format!("{} lacks the line `{END}`: remove the block", file.display()))?;
        format!("{before}{block}{after}")
    } else {
        format!("{block}\n\n{old}")
    };
    let (new, excluded) = forwardings::exclude_sessions(&new);
    secrets::write(&file, &new)?;
    for setting in excluded {
        output::note(&format!("`{setting}` now applies to all hosts except sessions"));
    }
    output::note(&format!("wrote {}; try `ssh SESSION.regent`", file.display()));
    Ok(())
}
