//! Rules for joining and replacing machines, key rotation, certificate orders, console links and the default quota.

use regent_types::NodeId;

use crate::harness::script::play;
use crate::harness::world::World;

/// Returns a cluster with the machine `one`.
fn cluster() -> World {
    let mut world = World::new();
    play(
        &mut world,
        "init
         admit 1
         name-first 1 one agent-token=a1
         first-keyring",
    );
    world
}

fn node_of(world: &World, machine: &str) -> Option<u64> {
    let member = world.state.member_named(&machine.parse().unwrap())?;
    Some(member.id.0)
}

fn tokens(world: &World) -> Vec<&str> {
    world
        .state
        .tokens()
        .values()
        .map(|token| token.id.as_str())
        .collect()
}

#[test]
fn cluster_has_a_recovery_key_before_its_first_store() {
    assert!(cluster().state.recovery_key().is_some());
}

#[test]
fn token_of_an_online_agent_admits_no_copy() {
    play(
        &mut cluster(),
        "agent dev
         connect dev
         token j1 join=node ttl=1h
         join copy token=j1 node=b agent-token=agent-dev -> agent dev, which is online
         disconnect dev
         join copy token=j1 node=b agent-token=agent-dev",
    );
}

#[test]
fn join_token_admits_only_its_scope() {
    play(
        &mut cluster(),
        "token agents join=web* ttl=1h
         join web token=agents node=b -> Forbidden
         join other token=agents agent-token=a2 -> Forbidden
         join web token=agents agent-token=a2 replaces=one -> Forbidden
         token nodes join=node ttl=1h
         join web token=nodes node=b replaces=one -> Forbidden
         token swap join=agent-replacing:one ttl=1h
         join web token=swap node=b replaces=one -> Forbidden
         join web token=swap agent-token=a2 replaces=other -> Forbidden
         token link join=console ttl=5m
         join web token=link node=b -> Forbidden
         join web token=admin node=b -> Unauthenticated
         join web token=agents agent-token=a2 -> token a2 of agent web",
    );
}

#[test]
fn token_admits_its_number_of_agents_and_counts_no_repeat() {
    play(
        &mut cluster(),
        "token none join=web* ttl=1h uses=0 -> Invalid
         token single join=web ttl=1h uses=2 -> Invalid
         token three join=web* ttl=1h uses=3
         join web token=three agent-token=a2 -> token a2 of agent web
         join web token=three agent-token=a2
         join web token=three agent-token=a3 -> token a3 of agent web-2
         enrol a4 agent=web-3 token=three -> token.deleted
         join web token=three agent-token=a5 -> Unauthenticated",
    );
}

#[test]
fn used_or_expired_token_admits_no_machine() {
    play(
        &mut cluster(),
        "token j1 join=node ttl=1h
         token j2 join=node ttl=1h
         join two token=j1 node=b
         join three token=j1 node=c -> Unauthenticated
         join two token=j1 node=b folder=other -> Unauthenticated
         advance 1h
         join three token=j2 node=c -> Unauthenticated",
    );
}

#[test]
fn repeated_join_needs_a_new_token_after_ten_minutes() {
    let mut world = cluster();
    play(
        &mut world,
        "token j1 join=node ttl=1h
         join two token=j1 node=b agent-token=a2
         advance 599s
         join two token=j1 node=b agent-token=a2
         join two token=guess node=b agent-token=a2 -> Unauthenticated
         advance 1s
         join two token=j1 node=b agent-token=a2 -> Unauthenticated
         token j2 join=node ttl=1h
         join two token=j2 node=b agent-token=a2",
    );
    assert_eq!(world.state.members().len(), 2);
    assert_eq!(tokens(&world), ["a1", "a2", "admin"]);
}

#[test]
fn only_the_token_of_an_agent_claims_its_name() {
    let mut world = cluster();
    play(
        &mut world,
        "agent dev
         token j1 join=node ttl=1h
         join dev token=j1 node=b agent-token=a2
         token j2 join=node ttl=1h
         join other token=j2 node=c agent-token=agent-dev",
    );
    assert_eq!(node_of(&world, "dev-2"), Some(2));
    assert_eq!(node_of(&world, "dev"), Some(3));
    assert_eq!(tokens(&world), ["a1", "a2", "admin", "agent-dev"]);
}

