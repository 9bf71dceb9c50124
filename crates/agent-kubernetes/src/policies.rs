//! Network policies, which keep sessions of different users apart. The cluster's network plug-in enforces them.
//!
//! Kubernetes allows a connection if any policy allows it. Two shared policies of the agent deny, and a policy per session
//! allows connections from the sessions of the same user.
//!
//! Invariant: the shared policies exist before a pod does, and the agent never deletes them. The policy of a session may
//! appear after its pod and disappear before it, because a missing one only allows less.

use regent_runtime::RuntimeError;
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

/// Returns names and manifests of the policies that deny connections to all sessions, and from those without a network.
fn shared(scope: &Scope) -> [(String, Value); 2] {
    let mut without_network = scope.labels();
    without_network.insert(label::NETWORK, label::NO_NETWORK.to_owned());
    [
        ("deny-ingress", scope.labels(), json!(["Ingress"])),
        ("network-none", without_network, json!(["Ingress", "Egress"])),
    ]
    .map(|(purpose, pods, denied)| {
        let name = scope.shared_object(purpose);
        let metadata = json!({ "name": name, "labels": scope.labels() });
        let spec = json!({ "podSelector": { "matchLabels": pods }, "policyTypes": denied });
        (name, policy(&metadata, &spec))
    })
}

/// Returns a policy that allows connections to the pods of a session from the pods of a user.
pub(crate) fn allow(metadata: &Value, session: &Labels, user: &Labels) -> Value {
    let spec = json!({
        "podSelector": { "matchLabels": session },
        "policyTypes": ["Ingress"],
        "ingress": [{ "from": [{ "podSelector": { "matchLabels": user } }] }],
    });
    policy(metadata, &spec)
}

fn policy(metadata: &Value, spec: &Value) -> Value {
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec })
}
