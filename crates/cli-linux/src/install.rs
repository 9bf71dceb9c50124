//! `regent template install`: runs the script that installs the programs of shipped templates.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::Context as _;

macro_rules! embed {
    ($($path:literal),*) => {
        &[$(($path, include_str!(concat!("../../../deploy/templates/", $path)))),*]
    };
}

/// Paths and contents of the script and the files that it needs.
const FILES: &[(&str, &str)] = embed!(
    "editor-recovery.js",
    "guard-port.sh",
    "install.sh",
    "locks/code-server.txt",
    "locks/jupyterlab.txt",
    "locks/micromamba.txt",
    "locks/py-rattler.txt",
    "locks/selkies.txt"
);

/// Flags of `regent template install`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  sudo regent template install workspace browser")]
pub(crate) struct InstallArgs {
    /// Name of a shipped template. code-server, desktop and jupyterlab install `workspace` with only those tools.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Runs the script in a private temporary folder.
pub(crate) fn run(args: &InstallArgs) -> anyhow::Result<()> {
    let folder = unpack().context("cannot write the script to a temporary folder")?;
    let mut shell = Command::new("sh");
    shell.arg(folder.path().join("install.sh")).args(&args.names);
    let status = shell.status().context("cannot start sh")?;
    anyhow::ensure!(
        status.success(),
        "the installation failed; fix the error above, and repeat this command"
    );
    Ok(())
}

fn unpack() -> std::io::Result<tempfile::TempDir> {
    let folder = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir()?;
    fs::create_dir(folder.path().join("locks"))?;
    for (path, content) in FILES {
        fs::write(folder.path().join(path), content)?;
    }
    Ok(folder)
}
