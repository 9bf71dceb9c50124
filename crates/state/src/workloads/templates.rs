//! Session templates. Each session keeps a copy of the manifest with which it was created.

use regent_types::{Revision, TemplateName};
use serde::{Deserialize, Serialize};

use crate::State;
use crate::limits::{MAX_ICONS, MAX_MANIFEST, MAX_TEMPLATES};
use crate::outcome::{Applied, Outcome, Rejection, check_limit, check_revision};
use crate::policy::Permission;
use crate::record::{Manifest, Template, TemplateSettings};
use crate::store::tables::EventKind;
use crate::time::Timestamp;
use crate::txn::Txn;
use crate::workloads::{homes, secrets};

pub(crate) mod builtin;
mod opening;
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
    pub settings: TemplateSettings,
}

impl PutTemplate {
    /// Returns the template that the operation would store in this state, or the reason why it would be rejected.
    pub fn template(&self, state: &State, now: Timestamp) -> Result<Template, Rejection> {
        if self.create_only {
            state.require_absent::<Template>(&self.name)?;
        }
        if self.if_match.is_some() {
            state.require::<Template>(&self.name)?;
        }
        let bytes = self.manifest.text.len();
        if bytes > MAX_MANIFEST {
            let message = format!("must have at most {MAX_MANIFEST} bytes, not {bytes}");
            return Err(Rejection::invalid("manifest", message));
        }
        secrets::check_template(state, &self.settings.secrets)?;
        let old = state.template(&self.name);
        let mut settings = self.settings.clone();
        if let Some(allowed) = settings.allowed.take() {
            allowed.check("spec.allowedUsers", "spec.allowedGroups")?;
            let old = old.and_then(|old| old.settings.allowed.as_ref());
            settings.allowed = Some(allowed.with_ids(state, old));
        }
        if let Some(old) = old {
            // A copy that equals the template undoes nothing, however old it is.
            if old.manifest != self.manifest || old.settings != settings {
                check_revision(old.changed, self.if_match)?;
            }
            opening::require_explicit(old, &settings, &self.manifest)?;
        }
        let id = match old {
            Some(old) => old.id,
            None if state.feature_level() >= 3 => state.revision(),
            None => Revision(0),
        };
        let new_lock = settings.forbids_exec.then(|| state.revision());
        let first_lock = old.and_then(|old| old.first_lock).or(new_lock);
        if old.is_none() {
            check_limit(state.templates().len(), MAX_TEMPLATES, "templates")?;
        }
        let others = state.templates().values().filter(|other| other.name != self.name);
        let icons = others.map(|other| other.settings.icon_bytes());
        if settings.icon.is_some() && icons.sum::<usize>() + settings.icon_bytes() > MAX_ICONS {
            return Err(Rejection::QuotaExceeded(format!(
                "the icons of all templates would have more than {} MiB; use smaller icons, or none",
                MAX_ICONS >> 20
            )));
        }
        Ok(Template {
            name: self.name.clone(),
            manifest: self.manifest.clone(),
            cpu: self.cpu,
            memory: self.memory,
            built_in: false,
            created_at: old.map_or(now, |old| old.created_at),
            updated_at: now,
            changed: Revision(0),
            version: Revision(0),
            settings,
            first_lock,
            id,
        })
    }
}

/// Creates or updates a template. A built-in template that was updated counts as the user's own.
pub(crate) fn put(txn: &mut Txn<'_>, op: &PutTemplate) -> Applied {
    txn.authorize(Permission::ChangeTemplate)?;
    let template = op.template(txn.state(), txn.now())?;
    let is_new = txn.state().template(&op.name).is_none();
    let template = txn.put(EventKind::TemplateApplied, template);
    Ok(Outcome::upserted(template, is_new))
}

/// Deletes a template. Its sessions continue, but are closed to their owners if it was for certain users only.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &TemplateName) -> Applied {
    txn.authorize(Permission::DeleteTemplate)?;
    if txn.state().require::<Template>(name)?.binds_homes() {
        homes::bind_all(txn, name);
    }
    txn.remove::<Template>(EventKind::TemplateDeleted, name, "");
    Ok(Outcome::Done)
}
