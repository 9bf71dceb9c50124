//! The key that Regent keeps for ssh, next to the stored logins.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::{contexts, secrets};

pub(super) struct Folder(PathBuf);

impl Folder {
    pub(super) fn find() -> anyhow::Result<Self> {
        let logins = contexts::file().context("there is no home directory: set XDG_CONFIG_HOME")?;
        Ok(Self(logins.with_file_name("ssh")))
    }

    pub(super) fn key(&self) -> PathBuf {
        self.0.join("key")
    }

    /// Returns the public key. Generates the pair if a part is missing.
    pub(super) fn public_key(&self) -> anyhow::Result<String> {
        let _lock = self.lock()?;
        let public = self.key().with_extension("pub");
        if !public.exists() || !self.key().exists() {
            // ssh-keygen would ask before it overwrites the file.
            let _ = fs::remove_file(self.key());
            let generated = Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-C", "regent", "-f"])
                .arg(self.key())
                .output()
                .context("cannot run ssh-keygen; install the OpenSSH client")?;
            let errors = String::from_utf8_lossy(&generated.stderr);
            ensure!(generated.status.success(), "ssh-keygen failed: {errors}");
        }
        let key = fs::read_to_string(&public).with_context(|| format!("cannot read {}", public.display()))?;
        Ok(key.trim().to_owned())
    }

    /// Creates the folder, and locks it against concurrent connections.
    fn lock(&self) -> anyhow::Result<File> {
        secrets::create_folder(&self.0)?;
        secrets::check_folder(&self.0)?;
        File::create(self.0.join("lock"))
            .and_then(|lock| lock.lock().map(|()| lock))
            .with_context(|| format!("cannot lock {}", self.0.display()))
    }
}
