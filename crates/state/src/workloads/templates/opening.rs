//! Keeps a template from being opened by accident.
//!
//! A manifest replaces the whole template, so a line that was deleted would otherwise give everybody the template and its secrets.
//! Invariant: a reservation or a lock ends only by a key that says so.

use crate::outcome::Rejection;
use crate::record::{Manifest, Template, TemplateSettings};

/// Rejects new settings that lift a restriction of the `old` template, unless their manifest asks for that.
pub(super) fn require_explicit(
    old: &Template,
    new: &TemplateSettings,
    manifest: &Manifest,
) -> Result<(), Rejection> {
    let spec = manifest.spec();
    let name = &old.name;
    if old.settings.allowed.is_some() && new.allowed.is_none() && !spec.allow_all {
        return Err(Rejection::WrongState(format!(
            "template {name} is reserved, and the manifest has neither `allowedUsers` nor `allowedGroups`; write \
             `allowedUsers: []` to admit only operators, or `allowAll: true` to admit everybody"
        )));
    }
    if old.settings.forbids_exec && !new.forbids_exec && spec.allow_exec != Some(true) {
        return Err(Rejection::WrongState(format!(
            "template {name} has `allowExec: false`, and the manifest lacks that key; keep it, or write `allowExec: true`"
        )));
    }
    if spec.allow_image && spec.allowed_images.is_empty() && !old.manifest.spec().allowed_images.is_empty() {
        return Err(Rejection::WrongState(format!(
            "template {name} limits the images, and the manifest has `allowImage` without `allowedImages`; list the images, or \
             remove `allowImage`"
        )));
    }

    for reserved in old.settings.sizes.iter().filter(|size| !size.groups.is_empty()) {
        // Without a menu, users choose any amounts.
        if new.sizes.is_empty() {
            return Err(Rejection::WrongState(format!(
                "template {name} has the reserved size {}, and without `sizes` everybody could choose any amounts; keep one size, \
                 or first open that size with `allowAll: true`",
                reserved.name
            )));
        }
        let size = new.sizes.iter().find(|size| size.name == reserved.name);
        let is_opened = size.is_some_and(|size| size.groups.is_empty());
        let is_asked = (spec.sizes.iter()).any(|size| size.name == reserved.name && size.allow_all);
        if is_opened && !is_asked {
            return Err(Rejection::WrongState(format!(
                "size {} of template {name} is reserved, and the manifest has no `allowedGroups` for it; name a group, remove \
                 the size, or give it `allowAll: true`",
                reserved.name
            )));
        }
    }
    Ok(())
}
