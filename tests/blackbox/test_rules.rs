//! Checks the sources for ways in which a test could pass without running, or never run, and the program for switches.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A test that returns early because a tool is missing shows `ok`. This check does not see the functions that a test calls.
#[test]
fn no_test_returns_early() {
    let files = ["crates", "tests"]
        .map(|folder| sources(&root().join(folder)))
        .concat();
    let tests: Vec<_> = files.iter().flat_map(|(_, text)| test_functions(text)).collect();
    assert!(tests.len() > 1_000, "found only {} tests", tests.len());
    let returning = tests.iter().filter(|(_, body)| returns_success(body));
    let names: Vec<&str> = returning.map(|(name, _)| *name).collect();
    assert!(
        names.is_empty(),
        "let {names:?} fail instead, and mark them as ignored if they need a tool"
    );
}

/// Returns whether a test has a `return` without a value or with `Ok(())`. Those with other values belong to closures.
fn returns_success(body: &str) -> bool {
    let statements = ["return;", "return,", "return }", "return Ok(())"];
    statements.iter().any(|statement| body.contains(statement))
}

/// `test = false` and `doctest = false` save a program each, and would hide a test that is added later.
#[test]
fn libraries_have_no_tests_that_cargo_leaves_out() {
    for package in packages() {
        let manifest = fs::read_to_string(package.join("Cargo.toml")).unwrap();
        let Some((_, settings)) = manifest.split_once("[lib]") else {
            continue;
        };
        let settings = settings.split("\n\n").next().unwrap();
        for (path, text) in sources(&package.join("src")) {
            let hidden = if settings.contains("\ntest = false") && !test_functions(&text).is_empty() {
                "test"
            } else if settings.contains("\ndoctest = false") && has_example(&text) {
                "doctest"
            } else {
                continue;
            };
            panic!(
                "{} has a {hidden}; remove `{hidden} = false` from its Cargo.toml",
                path.display()
            );
        }
    }
}

/// Only the feature `testing` may add switches. A dependency that enabled it would put them into each installation.
#[test]
fn program_has_switches_only_with_the_feature() {
    let search = Command::new("grep")
        .args(["-qF", "REGENT_TEST_FAULT", regent_harness::regent()])
        .status();
    let expected = i32::from(!cfg!(feature = "testing"));
    assert_eq!(search.unwrap().code(), Some(expected));
}

/// Returns the name and the body of each test. Relies on the indentation of rustfmt.
fn test_functions(text: &str) -> Vec<(&str, &str)> {
    let attributes = text
        .match_indices("#[test]")
        .chain(text.match_indices("#[tokio::test"));
    let functions = attributes.filter_map(|(at, _)| {
        let indentation = text[..at].rsplit('\n').next()?;
        let (_, function) = text[at..]
            .split_once("fn ")
            .filter(|_| indentation.trim().is_empty())?;
        let (function, _) = function.split_once(&format!("\n{indentation}}}"))?;
        function.split_once('(')
    });
    functions.collect()
}

/// Returns whether a doc comment has a code block that is not plain text.
fn has_example(text: &str) -> bool {
    let comments = text.lines().filter_map(|line| {
        let line = line.trim();
        line.strip_prefix("/// ").or(line.strip_prefix("//! "))
    });
    let fences = comments.filter_map(|comment| comment.strip_prefix("```"));
    fences.step_by(2).any(|language| language != "text")
}

/// Returns the folders of all packages below `crates` and `tests`.
fn packages() -> Vec<PathBuf> {
    let folders =
        ["crates", "tests", "tests/support"].map(|folder| fs::read_dir(root().join(folder)).unwrap());
    let folders = folders.into_iter().flatten().map(|entry| entry.unwrap().path());
    folders
        .filter(|folder| folder.join("Cargo.toml").exists())
        .collect()
}

/// Returns the path and the text of each Rust file below a folder.
fn sources(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("target") {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            files.push((path, text));
        }
    }
    files
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}
