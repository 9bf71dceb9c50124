//! Homes that nothing changes during a job.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use regent_saves::protocol::{Request, Task};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::caller::Caller;
use crate::trees::{ODD, random_changes};

#[test]
fn odd_tree_is_restored() {
    let caller = Caller::new(ODD);
    mknodat(CWD, caller.path("home/socket"), FileType::Socket, Mode::RWXU, 0).unwrap();
    caller.sh(r#"ln -s "$(printf '\377')" raw; ln pipe pipe-too; ln -P outside outside-too"#);
    let save = caller.save(None);
    // Into an empty folder, and over its own result.
    for _ in 0..2 {
        caller.restore(save, None);
        caller.assert_equal("home", "other");
    }
    caller.sh("[ $(stat -c %b ../other/hole) -le $(($(stat -c %b hole) + 1024)) ]");
}

#[test]
#[ignore = "needs GNU tar"]
fn export_equals_the_archive_of_tar() {
    let caller = Caller::new(ODD);
    caller.sh(
        "chmod u-s setuid; chmod g-s sticky; touch old; ln -s a//b/ slashes; ln -s $(printf %0200d) long",
    );
    caller
        .run(
            "other",
            Task::Export(caller.save(None).save, regent_types::save::ExportForm::Archive),
            None,
            |_| None,
        )
        .unwrap();
    caller.sh(
        "mkdir ../expected; tar c --format gnu . | tar xp -C ../expected; tar xpf ../export.tar -C ../other",
    );
    caller.assert_equal("expected", "other");
}

#[test]
#[ignore = "needs restic"]
fn restic_checks_and_restores_a_save() {
    let caller = Caller::new(ODD);
    xattr::set(caller.path("home/first"), "user.note", b"\0\xff").unwrap();
    let first = caller.save(None);
    caller.sh("cp -a . ../older; rm first; echo more >> size-262144");
    caller.save(Some(first));
    caller.sh(
        "restic --no-cache check --read-data; restic --no-cache restore latest --tag exact --target ../other",
    );
    caller.assert_equal("home", "other");
    caller.sh(&format!(
        "restic --no-cache restore {} --target ../third",
        first.save
    ));
    caller.assert_equal("older", "third");
    caller.restore(first, None);
    caller.assert_equal("older", "other");
}

#[test]
#[ignore = "slow"]
fn any_save_is_restored_over_any_other() {
    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (caller, mut random) = (Caller::new("mkdir -p d/d"), StdRng::seed_from_u64(seed));
    let (mut saves, mut restored) = (Vec::new(), None);
    for round in 0..20 {
        caller.sh(&format!(
            "{}; cp -a . ../copy-{round}",
            random_changes(&mut random)
        ));
        saves.push(caller.save(saves.last().copied()));
        for wanted in [random.random_range(0..=round), round] {
            if random.random_ratio(1, 3) {
                caller.sh(&format!("cd ../other; {}", random_changes(&mut random)));
            }
            restored = Some(caller.restore(saves[wanted], restored));
            caller.assert_equal(&format!("copy-{wanted}"), "other");
        }
    }
}

/// The restore of `rustic_core` fails at the first two.
#[test]
fn links_and_equal_times_hide_no_change() {
    let caller = Caller::new(
        "echo 1 > a; ln a b; echo 1 > c; mkdir x y; echo x > x/f; echo y > y/f; touch -d @7 c x/f y/f",
    );
    let mut save = caller.save(None);
    let mut restored = caller.restore(save, None);
    for change in [
        "rm a; echo 2 > a",
        "echo 2 > c; touch -d @7 c",
        "ln -f a b",
        "rm b; cp -a a b",
        "mv x z; mv y x; mv z y",
    ] {
        caller.sh(change);
        save = caller.save(Some(save));
        restored = caller.restore(save, Some(restored));
        caller.assert_equal("home", "other");
    }
}

#[test]
fn file_that_equals_the_list_of_a_folder_is_saved() {
    // The first pack must be stored before the folder is listed.
    let caller = Caller::new(r#"echo '{"nodes":[]}' > a; head -c 30M /dev/urandom > b; mkdir c"#);
    caller.restore(caller.save(None), None);
    caller.assert_equal("home", "other");
}

#[test]
fn unchanged_home_sends_no_request() {
    let caller = Caller::new("mkdir a; echo 1 > a/b");
    let save = caller.save(None);
    for (home, base) in [("home", save), ("other", caller.restore(save, None))] {
        caller.sh(&format!("cat ../{home}/a/b"));
        let outcome = caller
            .run(home, caller.job.task, Some(base), |request| panic!("{request:?}"))
            .unwrap();
        assert_eq!((outcome.mark, outcome.bytes), (base, 2));
    }
}

#[test]
fn small_change_of_a_large_file_transfers_one_chunk() {
    let caller = Caller::new("head -c 6M /dev/urandom > large");
    let stored = || {
        caller
            .sh("cat ../store/data/*/* | wc -c")
            .trim()
            .parse::<u64>()
            .unwrap()
    };
    let (first, before) = (caller.save(None), stored());
    caller.restore(first, None);
    caller.sh("echo changed | dd of=large bs=1M seek=3 conv=notrunc");
    let (second, mut blocks) = (caller.save(Some(first)), 0);
    assert!(stored() - before < 300_000);
    let count = |request: &Request| {
        blocks += usize::from(matches!(request, Request::Get { range: Some(_), .. }));
        None
    };
    caller.try_restore(second, None, count).unwrap();
    assert_eq!(blocks, 2, "one folder and one chunk");
    caller.assert_equal("home", "other");
}

#[test]
fn excluded_files_are_neither_saved_nor_deleted() {
    let mut caller = Caller::new(
        "mkdir -p .cache a/.cache ../other/.cache; touch .cache/x a/.cache/x a/b.log ../other/.cache/own",
    );
    caller.job.exclude = vec!["/.cache".to_owned(), "*.log".to_owned()];
    caller.restore(caller.save(None), None);
    assert_eq!(
        caller.sh("cd ../other; echo .cache/* a/.cache/* a/*"),
        ".cache/own a/.cache/x a/*\n"
    );
}

#[test]
fn paths_longer_than_the_limit_of_linux_are_restored() {
    // Grows at the top, so that each command has a short path.
    let caller = Caller::new(
        "n=$(printf %0200d); mkdir $n; echo x > z; ln z $n; for i in $(seq 30); do mkdir t; mv $n t; mv t $n; done",
    );
    caller.restore(caller.save(None), None);
    assert_eq!(
        caller.sh("stat -c %h ../other/z; du -al ../other | wc -l"),
        "2\n34\n"
    );
}

#[test]
#[ignore = "needs root, and extended attributes in the temporary folder"]
fn owners_and_attributes_are_restored() {
    let caller = Caller::new("mkdir d; touch d/f ../other/g g; ln -s f d/l; chown -hR 7:8 d; chmod 6755 d/f");
    for path in ["home/d", "home/d/f", "other/g"] {
        xattr::set(caller.path(path), "user.note", path.as_bytes()).unwrap();
    }
    caller.sh("chown 5:6 .; chmod 751 .");
    let save = caller.save(None).save;
    for (keeps_owners, owner, mode) in [(false, "0:0\n", "755\n"), (true, "7:8\n", "6755\n")] {
        caller
            .run("other", Task::Restore { save, keeps_owners }, None, |_| None)
            .unwrap();
        assert_eq!(caller.sh("cd ../other; stat -c %u:%g d d/*"), owner.repeat(3));
        assert_eq!(caller.sh("stat -c %a ../other/d/f"), mode);
        assert_eq!(
            caller.sh("stat -c %u:%g:%a ../other") == "5:6:751\n",
            keeps_owners
        );
    }
    caller.assert_equal("home", "other");
}

#[test]
fn folder_that_was_excluded_later_keeps_its_new_files() {
    let mut caller = Caller::new("mkdir c ../other/c; touch c/old ../other/c/new");
    let save = caller.save(None);
    caller.job.exclude = vec!["c".to_owned()];
    assert_eq!(caller.restore(save, None).fingerprint, None);
    assert_eq!(caller.sh("ls ../other/c"), "new\nold\n");
}

/// Regression: each job read one index file for each earlier save, so homes were uploaded again after 200 saves.
#[test]
#[ignore = "needs restic"]
fn many_saves_share_a_merged_index() {
    let caller = Caller::new("echo 0 > 0");
    let first = caller.save(None);
    let last = (1..70).fold(first, |base, number| {
        caller.sh(&format!("echo {number} > {number}"));
        caller.save(Some(base))
    });
    let mut reads = 0;
    let count = |request: &Request| {
        reads += usize::from(matches!(request, Request::Get { name, .. } if name.starts_with("index/")));
        None
    };
    caller.try_restore(last, None, count).unwrap();
    caller.assert_equal("home", "other");
    assert!(reads < 32, "{reads}");
    caller.restore(first, None);
    caller.sh("restic --no-cache --no-lock check --read-data; restic --no-cache --no-lock dump latest /33 | grep 33");
}

/// Regression: a file with ten names counted ten times.
#[test]
fn size_counts_no_holes_and_no_further_names() {
    let caller = Caller::new("head -c 100000 /dev/urandom > a; ln a b; ln a c; truncate -s 1M holes");
    let bytes = caller.try_save(None, |_| None).unwrap().bytes;
    assert!((1..110_000).contains(&bytes), "{bytes}");
}
