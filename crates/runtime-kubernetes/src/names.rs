//! Names, labels and annotations of the objects that belong to a session.
//!
//! User names, agent ids and cluster ids can contain characters that Kubernetes does not allow. Names and labels
//! therefore hold a converted form, and annotations hold the original. Names also differ by agent and cluster: two
//! clusters can share a namespace, and a session can move to another agent before the first one has removed it.

use std::collections::BTreeMap;

use regent_runtime::names::{MAX_LABEL, dns_label};
use regent_types::{AgentId, ClusterId, FencingToken, HomeId, SessionName, UserId, UserName};
use sha2::{Digest, Sha256};

/// Field manager of all writes.
pub(crate) const MANAGER: &str = "regent-agent";
/// Name of the container in a session's pod.
pub(crate) const CONTAINER: &str = "session";
/// Name of the home volume in a session's pod.
pub(crate) const HOME_VOLUME: &str = "home";
/// Scheduling gate with which each pod is created.
pub(crate) const GATE: &str = "regent.dev/recorded";
/// Beginning of the names of the Secrets with the variables of sessions.
const VARIABLES_PREFIX: &str = "regent-variables-";

/// Labels of an object, or those that a selector matches.
pub(crate) type Labels = BTreeMap<&'static str, String>;

/// Labels, used to select objects.
pub(crate) mod label {
    pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
    pub(crate) const AGENT: &str = "regent.dev/agent";
    pub(crate) const CLUSTER: &str = "regent.dev/cluster";
    pub(crate) const SESSION: &str = "regent.dev/session";
    pub(crate) const START: &str = "regent.dev/start";
    pub(crate) const HOME: &str = "regent.dev/home";
    /// Hash of the owner of a session, on its pods.
    pub(crate) const USER: &str = "regent.dev/user";
    /// [`NO_NETWORK`] or [`PUBLIC_NETWORK`] on the pods of sessions with restricted connections.
    pub(crate) const NETWORK: &str = "regent.dev/network";
    pub(crate) const NO_NETWORK: &str = "none";
    pub(crate) const PUBLIC_NETWORK: &str = "public";
    /// Marks pods with a runtime class, to which the agent connects directly.
    pub(crate) const DIRECT: &str = "regent.dev/direct";
}

/// Annotations, which hold original names and the state of a session.
pub(crate) mod annotation {
    pub(crate) const AGENT: &str = "regent.dev/agent";
    pub(crate) const CLUSTER: &str = "regent.dev/cluster";
    pub(crate) const SESSION: &str = "regent.dev/session";
    pub(crate) const USER: &str = "regent.dev/user";
    /// [`HomeReport`](regent_runtime::HomeReport) as JSON, on a claim.
    pub(crate) const HOME: &str = "regent.dev/home";
    /// User of the last start, on a claim. Empty while the owners of its files change.
    pub(crate) const HOME_USER: &str = "regent.dev/home-user";
    /// Specification of a claim as JSON, without the defaults that Kubernetes adds.
    pub(crate) const REQUEST: &str = "regent.dev/request";
    pub(crate) const TEMPLATE: &str = "regent.dev/template";
    /// Highest fencing token with which the object was changed or adopted.
    pub(crate) const TOKEN: &str = "regent.dev/token";
    /// Fencing token with which the session was started.
    pub(crate) const STARTED_TOKEN: &str = "regent.dev/started-token";
    pub(crate) const PHASE: &str = "regent.dev/phase";
    /// Name of the Secret with the variables of a session.
    pub(crate) const VARIABLES: &str = "regent.dev/variables";
    /// Uid of the last pod that was allowed to run.
    pub(crate) const POD: &str = "regent.dev/pod";
    /// [`ExitRecord`](crate::record::ExitRecord) as JSON.
    pub(crate) const EXIT: &str = "regent.dev/exit";
    /// [`StartNotes`](regent_runtime::StartNotes) as JSON.
    pub(crate) const NOTES: &str = "regent.dev/notes";
    /// Timeout for the session's port to accept connections, in milliseconds.
    pub(crate) const READY_TIMEOUT: &str = "regent.dev/ready-within-ms";
    /// Prefix of the fence's annotation with the highest token of a cluster. The cluster's label follows.
    pub(crate) const FENCE: &str = "fence.regent.dev/";
}

/// Keys in the data of a session's ConfigMap.
pub(crate) mod key {
    /// Manifest of the pod, as JSON.
    pub(crate) const POD: &str = "pod";
    /// Main port. Absent if the session has none.
    pub(crate) const PORT: &str = "port";
    pub(crate) const CPU_LIMIT: &str = "cpuLimit";
    pub(crate) const MEMORY_LIMIT: &str = "memoryLimit";
    /// Absent unless the claim is smaller than the disk limit.
    pub(crate) const CLAIM_SIZE: &str = "claimSize";
}

/// Length of the hash of agent and cluster in object names, in hexadecimal digits.
const OWNER_HASH_LENGTH: usize = 8;
/// Length of the hash in the label of a user, in hexadecimal digits. A collision would connect the sessions of two users.
const USER_HASH_LENGTH: usize = 32;

/// Names and selects the objects of one agent in one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    pub(crate) agent: AgentId,
    pub(crate) cluster: ClusterId,
}

impl Scope {
    pub(crate) fn agent_label(&self) -> String {
        dns_label(self.agent.as_str(), MAX_LABEL)
    }

    pub(crate) fn cluster_label(&self) -> String {
        dns_label(self.cluster.as_str(), MAX_LABEL)
    }

