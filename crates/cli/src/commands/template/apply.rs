//! `regent template apply`: sends the manifests of files and folders to the API, which alone judges their keys.
//!
//! Invariant: an invalid file or document does not stop the others, and makes the command fail at its end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use regent_client::Client;
use regent_types::template::Template;
use regent_types::{Code, TemplateName};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::icons::{self, Icons};
use super::scalars;
use crate::usage_error::UsageError;
use crate::{input, output};

/// Number of templates that a warning names.
const MAX_NAMED: usize = 3;

/// A manifest with its source.
struct Document {
    file: PathBuf,
    name: TemplateName,
    body: Value,
}

/// Results of the command.
#[derive(Default)]
pub struct Report {
    pub(super) applied: Vec<Template>,
    /// Number of files and manifests that were rejected.
    pub failures: usize,
    /// The templates or files of each warning.
    warnings: BTreeMap<String, Vec<String>>,
}

/// Applies all manifests, and prints errors and warnings. Fails at once only if no request can succeed.
pub async fn apply(client: &Client, paths: &[PathBuf], dry_run: bool) -> anyhow::Result<Report> {
    let mut report = Report::default();
    let mut documents = Vec::new();
    for path in paths {
        match report.read(path, false, &mut documents) {
            Err(error) if paths.len() == 1 => {
                return Err(UsageError(format!("cannot read {}: {error}", path.display())).into());
            }
            Err(error) => report.fail(path, error),
            Ok(()) => {}
        }
    }
    if documents.is_empty() && report.failures == 0 {
        let names: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        let hint = if paths.iter().any(|path| path.is_dir()) {
            "; in folders, the names of their files must end with .yaml, .yml or .json"
        } else {
            ""
        };
        anyhow::bail!("found no manifest in {}{hint}", names.join(", "));
    }

    let icons = Icons::new();
    let loads = futures::stream::iter(&mut documents).map(|document| document.load_icon(&icons));
    let errors: Vec<_> = loads.buffer_unordered(icons::CONCURRENCY).collect().await;
    for (name, error) in errors.into_iter().flatten() {
        report.warn(format!("spec.icon was left out: {error:#}"), &name);
    }

    let mut names = BTreeSet::new();
    for Document { file, name, body } in &documents {
        if !names.insert(name) {
            report.warn(
                "the name is used more than once; the last manifest counts".to_owned(),
                name,
            );
        }
        match client.apply_manifest(name, body, dry_run).await {
            Ok(template) => {
                for warning in &template.warnings {
                    report.warn(warning.clone(), name);
                }
                report.applied.push(template);
            }
            Err(error)
                if matches!(
                    error.code(),
                    Some(Code::InvalidRequest | Code::TooLarge | Code::QuotaExceeded)
                ) =>
            {
                report.fail(
                    file,
                    anyhow::Error::new(error).context(format!("template {name}")),
                );
            }
            Err(error) if matches!(error.code(), Some(Code::Changed | Code::TemplateNotFound)) => {
                let advice = format!(
                    "this copy of template {name} is outdated; edit a new one from `regent template get {name}`, \
                     or remove metadata.revision to apply it as it is"
                );
                report.fail(file, anyhow::Error::new(error).context(advice));
            }
            Err(error) => return Err(error.into()),
        }
    }
    for (warning, names) in &report.warnings {
        let named = names[..names.len().min(MAX_NAMED)].join(", ");
        output::note(&match names.len().saturating_sub(MAX_NAMED) {
            0 => format!("warning: {named}: {warning}"),
            more => format!("warning: {named} and {more} more: {warning}"),
        });
    }
    Ok(report)
}

