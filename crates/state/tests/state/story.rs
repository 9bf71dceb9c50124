//! Story tests: operations with their results and events, as readable text (`stories/*.txt`).
//!
//! A story consists of blocks: steps, a line `---`, and their output up to a blank line. `harness/step.rs` describes
//! the steps. To update the output after a change, run `REGENT_UPDATE_STORIES=1 cargo nextest run -p regent-state
//! story` and review the diff.

use crate::harness::script::run_all;

#[test]
fn stories_match_their_output() {
    let update = std::env::var_os("REGENT_UPDATE_STORIES").is_some();
    let differences = run_all(update);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
