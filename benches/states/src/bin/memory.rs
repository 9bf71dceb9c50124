//! Prints the memory per session of a state with 100,000 running sessions.
//!
//! Each measurement runs in its own process, because an allocator keeps memory that was freed.

#![allow(clippy::expect_used, clippy::print_stdout)]

use std::process::Command;

use regent_state::record::{Capabilities, Choices, Tags};
use regent_states::{Builder, name};

/// The allocator of images and releases.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const SESSIONS: usize = 100_000;
const VARIANTS: [(&str, &str, Labelling); 3] = [
    ("none", "sessions without tags", Labelling::None),
    (
        "equal",
        "sessions with the same 256 bytes of tags",
        Labelling::Equal,
    ),
    (
        "distinct",
        "sessions with 256 bytes of their own tags",
        Labelling::Distinct,
    ),
];

/// Tags of the sessions.
#[derive(Debug, Clone, Copy)]
enum Labelling {
    None,
    /// The same 256 bytes for all sessions.
    Equal,
    /// 256 bytes that differ in each session.
    Distinct,
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let selected = |(name, ..): &&(&str, &str, Labelling)| arguments.iter().any(|given| given == name);
    if let Some((_, description, labelling)) = VARIANTS.iter().find(selected) {
        let before = resident_bytes();
        let state = running_sessions(*labelling);
        let per_session = (resident_bytes() - before) / SESSIONS;
        println!("{description}: {per_session} bytes each");
        drop(state);
        return;
    }
    for (name, ..) in VARIANTS {
        let program = std::env::current_exe().expect("the path of this program");
        let status = Command::new(program).arg(name).status();
        assert!(status.expect("this program can run").success());
    }
}

fn running_sessions(labelling: Labelling) -> Builder {
    let mut builder = Builder::new_cluster();
    let agent = builder.connect_agent("agent", Capabilities::default());
    for number in 0..SESSIONS {
        let own = match labelling {
            Labelling::None => None,
            Labelling::Equal => Some(0),
            Labelling::Distinct => Some(number),
        };
        let tags = own.map_or_else(Tags::default, |own| {
            (0..4).map(|part| format!("{part}{own:063}")).collect()
        });
        builder.start_session(&agent, number, name("admin"), tags, Choices::default());
    }
    builder
}

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux has this file");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    1024 * kib
        .and_then(|kib| kib.parse::<usize>().ok())
        .expect("Linux reports it in KiB")
}
