//! Rules for secrets, and for the plain variables of sessions.

use regent_state::limits::{MAX_SECRET_BYTES, MAX_SECRETS_EACH};

use crate::harness::script::play;
use crate::harness::world::{World, bytes};

/// Returns a cluster in which Alice and the templates each have a secret `key`.
fn world() -> World {
    let mut world = World::new();
    play(
        &mut world,
        r#"init
         raise-level 2
         user alice
         user bob
         secret key user=alice as=alice value=hers
         secret key value=theirs
         template stops spec={"hibernate":"restart"}
         template keyed secrets=SHARED:key
         agent a
         connect a sessions="#,
    );
    world
}

/// Returns the variables that a start of session `s` would get now.
fn variables(world: &World) -> String {
    let session = world.state.session(&"s".parse().unwrap()).unwrap();
    let variables = world.state.secret_variables(session).map(|variable| {
        let value = variable.secret.map_or("", |secret| &secret.value.0);
        format!("{}={value}", variable.name)
    });
    variables.collect::<Vec<_>>().join(" ")
}

/// Returns how often a text occurs in a snapshot, which has all records, events and recorded results.
fn copies(world: &World, text: &str) -> usize {
    let snapshot = bytes(&world.state);
    snapshot
        .windows(text.len())
        .filter(|part| *part == text.as_bytes())
        .count()
}

#[test]
fn user_refers_only_to_her_own_secrets() {
    let mut world = world();
    play(
        &mut world,
        "create s user=bob as=bob secrets=A:key -> secret key does not exist; bob can create it
         create s user=alice as=admin secrets=A:key -> only alice may use the secrets of alice
         secret key user=alice as=admin -> rejected Forbidden
         delete-secret key user=alice as=admin -> rejected Forbidden
         secret key as=alice -> requires the role operator
         create s user=alice as=alice template=keyed secrets=OWN:key",
    );
    assert_eq!(variables(&world), "SHARED=theirs OWN=hers");
}

#[test]
fn own_variable_replaces_a_secret_of_the_template() {
    for (own, expected) in [("secrets=SHARED:key", "SHARED=hers"), ("env=SHARED", "")] {
        let mut world = world();
        play(
            &mut world,
            &format!("create s user=alice as=alice template=keyed {own}"),
        );
        assert_eq!(variables(&world), expected);
    }
}

#[test]
fn value_is_stored_once_and_ends_with_its_user() {
    let mut world = world();
    play(
        &mut world,
        "secret key user=alice as=alice value=hunter2 key=k1
         create s user=alice as=alice secrets=A:key key=k2
         obey a",
    );
    assert_eq!(copies(&world, "hunter2"), 1);
    play(&mut world, "delete-user alice -> secret.deleted");
    assert_eq!(copies(&world, "hunter2"), 0);

    play(&mut world, "user alice\nsecret key user=alice as=alice value=new");
    assert_eq!(variables(&world), "A=");
}

#[test]
fn session_without_its_secret_runs_on_but_does_not_start() {
    play(
        &mut world(),
        "create s user=alice as=alice secrets=A:key restart=always
         obey a
         delete-secret key user=alice as=alice
         restart s as=alice -> secret key does not exist
         update s as=alice secrets=A:key -> secret key does not exist
         hibernate s
         obey a
         wake s
         obey a -> wake_session s generation 1
         report a s exited generation=1 -> secret key does not exist
         sessions -> s failed
         secret key user=alice as=alice
         restart s as=alice
         obey a -> start_session s generation 2, uses home",
    );
}

#[test]
fn stopped_session_wakes_with_the_current_value() {
    play(
        &mut world(),
        "create s user=alice as=alice template=stops secrets=A:key
         obey a
         hibernate s
         obey a
         wake s
         obey a -> wake_session s generation 1
         hibernate s
         obey a
         delete-secret key user=alice as=alice
         wake s -> secret key does not exist
         secret key user=alice as=alice
         wake s
         obey a -> stop_session s generation 1
         obey a -> start_session s generation 2",
    );
}

