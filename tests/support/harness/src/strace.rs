//! Attaches strace to a process to observe its system calls, to delay them or to make them fail, and parses the
//! trace.
//!
//! strace writes strings in hex (`-xx`), so their content cannot be mistaken for syntax. It writes a call in two
//! lines if other calls overlap with it. Line numbers order the events of one trace; timestamps order the events of
//! several.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::{require_programs, send};

/// Longest string that strace writes in full. The parser panics if a string was truncated.
const STRING_LIMIT: &str = "4194304";

/// Panics unless strace is installed and may attach to processes.
pub fn require() {
    require_programs(&["strace"]);
    let mut sleep = Command::new("sleep").arg("60").spawn().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let is_attached =
        Tracer::attach(sleep.id(), &folder.path().join("trace"), &["-e", "trace=none"]).is_some();
    let _ = sleep.kill();
    let _ = sleep.wait();
    assert!(
        is_attached,
        "this test needs the permission to attach strace to a process"
    );
}

/// strace that is attached to a process with all its threads. Dropping it detaches strace.
pub struct Tracer {
    process: Child,
    file: PathBuf,
}

impl Tracer {
    /// Attaches strace, and returns once it is attached. Returns `None` if strace is missing or not permitted.
    pub fn attach(pid: u32, file: &Path, flags: &[&str]) -> Option<Self> {
        let mut process = Command::new("strace")
            .args(common_flags(file))
            .args(flags)
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .ok()?;
        let mut messages = BufReader::new(process.stderr.take()?).lines();
        let attached = messages.any(|line| line.is_ok_and(|line| line.contains(" attached")));
        // Later messages must not fill the pipe, or strace would block.
        std::thread::spawn(move || messages.for_each(drop));
        let tracer = Self {
            process,
            file: file.to_owned(),
        };
        attached.then_some(tracer)
    }

    /// Detaches strace and parses the trace.
    pub fn end(self) -> Trace {
        let file = self.file.clone();
        drop(self);
        Trace::read(&file)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        send(self.process.id(), Signal::TERM);
        let _ = self.process.wait();
    }
}

/// Returns a command that runs another one under strace. It exits together with that command, and in the same way.
pub fn command(command: &[String], file: &Path, flags: &[&str]) -> Vec<String> {
    let mut whole = vec!["strace".to_owned()];
    whole.extend(common_flags(file));
    whole.extend(flags.iter().map(ToString::to_string));
    whole.extend_from_slice(command);
    whole
}

/// Like [`command`], but the program keeps the pid of the started process. strace runs as its grandchild and ends
/// shortly after it.
pub fn detached_command(program: &[String], file: &Path, flags: &[&str]) -> Vec<String> {
    let mut whole = command(program, file, flags);
    whole.insert(1, "-D".to_owned());
    whole
}

/// Returns whether a trace shows that the process has exited.
pub fn has_ended(file: &Path, pid: u32) -> bool {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let last = text.lines().next_back().unwrap_or_default();
    text.ends_with('\n') && last.starts_with(&format!("{pid} ")) && last.ends_with(" +++")
}

fn common_flags(file: &Path) -> Vec<String> {
    let file = file.display().to_string();
    // All threads, timestamps in microseconds, durations, paths of descriptors, strings in hex.
    ["-f", "-ttt", "-T", "-y", "-xx", "-s", STRING_LIMIT, "-o", &file]
        .map(str::to_owned)
        .to_vec()
}

/// All system calls of a trace.
pub struct Trace {
    /// In the order in which the program made them.
    pub calls: Vec<Call>,
}

/// One system call.
#[derive(Debug, Clone)]
pub struct Call {
    pub name: String,
    /// Microseconds since 1970, before the kernel executed the call.
    pub entered_at: u64,
    /// Microseconds since 1970, after the kernel had finished and before the program continued.
    pub left_at: Option<u64>,
    /// Line of the trace where the call starts.
    pub entered: usize,
    /// Line where the call returns. The same as `entered` if no other call overlapped.
    pub left: Option<usize>,
    /// Return value. Negative for an error.
    pub result: Option<i64>,
    /// Descriptor in the first argument.
    pub fd: Option<i32>,
    /// Path of that descriptor.
    pub path: PathBuf,
    /// String arguments: paths, or written bytes.
    pub strings: Vec<Vec<u8>>,
    /// Arguments as strace wrote them, without the strings.
    args: String,
}

impl Call {
    /// Returns all written bytes.
    pub fn bytes(&self) -> Vec<u8> {
        self.strings.concat()
    }

    /// Returns whether one of the written buffers contains these bytes. Does not find bytes that span two buffers.
    pub fn has(&self, needle: &[u8]) -> bool {
        self.strings
            .iter()
            .any(|string| string.windows(needle.len()).any(|window| window == needle))
    }

    /// Returns whether the call is a successful sync of this file.
    pub fn is_sync_of(&self, file: &Path) -> bool {
        matches!(self.name.as_str(), "fsync" | "fdatasync") && self.path == file && self.result == Some(0)
    }

