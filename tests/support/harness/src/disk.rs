//! A file system whose writes can be made to hang.
//!
//! A script mounts it in a mount namespace of its own. Invariant: the script thaws it when its standard input closes, so
//! also when the test is killed. Needs root, a loop device and `mkfs.ext4`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

const SCRIPT: &str = r#"
mkdir "$0" && truncate -s 64M "$0.img" && mkfs.ext4 -q "$0.img" && mount -o loop "$0.img" "$0" || exit
while echo done && read -r option && fsfreeze "$option" "$0"; do :; done
fsfreeze --unfreeze "$0" 2> /dev/null"#;

/// File system that only the commands of [`FreezableDisk::prefix`] see. Drop it before killing them.
pub struct FreezableDisk {
    script: Child,
    answers: BufReader<ChildStdout>,
}

impl FreezableDisk {
    /// Mounts a file system at a new folder.
    pub fn mount(folder: &Path) -> Self {
        let mut script = Command::new("unshare")
            .args(["--mount", "sh", "-c", SCRIPT])
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must not end the script before it has thawed the file system.
            .process_group(0)
            .spawn()
            .unwrap();
        let answers = BufReader::new(script.stdout.take().unwrap());
        let mut disk = Self { script, answers };
        assert!(
            disk.has_answered(),
            "this test needs root, a loop device and mkfs.ext4"
        );
        disk
    }

    /// Returns the words that run a command where it sees the file system.
    pub fn prefix(&self) -> Vec<String> {
        vec![
            "nsenter".to_owned(),
            format!("--mount=/proc/{}/ns/mnt", self.script.id()),
        ]
    }

    /// Blocks all writes. Their threads survive SIGKILL.
    pub fn freeze(&mut self) {
        self.send("--freeze");
    }

    pub fn thaw(&mut self) {
        self.send("--unfreeze");
    }

    fn send(&mut self, option: &str) {
        writeln!(self.script.stdin.as_ref().unwrap(), "{option}").unwrap();
        assert!(self.has_answered(), "fsfreeze {option} failed");
    }

    fn has_answered(&mut self) -> bool {
        self.answers.read_line(&mut String::new()).unwrap() > 0
    }
}

impl Drop for FreezableDisk {
    fn drop(&mut self) {
        // Closes the standard input first.
        let _ = self.script.wait();
    }
}
