//! Secrets on disk: generates them, and reads and writes files that only their owner can access.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::distr::Alphanumeric;
use regent_types::keys::CertificateWithKey;
use tempfile::NamedTempFile;

use crate::usage_error::UsageError;
use crate::{input, os};

/// Length of a generated secret: 43 alphanumeric characters have 256 bits of entropy.
const SECRET_LENGTH: usize = 43;
/// Mode of a file that only its owner can read.
pub const PRIVATE: u32 = 0o600;
/// Mode of a file that everyone can read.
pub const PUBLIC: u32 = 0o644;

/// Generates a random secret.
pub fn random(prefix: &str) -> String {
    let random: String = rand::rng()
        .sample_iter(Alphanumeric)
        .take(SECRET_LENGTH)
        .map(char::from)
        .collect();
    format!("{prefix}{random}")
}

/// Reads a secret from a file. Rejects a file that others can read or that belongs to another user.
///
/// A file of root may be readable by a group: Kubernetes passes secrets to programs that do not run as root this way
/// (`fsGroup`).
pub fn read(path: &Path) -> anyhow::Result<String> {
    let failed = |problem: &str| UsageError(format!("secret file {} {problem}", path.display()));
    if !input::is_standard(path) {
        let metadata = fs::metadata(path).map_err(|e| failed(&format!("cannot be read: {e}")))?;
        if !regent_tls::is_secret(&metadata) {
            return Err(failed("can be read by other users: run chmod 600 on it").into());
        }
        if let Some(owner) = regent_tls::foreign_owner(&metadata)
            && !os::has_called_sudo(owner)
        {
            return Err(failed(&format!(
                "belongs to user {owner}, who can read and replace it: run chown on it"
            ))
            .into());
        }
    }
    let text = input::read(path).map_err(|e| failed(&format!("cannot be read: {e}")))?;
    let secret = text.trim().to_owned();
    if secret.is_empty() {
        Err(failed("is empty").into())
    } else {
        Ok(secret)
    }
}

/// Reads a certificate and its key, without parsing them.
pub fn read_with_key(certificate: &Path, key: &Path) -> anyhow::Result<CertificateWithKey> {
    Ok(CertificateWithKey {
        key: read(key)?,
        certificate: fs::read_to_string(certificate)
            .with_context(|| format!("cannot read {}", certificate.display()))?,
    })
}

/// Writes a file that only its owner can read. The file is replaced atomically.
pub fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    write_all(&[(path, text, PRIVATE)])
}

/// Writes files with their modes. Replaces them in order, and only after all are on disk: a full disk changes none of them.
pub fn write_all(files: &[(&Path, &str, u32)]) -> anyhow::Result<()> {
    let staged = files
        .iter()
        .map(|(path, text, mode)| stage(path, text.as_bytes(), *mode));
    let staged = staged.collect::<anyhow::Result<Vec<_>>>()?;
    for (file, (path, ..)) in staged.into_iter().zip(files) {
        let persisted = file.persist(path).map_err(|error| error.error);
        persisted.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Writes the future content of `path` to a file next to it, which is deleted unless the caller persists it.
pub fn stage(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<NamedTempFile> {
    let write = || {
        let file = os::temporary(mode)
            .prefix(".regent-")
            .tempfile_in(path.parent().unwrap_or(path))?;
        file.as_file().write_all(content)?;
        file.as_file().sync_all().map(|()| file)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Rejects a data directory that other users can access or own. A missing directory is accepted: it is created later.
pub fn check_folder(path: &Path) -> Result<(), UsageError> {
    check_owner(path)?;
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(());
    };
    let mode = os::mode(&metadata) & 0o777;
    if mode & 0o077 != 0 {
        return Err(UsageError(format!(
            "other users can access the data directory {} (mode {mode:03o}): run chmod 700 on it",
            path.display()
        )));
    }
    Ok(())
}

/// Rejects a data directory that belongs to another user, who could change its content.
pub fn check_owner(path: &Path) -> Result<(), UsageError> {
    match fs::metadata(path)
        .ok()
        .and_then(|folder| regent_tls::foreign_owner(&folder))
    {
        None => Ok(()),
        Some(owner) => Err(UsageError(format!(
            "the data directory {} belongs to user {owner}: run chown on it",
            path.display()
        ))),
    }
}

/// Creates a directory that only its owner can access, with its parents.
pub fn create_folder(path: &Path) -> anyhow::Result<()> {
    os::create_private_folders(path)
        .with_context(|| format!("cannot create the directory {}", path.display()))
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn secret_that_others_can_read_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "secret").unwrap();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
        let error = read(file.path()).unwrap_err().to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    /// A new key beside the old certificate would stop a node.
    #[test]
    fn failed_write_changes_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let (key, cert) = (folder.path().join("key"), folder.path().join("missing/cert"));
        write(&key, "old").unwrap();
        let error = write_all(&[(&key, "new", PRIVATE), (&cert, "new", PUBLIC)]).unwrap_err();
        assert!(error.to_string().ends_with("missing/cert"), "{error}");
        assert_eq!(read(&key).unwrap(), "old");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    /// Only the mode was checked, so directories of other users were accepted.
    #[test]
    fn data_directory_of_another_user_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o700)).unwrap();
        check_folder(folder.path()).unwrap();
        // Only root can change the owner.
        if std::os::unix::fs::chown(folder.path(), Some(12_345), None).is_ok() {
            let error = check_folder(folder.path()).unwrap_err().to_string();
            assert!(error.contains("12345"), "{error}");
        }
    }
}
