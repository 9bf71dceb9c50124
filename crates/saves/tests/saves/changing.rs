//! Homes that change during a save.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use regent_saves::protocol::{Reply, Request, SaveSettings, Task};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::caller::{Caller, ends_pass};

#[test]
fn save_has_the_files_of_the_freeze() {
    let caller =
        Caller::new("mkdir d e; for f in changed deleted kept d/moved e/kept e.x; do echo 1 > $f; done");
    let outcome = caller.try_save(None, |request| {
        let (script, reply) = match request {
            Request::Freeze => (
                "rm deleted; mv d f; echo 2 | tee e/new e.x; ln changed link; cp -a . ../frozen",
                Some(Reply::Yes),
            ),
            Request::Thaw => ("echo 3 | tee changed kept; rm -r e", Some(Reply::Yes)),
            _ if ends_pass(request) => ("echo more >> changed", None),
            _ => return None,
        };
        caller.sh(script);
        reply
    });
    let outcome = outcome.unwrap();
    assert!(outcome.is_exact);
    caller.restore(outcome.mark, None);
    caller.assert_equal("frozen", "other");
    assert_eq!(caller.sh("ls ../store/snapshots | wc -l"), "1\n");
    caller.restore(caller.save(Some(outcome.mark)), None);
    caller.assert_equal("home", "other");
}

#[test]
fn save_without_a_whole_freeze_is_not_exact() {
    let mut caller = Caller::new("echo 1 > a");
    for (max_copy_bytes, granted, expected) in [
        (1 << 20, None, &[Request::Freeze][..]),
        (1 << 20, Some(&Request::Freeze), &[Request::Freeze, Request::Thaw]),
        (1, Some(&Request::Freeze), &[]),
    ] {
        caller.job.task = Task::Save(SaveSettings {
            max_copy_bytes,
            ..SaveSettings::default()
        });
        let mut seen = Vec::new();
        let outcome = caller.try_save(None, |request| {
            if ends_pass(request) {
                caller.sh("echo more >> a");
            }
            seen.extend(matches!(request, Request::Freeze | Request::Thaw).then(|| request.clone()));
            (granted == Some(request)).then_some(Reply::Yes)
        });
        let outcome = outcome.unwrap();
        assert_eq!(
            (outcome.is_exact, outcome.mark.fingerprint, &*seen),
            (false, None, expected)
        );
        assert!(!caller.try_restore(outcome.mark, None, |_| None).unwrap().is_exact);
    }
}

/// Regression: both walks missed the folder, so they agreed.
#[test]
fn folder_that_is_being_renamed_is_in_each_exact_save() {
    let caller = Caller::new("mkdir a z0; touch z0/file; cd a; touch $(seq 300)");
    let base = caller.save(None);
    let folder = |number| caller.path(&format!("home/z{number}"));
    for outcome in caller.saves_during(base, 3, |n| std::fs::rename(folder(n), folder(n + 1)).unwrap()) {
        caller.restore(outcome.mark, None);
        caller.sh(&format!("! {} || ls ../other/z*/file", outcome.is_exact));
    }
}

/// Moves money between accounts of two databases, one for each kind of journal.
const TRANSFERS: &str = "
import random, sqlite3
banks = [sqlite3.connect(mode) for mode in ('wal', 'delete')]
for bank, mode in zip(banks, ('wal', 'delete')):
    bank.executescript(f'pragma journal_mode = {mode}; pragma synchronous = off; pragma wal_autocheckpoint = 100')
    bank.execute('create table account (money, padding)')
    bank.executemany('insert into account values (100, zeroblob(1000))', [()] * 300)
    bank.commit()
print(flush=True)
for bank in banks * 1_000_000:
    for amount in (1, -1) * 10:
        bank.execute('update account set money = money + ? where rowid = ?', (amount, random.randint(1, 300)))
    bank.commit()";

#[test]
#[ignore = "needs Python"]
fn databases_under_transfers_keep_their_sums() {
    let caller = Caller::new("");
    let program = Python::start(&caller, TRANSFERS);
    let (pid, mut base) = (Pid::from_child(&program.0), None);
    for round in 0..20 {
        let outcome = caller.try_save(base, |request| {
            match request {
                Request::Freeze => kill_process(pid, Signal::STOP)
                    .and_then(|()| waitpid(Some(pid), WaitOptions::UNTRACED).map(drop)),
                Request::Thaw => kill_process(pid, Signal::CONT),
                _ => return None,
            }
            .unwrap();
            Some(Reply::Yes)
        });
        caller.restore(*base.insert(outcome.unwrap().mark), None);
        caller.sh(&format!("cp -a ../other ../copy-{round}"));
    }
    let sums = "import sqlite3, sys\nfor bank in sys.argv[1:]: print(*sqlite3.connect(bank).execute('select sum(money) from account'))";
    assert_eq!(
        caller.sh(&format!("python3 -c \"{sums}\" ../copy-*/wal ../copy-*/delete")),
        "(30000,)\n".repeat(40)
    );
}

#[test]
#[ignore = "needs Python, and a target folder that is not on tmpfs"]
fn second_write_to_a_mapped_page_is_saved() {
    save_mapped_page(env!("CARGO_TARGET_TMPDIR"), false);
    save_mapped_page("/dev/shm", true);
}

fn save_mapped_page(folder: &str, is_last: bool) {
    let mut caller = Caller::below(folder.as_ref(), "truncate -s 4096 mapped");
    caller.job.task = Task::Save(SaveSettings {
        is_last,
        ..SaveSettings::default()
    });
    let script = "import mmap, os\npage = mmap.mmap(os.open('mapped', os.O_RDWR), 0)\nfor page[0] in range(1, 9): input('\\n')";
    let mut program = Python::start(&caller, script);
    let first = caller.save(None);
    writeln!(program.0.stdin.as_ref().unwrap()).unwrap();
    program.wait_for_line();
    caller.restore(caller.save(Some(first)), None);
    caller.assert_equal("home", "other");
}

/// Program in the home. Killed on drop.
struct Python(Child);

impl Python {
    fn start(caller: &Caller, script: &str) -> Self {
        let mut python = Command::new("python3");
        python.args(["-c", script]).current_dir(caller.path("home"));
        let mut program = Self(
            python
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        program.wait_for_line();
        program
    }

    fn wait_for_line(&mut self) {
        BufReader::new(self.0.stdout.as_mut().unwrap())
            .lines()
            .next()
            .unwrap()
            .unwrap();
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
