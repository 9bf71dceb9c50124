//! Names and labels of the containers, volumes and networks that belong to an agent.
//!
//! Labels are immutable, so they hold only what never changes. State that changes (hibernated, halted) is
//! stored as the existence of a marker volume: the engine creates and removes volumes atomically, and all replicas see
//! them.

use std::collections::HashMap;

use bollard::models::ContainerInspectResponse;
use regent_runtime::names::{MAX_LABEL, dns_label};
use regent_runtime::{HibernateMode, HomeReport, SessionRef, StartId, StartNotes, StartSpec};
use regent_types::cidr::Cidr;
use regent_types::template::Network;
use regent_types::{AgentId, ClusterId, FencingToken, HomeId, SessionName, UserName};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const SESSION: &str = "regent.session";
const START: &str = "regent.start";
const TOKEN: &str = "regent.token";
pub(crate) const AGENT: &str = "regent.agent";
pub(crate) const CLUSTER: &str = "regent.cluster";
/// Label with the [`ContainerRecord`] as JSON.
const RECORD: &str = "regent.record";
/// Label with the GPUs of a container, separated by spaces.
pub(crate) const GPUS: &str = "regent.gpus";
/// Label with the [`VolumePurpose`].
const VOLUME: &str = "regent.volume";
/// Label of a home with its [`HomeReport`] as JSON.
const HOME: &str = "regent.home";
/// Label of a volume with the [`StartSpec`] as JSON. Monitoring tools export the labels of containers, and it may hold secrets.
const SPEC: &str = "regent.spec";
/// Label of the container that holds the files of the relay, with cluster and agent.
const RELAY: &str = "regent.relay";
/// Prefix of the interfaces of the users' networks. Firewalls and network managers recognize the engine's bridges by `br-`.
pub(crate) const BRIDGE_PREFIX: &str = "br-rg";

/// Start parameters of a session that later actions need, stored as JSON in a container label.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) hibernate: HibernateMode,
    /// Container port of the session's URL, such as `3000/tcp`.
    pub(crate) port: Option<String>,
    /// Command that starts the relay. It depends on the executable that the agent had at the start.
    pub(crate) relay: Vec<String>,
    pub(crate) notes: StartNotes,
    /// Name of the container in its network.
    pub(crate) alias: Option<String>,
    /// Whether the exit code of the container is that of a watchdog.
    #[serde(default)]
    pub(crate) is_exclusive: bool,
    /// Exceptions from the packet filter, or `None` if the container has no filter.
    pub(crate) allowed_networks: Option<Vec<Cidr>>,
    /// Whether the filter also closes the internet and DNS.
    #[serde(default)]
    pub(crate) is_restricted: bool,
}

/// Session and start of a container, and the fencing token of its start. Read from its labels.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ContainerIdentity {
    pub(crate) session: SessionName,
    pub(crate) start_id: StartId,
    pub(crate) token: FencingToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumePurpose {
    /// Files of one start, removed together with it.
    Files,
    /// Marks one run of a container as ended by a hibernation.
    HibernationMarker,
    /// Marks a start as ended by a halt.
    HaltMarker,
    /// Holds the start request, from which a wake creates a pruned container again.
    Spec,
    /// A home.
    Home,
    /// Stamp of a home, whose name ends with the value, or the record of its user.
    Stamp,
}

impl VolumePurpose {
    /// Returns the label value. Existing volumes carry these values, so they must not change.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::HibernationMarker => "asleep",
            Self::HaltMarker => "halted",
            Self::Spec => "spec",
            Self::Home => "home",
            Self::Stamp => "stamp",
        }
    }
}

/// Names and selects the objects of one agent in one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    pub(crate) agent: AgentId,
    pub(crate) cluster: ClusterId,
}

impl Scope {
    /// Returns a hash of cluster and agent. It keeps names unique if several agents use one engine.
    fn tag(&self) -> String {
        let whole = dns_label(&format!("{}/{}", self.cluster, self.agent), MAX_LABEL);
        whole[whole.len() - 8..].to_owned()
    }

    /// Returns the container name of one start. The engine rejects a second container of this name.
    pub(crate) fn container(&self, session: &SessionName, start_id: StartId) -> String {
        format!("regent-{session}-{start_id}-{}", self.tag())
    }

    /// Returns the name of a volume that belongs to one start.
    pub(crate) fn volume(&self, session: &SessionName, start_id: StartId, suffix: &str) -> String {
        let suffix = dns_label(suffix, MAX_LABEL);
        format!("{}.{suffix}", self.container(session, start_id))
    }

