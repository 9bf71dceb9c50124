//! Tests of the policy, on a simulated disk.

use super::*;

const MIB: u64 = 1 << 20;
/// The reserve is 50 MiB and 500 files.
const SIZE: Amount = Amount {
    bytes: 1000 * MIB,
    files: 10_000,
};

struct Machine {
    policy: DiskPolicy,
    now: Instant,
    /// Space of each session, and of `other` programs.
    used: BTreeMap<String, Amount>,
    measurements: usize,
}

impl Machine {
    fn new() -> Self {
        let mut machine = Self {
            policy: DiskPolicy::default(),
            now: Instant::now(),
            used: BTreeMap::new(),
            measurements: 0,
        };
        machine.run(1);
        machine
    }

    /// Starts a session whose home has `size` MiB already.
    fn start(&mut self, name: &str, size: u64, limit: Option<u64>) {
        self.write(name, size);
        let disk = limit.map(|limit| DiskLimit {
            bytes: limit * MIB,
            tolerated: Some(size * MIB),
        });
        let name = name.parse().unwrap();
        let notes = StartNotes {
            disk,
            ..StartNotes::default()
        };
        let initial_size = (size == 0).then(Amount::default);
        self.policy.add(&name, StartId::new(1, 1), &notes, initial_size);
        self.policy.set_running(&name, CancellationToken::new());
    }

    fn write(&mut self, name: &str, size: u64) {
        self.used.entry(name.to_owned()).or_default().bytes = size * MIB;
    }

    /// Runs for some seconds. Returns the sessions that were halted.
    fn run(&mut self, seconds: usize) -> Vec<String> {
        let mut halted = Vec::new();
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let free = self.used.values().fold(SIZE, |free, used| Amount {
                bytes: free.bytes - used.bytes,
                files: free.files - used.files,
            });
            self.policy.record_space(vec![DiskSpace { free, size: SIZE }]);
            for report in self.policy.halts() {
                self.policy.remove(&report.session);
                halted.push(report.session.to_string());
            }
            let Some(targets) = self.policy.begin_scan(self.now) else {
                continue;
            };
            for target in targets {
                let total = self.used[target.session.as_str()];
                let home_bytes = total.bytes;
                self.policy
                    .record_usage(&target, Ok(DiskUsage { home_bytes, total }));
                self.measurements += 1;
            }
            self.policy.finish_scan(self.now, Duration::ZERO);
        }
        halted
    }
}

#[test]
fn idle_disk_is_not_measured() {
    let mut machine = Machine::new();
    machine.start("limited", 5, Some(10));
    machine.start("free", 0, None);
    machine.run(3);
    machine.measurements = 0;
    assert!(machine.run(3_600).is_empty());
    assert_eq!(machine.measurements, 0);
}

#[test]
fn session_above_its_limit_is_halted() {
    let mut machine = Machine::new();
    machine.start("a", 0, Some(10));
    machine.write("a", 10);
    assert!(machine.run(20).is_empty());
    machine.write("a", 11);
    assert_eq!(machine.run(2), ["a"]);
}

#[test]
fn deletions_of_others_hide_no_write_for_long() {
    let mut machine = Machine::new();
    machine.write("other", 100);
    machine.start("a", 0, Some(10));
    machine.run(2);
    machine.write("a", 50);
    machine.write("other", 51);
    assert_eq!(machine.run(12), ["a"]);
}

#[test]
fn home_above_its_limit_gets_a_margin_that_only_shrinks() {
    let mut machine = Machine::new();
    machine.start("a", 60, Some(20));
    for size in [62, 40, 42] {
        machine.write("a", size);
        assert!(machine.run(20).is_empty(), "{size}");
    }
    machine.write("a", 43);
    assert_eq!(machine.run(20), ["a"]);
}

#[test]
fn only_the_session_that_grew_most_is_halted() {
    let mut machine = Machine::new();
    machine.start("large", 500, None);
    machine.start("slow", 0, None);
    machine.start("fast", 0, None);
    machine.run(3);
    machine.write("slow", 20);
    machine.write("fast", 470);
    assert_eq!(machine.run(60), ["fast"]);
    assert!(machine.policy.problem().unwrap().contains("less than 50Mi"));
    machine.write("slow", 30);
    assert_eq!(machine.run(3), ["slow"], "it has taken more of the reserve");
    machine.write("fast", 0);
    machine.run(1);
    assert_eq!(machine.policy.problem(), None);
}

#[test]
fn disk_that_others_fill_ends_no_session() {
    let mut machine = Machine::new();
    machine.start("done", 0, None);
    machine.start("small", 0, None);
    machine.write("done", 300);
    machine.run(3);
    machine.write("small", 1);
    machine.write("other", 690);
    machine.start("late", 9, None);
    assert!(machine.run(600).is_empty());
}

#[test]
fn session_that_takes_all_inodes_is_halted() {
    let mut machine = Machine::new();
    machine.start("bytes", 0, None);
    machine.start("files", 0, None);
    machine.write("bytes", 500);
    machine.used.get_mut("files").unwrap().files = 9_900;
    assert_eq!(machine.run(60), ["files"]);
}

/// Regression: a deletion hid the growth of a session, which was halted later for the files of another program.
#[test]
fn growth_after_a_deletion_is_not_blamed_later() {
    let mut machine = Machine::new();
    machine.write("other", 60);
    machine.start("idle", 0, None);
    machine.run(1);
    machine.write("other", 0);
    machine.run(1);
    machine.write("idle", 30);
    machine.run(2);
    machine.write("other", 960);
    assert!(machine.run(60).is_empty());
}

/// Regression: a session was halted because it had written just before another program filled the disk.
#[test]
fn growth_just_before_others_fill_the_disk_is_not_blamed() {
    let mut machine = Machine::new();
    machine.start("a", 0, None);
    machine.run(3);
    machine.write("a", 30);
    machine.write("other", 930);
    assert!(machine.run(60).is_empty());
    assert!(!machine.policy.has_filled_disk(&"a".parse().unwrap()));
    machine.write("a", 40);
    assert_eq!(machine.run(3), ["a"], "it takes from the reserve");
}
