//! The default quota, and the comparison of limits, which it shares with users.

use regent_client::Client;
use regent_types::auth::{PatchQuota, Quota};
use serde::Deserialize;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::documents::Document;
use super::form;
use super::plan::{Change, Plan};

/// The document of the default quota, which has no name.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    spec: PatchQuota,
}

/// The limits that apply where a quota has none of its own.
#[derive(Clone, Copy, Default)]
pub(super) struct Inherited {
    pub(super) now: Quota,
    pub(super) after_run: Quota,
}

pub(super) fn parse(document: Document) -> anyhow::Result<PatchQuota> {
    let mut document = form::open(document)?;
    prepare(&mut document.value, "/spec")?;
    Ok(form::parse::<Manifest>(&mut document)?.spec)
}

/// Turns the limits at a JSON pointer into those of a request, in which `null` replaces the word `none`.
pub(super) fn prepare(document: &mut Value, pointer: &str) -> anyhow::Result<()> {
    let limits = document.pointer_mut(pointer).and_then(Value::as_object_mut);
    for (name, limit) in limits.into_iter().flatten() {
        if limit.as_str() == Some("none") {
            *limit = Value::Null;
        } else if ["memory", "disk"].contains(&name.as_str()) {
            form::require_unit(&form::field_name(&format!("{pointer}/{name}")), limit)?;
        }
    }
    Ok(())
}

/// Compares limits with the default quota.
pub(super) fn plan<'a>(limits: PatchQuota, client: &'a Client, cluster: &mut Cluster) -> Plan<'a> {
    cluster.next_default_quota = limits.applied_to(cluster.default_quota);
    let changes = difference("spec", limits, cluster.default_quota, Inherited::default());
    let is_new = false;
    Plan::new(is_new, changes, async move {
        client.patch_default_quota(&limits).await?;
        anyhow::Ok(())
    })
}

/// Returns the limits that must be written.
///
/// The API shows a user's own and inherited limits alike. A limit that equals the inherited one is therefore also written if this run
/// changes what the user inherits.
pub(super) fn difference(field: &str, wanted: PatchQuota, shown: Quota, inherited: Inherited) -> Vec<Change> {
    let wanted = json!(wanted);
    let [shown, now, after_run] = [shown, inherited.now, inherited.after_run].map(|quota| json!(quota));
    let mut changes = Vec::new();
    for (name, limit) in wanted.as_object().into_iter().flatten() {
        let current = &shown[name];
        let expected = if limit.is_null() { &now[name] } else { limit };
        let may_be_inherited = !current.is_null() && *current == now[name];
        if current != expected || (may_be_inherited && now[name] != after_run[name]) {
            changes.push(Change {
                field: format!("{field}.{name}"),
                from: (!current.is_null() && current != limit).then(|| current.clone()),
                to: (!limit.is_null()).then(|| limit.clone()),
            });
        }
    }
    changes
}