    /// Returns the name of a home. It is the same for all agents of a cluster, which may share a storage.
    pub(crate) fn home(&self, home: HomeId) -> String {
        format!("regent-home-{home}-{}", self.cluster)
    }

    /// Returns the name of a home that has moved here from another agent of the same engine.
    pub(crate) fn second_home(&self, home: HomeId) -> String {
        format!("{}.{}", self.home(home), self.agent)
    }

    pub(crate) fn is_of_other_agent(&self, labels: &HashMap<String, String>) -> bool {
        labels
            .get(AGENT)
            .is_some_and(|agent| agent != self.agent.as_str())
    }

    /// Returns the name of the network that a user's sessions share. Those of a locked template have one of their own.
    /// A restricted session is alone in its network, because a neighbour could forward its packets.
    pub(crate) fn network(&self, spec: &StartSpec) -> String {
        if spec.network == Network::Restricted {
            return format!("regent.restricted-{}-{}", spec.home.id, self.tag());
        }
        let owner = dns_label(&spec.home_owner(), MAX_LABEL);
        // A DNS label has no dot, so this name cannot collide with the network of another owner.
        let template = spec
            .is_locked
            .then(|| format!(".{}", dns_label(spec.template.as_str(), MAX_LABEL)));
        format!("regent-{owner}{}-{}", template.unwrap_or_default(), self.tag())
    }

    /// Returns the name of the network's interface on the engine's machine.
    pub(crate) fn bridge(&self, spec: &StartSpec) -> String {
        let hash = Sha256::digest(self.network(spec));
        let number = hash[..5]
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte));
        format!("{BRIDGE_PREFIX}{number:010x}")
    }

    /// Returns the name of the container that holds the files of the relay, for one version of the executable.
    pub(crate) fn relay_holder(&self, version: &str) -> String {
        format!("regent-relay.{version}-{}", self.tag())
    }

    /// Returns the only label of such containers. Without the labels of sessions, listings do not inspect them.
    pub(crate) fn relay_label(&self) -> (String, String) {
        (RELAY.to_owned(), format!("{}/{}", self.cluster, self.agent))
    }

    /// Returns a label filter for the agent's objects, of one session or of all.
    pub(crate) fn filter(&self, session: Option<&SessionName>) -> HashMap<String, Vec<String>> {
        let mut labels = vec![
            format!("{AGENT}={}", self.agent),
            format!("{CLUSTER}={}", self.cluster),
        ];
        labels.extend(session.map(|session| format!("{SESSION}={session}")));
        HashMap::from([("label".to_owned(), labels)])
    }

    /// Like [`Scope::filter`], but only for volumes of one purpose.
    pub(crate) fn filter_volumes(
        &self,
        session: Option<&SessionName>,
        purpose: VolumePurpose,
    ) -> HashMap<String, Vec<String>> {
        let mut filter = self.filter(session);
        let labels = filter.entry("label".to_owned()).or_default();
        labels.push(format!("{VOLUME}={}", purpose.as_str()));
        filter
    }

    fn labels(&self) -> HashMap<String, String> {
        HashMap::from([
            (AGENT.to_owned(), self.agent.to_string()),
            (CLUSTER.to_owned(), self.cluster.to_string()),
        ])
    }

    pub(crate) fn container_labels(
        &self,
        spec: &StartSpec,
        record: &ContainerRecord,
    ) -> HashMap<String, String> {
        let mut labels = self.labels();
        let record = serde_json::to_string(record).expect("maps with text keys are valid JSON");
        labels.extend([
            (SESSION.to_owned(), spec.session.to_string()),
            (START.to_owned(), spec.start_id.to_string()),
            (TOKEN.to_owned(), spec.token.to_string()),
            ("regent.user".to_owned(), spec.user.to_string()),
            ("regent.template".to_owned(), spec.template.to_string()),
            (RECORD.to_owned(), record),
            // Otherwise the container would inherit this label from its image.
            (GPUS.to_owned(), String::new()),
        ]);
        labels
    }

    /// Returns the labels of a volume that belongs to one start.
    pub(crate) fn volume_labels(
        &self,
        session: &SessionRef,
        purpose: VolumePurpose,
    ) -> HashMap<String, String> {
        let mut labels = self.labels();
        labels.extend([
            (SESSION.to_owned(), session.session.to_string()),
            (START.to_owned(), session.start_id.to_string()),
            (VOLUME.to_owned(), purpose.as_str().to_owned()),
        ]);
        labels
    }

    /// Returns the labels of the volume that holds a start request.
    pub(crate) fn spec_labels(&self, spec: &StartSpec) -> HashMap<String, String> {
        let mut labels = self.volume_labels(&spec.session_ref(), VolumePurpose::Spec);
        let json = serde_json::to_string(spec).expect("maps with text keys are valid JSON");
        labels.insert(SPEC.to_owned(), json);
        labels
    }

    /// Returns the labels of a home.
    pub(crate) fn home_labels(&self, home: &HomeReport) -> HashMap<String, String> {
        let mut labels = self.labels();
        labels.extend([
            ("regent.user".to_owned(), home.user.to_string()),
            (HOME.to_owned(), serde_json::json!(home).to_string()),
            (VOLUME.to_owned(), VolumePurpose::Home.as_str().to_owned()),
        ]);
        labels
    }

    pub(crate) fn stamp_labels(&self) -> HashMap<String, String> {
        let mut labels = self.labels();
        labels.insert(VOLUME.to_owned(), VolumePurpose::Stamp.as_str().to_owned());
        labels
    }

    pub(crate) fn network_labels(&self, user: &UserName) -> HashMap<String, String> {
        let mut labels = self.labels();
        labels.insert("regent.user".to_owned(), user.to_string());
        labels
    }
}

