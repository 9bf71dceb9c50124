//! The directory of actions. It is read for each command, so files can be added and replaced while the agent runs.
//!
//! Invariant: the name of an action never becomes part of a path. It is only compared with the names that the directory lists.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{Access, Mode, access};

use crate::usage_error::UsageError;

/// Bytes of a script's first line that the kernel reads.
const MAX_FIRST_LINE: u64 = 256;
/// Longest name of an action that the cluster accepts.
const MAX_NAME: usize = 64;

#[derive(Debug, Clone)]
pub(super) struct Directory(PathBuf);

impl Directory {
    /// Fails unless the directory can be read. A link is resolved again for each command.
    pub(super) fn open(path: &Path) -> Result<Self, UsageError> {
        let directory = std::path::absolute(path).map(Self);
        let checked = directory.and_then(|directory| directory.actions().map(|_| directory));
        checked.map_err(|error| {
            UsageError(format!(
                "cannot read the directory of actions {}: {error}",
                path.display()
            ))
        })
    }

    /// Returns the names of all actions, sorted.
    pub(super) fn actions(&self) -> io::Result<Vec<String>> {
        let entries = self.entries()?.into_iter();
        let actions = entries.filter(|(_, path)| path.is_file() && is_executable(path));
        Ok(actions.map(|(name, _)| name).collect())
    }

    /// Returns the file of an action, or an error for its sender.
    pub(super) fn find(&self, action: &str) -> anyhow::Result<PathBuf> {
        let entries = self.entries().context("cannot read the directory of actions")?;
        let found = entries
            .into_iter()
            .find(|(name, path)| name == action && path.is_file());
        let Some((_, path)) = found else {
            let actions = self.actions()?;
            anyhow::ensure!(
                !actions.is_empty(),
                "the agent has no action {action}; its directory has no executable file"
            );
            anyhow::bail!("the agent has no action {action}; it has: {}", actions.join(", "));
        };
        anyhow::ensure!(
            is_executable(&path),
            "the file of action {action} is not executable: run chmod +x on it, on a file system without noexec"
        );
        anyhow::ensure!(
            !is_writable_by_all(&path)? && !is_writable_by_all(&self.0)?,
            "every user of the machine can replace action {action}: run chmod o-w on its file and its directory"
        );
        if let Some(problem) = damage_of(&first_line(&path)) {
            anyhow::bail!("the file of action {action} {problem}");
        }
        Ok(path)
    }

    /// Returns the entries with a valid action name, sorted. That omits hidden files and the backups of editors.
    fn entries(&self) -> io::Result<Vec<(String, PathBuf)>> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let mut entries = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && !name.starts_with('.')
                && name.len() <= MAX_NAME
                && name.bytes().all(is_allowed)
            {
                entries.push((name, entry.path()));
            }
        }
        entries.sort();
        Ok(entries)
    }
}

fn is_executable(path: &Path) -> bool {
    access(path, Access::EXEC_OK).is_ok()
}

/// The agent often runs as root, so such a path would give its rights to all users.
fn is_writable_by_all(path: &Path) -> io::Result<bool> {
    Ok(Mode::from_raw_mode(fs::metadata(path)?.mode()).contains(Mode::WOTH))
}

/// Returns nothing for a program that can be executed but not read.
fn first_line(path: &Path) -> Vec<u8> {
    let mut start = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(MAX_FIRST_LINE).read_to_end(&mut start));
    start
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
        .to_vec()
}

/// Names the ways of saving a script that hide its interpreter. The errors that follow otherwise do not name the cause.
fn damage_of(first_line: &[u8]) -> Option<&'static str> {
    match first_line {
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Some("begins with a byte order mark: save it as UTF-8 without one")
        }
        [b'#', b'!', .., b'\r'] => Some("has Windows line endings: save it with LF, or run dos2unix on it"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn only_listed_executable_files_are_actions() {
        let folder = tempfile::tempdir().unwrap();
        let actions = folder.path().join("actions");
        fs::create_dir_all(actions.join("lib")).unwrap();
        for name in ["../outside", "lib/inner", "deploy", "deploy~", ".hidden"] {
            fs::write(actions.join(name), "#!/bin/sh\n").unwrap();
            fs::set_permissions(actions.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(actions.join("README"), "").unwrap();
        symlink("../outside", actions.join("linked")).unwrap();
        symlink("missing", actions.join("dangling")).unwrap();

        let directory = Directory::open(&actions).unwrap();
        assert_eq!(directory.actions().unwrap(), ["deploy", "linked"]);
        assert_eq!(directory.find("deploy").unwrap(), actions.join("deploy"));
        for name in [
            "../outside",
            "lib/inner",
            "lib",
            "./deploy",
            "/bin/sh",
            "..",
            ".hidden",
            "dangling",
            "",
        ] {
            let error = directory.find(name).unwrap_err().to_string();
            assert!(error.ends_with("it has: deploy, linked"), "{name}: {error}");
        }
        assert!(
            directory
                .find("README")
                .unwrap_err()
                .to_string()
                .contains("chmod +x")
        );
    }
}
