//! Evaluates operations: runs the rules on a private copy of the state, and returns what they have changed.
//!
//! An evaluation authenticates the caller, returns the recorded result if the idempotency key was used before, and otherwise calls
//! the handler of the operation, and hands out the commands that have become deliverable. A rejection is a result, too, and has a change set that changes no table.
//!
//! Rules change the [`Draft`] directly, and only a request that exceeds the budget is undone. So a failed evaluation consumes its draft.

use regent_faults::Fault;
use regent_panics::Panicked;
pub use regent_types::consensus::EvaluationError;
use regent_types::{Principal, Revision};

use crate::actor::Actor;
use crate::core::commands::{execution, hand_out};
use crate::core::rollouts;
use crate::meta::{Caller, Idempotency, Meta};
use crate::operation::{Operation, Request};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::record::Lease;
use crate::state::State;
use crate::store::changes::digest_after;
use crate::store::codec::{self, CodecError};
use crate::store::events::Events;
use crate::store::idempotency::RecordedResult;
use crate::store::install::Installation;
use crate::store::tables::AnyRecord;
use crate::txn::{Journal, Txn};

/// A state with changes that may never be committed. It has no events.
#[derive(Debug, Clone)]
pub struct Draft(State);

/// The decision about one operation.
#[derive(Debug, Clone)]
pub struct Evaluation {
    /// Revision of its change set.
    pub revision: Revision,
    /// Its result. It holds only once the changes are installed.
    pub applied: Applied,
    /// The same result, for [`decode_applied`](crate::decode_applied).
    pub encoded_result: Vec<u8>,
    /// Its encoded change set, for [`State::install`].
    pub changes: Vec<u8>,
}

impl Draft {
    /// Returns a copy of the state. It is cheap: both share all records until one of them changes.
    pub fn of(state: &State) -> Self {
        let mut copy = state.clone();
        copy.events = Events::default();
        Self(copy)
    }

    /// Returns the state with all evaluated changes.
    pub fn state(&self) -> &State {
        &self.0
    }

    /// Evaluates one operation, and returns the draft for the next one.
    pub fn evaluate(mut self, meta: &Meta, request: &Request) -> Result<(Self, Evaluation), EvaluationError> {
        match regent_panics::catch(|| self.0.evaluate(meta, request)) {
            Ok(Ok(evaluation)) => Ok((self, evaluation)),
            Ok(Err(_)) => Err(EvaluationError::NeedsUpgrade),
            Err(Panicked(_)) => Err(EvaluationError::Panicked(request.operation.name())),
        }
    }
}

impl State {
    /// Evaluates an operation and installs its changes, for tests and benchmarks that have no log.
    ///
    /// # Panics
    /// The evaluation fails, or the installed records differ from the evaluated ones.
    pub fn apply(&mut self, meta: &Meta, request: &Request) -> Applied {
        let evaluated = Draft::of(self).evaluate(meta, request);
        let (draft, evaluation) = evaluated.expect("rules have a result");
        let installed = self.install(&evaluation.changes);
        assert_eq!(installed.expect("the set is valid"), Installation::Installed);
        assert!(
            self.is_replica_of(draft.state()),
            "installing gave another state than evaluating {request:?}"
        );
        evaluation.applied
    }

    fn evaluate(&mut self, meta: &Meta, request: &Request) -> Result<Evaluation, CodecError> {
        // An operation that raises the level is still encoded at the old one.
        let level = self.feature_level();
        self.revision = Revision(self.revision.0 + 1);
        self.now = self.now.max(self.cluster_time(meta.at));
        let mut journal = Journal::default();
        let applied = self.handle(meta, request, &mut journal);
        let changes = codec::encode(level, &journal.finish(self, level))?;
        self.digest = digest_after(&changes);
        Ok(Evaluation {
            revision: self.revision,
            encoded_result: codec::encode(level, &applied)?,
            applied,
            changes,
        })
    }

    fn handle(&mut self, meta: &Meta, request: &Request, journal: &mut Journal) -> Applied {
        if self.cluster().is_none() && !matches!(request.operation, Operation::InitCluster(_)) {
            return Err(Rejection::Identity(
                "the cluster is not initialized yet".to_owned(),
            ));
        }
        let actor = match &request.caller {
            Caller::Node(id) => Actor::Node(*id),
            Caller::Token(token) => {
                Actor::Client(self.identity(token, self.now).ok_or(Rejection::Unauthenticated)?)
            }
        };
        if let Some(applied) = self.recorded_result(&actor, request) {
            return applied;
        }
        let mut txn = Txn::new(self, journal, meta.leadership, actor);
        let rule = |txn: &mut Txn<'_>| request.operation.execute(txn);
        let mut applied = if request.operation.needs_room(&txn) {
            txn.run_within_budget(rule)
        } else {
            txn.run(rule)
        };
        if let Ok(outcome) = &mut applied {
            let is_current = txn.state().latest(outcome).as_ref() == Some(outcome);
            after_rule(&mut txn);
            if is_current && let Some(latest) = txn.state().latest(outcome) {
                *outcome = latest;
            }
        }
        if let Some(Idempotency { key, body }) = request.idempotency
            && is_final(&applied)
        {
            let recorded = RecordedResult {
                key,
                by: txn.actor.principal(),
                body,
                at: txn.now(),
                revision: txn.revision(),
                applied: applied.clone().map(without_variables),
            };
            txn.record(recorded);
        }
        applied
    }

