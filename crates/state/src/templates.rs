//! Session templates. Each session keeps a copy of the manifest with which it was created.

use regent_types::{Revision, TemplateName};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_MANIFEST, MAX_TEMPLATES};
use crate::outcome::{Applied, Outcome, Rejection, check_limit, check_revision};
use crate::policy::Permission;
use crate::record::{Manifest, Template, TemplateFields};
use crate::store::tables::EventKind;
use crate::store::txn::Txn;

pub(crate) mod builtin;
pub(crate) mod record;

/// Arguments of [`Operation::PutTemplate`](crate::Operation::PutTemplate).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct PutTemplate {
    pub name: TemplateName,
    /// Validated and normalized by the proposing node.
    pub manifest: Manifest,
    /// Default CPU from the manifest, in thousandths of a core.
    pub cpu: u64,
    /// Default memory from the manifest, in bytes.
    pub memory: u64,
    /// Reject if the template exists.
    pub create_only: bool,
    /// Reject if the template has changed since this revision.
    pub if_match: Option<Revision>,
    pub optional: TemplateFields,
}

/// Creates or updates a template. A built-in template that was updated counts as the user's own.
pub(crate) fn put(txn: &mut Txn<'_>, op: &PutTemplate) -> Applied {
    txn.authorize(Permission::ChangeTemplate)?;
    let state = txn.state();
    if op.create_only {
        state.require_absent::<Template>(&op.name)?;
    }
    if op.if_match.is_some() {
        check_revision(state.require::<Template>(&op.name)?.changed, op.if_match)?;
    }
    let bytes = op.manifest.text.len();
    if bytes > MAX_MANIFEST {
        let message = format!("must have at most {MAX_MANIFEST} bytes, not {bytes}");
        return Err(Rejection::invalid("manifest", message));
    }
    let mut optional = op.optional.clone();
    if let Some(allowed) = optional.allowed.take() {
        allowed.check("spec.allowedUsers", "spec.allowedGroups")?;
        let old = state
            .template(&op.name)
            .and_then(|old| old.optional.allowed.as_ref());
        optional.allowed = Some(allowed.with_ids(state, old));
    }
    let created_at = state.template(&op.name).map(|old| old.created_at);
    if created_at.is_none() {
        check_limit(state.templates().len(), MAX_TEMPLATES, "templates")?;
    }
    let template = Template {
        name: op.name.clone(),
        manifest: op.manifest.clone(),
        cpu: op.cpu,
        memory: op.memory,
        built_in: false,
        created_at: created_at.unwrap_or(txn.now()),
        updated_at: txn.now(),
        changed: Revision(0),
        optional,
    };
    let template = txn.put(EventKind::TemplateApplied, template);
    Ok(Outcome::upserted(template, created_at.is_none()))
}

/// Deletes a template. Its sessions continue, but are closed to their owners if it was for certain users only.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &TemplateName) -> Applied {
    txn.authorize(Permission::DeleteTemplate)?;
    txn.state().require::<Template>(name)?;
    txn.remove::<Template>(EventKind::TemplateDeleted, name, "");
    Ok(Outcome::Done)
}
