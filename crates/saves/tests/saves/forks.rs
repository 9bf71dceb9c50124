//! First saves of repositories that begin with the files of another one.

use std::fs;

use regent_saves::protocol::{Fork, Reply, Request, SaveSettings, Task};

use crate::caller::Caller;

/// 18 MB. The files in `mixed` share their packs, so deleting each second one frees none.
const FILES: &str = "head -c 6000000 /dev/urandom > whole; mkdir mixed
    for n in $(seq 10 69); do head -c 100000 /dev/urandom > mixed/$n; head -c 100000 /dev/urandom > mixed/$n-garbage; done";

#[test]
fn fork_uploads_only_the_changes() {
    let caller = Caller::new(FILES);
    let base = caller.save(None);
    caller.sh("echo 1 > new");
    let forked = caller.fork(base, Fork::Share, None, |_| None).unwrap();
    caller.restore(forked.mark, None);
    caller.assert_equal("home", "other");
    assert!(added_bytes(&caller) < 20_000, "{}", added_bytes(&caller));
}

#[test]
#[ignore = "needs restic"]
fn compaction_leaves_what_restic_prune_leaves() {
    let caller = Caller::new(FILES);
    let first = caller.save(None);
    caller.sh("rm mixed/*-garbage");
    let base = caller.save(Some(first));
    caller.sh(&format!(
        "cp -a ../store ../pruned; restic --no-cache -r ../pruned forget --prune --max-unused 0 {}",
        first.save
    ));

    let forked = caller.fork(base, Fork::Compact, None, |_| None).unwrap();
    let [ours, theirs] = ["store", "pruned"].map(|folder| bytes_in(&caller, folder));
    assert!(ours < theirs * 11 / 10, "{ours} and {theirs}");
    assert!(ours.abs_diff(forked.used_bytes) < ours / 10, "{ours}: {forked:?}");

    // The fork takes further saves.
    caller.sh("echo 1 > new");
    caller.save(Some(forked.mark));
    caller.sh("restic --no-cache check --read-data; restic --no-cache restore latest --target ../other");
    caller.assert_equal("home", "other");
}

#[test]
fn compaction_without_room_still_saves() {
    let caller = Caller::new(FILES);
    let base = caller.save(None);
    caller.sh("rm mixed/*-garbage");
    let forked = caller.fork(base, Fork::Compact, Some(0), |_| None).unwrap();
    caller.restore(forked.mark, None);
    caller.assert_equal("home", "other");
    assert!(added_bytes(&caller) < 100_000, "{}", added_bytes(&caller));
}

#[test]
fn fork_fails_if_its_base_lacks_a_pack() {
    for how in [Fork::Share, Fork::Compact] {
        let caller = Caller::new(FILES);
        let base = caller.save(None);
        let refuse = |request: &Request| matches!(request, Request::Take(_)).then_some(Reply::No);
        let error = caller.fork(base, how, None, refuse).unwrap_err();
        assert!(error.contains("damaged"), "{error}");
        assert!(!caller.path("store/snapshots").exists());
    }
}

#[test]
fn compaction_copies_no_damaged_chunk() {
    let caller = Caller::new("head -c 50000 /dev/urandom > file");
    let base = caller.save(None);
    let pack = caller
        .path("home")
        .join(caller.sh("ls -S ../store/data/*/* | head -1").trim());
    let mut content = fs::read(&pack).unwrap();
    content[1_000] ^= 1;
    fs::write(pack, content).unwrap();
    let error = caller.fork(base, Fork::Compact, None, |_| None).unwrap_err();
    assert!(error.contains("damaged"), "{error}");
}

/// Regression: uploads filled a store, were deleted, and began anew.
#[test]
fn upload_begins_only_if_it_fits() {
    let mut caller = Caller::new(FILES);
    caller.job.task = Task::Save(SaveSettings {
        room: Some(10_000_000),
        ..SaveSettings::default()
    });
    assert!(caller.try_save(None, |_| None).unwrap_err().contains("no room"));
    assert!(!caller.path("store").exists());
}

fn bytes_in(caller: &Caller, folder: &str) -> u64 {
    let count = caller.sh(&format!("find ../{folder} -type f -exec cat {{}} + | wc -c"));
    count.trim().parse().unwrap()
}

/// Returns the bytes that the last fork did not share with its base.
fn added_bytes(caller: &Caller) -> u64 {
    caller.sh("cat ../added").trim().parse().unwrap()
}
