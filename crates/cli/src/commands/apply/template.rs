//! The manifests of templates. The node alone judges their keys, and its dry run returns the form in which it would store them.

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use regent_client::Client;
use regent_types::template::{self, Template};
use regent_types::{Code, TemplateName};
use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::cluster::Cluster;
use super::documents::{Document, Place};
use super::findings::Findings;
use super::icons::{self, Icons};
use super::plan::{self, Change, Plan};
use super::scalars;

/// A manifest with its source.
pub(crate) struct Manifest {
    pub(crate) place: Place,
    pub(crate) name: TemplateName,
    body: Value,
    /// True if the manifest names an icon that could not be loaded.
    lacks_icon: bool,
}

impl Manifest {
    /// Parses a manifest, or the output of `template get`.
    pub(crate) fn parse(document: Document) -> anyhow::Result<Self> {
        let body = body(document.value, &document.texts)?;
        Ok(Self {
            place: document.place,
            name: TemplateName::deserialize(&body["metadata"]["name"]).context("metadata.name")?,
            body,
            lacks_icon: false,
        })
    }

    /// Creates or replaces the template. A dry run only returns the result.
    pub(crate) async fn store(&self, client: &Client, dry_run: bool) -> anyhow::Result<Template> {
        let name = &self.name;
        match client.apply_manifest(name, &self.body, dry_run).await {
            Err(error) if matches!(error.code(), Some(Code::Changed | Code::TemplateNotFound)) => {
                Err(anyhow::Error::new(error).context(format!(
                    "this copy is outdated; edit a new one from `regent template get {name}`, or remove metadata.revision \
                     to apply it as it is"
                )))
            }
            stored => Ok(stored?),
        }
    }

    /// Compares the manifest with the stored template. Also returns the node's warnings about it.
    pub(super) async fn plan<'a>(
        mut self,
        client: &'a Client,
        cluster: &Cluster,
    ) -> anyhow::Result<(Plan<'a>, Vec<String>)> {
        let stored = match client.template(&self.name).await {
            Err(error) if error.code() == Some(Code::TemplateNotFound) => None,
            found => Some(found?),
        };
        // A download that fails is no change of the file.
        if self.lacks_icon
            && let Some(stored) = &stored
        {
            self.body["spec"]["icon"] = stored.manifest.spec.icon.as_str().into();
        }
        let dry_run = true;
        let wanted = self.store(client, dry_run).await?;

        let old = stored.as_ref().map(comparable).transpose()?;
        let changes = plan::difference("", old.as_ref(), Some(&comparable(&wanted)?));
        let mut changes: Vec<_> = changes.into_iter().map(without_private_values).collect();
        if changes.is_empty() {
            let users = wanted.manifest.spec.allowed_users.iter().flatten();
            changes.extend(cluster.admissions("spec.allowedUsers", users));
        }
        let plan = Plan::new(stored.is_none(), changes, async move {
            let dry_run = false;
            self.store(client, dry_run).await.map(drop)
        });
        Ok((plan, wanted.warnings))
    }

    /// Replaces the URL or path of the icon by its image. Removes it and returns the error if that fails.
    async fn load_icon(&mut self, icons: &Icons) -> Option<(TemplateName, anyhow::Error)> {
        let icon = self.body.pointer_mut("/spec/icon")?;
        let source = icon
            .as_str()
            .filter(|icon| !icon.is_empty() && !icon.starts_with("data:"))?;
        let loaded = icons.load(source, self.place.file.parent()?).await;
        *icon = loaded.as_deref().unwrap_or_default().into();
        self.lacks_icon = loaded.is_err();
        Some((self.name.clone(), loaded.err()?))
    }
}

/// Loads the icons of all manifests, and warns about those that fail.
pub(crate) async fn load_icons(manifests: impl IntoIterator<Item = &mut Manifest>, findings: &mut Findings) {
    let icons = Icons::new();
    let loads = futures::stream::iter(manifests).map(|manifest| manifest.load_icon(&icons));
    let errors: Vec<_> = loads.buffer_unordered(icons::CONCURRENCY).collect().await;
    for (name, error) in errors.into_iter().flatten() {
        findings.warn(format!("spec.icon was left out: {error:#}"), &name);
    }
}

/// Returns true for an object that is clearly no template, such as the index of a catalogue.
pub(crate) fn is_other_object(body: &Value) -> bool {
    let has_program = ["baseImage", "command"]
        .iter()
        .any(|key| !body["spec"][key].is_null());
    match body["kind"].as_str() {
        Some(kind) => kind != "Template" && !has_program,
        None => [
            "/baseImage",
            "/command",
            "/manifest/spec",
            "/metadata/name",
            "/spec",
        ]
        .iter()
        .all(|path| body.pointer(path).is_none()),
    }
}

/// Returns the parts of a manifest that a write can change.
fn comparable(template: &Template) -> anyhow::Result<Value> {
    let mut manifest = template.manifest.to_json()?;
    plan::remove(&mut manifest, &["apiVersion", "kind"]);
    plan::remove(&mut manifest["metadata"], &["name", "revision"]);
    if manifest["metadata"].as_object().is_some_and(Map::is_empty) {
        plan::remove(&mut manifest, &["metadata"]);
    }
    // Nodes add this key to each manifest.
    if manifest["spec"]["defaultResources"]
        .as_object()
        .is_some_and(Map::is_empty)
    {
        plan::remove(&mut manifest["spec"], &["defaultResources"]);
    }
    Ok(manifest)
}

