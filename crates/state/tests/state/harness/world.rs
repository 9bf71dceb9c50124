//! A state with its log and clock.
//!
//! After each operation it checks the invariants of the state, and that a rejection changed nothing. [`World::verify`]
//! checks that replicas reach the same state.

use std::fmt::Write as _;
use std::sync::Arc;

use regent_state::record::{ChangePosition, Command};
use regent_state::{
    Applied, Caller, EventId, Idempotency, Leadership, Meta, Operation, Rejection, Request, RestoreOptions,
    State,
};
use regent_types::{AgentId, NodeId, Revision};

use super::{show, step};

/// Start time of all stories. Output shows times relative to it.
pub(crate) const BEGIN: u64 = 1_700_000_000_000;

pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) now: u64,
    pub(crate) leadership: Leadership,
    pub(crate) caller: Caller,
    pub(crate) idempotency: Option<Idempotency>,
    /// Skips the checks after each operation, which are slow in long stories.
    pub(crate) is_unchecked: bool,
    /// State before the first entry of the log.
    first: State,
    log: Vec<(Meta, Vec<u8>)>,
    outcomes: Vec<Applied>,
    snapshot: Option<(usize, Vec<Vec<u8>>)>,
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

impl World {
    pub(crate) fn new() -> Self {
        Self {
            state: State::new(),
            now: BEGIN,
            leadership: Leadership {
                term: 1,
                node: NodeId(1),
            },
            caller: Caller::Node(NodeId(1)),
            idempotency: None,
            is_unchecked: false,
            first: State::new(),
            log: Vec::new(),
            outcomes: Vec::new(),
            snapshot: None,
        }
    }

    /// Returns a world that continues from the state of another one, with an empty log.
    pub(crate) fn on(other: &Self) -> Self {
        Self {
            first: other.state.clone(),
            state: other.state.clone(),
            now: other.now,
            is_unchecked: other.is_unchecked,
            ..Self::new()
        }
    }

    /// Replaces the cluster by one that is restored from a backup. Its only member is node 1000.
    pub(crate) fn restore(&mut self, backup: &State) {
        self.verify();
        let successor = regent_state::Successor {
            cluster: format!("after{}", self.state.revision()).parse().unwrap(),
            node: NodeId(1000),
            ..crate::restored::successor()
        };
        let plan = RestoreOptions {
            above: self.state.revision(),
            kept_tokens: regent_state::KeptTokens::All,
            old_cluster_is_dead: true,
            admin_token: None,
            recovery_key: self.state.recovery_key().cloned(),
            ..crate::restored::plan(self.now)
        };
        let state = backup.restored_as(&successor, &plan).unwrap();
        *self = Self {
            first: state.clone(),
            state,
            now: self.now + 1,
            ..Self::new()
        };
    }

    /// Returns the cluster time. [`World::now`] is the log time.
    pub(crate) fn cluster_now(&self) -> u64 {
        self.state.cluster_time(self.now)
    }

    /// Returns the commands that an agent gets now: those that are handed out, and those that a gateway would ask for.
    pub(crate) fn commands_for(&self, agent: &AgentId) -> Vec<Arc<Command>> {
        let mut found = self.state.deliverable(agent, self.cluster_now());
        if let Some(leading) = self.state.agent(agent).and_then(|agent| agent.leading())
            && self.state.feature_level() >= regent_state::HAND_OUT_LEVEL
        {
            found.extend(
                self.state
                    .handed_to(agent, leading.epoch, ChangePosition::default())
                    .cloned(),
            );
        }
        found.sort_by_key(|command| command.seq);
        found
    }

    /// Executes a step and returns its output.
    pub(crate) fn step(&mut self, line: &str) -> String {
        step::run(self, line)
    }

    /// Applies an operation as the current caller and returns its result and events as text.
    pub(crate) fn apply(&mut self, operation: Operation) -> String {
        let (revision, applied) = self.apply_quietly(operation);
        let mut text = format!("@{revision} {}\n", show::applied(&applied));
        for (id, event) in self.state.events().from(EventId(revision, 0)) {
            assert_eq!(id.0, revision, "an event of another revision");
            writeln!(text, "   {}", show::event(event)).unwrap();
        }
        text
    }

    pub(crate) fn apply_quietly(&mut self, operation: Operation) -> (Revision, Applied) {
        let request = Request {
            caller: self.caller.clone(),
            idempotency: self.idempotency.clone(),
            operation,
        };
        let meta = Meta {
            leadership: self.leadership,
            at: self.now,
        };
        self.log
            .push((meta, request.encode(self.state.feature_level()).unwrap()));
        // While a clone exists, each change copies parts of its tables.
        let before = (!self.is_unchecked).then(|| self.state.clone());
        let applied = self.state.apply(&meta, &request);
        let revision = self.state.revision();
        self.outcomes.push(applied.clone());
        let Some(before) = before else {
            return (revision, applied);
        };
        self.state
            .check()
            .unwrap_or_else(|e| panic!("after {request:?}: {e}"));
        assert_ne!(
            self.state.digest(),
            before.digest(),
            "the digest covers every operation"
        );
        let mut events = self.state.events().from(EventId(revision, 0));
        assert!(
            applied.is_ok() || events.next().is_none(),
            "{request:?} was rejected, but has events"
        );
        if applied.is_err() && before.content_digest() != self.state.content_digest() {
            // A rejection may only record its idempotency key. Without the key, it must change nothing.
            let without_key = Request {
                idempotency: None,
                ..request
            };
            let mut after = before.clone();
            assert_eq!(after.apply(&meta, &without_key), applied);
            assert_eq!(
                before.content_digest(),
                after.content_digest(),
                "{without_key:?} was rejected, but changed something"
            );
        }
        (revision, applied)
    }

    /// Returns all requests so far.
    pub(crate) fn requests(&self) -> impl Iterator<Item = Request> {
        self.log.iter().map(|(_, bytes)| Request::decode(bytes).unwrap())
    }

    /// Returns the results of all requests so far.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = &Applied> {
        self.outcomes.iter()
    }

    /// Takes a snapshot from which [`World::verify`] replays the rest of the log.
    pub(crate) fn take_snapshot(&mut self) {
        self.snapshot = Some((self.log.len(), self.state.encode_chunks().collect()));
    }

    /// Checks that replicas reach the same state from the log, from the log after a snapshot, and from a current
    /// snapshot.
    pub(crate) fn verify(&self) {
        let mut replica = self.first.clone();
        self.replay(&mut replica, 0);
        if let Some((at, chunks)) = &self.snapshot {
            let mut restored = decode(chunks);
            self.replay(&mut restored, *at);
        }
        let copy = decode(&self.state.encode_chunks().collect::<Vec<_>>());
        copy.check().unwrap();
        assert_eq!(
            bytes(&copy),
            bytes(&self.state),
            "a snapshot that was read is another"
        );
    }

    fn replay(&self, replica: &mut State, from: usize) {
        for (meta, request) in &self.log[from..] {
            let _: Result<_, Rejection> = replica.apply(meta, &Request::decode(request).unwrap());
        }
        assert_eq!(replica.digest(), self.state.digest(), "the digests differ");
        assert_eq!(bytes(replica), bytes(&self.state), "the states differ");
    }
}

pub(crate) fn decode(chunks: &[Vec<u8>]) -> State {
    State::from_chunks(chunks).unwrap()
}

pub(crate) fn bytes(state: &State) -> Vec<u8> {
    state.encode_chunks().collect::<Vec<_>>().concat()
}
