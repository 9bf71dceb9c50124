//! The way from format 1: a node refuses its data folder, and a restore takes its backup and its store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use regent_harness::tls::text;
use regent_harness::unpack;

use super::{Machine, entries};

pub(super) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/blackbox/frozen/format-1")
}

#[test]
fn node_leaves_the_folder_and_names_the_restore() {
    let machine = Machine::unpack(&folder());
    let refuse = |data: &str| {
        let before = files(&machine.file(data));
        let output = machine.output(&format!("server --config node.toml --data {data}"));
        assert!(!output.status.success());
        assert!(
            text(&output.stderr).contains("`regent cluster restore` of this version"),
            "{output:?}"
        );
        [before, files(&machine.file(data))]
    };

    unpack(&folder().join("data.tar.gz"), machine.folder.path());
    for name in ["keyring.json", "ca.pem"] {
        fs::copy(machine.file("node").join(name), machine.file("data").join(name)).unwrap();
    }
    let [before, after] = refuse("data");
    assert!(before == after, "the folder with a snapshot has changed");

    let advice = text(&machine.output("cluster recover --data data --dry-run").stderr);
    assert!(
        advice.contains("wrote data:") && !advice.contains("repair"),
        "{advice}"
    );

    // Without a snapshot, only the log shows the format. sled writes an index when it opens that.
    let [before, after] = refuse("node");
    for (path, content) in before {
        assert!(path.ends_with("lock") || after[&path] == content, "{path:?}");
    }
}

/// No save has the file, so it can come only from the data folder of the agent.
#[tokio::test]
#[ignore = "variation"]
async fn restored_cluster_keeps_the_homes_on_its_agents() {
    let mut machine = Machine::unpack(&folder());
    let saves = machine.stdout("cluster read-store homes --recovery-key-file recovery-key");
    assert!(saves.contains("kept") && saves.contains("trashed~"), "{saves}");

    fs::remove_dir_all(machine.file("node")).unwrap();
    machine.restore();
    machine.start().await;
    machine
        .wait_for("home undelete trashed --user admin", |_| true)
        .await;
    machine.stdout("session create plain --name reader --user admin --home kept --wait");
    assert_eq!(
        machine.stdout("session exec reader -- cat saved.txt unsaved.txt"),
        "second\nlocal\n"
    );

    machine.stdout("session exec reader -- mv unsaved.txt new.txt");
    machine.stdout("home snapshot kept third --user admin");
    machine.stdout("home cp kept@third:new.txt . --user admin");
    assert_eq!(machine.read("new.txt"), "local\n");
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in entries(folder) {
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}
