//! The files that Regent keeps for ssh, next to the stored logins: a key, and the login names of recent hosts.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::{contexts, secrets};

/// Number of stored login names. Each is needed only until the ssh that asked for it has read its settings.
const MAX_HOSTS: usize = 1_000;

pub(super) struct Folder(PathBuf);

impl Folder {
    pub(super) fn find() -> anyhow::Result<Self> {
        let logins = contexts::file().context("there is no home directory: set XDG_CONFIG_HOME")?;
        Ok(Self(logins.with_file_name("ssh")))
    }

    pub(super) fn key(&self) -> PathBuf {
        self.0.join("key")
    }

    pub(super) fn users(&self) -> PathBuf {
        self.0.join("users")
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

    /// Stores the login name of a host as settings of ssh. The caller has validated both names.
    pub(super) fn store_user(&self, host: &str, user: &str) -> anyhow::Result<()> {
        let _lock = self.lock()?;
        let stored = fs::read_to_string(self.users()).unwrap_or_default();
        let heading = format!("Match host {host}\n");
        let entry = format!("{heading}  User {user}\n\n");
        if stored.contains(&entry) {
            return Ok(());
        }
        let entries = stored.split_inclusive("\n\n").take(MAX_HOSTS - 1);
        let others: String = entries.filter(|other| !other.starts_with(&heading)).collect();
        secrets::write(&self.users(), &(entry + &others))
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
