//! Tests the state of a leadership without a node: they apply operations to a replicated state and choose the time.

use regent_state::operation::InitCluster;
use regent_state::{Caller, Meta, Operation, Request};
use regent_types::{ClusterId, NodeId, TokenId, UserName};

use super::*;

const LEADERSHIP: Leadership = Leadership {
    term: 3,
    node: NodeId(1),
};
const TTL: u64 = 1_000;

fn apply(state: &mut State, caller: Caller, operation: Operation) {
    let meta = Meta {
        leadership: LEADERSHIP,
        at: 1,
    };
    let request = Request {
        caller,
        idempotency: None,
        operation,
    };
    state.apply(&meta, &request).unwrap();
}

/// Returns a state in which the lease `a` is held.
fn held() -> (State, LeaseName, FencingToken) {
    let mut state = State::new();
    let token = TokenId::new("t").unwrap();
    let init = InitCluster {
        cluster_id: ClusterId::new("c").unwrap(),
        admin: UserName::new("admin").unwrap(),
        password_hash: None,
        token: Some((token.clone(), [1; 32])),
    };
    apply(&mut state, Caller::Node(NodeId(1)), Operation::InitCluster(init));
    let name = LeaseName::new("a").unwrap();
    let acquire = Operation::AcquireLease {
        name: name.clone(),
        holder: "h".to_owned(),
        ttl_ms: TTL,
    };
    apply(&mut state, Caller::Token(token), acquire);
    let token = state.lease(&name).unwrap().token;
    (state, name, token)
}

fn campaign(state: &mut State, candidate: &str, at: WaiterLocation) {
    let campaign = Operation::Campaign(regent_state::operation::Campaign {
        name: LeaseName::new("a").unwrap(),
        candidate: regent_types::CandidateId::new(candidate).unwrap(),
        holder: candidate.to_owned(),
        ttl_ms: 60_000,
        at,
        connection: None,
        resume: None,
    });
    apply(state, Caller::Token(TokenId::new("t").unwrap()), campaign);
}

fn end(state: &mut State, expired: Expired) {
    let operation = Operation::EndLeases {
        leadership: LEADERSHIP,
        leases: expired.leases,
        lapsed: expired.candidates,
    };
    apply(state, Caller::Node(NodeId(1)), operation);
}

const ALIVE: WaiterLocation = WaiterLocation {
    node: NodeId(1),
    start: 7,
};
const DEAD: WaiterLocation = WaiterLocation {
    node: NodeId(2),
    start: 7,
};

#[test]
fn new_lease_can_be_renewed_at_once() {
    let (state, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &State::new(), 0);
    leader.follow(&state, 10);
    assert_eq!(leader.renew(&state, &[(name, token)], 20), [Some(TTL)]);
}

/// A renewal may be confirmed just before the expiry is applied and answered just after. If it succeeded, the old and the
/// new holder would act at the same time.
#[test]
fn ended_lease_is_not_renewed_from_an_older_view() {
    let (old, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &old, 0);
    let expired = leader.take_expired(&old, TTL * 2);
    assert_eq!(expired.leases, [(name.clone(), token)]);
    let mut new = old.clone();
    end(&mut new, expired);
    leader.follow(&new, TTL * 2);
    assert_eq!(leader.renew(&old, &[(name, token)], TTL * 2), [None]);
    assert_eq!(leader.clock.next_deadline(), None);
}

