//! `regent ssh-config`: one block of settings for all hosts named `SESSION.regent` or `SESSION.CONTEXT.regent`.
//!
//! ssh runs `Match exec` while it reads the block, so the following `Include` already finds the login name. If that step fails,
//! `ProxyCommand false` keeps ssh from looking the host up in DNS.
//!
//! Invariant: no host name can add a shell command. Host names are untrusted: a git submodule can contain any.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, ensure};

use super::folder::Folder;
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
    let program = std::env::current_exe()?;
    let condition = if cfg!(windows) {
        // The command for cmd.exe cannot contain quotes. `cd` needs none for a path with spaces.
        let program = escape(&program)?.replace('^', "^^").replace('&', "^&");
        let (parent, file) = program.rsplit_once('\\').context("the program has no folder")?;
        let hosts = "*.regent,!*&*,!*|*,!*<*,!*>*,!*^*,!*%*";
        format!(r#"host "{hosts}" exec "cd /d {parent}&& .\{file} ssh --prepare -- %h""#)
    } else {
        let program = escape(&program)?;
        format!(r#"host "*.regent,!*'*" exec "'{program}' ssh --prepare -- '%h'""#)
    };
    // `Include` takes a pattern, and only newer versions expand `%` in it. The wildcard works in all.
    let users = escape(&folder.users())?.replace("%%", "?").replace('[', "?");
    let users = users.replace('\\', "/");
    let options = options(folder)?.join("\n  ");
    // `Host *` lets the user's following lines apply to all hosts, as they did at the top of the file.
    Ok(format!(
        "{BEGIN}
Match {condition}
  Include \"{users}\"
  {options}
Host *.regent
  ProxyCommand false
Host *
{END}"
    ))
}

/// Returns the settings of a connection, except for the login name.
pub(super) fn options(folder: &Folder) -> anyhow::Result<Vec<String>> {
    let program = escape(&std::env::current_exe()?)?;
    let quote = if cfg!(windows) { '"' } else { '\'' };
    let options: [&str; _] = [
        &format!("ProxyCommand {quote}{program}{quote} ssh --proxy -- {quote}%h{quote}"),
        &format!("IdentityFile \"{}\"", escape(&folder.key())?),
        "IdentitiesOnly yes",
        // A session must not be able to ask for a password.
        "PreferredAuthentications publickey",
        "ForwardAgent no",
        "ForwardX11 no",
        // A shared connection would lead to the old cluster after `regent context use`.
        "ControlPath none",
        "StrictHostKeyChecking no",
        "UserKnownHostsFile /dev/null",
        "LogLevel ERROR",
    ];
    Ok(options.map(str::to_owned).into())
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
        // ssh takes the first value of each setting.
        format!("{block}\n\n{old}")
    };
    secrets::write(&file, &new)?;
    output::note(&format!("wrote {}; try `ssh SESSION.regent`", file.display()));
    Ok(())
}