/// Hides the values of variables, which may be passwords, and the icon, which is too long to read.
fn without_private_values(change: Change) -> Change {
    let field = change.field.as_str();
    let key = field.rsplit('.').next().unwrap_or_default();
    let is_in_variable = field.contains(".env") && !["name", "secret", "literal"].contains(&key);
    if is_in_variable || field == "spec.icon" {
        change.hidden()
    } else {
        change
    }
}

/// Returns the body of the request for a document.
fn body(mut value: Value, texts: &Value) -> anyhow::Result<Value> {
    match value.get_mut("manifest") {
        Some(manifest) => scalars::retype::<template::Manifest>(manifest, &texts["manifest"]),
        None => scalars::retype::<template::Manifest>(&mut value, texts),
    }
    unwrap_manifest(value)
}

/// Returns the manifest inside a printed template, with all keys that were added beside it.
fn unwrap_manifest(mut value: Value) -> anyhow::Result<Value> {
    let Some(Value::Object(manifest)) = value.get("manifest").cloned() else {
        return Ok(value);
    };
    let outer = &value["name"];
    let inner = &value["manifest"]["metadata"]["name"];
    ensure!(
        outer == inner,
        "name is {outer}, but manifest.metadata.name is {inner}: set both to the same name"
    );
    let mut keys: Map<String, Value> = serde_json::from_value(value.take())?;
    keys.retain(|key, _| {
        ![
            "name",
            "builtIn",
            "manifest",
            "createdAt",
            "updatedAt",
            "unavailable",
            "warnings",
        ]
        .contains(&key.as_str())
    });
    if let Some(key) = keys.keys().find(|key| manifest.contains_key(*key)) {
        anyhow::bail!("{key} is both inside and beside `manifest`: move all its content inside");
    }
    keys.extend(manifest);
    Ok(keys.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::apply::documents;
    use crate::input;

    fn manifests(text: &str) -> anyhow::Result<Vec<Value>> {
        let objects = documents::objects(text)?.into_iter();
        objects.map(|(value, texts)| body(value, &texts)).collect()
    }

    fn all(text: &str) -> Vec<anyhow::Result<Vec<Value>>> {
        let results = input::parse_each(text, manifests).into_iter();
        results.map(|(_, result)| result).collect()
    }

    #[test]
    fn every_notation_gives_the_same_manifests() {
        let expected =
            json!({ "metadata": { "name": "a" }, "spec": { "args": ["1.10", "no", "0755"], "other": 1 } });
        let block = "metadata:\n  name: a\nspec:\n  args: [1.10, no, 0755]\n  other: 1\n";
        let flow = "{metadata: {name: a}, spec: {args: [1.10, no, 0755], other: 1}}";
        let printed =
            json!({ "name": "a", "builtIn": false, "unavailable": "no agent", "manifest": expected });
        for text in [
            format!("\u{feff}# Two\n---\n{block}--- # next\n{flow}\n...\n---\n"),
            format!("%YAML 1.2\n--- {flow}\n...\n{block}").replace('\n', "\r\n"),
            format!("{expected}\n{printed:#}"),
            format!("{expected}\n---\n{expected}"),
            format!(
                "{expected} # one\n...\n{}",
                block.replace("metadata", "\"metadata\"")
            ),
            format!("{}---\n{expected}\n", block.replace("metadata", "\"metadata\"")),
            format!("[{expected}, {printed}]"),
            format!("kind: List\nitems: [{expected}, {flow}]"),
            format!("- {flow}\n- {flow}"),
        ] {
            let found: Vec<Value> = all(&text).into_iter().flat_map(Result::unwrap).collect();
            assert_eq!(found, [expected.clone(), expected.clone()], "{text}");
        }
    }

    /// Regression: a value of a newer node, and a key without a value, were errors.
    #[test]
    fn unknown_and_empty_values_reach_the_node() {
        let text = "metadata: {name: 7, revision: 12}\nspec:\n  allowedUsers:\n  description:\n  network: intranet\n  \
                    newer: {a: 1}\n  ports: [{containerPort: '80'}]\n  tags: [1.10, no]\n";
        let spec = json!({
            "allowedUsers": null, "description": null, "network": "intranet", "newer": { "a": 1 },
            "ports": [{ "containerPort": 80 }], "tags": ["1.10", "no"],
        });
        let expected = json!({ "metadata": { "name": "7", "revision": 12 }, "spec": spec });
        assert_eq!(manifests(text).unwrap(), [expected]);
    }

    #[test]
    fn invalid_document_fails_alone_and_names_its_line() {
        let results = all(
            "{a: 1, a: 2}\n---\n{metadata: {name: a}, spec: {}}\n---\nmetadata: {name: a}\nspec: {args: [a}\n",
        );
        assert!(results[0].is_err() && results[1].is_ok());
        let error = results[2].as_ref().unwrap_err().to_string();
        assert!(error.contains("line 6"), "{error}");
        let error = results[0].as_ref().unwrap_err().to_string();
        assert!(
            error.contains("duplicate mapping key `a` is not allowed"),
            "{error}"
        );

        let valid = r#"{"metadata": {"name": "a"}, "spec": {}}"#;
        let results = all(&format!("{valid}\n{valid}\n{{\"spec\" {{}}}}\n"));
        assert!(results[0].is_ok() && results[1].is_ok());
        let error = results[2].as_ref().unwrap_err().to_string();
        assert!(error.contains("line 3"), "{error}");
        for text in [
            r#"{"metadata":{"name":"a"},"spec":{"allowExec":false,"allowExec":true}}"#,
            r#"{"name":"b","manifest":{"metadata":{"name":"a"},"spec":{}}}"#,
            r#"{"name":"a","manifest":{"metadata":{"name":"a"},"spec":{}},"spec":{"allowExec":false}}"#,
            "text",
        ] {
            manifests(text).unwrap_err();
        }
    }
}
