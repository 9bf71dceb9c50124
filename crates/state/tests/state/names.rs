//! Property test of the names that accounts get.

use std::collections::BTreeSet;

use proptest::prelude::*;
use regent_state::record::Subject;
use regent_types::UserName;

use crate::harness::world::World;

/// Signs in each claim as another account, and returns the names.
fn sign_in_all(world: &mut World, claims: &[String], first_subject: usize) -> Vec<String> {
    let sign_in = |(subject, claim)| {
        let token = format!("t{}", world.state.revision());
        let result = world.step(&format!("sign-in corp {token} subject={subject} name={claim}"));
        match world
            .state
            .token(&token.parse().unwrap())
            .map(|token| &token.subject)
        {
            Some(Subject::User(name)) => name.to_string(),
            _ => panic!("{claim}: {result}"),
        }
    };
    (first_subject..).zip(claims).map(sign_in).collect()
}

fn cluster() -> World {
    let mut world = World::new();
    world.step("init");
    world.step("provider corp");
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn accounts_never_compete_because_of_a_conversion(
        claims in prop::collection::vec("[aAüöИ李_:.@-]{1,3}|a{127,130}|[Aa]dmin|system", 1..24)
    ) {
        let mut world = cluster();
        let names = sign_in_all(&mut world, &claims, 0);
        let mut taken = BTreeSet::from(["admin", "system"].map(str::to_owned));
        let (mut claimed, mut generated) = (taken.clone(), Vec::new());
        for (claim, name) in claims.iter().zip(&names) {
            prop_assert!(taken.insert(name.to_lowercase()));
            prop_assert_eq!(name == claim, UserName::new(claim).is_ok() && claimed.insert(claim.to_lowercase()));
            generated.extend((name != claim).then(|| name.clone()));
        }
        prop_assert_eq!(&sign_in_all(&mut world, &claims, 0), &names);
        world.verify();

        // Attackers who know the generated names, and come first, change nothing.
        let mut world = cluster();
        sign_in_all(&mut world, &generated, claims.len());
        prop_assert_eq!(sign_in_all(&mut world, &claims, 0), names);
    }
}