    /// Returns the labels of all objects of the agent.
    pub(crate) fn labels(&self) -> Labels {
        Labels::from([
            (label::MANAGED_BY, "regent".to_owned()),
            (label::AGENT, self.agent_label()),
            (label::CLUSTER, self.cluster_label()),
        ])
    }

    /// Returns the labels of all pods of a user.
    pub(crate) fn user_labels(&self, user: &UserName, id: UserId) -> Labels {
        let mut labels = self.labels();
        labels.insert(
            label::USER,
            hash(&[user.as_str(), &id.to_string()], USER_HASH_LENGTH),
        );
        labels
    }

    /// Returns a label selector for all objects of the agent.
    pub(crate) fn selector(&self) -> String {
        format!(
            "{}={},{}={}",
            label::AGENT,
            self.agent_label(),
            label::CLUSTER,
            self.cluster_label()
        )
    }

    /// Returns a label selector for the objects of a session in all starts.
    pub(crate) fn session_selector(&self, session: &SessionName) -> String {
        format!("{},{}={session}", self.selector(), label::SESSION)
    }

    /// Returns the name of a session's ConfigMap, Service and network policy.
    pub(crate) fn object(&self, session: &SessionName) -> String {
        // The prefix is required: the name of a Service must start with a letter, but that of a session can start with
        // a digit.
        dns_label(&self.shared_object(&format!("regent-{session}")), MAX_LABEL)
    }

    /// Returns the name of an object that all sessions share. Only names of sessions start with `regent-`.
    pub(crate) fn shared_object(&self, purpose: &str) -> String {
        let owner = hash(&[self.cluster.as_str(), self.agent.as_str()], OWNER_HASH_LENGTH);
        format!("{purpose}-{owner}")
    }

    /// Returns the name of a home's claim, and of the pod that uses it. It is the same for all agents of a cluster, which may share a namespace.
    pub(crate) fn home(&self, home: HomeId) -> String {
        dns_label(&format!("home-{home}-{}", self.cluster), MAX_LABEL)
    }
}

/// Returns a new name for the Secret with the variables of a session. The agent may not read Secrets, so it could not tell one of
/// an earlier ConfigMap from its own.
pub(crate) fn new_variables() -> String {
    format!("{VARIABLES_PREFIX}{:016x}", rand::random::<u64>())
}

/// Returns whether a Secret belongs to a session of any agent or cluster.
pub(crate) fn is_secret_of_session(name: &str) -> bool {
    name.starts_with(VARIABLES_PREFIX)
}

/// Returns whether a claim is a home of any cluster, or an ephemeral volume, which is named after the pod of its session.
pub(crate) fn is_claim_of_session(name: &str) -> bool {
    name.strip_prefix("home-")
        .is_some_and(|id| id.starts_with(|c: char| c.is_ascii_digit()))
}

/// Returns the name of the ConfigMap that holds an agent's fence.
pub(crate) fn fence(agent: &AgentId) -> String {
    dns_label(&format!("regent-agent-{agent}"), MAX_LABEL)
}

/// Returns the annotation of the fence that holds the highest token of a cluster.
pub(crate) fn fence_annotation(scope: &Scope) -> String {
    format!("{}{}", annotation::FENCE, scope.cluster_label())
}

/// Returns the fencing token on an object, or zero if it has none.
pub(crate) fn token_of(annotations: Option<&BTreeMap<String, String>>) -> FencingToken {
    annotations
        .and_then(|all| all.get(annotation::TOKEN))
        .and_then(|token| token.parse().ok())
        .unwrap_or(FencingToken(0))
}

/// Hashes the parts, joined by slashes. No part contains a slash, so different parts give different input.
fn hash(parts: &[&str], digits: usize) -> String {
    let digest = Sha256::digest(parts.join("/").as_bytes());
    hex::encode(&digest[..digits / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(agent: &str, cluster: &str) -> Scope {
        Scope {
            agent: AgentId::new(agent).unwrap(),
            cluster: ClusterId::new(cluster).unwrap(),
        }
    }

    fn is_service_name(name: &str) -> bool {
        name.len() <= MAX_LABEL
            && name.starts_with(|c: char| c.is_ascii_lowercase())
            && dns_label(name, MAX_LABEL) == name
    }

    #[test]
    fn fault_17_unusual_session_and_user_names_give_valid_names() {
        let scope = scope("Agent.With_Odd-Letters", "0123.ABC");
        for session in ["1", "1-alice", &"9".repeat(63), "alice-demo-0a1b2c3d"] {
            let name = scope.object(&SessionName::new(session).unwrap());
            assert!(is_service_name(&name), "{name}");
        }
        assert!(is_service_name(&scope.home(HomeId(u64::MAX))));
        for label in [scope.agent_label(), scope.cluster_label()] {
            assert_eq!(dns_label(&label, MAX_LABEL), label);
        }
        assert!(is_service_name(&fence(&scope.agent)));
    }

    #[test]
    fn names_differ_by_agent_and_cluster() {
        let session = SessionName::new("alice-demo-1").unwrap();
        let names = [
            scope("a", "1").object(&session),
            scope("b", "1").object(&session),
            scope("a", "2").object(&session),
        ];
        assert!(names[0] != names[1] && names[0] != names[2] && names[1] != names[2]);
        assert_ne!(scope("a", "1").home(HomeId(1)), scope("a", "2").home(HomeId(1)));
    }
}
