//! Stored logins: one context per cluster, in a private file. Other clients read it too; docs/reference/login.md has the format.
//!
//! Invariants: [`Contexts::select`] never returns a context for a URL that the context lacks, so a stored token reaches only
//! the nodes of its login, and the members that these name. Nodes and agents never read the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::Context as _;
use regent_types::{Time, UserName};
use serde::{Deserialize, Serialize};

use crate::secrets;
use crate::usage_error::UsageError;

/// Content of the file.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// Context of commands that have neither `--url` nor `--context`.
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// The nodes of a cluster, with TLS settings and a login.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Context {
    /// Ignore proxies. True for the login of root on a node, because nodes reach each other directly.
    #[serde(skip)]
    pub(crate) is_direct: bool,
    pub(crate) urls: Vec<String>,
    /// Further members that have answered, and the time at which the cluster was last asked for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members_checked_at: Option<Time>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) cert_file: Option<PathBuf>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) login: Option<Login>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Login {
    pub(crate) user: UserName,
    pub(crate) token: String,
    pub(crate) expires_at: Time,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) renewal: Option<Renewal>,
}

/// The next renewal of a login.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Renewal {
    pub(crate) secret: String,
    /// Time by the clock of this machine.
    pub(crate) due_at: Time,
}

impl Context {
    pub(crate) fn has_all(&self, urls: &[String]) -> bool {
        urls.iter().all(|url| self.urls.contains(url))
    }
}

impl Contexts {
    /// Reads the file. A missing file has no contexts.
    pub(crate) fn load() -> anyhow::Result<Self> {
        let is_missing = |kind| matches!(kind, ErrorKind::NotFound | ErrorKind::NotADirectory);
        let file = file().filter(|file| !file.metadata().is_err_and(|error| is_missing(error.kind())));
        let Some(file) = file else {
            return Ok(Self::default());
        };
        serde_json::from_str(&secrets::read(&file)?).map_err(|error| {
            let file = file.display();
            UsageError(format!(
                "{file} is invalid ({error}): delete it and run `regent login`"
            ))
            .into()
        })
    }

    /// Changes the file. Concurrent changes wait for each other; readers need no lock, because the file is replaced atomically.
    pub(crate) fn update<T>(change: impl FnOnce(&mut Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let file = file().context("cannot store logins without a home directory: set XDG_CONFIG_HOME")?;
        let folder = file.parent().expect("the file is in the folder `regent`");
        secrets::create_folder(folder)?;
        secrets::check_folder(folder)?;
        let _lock = File::create(file.with_extension("lock"))
            .and_then(|lock| lock.lock().map(|()| lock))
            .with_context(|| format!("cannot lock {}", file.display()))?;
        let mut contexts = Self::load()?;
        let result = change(&mut contexts)?;
        secrets::write(&file, &(serde_json::to_string_pretty(&contexts)? + "\n"))?;
        Ok(result)
    }

    /// Returns the context with this name, or else the current one. With `urls`, returns only a context that contains all of
    /// them, and prefers the current one.
    pub(crate) fn select(
        &mut self,
        name: Option<&str>,
        urls: Option<&[String]>,
    ) -> Option<(&String, &mut Context)> {
        let preferred = name.or(self.current.as_deref());
        let is_preferred = |candidate: &str| Some(candidate) == preferred;
        let candidates = self.contexts.iter_mut().filter(|(candidate, context)| {
            let is_searched = name.is_none() && urls.is_some();
            context.has_all(urls.unwrap_or_default()) && (is_searched || is_preferred(candidate))
        });
        candidates.min_by_key(|(candidate, context)| (!is_preferred(candidate), context.login.is_none()))
    }
}

/// Returns the path of the file. Ignores relative folders, as the XDG specification demands.
pub(crate) fn file() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let default = std::env::home_dir().map(|home| home.join(".config"));
    let folder = configured.into_iter().chain(default).find(|f| f.is_absolute())?;
    Some(folder.join("regent/contexts.json"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_is_selected_only_for_its_own_urls() {
        let file = r#"{"current": "b", "contexts": {
            "a": {"urls": ["https://1", "https://2"]}, "b": {"urls": ["https://2", "https://3"]}}}"#;
        let mut contexts: Contexts = serde_json::from_str(file).unwrap();
        for (name, urls, expected) in [
            (None, None, Some("b")),
            (Some("a"), None, Some("a")),
            (Some("c"), None, None),
            (None, Some("https://1"), Some("a")),
            (None, Some("https://2"), Some("b")),
            (Some("a"), Some("https://2"), Some("a")),
            (Some("a"), Some("https://3"), None),
            (None, Some("https://1,https://3"), None),
            (None, Some("https://2,https://4"), None),
            (None, Some("http://2"), None),
            (None, Some("https://2:8000"), None),
        ] {
            let urls: Option<Vec<String>> = urls.map(|urls| urls.split(',').map(str::to_owned).collect());
            let selected = contexts.select(name, urls.as_deref());
            assert_eq!(
                selected.map(|(name, _)| name.as_str()),
                expected,
                "{name:?} {urls:?}"
            );
        }
    }
}
