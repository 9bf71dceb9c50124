//! Applies operations to the state.
//!
//! `apply` is total and deterministic: every node computes the same result, and a rejection is a result, too. It
//! authenticates the caller, returns the recorded result if the idempotency key was used before, and otherwise calls
//! the handler of the operation.

use regent_types::Principal;

use crate::actor::Actor;
use crate::faults::{self, Fault};
use crate::meta::{Caller, Idempotency, Meta};
use crate::operation::{Operation, Request};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::record::Lease;
use crate::state::State;
use crate::store::idempotency::RecordedResult;
use crate::store::txn::Txn;

impl State {
    /// Applies one operation. `meta.revision` must be higher than the last one.
    pub fn apply(&mut self, meta: &Meta, request: &Request) -> Applied {
        self.revision = meta.revision;
        self.now = self.now.max(self.cluster_time(meta.at));
        self.contribution.begin(self.digest, meta.revision);
        let applied = self.handle(meta, request);
        self.digest = self.contribution.finish(&applied);
        applied
    }

    fn handle(&mut self, meta: &Meta, request: &Request) -> Applied {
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
        let mut txn = Txn::new(self, meta, actor);
        let applied = request.operation.execute(&mut txn);
        if let Some(Idempotency { key, body }) = request.idempotency
            && is_final(&applied)
        {
            let recorded = RecordedResult {
                key,
                by: txn.actor.principal(),
                body,
                at: txn.now(),
                revision: txn.revision(),
                applied: applied.clone(),
            };
            txn.record(recorded);
        }
        applied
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
        if is_former || faults::seeded(Fault::RetryAppliedTwice) {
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
            Ok(outcome) => Ok(Outcome::Replayed(Box::new(outcome.clone()))),
            Err(rejection) => Err(rejection.clone()),
        })
    }

    fn has_ended(&self, grant: &Lease) -> bool {
        self.lease(&grant.name)
            .is_none_or(|lease| lease.token != grant.token)
    }
}

/// Returns true if a repetition of the request would give the same result. Temporary rejections are not recorded, so
/// that a retry with the same key can succeed.
fn is_final(applied: &Applied) -> bool {
    match applied {
        Ok(_) => true,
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
    use regent_types::{ClusterId, NodeId, Revision, TemplateName, UserName};

    use super::*;
    use crate::meta::Leadership;
    use crate::operation::{InitCluster, PutTemplate};
    use crate::record::{Manifest, Needs, TemplateSettings};

    fn init() -> Operation {
        Operation::InitCluster(InitCluster {
            cluster_id: ClusterId::new("c").unwrap(),
            admin: UserName::new("admin").unwrap(),
            password_hash: None,
            token: None,
        })
    }

    fn apply(state: &mut State, revision: u64, at: u64, operation: Operation) -> Applied {
        let leadership = Leadership {
            term: 1,
            node: NodeId(1),
        };
        let meta = Meta {
            revision: Revision(revision),
            leadership,
            at,
        };
        state.apply(
            &meta,
            &Request {
                caller: Caller::Node(NodeId(1)),
                idempotency: None,
                operation,
            },
        )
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

    /// The digest detects a nondeterministic operation at the revision at which it happens, and keeps the difference.
    #[test]
    fn nondeterminism_changes_the_digest() {
        let (mut one, mut other) = (State::new(), State::new());
        for (revision, operation) in [(1, init()), (2, put("a"))] {
            assert_eq!(
                apply(&mut one, revision, 5, operation.clone()),
                apply(&mut other, revision, 5, operation)
            );
        }
        assert_eq!(
            (one.digest(), one.content_digest()),
            (other.digest(), other.content_digest())
        );
        other.skew(1);
        for (revision, name) in [(3, "b"), (4, "c")] {
            apply(&mut one, revision, 5, put(name)).unwrap();
            apply(&mut other, revision, 5, put(name)).unwrap();
            assert_ne!(one.digest(), other.digest());
        }
        other.skew(0);
        apply(&mut one, 5, 5, put("d")).unwrap();
        apply(&mut other, 5, 5, put("d")).unwrap();
        assert_ne!(one.digest(), other.digest(), "a difference must not be forgotten");
        assert_ne!(one.content_digest(), other.content_digest());
    }

    /// The result of the first operation does not contain the templates that it creates; the digest must.
    #[test]
    fn digest_covers_records_outside_the_result() {
        let (mut one, mut other) = (State::new(), State::new());
        other.skew(1);
        assert_eq!(apply(&mut one, 1, 5, init()), apply(&mut other, 1, 5, init()));
        assert_ne!(one.digest(), other.digest());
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
        apply(&mut state, 1, 1_000, init()).unwrap();
        apply(&mut state, 2, 400, put("a")).unwrap();
        assert_eq!((state.now(), state.revision()), (1_000, Revision(2)));
    }
}
