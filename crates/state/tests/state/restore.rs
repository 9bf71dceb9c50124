//! Checks what is allowed in a restored cluster, and when. `properties.rs` checks that restored states are consistent.

use regent_state::operation::AgentConnected;
use regent_state::record::WaiterLocation;
use regent_state::{
    AnyRecord, Applied, Caller, LEASE_FREEZE_MS, Leadership, Meta, Operation, Outcome, Rejection, Request,
    RestoreError, RestoreOptions, State,
};
use regent_types::lease::MAX_TTL_MS;
use regent_types::{
    AgentId, ClusterId, CommandId, FencingToken, LeaseName, NodeId, ReplicaName, Revision, TokenId,
};

use crate::harness::world::{World, bytes};
use crate::restored::{self, plan};

fn apply(state: &mut State, at: u64, caller: Caller, operation: Operation) -> Applied {
    let meta = Meta {
        leadership: Leadership {
            term: 10,
            node: NodeId(7),
        },
        at,
    };
    let request = Request {
        caller,
        idempotency: None,
        operation,
    };
    let applied = state.apply(&meta, &request);
    state.check().unwrap();
    applied
}

fn acquire(state: &mut State, at: u64) -> Applied {
    let operation = Operation::AcquireLease {
        name: LeaseName::new("jobs").unwrap(),
        holder: "me".to_owned(),
        ttl_ms: 5_000,
    };
    apply(
        state,
        at,
        Caller::Token(TokenId::new("fresh").unwrap()),
        operation,
    )
}

fn connect(state: &mut State, at: u64, replica: &str) -> Applied {
    let operation = Operation::AgentConnected(AgentConnected {
        agent: AgentId::new("dev").unwrap(),
        replica: ReplicaName::new(replica).unwrap(),
        since: state.revision(),
        node: NodeId(7),
        protocol: 3,
        stale_ms: 30_000,
        token: TokenId::new("fresh").unwrap(),
        runtime_id: String::new(),
        boot_id: String::new(),
        boots: Vec::new(),
        address: String::new(),
        registration: None,
        holds: None,
        at: WaiterLocation {
            node: NodeId(7),
            start: 1,
        },
        sessions: Some(Vec::new()),
        command_seed: CommandId::new("seed").unwrap(),
    });
    apply(state, at, Caller::Node(NodeId(7)), operation)
}

fn told(lines: &[&str]) -> World {
    let mut world = World::new();
    for line in ["init", "agent dev sessions=5", "connect dev sessions="]
        .iter()
        .chain(lines)
    {
        world.step(line);
    }
    world
}

#[test]
fn leases_and_connections_wait_for_old_leases() {
    let world = told(&[
        "acquire jobs holder=old ttl=5s",
        "campaign jobs candidate=a holder=next ttl=5s node=1",
    ]);
    let old = &world.state;
    let jobs = LeaseName::new("jobs").unwrap();
    let before = old.lease(&jobs).unwrap().token;
    let at = world.now + 60_000;
    let mut new = old.restored_as(&crate::restored::successor(), &plan(at)).unwrap();
    const { assert!(LEASE_FREEZE_MS > MAX_TTL_MS) };
    for (now, left) in [(at, LEASE_FREEZE_MS), (at + LEASE_FREEZE_MS - 1, 1)] {
        let refused = Err(Rejection::LeasesFrozen {
            until: at + LEASE_FREEZE_MS,
            for_ms: left,
        });
        assert_eq!(acquire(&mut new, now), refused);
        assert_eq!(connect(&mut new, now, ""), refused, "it would lead at once");
        assert_eq!(connect(&mut new, now, "one"), refused);
        assert_eq!(new.leases_frozen(now), Some(at + LEASE_FREEZE_MS));
    }
    let granted = acquire(&mut new, at + LEASE_FREEZE_MS).unwrap();
    let Outcome::Record(AnyRecord::Lease(lease)) = granted else {
        panic!("{granted:?}");
    };
    assert!(lease.token > before);
    let connected = connect(&mut new, at + LEASE_FREEZE_MS, "").unwrap();
    assert!(matches!(connected, Outcome::Connected { token: Some(token), .. } if token > lease.token));
}

