//! Saves that take the unchanged folders of a large home from their base.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use regent_saves::protocol::{Fork, Mark, Outcome, Reply, Request};

use crate::caller::{Caller, Hook, ends_pass};
use crate::trees::random_changes;

/// Enough files for that, in `d/many`.
pub(crate) const LARGE: &str =
    "mkdir -p d/many d/few/below d/d; echo 1 | tee d/few/below/a top; (cd d/many; touch $(seq 1000))";

/// Saves, and checks that the pass took folders from the base. It then writes a second index file, before any freeze.
fn save_with_graft(caller: &Caller, base: Mark, mut hook: impl Hook) -> Outcome {
    let mut indexes = 0;
    let mut is_frozen = false;
    let outcome = caller.try_save(Some(base), |request| {
        is_frozen |= *request == Request::Freeze;
        indexes += usize::from(ends_pass(request) && !is_frozen);
        hook(request)
    });
    assert_eq!(indexes, 2);
    outcome.unwrap()
}

#[test]
fn each_kind_of_change_beside_unchanged_folders_is_saved() {
    let caller = Caller::new(LARGE);
    let mut save = caller.save(None);
    let mut restored = None;
    for change in [
        "echo 2 > top",
        "echo 2 > d/few/below/a; touch -d @7 d/few/below/a",
        "ln d/few/below/a link",
        "mv d/few d/moved",
        "rm d/moved/below/a; chmod 750 d/many",
    ] {
        caller.sh(change);
        let outcome = save_with_graft(&caller, save, |_| None);
        assert!(outcome.is_exact, "{change}");
        save = outcome.mark;
        restored = Some(caller.restore(save, restored));
        caller.assert_equal("home", "other");
    }
}

#[test]
fn change_of_a_folder_that_the_pass_left_out_needs_a_freeze() {
    let caller = Caller::new(LARGE);
    let mut save = caller.save(None);
    for may_freeze in [false, true] {
        caller.sh("echo more >> top");
        let outcome = save_with_graft(&caller, save, |request| {
            if ends_pass(request) {
                caller.sh("[ -e ../frozen ] || echo more >> d/few/below/a");
            }
            if may_freeze && *request == Request::Freeze {
                caller.sh("cp -a . ../frozen");
            }
            (may_freeze && matches!(request, Request::Freeze | Request::Thaw)).then_some(Reply::Yes)
        });
        assert_eq!(outcome.is_exact, may_freeze);
        save = outcome.mark;
    }
    caller.restore(save, None);
    caller.assert_equal("frozen", "other");
}

#[test]
fn unchanged_folders_count_against_the_limit() {
    let mut caller = Caller::new(&format!("{LARGE}; head -c 600k /dev/zero > d/many/large"));
    caller.job.max_bytes = 1 << 20;
    let base = caller.save(None);
    caller.sh("head -c 600k /dev/zero > z; echo 2 > top");
    let outcome = save_with_graft(&caller, base, |_| None);
    assert!(outcome.is_exact && outcome.skipped.unwrap().contains("~/z"));
    caller.restore(outcome.mark, None);
    assert_eq!(caller.sh("ls ../other"), "d\ntop\n");
}

/// The sums keep the path of each folder, so a home must not be able to give them any size.
#[test]
#[ignore = "slow"]
fn home_with_too_many_long_paths_gets_a_whole_pass() {
    let deep = "name=$(printf %0250d); for n in $(seq 200); do mkdir $name; cd -P $name; done";
    let caller = Caller::new(&format!("{LARGE}; {deep}; mkdir -p $(seq -f %g/below 700)"));
    let base = caller.save(None);
    caller.sh("echo 2 > top");
    let mut indexes = 0;
    let outcome = caller.try_save(Some(base), |request| {
        indexes += usize::from(ends_pass(request));
        None
    });
    let outcome = outcome.unwrap();
    assert_eq!((outcome.is_exact, outcome.skipped, indexes), (true, None, 1));
    caller.restore(outcome.mark, None);
    assert_eq!(
        caller.sh("cd ../other; cat top; find . -name below | wc -l"),
        "2\n701\n"
    );
}

#[test]
#[ignore = "needs restic"]
fn restic_checks_and_restores_random_changes_and_their_forks() {
    let caller = Caller::new(&format!("{LARGE}; mv d/many many"));
    let mut random = StdRng::seed_from_u64(1);
    let mut save = caller.save(None);
    for round in 0..9 {
        caller.sh(&format!("{}; echo {round} > top", random_changes(&mut random)));
        save = match round {
            3 => caller.fork(save, Fork::Share, None, |_| None).unwrap(),
            6 => caller.fork(save, Fork::Compact, None, |_| None).unwrap(),
            _ => save_with_graft(&caller, save, |_| None),
        }
        .mark;
        caller.restore(save, None);
        caller.assert_equal("home", "other");
    }
    caller.sh(
        "restic --no-cache check --read-data; restic --no-cache restore latest --tag exact --target ../third",
    );
    // restic restores each name of a symbolic link on its own, so only the content is compared.
    caller.sh("diff -r --no-dereference . ../third");
}
