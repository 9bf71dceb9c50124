//! Hostile homes and repositories.

use std::fs::{self, File};

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use nix::sched::{CloneFlags, unshare};
use regent_saves::protocol::Mark;
use rustic_core::Id;
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, mkdirat, openat, renameat_with};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256, Sha512};

use crate::caller::{Caller, PASSWORD};

const OUTSIDE: &str = "mkdir ../outside; echo secret > ../outside/f; cp -a ../outside ../before";

#[test]
fn swapped_links_and_pipes_lead_nowhere() {
    let caller = Caller::new(OUTSIDE);
    caller.sh(
        "mkdir d; echo own | tee d/f f g; ln -s ../outside d-swap; ln -s ../outside/f f-swap; mkfifo g-swap",
    );
    let swap = |number: usize| {
        let [own, other] =
            ["", "-swap"].map(|end| caller.path(&format!("home/{}{end}", ["d", "f", "g"][number % 3])));
        renameat_with(CWD, own, CWD, other, RenameFlags::EXCHANGE).unwrap();
    };
    for outcome in caller.saves_during(caller.save(None), 10, swap) {
        caller.restore(outcome.mark, None);
        caller.sh("! grep -r secr ../other");
    }
    caller.assert_equal("before", "outside");
}

#[test]
fn restore_writes_through_no_link() {
    let caller = Caller::new(OUTSIDE);
    caller.sh("mkdir d; echo own | tee d/f f g p; echo secret > h; chmod 700 d f g h");
    caller.sh("cd ../other; ln -s ../outside d; ln -s ../outside e; ln -s ../outside/f f; ln d/f g; ln d/f h; mkfifo p");
    caller.restore(caller.save(None), None);
    caller.assert_equal("home", "other");
    caller.assert_equal("before", "outside");
}

/// Regression: a restore deleted the files of the mounted folder.
#[test]
#[ignore = "needs root"]
fn no_job_enters_a_mount() {
    let caller = Caller::new(OUTSIDE);
    let saves = ["", "mkdir a", "mkdir a/m"].map(|change| {
        caller.sh(change);
        caller.save(None)
    });
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    caller.sh("cp -a a ../other; mount --make-rprivate /; for m in a/m ../other/a/m; do mount --bind ../outside $m; done");
    let restores = saves.map(|save| caller.try_restore(save, None, |_| None));
    let skipped = caller.try_save(None, |_| None).unwrap().skipped.unwrap();
    for error in restores.map(Result::unwrap_err).into_iter().chain([skipped]) {
        assert!(error.contains("is a mount point"));
    }
    caller.sh("umount a/m ../other/a/m");
    caller.assert_equal("before", "outside");
}

#[test]
#[ignore = "slow"]
fn entries_beyond_the_limits_are_skipped() {
    let caller = Caller::new("");
    let empty = caller.save(None);
    let error = || caller.try_save(Some(empty), |_| None).unwrap().skipped.unwrap();
    caller.sh("truncate -s 1T sparse");
    assert!(
        error().contains("\"~/sparse\": with it, the home has more than 1Gi"),
        "{}",
        error()
    );
    (0..18_000).fold(File::open(caller.path("home")).unwrap(), |folder, _| {
        mkdirat(&folder, "d", Mode::RWXU).unwrap();
        openat(&folder, "d", OFlags::CLOEXEC, Mode::empty())
            .unwrap()
            .into()
    });
    assert!(error().contains("256 levels"), "{}", error());
    caller.sh("mv * ../other");
    caller.restore(empty, None);
    assert_eq!(fs::read_dir(caller.path("other")).unwrap().count(), 0);
}