/// A time correction moves deadlines, but a client of the old cluster may hold its lease for the full time.
#[test]
fn time_correction_does_not_shorten_the_wait() {
    let world = told(&[]);
    let at = world.now;
    let mut new = world
        .state
        .restored_as(&crate::restored::successor(), &plan(at))
        .unwrap();
    let correct = Operation::CorrectTime {
        offset_ms: i64::try_from(2 * LEASE_FREEZE_MS).unwrap(),
    };
    apply(&mut new, at, Caller::Node(NodeId(7)), correct).unwrap();
    assert!(matches!(
        acquire(&mut new, at + LEASE_FREEZE_MS - 1),
        Err(Rejection::LeasesFrozen { for_ms: 1, .. })
    ));
    acquire(&mut new, at + LEASE_FREEZE_MS).unwrap();
}

#[test]
fn dead_old_cluster_needs_no_wait() {
    let world = told(&[]);
    let confirmed = RestoreOptions {
        old_cluster_is_dead: true,
        ..plan(world.now)
    };
    let mut new = world
        .state
        .restored_as(&crate::restored::successor(), &confirmed)
        .unwrap();
    assert_eq!(new.leases_frozen(world.now), None);
    acquire(&mut new, world.now).unwrap();
    connect(&mut new, world.now, "").unwrap();
}

/// 2027-01-01 in milliseconds since the Unix epoch.
const NEW_YEAR: u64 = 1_798_761_600_000;

/// Restores a state, and returns the new state and the token of a lease in it.
fn restore_and_acquire(old: &State, at: u64, above: Revision) -> (State, u64) {
    let confirmed = RestoreOptions {
        old_cluster_is_dead: true,
        above,
        ..plan(at)
    };
    let mut new = old
        .restored_as(&crate::restored::successor(), &confirmed)
        .unwrap();
    match acquire(&mut new, at).unwrap() {
        Outcome::Record(AnyRecord::Lease(lease)) => (new, lease.token.0),
        other => panic!("{other:?}"),
    }
}

/// A restore from an older backup issued lower tokens than the cluster that was restored or recovered before it.
#[test]
fn tokens_grow_with_every_sequence_of_restores() {
    let short = told(&[]).state;
    let long = told(&vec!["prune"; 3_000]).state;
    for sources in 0..27 {
        let (mut latest, mut highest) = (long.clone(), long.revision().0);
        for (step, source) in (0..).zip([sources % 3, sources / 3 % 3, sources / 9]) {
            let old = [&short, &long, &latest][source];
            let (new, token) = restore_and_acquire(old, NEW_YEAR + step, Revision(0));
            assert!(token > highest, "step {step} of sequence {sources}");
            (latest, highest) = (new, token);
        }
    }
}

#[test]
fn tokens_grow_after_a_restore_with_a_wrong_clock() {
    let backup = told(&[]).state;
    let (ahead, first) = restore_and_acquire(&backup, NEW_YEAR + 86_400_000, Revision(0));
    assert!(restore_and_acquire(&ahead, NEW_YEAR, Revision(0)).1 > first);
    assert!(restore_and_acquire(&backup, NEW_YEAR, ahead.revision()).1 > first);
}

#[test]
fn tokens_of_the_old_cluster_are_rejected() {
    let world = told(&["acquire jobs holder=old ttl=5s"]);
    let jobs = LeaseName::new("jobs").unwrap();
    let before: FencingToken = world.state.lease(&jobs).unwrap().token;
    let confirmed = RestoreOptions {
        old_cluster_is_dead: true,
        ..plan(world.now)
    };
    let mut new = world
        .state
        .restored_as(&crate::restored::successor(), &confirmed)
        .unwrap();
    acquire(&mut new, world.now).unwrap();
    let release = Operation::ReleaseLease {
        name: jobs,
        token: before,
    };
    let caller = Caller::Token(TokenId::new("fresh").unwrap());
    assert_eq!(
        apply(&mut new, world.now, caller, release),
        Err(Rejection::LeaseLost)
    );
}

