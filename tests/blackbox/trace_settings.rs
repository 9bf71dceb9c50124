//! Errors of `--otlp-endpoint`. The export itself is tested in `traces`, with the feature `otlp`.

use regent_harness::regent_command;

#[test]
fn invalid_otlp_endpoint_is_rejected_at_startup() {
    let texts = [
        "grpc://collector:4317",
        "http://127.0.0.1:4318",
        "not an http or https URL",
    ];
    assert_rejected("grpc://collector:4317", &texts);
}

#[cfg(not(feature = "otlp"))]
#[test]
fn build_without_otlp_rejects_the_endpoint() {
    assert_rejected("http://127.0.0.1:4318", &["--features full"]);
}

/// Checks that `dev`, nodes and agents exit with an error of usage that contains these texts.
fn assert_rejected(endpoint: &str, texts: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("regent.toml");
    std::fs::write(&file, format!("otlp-endpoint = {endpoint:?}\n")).unwrap();
    let file = file.to_str().unwrap();
    for arguments in [
        &["dev", "--otlp-endpoint", endpoint][..],
        &["server", "--config", file],
        &["agent", "run", "--config", file],
    ] {
        let output = regent_command().args(arguments).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(
            texts.iter().all(|text| error.contains(text)),
            "{arguments:?}: {error}"
        );
    }
}
