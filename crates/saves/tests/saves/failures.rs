//! A failed job says why, and harms no earlier save.

use std::fs;
use std::path::{Path, PathBuf};

use regent_saves::protocol::{Reply, Request};
use rustix::fs::{XattrFlags, setxattr};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use crate::caller::{Caller, Hook};

const FULL: &str = "the store has failed: it is full";

/// Fails one request.
fn fail_at(step: usize) -> impl Hook {
    let mut steps = 0..;
    move |_: &Request| (steps.next() == Some(step)).then(|| Reply::Failed("it is full".to_owned()))
}

#[test]
#[ignore = "slow"]
fn save_fails_with_any_of_its_requests() {
    let (caller, mut base) = (Caller::new("mkdir -p ../store/snapshots"), None);
    for earlier in 0..2 {
        caller.sh("head -c 300k /dev/urandom >> a");
        let save = (0..20).find_map(|step| {
            assert_eq!(caller.sh("ls ../store/snapshots | wc -l"), format!("{earlier}\n"));
            caller
                .try_save(base, fail_at(step))
                .map_err(|error| assert_eq!(error, FULL))
                .ok()
        });
        caller.restore(*base.insert(save.unwrap().mark), None);
        caller.assert_equal("home", "other");
    }
}

#[test]
fn broken_restore_is_completed_or_undone_by_the_next() {
    let fill = "for f in a d/b e; do head -c 800k /dev/urandom > $f; done";
    let caller = Caller::new(&format!("mkdir d; {fill}; cp -a . ../older"));
    let older = caller.save(None);
    caller.sh(fill);
    let newer = caller.save(Some(older));
    for step in 0..20 {
        let base = Some(caller.restore(older, None));
        let Err(error) = caller.try_restore(newer, base, fail_at(step)) else {
            return caller.assert_equal("home", "other");
        };
        assert_eq!(error, FULL);
        let (save, expected) = [(older, "older"), (newer, "home")][step % 2];
        caller.restore(save, base);
        caller.assert_equal(expected, "other");
    }
    panic!("the restore never succeeded");
}

#[test]
fn unreadable_entry_is_named_and_the_rest_is_saved() {
    let caller = Caller::new("mkdir folder; echo 1 | tee file folder/inner");
    // The threads of the helper inherit this.
    let mut rights = capabilities(None).unwrap();
    rights.effective = CapabilitySet::empty();
    set_capabilities(None, rights).unwrap();
    for (name, rest) in [("file", "folder\n"), ("folder", "file\n")] {
        caller.sh(&format!("chmod 700 *; chmod 0 {name}"));
        let saved = caller.try_save(None, |_| None).unwrap();
        caller.restore(saved.mark, None);
        assert_eq!(caller.sh("ls ../other"), rest);
        let error = saved.skipped.unwrap();
        assert!(
            error.starts_with(&format!("file \"~/{name}\": Permission denied")),
            "{error}"
        );
    }
}

/// Regression: two folders that had become unreadable were missing after the next restore, and only one was named.
#[test]
fn unreadable_entries_keep_their_last_versions() {
    let caller = Caller::new("mkdir -p one two/below; echo 1 | tee one/a two/below/b file other");
    let mut rights = capabilities(None).unwrap();
    rights.effective = CapabilitySet::empty();
    set_capabilities(None, rights).unwrap();
    let mut base = caller.save(None);
    caller.sh("echo 2 > file; chmod 0 one two file");
    for round in ["3", "4"] {
        caller.sh(&format!("echo {round} > other"));
        let saved = caller.try_save(Some(base), |_| None).unwrap();
        let skipped = saved.skipped.unwrap();
        assert!(
            ["~/one", "~/two", "~/file"]
                .iter()
                .all(|name| skipped.contains(name)),
            "{skipped}"
        );
        base = saved.mark;
        caller.restore(base, None);
        assert_eq!(
            caller.sh("cd ../other; cat one/a two/below/b file other"),
            format!("1\n1\n1\n{round}\n")
        );
    }
}

/// Regression: a program that kept creating such files made each save fail, which counts as a fault of the cluster.
#[test]
#[ignore = "variation"]
fn new_files_that_cannot_be_opened_fail_no_save() {
    let caller = Caller::new("mkdir odd; echo 1 | tee file odd/inner");
    let home = PathBuf::from(caller.sh("pwd").trim());
    let spoil = |path: &Path| setxattr(path, &b"user.\xff"[..], b"", XattrFlags::empty()).unwrap();
    spoil(&home.join("odd"));
    let mut numbers = 0..;
    let saved = caller.try_save(None, move |request: &Request| {
        if matches!(request, Request::Put(_) | Request::Freeze) {
            let path = home.join(numbers.next().unwrap().to_string());
            fs::write(&path, "new").unwrap();
            spoil(&path);
        }
        None
    });
    caller.restore(saved.unwrap().mark, None);
    assert_eq!(caller.sh("ls ../other"), "file\n");
}

#[test]
fn damage_to_any_file_fails_the_restore() {
    let caller = Caller::new("echo 1 > a");
    let save = caller.save(None);
    for name in caller
        .sh("cd ..; ls store/config store/index/* store/snapshots/* store/data/*/*")
        .lines()
    {
        let (path, fail) = (caller.path(name), || {
            caller.try_restore(save, None, |_| None).unwrap_err()
        });
        let mut content = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        for _ in 0..2 {
            assert!(
                fail().starts_with("the repository is damaged"),
                "{name}: {}",
                fail()
            );
            content[20] ^= 1;
            fs::write(&path, &content).unwrap();
        }
    }
}

#[test]
fn lost_repository_is_not_created_again() {
    let caller = Caller::new("echo 1 > a");
    let base = caller.save(None);
    caller.sh("rm -r ../store; echo 2 > a");
    assert!(
        caller
            .try_save(Some(base), |_| None)
            .unwrap_err()
            .contains("config is missing")
    );
    assert!(!caller.path("store").exists());
}

#[test]
fn restore_leaves_the_reserve_of_the_disk() {
    // Also if the home does not grow, the restore fails before it deletes a file.
    for script in ["echo 1 > a", "touch a"] {
        let mut caller = Caller::new(&format!("touch ../other/old; {script}"));
        caller.job.disk_reserve = Some(u64::MAX);
        let error = caller.try_restore(caller.save(None), None, |_| None).unwrap_err();
        assert!(error.contains("too little room"), "{error}");
        assert_eq!(caller.sh("ls ../other"), "old\n");
    }
}

/// A walk does not open the file, so only the pass meets the error.
#[test]
#[ignore = "needs extended attributes in the temporary folder"]
fn file_that_fails_when_it_is_read_costs_no_other() {
    use std::os::unix::ffi::OsStrExt as _;

    let caller = Caller::new("echo 1 | tee a bad z; chmod 644 bad");
    let name = std::ffi::OsStr::from_bytes(b"user.\xff");
    xattr::set(caller.path("home/bad"), name, b"").unwrap();
    let mut base = None;
    for _ in 0..2 {
        let outcome = caller.try_save(base, |_| None).unwrap();
        assert!(outcome.skipped.unwrap().contains("~/bad"));
        base = Some(outcome.mark);
    }
    caller.restore(base.unwrap(), None);
    assert_eq!(caller.sh("cd ../other; cat a z"), "1\n1\n");
    assert!(!caller.path("other/bad").exists());
}