#[test]
fn replacement_removes_an_offline_machine_and_its_tokens() {
    let mut world = cluster();
    play(
        &mut world,
        "token j1 join=node ttl=1h
         join two token=j1 node=b agent-token=a2
         root-token 1 r1
         root-token 2 r2
         agent two
         connect two
         token j2 join=node-replacing:two ttl=1h
         join two token=j2 node=b folder=new agent-token=a3 replaces=two -> is online
         disconnect two
         join two token=j2 node=b folder=new agent-token=a3 replaces=two
         root-token 2 r3 -> node 2 is not a member",
    );
    assert_eq!(node_of(&world, "two"), None);
    assert_eq!(node_of(&world, "two-2"), Some(3));
    assert!(world.state.agents().is_empty());
    assert_eq!(tokens(&world), ["a1", "a3", "admin", "r1"]);
}

#[test]
fn machine_that_replaces_itself_keeps_its_agent() {
    let mut world = cluster();
    play(
        &mut world,
        "token j1 join=node ttl=1h
        join two token=j1 node=b agent-token=a2
        agent two
        token j2 join=node-replacing:two ttl=1h
        join two token=j2 node=b folder=new agent-token=a2 replaces=two
        rotate-keys",
    );
    assert_eq!(node_of(&world, "two"), Some(3));
    assert_eq!(world.state.agents().len(), 1);
}

#[test]
fn no_token_of_a_removed_machine_survives_a_rotation() {
    let mut world = cluster();
    play(
        &mut world,
        "token j1 join=node ttl=1h
        token unused join=node ttl=1h
        join two token=j1 node=b agent-token=a2
        agent two
        remove-member 2
        rotate-keys -> regent agent delete two
        delete-agent two
        rotate-keys",
    );
    assert_eq!(tokens(&world), ["a1", "admin"]);
}

#[test]
fn rotation_waits_until_members_confirm_or_are_removed() {
    let mut world = cluster();
    play(
        &mut world,
        "admit 2
         admit 3
         rotate-keys generation=1
         confirm-keyring 1 generation=1
         confirm-keyring 2 generation=1
         confirm-keyring 3 generation=0 -> ok stale
         rotate-keys generation=2 -> another rotation",
    );
    assert_eq!(world.state.members_without_keyring(), [NodeId(3)]);
    assert!(world.state.keyring().unwrap().is_rotating);

    play(
        &mut world,
        "remove-member 3
         confirm-keyring 1 generation=1
         first-keyring -> ok stale
         rotate-keys generation=1 -> another rotation",
    );
    assert!(!world.state.keyring().unwrap().is_rotating);
    play(&mut world, "rotate-keys generation=2");
}

#[test]
fn keys_and_settings_need_an_admin_or_a_node() {
    play(
        &mut cluster(),
        "user olga role=operator
         as=olga rotate-keys -> Forbidden
         as=olga browser-access console.test -> Forbidden
         as=olga default-quota sessions=1 -> Forbidden
         as=olga token j1 join=console ttl=5m -> Forbidden
         as=olga token j1 join=agent-replacing:one ttl=5m -> Forbidden
         as=admin confirm-keyring 1 -> Forbidden
         as=admin root-token 1 r1 -> Forbidden",
    );
}

#[test]
fn backoff_of_orders_doubles_until_an_admin_ends_it() {
    play(
        &mut cluster(),
        "browser-access console.test
         begin-order -> @6 ok
         finish-order 6 error=refused
         advance 59s
         begin-order -> ok stale
         advance 1s
         begin-order
         advance 119s
         begin-order -> ok stale
         advance 1s
         begin-order
         browser-access console.test
         begin-order",
    );
}

#[test]
fn order_is_stale_after_new_settings_or_keys() {
    let mut world = cluster();
    play(
        &mut world,
        "browser-access console.test
         begin-order -> @6 ok
         browser-access other.test
         begin-order -> @8 ok
         finish-order 6 -> ok stale
         rotate-keys
         finish-order 8 -> ok stale
         begin-order -> @12 ok",
    );
    assert!(world.state.browser_access().unwrap().certificate.is_none());
    play(&mut world, "finish-order 12");
    assert!(world.state.browser_access().unwrap().certificate.is_some());
}

#[test]
fn console_link_logs_in_once() {
    play(
        &mut cluster(),
        "token link join=console ttl=5m
         token late join=console ttl=5m
         token j1 join=node ttl=5m
         redeem j1 t1 -> Unauthenticated
         redeem link t1 -> token t1 of user admin
         redeem link t2 -> Unauthenticated
         advance 5m
         redeem late t2 -> Unauthenticated",
    );
}

#[test]
fn default_quota_limits_only_users_without_their_own() {
    play(
        &mut cluster(),
        "agent dev sessions=9
         connect dev
         user alice
         default-quota sessions=1
         create s1 command=c1 user=alice
         create s2 command=c2 user=alice -> alice has 1 of 1 sessions
         quota alice sessions=2
         create s2 command=c2 user=alice
         create s3 command=c3 user=admin
         create s4 command=c4 user=admin",
    );
}