impl Report {
    /// Adds the manifests of a file, or of a folder and its subfolders. Skips hidden entries, and links to folders.
    fn read(&mut self, path: &Path, in_folder: bool, documents: &mut Vec<Document>) -> std::io::Result<()> {
        if path.is_dir() && !input::is_standard(path) {
            let entries = path.read_dir()?.map(|entry| Ok(entry?.path()));
            for entry in entries.collect::<std::io::Result<BTreeSet<_>>>()? {
                let is_hidden = entry
                    .file_name()
                    .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
                let has_extension = |name| {
                    entry
                        .extension()
                        .is_some_and(|own| own.eq_ignore_ascii_case(name))
                };
                let is_wanted = if entry.is_dir() {
                    !entry.is_symlink()
                } else {
                    // Opening a pipe would wait for ever. A dangling link is reported.
                    (entry.is_file() || !entry.exists())
                        && ["yaml", "yml", "json"].into_iter().any(has_extension)
                };
                if is_wanted
                    && !is_hidden
                    && let Err(error) = self.read(&entry, true, documents)
                {
                    self.fail(&entry, error);
                }
            }
            return Ok(());
        }
        let mut has_skipped = false;
        for parsed in input::parse_each(&input::read(path)?, manifests) {
            for body in parsed.unwrap_or_else(|error| {
                self.fail(path, error);
                Vec::new()
            }) {
                // Catalogues have other objects beside their templates, such as an index.
                if in_folder && is_other_object(&body) {
                    if !std::mem::replace(&mut has_skipped, true) {
                        self.warn(
                            "skipped an object that is not a template".to_owned(),
                            &path.display(),
                        );
                    }
                    continue;
                }
                match TemplateName::deserialize(&body["metadata"]["name"]).context("metadata.name") {
                    Ok(name) => documents.push(Document {
                        file: path.to_owned(),
                        name,
                        body,
                    }),
                    Err(error) => self.fail(path, error),
                }
            }
        }
        Ok(())
    }

    fn fail(&mut self, file: &Path, error: impl Into<anyhow::Error>) {
        self.failures += 1;
        output::error(&error.into().context(file.display().to_string()));
    }

    fn warn(&mut self, warning: String, about: &impl ToString) {
        self.warnings.entry(warning).or_default().push(about.to_string());
    }
}

impl Document {
    /// Replaces the URL or path of the icon by its image. Removes it and returns the error if that fails.
    async fn load_icon(&mut self, icons: &Icons) -> Option<(TemplateName, anyhow::Error)> {
        let icon = self.body.pointer_mut("/spec/icon")?;
        let source = icon
            .as_str()
            .filter(|icon| !icon.is_empty() && !icon.starts_with("data:"))?;
        let loaded = icons.load(source, self.file.parent()?).await;
        *icon = loaded.as_deref().unwrap_or_default().into();
        Some((self.name.clone(), loaded.err()?))
    }
}

fn is_other_object(body: &Value) -> bool {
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

/// Returns the manifests of a document: a manifest, or the output of `template get`, `template list` or `kubectl get`.
fn manifests(text: &str) -> anyhow::Result<Vec<Value>> {
    let mut value: Value = input::parse(text)?;
    if value.is_null() {
        return Ok(Vec::new());
    }
    let mut texts = scalars::texts(text, &value)?;
    if value["spec"].is_null()
        && let Some(items) = value.get_mut("items")
    {
        value = items.take();
        texts = texts["items"].take();
    }
    let items: Vec<(Value, Value)> = match (value, texts) {
        (Value::Null, _) => Vec::new(),
        (Value::Array(values), Value::Array(texts)) => values.into_iter().zip(texts).collect(),
        (value @ Value::Object(_), texts) => vec![(value, texts)],
        _ => anyhow::bail!("expected a manifest with the keys `metadata` and `spec`"),
    };
    let mut manifests = Vec::new();
    for (mut item, texts) in items {
        match item.get_mut("manifest") {
            Some(manifest) => scalars::retype(manifest, &texts["manifest"]),
            None => scalars::retype(&mut item, &texts),
        }
        manifests.push(unwrap_manifest(item)?);
    }
    Ok(manifests)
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

    fn all(text: &str) -> Vec<anyhow::Result<Vec<Value>>> {
        input::parse_each(text, manifests)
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
