//! Rules for sizes, updates, shared folders, volumes and GPUs.

use crate::harness::script::play;
use crate::harness::world::World;

/// Runs steps in a cluster with one agent, in which only Alice is in the group `lab`.
fn check(steps: &str) {
    let mut world = World::new();
    play(
        &mut world,
        "init
         user alice
         user bob
         groups alice groups=lab
         template menu cpu=1000 request=100 sizes=small,memory:10/large,cpu:2000,memory:20,groups:lab
         agent a memory=100 folders=data
         connect a boot=one sessions=",
    );
    play(&mut world, steps);
}

#[test]
fn session_gets_the_first_allowed_size_that_covers_it() {
    check(
        "create s template=menu user=bob
         settings s -> size small, 100m of 1000m CPU, memory 10
         agents -> has 1/100m/10
         create t template=menu user=bob size=large -> Forbidden
         create t template=menu user=bob size=huge -> is unknown
         create t template=menu user=bob memory=15 -> size small has at most
         create t template=menu user=bob gpu=1 -> at most 0 GPUs
         create t template=menu user=bob request=1001 -> must be between
         create t template=menu user=bob request=99 -> must be between
         create t template=menu user=alice memory=15
         settings t -> size large, 200m of 2000m CPU, memory 15",
    );
}

#[test]
fn template_limits_placement_and_duration() {
    check(
        "template far max=1h queue sizes=one,region:eu
         create s template=far region=us -> contradicts
         create s template=far max=2h -> must be at most 1h
         create s template=far -> s pending on no agent
         patch s max=none -> must be at most 1h
         advance 1h
         timers -> reached its maximum duration",
    );
}

#[test]
fn lost_size_locks_the_owner_out_until_an_update() {
    for choice in ["size=large", "memory=15"] {
        check(&format!(
            "create s template=menu user=alice {choice}
             obey a
             groups alice groups=
             rights alice s -> [read]
             as=alice restart s -> may no longer use size large
             template menu sizes=small,memory:10/renamed,memory:20,groups:lab
             as=alice restart s -> may no longer use size large
             as=alice update s
             settings s -> size small
             rights alice s -> [read, open, use, exec]"
        ));
    }
}

#[test]
fn right_to_write_changes_only_with_an_update() {
    check(
        r#"template team memory=1 folders=data:lab
         create s template=team user=bob
         obey a
         groups bob groups=lab
         settings s -> writes to {}, outdated
         as=bob update s
         obey a
         settings s -> writes to {"data"}, current
         groups bob groups=
         rights bob s -> [read]
         as=bob restart s -> may no longer write to folder data
         as=bob update s
         settings s -> writes to {}, current"#,
    );
}

#[test]
fn update_keeps_choices_home_and_guests() {
    check(
        "template plain cpu=100 memory=10
         create s template=plain user=alice memory=60
         obey a
         share s users=bob
         template plain cpu=100 memory=10
         settings s -> current
         template plain cpu=200 memory=20 manifest=new
         restart s
         obey a
         settings s -> 100m CPU, memory 60, writes to {}, outdated
         as=alice update s
         obey a -> start_session s generation 3, uses home
         settings s -> 200m CPU, memory 60, writes to {}, current
         rights bob s -> open",
    );
}

#[test]
fn new_size_replaces_own_amounts() {
    check(
        "create s template=menu user=alice memory=5
         obey a
         update s size=large
         agents -> has 1/200m/20",
    );
}

