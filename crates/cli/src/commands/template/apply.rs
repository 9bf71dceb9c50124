//! `regent template apply`: stores the templates of files and folders, such as a catalogue that others have written.
//!
//! It reads and stores manifests as `regent apply` does, but skips other kinds, and writes each manifest without a comparison. That
//! also admits a new user who has the name of a deleted one in `allowedUsers`.
//!
//! Invariant: an invalid file or document does not stop the others, and makes the command fail at its end.

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_client::Client;
use regent_types::template::Template;

use crate::commands::apply::documents;
use crate::commands::apply::findings::Findings;
use crate::commands::apply::template::{self, Manifest};

/// Results of the command.
pub struct Report {
    pub(super) applied: Vec<Template>,
    /// Number of files and manifests that were rejected.
    pub failures: usize,
}

/// Applies all manifests, and prints errors and warnings. Fails at once only if no request can succeed.
pub async fn apply(client: &Client, paths: &[PathBuf], dry_run: bool) -> anyhow::Result<Report> {
    let mut findings = Findings::default();
    let mut manifests = read(paths, &mut findings)?;
    template::load_icons(&mut manifests, &mut findings).await;

    let mut applied = Vec::new();
    let mut names = BTreeSet::new();
    for manifest in &manifests {
        let name = &manifest.name;
        if !names.insert(name) {
            findings.warn("the name is used more than once; the last manifest counts", name);
        }
        match manifest.store(client, dry_run).await {
            Ok(template) => {
                for warning in &template.warnings {
                    findings.warn(warning.as_str(), name);
                }
                applied.push(template);
            }
            Err(error) => findings.fail_or_abort(&format!("{}: template {name}", manifest.place), error)?,
        }
    }
    findings.print_warnings();
    Ok(Report {
        applied,
        failures: findings.failures(),
    })
}

fn read(paths: &[PathBuf], findings: &mut Findings) -> anyhow::Result<Vec<Manifest>> {
    let mut manifests = Vec::new();
    let mut skipped = BTreeSet::new();
    for document in documents::read(paths, findings)? {
        let place = document.place.clone();
        // Catalogues have other objects beside their templates, such as an index.
        if document.is_in_folder && template::is_other_object(&document.value) {
            skipped.insert(place.file);
            continue;
        }
        match Manifest::parse(document) {
            Ok(manifest) => manifests.push(manifest),
            Err(error) => findings.fail(&place, error),
        }
    }
    for file in skipped {
        findings.warn("skipped an object that is not a template", &file.display());
    }
    if manifests.is_empty() && findings.failures() == 0 {
        return Err(documents::none_found(paths));
    }
    Ok(manifests)
}
