//! Records about the cluster as a whole. Each of these tables has at most one row.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::keys::{CertificateWithKey, Keyring};
use regent_types::level::Since;
use regent_types::{ClusterId, HomeId, NodeId, Revision, StoreId};
use serde::{Deserialize, Serialize};

pub use super::recovery_key::{KeyPart, RecoveryKey};
use crate::record::{ClientSecret, Quota};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// Identity of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Unique id. A restore creates a new one.
    pub id: ClusterId,
    /// Highest feature level that operations may use.
    pub feature_level: u32,
    /// Created with the keyring or the first store, and kept by each restore.
    pub recovery_key: Option<RecoveryKey>,
    /// True once an admin has asked for that key.
    pub is_key_fetched: bool,
    /// The CA, if the nodes issue their own certificates.
    pub keyring: Option<Box<Keyring>>,
    /// Revision of the last rotation of the keys; 0 if there was none.
    pub rotated_at: Revision,
    /// Members that have not yet stored the keyring of the last rotation.
    pub awaiting_keyring: BTreeSet<NodeId>,
    /// Names and certificate for browsers.
    pub browser_access: Option<Box<BrowserAccess>>,
    /// Limits of users with the role `user`, as far as their own quota sets none.
    pub default_quota: Quota,
    /// Budget of all records in bytes, if an admin has set one.
    #[serde(with = "Since::<3>")]
    pub budget: Option<u64>,
}

impl Record for Cluster {
    type Key = ();

    fn key(&self) {}

    fn subject(&self) -> String {
        self.id.to_string()
    }
}

impl Correct for Cluster {}

/// Names and certificate under which browsers reach the cluster. Its times are those of wall clocks, like those in certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrowserAccess {
    /// Choices of the admin.
    pub settings: BrowserSettings,
    /// Certificate that the nodes present.
    pub certificate: Option<CertificateWithKey>,
    /// True if the settings or the keys have changed since that certificate was ordered.
    pub is_outdated: bool,
    /// Key for the next orders.
    pub issuer_key: Option<IssuerKey>,
    /// Last order, unless it has succeeded.
    pub order: Option<Order>,
}

/// Settings of the access for browsers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrowserSettings {
    /// Origin of the web console.
    pub console_url: String,
    /// Domain of the sessions, without scheme and port.
    pub session_domain: String,
    /// Source of the certificate.
    pub source: CertificateSource,
}

/// Source of the certificate for browsers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateSource {
    /// A reverse proxy, or files of the nodes.
    External,
    /// An admin has provided it.
    Own(CertificateWithKey),
    /// The leader signs it with a CA for only these names.
    Trial,
    /// The leader orders it.
    Acme(AcmeService),
}

/// See [`regent_types::browser_access::AcmeSettings`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct AcmeService {
    pub directory: String,
    pub email: String,
    pub ca: Option<String>,
    pub dns_delay_ms: u64,
}

/// Key with which the leader gets certificates for browsers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IssuerKey {
    /// The CA of [`CertificateSource::Trial`].
    TrialCa(CertificateWithKey),
    /// Credentials of an ACME account, as JSON.
    AcmeAccount(ClientSecret),
}

/// An attempt to get a certificate for browsers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Revision at which it began.
    pub id: Revision,
    /// Milliseconds since 1970 at which it began.
    pub began_at: u64,
    /// Number of attempts since the last success, from 1.
    pub attempt: u32,
    /// Error of the last attempt that has ended.
    pub error: Option<String>,
}

/// Origin of a restored or recovered cluster. Only the latest restore is recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Ids of its former clusters, newest first. Agents of a former cluster may connect to the new one.
    pub from: Vec<ClusterId>,
    /// Time of the restore.
    pub at: Timestamp,
    /// Revision of the restore. All revisions of former clusters are lower.
    pub revision: Revision,
    /// Last revision of the state from which it was restored.
    pub state_revision: Revision,
    /// No lease is granted before this time. `None` if the operator confirmed that the old cluster is dead.
    pub no_lease_before: Option<Deadline>,
    /// Last state whose homes the restored one includes. Only later manifests are adopted.
    pub base: StateVersion,
    /// Stores that may have newer saves than the state, each with its last known place. Homes wait for them.
    pub awaited_stores: BTreeMap<StoreId, String>,
    /// Stores that were read or given up.
    pub finished_stores: BTreeSet<StoreId>,
    /// Homes from before the restore that were deleted since. No manifest brings them back.
    pub deleted_homes: BTreeSet<HomeId>,
    /// True until an admin has confirmed the accounts of the backup. Nobody can log in until then.
    #[serde(with = "Since::<3>")]
    pub awaits_confirmation: bool,
}

impl Record for Restored {
    type Key = ();

    fn key(&self) {}

    fn subject(&self) -> String {
        self.cluster.to_string()
    }
}

impl Correct for Restored {
    fn correct(&mut self, correction: Correction) {
        self.at.correct(correction);
        self.no_lease_before.correct(correction);
    }
}

/// The state of a cluster at one revision. A restored cluster has higher revisions than all earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct StateVersion {
    pub cluster: ClusterId,
    pub revision: Revision,
}
