//! Tests that a deleted value leaves the data folder of a quiet node.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_harness::until;
use regent_raft::{Options, Storage};

use crate::names::Request;
use crate::support::{Cluster, ONE_SLED, Test, soon, start};

const VALUE: &str = "hunter2";

/// Regression: the log of a quiet node kept a deleted secret without end.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_secret_leaves_the_disk() -> Test {
    let _alone = ONE_SLED.lock().await;
    let mut cluster = Cluster::plan().await;
    cluster.snapshots.erase_interval = Duration::from_secs(1);
    let on_disk = |options| Options {
        storage: Storage::Disk,
        ..options
    };
    // The first node initializes the cluster, and so leads it.
    let options = on_disk(cluster.options(1));
    let data = options.data.clone();
    cluster.nodes.insert(1, start(options).await?);
    cluster.launch().await;
    cluster.converge().await;
    // A follower that is away must not hold up the leader.
    cluster.stop_node(3).await;

    let propose = async |request| cluster.nodes[&1].propose(&request, soon()).await;
    propose(Request::Set("key".to_owned(), VALUE.to_owned())).await?;
    until("a snapshot with the value", || {
        has_value(&data.join("snapshots")).then_some(())
    })
    .await;
    propose(Request::Delete("key".to_owned())).await?;
    // A single search could miss the value while a file is replaced.
    let deleted = cluster.nodes[&1].view().applied_index;
    let is_newer = |snapshot: &PathBuf| {
        let name = snapshot.file_name().unwrap().to_str().unwrap();
        name[..20].parse::<u64>().unwrap() > deleted
    };
    until("the erasure", || {
        (cluster.snapshots(1).iter().all(is_newer) && !has_value(&data)).then_some(())
    })
    .await;

    cluster.write_many("later", 1).await;
    cluster.stop_node(1).await;
    assert!(!has_value(&data));
    // The log no longer reaches an earlier state, so a damaged snapshot needs its copy.
    fs::write(cluster.snapshots(1).last().unwrap(), "damaged")?;
    cluster.nodes.insert(1, start(on_disk(cluster.options(1))).await?);
    cluster.start_node(3).await;
    assert_eq!(Vec::from_iter(cluster.converge().await), ["later-0"]);
    cluster.stop_node(1).await;
    Ok(())
}

/// Searches the bytes of all files below a folder, and the compressed frames of snapshots.
fn has_value(path: &Path) -> bool {
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|entry| has_value(&entry.path()));
    }
    // The node may have deleted the file meanwhile.
    let mut bytes = fs::read(path).unwrap_or_default();
    let mut unpacked = Vec::new();
    for start in (0..bytes.len()).filter(|start| bytes[*start..].starts_with(&ZSTD_MAGIC)) {
        let _ = zstd::Decoder::new(&bytes[start..])
            .unwrap()
            .single_frame()
            .read_to_end(&mut unpacked);
    }
    bytes.append(&mut unpacked);
    bytes.windows(VALUE.len()).any(|part| part == VALUE.as_bytes())
}