/// Reads the start that an object belongs to.
pub(crate) fn start_of(labels: &HashMap<String, String>) -> Option<StartId> {
    labels.get(START)?.parse().ok()
}

/// Returns whether a volume has this purpose for one start of a session.
pub(crate) fn is_volume_of(
    labels: &HashMap<String, String>,
    session: &SessionName,
    start_id: StartId,
    purpose: VolumePurpose,
) -> bool {
    labels.get(VOLUME).is_some_and(|own| own == purpose.as_str())
        && labels.get(SESSION).is_some_and(|own| own == session.as_str())
        && start_of(labels) == Some(start_id)
}

/// Reads the start request that a volume holds. Returns `None` for other volumes.
pub(crate) fn spec_of(labels: &HashMap<String, String>) -> Option<StartSpec> {
    serde_json::from_str(labels.get(SPEC)?).ok()
}

/// Reads the description of a home. Returns `None` for other volumes.
pub(crate) fn home_of(labels: &HashMap<String, String>) -> Option<HomeReport> {
    serde_json::from_str(labels.get(HOME)?).ok()
}

/// Reads the identity of a container. Returns `None` if Regent did not create it.
pub(crate) fn identity(labels: &HashMap<String, String>) -> Option<ContainerIdentity> {
    Some(ContainerIdentity {
        session: SessionName::new(labels.get(SESSION)?).ok()?,
        start_id: start_of(labels)?,
        token: FencingToken(labels.get(TOKEN)?.parse().ok()?),
    })
}

/// Returns the name of the volume that records the user of a home's volume.
pub(crate) fn home_user(home: &str) -> String {
    format!("regent-home-user.{home}")
}

/// Reads the record that was stored at the start of a container.
pub(crate) fn record(container: &ContainerInspectResponse) -> Option<ContainerRecord> {
    let labels = container.config.as_ref()?.labels.as_ref()?;
    serde_json::from_str(labels.get(RECORD)?).ok()
}

/// Reads the GPUs with which a container was created.
pub(crate) fn gpus(container: &ContainerInspectResponse) -> Vec<&str> {
    let config = container.config.as_ref();
    let label = config.and_then(|config| config.labels.as_ref()?.get(GPUS));
    label.map_or_else(Vec::new, |label| label.split_whitespace().collect())
}

/// Folder with the executable and its libraries in every container.
pub(crate) const RELAY_FOLDER: &str = "/.regent";
/// Path of the executable in the agent's own image.
pub(crate) const REGENT_PATH: &str = "/usr/local/bin/regent";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_differ_by_session_start_agent_and_cluster() {
        let scope = |agent: &str, cluster: &str| Scope {
            agent: AgentId::new(agent).unwrap(),
            cluster: ClusterId::new(cluster).unwrap(),
        };
        let session = |name: &str| SessionName::new(name).unwrap();
        let one = scope("a", "c1");
        let mut names = vec![
            one.container(&session("s-1"), StartId::new(1, 1)),
            one.container(&session("s-1"), StartId::new(1, 2)),
            one.container(&session("s-2"), StartId::new(1, 1)),
            scope("b", "c1").container(&session("s-1"), StartId::new(1, 1)),
            scope("a", "c2").container(&session("s-1"), StartId::new(1, 1)),
            one.volume(&session("s-1"), StartId::new(1, 1), "home"),
            one.volume(&session("s-1"), StartId::new(1, 1), "Home"),
        ];
        for name in &names {
            assert!(
                name.bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.')),
                "{name}"
            );
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 7);
    }
}