/// A promotion comes in the same log entry that ended the previous lease. It ends soon unless it is renewed, although its
/// TTL is a minute. A lease that was acquired directly has its whole TTL.
#[test]
fn only_promoted_candidates_must_renew_soon() {
    let (mut state, name, _) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &state, 0);
    campaign(&mut state, "b", ALIVE);
    campaign(&mut state, "c", ALIVE);
    leader.follow(&state, 0);
    leader.waiters.record_heartbeat(ALIVE, 60_000);
    let expired = leader.take_expired(&state, TTL * 2);
    end(&mut state, expired);
    leader.follow(&state, 2_000);
    let b = state.lease(&name).unwrap().token;
    assert_eq!(leader.take_expired(&state, 3_999).leases, []);
    let expired = leader.take_expired(&state, 4_000);
    assert_eq!(expired.leases, [(name.clone(), b)]);
    end(&mut state, expired);
    leader.follow(&state, 4_000);
    let c = state.lease(&name).unwrap().token;
    assert_eq!(leader.renew(&state, &[(name.clone(), c)], 4_100), [Some(60_000)]);
    assert_eq!(leader.take_expired(&state, 60_000).leases, [], "it was renewed");
    // With an empty queue, the next candidate acquires the lease directly.
    let expired = leader.take_expired(&state, 70_000);
    end(&mut state, expired);
    campaign(&mut state, "d", ALIVE);
    leader.follow(&state, 70_000);
    assert_eq!(leader.take_expired(&state, 130_000).leases, []);
}

#[test]
fn candidates_of_a_dead_node_are_skipped() {
    use crate::leader::waiter_liveness::TIMEOUT_MS;

    let (mut state, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &state, 0);
    campaign(&mut state, "b", DEAD);
    campaign(&mut state, "c", DEAD);
    campaign(&mut state, "d", ALIVE);
    leader.follow(&state, 0);
    leader.renew(&state, &[(name.clone(), token)], TIMEOUT_MS - TTL);
    leader.waiters.record_heartbeat(ALIVE, TIMEOUT_MS);
    let expired = leader.take_expired(&state, TIMEOUT_MS + TTL);
    assert_eq!((expired.leases.len(), expired.candidates.len()), (1, 2));
    end(&mut state, expired);
    let lease = state.lease(&name).unwrap();
    assert_eq!(lease.holder, "d");
    assert_eq!(state.queue_len(&name), 0);
    leader.follow(&state, TIMEOUT_MS + TTL);
    // A new leader does not know the last heartbeats, so every process gets the full timeout.
    campaign(&mut state, "e", DEAD);
    let mut next = LeaderState::new(LEADERSHIP, &state, 50_000);
    assert_eq!(next.take_expired(&state, 50_000 + TIMEOUT_MS - 1).candidates, []);
    assert_eq!(next.take_expired(&state, 50_000 + TIMEOUT_MS).candidates.len(), 1);
}

/// Leases that were overdue when the quorum returned expired at once, although their holders could not renew them.
#[test]
fn gap_in_the_quorum_restarts_all_ttls() {
    let (state, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &state, 0);
    leader.observe_quorum(false, 500, 750);
    assert!(!leader.has_quorum());
    leader.observe_quorum(true, 5_000, 750);
    assert_eq!(leader.clock.remaining(&name, 5_000), Some(TTL));
    leader.observe_quorum(true, 5_700, 750);
    assert_eq!(leader.clock.remaining(&name, 5_700), Some(300), "no gap");
    // The leader was frozen, and sees its quorum again before it has noticed the loss.
    leader.observe_quorum(true, 9_000, 750);
    assert_eq!(leader.renew(&state, &[(name, token)], 9_900), [Some(TTL)]);
}

#[test]
fn gap_does_not_revive_a_lease_whose_expiry_was_proposed() {
    let (state, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &state, 0);
    assert_eq!(leader.take_expired(&state, 1_020).leases.len(), 1);
    leader.observe_quorum(true, 5_000, 750);
    assert_eq!(leader.renew(&state, &[(name, token)], 5_000), [None]);
}

#[test]
fn revoked_lease_takes_no_renewals_and_keeps_its_deadline() {
    let (mut state, name, token) = held();
    let mut leader = LeaderState::new(LEADERSHIP, &state, 0);
    let revoke = Operation::RevokeLease {
        name: name.clone(),
        reason: String::new(),
    };
    apply(&mut state, Caller::Token(TokenId::new("t").unwrap()), revoke);
    leader.follow(&state, 100);
    let lease = [(name, token)];
    assert_eq!(leader.renew(&state, &lease, 100), [None]);
    assert_eq!(leader.take_expired(&state, 1_019), Expired::default());
    assert_eq!(leader.take_expired(&state, 1_020).leases, lease);
}
