//! Finds the kind of each document, parses it, and orders the results.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use regent_types::auth::PatchQuota;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::documents::{self, Document, Place};
use super::findings::Findings;
use super::prefix::Prefix;
use super::provider::Settings;
use super::{agent, quota, template, user};

/// The kinds of documents, in the order of their writes. Each refers only to earlier ones. Providers come first because nodes have no
/// dry run for them: a rejected one then stops the run before the other kinds are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Kind {
    Provider,
    DefaultQuota,
    User,
    Agent,
    LeasePrefix,
    Template,
}

/// Identifies a record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Id {
    pub(super) kind: Kind,
    /// Empty for the default quota.
    pub(super) name: String,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            Kind::Provider => write!(f, "provider {name}"),
            Kind::DefaultQuota => f.write_str("default quota"),
            Kind::User => write!(f, "user {name}"),
            Kind::Agent => write!(f, "agent {name}"),
            Kind::LeasePrefix => write!(f, "lease prefix {name}"),
            Kind::Template => write!(f, "template {name}"),
        }
    }
}

/// A parsed document.
pub(super) enum Resource {
    Provider(Settings),
    DefaultQuota(PatchQuota),
    User(user::Manifest),
    Agent(Box<agent::Manifest>),
    LeasePrefix(Prefix),
    Template(template::Manifest),
}

/// A parsed document with its source.
pub(super) struct Entry {
    pub(super) id: Id,
    pub(super) place: Place,
    pub(super) resource: Resource,
}

impl Entry {
    /// Returns the manifest if the entry is a template.
    pub(super) fn template(&mut self) -> Option<&mut template::Manifest> {
        let Resource::Template(manifest) = &mut self.resource else {
            return None;
        };
        Some(manifest)
    }
}

/// Returns the valid documents, sorted by kind and name. Reports the others, and each second document for a record.
pub(super) fn read(paths: &[PathBuf], findings: &mut Findings) -> anyhow::Result<Vec<Entry>> {
    let mut entries = BTreeMap::<Id, Entry>::new();
    for document in documents::read(paths, findings)? {
        let place = document.place.clone();
        let parsed = parse(document).and_then(|entry| match entries.get(&entry.id) {
            Some(first) => anyhow::bail!("{} is also in {}; keep only one of them", entry.id, first.place),
            None => Ok(entry),
        });
        match parsed {
            Ok(entry) => {
                entries.insert(entry.id.clone(), entry);
            }
            Err(error) => findings.fail(&place, error),
        }
    }
    if entries.is_empty() && findings.failures() == 0 {
        return Err(documents::none_found(paths));
    }
    Ok(entries.into_values().collect())
}

fn parse(document: Document) -> anyhow::Result<Entry> {
    let place = document.place.clone();
    let kind = kind_of(&document.value)?;
    let (name, resource) = match kind {
        Kind::Provider => {
            let settings = Settings::parse(document)?;
            (settings.name.to_string(), Resource::Provider(settings))
        }
        Kind::DefaultQuota => (String::new(), Resource::DefaultQuota(quota::parse(document)?)),
        Kind::User => {
            let manifest = user::parse(document)?;
            (manifest.metadata.name.to_string(), Resource::User(manifest))
        }
        Kind::Agent => {
            let manifest = Box::new(agent::parse(document)?);
            (manifest.metadata.name.to_string(), Resource::Agent(manifest))
        }
        Kind::LeasePrefix => {
            let prefix = Prefix::parse(document)?;
            (prefix.name.to_string(), Resource::LeasePrefix(prefix))
        }
        Kind::Template => {
            let manifest = template::Manifest::parse(document)?;
            (manifest.name.to_string(), Resource::Template(manifest))
        }
    };
    Ok(Entry {
        id: Id { kind, name },
        place,
        resource,
    })
}

/// Returns the kind of an object. The files of `template apply` and `provider apply` need not name theirs.
fn kind_of(value: &Value) -> anyhow::Result<Kind> {
    if !value["kind"].is_null() {
        return Kind::deserialize(&value["kind"]).context("kind");
    }
    if !value["issuer"].is_null() {
        return Ok(Kind::Provider);
    }
    let is_template = ["/spec/command", "/spec/baseImage", "/manifest"]
        .iter()
        .any(|path| value.pointer(path).is_some());
    ensure!(
        is_template,
        "`kind` is missing: add User, DefaultQuota, Agent, LeasePrefix, Provider or Template"
    );
    Ok(Kind::Template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_document_names_its_field() {
        let of = |kind, spec| format!("{{kind: {kind}, metadata: {{name: a}}, spec: {{{spec}}}}}");
        for (text, expected) in [
            (of("user", ""), "kind: unknown variant `user`"),
            ("metadata: {name: a}".to_owned(), "`kind` is missing"),
            (of("User", "rol: user"), "unknown field `rol`"),
            (
                of("User", "role: agent"),
                "spec.role must be user, operator or admin",
            ),
            (of("User", "password: hush"), "regent user passwd"),
            (of("User", "groups: null"), "spec.groups has no value"),
            (of("User", "groups: ['a:b']"), "spec.groups"),
            (of("User", "quota: {memory: 16}"), "did you mean 16Gi?"),
            (of("User", "quota: {sessions: many}"), "spec.quota.sessions: "),
            (of("DefaultQuota", ""), "unknown field `metadata`"),
            (of("Agent", "senders: {user: [a]}"), "unknown field `user`"),
            (of("Agent", "allowAll: true, allowedUsers: []"), "contradicts"),
            (of("LeasePrefix", "user: [a]"), "unknown field `user`"),
            (of("Provider", ""), "`name` is missing"),
        ] {
            let error = format!("{:#}", parse(Document::of(&text)).err().unwrap());
            assert!(
                error.contains(expected) && !error.contains("hush"),
                "{text}: {error}"
            );
        }
    }
}
