//! Checks the ids in the OpenAPI document, and that clients can read more than it describes. The suite `openapi` checks the rest.

mod newer_answers;

use std::collections::BTreeSet;
use std::process::Command;

use regent_harness::regent;
use serde_json::Value;

/// Generated clients name their functions after the ids. So from the first release on, `operations.txt` may only gain lines.
#[test]
fn ids_of_operations_are_unique_and_stable() {
    let document = document();
    let mut known: BTreeSet<_> = include_str!("openapi/operations.txt").lines().collect();
    let mut ids = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap();
            let line = format!("{} {path} {id}", method.to_uppercase());
            assert!(ids.insert(id), "{id} is used twice");
            assert!(known.remove(&*line), "operations.txt lacks: {line}");
        }
    }
    assert_eq!(known, BTreeSet::new());
}

fn document() -> Value {
    let printed = Command::new(regent())
        .args(["internal", "openapi"])
        .output()
        .unwrap();
    serde_json::from_slice(&printed.stdout).unwrap()
}