/// The backup was taken while sessions were being started and hibernated.
#[test]
fn transitional_sessions_are_settled_by_a_restore() {
    let world = told(&[
        "create starting command=c1",
        "sent c1",
        "create sleeping command=c2",
        "sent c2",
        "complete c2",
        "hibernate sleeping command=c3",
        "sent c3",
        "create running command=c4",
        "sent c4",
        "complete c4",
    ]);
    restored::check(&world.state, world.now, true);
    let confirmed = RestoreOptions {
        old_cluster_is_dead: true,
        kept_tokens: regent_state::KeptTokens::All,
        ..plan(world.now)
    };
    let new = world
        .state
        .restored_as(&crate::restored::successor(), &confirmed)
        .unwrap();
    let is = |name: &str| {
        let session = new.session(&name.parse().unwrap()).unwrap();
        (session.state.as_str(), session.message().into_owned())
    };
    assert_eq!(is("starting"), ("failed", "start failed: restored".to_owned()));
    assert_eq!(
        is("sleeping"),
        ("running", "hibernating failed: restored".to_owned())
    );
    assert_eq!(is("running").0, "running");
    let agent = new.agent(&AgentId::new("dev").unwrap()).unwrap();
    assert!(
        agent.offline_reason.contains("restored"),
        "{}",
        agent.offline_reason
    );
}

#[test]
fn invalid_restores_are_rejected() {
    let empty = State::new();
    assert_eq!(
        empty
            .restored_as(&crate::restored::successor(), &plan(1))
            .unwrap_err(),
        RestoreError::Empty
    );
    let world = told(&[]);
    let nobody = RestoreOptions {
        admin_token: None,
        ..plan(world.now)
    };
    assert_eq!(
        world
            .state
            .restored_as(&crate::restored::successor(), &nobody)
            .unwrap_err(),
        RestoreError::LockedOut
    );
    let above = Revision((1 << 53) - 5);
    let exhausted = RestoreOptions {
        above,
        ..plan(world.now)
    };
    assert_eq!(
        world
            .state
            .restored_as(&crate::restored::successor(), &exhausted)
            .unwrap_err(),
        RestoreError::Exhausted { above }
    );
}

/// The snapshot of a cluster that was not restored has no record of a restore.
#[test]
fn only_restored_clusters_record_a_restore() {
    let world = told(&[]);
    let new = world
        .state
        .restored_as(&crate::restored::successor(), &plan(world.now))
        .unwrap();
    assert!(world.state.restored().is_none());
    assert!(bytes(&new).len() > 100);
    assert_ne!(new.content_digest(), world.state.content_digest());
    assert_eq!(new.cluster_id(), Some(&ClusterId::new("new").unwrap()));
}

/// The old cluster may have moved the session after the backup, to any agent, and its program outlives that agent.
#[test]
fn exclusive_sessions_wait_for_the_longest_host_timeout() {
    let world = told(&[
        "agent near host-timeout=5s",
        "connect near boot=one sessions=",
        "create x command=c1 exclusive",
        "obey near",
        "agent far host-timeout=10m",
        "connect far boot=two sessions=",
    ]);
    let confirmed = RestoreOptions {
        old_cluster_is_dead: true,
        ..plan(world.now)
    };
    let new = world
        .state
        .restored_as(&crate::restored::successor(), &confirmed)
        .unwrap();
    new.check().unwrap();
    let leases = new.leases().values();
    let leases: Vec<_> = leases
        .map(|lease| (lease.name.as_str(), lease.ttl_ms, lease.is_revoked()))
        .collect();
    assert_eq!(
        leases,
        [("host/far", 600_000, true), ("host/near", 600_000, true)]
    );
    let session = new.waiting_sessions().next().unwrap();
    assert_eq!(new.lease_of_copy(session).unwrap().name.as_str(), "host/near");
}
