//! `regent ssh`: connects the user's OpenSSH client to an `sshd` that `exec` starts in a session.
//!
//! A connection takes two steps, each of which runs `ssh/session.sh` in the session:
//!
//! 1. `--prepare` asks for the login name, which differs between sessions. ssh needs it before it connects.
//! 2. `--proxy` is the `ProxyCommand`. It runs `sshd -i`, which accepts the user's key.
//!
//! The API authenticates both sides. The keys only satisfy the SSH protocol, so each connection has a new, unchecked host key.

pub(crate) mod config;
mod folder;

use std::ffi::OsStr;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use regent_client::ProgramEvent;
use regent_types::SessionName;
use regent_types::stream::ExecRequest;

use self::folder::Folder;
use super::exec::{self, ExecArgs};
use crate::contexts::Contexts;
use crate::global_options::GlobalOptions;
use crate::{cluster_client, os, output, tokio_runtime};

const HELP: &str = "\
Examples:
  regent ssh lab            Open a shell
  regent ssh lab -- ls -l   Run a command

Exit codes: the code of the command; 255 if the connection failed.";

/// Exit code of ssh for a failed connection.
const FAILED: u8 = 255;
/// Maximum output of the first step, which is a name or a line of error.
const MAX_OUTPUT_BYTES: usize = 4096;

/// Flags of `regent ssh`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct SshArgs {
    /// Store the login name for ssh.
    #[arg(long, hide = true, conflicts_with_all = ["proxy", "command"])]
    prepare: bool,
    /// Serve SSH on standard input and output.
    #[arg(long, hide = true, conflicts_with = "command")]
    proxy: bool,
    /// Name of the session.
    #[arg(value_name = "SESSION")]
    host: String,
    /// Command for the session's shell; its words are joined with spaces, as by ssh.
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

pub(crate) fn run(args: &SshArgs, global: &GlobalOptions) -> ExitCode {
    connect(args, global.clone()).unwrap_or_else(|error| {
        output::error(&cluster_client::with_hint(error));
        ExitCode::from(FAILED)
    })
}

fn connect(args: &SshArgs, mut global: GlobalOptions) -> anyhow::Result<ExitCode> {
    let host = args.host.to_ascii_lowercase();
    let mut name = host.strip_suffix(".regent").unwrap_or(&host);
    if let Some((session, label)) = name.split_once('.') {
        name = session;
        global.context = Some(find_context(label)?);
    }
    let session: SessionName = name.parse()?;
    let folder = Folder::find()?;
    let key = folder.public_key()?;
    if args.proxy {
        let command = [script(), vec![key]].concat();
        return Ok(exec::run(ExecArgs::interactive(session, command), &global));
    }
    let user = tokio_runtime::single_threaded()?.block_on(login_name(&session, &global))?;
    if args.prepare {
        folder.store_user(&host, &user)?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut ssh = Command::new("ssh");
    // The user's settings might forward an agent or sockets to every host.
    ssh.args(["-F", "/dev/null", "-l", &user]);
    for option in config::options(&folder)? {
        ssh.args(["-o", &option]);
    }
    // The proxy gets the context from the host name, and the other flags from variables.
    let host = match &global.context {
        Some(context) => format!("{session}.{}.regent", label_of(context)),
        None => format!("{session}.regent"),
    };
    for (variable, value) in [
        ("REGENT_URL", global.url.as_ref().map(OsStr::new)),
        ("REGENT_CA_FILE", global.ca_file.as_ref().map(OsStr::new)),
        ("REGENT_CERT_FILE", global.cert_file.as_ref().map(OsStr::new)),
        ("REGENT_KEY_FILE", global.key_file.as_ref().map(OsStr::new)),
        ("REGENT_CONFIG", global.config.as_ref().map(OsStr::new)),
    ] {
        ssh.envs(value.map(|value| (variable, value)));
    }
    ssh.args(["--", &host]).args(&args.command);
    let status = os::hand_over(&mut ssh).context("cannot run ssh; install the OpenSSH client")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(FAILED)))
}

/// Returns the name of the context with this label.
fn find_context(label: &str) -> anyhow::Result<String> {
    let names = Contexts::load()?.contexts.into_keys();
    let names: Vec<_> = names.filter(|name| label_of(name) == label).collect();
    match names.as_slice() {
        [] => Err(cluster_client::unknown_context(label).into()),
        [name] => Ok(name.clone()),
        _ => bail!("several contexts match {label}: choose another name with `regent login --context NAME`"),
    }
}

/// Returns the name of a context as it appears in host names.
fn label_of(context: &str) -> String {
    context.to_ascii_lowercase().replace(|c| !is_plain(c), "-")
}

/// Returns whether a character has no special meaning for shells and in the settings of ssh.
fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

/// Returns the command that runs `session.sh`. Omits the comments, because the command is part of a URL.
fn script() -> Vec<String> {
    let lines = include_str!("ssh/session.sh").lines().map(str::trim);
    let lines: Vec<_> = lines.filter(|line| !line.starts_with('#')).collect();
    vec!["/bin/sh".into(), "-c".into(), lines.join("\n"), "ssh".into()]
}

/// Returns the name that the session's `sshd` accepts, or the reason why it cannot run.
async fn login_name(session: &SessionName, global: &GlobalOptions) -> anyhow::Result<String> {
    let client = crate::connect(global, cluster_client::MEMBERS_INTERVAL).await?;
    let request = ExecRequest {
        command: script(),
        ..ExecRequest::default()
    };
    let (_input, mut events) = client.exec(session, &request).await?;
    let mut name = Vec::new();
    let mut errors = Vec::new();
    while name.len() + errors.len() <= MAX_OUTPUT_BYTES {
        match events.next().await? {
            ProgramEvent::Stdout(bytes) => name.extend_from_slice(&bytes),
            ProgramEvent::Stderr(bytes) => errors.extend_from_slice(&bytes),
            ProgramEvent::Exited(0) => return parse_login_name(&String::from_utf8_lossy(&name)),
            ProgramEvent::Exited(_) => break,
        }
    }
    let reason = String::from_utf8_lossy(&errors).replace(char::is_control, " ");
    bail!("cannot start sshd in session {session}: {}", reason.trim())
}

/// Rejects a name with which the session could add settings or commands to those of ssh.
fn parse_login_name(line: &str) -> anyhow::Result<String> {
    let name = line.trim_end();
    ensure!(
        !name.is_empty() && !name.starts_with('-') && name.chars().all(|c| is_plain(c) || c == '@'),
        "the user of the session has the unsupported name {name:?}"
    );
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_name_cannot_add_settings() {
        assert_eq!(parse_login_name("anna.b@lab\n").unwrap(), "anna.b@lab");
        for name in ["", "a\nLocalCommand id", "a b", "-F", "${TOKEN}", "%d", "a\""] {
            parse_login_name(name).unwrap_err();
        }
    }
}
