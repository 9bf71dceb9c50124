//! Network policies, which keep sessions of different users apart. The cluster's network plug-in enforces them.
//!
//! Kubernetes allows a connection if any policy allows it. The shared policies of the agent deny, and a policy per session
//! allows the sessions of the same user, and further networks.
//!
//! Invariant: the shared policies exist before a pod does, and the agent never deletes them. The policy of a session may
//! appear after its pod and disappear before it, because a missing one only allows less.

use regent_linux::firewall::{DNS_PORT, private_networks};
use regent_runtime::{RuntimeError, StartSpec};
use regent_types::template::Network;
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::names::{Labels, Scope, label};

impl Backend {
    /// Creates the shared policies if they are missing. Fails if another client changed them.
    pub(crate) async fn ensure_shared_policies(&self) -> Result<(), RuntimeError> {
        let policies = self.client.policies();
        for (name, wanted) in shared(self.scope()?) {
            let what = policies.display_name(&name);
            let found = match policies.get(&name).await? {
                Some(found) => Some(found),
                None => match policies.create(&wanted).await {
                    Ok(created) => Some(created),
                    Err(error) if error.is_already_exists() => policies.get(&name).await?,
                    Err(error) => return Err(error.with_context(format!("cannot create {what}"))),
                },
            };
            let found = found.filter(|found| found.metadata.deletion_timestamp.is_none());
            if found.is_none_or(|found| found.data["spec"] != wanted["spec"]) {
                return Err(RuntimeError::Engine {
                    what: "cannot isolate the session".to_owned(),
                    retryable: false,
                    source: format!("{what} was changed; delete it, and the next start creates it again")
                        .into(),
                });
            }
        }
        Ok(())
    }
}

/// Returns names and manifests of the policies that deny connections to all sessions, and restrict those from them.
fn shared(scope: &Scope) -> [(String, Value); 3] {
    let (v4, v6): (Vec<_>, Vec<_>) = private_networks()
        .into_iter()
        .partition(|network| network.0.addr().is_ipv4());
    let public = json!([
        { "to": [{ "ipBlock": { "cidr": "0.0.0.0/0", "except": v4 } }, { "ipBlock": { "cidr": "::/0", "except": v6 } }] },
        // The name server can be a pod, or a cache on the node.
        { "ports": [{ "protocol": "UDP", "port": DNS_PORT }, { "protocol": "TCP", "port": DNS_PORT }] },
    ]);
    [
        ("deny-ingress", None, json!({ "policyTypes": ["Ingress"] })),
        (
            "network-none",
            Some(label::NO_NETWORK),
            json!({ "policyTypes": ["Ingress", "Egress"] }),
        ),
        (
            "network-public",
            Some(label::PUBLIC_NETWORK),
            json!({ "policyTypes": ["Egress"], "egress": public }),
        ),
    ]
    .map(|(purpose, network, mut spec)| {
        let name = scope.shared_object(purpose);
        let mut pods = scope.labels();
        let metadata = json!({ "name": name, "labels": pods });
        pods.extend(network.map(|network| (label::NETWORK, network.to_owned())));
        spec["podSelector"] = json!({ "matchLabels": pods });
        (name, policy(&metadata, &spec))
    })
}

/// Returns the policy that opens the pods of a session to the pods of its user, and to its allowed networks.
pub(crate) fn allow(metadata: &Value, start: &StartSpec, session: &Labels, user: &Labels) -> Option<Value> {
    let is_alone = start.is_locked || start.network == Network::Restricted;
    let user = (!is_alone).then(|| json!({ "podSelector": { "matchLabels": user } }));
    // One rule for each peer, because a rule with an empty list of peers would allow all.
    let ingress: Value = user.iter().map(|peer| json!({ "from": [peer] })).collect();
    let mut spec =
        json!({ "podSelector": { "matchLabels": session }, "policyTypes": ["Ingress"], "ingress": ingress });
    if matches!(start.network, Network::Public | Network::Restricted) {
        let networks = start
            .allowed_networks
            .iter()
            .map(|cidr| json!({ "ipBlock": { "cidr": cidr } }));
        spec["policyTypes"] = json!(["Ingress", "Egress"]);
        spec["egress"] = networks.chain(user).map(|peer| json!({ "to": [peer] })).collect();
    }
    (start.network != Network::None).then(|| policy(metadata, &spec))
}

fn policy(metadata: &Value, spec: &Value) -> Value {
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec })
}
