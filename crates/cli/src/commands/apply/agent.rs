//! The properties of agents that operators set.
//!
//! A registration treats an empty platform, region or set of labels as "unchanged", so a document cannot remove those.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use regent_client::Client;
use regent_types::agent::{Agent, Capacity, RegisterAgent, Senders};
use regent_types::{AgentId, Cpu, Memory, UserName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::documents::Document;
use super::findings::Findings;
use super::form;
use super::plan::{self, Change, Plan};

/// The fields of [`Spec`] that a registration replaces one by one. An agent has them under the same names.
const FIELDS: [&str; 10] = [
    "/platform",
    "/region",
    "/labels",
    "/capacity/maxSessions",
    "/capacity/cpu",
    "/capacity/memory",
    "/allowAll",
    "/allowedUsers",
    "/allowedGroups",
    "/senders",
];

pub(super) type Manifest = form::Manifest<AgentId, Spec>;

/// Unlike [`RegisterAgent`], it rejects unknown fields, and tells an omitted field from an empty one.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Spec {
    platform: Option<String>,
    region: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    capacity: Limits,
    allow_all: Option<bool>,
    allowed_users: Option<BTreeSet<UserName>>,
    allowed_groups: Option<BTreeSet<String>>,
    senders: Option<Audience>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Limits {
    max_sessions: Option<u32>,
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Audience {
    #[serde(default)]
    users: BTreeSet<UserName>,
    #[serde(default)]
    groups: BTreeSet<String>,
}

pub(super) fn parse(document: Document) -> anyhow::Result<Manifest> {
    let mut document = form::open(document)?;
    form::require_unit(
        "spec.capacity.memory",
        &document.value["spec"]["capacity"]["memory"],
    )?;
    let mut manifest: Manifest = form::parse(&mut document)?;
    let spec = &mut manifest.spec;
    if spec.allowed_users.is_some() || spec.allowed_groups.is_some() {
        ensure!(
            spec.allow_all != Some(true),
            "spec.allowAll contradicts `allowedUsers` and `allowedGroups`; remove it or them"
        );
        spec.allow_all = Some(false);
    } else {
        ensure!(
            spec.allow_all != Some(false),
            "`allowAll: false` needs `allowedUsers` or `allowedGroups`"
        );
    }
    Ok(manifest)
}

/// Compares a document with its agent.
pub(super) fn plan<'a>(
    manifest: Manifest,
    client: &'a Client,
    cluster: &mut Cluster,
    findings: &mut Findings,
) -> anyhow::Result<Plan<'a>> {
    let id = manifest.metadata.name;
    let spec = manifest.spec;
    // No error, because the user of an identity provider exists only from her first sign-in on.
    let senders = spec.senders.iter().flat_map(|senders| &senders.users);
    for name in senders.chain(spec.allowed_users.iter().flatten()) {
        if cluster.lacks_user(name) {
            findings.warn(format!("user {name} does not exist"), &id);
        }
    }
    let stored = cluster.agents.get(&id);
    let is_new = stored.is_none();
    let mut changes = difference(&stored.map_or_default(comparable), &json!(spec))?;
    if changes.is_empty() {
        changes.extend(cluster.admissions("spec.allowedUsers", spec.allowed_users.iter().flatten()));
        let senders = spec.senders.iter().flat_map(|senders| &senders.users);
        changes.extend(cluster.admissions("spec.senders.users", senders));
    }
    if is_new {
        cluster.new_agents.insert(id.clone());
    }
    let request = registration(id, spec);
    Ok(Plan::new(is_new, changes, async move {
        client.register_agent(&request).await?;
        anyhow::Ok(())
    }))
}

/// Returns an agent with the fields of [`Spec`], and without the labels that a registration does not replace.
fn comparable(agent: &Agent) -> Value {
    let mut labels = agent.labels.clone();
    labels.retain(|key, _| !agent.own_labels.contains_key(key));
    let mut shown = json!(agent);
    shown["labels"] = json!(labels);
    shown["allowAll"] = Value::Bool(!agent.reserved);
    shown
}

/// Returns the fields that the document has, and that differ. Rejects a change that a registration would ignore.
fn difference(shown: &Value, wanted: &Value) -> anyhow::Result<Vec<Change>> {
    let is_empty = |value: &Value| value.as_str() == Some("") || *value == json!({});
    let mut changes = Vec::new();
    for pointer in FIELDS {
        let Some(new) = wanted.pointer(pointer).filter(|new| !new.is_null()) else {
            continue;
        };
        let field = format!("spec.{}", form::field_name(pointer));
        let old = shown.pointer(pointer);
        ensure!(
            !is_empty(new) || old.is_none_or(is_empty),
            "{field} cannot become empty: give it a value, or remove the key to keep the stored one"
        );
        changes.extend(plan::difference(&field, old, Some(new)));
    }
    Ok(changes)
}

fn registration(id: AgentId, spec: Spec) -> RegisterAgent {
    RegisterAgent {
        platform: spec.platform.unwrap_or_default(),
        region: spec.region.unwrap_or_default(),
        labels: spec.labels.unwrap_or_default(),
        capacity: Capacity {
            max_sessions: spec.capacity.max_sessions,
            cpu: spec.capacity.cpu,
            memory: spec.capacity.memory,
            gpu: None,
        },
        allow_all: spec.allow_all == Some(true),
        allowed_users: spec.allowed_users.map(Vec::from_iter),
        allowed_groups: spec.allowed_groups.map(Vec::from_iter),
        senders: spec.senders.map(|senders| Senders {
            users: senders.users.into_iter().collect(),
            groups: senders.groups.into_iter().collect(),
        }),
        ..RegisterAgent::new(id)
    }
}