#[test]
fn template_never_refers_to_a_missing_secret() {
    play(
        &mut world(),
        "template other secrets=A:none -> refers to secret none, which does not exist
         delete-secret key -> template keyed refers to secret key
         template keyed
         delete-secret key",
    );
}

/// Otherwise the owner of an old session could read each later value.
#[test]
fn old_session_gets_no_secret_that_was_withdrawn() {
    for withdrawal in ["template keyed", "delete-template keyed"] {
        let mut world = world();
        play(&mut world, "create s user=alice as=alice template=keyed\nobey a");
        play(&mut world, withdrawal);
        assert_eq!(variables(&world), "SHARED=", "{withdrawal}");
        play(&mut world, "restart s as=alice -> no longer gives secret key");
    }
}

/// Regression: an operator repaired a locked template and replaced its secret, but an old session printed the new value.
#[test]
fn outdated_session_gets_no_new_value_of_a_locked_template() {
    for first_version in ["", "no-exec"] {
        let mut world = world();
        play(
            &mut world,
            &format!(
                "template keyed secrets=SHARED:key manifest={{1}} {first_version}
                 create s user=alice as=alice template=keyed
                 obey a
                 template keyed secrets=SHARED:key manifest={{2}} no-exec
                 restart s as=alice
                 obey a -> start_session s generation 2"
            ),
        );
        assert_eq!(variables(&world), "SHARED=theirs");
        play(
            &mut world,
            "secret key value=new
             restart s as=alice -> no longer gives secret key",
        );
        assert_eq!(variables(&world), "SHARED=");
    }
}

#[test]
fn update_gives_the_new_value_of_a_locked_template() {
    let mut world = world();
    play(
        &mut world,
        "template keyed secrets=SHARED:key manifest={1} no-exec
         create s user=alice as=alice template=keyed
         obey a
         template keyed secrets=SHARED:key manifest={2} no-exec
         secret key value=new
         update s as=alice",
    );
    assert_eq!(variables(&world), "SHARED=new");
}

/// The frame of the start would be larger than agents accept.
#[test]
fn secrets_of_one_start_are_limited_together() {
    let mut world = world();
    world.step(&format!(
        "secret big user=alice as=alice value={}",
        "x".repeat(MAX_SECRET_BYTES)
    ));
    play(
        &mut world,
        "create s user=alice as=alice secrets=A:big,B:big,C:big,D:big,E:key -> more than 256 KiB together
         create s user=alice as=alice secrets=A:big,B:big,C:big,D:big -> session.created",
    );
}

#[test]
fn size_and_number_are_limited() {
    let mut world = world();
    world.is_unchecked = true;
    let long = "x".repeat(MAX_SECRET_BYTES + 1);
    for value in ["", "\u{1}", &long] {
        play(
            &mut world,
            &format!("secret key value={value} -> rejected Invalid"),
        );
    }
    for number in 1..MAX_SECRETS_EACH {
        world.step(&format!("secret {number} user=alice as=alice"));
    }
    play(
        &mut world,
        "secret more user=alice as=alice -> which is the maximum
         secret key user=alice as=alice
         secret more user=bob as=bob",
    );
}

#[test]
fn plain_variables_end_with_their_session() {
    for end in ["stop s\nobey a", "report a s exited generation=1\nstop s"] {
        let mut world = world();
        let create = "create s command=c user=alice as=alice env=A manifest={hunter2} key=k1";
        play(&mut world, &format!("{create}\nobey a"));
        world.step(create);
        let replayed = format!("{:?}", world.outcomes().last());
        assert!(
            replayed.contains("Replayed") && replayed.contains("hunter2"),
            "{replayed}"
        );

        play(&mut world, end);
        assert_eq!(copies(&world, "hunter2"), 0, "{end}");
    }
}

/// Regression: events kept former hashes and client secrets, and a quiet cluster never dropped them.
#[test]
fn replaced_credential_is_in_no_event() {
    let mut world = world();
    play(
        &mut world,
        "password alice former-hash
         password alice current-hash
         provider company secret=former-secret
         delete-provider company",
    );
    assert_eq!(copies(&world, "former-"), 0);
    assert_eq!(copies(&world, "current-hash"), 1);
}
