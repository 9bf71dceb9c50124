//! A program for sessions that records when each of its copies runs, and a check that two copies never overlap.
//!
//! The program and a child in a process session of its own write a line to a FIFO every 20 ms. Both ignore SIGTERM. The FIFO
//! orders the lines of all copies and needs no disk. A line of one copy after a line of a later copy is an overlap.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::SessionId;

use crate::eventually_or;

/// Script for bash or the shell of `BusyBox`. `/proc/uptime` is `CLOCK_BOOTTIME`. `read -t` sleeps without a new process.
const PROGRAM: &str = r#"
shell=$1 session=$2 writer=${3:-0} id=$4
trap '' TERM
exec 3> "${0%/*}/lines" 4<> "${0%/*}/idle"
if [ "$writer" = 0 ]; then
  read -r id < /proc/sys/kernel/random/uuid
  setsid "$shell" "$0" "$shell" "$session" 1 "$id" &
fi
while read -r time _ < /proc/uptime; do
  echo "$session $id $REGENT_GENERATION $REGENT_FENCING_TOKEN $writer $time" >&3
  [ "$writer" = 1 ] || echo "$time"
  read -r -t 0.02 _ <&4
done
"#;
/// Lines of each writer after which a copy counts as running. An earlier copy that still runs writes as many.
const PROOF_LINES: u64 = 10;

/// One start of the program.
#[derive(Debug, Clone)]
pub struct ProgramCopy {
    id: String,
    pub generation: u64,
    pub fencing_token: u64,
    /// Time of the first line, since the boot.
    pub first: Duration,
    /// Time of the last line, since the boot.
    pub last: Duration,
    /// Numbers of lines of the program and of its child.
    lines: [u64; 2],
    /// Number of lines after the first line of a later copy.
    pub late_lines: u64,
}

/// Record of all copies, with the session as key.
pub struct Copies {
    folder: PathBuf,
    fifo: File,
    sessions: Arc<Mutex<BTreeMap<String, Vec<ProgramCopy>>>>,
}

impl Copies {
    /// Creates a folder with the program. Sessions must see it under the same path.
    pub fn record(folder: &Path) -> Self {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join("program"), PROGRAM).unwrap();
        for path in [folder, &folder.join("program")] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        let mut mkfifo = Command::new("mkfifo");
        mkfifo.args(["-m", "666", "lines", "idle"]).current_dir(folder);
        assert!(mkfifo.status().unwrap().success());
        let fifo = File::options()
            .read(true)
            .write(true)
            .open(folder.join("lines"))
            .unwrap();
        let copies = Self {
            folder: folder.to_owned(),
            fifo,
            sessions: Arc::default(),
        };
        let (reader, sessions) = (
            BufReader::new(copies.fifo.try_clone().unwrap()),
            copies.sessions.clone(),
        );
        std::thread::spawn(move || {
            for line in reader
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
            {
                add_line(&mut sessions.lock(), &line);
            }
        });
        copies
    }

    pub fn folder(&self) -> &str {
        self.folder.to_str().unwrap()
    }

    /// Returns the command of a template. Each session adds its name as the only argument.
    pub fn command(&self, shell: &str) -> [String; 3] {
        [
            shell.to_owned(),
            format!("{}/program", self.folder()),
            shell.to_owned(),
        ]
    }

    /// Returns the copies of a session in the order of their first lines.
    pub fn of(&self, session: &str) -> Vec<ProgramCopy> {
        self.sessions.lock().get(session).cloned().unwrap_or_default()
    }

    /// Returns whether this generation has written enough lines since the record `before`.
    pub fn has_run_since(&self, session: &str, generation: u64, before: &[ProgramCopy]) -> bool {
        let lines = |copies: &[ProgramCopy]| {
            let copy = copies.iter().rfind(|copy| copy.generation == generation);
            copy.map_or([0, 0], |copy| copy.lines)
        };
        let mut writers = lines(&self.of(session)).into_iter().zip(lines(before));
        writers.all(|(now, before)| now >= before + PROOF_LINES)
    }

    /// Waits until a copy of the session writes a line at this time since the boot, or later.
    pub async fn runs_at(&self, session: &str, time: Duration) {
        let seen = || format!("{:#?}", self.of(session));
        eventually_or(&format!("{session} to run at {time:?}"), &seen, async || {
            self.of(session)
                .iter()
                .any(|copy| copy.last >= time)
                .then_some(())
        })
        .await;
    }

    /// Checks that the copies of a session ran one after the other, with growing generations and fencing tokens. Copies
    /// with a token below `id` belong to an earlier session of that name, which has its own generations.
    #[track_caller]
    pub fn assert_exclusive(&self, session: &str, id: SessionId) {
        let copies = self.of(session);
        for (old, new) in copies.iter().zip(copies.iter().skip(1)) {
            assert!(
                old.late_lines == 0 && old.last <= new.first,
                "copies of {session} overlap: {copies:#?}"
            );
            let is_new_session = old.fencing_token < id.0 && id.0 <= new.fencing_token;
            let is_later = old.generation < new.generation || is_new_session;
            assert!(
                is_later && old.fencing_token < new.fencing_token,
                "generation or fencing token of {session} did not grow: {copies:#?}"
            );
        }
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        // Ends the thread.
        let _ = self.fifo.write_all(b"\n");
    }
}

/// Returns the time since the boot, as the program reads it.
pub fn uptime() -> Duration {
    seconds(
        fs::read_to_string("/proc/uptime")
            .unwrap()
            .split(' ')
            .next()
            .unwrap(),
    )
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs_f64(text.parse().unwrap())
}

fn add_line(sessions: &mut BTreeMap<String, Vec<ProgramCopy>>, line: &str) {
    let [session, id, generation, token, writer, time] = line.split(' ').collect::<Vec<_>>()[..] else {
        panic!("invalid line: {line}");
    };
    let (copies, time) = (sessions.entry(session.to_owned()).or_default(), seconds(time));
    let index = copies.iter().position(|copy| copy.id == id).unwrap_or_else(|| {
        copies.push(ProgramCopy {
            id: id.to_owned(),
            generation: generation.parse().unwrap(),
            fencing_token: token.parse().unwrap(),
            first: time,
            last: time,
            lines: [0, 0],
            late_lines: 0,
        });
        copies.len() - 1
    });
    let is_late = index + 1 < copies.len();
    let copy = &mut copies[index];
    copy.last = copy.last.max(time);
    copy.lines[usize::from(writer == "1")] += 1;
    copy.late_lines += u64::from(is_late);
}
