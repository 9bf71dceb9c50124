//! Runs `regent lease hold` with programs that record when they run.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use regent_harness::{Dev, eventually, eventually_or, regent, send, until};
use rustix::process::Signal;

use crate::process::{Process, referring_to};

/// Id of the user and group without rights.
const NOBODY: u32 = 65_534;

/// Writes the time forever in a child process that ignores SIGTERM. Only SIGKILL to the whole process group ends it.
/// `/proc/uptime` has the same clock as leases, in hundredths of a second.
pub(crate) const STUBBORN: &str = r#"
    trap '' TERM
    ( while :; do read up rest < /proc/uptime; echo "$up" >> "$OUT"; sleep 0.05; done ) &
    wait
"#;

/// Writes the time until [`Hold::finish_program`] is called, and then once more.
pub(crate) const UNTIL_FINISHED: &str = r#"
    now() { read up rest < /proc/uptime; echo "$up" >> "$OUT"; }
    while [ ! -e "$OUT.go" ]; do now; sleep 0.02; done; now
"#;

/// A running `regent lease hold`.
pub(crate) struct Hold {
    process: Child,
    /// Output file of the program.
    pub(crate) out: PathBuf,
}

impl Hold {
    pub(crate) fn start(dev: &Dev, name: &str, flags: &[&str], program: &[&str]) -> Self {
        let nodes: Vec<usize> = (0..dev.file.nodes.len()).collect();
        Self::start_at(dev, &nodes, name, flags, program)
    }

    /// Starts `hold` with the URLs of these nodes only.
    pub(crate) fn start_at(dev: &Dev, nodes: &[usize], name: &str, flags: &[&str], program: &[&str]) -> Self {
        Self::start_executable(Path::new(regent()), dev, nodes, name, flags, program)
    }

    /// Starts `hold` from this copy of the `regent` executable.
    pub(crate) fn start_executable(
        executable: &Path,
        dev: &Dev,
        nodes: &[usize],
        name: &str,
        flags: &[&str],
        program: &[&str],
    ) -> Self {
        let out = dev.path().join(format!("hold-{}.out", next_number()));
        let urls: Vec<&str> = nodes.iter().map(|n| dev.file.nodes[*n].http.as_str()).collect();
        Self::spawn(Command::new(executable), out, dev, &urls, name, flags, program)
    }

    /// Starts `hold` without root, as the leader of a process group. `out` must be writable for all users.
    pub(crate) fn start_unprivileged(
        dev: &Dev,
        out: PathBuf,
        name: &str,
        flags: &[&str],
        program: &[&str],
    ) -> Self {
        // Another user may be unable to enter the folders above the executable.
        let executable = std::fs::File::open(regent()).unwrap();
        let mut command = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()));
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let folder = out.parent().unwrap();
        command
            .process_group(0)
            .current_dir(folder)
            .env("XDG_CONFIG_HOME", folder);
        Self::spawn(
            command,
            out,
            dev,
            &[&dev.file.nodes[0].http],
            name,
            flags,
            program,
        )
    }

    fn spawn(
        mut command: Command,
        out: PathBuf,
        dev: &Dev,
        urls: &[&str],
        name: &str,
        flags: &[&str],
        program: &[&str],
    ) -> Self {
        let process = command
            .args(["lease", "hold", name])
            .args(flags)
            .arg("--")
            .args(program)
            .env("REGENT_URL", urls.join(","))
            .env("REGENT_TOKEN", &dev.file.admin_token)
            .env("OUT", &out)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(out.with_extension("stderr")).unwrap())
            .spawn()
            .unwrap();
        Self { process, out }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the output of the program.
    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(&self.out).unwrap_or_default()
    }

    /// Returns the stderr of `hold` and the program.
    pub(crate) fn errors(&self) -> String {
        std::fs::read_to_string(self.out.with_extension("stderr")).unwrap_or_default()
    }

    /// Waits until the program has written a line.
    pub(crate) async fn wait_for_output(&self) -> String {
        eventually_or("output of the program", &|| self.errors(), || async {
            Some(self.output()).filter(|text| text.ends_with('\n'))
        })
        .await
    }

    /// Waits until the program has written more.
    pub(crate) async fn wait_for_more_output(&self) {
        let before = self.output().len();
        eventually("more output of the program", || async {
            (self.output().len() > before).then_some(())
        })
        .await;
    }

    pub(crate) async fn exit_status(&mut self) -> ExitStatus {
        wait_for_exit(&mut self.process).await
    }

    pub(crate) async fn exit_code(&mut self) -> i32 {
        let status = self.exit_status().await;
        status
            .code()
            .unwrap_or_else(|| panic!("{status}: {}", self.errors()))
    }

    /// Ends the program [`UNTIL_FINISHED`].
    pub(crate) fn finish_program(&self) {
        std::fs::write(format!("{}.go", self.out.display()), "").unwrap();
    }

    /// Returns the last time that the program has written, in milliseconds.
    pub(crate) fn last_write(&self) -> u64 {
        in_ms(
            self.output()
                .lines()
                .next_back()
                .expect("the program has written"),
        )
    }

    /// Returns the first time that the program has written, in milliseconds.
    pub(crate) fn first_write(&self) -> u64 {
        in_ms(self.output().lines().next().expect("the program has written"))
    }

    /// Returns the watchdog, the program and their descendants. All have the output file in their environment.
    pub(crate) fn descendants(&self) -> BTreeSet<Process> {
        referring_to(&self.out)
            .into_iter()
            .filter(|pid| *pid != self.pid())
            .filter_map(Process::of)
            .collect()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        send(self.pid(), Signal::CONT);
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a unique number for an output file.
fn next_number() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Converts a time of `/proc/uptime`, in seconds with two decimals, to milliseconds.
fn in_ms(text: &str) -> u64 {
    let (seconds, hundredths) = text.split_once('.').unwrap();
    seconds.parse::<u64>().unwrap() * 1_000 + hundredths.parse::<u64>().unwrap() * 10
}

pub(crate) async fn wait_for_exit(process: &mut Child) -> ExitStatus {
    until("the end of the process", || process.try_wait().unwrap()).await
}
