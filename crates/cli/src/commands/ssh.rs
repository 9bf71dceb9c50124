//! `regent ssh`: connects the user's OpenSSH client to an `sshd` that `exec` starts in a session.
//!
//! `--proxy` is the `ProxyCommand` of ssh. It runs `ssh/session.sh` in the session, whose `sshd -i` accepts the user's key under one
//! login name, whatever the Unix user of the session is.
//!
//! The API authenticates both sides. The keys only satisfy the SSH protocol, so each connection has a new, unchecked host key.

pub(crate) mod config;
mod folder;
mod forwardings;

use std::ffi::OsStr;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use regent_types::SessionName;

use self::folder::Folder;
use super::exec::{self, ExecArgs};
use crate::contexts::Contexts;
use crate::global_options::GlobalOptions;
use crate::{cluster_client, os, output};

const HELP: &str = "\
Examples:
  regent ssh lab            Open a shell
  regent ssh lab -- ls -l   Run a command

Exit codes: the code of the command; 255 if the connection failed.";

/// Exit code of ssh for a failed connection.
const FAILED: u8 = 255;
/// Variable by which `regent ssh` tells its proxy that it has dealt with the forwardings for all hosts.
const CHECKED: &str = "REGENT_SSH_CHECKED";

/// Flags of `regent ssh`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct SshArgs {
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
        // `Host * !*.regent` compares the case, and so does not exclude another spelling.
        ensure!(args.host.ends_with(".regent"), "write `.regent` in lower case");
        if std::env::var_os(CHECKED).is_none() {
            let inherited = forwardings::inherited_by(&session)?;
            ensure!(inherited.is_empty(), forwardings::explain(&inherited));
        }
        let command = [script(), vec![key]].concat();
        return Ok(exec::run(ExecArgs::interactive(session, command), &global));
    }

    let mut ssh = Command::new("ssh");
    ssh.env(CHECKED, "1");
    let inherited = forwardings::inherited_by(&session)?;
    if !inherited.is_empty() {
        let why = forwardings::explain(&inherited);
        output::note(&format!("connecting without your settings, because {why}"));
        ssh.args(["-F", "/dev/null"]);
    }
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
    let is_special = |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c);
    context.to_ascii_lowercase().replace(is_special, "-")
}

/// Returns the command that runs `session.sh`. Omits the comments, because the command is part of a URL.
fn script() -> Vec<String> {
    let lines = include_str!("ssh/session.sh").lines().map(str::trim);
    let lines: Vec<_> = lines.filter(|line| !line.starts_with('#')).collect();
    vec!["/bin/sh".into(), "-c".into(), lines.join("\n"), "ssh".into()]
}
