//! Validates what a template asks of its agents: software, resources, sizes and shared folders.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use regent_node::api::error::{ApiError, Result};
use regent_node::api::validate;
use regent_state::record::{self, Writers};
use regent_types::Cpu;
use regent_types::session::Resources;
use regent_types::template::{LOCAL_IMAGE_PREFIX, ManifestSpec};

use super::{check_count, check_text, is_object_name};
use crate::templates::ports::check_programs;

/// Returns the placement of a template, with the software that it requires.
pub(super) fn placement(spec: &ManifestSpec) -> Result<record::Placement> {
    check_programs("spec.requires", &spec.requires)?;
    let mut placement = validate::placement("spec.placement", &spec.placement)?;
    placement.software.extend(spec.requires.iter().cloned());
    if spec.base_image.starts_with(LOCAL_IMAGE_PREFIX) {
        placement.software.insert(spec.base_image.clone());
    }
    Ok(placement)
}

/// Validates the amounts of a template or a size. `default_cpu` is the limit if they have none.
pub(super) fn resources(field: &str, resources: &Resources, default_cpu: u64) -> Result<record::Resources> {
    let resources = validate::resources(field, resources)?;
    let limit = resources.cpu.unwrap_or(default_cpu);
    if resources.cpu_request > Some(limit) {
        return Err(ApiError::field(
            field,
            format!("requests more CPU than its limit of {}", Cpu(limit)),
        ));
    }
    Ok(resources)
}

/// Returns the users and groups for which a template is reserved. Either key reserves it, even with an empty list.
pub(super) fn audience(spec: &ManifestSpec) -> Result<Option<record::Audience>> {
    if spec.allowed_users.is_none() && spec.allowed_groups.is_none() {
        return Ok(None);
    }
    if spec.allow_all {
        return Err(contradicts_lists("spec.allowAll"));
    }
    let users = spec.allowed_users.iter().flatten().cloned();
    let groups = spec.allowed_groups.iter().flatten().cloned();
    Ok(Some(record::Audience::new(users, groups)))
}

fn contradicts_lists(field: &str) -> ApiError {
    ApiError::field(
        field,
        "contradicts the list of allowed users or groups; remove one of them",
    )
}

pub(super) fn sizes(spec: &ManifestSpec, default_cpu: u64) -> Result<Vec<record::Size>> {
    check_names("spec.sizes", spec.sizes.iter().map(|size| &size.name))?;
    let mut sizes = Vec::new();
    for (n, size) in spec.sizes.iter().enumerate() {
        let field = |key| format!("spec.sizes[{n}].{key}");
        if size.allow_all && !size.allowed_groups.is_empty() {
            return Err(contradicts_lists(&field("allowAll")));
        }
        sizes.push(record::Size {
            name: size.name.clone(),
            resources: resources(&field("resources"), &size.resources, default_cpu)?,
            placement: validate::placement(&field("placement"), &size.placement)?,
            groups: groups(&field("allowedGroups"), &size.allowed_groups)?,
        });
    }
    Ok(sizes)
}

pub(super) fn folders(spec: &ManifestSpec) -> Result<BTreeMap<String, Writers>> {
    check_names("spec.folders", spec.folders.iter().map(|folder| &folder.name))?;
    let mut paths: Vec<_> = spec
        .volume_mounts
        .iter()
        .map(|mount| Path::new(&mount.mount_path))
        .collect();
    let mut folders = BTreeMap::new();
    for (n, folder) in spec.folders.iter().enumerate() {
        let field = format!("spec.folders[{n}].mountPath");
        check_text(&field, &folder.mount_path)?;
        let parts = folder.mount_path.trim_end_matches('/').strip_prefix('/');
        if parts.is_none_or(|parts| parts.split('/').any(|part| matches!(part, "" | "." | ".."))) {
            return Err(ApiError::field(
                field,
                "must be an absolute path, such as /shared",
            ));
        }
        // Users could put a link in the way of a mount inside another one.
        let path = Path::new(&folder.mount_path);
        if let Some(other) = paths
            .iter()
            .find(|other| path.starts_with(other) || other.starts_with(path))
        {
            return Err(ApiError::field(
                field,
                format!("overlaps the mount at {}", other.display()),
            ));
        }
        paths.push(path);

        let groups = groups(&format!("spec.folders[{n}].writers"), &folder.writers)?;
        let writers = if groups.contains("*") {
            Writers::All
        } else {
            Writers::Groups(groups)
        };
        folders.insert(folder.name.clone(), writers);
    }
    Ok(folders)
}

fn check_names<'a>(field: &str, names: impl ExactSizeIterator<Item = &'a String>) -> Result<()> {
    check_count(field, names.len())?;
    let mut seen = BTreeSet::new();
    for (n, name) in names.enumerate() {
        if !is_object_name(name) || !seen.insert(name) {
            return Err(ApiError::field(
                format!("{field}[{n}].name"),
                "must be a unique name of letters, digits, `.`, `_` or `-`",
            ));
        }
    }
    Ok(())
}

fn groups(field: &str, names: &[String]) -> Result<BTreeSet<String>> {
    check_count(field, names.len())?;
    names.iter().try_for_each(|name| validate::word(field, name))?;
    Ok(names.iter().cloned().collect())
}
