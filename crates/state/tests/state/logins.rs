//! Rules for the renewal of logins. Logins last one hour here.

use regent_state::record::Role;

use crate::harness::script::play;
use crate::harness::world::World;

/// Plays a script in a cluster with the renewable logins `local` of alice and `sso` of carol.
fn after(script: &str) -> World {
    let mut world = World::new();
    play(
        &mut world,
        "init
         user alice
         password alice hash
         token local user=alice login=hash ttl=1h renewable
         provider corp issuer=a
         sign-in corp sso groups=corp:ops operator renewable",
    );
    play(&mut world, script);
    world
}

#[test]
fn expired_login_can_be_renewed_for_a_week() {
    let world = after(
        "advance 168h
         prune
         as=local token early user=alice -> expired
         renew-login local
         as=local token late user=alice
         advance 169h
         renew-login local -> expired
         prune",
    );
    assert!(world.state.token(&"local".parse().unwrap()).is_none());
}

#[test]
fn renewal_extends_only_the_login() {
    after(
        "as=local token child user=alice
         advance 59m
         as=local renew-login local -> Forbidden
         renew-login child -> expired
         renew-login local
         advance 59m
         as=local token one user=alice
         as=child token two user=alice -> expired",
    );
}

#[test]
fn renewal_applies_the_claims_of_the_same_account() {
    let world = after(
        "renew-login sso -> expired
         renew-sign-in corp sso subject=2 -> expired
         renew-sign-in corp local name=alice subject=3 -> expired
         renew-sign-in corp sso",
    );
    let carol = world.state.user(&"carol".parse().unwrap()).unwrap();
    assert_eq!(carol.role, Role::User);
    assert!(carol.groups.is_empty());
}

#[test]
fn ended_login_is_never_renewed() {
    for end in [
        "revoke local",
        "password alice other",
        "delete-user alice\nuser alice",
    ] {
        after(&format!("advance 2h\n{end}\nrenew-login local -> expired"));
    }
    for end in [
        "end-renewal sso",
        "sign-out corp",
        "delete-provider corp\nprovider corp issuer=a",
    ] {
        after(&format!("advance 2h\n{end}\nrenew-sign-in corp sso -> expired"));
    }
}

/// Regression: a stolen login of a local user could be renewed without end.
#[test]
fn login_with_a_password_is_renewed_for_thirty_days() {
    let five_days = "advance 120h\nrenew-sign-in corp sso\nrenew-login local";
    after(&format!("{} -> expired", [five_days; 6].join("\n")));
}
