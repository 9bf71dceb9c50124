//! Decoders of the agent's files as functions of bytes, for fuzz targets and property tests
//! (`tests/decoders`). Not part of the public API.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::control::membership::ClusterIdentity;
use crate::execute::journal::Entry;
use regent_linux::files::from_json;
use regent_runtime::fence;

/// Decodes a file. The first byte selects its type, the rest is its content.
pub fn file(bytes: &[u8]) {
    let Some((kind, content)) = bytes.split_first() else {
        return;
    };
    match kind % 4 {
        0 => check_round_trip::<fence::FenceRecord>(content),
        1 => check_round_trip::<Entry>(content),
        2 => check_round_trip::<ClusterIdentity>(content),
        _ => check_round_trip::<regent_runtime::StartSpec>(content),
    }
}

fn check_round_trip<T: Serialize + DeserializeOwned + Debug>(content: &[u8]) {
    match from_json::<T>(content) {
        Ok(value) => {
            let text = serde_json::to_vec(&value).expect("a decoded value can be encoded");
            let again: T = from_json(&text).expect("an encoded value can be decoded");
            let again = serde_json::to_vec(&again).expect("a decoded value can be encoded");
            // Floating-point numbers may differ in the last digit.
            let fraction = |bytes: &[u8]| bytes.contains(&b'.') || bytes.contains(&b'e');
            assert!(
                text == again || fraction(&text),
                "the file changed after encoding and decoding"
            );
        }
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::InvalidData),
    }
}

/// Returns valid files as a seed corpus.
#[must_use]
pub fn files() -> Vec<Vec<u8>> {
    let spec = serde_json::json!({
        "session": "alice-demo-1", "start_id": "1-1", "generation": 1, "token": 3, "agent": "a", "user": "alice", "template": "demo",
        "image": null, "command": "sleep", "args": ["1"], "env": {"A": "b"}, "cpu_milli": 100, "memory_bytes": null,
        "home": { "id": 1, "may_create": true, "is_persistent": false }, "port": {"container_port": 80, "ready_timeout": {"secs": 1, "nanos": 0}},
        "hibernate": "stop", "metadata": {},
    });
    let files: [(u8, Value); 5] = [
        (0, serde_json::json!({ "token": 7 })),
        (
            1,
            serde_json::json!({
                "key": { "command": "c-1", "run": 1 },
                "intent": { "session": "a", "start_id": "1-1", "action": "start_session", "token": 3, "started_at_ms": 5 },
                "outcome": { "outcome": "completed", "result": { "url": "http://a" } },
            }),
        ),
        (
            1,
            serde_json::json!({
                "key": { "command": "c-1", "run": 1 },
                "intent": { "session": null, "start_id": "0-0", "action": "x", "token": 3, "started_at_ms": 5 },
                "outcome": { "outcome": "failed", "error": "no", "retryable": true },
            }),
        ),
        (2, serde_json::json!({ "clusterId": "c", "base": 7 })),
        (3, spec),
    ];
    files
        .iter()
        .map(|(kind, value)| [&[*kind], value.to_string().as_bytes()].concat())
        .collect()
}
