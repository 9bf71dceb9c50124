//! Checks files that are installed with the binary: completion scripts, man pages, templates and systemd units.

use std::path::Path;
use std::process::{Command, Stdio};

use regent_harness::require_programs;

/// Units with their maximum exposure level in `systemd-analyze security`, from 0 to 100. The agent needs more access, since
/// it builds sandboxes and its sessions can run any program. Actions administer the machine, so their unit has no limit.
const UNITS: [(&str, u32); 3] = [
    ("regent.service", 17),
    ("regent-agent@.service", 40),
    ("regent-serve@.service", 100),
];

fn regent(args: &[&str]) -> (Option<i32>, String, String) {
    let output = regent_harness::regent_command()
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn each_shell_has_a_completion_script() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, error) = regent(&["completion", shell]);
        assert_eq!((code, error.as_str()), (Some(0), ""));
        for word in ["force-release", "bootstrap-token-file", "whoami", "jwt-file"] {
            assert!(script.contains(word), "{shell}: no {word}");
        }
    }
    let (code, _, error) = regent(&["completion", "tcl"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("bash"), "{error}");
}

#[test]
#[ignore = "needs bash"]
fn bash_completes_a_subcommand() {
    require_programs(&["bash"]);
    let (_, script, _) = regent(&["completion", "bash"]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("regent");
    std::fs::write(&file, script).unwrap();
    let read = Command::new("bash").arg("-n").arg(&file).output().unwrap();
    assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    let complete = "source $0; COMP_WORDS=(regent lease for) COMP_CWORD=2; _regent regent for lease; echo ${COMPREPLY[@]}";
    let output = Command::new("bash")
        .args(["--norc", "-c", complete])
        .arg(&file)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "force-release");
}

#[test]
fn each_command_has_a_man_page() {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("man1");
    let (code, _, error) = regent(&["man", "--out", out.to_str().unwrap()]);
    assert_eq!((code, error.as_str()), (Some(0), ""));
    for page in [
        "regent",
        "regent-server",
        "regent-agent-run",
        "regent-agent-serve",
        "regent-lease-hold",
        "regent-login",
        "regent-context-use",
        "regent-provider-apply",
    ] {
        let text = std::fs::read_to_string(out.join(format!("{page}.1"))).unwrap();
        assert!(text.contains(".SH OPTIONS"), "{page}");
    }
    assert!(
        !out.join("regent-internal.1").exists(),
        "internal commands are hidden"
    );
    let file = out.join("regent.1");
    let (code, _, error) = regent(&["man", "--out", file.to_str().unwrap()]);
    assert_eq!(code, Some(1), "a file is not a directory");
    assert!(error.contains("cannot write man pages"), "{error}");
}

/// Regression: an idle hour ended the programs of `shell` and `browser` on Docker, which stops containers by default.
#[test]
fn templates_with_an_image_pause_when_idle() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/templates");
    let mut checked = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "yaml") {
            continue;
        }
        let manifest = std::fs::read_to_string(&path).unwrap();
        if manifest.contains("\n  baseImage:") && manifest.contains("\n  idleTimeout:") {
            assert!(manifest.contains("\n  hibernate: pause\n"), "{}", path.display());
            checked += 1;
        }
    }
    assert!(checked > 0, "no template has an image and an idle timeout");
}

#[test]
#[ignore = "needs systemd"]
fn systemd_units_are_valid_and_hardened() {
    require_programs(&["systemd-analyze"]);
    let folder = tempfile::tempdir().unwrap();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/systemd");
    for (unit, exposure) in UNITS {
        let text = std::fs::read_to_string(units.join(unit)).unwrap();
        assert!(text.contains("/usr/bin/regent "), "{unit}");
        let file = folder.path().join(unit);
        // Neither the binary nor its man pages are installed here.
        std::fs::write(
            &file,
            text.replace("/usr/bin/regent ", &format!("{} ", regent_harness::regent())),
        )
        .unwrap();
        let check = |args: &[&str]| {
            let output = Command::new("systemd-analyze")
                .args(args)
                .arg(&file)
                .output()
                .unwrap();
            let text = [output.stdout, output.stderr].concat();
            assert!(
                output.status.success(),
                "{unit}: {}",
                String::from_utf8_lossy(&text)
            );
        };
        check(&["verify", "--man=no"]);
        check(&[
            "security",
            "--offline=true",
            "--no-pager",
            &format!("--threshold={exposure}"),
        ]);
    }
}