#[test]
fn crafted_save_stays_inside_of_the_home() {
    let caller = Caller::new(OUTSIDE);
    caller.save(None);
    let mut forger = Forger {
        caller: &caller,
        packs: Vec::new(),
    };
    let file = |name: &str| json!({ "name": name, "type": "file", "mode": 0o777 });
    let folder = |subtree: Id| json!({ "name": "d", "type": "dir", "mode": 0o777, "subtree": subtree });
    let link = |subtree: Option<Id>| json!({ "name": "d", "type": "symlink", "linktarget": "../outside", "subtree": subtree });
    let (inner, cycle) = (forger.tree(&[file("f")], None), Id::random());
    forger.tree(&[folder(cycle)], Some(cycle));
    let deep = (0..300).fold(inner, |tree, _| forger.tree(&[folder(tree)], None));
    for (nodes, expected) in [
        (vec![file("../outside/f")], "invalid entries"),
        (vec![file(r"..\x2foutside\x2ff")], "invalid entries"),
        (
            vec![file(caller.path("outside/f").to_str().unwrap())],
            "invalid entries",
        ),
        (vec![file("..")], "invalid entries"),
        (vec![file("")], "invalid entries"),
        (vec![link(None), folder(inner)], "invalid entries"),
        (vec![link(Some(inner))], "invalid entries"),
        (vec![folder(cycle)], "another hash"),
        (vec![folder(deep)], "256 levels"),
        (
            vec![json!({ "name": "disk", "type": "dev", "device": 2048 })],
            "a device",
        ),
    ] {
        let error = caller
            .try_restore(forger.save(&nodes), None, |_| None)
            .unwrap_err();
        assert!(error.contains(expected), "{nodes:?}: {error}");
        caller.assert_equal("before", "outside");
    }
}

#[test]
fn added_files_change_no_earlier_save() {
    let caller = Caller::new("echo 1 > a");
    let first = caller.save(None);
    let mut forger = Forger {
        caller: &caller,
        packs: Vec::new(),
    };
    forger.blob("data", b"2\n", id_of(b"1\n"));
    forger.save(&[]);
    forger.store("index", b"garbage");
    caller.sh("cp -a . ../older; cp a b");
    for (save, expected) in [(first, "older"), (caller.save(Some(first)), "home")] {
        caller.restore(save, None);
        caller.assert_equal(expected, "other");
    }
}

/// A save of a large home reads all folders of its base.
#[test]
fn endless_base_does_not_stop_a_save() {
    let caller = Caller::new("");
    caller.save(None);
    caller.sh(crate::unchanged::LARGE);
    let mut forger = Forger {
        caller: &caller,
        packs: Vec::new(),
    };
    let mut nodes = Vec::new();
    for _ in 0..60 {
        let below = forger.tree(&nodes, None);
        nodes = ["x", "y"]
            .map(|name| json!({ "name": name, "type": "dir", "subtree": below }))
            .into();
    }
    caller.restore(caller.save(Some(forger.save(&nodes))), None);
    caller.assert_equal("home", "other");
}

/// An agent that knows the password, and writes any files. Each blob gets a pack without a header.
struct Forger<'a> {
    caller: &'a Caller,
    packs: Vec<Value>,
}

impl Forger<'_> {
    fn save(&mut self, nodes: &[Value]) -> Mark {
        let tree = self.tree(nodes, None);
        let index = self.store("index", json!({ "packs": self.packs }).to_string().as_bytes());
        let snapshot =
            json!({ "time": "2026-01-01T00:00:00Z", "tree": tree, "paths": ["/"], "description": index });
        Mark {
            save: self.store("snapshots", snapshot.to_string().as_bytes()),
            fingerprint: None,
        }
    }

    fn tree(&mut self, nodes: &[Value], false_id: Option<Id>) -> Id {
        let tree = json!({ "nodes": nodes }).to_string().into_bytes();
        self.blob("tree", &tree, false_id.unwrap_or(id_of(&tree)))
    }

    fn blob(&mut self, kind: &str, content: &[u8], id: Id) -> Id {
        let blob = json!({ "id": id, "type": kind, "offset": 0, "length": content.len() + 32 });
        self.packs
            .push(json!({ "id": self.store("data", content), "blobs": [blob] }));
        id
    }

    fn store(&self, folder: &str, content: &[u8]) -> Id {
        let (key, nonce) = (Sha512::digest(PASSWORD), rand::random::<[u8; 16]>());
        let sealed = Aes256CtrPoly1305Aes::new(key[..].into())
            .encrypt(&nonce.into(), content)
            .unwrap();
        let file = [&nonce[..], &sealed].concat();
        let name = id_of(&file).to_hex().to_string();
        self.caller.put(
            &format!(
                "{folder}/{}/{name}",
                if folder == "data" { &name[..2] } else { "." }
            ),
            &file,
        );
        id_of(&file)
    }
}

fn id_of(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}
