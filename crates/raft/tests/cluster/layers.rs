//! Checks that this crate knows no rule, and no record but those of the cluster and its members.

use std::path::Path;

/// Everything that it may import from `regent_state`.
const ALLOWED: &str = "Applied CodecError Draft Evaluation EvaluationError Fault Installation KeptTokens Leadership Meta RecordReader \
     RecoveryKey Request RestoreError RestorePlan State StateBuilder Summary UnsupportedLevel check_level decode_applied faults record self";

#[test]
fn raft_knows_no_session_or_lease() {
    assert!(check_folder(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) > 50);
}

/// Returns the number of files.
fn check_folder(folder: &Path) -> usize {
    let mut files = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files += check_folder(&path);
        } else if !path.ends_with("tests.rs") {
            check_file(&path);
            files += 1;
        }
    }
    files
}

fn check_file(path: &Path) {
    let text = std::fs::read_to_string(path).unwrap();
    for import in text.split("use regent_state::").skip(1) {
        let (names, _) = import.split_once(';').unwrap();
        for name in names.split(|c: char| !c.is_alphanumeric() && c != '_') {
            let is_allowed = name.is_empty() || ALLOWED.split(' ').any(|allowed| allowed == name);
            assert!(is_allowed, "{} imports {name}", path.display());
        }
    }
    // Queries are methods of the state, and need no import.
    for query in [".session(", ".sessions(", ".lease(", ".leases("] {
        assert!(!text.contains(query), "{} calls {query})", path.display());
    }
}
