//! Operations for the crash tests of the log, and the contents that a crash may leave.
//!
//! The operations are the same in every run. The same operations on the in-memory log define the expected
//! contents.

use regent_raft::MemoryDisk;
use regent_raft::workbench::{EntryDigest, LogContents, Workbench};

use crate::durability::crash_points::rounds;

/// Number of operations per round.
const OPERATIONS: usize = 160;

#[derive(Clone, Debug)]
enum Operation {
    Append {
        term: u64,
        first: u64,
        lengths: Vec<usize>,
    },
    Vote {
        term: u64,
        node: u64,
    },
    Truncate {
        after: u64,
    },
    Purge {
        upto: u64,
    },
    Committed {
        index: u64,
    },
    /// Closes the log normally and opens it again.
    Reopen,
}

impl Operation {
    /// Returns true if the operation is durable when it returns.
    fn is_durable(&self) -> bool {
        !matches!(self, Self::Purge { .. } | Self::Committed { .. })
    }
}

/// Runs all operations and reports the start and end of each one.
pub(crate) async fn workload(open: impl Fn() -> Workbench, report: impl Fn(&str)) {
    let mut log = open();
    for (number, operation) in operations().into_iter().enumerate() {
        report(&format!("begin {number}"));
        log = done(log, operation, &open).await;
        report(&format!("done {number}"));
    }
    log.close().await;
}

/// Returns the contents of the log before the first operation and after each one.
pub(crate) async fn expected() -> Vec<LogContents> {
    let disk = MemoryDisk::default();
    let open = || Workbench::on(&disk).unwrap();
    let mut log = open();
    let mut states = vec![log.contents().await.unwrap()];
    for operation in operations() {
        log = done(log, operation, &open).await;
        states.push(log.contents().await.unwrap());
    }
    states
}

/// Checks the contents of a log after a crash at which `done` operations had ended and `started` operations
/// had started.
pub(crate) fn is_possible(
    states: &[LogContents],
    done: usize,
    started: usize,
    contents: &LogContents,
) -> Result<(), String> {
    let (before, after) = (&states[done], &states[started]);
    if contents.vote != before.vote && contents.vote != after.vote {
        return Err(format!(
            "the vote is {:?}, but {:?} was confirmed",
            contents.vote, before.vote
        ));
    }

    // A purge becomes durable with the next durable operation at the latest.
    let operations = operations();
    let purges: Vec<Option<u64>> = states[..=started].iter().map(|state| state.purged).collect();
    let last_durable = operations[..done]
        .iter()
        .rposition(Operation::is_durable)
        .map_or(0, |last| last + 1);
    if !purges.contains(&contents.purged) || contents.purged < purges[last_durable] {
        return Err(format!(
            "purged is {:?}, but {:?} was confirmed",
            contents.purged, purges[last_durable]
        ));
    }

    // An interrupted operation may have taken effect in part.
    let last = |state: &LogContents| state.entries.last().map(|entry| entry.index).max(state.purged);
    let (least, most) = (last(before).min(last(after)), last(before).max(last(after)));
    if last(contents) < least || last(contents) > most {
        return Err(format!(
            "the log ends at {:?}, but {least:?} was confirmed",
            last(contents)
        ));
    }
    // Each entry must have its latest contents. Purged entries may still exist.
    let newest = |states: &[LogContents], entry: &EntryDigest| {
        let known = states.iter().rev().flat_map(|state| &state.entries);
        known.copied().find(|known| known.index == entry.index)
    };
    let wrong = contents.entries.iter().find(|entry| {
        let right = [
            newest(&states[..=done], entry),
            newest(&states[..=started], entry),
        ];
        !right.contains(&Some(**entry))
    });
    match wrong {
        None => Ok(()),
        Some(wrong) => Err(format!("{wrong:?} differs from the appended entry")),
    }
}

async fn done(mut log: Workbench, operation: Operation, open: impl Fn() -> Workbench) -> Workbench {
    match operation {
        Operation::Append { term, first, lengths } => {
            let bodies = (first..)
                .zip(lengths)
                .map(|(index, len)| body(term, index, len))
                .collect();
            log.append(term, first, bodies).await.unwrap();
        }
        Operation::Vote { term, node } => log.vote(term, node).await.unwrap(),
        Operation::Truncate { after } => log.truncate_after(after).await.unwrap(),
        Operation::Purge { upto } => log.purge(upto).await.unwrap(),
        Operation::Committed { index } => log.committed(index).await.unwrap(),
        Operation::Reopen => {
            log.close().await;
            log = open();
        }
    }
    log
}

/// Returns bytes that differ for each entry and do not compress.
fn body(term: u64, index: u64, len: usize) -> Vec<u8> {
    let mut random = Random(term << 32 | index);
    (0..len).map(|_| random.below(256).to_le_bytes()[0]).collect()
}

fn operations() -> Vec<Operation> {
    let mut random = Random(rounds() as u64);
    let (mut term, mut first, mut next) = (1, 0, 0);
    let mut operations = Vec::new();
    while operations.len() < OPERATIONS * rounds() {
        let length = next - first;
        operations.push(match random.below(20) {
            0 | 1 => {
                term += 1;
                Operation::Vote {
                    term,
                    node: 1 + random.below(3),
                }
            }
            2 if length > 10 => {
                next -= 1 + random.below(6);
                term += 1;
                Operation::Truncate { after: next - 1 }
            }
            3 if length > 30 => {
                first += 1 + random.below(length / 2);
                Operation::Purge { upto: first - 1 }
            }
            4 if length > 0 => Operation::Committed {
                index: first + random.below(length),
            },
            5 if random.below(2) == 0 => Operation::Reopen,
            _ => {
                // In longer runs, sometimes append more than one of sled's segments before a sync.
                let large = rounds() > 1 && random.below(40) == 0;
                let count = 1 + random.below(if large { 60 } else { 8 });
                let lengths = (0..count)
                    .map(|_| {
                        let (at_least, more) = match random.below(30) {
                            _ if large => (20_000, 20_000),
                            0 => (20_000, 1_000),
                            1 | 2 => (3_000, 6_000),
                            _ => (0, 400),
                        };
                        usize::try_from(at_least + random.below(more)).unwrap()
                    })
                    .collect();
                let append = Operation::Append {
                    term,
                    first: next,
                    lengths,
                };
                next += count;
                append
            }
        });
    }
    operations
}

/// Random number generator (`splitmix64`).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    /// Returns a number below `end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % end
    }
}
