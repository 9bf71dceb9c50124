//! Finds processes through `/proc`, and sends signals to them.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::WAIT_TIMEOUT;

/// Returns whether a process still holds its ports and locks. A zombie does as long as one of its threads runs.
pub fn is_alive(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.flatten().any(|thread| {
        std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| {
            let state = stat.rsplit(')').next().unwrap_or("").trim_start().chars().next();
            !matches!(state, Some('Z' | 'X'))
        })
    })
}

/// Returns all processes with a text in their environment or command line, such as the folder of a test.
pub fn processes_mentioning(text: &str) -> Vec<u32> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != std::process::id() && is_alive(*pid))
        .filter(|pid| {
            ["environ", "cmdline"].iter().any(|file| {
                std::fs::read(format!("/proc/{pid}/{file}"))
                    .is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
            })
        })
        .collect()
}

/// Kills all processes with a text in their environment or command line, and waits until they have ended.
pub fn end_processes_mentioning(text: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let left = processes_mentioning(text);
        if left.is_empty() || Instant::now() > deadline {
            return;
        }
        for pid in left {
            send(pid, Signal::KILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Sends a signal. Ignores a process that has ended.
pub fn send(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    let _ = kill_process(pid, signal);
}

pub(crate) fn kill_and_wait(pid: u32) {
    send(pid, Signal::KILL);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while is_alive(pid) {
        assert!(Instant::now() < deadline, "process {pid} did not die");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the value of `--lifeline` that ends a process together with this one.
pub fn lifeline() -> String {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    // Field 22. The second field, a name in brackets, may contain spaces.
    let (_, after_the_name) = stat.rsplit_once(')').unwrap();
    let start = after_the_name.split_whitespace().nth(19).unwrap();
    format!("{}:{start}", std::process::id())
}
