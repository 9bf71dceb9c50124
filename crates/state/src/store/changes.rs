//! The format of a change set: the records that one operation has changed, and its events.
//!
//! A set has only the last version of each record. Large parts that each node already has are references: to the state before the
//! set, or to one of its own puts.

use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::level::Since;
use regent_types::{CommandId, HomeId, Revision, TokenId};
use serde::{Deserialize, Serialize};

use super::idempotency::RecordedResult;
use super::tables::{AnyKey, AnyRecord, EventKind, Tables};
use crate::outcome::Applied;
use crate::record::{Agent, Command, CommandState, Rollout, Saves, Session};
use crate::usage::NewUsage;

/// Position in [`ChangeSet::puts`].
pub(crate) type PutIndex = usize;

/// The difference between two states.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangeSet {
    /// Digest of the state on which the operation was evaluated.
    pub(crate) parent: u64,
    pub(crate) revision: Revision,
    /// Cluster time in milliseconds.
    pub(crate) now: u64,
    pub(crate) time_offset: i64,
    pub(crate) last_home: HomeId,
    pub(crate) removals: Vec<AnyKey>,
    pub(crate) puts: Vec<Put>,
    /// New usage of the agents and users that have no other change.
    pub(crate) usages: Vec<NewUsage>,
    /// Idempotency keys to remove.
    pub(crate) removed_results: Vec<[u8; 16]>,
    pub(crate) results: Vec<RecordedResult<NewResult>>,
    /// See [`Event::actor`](crate::Event::actor). Empty without events.
    pub(crate) actor: String,
    pub(crate) token: Option<TokenId>,
    pub(crate) events: Vec<NewEvent>,
}

/// A record that is created or replaced.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Put {
    Whole(AnyRecord),
    /// A session without the text of its manifest.
    Session(Arc<Session>, ManifestSource),
    #[serde(serialize_with = "Since::<3>::variant")]
    Command(Box<CommandChange>),
    #[serde(serialize_with = "Since::<3>::variant")]
    Short(ShortRecord),
}

/// Feature level from which sets leave out the texts of commands, and other large parts that the state before them has.
pub(crate) const SHORT_FORMS_LEVEL: u32 = 3;

/// A version of a record without a large part that the state before the set has: the metadata of an agent, the snapshots of a home, or the plan of a rollout.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShortRecord(AnyRecord);

impl ShortRecord {
    /// Returns `None` unless `stored` has the large part of `record`.
    pub(crate) fn between(stored: &AnyRecord, record: &AnyRecord) -> Option<Self> {
        match (stored, record) {
            (AnyRecord::Agent(stored), AnyRecord::Agent(agent)) if stored.metadata == agent.metadata => {
                let mut short = Agent::clone(agent);
                short.metadata = ArcStr::new();
                Some(Self(AnyRecord::Agent(Arc::new(short))))
            }
            (AnyRecord::Saves(stored), AnyRecord::Saves(saves))
                if stored.history.snapshots == saves.history.snapshots
                    && stored.history.automatic == saves.history.automatic =>
            {
                let mut short = Saves::clone(saves);
                short.history.snapshots.clear();
                short.history.automatic.clear();
                Some(Self(AnyRecord::Saves(Arc::new(short))))
            }
            (AnyRecord::Rollout(stored), AnyRecord::Rollout(rollout)) if stored.plan == rollout.plan => {
                let mut short = Rollout::clone(rollout);
                short.plan = Arc::default();
                Some(Self(AnyRecord::Rollout(Arc::new(short))))
            }
            _ => None,
        }
    }

    /// Undoes [`Self::between`]. Returns `None` if the tables lack the record.
    pub(crate) fn complete(self, tables: &Tables) -> Option<AnyRecord> {
        let mut record = self.0;
        match &mut record {
            AnyRecord::Agent(agent) => {
                let stored = tables.agent(&agent.id)?;
                Arc::make_mut(agent).metadata = stored.metadata.clone();
            }
            AnyRecord::Saves(saves) => {
                let stored = &tables.saves(&saves.id)?.history;
                let history = &mut Arc::make_mut(saves).history;
                history.snapshots.clone_from(&stored.snapshots);
                history.automatic.clone_from(&stored.automatic);
            }
            AnyRecord::Rollout(rollout) => {
                let stored = tables.rollout(&rollout.name)?;
                Arc::make_mut(rollout).plan = stored.plan.clone();
            }
            _ => return None,
        }
        Some(record)
    }
}

/// A version of a custom command, without the texts that the state before the set has: the payload, and the result if it has one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CommandChange(Command);

impl CommandChange {
    /// Returns `None` unless `stored` has the texts of `command`.
    pub(crate) fn between(stored: &Command, command: &Command) -> Option<Box<Self>> {
        let has_same_result =
            !matches!(stored.state, CommandState::Completed { .. }) || stored.state == command.state;
        if stored.custom()?.json != command.custom()?.json || !has_same_result {
            return None;
        }
        let mut change = command.clone();
        change.custom_mut()?.json = ArcStr::new();
        if let (CommandState::Completed { .. }, CommandState::Completed { result, .. }) =
            (&stored.state, &mut change.state)
        {
            *result = Box::default();
        }
        Some(Box::new(Self(change)))
    }

    pub(crate) fn id(&self) -> &CommandId {
        &self.0.id
    }

    /// Undoes [`Self::between`]. Both versions then share the payload in memory.
    pub(crate) fn with_texts_of(self, stored: &Command) -> Command {
        let mut command = self.0;
        if let (Some(custom), Some(stored)) = (command.custom_mut(), stored.custom()) {
            custom.json = stored.json.clone();
        }
        if matches!(stored.state, CommandState::Completed { .. }) {
            command.state = stored.state.clone();
        }
        command
    }
}

/// Record that has the manifest of a session, in the state before the set.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum ManifestSource {
    /// The session of the same name.
    Session,
    Template,
    /// The session of the same name, which also has the metadata.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    SessionWithMetadata,
}

/// Result for an idempotency key. All variants but the first mean the [`Outcome`](crate::Outcome) of the same name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NewResult {
    Whole(Applied),
    Record(PutIndex),
    Created(PutIndex),
    SessionAction(PutIndex, Option<CommandId>),
}

/// An event. Its id follows from the revision and its position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NewEvent {
    pub(crate) kind: EventKind,
    pub(crate) record: EventRecord,
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum EventRecord {
    Put(PutIndex),
    /// A record that was removed, only read, or changed again afterwards.
    Whole(AnyRecord),
    /// Such a version of a custom command. If the set creates that command, its put has the texts.
    #[serde(serialize_with = "Since::<3>::variant")]
    Command(Box<CommandChange>),
    /// Such a version of an agent, or of the saves of a home.
    #[serde(serialize_with = "Since::<3>::variant")]
    Short(ShortRecord),
}

/// Returns the digest of the state after the change set with these bytes. They contain the previous digest.
pub(crate) fn digest_after(changes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(changes)
}
