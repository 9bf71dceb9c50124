//! Measures the log alone: `just bench-micro --bench log_store`.
//!
//! Entries are appended in batches, and one sync makes each batch durable. The same happens in a cluster when
//! entries arrive during a sync. The log is on the disk of the target folder.

#![allow(missing_docs)] // for code that criterion's macros generate

use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
// Links the allocator.
use regent_micro as _;
use regent_raft::MemoryDisk;
use regent_raft::workbench::Workbench;

/// Size of an operation in bytes. A small write through REST has about this size.
const BODY: usize = 300;
/// Numbers of entries that are appended together.
const BATCHES: [u64; 4] = [1, 8, 64, 512];
/// Length at which the log is purged to half, as it is after snapshots.
const MAX_ENTRIES: u64 = 50_000;

fn append(c: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime without I/O can be made");
    let folder =
        tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the target folder can be written to");
    let mut group = c.benchmark_group("append and sync");
    group.measurement_time(Duration::from_secs(3)).sample_size(20);
    for (store, mut log) in [
        (
            "sled",
            Workbench::open(folder.path()).expect("a new folder can be used"),
        ),
        (
            "memory",
            Workbench::on(&MemoryDisk::default()).expect("an empty disk can be used"),
        ),
    ] {
        let (mut first, mut next) = (0, 0);
        for batch in BATCHES {
            group.throughput(Throughput::Elements(batch));
            group.bench_with_input(BenchmarkId::new(store, batch), &batch, |b, batch| {
                b.iter(|| {
                    runtime.block_on(async {
                        let bodies = (0..*batch).map(|_| vec![7; BODY]).collect();
                        log.append(1, next, bodies).await.expect("the disk works");
                        next += batch;
                        if next - first > MAX_ENTRIES {
                            first = next - MAX_ENTRIES / 2;
                            log.purge(first - 1).await.expect("the disk works");
                        }
                    });
                });
            });
        }
        runtime.block_on(log.close());
    }
    group.finish();
}

criterion_group!(benches, append);
criterion_main!(benches);
