//! The list of all tables and of all kinds of events.
//!
//! Snapshots, change sets, events, results and time corrections follow from these lists. Their positions are stored, so lines
//! are only appended. A new line begins with an attribute that names its [level](regent_types::level).

use std::borrow::Borrow;
use std::sync::Arc;

use imbl::OrdMap;
use regent_types::level::Since;
use regent_types::{Code, Revision};
use serde::{Deserialize, Serialize};

use super::index::Indexes;
use super::index::load::Load;
use super::record::Record;
use crate::record;
use crate::time::{Correct, Correction};
use crate::usage::NewUsage;

/// Declares the tables. Each line is `Kind(Type) in table [, getter]: "noun", error code [, index update];`.
macro_rules! tables {
    ($($(#[since($since:literal, $unit_since:literal)])? $kind:ident($type:ty) in $table:ident $(, $get:ident)?: $noun:literal, $code:ident $(, $index:path)?;)*) => {
        /// All tables. Cheap to clone.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct Tables {
            $($table: OrdMap<<$type as Record>::Key, Arc<$type>>,)*
            /// Sum of [`Record::memory`] in each table.
            pub(crate) memory: [u64; RecordKind::ALL.len()],
        }

        /// A record of any table.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "the names say everything")]
        pub enum AnyRecord {
            $($(#[serde(serialize_with = $since)])? $kind(Arc<$type>),)*
        }

        /// The key of a record of any table.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(crate) enum AnyKey {
            $($(#[serde(serialize_with = $since)])? $kind(<$type as Record>::Key),)*
        }

        /// Identifies a table.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "the names say everything")]
        pub enum RecordKind {
            $($(#[serde(serialize_with = $unit_since)])? $kind,)*
        }

        impl Tables {
            $(
                #[doc = concat!("Returns every ", $noun, ".")]
                pub fn $table(&self) -> &OrdMap<<$type as Record>::Key, Arc<$type>> {
                    &self.$table
                }

                $(
                    #[doc = concat!("Returns a ", $noun, ".")]
                    pub fn $get(&self, key: &<$type as Record>::Key) -> Option<&Arc<$type>> {
                        self.$table.get(key)
                    }
                )?
            )*

            /// Returns the number of records in all tables.
            pub(crate) fn rows(&self) -> usize {
                [$(self.$table.len()),*].iter().sum()
            }

            /// Returns the records of a table.
            pub(crate) fn records(&self, kind: RecordKind) -> Box<dyn Iterator<Item = AnyRecord> + Send + '_> {
                match kind {
                    $(RecordKind::$kind => Box::new(self.$table.values().cloned().map(AnyRecord::$kind)),)*
                }
            }

            /// Like [`Tables::insert`], for a record of any table.
            pub(crate) fn insert_any(&mut self, record: AnyRecord, indexes: &mut Indexes) {
                match record {
                    $(AnyRecord::$kind(record) => drop(self.insert(&record, indexes)),)*
                }
            }

            /// Like [`Tables::remove`], for a record of any table.
            pub(super) fn remove_any(&mut self, key: &AnyKey, indexes: &mut Indexes) {
                match key {
                    $(AnyKey::$kind(key) => drop(self.remove::<$type>(key, indexes)),)*
                }
            }

            /// Returns a record of any table.
            pub(crate) fn get_any(&self, key: &AnyKey) -> Option<AnyRecord> {
                match key {
                    $(AnyKey::$kind(key) => self.$table.get(key).cloned().map(AnyRecord::$kind),)*
                }
            }
        }

        impl AnyRecord {
            /// Returns the name or id by which events refer to the record.
            pub fn subject(&self) -> String {
                match self {
                    $(Self::$kind(record) => record.subject(),)*
                }
            }

            pub(crate) fn key(&self) -> AnyKey {
                match self {
                    $(Self::$kind(record) => AnyKey::$kind(record.key()),)*
                }
            }
        }

        impl Correct for AnyRecord {
            fn correct(&mut self, correction: Correction) {
                match self {
                    $(Self::$kind(record) => Arc::make_mut(record).correct(correction),)*
                }
            }
        }

        impl RecordKind {
            /// All tables, in the order of the list.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the word for a record of this table in messages.
            pub fn noun(self) -> &'static str {
                match self {
                    $(Self::$kind => $noun,)*
                }
            }

            /// Returns the error code for a record that does not exist.
            pub fn not_found(self) -> Code {
                match self {
                    $(Self::$kind => Code::$code,)*
                }
            }
        }

        $(
            impl Stored for $type {
                const KIND: RecordKind = RecordKind::$kind;

                fn table(tables: &Tables) -> &OrdMap<Self::Key, Arc<Self>> {
                    &tables.$table
                }

                fn into_any(self: Arc<Self>) -> AnyRecord {
                    AnyRecord::$kind(self)
                }

                fn from_any(any: &AnyRecord) -> Option<&Arc<Self>> {
                    if let AnyRecord::$kind(record) = any { Some(record) } else { None }
                }
            }

            impl Writable for $type {
                fn table_mut(tables: &mut Tables) -> &mut OrdMap<Self::Key, Arc<Self>> {
                    &mut tables.$table
                }

                fn any_key(key: Self::Key) -> AnyKey {
                    AnyKey::$kind(key)
                }

                $(
                    fn index(indexes: &mut Indexes, old: Option<&Self>, new: Option<&Arc<Self>>) {
                        // An index takes the record or its `Arc`.
                        $index(indexes, old, new.map(Borrow::borrow));
                    }
                )?
            }
        )*
    };
}

tables! {
    Cluster(record::Cluster) in clusters: "cluster", Internal;
    Restored(record::Restored) in restores: "restore", Internal;
    Member(record::Member) in members, member: "member", MemberNotFound;
    User(record::User) in users, user: "user", UserNotFound;
    Token(record::ApiToken) in tokens, token: "token", TokenNotFound, Indexes::change_token;
    Template(record::Template) in templates, template: "template", TemplateNotFound;
    Agent(record::Agent) in agents, agent: "agent", AgentNotFound, Indexes::change_agent;
    Session(record::Session) in sessions, session: "session", SessionNotFound, Indexes::change_session;
    Command(record::Command) in commands, command: "command", CommandNotFound, Indexes::change_command;
    Lease(record::Lease) in leases, lease: "lease", LeaseNotFound, Indexes::change_lease;
    Candidate(record::Candidate) in candidates: "candidate", LeaseNotFound, Indexes::change_candidate;
    LeasePrefix(record::LeasePrefix) in lease_prefixes: "lease prefix", LeasePrefixNotFound;
    Provider(record::IdentityProvider) in providers, provider: "identity provider", ProviderNotFound;
    Home(record::Home) in homes, home: "home", HomeNotFound, Indexes::change_home;
    Saves(record::Saves) in all_saves, saves: "snapshot", SnapshotNotFound, Indexes::change_saves;
    Repository(record::Repository) in repositories, repository: "repository", Internal;
    Origin(record::Origin) in origins, origin: "reserved session name", Internal, Indexes::change_origin;
    #[since("Since::<2>::variant", "Since::<2>::unit_variant")]
    Secret(record::Secret) in secrets, secret: "secret", SecretNotFound;
    #[since("Since::<3>::variant", "Since::<3>::unit_variant")]
    Rollout(record::Rollout) in rollouts, rollout: "rollout", RolloutNotFound, Indexes::change_rollout;
    #[since("Since::<3>::variant", "Since::<3>::unit_variant")]
    Recipient(record::Recipient) in recipients: "agent of a rollout", Internal, Indexes::change_recipient;
}

/// Declares the kinds of events. Each line is `Kind = "name" [removal],`.
macro_rules! event_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal $($mark:ident)?,)*) => {
        /// Kind of a change. [`Event::name`](crate::Event::name) returns its name in the API, such as `session.running`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "the names say everything")]
        pub enum EventKind {
            $($(#[$doc])* $kind,)*
        }

        impl EventKind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name in the API without the state.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// Returns true if the API shows the event without its record.
            pub fn is_removal(self) -> bool {
                match self {
                    $(Self::$kind => event_kinds!(@is $($mark)?),)*
                }
            }
        }
    };
    (@is removal) => { true };
    (@is) => { false };
}

event_kinds! {
    SessionCreated = "session.created",
    /// Anything but the state changed.
    SessionUpdated = "session.updated",
    /// The state changed.
    SessionState = "session.state",
    SessionDeleted = "session.deleted" removal,
    AgentRegistered = "agent.registered",
    AgentUpdated = "agent.updated",
    /// The first replica connected.
    AgentOnline = "agent.online",
    /// The last replica disconnected.
    AgentOffline = "agent.offline",
    /// Another replica connected, or a connection was superseded.
    AgentConnected = "agent.connected",
    /// One of several replicas disconnected.
    AgentDisconnected = "agent.disconnected",
    /// The agent was cordoned, uncordoned or drained.
    AgentScheduling = "agent.scheduling",
    AgentDeleted = "agent.deleted" removal,
    CommandCreated = "command.created",
    /// The state changed.
    CommandStatus = "command.status",
    CommandDeleted = "command.deleted" removal,
    LeaseGranted = "lease.granted",
    LeaseReleased = "lease.released" removal,
    LeaseExpired = "lease.expired" removal,
    /// The lease was taken from its holder. Unless it was also ended, `LeaseExpired` follows when its TTL is over.
    LeaseForceReleased = "lease.force_released" removal,
    /// The template was created or updated.
    TemplateApplied = "template.applied",
    TemplateDeleted = "template.deleted" removal,
    UserCreated = "user.created",
    UserUpdated = "user.updated",
    UserDeleted = "user.deleted" removal,
    TokenCreated = "token.created",
    /// An agent has connected with a newer token, so this one will expire.
    TokenReplaced = "token.replaced",
    /// The token was revoked or has expired.
    TokenDeleted = "token.deleted" removal,
    /// A candidate joined the queue, or waits through another process.
    LeaseQueued = "lease.queued",
    /// A candidate left the queue without getting the lease.
    LeaseLeft = "lease.left",
    MemberAdded = "member.added",
    /// The member's addresses changed.
    MemberUpdated = "member.updated",
    MemberRemoved = "member.removed",
    ClusterRestored = "cluster.restored",
    ClusterTransferRequested = "cluster.transfer_requested",
    ClusterBackupRequested = "cluster.backup_requested",
    ClusterTimeCorrected = "cluster.time_corrected",
    /// The prefix was reserved, or its holders changed.
    LeasePrefixSet = "lease.prefix_set",
    LeasePrefixDeleted = "lease.prefix_deleted" removal,
    /// A user reached pages, ports, the log, a program or files of the session. The reason says which.
    SessionAccessed = "session.accessed",
    /// The identity provider was created or replaced.
    ProviderApplied = "provider.applied",
    ProviderDeleted = "provider.deleted" removal,
    HomeCreated = "home.created",
    HomeUpdated = "home.updated",
    HomeDeleted = "home.deleted" removal,
    /// An admin has ended the wait after a restore.
    ClusterUnfrozen = "cluster.unfrozen",
    /// A save or a move has made progress.
    HomeSaves = "home.saves",
    HomeSavesDeleted = "home.saves_deleted" removal,
    /// A user has exported the home, or has read its key. The reason says which.
    HomeAccessed = "home.accessed",
    HomeSaveRequested = "home.save_requested",
    HomeSaved = "home.saved",
    /// A save, restore or rescue has failed.
    HomeJobFailed = "home.job_failed",
    HomeSnapshotCreated = "home.snapshot_created",
    HomeSnapshotDeleted = "home.snapshot_deleted",
    HomeRevertRequested = "home.revert_requested",
    /// The home has an earlier save as its current state: on request, or after a loss.
    HomeReverted = "home.reverted",
    HomeMoved = "home.moved",
    HomeCopied = "home.copied",
    HomeAssigned = "home.assigned",
    HomeTrashed = "home.trashed",
    HomeUndeleted = "home.undeleted",
    ClusterRecoveryKeyRead = "cluster.recovery_key_read",
    /// A restored cluster has taken the record from a store.
    HomeRecovered = "home.recovered",
    ClusterStoreRead = "cluster.store_read",
    ClusterStoreGivenUp = "cluster.store_given_up",
    ClusterKeysRotated = "cluster.keys_rotated",
    ClusterBrowserAccessSet = "cluster.browser_access_set",
    ClusterCertificateOrdered = "cluster.certificate_ordered",
    ClusterDefaultQuotaSet = "cluster.default_quota_set",
    /// A login was renewed, or can no longer be renewed. The reason says which.
    TokenUpdated = "token.updated",
    /// The secret was created, or has a new value.
    #[serde(serialize_with = "Since::<2>::unit_variant")]
    SecretSet = "secret.set",
    #[serde(serialize_with = "Since::<2>::unit_variant")]
    SecretDeleted = "secret.deleted" removal,
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    ClusterAccountsConfirmed = "cluster.accounts_confirmed",
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    ClusterBudgetSet = "cluster.budget_set",
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    CommandProgress = "command.progress",
    /// The command was cancelled, has expired or has timed out while it was handed out. The reason says which.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    CommandStopRequested = "command.stop_requested",
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    RolloutCreated = "rollout.created",
    /// The status changed.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    RolloutStatus = "rollout.status",
    /// The rollout was retried while it ran, or its last command has ended after a cancel.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    RolloutUpdated = "rollout.updated",
    /// The rollout was deleted with its commands.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    RolloutDeleted = "rollout.deleted" removal,
}

impl AnyRecord {
    /// Returns the record without the parts that events omit: icons, manifests and payloads of rollouts are large, and the values of variables and
    /// secrets are private.
    pub(crate) fn for_event(mut self) -> Self {
        if let Self::Session(session) = &mut self {
            *session = Arc::new(session.without_manifest());
        }
        if let Self::Template(template) = &mut self {
            Arc::make_mut(template).settings.icon = None;
        }
        if let Self::Secret(secret) = &mut self {
            *secret = Arc::new(secret.without_value());
        }
        if let Self::Rollout(rollout) = &mut self {
            Arc::make_mut(&mut Arc::make_mut(rollout).plan).payload = arcstr::ArcStr::new();
        }
        self
    }

    /// Returns a copy without hashes of passwords, keys and client secrets, if the record has any. A quiet cluster keeps its events
    /// without end. Unlike [`Self::for_event`], only the leader calls this, so nodes of all versions store the same event.
    pub(crate) fn without_credentials(&self) -> Option<Self> {
        let mut copy = self.clone();
        match &mut copy {
            Self::User(user) if user.password_hash.is_some() => Arc::make_mut(user).password_hash = None,
            Self::Provider(provider) => {
                let provider = Arc::make_mut(provider);
                // Events still show that there is a secret.
                let secrets = provider
                    .client_secret
                    .iter_mut()
                    .chain(&mut provider.device_client_secret);
                secrets.for_each(|secret| secret.0.clear());
            }
            Self::Cluster(cluster) => {
                let cluster = Arc::make_mut(cluster);
                (cluster.recovery_key, cluster.keyring, cluster.browser_access) = (None, None, None);
            }
            _ => return None,
        }
        Some(copy)
    }
}

/// A record with a table in the list.
pub trait Stored: Record {
    /// Identifies the table.
    const KIND: RecordKind;

    /// Returns the table.
    fn table(tables: &Tables) -> &OrdMap<Self::Key, Arc<Self>>;

    /// Wraps the record.
    fn into_any(self: Arc<Self>) -> AnyRecord;

    /// Returns the wrapped record if it has this type.
    fn from_any(any: &AnyRecord) -> Option<&Arc<Self>>;
}

/// Write access to a table, for the store.
pub(crate) trait Writable: Stored {
    fn table_mut(tables: &mut Tables) -> &mut OrdMap<Self::Key, Arc<Self>>;

    fn any_key(key: Self::Key) -> AnyKey;

    /// Updates the indexes for a record that was created, changed or deleted.
    fn index(_: &mut Indexes, _old: Option<&Self>, _new: Option<&Arc<Self>>) {}
}

impl Tables {
    /// Creates or replaces a record and updates the indexes. Returns the previous record.
    pub(crate) fn insert<R: Writable>(&mut self, record: &Arc<R>, indexes: &mut Indexes) -> Option<Arc<R>> {
        let old = R::table_mut(self).insert(record.key(), record.clone());
        self.count_memory(old.as_deref(), Some(&**record));
        R::index(indexes, old.as_deref(), Some(record));
        old
    }

    /// Deletes a record and updates the indexes.
    pub(crate) fn remove<R: Writable>(&mut self, key: &R::Key, indexes: &mut Indexes) -> Option<Arc<R>> {
        let old = R::table_mut(self).remove(key)?;
        self.count_memory(Some(&*old), None);
        R::index(indexes, Some(&old), None);
        Some(old)
    }

    pub(super) fn count_memory<R: Stored>(&mut self, old: Option<&R>, new: Option<&R>) {
        let sum = &mut self.memory[R::KIND as usize];
        *sum = *sum + new.map_or(0, R::memory) - old.map_or(0, R::memory);
    }

    /// Sets the usage of an agent or user. Changes the record in place, because each change of a session can cause this.
    pub(super) fn set_usage(&mut self, usage: &NewUsage, revision: Revision, indexes: &mut Indexes) {
        match usage {
            NewUsage::Agent(id, usage) => {
                if let Some(agent) = self.agents.get_mut(id).map(Arc::make_mut) {
                    let before = Load::of(agent);
                    agent.allocated = *usage;
                    agent.changed = revision;
                    indexes.change_load(before, Load::of(agent));
                }
            }
            NewUsage::User(name, usage) => {
                if let Some(user) = self.users.get_mut(name).map(Arc::make_mut) {
                    user.used = *usage;
                    user.changed = revision;
                }
            }
        }
    }

    /// Returns the tables without records.
    pub fn empty_tables(&self) -> impl Iterator<Item = RecordKind> {
        let all = RecordKind::ALL.iter().copied();
        all.filter(|kind| self.records(*kind).next().is_none())
    }

    /// Returns all records, in the order of the tables.
    pub(crate) fn all(&self) -> impl Iterator<Item = AnyRecord> {
        RecordKind::ALL.iter().flat_map(|kind| self.records(*kind))
    }
}