#[test]
fn refused_update_leaves_the_session_running() {
    check(
        r#"create s template=menu user=bob
         update s -> wait until that has finished
         obey a
         as=alice update s -> rejected
         update s size=large -> Forbidden
         update s memory=11 -> size small has at most
         update s based-on=1 -> rejected
         template menu sizes=small,memory:10
         template menu memory=101
         update s -> NoAgents
         quota bob memory=50 disk=1Gi
         update s memory=51 -> QuotaExceeded
         update s memory=10 disk=2Gi -> disk space
         template menu memory=10 exclusive
         update s -> has changed `exclusive`
         template menu memory=10 persistent
         update s -> now has `persistentHome`
         template menu memory=10 max=1m
         advance 1m
         update s -> older than its maximum duration
         template menu memory=10 groups=lab
         update s -> is reserved
         template menu memory=10 no-exec spec={"allowAll":true}
         update s -> has changed `allowExec`
         delete-template menu
         update s -> NotFound
         sessions -> s running on a, generation 1"#,
    );
}

#[test]
fn session_never_runs_without_its_volumes_or_network() {
    check(
        r#"template t folders=other:*
         create s template=t -> does not offer the shared folder other
         template t spec={"network":"restricted"}
         create s template=t -> cannot enforce `network: restricted`
         template t spec={"volumeMounts":[{"name":"data","mountPath":"/data"}]}
         create s template=t -> need an agent with containers
         template t memory=1 spec={"volumeMounts":[{"name":"user-home","mountPath":"/config"}]}
         create s template=t"#,
    );
}

#[test]
fn gpus_need_containers_and_stay_with_a_paused_session() {
    check(
        r#"template t memory=1 spec={"hibernate":"pause"}
         agent a gpu=1
         create s template=t gpu=1 -> it has no GPUs
         agent a gpu=1 containers
         quota bob gpu=0
         create s template=t gpu=1 user=bob -> bob uses 0 of 0 GPUs
         create s template=t gpu=1
         obey a
         hibernate s
         obey a
         create other template=t gpu=1 -> only 0 of 1 are free"#,
    );
}

#[test]
fn stopped_session_gets_its_gpus_by_a_new_start() {
    check(
        "agent a gpu=1 containers
         template t memory=1
         create s template=t gpu=1
         obey a
         hibernate s
         obey a
         create other memory=1 gpu=1
         wake s -> only 0 of 1 are free
         stop other
         place
         obey a -> stop_session s generation 1
         obey a -> start_session s generation 2, uses home",
    );
}

#[test]
fn session_waits_for_an_agent_with_its_programs() {
    check(
        "template editor memory=10 requires=vim
         health a missing=vim
         create s template=editor -> vim is not installed
         create s template=editor queue -> s pending on no agent
         health a missing=emacs
         place -> session s pending on a",
    );
}

/// Regression: a drain stopped a desktop, and only then found that no other machine had its programs.
#[test]
fn session_that_only_its_agent_is_equipped_for_is_stranded() {
    let mut world = World::new();
    let stranded = |world: &World| {
        let all = world.state.stranded_by_drift(&"a".parse().unwrap());
        all.iter()
            .map(|one| one.session.name.to_string())
            .collect::<Vec<_>>()
    };
    play(
        &mut world,
        "init
         template editor memory=10 requires=vim
         template data memory=10 folders=data:*
         agent a memory=100 folders=data
         connect a sessions=
         health a
         create edit template=editor replace
         create read template=data replace
         obey a",
    );
    assert!(stranded(&world).is_empty(), "one machine has no drift");

    play(
        &mut world,
        "agent b memory=100
         connect b sessions=
         health b missing=vim
         drain a deadline=1s -> and 1 more could start on no other agent",
    );
    assert_eq!(stranded(&world), ["edit", "read"]);
    let gaps = world
        .state
        .gaps_of(world.state.agent(&"b".parse().unwrap()).unwrap())
        .unwrap();
    assert_eq!(
        (gaps.templates[0].as_str(), gaps.folders),
        ("editor", ["data"].into())
    );

    play(&mut world, "health b");
    assert_eq!(stranded(&world), ["read"]);
    // An agent that is too small is no alternative, whatever it has.
    play(
        &mut world,
        "agent b memory=5\n drain a deadline=1s -> agent.scheduling",
    );
    assert!(stranded(&world).is_empty());
}