    /// Returns an outcome with the current version of its command, rollout or session. [`after_rule`] changes only those.
    fn latest(&self, outcome: &Outcome) -> Option<Outcome> {
        Some(match outcome {
            Outcome::Record(AnyRecord::Command(command)) => self.command(&command.id)?.clone().into(),
            Outcome::Record(AnyRecord::Rollout(rollout)) => self.rollout(&rollout.name)?.clone().into(),
            Outcome::Created(AnyRecord::Rollout(rollout)) => {
                Outcome::upserted(self.rollout(&rollout.name)?.clone(), true)
            }
            Outcome::Record(AnyRecord::Session(session)) => self.session(&session.name)?.clone().into(),
            Outcome::SessionAction { session, command } => Outcome::SessionAction {
                session: self.session(&session.name)?.clone(),
                command: command.clone(),
            },
            _ => return None,
        })
    }

    /// Returns the recorded result if the request's idempotency key was used before.
    fn recorded_result(&self, actor: &Actor, request: &Request) -> Option<Applied> {
        let given = request.idempotency.as_ref()?;
        let recorded = self.recorded.by_key.get(&given.key)?;
        let is_former = match actor.principal() {
            // The key belongs to a deleted user with the same name.
            Some(Principal::User(name)) => self
                .user(&name)
                .is_some_and(|user| recorded.revision.0 < user.id.0),
            Some(Principal::Agent(_)) | None => false,
        };
        if is_former || regent_faults::seeded(Fault::RetryAppliedTwice) {
            return None;
        }
        if recorded.body != given.body {
            return Some(Err(Rejection::IdempotencyKeyReused));
        }
        Some(match &recorded.applied {
            // A repeated acquire must not return a grant that has ended. A repeated release may.
            Ok(outcome)
                if matches!(request.operation, Operation::AcquireLease { .. })
                    && outcome
                        .record::<Lease>()
                        .is_some_and(|lease| self.has_ended(lease)) =>
            {
                Err(Rejection::LeaseLost)
            }
            Ok(outcome) => Ok(Outcome::Replayed(Box::new(self.with_variables(outcome.clone())))),
            Err(rejection) => Err(rejection.clone()),
        })
    }

    /// Undoes [`without_variables`] while the session exists.
    fn with_variables(&self, mut outcome: Outcome) -> Outcome {
        if let Some(session) = outcome.session_with_variables()
            && let Some(current) = self.session(&session.name)
            && current.id == session.id
        {
            session.manifest = current.manifest.clone();
        }
        outcome
    }

    fn has_ended(&self, grant: &Lease) -> bool {
        self.lease(&grant.name)
            .is_none_or(|lease| lease.token != grant.token)
    }
}

/// Applies what follows from the changes of any rule.
fn after_rule(txn: &mut Txn<'_>) {
    execution::after_rule(txn);
    rollouts::after_rule(txn);
    hand_out::after_rule(txn);
    // A hand-out can fail its command.
    rollouts::record_outcomes(txn);
}

/// Removes the variables of a session from a result that is recorded, because that can outlive the session.
fn without_variables(mut outcome: Outcome) -> Outcome {
    if let Some(session) = outcome.session_with_variables() {
        session.forget_variables();
    }
    outcome
}

