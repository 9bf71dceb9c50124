//! Feeds all decoders with random bytes and with mutated valid inputs.
//!
//! The fuzz targets do the same with much more time. Allocations are measured: each input has a budget of a fixed
//! amount plus a multiple of its size.

// Clippy recognizes only test functions.
#![allow(clippy::unwrap_used)]

mod change;

use std::fmt::Write as _;
use std::panic::{catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use change::{Change, changed};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use regent_decoders::{Form, Target, target};

/// Allocation budget of any input in bytes. Covers a state, a restore plan, the initial capacity that serde reserves
/// for a collection (1 MiB), a snapshot frame and the tables of zstd.
const FLOOR: u64 = 12 << 20;
/// Additional budget per input byte. A single byte on the wire can be a message.
const PER_BYTE: u64 = 128;
/// Size of large inputs: a quarter of the largest request body, which suffices to detect quadratic behavior.
const LARGE: usize = 256 << 10;
/// Time limit for a large input. Quadratic decoders exceed it on any machine; others need milliseconds.
const LARGE_WITHIN: Duration = Duration::from_mins(1);

fn decode(target: &Target, input: &[u8]) {
    let mut result = Ok(());
    // Ends the measurement even if the decoder panics.
    let used = allocation_counter::measure(|| result = catch_unwind(|| (target.decode)(input)));
    if let Err(panic) = result {
        resume_unwind(panic);
    }
    let most = FLOOR + PER_BYTE * input.len() as u64;
    assert!(
        used.bytes_max <= most,
        "{} took {} bytes for an input of {}",
        target.name,
        used.bytes_max,
        input.len()
    );
}

/// Random bytes, sometimes prefixed with the first byte of a valid input, so that they pass the first check.
fn noise() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(any::<u8>(), 0..600)
}

/// `REGENT_FUZZ_FACTOR` multiplies the number of cases.
fn run(name: &str, cases: u32) {
    let factor = std::env::var("REGENT_FUZZ_FACTOR").map_or(1, |factor| factor.parse().unwrap());
    let target = target(name);
    let seeds = (target.seeds)();
    for seed in &seeds {
        decode(target, seed);
    }
    let config = Config {
        cases: cases.saturating_mul(factor),
        failure_persistence: None,
        max_shrink_iters: 2_000,
        ..Config::default()
    };
    let changes = proptest::collection::vec(any::<Change>(), 1..6);
    let inputs = prop_oneof![
        1 => noise(),
        6 => (any::<prop::sample::Index>(), any::<prop::sample::Index>(), changes).prop_map(move |(a, b, changes)| {
            let (seed, other) = (a.get(&seeds), b.get(&seeds));
            changed(seed, other, &changes, target.form == Form::Text)
        }),
    ];
    TestRunner::new(config)
        .run(&inputs, |input| {
            decode(target, &input);
            Ok(())
        })
        .unwrap();
}

macro_rules! properties {
    ($($name:ident: $cases:expr;)*) => {
        $(#[test]
        fn $name() {
            run(stringify!($name), $cases);
        })*

        #[test]
        fn all_decoders_are_tested() {
            let here = [$(stringify!($name)),*];
            let all: Vec<_> = regent_decoders::TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(here[..], all[..]);
        }
    };
}

/// The fuzz targets belong to a separate workspace, so the compiler does not check this.
#[test]
fn every_decoder_has_a_fuzz_target() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/fuzz_targets");
    let mut files: Vec<String> = std::fs::read_dir(folder)
        .unwrap()
        .map(|file| {
            file.unwrap()
                .path()
                .file_stem()
                .unwrap()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    let mut targets: Vec<&str> = regent_decoders::TARGETS
        .iter()
        .map(|target| target.name)
        .collect();
    files.sort();
    targets.sort_unstable();
    assert_eq!(files, targets);
}

// These decoders write files or apply operations, so they get fewer cases.
properties! {
    log_record: 3_000;
    log_mark: 200;
    snapshot: 1_000;
    state_records: 2_000;
    peer_frame: 3_000;
    operations: 600;
    agent_frames: 600;
    agent_file: 2_000;
    body: 3_000;
    parameters: 2_000;
}

/// Quadratic behavior makes large inputs take seconds instead of milliseconds.
#[test]
fn large_inputs_are_decoded_quickly() {
    for target in regent_decoders::TARGETS {
        let seeds = (target.seeds)();
        let longest = seeds.iter().max_by_key(|seed| seed.len()).unwrap();
        for (what, input) in large(longest, target.form) {
            let begun = Instant::now();
            decode(target, &input);
            let took = begun.elapsed();
            assert!(took < LARGE_WITHIN, "{} takes {took:?} for {what}", target.name);
        }
    }
}

/// Returns large inputs of several shapes, prefixed with the first byte of a valid input.
fn large(seed: &[u8], form: Form) -> Vec<(&'static str, Vec<u8>)> {
    let first = seed.first().copied().unwrap_or_default();
    let of = |piece: &[u8]| {
        let mut input = vec![first];
        while input.len() < LARGE {
            input.extend_from_slice(piece);
        }
        input
    };
    let mut inputs = vec![
        ("zeros", of(&[0])),
        ("ones", of(&[0xff])),
        ("itself over and over", of(seed)),
    ];
    if form == Form::Text {
        let mut fields = String::new();
        for n in 0..60_000 {
            write!(fields, "\"field{n}\":1,").unwrap();
        }
        let mut sessions = String::new();
        for n in 0..15_000 {
            write!(
                sessions,
                r#"{{"sessionId":"a-{n}","state":"running","generation":1}},"#
            )
            .unwrap();
        }
        let quoted = |before: &str, after: &str| {
            [
                &[first],
                before.as_bytes(),
                &vec![b'x'; LARGE - 200],
                after.as_bytes(),
            ]
            .concat()
        };
        inputs.extend([
            ("brackets", of(b"[")),
            ("objects", of(b"{\"a\":")),
            ("lines", of(b"\n")),
            ("digits", of(b"1")),
            ("durations", of(b"1s")),
            ("commas", of(b"a,")),
            ("pairs", of(b"a=1&")),
            ("a long field", quoted("{\"", "\":1}")),
            ("a long type", quoted("{\"type\":\"", "\"}")),
            (
                "a long text",
                quoted("{\"type\":\"status\",\"payload\":{\"sessionId\":\"", "\"}}"),
            ),
            ("a long value", quoted("{\"template\":\"", "\"}")),
            (
                "many fields",
                [&[first], b"{".as_slice(), fields.as_bytes(), b"\"z\":1}"].concat(),
            ),
            (
                "many sessions",
                [
                    &[first],
                    br#"{"type":"hello","payload":{"protocol":3,"runtimeId":"r","sessions":["#.as_slice(),
                    sessions.as_bytes(),
                    br#"{"sessionId":"z","state":"running"}]}}"#,
                ]
                .concat(),
            ),
        ]);
    }
    inputs
}