    /// Returns the last argument, which must be a number.
    pub fn last_number(&self) -> u64 {
        let last = self.args.rsplit(',').next().unwrap_or("");
        last.trim()
            .parse()
            .unwrap_or_else(|_| panic!("{}({}) does not end with a number", self.name, self.args))
    }

    /// Returns whether the arguments contain this flag.
    pub fn has_flag(&self, flag: &str) -> bool {
        self.args
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .any(|word| word == flag)
    }
}

impl Trace {
    /// Parses a trace up to its last complete line.
    pub fn read(file: &Path) -> Self {
        let text = std::fs::read_to_string(file).unwrap();
        let mut calls: Vec<Call> = Vec::new();
        // The unfinished call of each thread.
        let mut open: HashMap<&str, usize> = HashMap::new();
        for (number, line) in text.split_inclusive('\n').enumerate() {
            let Some(line) = line.strip_suffix('\n') else {
                break;
            };
            let (thread, rest) = line.split_once(' ').expect("a thread begins the line");
            let (at, rest) = rest.trim_start().split_once(' ').expect("a time follows");
            let at = micros(at);
            if rest.starts_with("+++ ") {
                open.remove(thread);
                continue;
            }
            if rest.starts_with("--- ") {
                continue;
            }
            if let Some(rest) = rest.strip_prefix("<... ") {
                let rest = rest
                    .split_once(" resumed>")
                    .expect("strace names the resumed call")
                    .1;
                let call = open.remove(thread).expect("it was entered before");
                calls[call].left = Some(number);
                calls[call].left_at = Some(at);
                calls[call].result = result(rest);
                continue;
            }
            let (name, rest) = rest
                .split_once('(')
                .unwrap_or_else(|| panic!("line {number} is not a system call: {line:.200}"));
            let cut = ["<unfinished ...>", "<detached ...>"];
            let (args, end) = if let Some(args) = cut.iter().find_map(|cut| rest.strip_suffix(cut)) {
                (args, None)
            } else {
                let (args, end) = rest
                    .rsplit_once(") = ")
                    .unwrap_or_else(|| panic!("line {number} is not a complete system call: {line:.200}"));
                (args, Some(end))
            };
            let mut call = Call {
                name: name.to_owned(),
                entered_at: at,
                left_at: None,
                entered: number,
                left: None,
                result: None,
                fd: None,
                path: PathBuf::new(),
                strings: strings(args),
                args: without_strings(args),
            };
            (call.fd, call.path) = descriptor(args);
            if let Some(end) = end {
                call.result = result(&format!(") = {end}"));
                call.left = Some(number);
                call.left_at = Some(at + spent(end));
            } else {
                open.insert(thread, calls.len());
            }
            calls.push(call);
        }
        Self { calls }
    }
}

fn micros(text: &str) -> u64 {
    let (seconds, micros) = text.split_once('.').expect("strace writes seconds.micros");
    seconds.parse::<u64>().unwrap() * 1_000_000 + micros.parse::<u64>().unwrap()
}

/// Parses what follows `) = `: a number, `-1 EIO (...)`, or `?` if the call did not return.
fn result(text: &str) -> Option<i64> {
    let text = text.rsplit_once(") = ").map_or(text, |(_, end)| end);
    let end = text.trim_start_matches(['=', ' ']);
    let number: String = end
        .chars()
        .take_while(|c| c.is_ascii_digit() || *c == '-')
        .collect();
    number.parse().ok()
}

/// Parses the duration at the end of a line, in microseconds.
fn spent(text: &str) -> u64 {
    text.rsplit_once('<')
        .and_then(|(_, time)| time.strip_suffix('>'))
        .map_or(0, micros)
}

/// Parses a descriptor such as `12<\x2f...>` at the beginning of the arguments.
fn descriptor(args: &str) -> (Option<i32>, PathBuf) {
    let Some((fd, rest)) = args.split_once('<') else {
        return (
            args.split(',').next().and_then(|fd| fd.trim().parse().ok()),
            PathBuf::new(),
        );
    };
    let Ok(fd) = fd.parse() else {
        return (None, PathBuf::new());
    };
    let path = rest.split_once('>').map_or("", |(path, _)| path);
    let path = String::from_utf8_lossy(&unhex(path)).into_owned();
    (Some(fd), PathBuf::from(path))
}

fn strings(args: &str) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    let mut rest = args;
    while let Some((_, start)) = rest.split_once('"') {
        let (string, after) = start.split_once('"').expect("a string ends");
        assert!(
            !after.starts_with("..."),
            "strace truncated a string; increase STRING_LIMIT above {STRING_LIMIT}"
        );
        found.push(unhex(string));
        rest = after;
    }
    found
}

fn without_strings(args: &str) -> String {
    args.split('"').step_by(2).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => byte - b'0',
        b'a'..=b'f' => byte - b'a' + 10,
        _ => panic!("strace writes \\xNN, not {:?}", char::from(byte)),
    };
    text.as_bytes()
        .as_chunks::<4>()
        .0
        .iter()
        .map(|chunk| digit(chunk[2]) * 16 + digit(chunk[3]))
        .collect()
}
