//! Tests of replicas and of lease campaigns over a connection.

use regent_types::frame::{LeaseGrantedFrame, LeaseObservedFrame};

use super::*;

pub(super) const CAMPAIGN: &str = r#"{"type":"lease_campaign","payload":{"name":"agent/a","ttlMs":4000}}"#;

impl World {
    pub(super) fn replica(&mut self, name: &str) -> Connection {
        let mut connection = self.connection_of(name);
        self.text(&mut connection, HELLO);
        assert_eq!(
            self.welcome(),
            None,
            "connecting alone does not make a replica the leader"
        );
        connection
    }

    /// Returns the token in the next frame, which must be a `welcome`.
    fn welcome(&mut self) -> Option<FencingToken> {
        match self.frame() {
            ServerFrame::Welcome(welcome) => welcome.token,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn granted(&mut self) -> LeaseGrantedFrame {
        match self.frame() {
            ServerFrame::LeaseGranted(granted) => granted,
            other => panic!("{other:?}"),
        }
    }

    fn observed(&mut self) -> LeaseObservedFrame {
        match self.frame() {
            ServerFrame::LeaseObserved(observed) => observed,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn lost(&mut self) -> LeaseName {
        match self.frame() {
            ServerFrame::LeaseLost(lost) => lost.name,
            other => panic!("{other:?}"),
        }
    }

    /// Sends `hello` again with the granted token, as a replica does to take over.
    pub(super) fn take_over(
        &mut self,
        connection: &mut Connection,
        token: FencingToken,
    ) -> Option<FencingToken> {
        let hello = format!(
            r#"{{"type":"hello","payload":{{"protocol":3,"runtimeId":"r","sessions":[],"leases":[{{"name":"agent/a","token":{token}}}]}}}}"#
        );
        self.text(connection, &hello);
        self.welcome()
    }

    fn end_lease(&mut self, name: &str) {
        let name = LeaseName::new(name).unwrap();
        let token = self.state.lease(&name).unwrap().token;
        self.propose_as_node(Operation::EndLeases {
            leadership: LEADERSHIP,
            leases: vec![(name, token)],
            lapsed: vec![],
        })
        .unwrap();
    }
}

#[test]
fn only_the_replica_that_took_over_receives_commands() {
    let mut world = World::new();
    let (mut one, mut two) = (world.replica("one"), world.replica("two"));
    world.text(&mut one, CAMPAIGN);
    let granted = world.granted();
    world.text(&mut two, CAMPAIGN);
    let observed = world.observed();
    assert_eq!((observed.token, &*observed.holder), (granted.token, "h"));
    world.queue("c1");
    for connection in [&mut one, &mut two] {
        world.settle(connection);
    }
    assert!(world.sent.is_empty(), "a grant alone is not enough");
    assert_eq!(world.take_over(&mut one, granted.token), Some(granted.token));
    let command = world.command();
    assert_eq!(command.token, granted.token);
    world.settle(&mut two);
    assert!(world.sent.is_empty() && world.closed.is_none());
}

#[test]
fn replica_lease_is_renewed_by_keepalives_only() {
    let mut world = World::new();
    let mut one = world.replica("one");
    world.text(&mut one, CAMPAIGN);
    let token = world.granted().token;
    world.take_over(&mut one, token);
    world.now += HEARTBEAT;
    world.text(&mut one, r#"{"type":"heartbeat","payload":{}}"#);
    assert_eq!(world.renewals, []);
    let keepalive =
        format!(r#"{{"type":"lease_keepalive","payload":{{"name":"agent/a","token":{token},"seq":4}}}}"#);
    world.text(&mut one, &keepalive);
    assert_eq!(
        world.renewals,
        [(LeaseName::new("agent/a").unwrap(), token, Some(4))]
    );
    let old = keepalive.replace(&token.to_string(), "1");
    world.text(&mut one, &old);
    assert_eq!(world.lost().as_str(), "agent/a");
    assert_eq!(world.renewals.len(), 1, "an older token renews nothing");
}

#[test]
fn expired_leader_lease_promotes_the_standby() {
    let mut world = World::new();
    let (mut one, mut two) = (world.replica("one"), world.replica("two"));
    world.text(&mut one, CAMPAIGN);
    let first = world.granted().token;
    world.take_over(&mut one, first);
    world.text(&mut two, CAMPAIGN);
    world.observed();
    world.end_lease("agent/a");
    world.settle(&mut two);
    let second = world.granted().token;
    assert!(second > first);
    world.settle(&mut one);
    let (code, reason) = world.closed.take().unwrap();
    assert_eq!(code, CLOSE_TRY_LATER);
    assert!(reason.contains("ended the connection"), "{reason}");
    assert_eq!(one.disconnect_epoch(), None);
    // The old leader's claim does not make it the leader again.
    let mut again = world.connection_of("one");
    assert_eq!(world.take_over(&mut again, first), None);
    assert_eq!(world.take_over(&mut two, second), Some(second));
}

#[test]
fn replica_can_campaign_again_after_losing_a_grant() {
    let mut world = World::new();
    let mut one = world.replica("one");
    world.text(&mut one, CAMPAIGN);
    let token = world.granted().token;
    let name = LeaseName::new("agent/a").unwrap();
    world
        .propose_as_node(Operation::ReleaseLease {
            name: name.clone(),
            token,
        })
        .unwrap();
    world.settle(&mut one);
    assert_eq!(world.lost(), name);
    assert_eq!(world.take_over(&mut one, token), None);
    world.text(&mut one, CAMPAIGN);
    assert!(world.granted().token > token);
}

#[test]
fn reconnected_replica_keeps_its_token_or_queue_place() {
    let mut world = World::new();
    let (mut one, mut two) = (world.replica("one"), world.replica("two"));
    world.text(&mut one, CAMPAIGN);
    let token = world.granted().token;
    world.take_over(&mut one, token);
    world.text(&mut two, CAMPAIGN);
    world.observed();
    let mut one_again = world.connection_of("one");
    assert_eq!(world.take_over(&mut one_again, token), Some(token));
    let mut two_again = world.replica("two");
    world.text(&mut two_again, CAMPAIGN);
    assert_eq!(world.observed().token, token);
    let queue: Vec<_> = world
        .state
        .queue_of(&LeaseName::new("agent/a").unwrap())
        .collect();
    assert_eq!(queue.len(), 1);
    world.end_lease("agent/a");
    world.settle(&mut two_again);
    world.granted();
}

#[test]
fn forbidden_campaigns_are_rejected_with_a_reason() {
    let mut world = World::new();
    let mut connection = world.joined();
    for (name, words) in [
        ("agent/a", "without a replica name"),
        ("agent/b", "another agent"),
    ] {
        let frame = CAMPAIGN.replace("agent/a", name);
        world.text(&mut connection, &frame);
        match world.frame() {
            ServerFrame::LeaseRefused(refused) => assert!(refused.detail.contains(words), "{refused:?}"),
            other => panic!("{other:?}"),
        }
    }
    let too_short = CAMPAIGN.replace("agent/a", "x").replace("4000", "1");
    world.text(&mut connection, &too_short);
    assert!(matches!(world.frame(), ServerFrame::LeaseRefused(_)));
    assert_eq!(
        connection.next_campaign_retry(),
        None,
        "a rejected campaign is not retried"
    );
}

#[test]
fn removed_candidate_joins_the_queue_again() {
    let mut world = World::new();
    let name = LeaseName::new("jobs").unwrap();
    let previous = world.propose_as_admin(Operation::AcquireLease {
        name: name.clone(),
        holder: "other".into(),
        ttl_ms: 5_000,
    });
    previous.unwrap();
    let mut connection = world.joined();
    let campaign = CAMPAIGN.replace("agent/a", "jobs");
    world.text(&mut connection, &campaign);
    assert_eq!(world.observed().holder, "other");
    let place = world.state.queue_of(&name).next().unwrap().place;
    world
        .propose_as_node(Operation::EndLeases {
            leadership: LEADERSHIP,
            leases: vec![],
            lapsed: vec![(name.clone(), place, WaiterLocation { node: NODE, start: 1 })],
        })
        .unwrap();
    world.settle(&mut connection);
    assert!(world.state.queue_of(&name).next().unwrap().place > place);
    world.end_lease("jobs");
    world.settle(&mut connection);
    world.granted();
    assert_eq!(world.ended_campaigns, [name]);
}

#[test]
fn only_leases_with_a_grace_period_are_released_early() {
    let mut world = World::new();
    let mut connection = world.joined();
    for name in ["x", "y"] {
        let campaign = CAMPAIGN.replace("agent/a", name);
        world.text(&mut connection, &campaign);
        world.granted();
    }
    let early = CAMPAIGN
        .replace("agent/a", "z")
        .replace("4000", "4000,\"releaseOnDisconnect\":{\"graceMs\":250}");
    world.text(&mut connection, &early);
    let token = world.granted().token;
    let releases = connection.releases_on_disconnect();
    assert_eq!(releases, [(LeaseName::new("z").unwrap(), token, 250)]);
    let release = format!(r#"{{"type":"lease_release","payload":{{"name":"z","token":{token}}}}}"#);
    world.text(&mut connection, &release);
    assert_eq!(connection.releases_on_disconnect(), []);
    assert!(world.state.lease(&LeaseName::new("z").unwrap()).is_none());
}

/// The previous process of the replica may still act under that token, on a machine that is cut off.
#[test]
fn restarted_replica_does_not_receive_its_old_token() {
    let name = LeaseName::new("agent/a").unwrap();
    for outcome in ["undecided", "superseded"] {
        let mut world = World::new();
        let mut previous = world.replica("one");
        world.text(&mut previous, CAMPAIGN);
        let token = world.granted().token;
        world.take_over(&mut previous, token);
        let mut restarted = world.replica("one");
        restarted.on_text(CAMPAIGN, world.now, Time(world.now), &world.state);
        restarted.take_effects();
        let decided = match outcome {
            "undecided" => Err("no leader".to_owned()),
            _ => Ok((world.state.revision(), Err(Rejection::Superseded))),
        };
        restarted.on_campaign_result(name.clone(), decided, world.now, Time(world.now));
        world.settle(&mut restarted);
        for text in world.sent.drain(..) {
            let frame = ServerFrame::parse(&text).unwrap().unwrap();
            assert!(
                !matches!(frame, ServerFrame::LeaseGranted(_)),
                "{outcome}: {frame:?}"
            );
        }
        world.advance(&mut restarted, 600);
        world.end_lease("agent/a");
        world.settle(&mut restarted);
        let granted = loop {
            if let ServerFrame::LeaseGranted(granted) = world.frame() {
                break granted;
            }
        };
        assert!(granted.token > token, "{outcome}");
    }
}

/// The grant arrives with the leader's answer, before this node has applied it.
#[test]
fn lagging_node_renews_a_lease_that_was_just_granted() {
    let mut world = World::new();
    let mut connection = world.joined();
    let lagging_state = world.state.clone();
    let campaign = CAMPAIGN.replace("agent/a", "jobs");
    world.text(&mut connection, &campaign);
    let token = world.granted().token;
    let keepalive =
        format!(r#"{{"type":"lease_keepalive","payload":{{"name":"jobs","token":{token},"seq":1}}}}"#);
    connection.on_text(&keepalive, world.now, Time(world.now), &lagging_state);
    assert!(matches!(connection.take_effects()[..], [Effect::Renew { .. }]));
}

#[test]
fn takeover_keeps_the_replicas_places_in_other_queues() {
    let mut world = World::new();
    let name = LeaseName::new("jobs").unwrap();
    let previous = world.propose_as_admin(Operation::AcquireLease {
        name: name.clone(),
        holder: "other".into(),
        ttl_ms: 5_000,
    });
    previous.unwrap();
    let mut one = world.replica("one");
    let jobs = CAMPAIGN.replace("agent/a", "jobs");
    world.text(&mut one, &jobs);
    world.observed();
    world.text(&mut one, CAMPAIGN);
    let token = world.granted().token;
    world.take_over(&mut one, token);
    world.settle(&mut one);
    assert_eq!(world.state.queue_len(&name), 1);
    world.end_lease("jobs");
    world.settle(&mut one);
    assert_eq!(world.granted().name, name);
}

#[test]
fn lease_lost_names_the_lost_token() {
    let mut world = World::new();
    let mut one = world.replica("one");
    world.text(&mut one, CAMPAIGN);
    let first = world.granted().token;
    let name = LeaseName::new("agent/a").unwrap();
    one.on_renewal_result(
        &name,
        FencingToken(1),
        Some(1),
        Err(KeepaliveError::Lost),
        Time(world.now),
    );
    world.settle(&mut one);
    match world.frame() {
        ServerFrame::LeaseLost(lost) => assert_eq!(lost.token, Some(FencingToken(1))),
        other => panic!("{other:?}"),
    }
    assert_eq!(world.take_over(&mut one, first), Some(first), "the grant stands");
}
