//! Crash and corruption tests of the log and of a node.
//!
//! A workload runs under strace. For every sync in the trace, the test reconstructs the data folder as a
//! crash could have left it ([`crate::durability::disk`]) and opens it. All writes confirmed before the crash must be
//! there. Then it damages such folders by flipping a bit or truncating a file. Opening a damaged folder must
//! either return all confirmed writes or fail with an error that names the damaged file.
//!
//! The trace also shows which writes were confirmed: the log's child process prints a line after each
//! operation, and a node sends HTTP responses. Each folder is opened in a separate process.

use std::collections::BTreeMap;
use std::hash::Hash as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use regent_client::SessionFilter;
use regent_harness::strace::{self, Trace};
use regent_harness::{Dev, eventually};
use regent_raft::workbench::{EntryDigest, LogContents, Workbench, inspect};

use crate::durability::disk::{self, History, Image, Unsynced, read_folder, write_folder};
use crate::durability::ledger::{Ledger, serves};
use crate::durability::workload::{expected, is_possible, workload};

/// Environment variable that makes this test binary run as a child process. Values: `workload FOLDER`,
/// `inspect log FOLDER` or `inspect node FOLDER`.
const CHILD: &str = "REGENT_TEST_CHILD";
/// Number of writes to the node.
const WRITES: usize = 60;
/// Number of reconstructed folders that a real node is started on.
const NODE_STARTS: usize = 5;
/// Maximum number of distinct crash states per workload, and number of damaged folders.
const MAX_CRASH_STATES: usize = 100;
const DAMAGED_FOLDERS: usize = 40;

/// Returns the factor for the size of all tests, from `REGENT_ROUNDS`. The default of 1 is for CI.
pub(crate) fn rounds() -> usize {
    std::env::var("REGENT_ROUNDS").map_or(1, |rounds| rounds.parse().expect("REGENT_ROUNDS is a number"))
}

#[tokio::test]
#[ignore = "needs strace"]
async fn crashed_or_damaged_log_loses_no_confirmed_write() {
    match std::env::var(CHILD) {
        Ok(task) => run_child(&task).await,
        Err(_) => crash_and_damage_the_log().await,
    }
}

