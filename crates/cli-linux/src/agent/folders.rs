//! Parses `--folder NAME=PATH`.
//!
//! Invariant: a shared folder overlaps no file of the agent, and no folder that sessions reach under other rules.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_runtime::folders::overlap;

use super::config::{AgentConfig, Isolation, RuntimeKind};
use crate::usage_error::UsageError;

/// Returns the source of each folder by its name: a path without links, or on Kubernetes the name of a claim.
pub(super) fn offered(config: &AgentConfig) -> Result<BTreeMap<String, String>, UsageError> {
    let mut taken = other_paths(config);
    let mut folders = BTreeMap::new();
    for setting in &config.folders {
        let reject = |reason: &str| UsageError(format!("folder {setting:?} {reason}"));
        let parts = setting
            .split_once('=')
            .filter(|(name, source)| !name.is_empty() && !source.is_empty());
        let (name, source) = parts.ok_or_else(|| reject("is not NAME=PATH"))?;
        let source = match config.runtime.unwrap_or_default() {
            RuntimeKind::Process if config.isolation == Some(Isolation::None) => {
                return Err(reject("needs a mount: use --isolation sandbox"));
            }
            RuntimeKind::Process | RuntimeKind::Docker => {
                resolve(Path::new(source), &taken).map_err(|reason| reject(&reason))?
            }
            RuntimeKind::Kubernetes if source.contains('/') => {
                return Err(reject("has a path: on Kubernetes, use the name of a claim"));
            }
            RuntimeKind::Kubernetes => source.to_owned(),
        };
        taken.push(PathBuf::from(&source));
        if folders.insert(name.to_owned(), source).is_some() {
            return Err(reject("repeats a name: use each name once"));
        }
    }
    Ok(folders)
}

fn resolve(path: &Path, taken: &[PathBuf]) -> Result<String, String> {
    if !path.is_absolute() {
        return Err("must have an absolute path".to_owned());
    }
    // Storage that is down must not keep the agent from its other sessions. Each start checks its folders.
    if let Err(error) = path.metadata() {
        tracing::warn!(path = %path.display(), %error, "failed to open shared folder; its sessions cannot start until it is there");
    }
    let real = without_links(path).ok_or("cannot be resolved")?;
    match taken.iter().find(|other| overlap(&real, other)) {
        Some(other) => Err(format!("overlaps {}: move one of them", other.display())),
        None => Ok(real.components().as_path().to_string_lossy().into_owned()),
    }
}

/// Returns the paths of other settings, with their links resolved.
fn other_paths(config: &AgentConfig) -> Vec<PathBuf> {
    // The homes may be a link to shared storage.
    let homes = config.data.as_ref().map(|data| data.join("homes"));
    let own = [
        &config.data,
        &homes,
        &config.token_file,
        &config.join_token_file,
        &config.key_file,
        &config.file_with_token,
        &config.docker_registry_config,
    ];
    let paths = own.into_iter().flatten();
    paths.filter_map(|path| without_links(path)).collect()
}

/// Resolves the links in the part of a path that exists. The agent creates its data folder later.
fn without_links(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let existing = path.ancestors().find(|part| part.exists())?;
    Some(
        existing
            .canonicalize()
            .ok()?
            .join(path.strip_prefix(existing).ok()?),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_folders_are_rejected() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path();
        std::fs::create_dir_all(top.join("team/inner")).unwrap();
        std::os::unix::fs::symlink(top, top.join("link")).unwrap();
        for (folders, isolation, expected) in [
            ("a=/team", Isolation::Sandbox, "accepted"),
            ("a=/team", Isolation::None, "--isolation sandbox"),
            ("a=/missing", Isolation::Sandbox, "accepted"),
            ("a=/link", Isolation::Sandbox, "/data: move"),
            ("a=/team b=/team/inner", Isolation::Sandbox, "/team: move"),
        ] {
            let below_top = |setting: &str| setting.replace('=', &format!("={}", top.display()));
            let config = AgentConfig {
                data: Some(top.join("data")),
                isolation: Some(isolation),
                folders: folders.split(' ').map(below_top).collect(),
                ..AgentConfig::default()
            };
            let result = offered(&config).map_or_else(|error| error.0, |_| "accepted".to_owned());
            assert!(result.contains(expected), "{folders}: {result}");
        }
    }
}
