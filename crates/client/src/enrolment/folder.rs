//! The files of an enrolment. Each is replaced atomically and durably, and only its owner can read it.
//!
//! Invariant: the token is written last, so a folder with a token is complete.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::NamedTempFile;

use super::{EnrolmentError, invalid};

/// API token of the agent.
pub(super) const TOKEN: &str = "token";
/// Secret that becomes the token if the cluster accepts the exchange.
pub(super) const PENDING_TOKEN: &str = "token.pending";
/// CA that a long join token has named.
pub(super) const CA: &str = "cluster-ca.pem";
/// URLs of the members, one on each line. Only a long join token creates it.
pub(super) const URLS: &str = "cluster-urls";
/// Locked during an exchange.
const LOCK: &str = "token.lock";
/// Interval at which a replica checks whether another one has ended its exchange.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Folder(PathBuf);

impl Folder {
    pub(super) fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Rejects a token that another user can read or replace.
    pub(super) fn read_token(&self) -> Result<Option<String>, EnrolmentError> {
        let Some(text) = self.read(TOKEN)? else {
            return Ok(None);
        };
        let path = self.file(TOKEN);
        let metadata = fs::metadata(&path).map_err(failure_of(&path))?;
        let problem = if !regent_tls::is_secret(&metadata) {
            "can be read by other users: run chmod 600 on it".to_owned()
        } else if let Some(owner) = regent_tls::foreign_owner(&metadata) {
            format!("belongs to user {owner}, who can read and replace it: run chown on it")
        } else if text.is_empty() {
            "is empty: delete it".to_owned()
        } else {
            return Ok(Some(text));
        };
        Err(invalid(format!("secret file {} {problem}", path.display())))
    }

    pub(super) fn read_urls(&self) -> Result<Option<Vec<String>>, EnrolmentError> {
        let text = self.read(URLS)?;
        Ok(text.map(|text| text.split_whitespace().map(str::to_owned).collect()))
    }

    /// Returns a text without the white space around it, or `None` if the file does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<String>, EnrolmentError> {
        let path = self.file(name);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text.trim_start_matches('\u{feff}').trim().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failure_of(&path)(error)),
        }
    }

    /// Creates the folder, and waits until no other process makes an exchange for it. The lock ends with the returned file.
    pub(super) async fn lock(&self) -> Result<File, EnrolmentError> {
        let mut folder = fs::DirBuilder::new();
        let mut options = File::options();
        #[cfg(unix)]
        {
            std::os::unix::fs::DirBuilderExt::mode(&mut folder, 0o700);
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        }
        folder
            .recursive(true)
            .create(&self.0)
            .map_err(failure_of(&self.0))?;
        let path = self.file(LOCK);
        let file = options
            .create(true)
            .append(true)
            .read(true)
            .open(&path)
            .map_err(failure_of(&path))?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
                Err(TryLockError::Error(error)) => return Err(failure_of(&path)(error)),
            }
        }
    }

    /// Returns the secret of an unfinished exchange, or stores a new one.
    pub(super) fn pending_token(&self) -> Result<String, EnrolmentError> {
        if let Some(secret) = self.read(PENDING_TOKEN)?.filter(|secret| !secret.is_empty()) {
            return Ok(secret);
        }
        let secret = format!("regent_{}", hex::encode(rand::random::<[u8; 32]>()));
        self.write(PENDING_TOKEN, &secret)?;
        Ok(secret)
    }

    pub(super) fn write_urls(&self, urls: &[String]) -> Result<(), EnrolmentError> {
        self.write(URLS, &(urls.join("\n") + "\n"))
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), EnrolmentError> {
        let path = self.file(name);
        let write = || {
            self.stage(text)?.persist(&path)?;
            // Windows cannot open a folder as a file.
            #[cfg(unix)]
            File::open(&self.0)?.sync_all()?;
            io::Result::Ok(())
        };
        write().map_err(failure_of(&path))
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), EnrolmentError> {
        let path = self.file(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failure_of(&path)(error)),
            _ => Ok(()),
        }
    }

    /// Writes a temporary file, which has mode 600.
    fn stage(&self, text: &str) -> io::Result<NamedTempFile> {
        let mut file = NamedTempFile::new_in(&self.0)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file)
    }
}

fn failure_of(path: &Path) -> impl FnOnce(io::Error) -> EnrolmentError {
    let path = path.to_owned();
    |source| EnrolmentError::File { path, source }
}