async fn crash_and_damage_the_log() {
    strace::require();
    // The in-memory log defines the expected contents.
    let states = expected().await;
    let work = Workspace::new();
    let data = work.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let trace = work.path().join("trace");
    let command = strace::command(&child_command(), &trace, &["-e", disk::TRACED_CALLS]);
    // strace exits with the status of its child.
    let status = Command::new(&command[0])
        .args(&command[1..])
        .env(CHILD, format!("workload {}", data.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success(), "{status}");

    let trace = Trace::read(&trace);
    let history = History::read(Image::new(), &data, &trace);
    assert_eq!(
        history.image(usize::MAX, Unsynced::Kept),
        read_folder(&data),
        "the trace accounts for every byte of the folder"
    );
    // Trace lines at which each operation starts and ends.
    let lines_starting_with = |prefix: &str| -> Vec<usize> {
        let lines = trace.calls.iter().filter(|call| call.name == "write");
        lines
            .filter(|call| call.bytes().starts_with(prefix.as_bytes()))
            .map(|call| call.entered)
            .collect()
    };
    let (started, done) = (lines_starting_with("begin "), lines_starting_with("done "));
    assert_eq!((started.len(), done.len()), (states.len() - 1, states.len() - 1));
    let mut moments = history.moments();
    moments.extend(done.iter().map(|line| line + 1));
    moments.sort_unstable();
    moments.dedup();

    let confirmed = |moment: usize| {
        let count = |lines: &[usize]| lines.iter().filter(|line| **line < moment).count();
        (count(&done), count(&started))
    };
    let check = |moment: usize, contents: &LogContents| {
        let (done, started) = confirmed(moment);
        is_possible(&states, done, started, contents)
    };
    crash_everywhere("log", &history, &moments, work.path(), &check);
    damage("log", &history, &done, work.path(), &check);
}

#[tokio::test]
#[ignore = "needs strace"]
async fn crashed_or_damaged_node_loses_no_acknowledged_write() {
    strace::require();
    let mut dev = Dev::single();
    let ledger = Ledger::new(&dev);
    ledger.write_some(&[0], 1).await;
    dev.kill_node(0);
    let data = dev.file.nodes[0].data.clone();
    let base = read_folder(&data);
    let trace = dev.path().join("trace");
    let command = dev.file.nodes[0].command.clone();
    dev.file.nodes[0].command = strace::detached_command(&command, &trace, &["-e", disk::TRACED_CALLS]);
    dev.restart_node(0);
    serves(&dev, 0).await;
    ledger.write_some(&[0], WRITES * rounds()).await;
    let last = dev.file.nodes[0].pid;
    dev.kill_node(0);
    eventually("end of the trace", || async {
        strace::has_ended(&trace, last).then_some(())
    })
    .await;

    let trace = Trace::read(&trace);
    let history = History::read(base, &data, &trace);
    let end = read_folder(&data);
    assert!(
        history.image(usize::MAX, Unsynced::Kept) == end,
        "the trace accounts for every byte of the folder"
    );
    // Each response contains the index that the node has applied. A single node only applies entries that it
    // has synced.
    let responses: Vec<(usize, u64, Option<String>)> = trace
        .calls
        .iter()
        .filter(|call| call.path.to_string_lossy().starts_with("socket:"))
        .filter_map(|call| {
            let text = String::from_utf8_lossy(&call.bytes()).into_owned();
            let index = text
                .split_once("x-regent-index: ")?
                .1
                .split_once('\r')?
                .0
                .parse()
                .unwrap();
            let tag = text
                .split_once("\"tags\":[\"")
                .and_then(|(_, tag)| tag.split_once('"'));
            Some((call.entered, index, tag.map(|(tag, _)| tag.to_owned())))
        })
        .collect();
    assert!(responses.iter().filter(|(_, _, tag)| tag.is_some()).count() >= WRITES);
    let work = Workspace::new();
    let complete = match open("node", &end, &work.path().join("complete")) {
        OpenResult::Opened(contents) => contents,
        OpenResult::Refused(why) => panic!("failed to open the folder of a killed node: {why}"),
    };
    let check = |moment: usize, contents: &LogContents| {
        let confirmed = responses
            .iter()
            .filter(|response| response.0 < moment)
            .map(|response| response.1)
            .max();
        let confirmed = confirmed.unwrap_or(0);
        let has = |entry: &EntryDigest| contents.entries.contains(entry);
        match complete
            .entries
            .iter()
            .find(|entry| entry.index <= confirmed && !has(entry))
        {
            None => Ok(()),
            Some(missing) => Err(format!(
                "{missing:?} is missing, but entries up to {confirmed} were acknowledged"
            )),
        }
    };
    let acknowledged: Vec<usize> = responses.iter().map(|response| response.0).collect();
    let mut moments = history.moments();
    moments.extend(acknowledged.iter().map(|line| line + 1));
    moments.sort_unstable();
    moments.dedup();
    crash_everywhere("node", &history, &moments, work.path(), &check);
    damage("node", &history, &acknowledged, work.path(), &check);

    // Repeat the check with a real node that serves its data.
    dev.file.nodes[0].command = command;
    for number in 1..=NODE_STARTS {
        let moment = moments[moments.len() * number / NODE_STARTS - 1];
        let unsynced = [Unsynced::Lost, Unsynced::Torn(number as u64)][number % 2];
        std::fs::remove_dir_all(&data).unwrap();
        write_folder(&history.image(moment, unsynced), &data);
        dev.restart_node(0);
        serves(&dev, 0).await;
        let sessions = dev
            .client()
            .all_sessions(&SessionFilter::default())
            .await
            .unwrap();
        for (line, _, tag) in &responses {
            if let Some(tag) = tag
                && *line < moment
            {
                assert!(
                    sessions.iter().any(|session| session.tags.contains(tag)),
                    "{tag} was acknowledged before a crash at line {moment} ({unsynced:?}) and is missing"
                );
            }
        }
        dev.kill_node(0);
    }
}

/// Simulates crashes at all `moments`. The folders are not damaged, so every one must open.
fn crash_everywhere(
    kind: &str,
    history: &History,
    moments: &[usize],
    work: &Path,
    check: &(impl Fn(usize, &LogContents) -> Result<(), String> + Sync),
) {
    let torn = (0..=rounds() as u64).map(Unsynced::Torn);
    let ways: Vec<Unsynced> = [Unsynced::Lost, Unsynced::Kept].into_iter().chain(torn).collect();
    let crashes: Vec<(usize, Unsynced)> = moments
        .iter()
        .flat_map(|moment| ways.iter().map(|unsynced| (*moment, *unsynced)))
        .collect();
    // Many crashes leave identical folders. Keep the latest moment of each, because the number of confirmed
    // writes only grows.
    let mut different: BTreeMap<u32, (usize, Unsynced)> = BTreeMap::new();
    for (moment, unsynced) in &crashes {
        let mut hasher = crc32fast::Hasher::new();
        history.image(*moment, *unsynced).hash(&mut hasher);
        different.insert(hasher.finalize(), (*moment, *unsynced));
    }
    eprintln!(
        "{} crashes at {} moments leave {} different folders",
        crashes.len(),
        moments.len(),
        different.len()
    );
    // The map is ordered by hash, so this is a random sample of all moments.
    let different: Vec<(usize, Unsynced)> = different
        .into_values()
        .take(MAX_CRASH_STATES * rounds() * rounds())
        .collect();
    in_parallel(different.len(), |number| {
        let (moment, unsynced) = different[number];
        let image = history.image(moment, unsynced);
        let place = work.join(format!("crash-{number}"));
        match open(kind, &image, &place) {
            OpenResult::Opened(contents) => {
                if let Err(missing) = check(moment, &contents) {
                    keep(&image, &place);
                    panic!(
                        "after a crash at line {moment} ({unsynced:?}): {missing}; {}",
                        place.display()
                    );
                }
            }
            OpenResult::Refused(why) => {
                keep(&image, &place);
                panic!(
                    "after a crash at line {moment} ({unsynced:?}) the folder does not open: {why}; {}",
                    place.display()
                );
            }
        }
        let _ = std::fs::remove_dir_all(&place);
    });
}

/// Damages the folders that a killed process would leave after some of the confirmed writes.
fn damage(
    kind: &str,
    history: &History,
    confirmations: &[usize],
    work: &Path,
    check: &(impl Fn(usize, &LogContents) -> Result<(), String> + Sync),
) {
    let refused = AtomicUsize::new(0);
    let damages = DAMAGED_FOLDERS * rounds();
    in_parallel(damages, |number| {
        // A third of the cases use the end of the workload, where the log contains most. The others are
        // spread over the complete workload.
        let confirmation = match number % 3 {
            0 => confirmations.len() - 1,
            _ => confirmations.len() * (number + 1) / (damages + 1),
        };
        let moment = confirmations[confirmation] + 1;
        let mut image = history.image(moment, Unsynced::Kept);
        let how = damage_file(&mut image, number, damages);
        let place = work.join(format!("damage-{number}"));
        match open(kind, &image, &place) {
            OpenResult::Opened(contents) => {
                if let Err(missing) = check(moment, &contents) {
                    keep(&image, &place);
                    panic!(
                        "{how}, but the folder opens without an error: {missing}; {}",
                        place.display()
                    );
                }
            }
            OpenResult::Refused(why) => {
                refused.fetch_add(1, Ordering::Relaxed);
                assert!(
                    why.contains(place.to_str().unwrap()),
                    "{how}: the error does not name the folder: {why}"
                );
            }
        }
        let _ = std::fs::remove_dir_all(&place);
    });
    let refused = refused.into_inner();
    eprintln!("{damages} damaged folders: {refused} refused, the others lost nothing");
    assert!(
        refused > DAMAGED_FOLDERS / 10,
        "only {refused} of {DAMAGED_FOLDERS} damaged folders were refused"
    );
}

/// Flips a bit or truncates a file, selected by `number`. Returns a description of the damage.
fn damage_file(image: &mut Image, number: usize, of: usize) -> String {
    let mut files: Vec<(&PathBuf, &mut Vec<u8>)> = image
        .iter_mut()
        .filter_map(|(path, content)| Some((path, content.as_mut()?)))
        // Skip the lock file and files of zeros, which contain nothing to damage.
        .filter(|(path, content)| !path.ends_with("lock") && content.iter().any(|byte| *byte != 0))
        .collect();
    // Mostly damage the log itself, which is the largest file.
    files.sort_by_key(|(_, content)| std::cmp::Reverse(content.len()));
    let count = files.len();
    let which = if number % 8 == 7 { number / 8 % count } else { 0 };
    let (path, content) = &mut files[which];
    let used = content
        .iter()
        .rposition(|byte| *byte != 0)
        .expect("the file contains other bytes than zeros")
        + 1;
    // Spread the damage over the complete file. 7,919 and 13 share no factor with page sizes.
    let at = (number * 7_919 * 13 + number * used / of) % used;
    if number % 4 == 3 {
        content.truncate(at);
        format!("{} is truncated to {at} of {used} bytes", path.display())
    } else {
        let bit = number % 8;
        content[at] ^= 1 << bit;
        format!(
            "bit {bit} of byte {at} of {used} of {} is flipped",
            path.display()
        )
    }
}

/// Folder for reconstructed data folders. It is kept if the test fails.
struct Workspace(Option<tempfile::TempDir>);

impl Workspace {
    fn new() -> Self {
        Self(Some(
            tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap(),
        ))
    }

    fn path(&self) -> &Path {
        self.0
            .as_ref()
            .expect("the folder exists until it is dropped")
            .path()
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(folder) = self.0.take()
        {
            eprintln!("keeping the folders for debugging: {}", folder.keep().display());
        }
    }
}

enum OpenResult {
    Opened(LogContents),
    Refused(String),
}

/// Writes an image to `place` and opens it in a child process.
fn open(kind: &str, image: &Image, place: &Path) -> OpenResult {
    write_folder(image, place);
    let command = child_command();
    let output = Command::new(&command[0])
        .args(&command[1..])
        .env(CHILD, format!("inspect {kind} {}", place.display()))
        .env("RUST_BACKTRACE", "0")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let output_text = String::from_utf8_lossy(&output.stdout);
    let after = |word: &str| {
        output_text
            .lines()
            .find_map(|line| line.strip_prefix(word).map(str::to_owned))
    };
    match (after("refused "), after("contents ")) {
        (Some(why), None) => OpenResult::Refused(why),
        (None, Some(contents)) => OpenResult::Opened(serde_json::from_str(&contents).unwrap()),
        _ => panic!(
            "{}: the child neither opened nor refused the folder ({}): {output_text}{}",
            place.display(),
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ),
    }
}

/// Restores the folder to its state before it was opened, for debugging.
fn keep(image: &Image, place: &Path) {
    let _ = std::fs::remove_dir_all(place);
    write_folder(image, place);
}

/// Returns the command that runs this test binary as a child process.
fn child_command() -> Vec<String> {
    let program = std::env::current_exe().unwrap().display().to_string();
    let test = "durability::crash_points::crashed_or_damaged_log_loses_no_confirmed_write";
    [&program, "--exact", test, "--ignored", "--nocapture"]
        .map(str::to_owned)
        .to_vec()
}

/// Runs the task of a child process.
async fn run_child(task: &str) {
    let words: Vec<&str> = task.split(' ').collect();
    match words[..] {
        ["workload", data] => workload(|| Workbench::open(Path::new(data)).unwrap(), print_line).await,
        ["inspect", kind, data] => {
            let data = Path::new(data);
            let contents = match kind {
                "log" => match Workbench::open(data) {
                    Ok(mut log) => Ok(log.contents().await.unwrap()),
                    Err(error) => Err(anyhow::Error::from(error)),
                },
                _ => inspect(
                    data,
                    std::sync::Arc::new(regent_server::replica::Replica::default()),
                )
                .await
                .map_err(anyhow::Error::from),
            };
            match contents {
                Ok(contents) => {
                    print_line(&format!("contents {}", serde_json::to_string(&contents).unwrap()));
                }
                Err(error) => print_line(&format!("refused {error:#}")),
            }
        }
        _ => panic!("invalid value of {CHILD}: {task:?}"),
    }
}

/// Prints a line with a single write, so that it is one call in the trace.
fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    out.write_all(format!("{line}\n").as_bytes()).unwrap();
    out.flush().unwrap();
}

/// Calls `one` for all numbers below `count`, with one thread per processor.
fn in_parallel(count: usize, one: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    one(number);
                }
            });
        }
    });
}
