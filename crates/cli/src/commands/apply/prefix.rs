//! Reserved lease prefixes. The API replaces a reservation as a whole, so the request repeats the lists that a document omits.

use std::collections::BTreeSet;

use anyhow::ensure;
use regent_client::Client;
use regent_types::LeaseName;
use regent_types::lease::SetLeasePrefix;
use serde_json::{Map, Value, json};

use super::cluster::Cluster;
use super::documents::Document;
use super::form;
use super::plan::{self, Plan};

/// The document of a prefix.
pub(super) struct Prefix {
    pub(super) name: LeaseName,
    /// The fields of [`SetLeasePrefix`] that the document has.
    given: Map<String, Value>,
}

impl Prefix {
    pub(super) fn parse(document: Document) -> anyhow::Result<Self> {
        let mut document = form::open(document)?;
        let manifest: form::Manifest<LeaseName, SetLeasePrefix> = form::parse(&mut document)?;
        let name = manifest.metadata.name;
        ensure!(
            !["agent/", "user/"]
                .iter()
                .any(|own| name.as_str().starts_with(own)),
            "metadata.name cannot begin with agent/ or user/: these names are already reserved for that agent or user"
        );
        let given = document.value["spec"].as_object().cloned().unwrap_or_default();
        Ok(Self { name, given })
    }

    /// Compares the document with the stored reservation.
    pub(super) fn plan<'a>(self, client: &'a Client, cluster: &Cluster) -> anyhow::Result<Plan<'a>> {
        let Self { name, given } = self;
        let stored = cluster.prefixes.get(&name);
        let old = stored.map_or_default(|prefix| SetLeasePrefix {
            users: prefix.users.clone(),
            agents: prefix.agents.clone(),
            readers: prefix.readers.clone(),
        });
        let mut merged = json!(old);
        for (key, list) in given {
            merged[key] = list;
        }
        let request: SetLeasePrefix = form::deserialize(&merged)?;
        require_known(&request, cluster)?;

        let changes = plan::difference("spec", Some(&comparable(&old)), Some(&comparable(&request)));
        Ok(Plan::new(stored.is_none(), changes, async move {
            client.set_lease_prefix(&name, &request).await?;
            anyhow::Ok(())
        }))
    }
}

/// Rejects a user or an agent that is neither in the cluster nor in the files.
fn require_known(request: &SetLeasePrefix, cluster: &Cluster) -> anyhow::Result<()> {
    let advice = "does not exist; correct the name, or add a manifest for it";
    for (field, users) in [("users", &request.users), ("readers", &request.readers)] {
        for name in users {
            ensure!(!cluster.lacks_user(name), "spec.{field}: {name} {advice}");
        }
    }
    for id in &request.agents {
        ensure!(!cluster.lacks_agent(id), "spec.agents: {id} {advice}");
    }
    Ok(())
}

/// Returns the lists as nodes store them: sorted, and without repetitions.
fn comparable(lists: &SetLeasePrefix) -> Value {
    json!({
        "users": lists.users.iter().collect::<BTreeSet<_>>(),
        "agents": lists.agents.iter().collect::<BTreeSet<_>>(),
        "readers": lists.readers.iter().collect::<BTreeSet<_>>(),
    })
}
