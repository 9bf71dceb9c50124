//! Rules for homes that pass from one template to another.

use crate::harness::script::play;
use crate::harness::world::World;

const BINDING: [&str; 3] = ["no-exec", "users=alice", RESTRICTED];
const RESTRICTED: &str = r#"spec={"network":"restricted"}"#;

/// Runs steps after Alice's session `s` has started in home `work`, from the template `first` with these settings.
fn check(first: &str, steps: &str) {
    let steps = format!(
        "init
         admit 1
         store 1 bucket
         user alice
         template first {first}
         template second
         agent a machine=m1 containers
         connect a boot=one sessions=
         create s user=alice template=first home=work
         obey a
         work a periodic
         {steps}"
    );
    play(&mut World::new(), &steps);
}

#[test]
fn templates_take_turns_in_a_home() {
    check(
        "",
        "create t user=alice template=second home=work -> HomeInUse
         stop s
         obey a
         delete-template first
         create t user=alice template=second home=work
         obey a -> uses home",
    );
}

#[test]
fn bound_home_and_its_copy_stay_after_the_template_is_gone() {
    for settings in BINDING {
        check(
            settings,
            "stop s
             obey a
             copy-home work copy user=alice
             delete-template first
             create t user=alice template=second home=work -> belongs to template first
             create t user=alice template=second home=copy -> belongs to template first",
        );
    }
}

#[test]
fn template_binds_the_homes_that_it_already_has() {
    for settings in BINDING {
        let steps = format!(
            "stop s
             obey a
             template first {settings}
             create t user=alice template=second home=work -> belongs to template first
             delete-template first
             create t user=alice template=second home=work -> belongs to template first"
        );
        check("", &steps);
    }
}

#[test]
fn update_binds_a_home_until_an_operator_assigns_it() {
    let steps = format!(
        "template first {RESTRICTED}
         update s
         obey a
         stop s
         obey a
         template first
         create t user=alice template=second home=work -> belongs to template first
         assign-home work user=alice to=alice
         create t user=alice template=second home=work -> t pending"
    );
    check("", &steps);
}

#[test]
fn no_other_home_enters_a_locked_template() {
    check(
        "",
        "stop s
         obey a
         template second no-exec
         create t user=alice template=second home=work -> cannot use home work",
    );
}

#[test]
fn ended_session_does_not_get_back_a_home_that_was_bound() {
    for (template, refusal) in [
        ("second", "belongs to template second"),
        ("first", "update the session"),
    ] {
        let steps = format!(
            "report a s exited
             template {template} {RESTRICTED}
             create t user=alice template={template} home=work
             obey a
             stop t
             obey a
             restart s -> {refusal}"
        );
        check("", &steps);
    }
}

#[test]
fn template_without_saves_does_not_end_those_of_another() {
    check(
        "",
        "stop s
         obey a
         template second no-save
         create t user=alice template=second home=work
         obey a
         save-home work user=alice -> ok",
    );
}