/// Returns true if a repetition of the request would give the same result. Temporary rejections are not recorded, so
/// that a retry with the same key can succeed.
fn is_final(applied: &Applied) -> bool {
    match applied {
        Ok(outcome) => *outcome != Outcome::Unfinished,
        Err(rejection) => match rejection {
            Rejection::Forbidden(_)
            | Rejection::NotFound { .. }
            | Rejection::AlreadyExists { .. }
            | Rejection::WrongState(_)
            | Rejection::HomeInUse { .. }
            | Rejection::SessionExists(_)
            | Rejection::Invalid { .. } => true,
            Rejection::Unauthenticated
            | Rejection::Changed { .. }
            | Rejection::QuotaExceeded(_)
            | Rejection::NoAgents(_)
            | Rejection::LeaseHeld { .. }
            | Rejection::LeaseLost
            | Rejection::IdempotencyKeyReused
            | Rejection::Superseded
            | Rejection::WrongLeadership
            | Rejection::Identity(_)
            | Rejection::NameTaken(_)
            | Rejection::Busy(_)
            | Rejection::LeasesFrozen { .. } => false,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use regent_types::{ClusterId, NodeId, TemplateName, UserName};

    use super::*;
    use crate::level::{FIRST_LEVEL, supported_level};
    use crate::meta::Leadership;
    use crate::operation::{InitCluster, PutTemplate};
    use crate::record::{Manifest, Needs, TemplateSettings};
    use crate::store::changes::{ChangeSet, EventRecord, Put};
    use crate::store::tables::AnyRecord;

    fn init() -> Operation {
        Operation::InitCluster(InitCluster {
            cluster_id: ClusterId::new("c").unwrap(),
            admin: UserName::new("admin").unwrap(),
            password_hash: None,
            token: None,
        })
    }

    fn meta(at: u64) -> Meta {
        Meta {
            leadership: Leadership::default(),
            at,
        }
    }

    fn request(operation: Operation) -> Request {
        Request {
            caller: Caller::Node(NodeId(1)),
            idempotency: None,
            operation,
        }
    }

    fn apply(state: &mut State, at: u64, operation: Operation) -> Applied {
        state.apply(&meta(at), &request(operation))
    }

    fn put(name: &str) -> Operation {
        Operation::PutTemplate(Box::new(PutTemplate {
            name: TemplateName::new(name).unwrap(),
            manifest: Manifest {
                text: "{}".to_owned().into(),
                needs: Needs::default(),
            },
            cpu: 1,
            memory: 1,
            create_only: false,
            if_match: None,
            settings: TemplateSettings::default(),
        }))
    }

    /// Evaluates an operation on a draft.
    fn evaluate(draft: Draft, operation: Operation) -> Result<(Draft, Evaluation), EvaluationError> {
        draft.evaluate(&meta(5), &request(operation))
    }

    fn initialized() -> State {
        let mut state = State::new();
        apply(&mut state, 5, init()).unwrap();
        state
    }

    #[test]
    fn set_is_installed_only_on_its_parent() {
        let mut state = initialized();
        let (draft, first) = evaluate(Draft::of(&state), put("a")).unwrap();
        let (_, second) = evaluate(draft, put("b")).unwrap();
        let (_, rival) = evaluate(Draft::of(&state), put("c")).unwrap();

        let before = state.clone();
        assert_eq!(state.install(&second.changes).unwrap(), Installation::Void);
        assert!(state.is_replica_of(&before));

        // The second set has the next revision now, but was evaluated on another state.
        assert_eq!(state.install(&rival.changes).unwrap(), Installation::Installed);
        for void in [&first, &second, &rival] {
            assert_eq!(state.install(&void.changes).unwrap(), Installation::Void);
        }
    }

    #[test]
    fn invalid_set_changes_nothing() {
        let mut state = initialized();
        let before = state.clone();
        let (_, evaluation) = evaluate(Draft::of(&state), put("a")).unwrap();
        let mut set: ChangeSet = codec::decode(&evaluation.changes).unwrap();
        set.events[0].record = EventRecord::Put(1);
        let refused = state.install(&codec::encode(FIRST_LEVEL, &set).unwrap());
        assert!(matches!(refused, Err(CodecError::Reference)));
        assert!(state.is_replica_of(&before));
    }

    /// The node could not decode the sets that follow.
    #[test]
    fn set_that_raises_the_level_too_far_is_refused() {
        let mut state = initialized();
        let (_, evaluation) = evaluate(Draft::of(&state), Operation::Prune).unwrap();
        let mut set: ChangeSet = codec::decode(&evaluation.changes).unwrap();
        let mut cluster = state.cluster().unwrap().clone();
        Arc::make_mut(&mut cluster).feature_level = supported_level() + 1;
        set.puts.push(Put::Whole(AnyRecord::Cluster(cluster)));
        let refused = state.install(&codec::encode(FIRST_LEVEL, &set).unwrap());
        assert!(matches!(refused, Err(CodecError::Level(_))));
    }

    #[test]
    fn panic_fails_one_evaluation() {
        let state = initialized();
        let failed = evaluate(Draft::of(&state), put(crate::faults::PANICKING_NAME));
        assert_eq!(
            failed.unwrap_err(),
            EvaluationError::Panicked("PutTemplate".to_owned())
        );
        evaluate(Draft::of(&state), put("a")).unwrap();
    }

    /// Half of an operation would be replicated, and reported as refused.
    #[test]
    #[should_panic(expected = "a rule has changed records before its rejection")]
    fn rejection_after_a_write_fails_the_evaluation() {
        let mut state = initialized();
        let mut journal = Journal::default();
        let mut txn = Txn::new(
            &mut state,
            &mut journal,
            Leadership::default(),
            Actor::Node(NodeId(1)),
        );
        let _ = txn.run(|txn| {
            put("a").execute(txn)?;
            Err(Rejection::Superseded)
        });
    }

    /// Otherwise a retry with the same key could never succeed.
    #[test]
    fn temporary_rejections_are_not_recorded() {
        let full = Rejection::Busy("10000 commands wait".to_owned());
        for (rejection, recorded) in [
            (full, false),
            (Rejection::NoAgents(Vec::new()), false),
            (Rejection::WrongState("it has ended".to_owned()), true),
        ] {
            assert_eq!(is_final(&Err(rejection.clone())), recorded, "{rejection}");
        }
    }

    #[test]
    fn time_never_goes_back() {
        let mut state = State::new();
        apply(&mut state, 1_000, init()).unwrap();
        apply(&mut state, 400, put("a")).unwrap();
        assert_eq!((state.now(), state.revision()), (1_000, Revision(2)));
    }
}
