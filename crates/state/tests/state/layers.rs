//! Checks the border between the rules, which may differ between versions, and the code that all versions must run alike.

use std::path::{Path, PathBuf};

/// Modules of the crate without rules.
const BELOW_THE_RULES: &[&str] = &[
    "actor", "event", "faults", "level", "limits", "outcome", "record", "state", "store", "time", "usage",
];

#[test]
fn records_and_installation_import_no_rule() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut checked = 0;
    for file in files(&source) {
        let name = file.strip_prefix(&source).unwrap().to_str().unwrap();
        let module = name.split(['/', '.']).next().unwrap();
        let is_below = BELOW_THE_RULES.contains(&module) || name.ends_with("/record.rs");
        if !is_below || name.ends_with("/tests.rs") {
            continue;
        }
        checked += 1;
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.lines().take_while(|line| *line != "mod tests {");
        for line in code.filter(|line| !line.trim_start().starts_with("//")) {
            for path in line.split("crate::").skip(1) {
                let imported = path.split([':', ';']).next().unwrap();
                assert!(
                    BELOW_THE_RULES.contains(&imported),
                    "{name} imports a rule: {line}"
                );
            }
        }
    }
    assert!(checked > 30, "only {checked} files were found");
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}
