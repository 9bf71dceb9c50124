//! Starts a private Docker engine for tests, and runs `docker` commands against it as a user would.
//!
//! Each engine has its own network namespace. A test that asks for an engine moves there with its runtime, so that it
//! reaches the ports of containers. It must do so before it opens a socket or starts a process.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;

use crate::network::{Inside, Network};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docker/engine.sh");

/// Attempts of a test to see a container run out of memory.
///
/// The engine learns of the exit and of its cause separately, and reports a plain `SIGKILL` if the cause comes too late
/// (moby/moby#41929). On a busy machine, this affects one container in ten.
pub const OUT_OF_MEMORY_ATTEMPTS: u64 = 8;

/// Docker engine of a test. It stops when this process ends, even if it is killed, because its script watches a
/// pipe.
pub struct Engine {
    pub host: String,
    folder: tempfile::TempDir,
    /// `None` once the engine is being stopped.
    control: Mutex<Option<(ChildStdin, BufReader<ChildStdout>)>>,
    script: Child,
}

impl Drop for Engine {
    /// Waits until the script has removed everything that the engine created on the host. The folder is deleted
    /// after that.
    fn drop(&mut self) {
        drop(self.control.lock().unwrap().take());
        let _ = self.script.wait();
    }
}

impl Engine {
    /// Starts an engine, and moves the test into its network namespace. Panics if this machine cannot run one.
    pub fn start() -> Self {
        Self::start_with("--bridge none")
    }

    /// Starts an engine with these flags of `dockerd` for its network.
    pub fn start_with(flags: &str) -> Self {
        Self::launch(Command::new(SCRIPT).env("REGENT_TEST_DOCKER_FLAGS", flags))
    }

    /// Starts an engine that inherits its name server from the machine, and not from `--dns`.
    pub fn start_with_resolv_conf() -> Self {
        Self::launch(Command::new(SCRIPT).env("REGENT_TEST_DOCKER_RESOLV_CONF", "1"))
    }

    /// Starts an engine on a host of a network, and moves the test there.
    pub fn start_on(network: &Network, host: usize) -> Self {
        // `ip netns exec` would hide the control groups.
        network.inside(host).enter();
        Self::launch(Command::new(SCRIPT).env("REGENT_TEST_OWN_NETWORK", "1"))
    }

    fn launch(script: &mut Command) -> Self {
        let folder = tempfile::Builder::new()
            .prefix("regent-docker")
            .tempdir()
            .unwrap();
        let mut child = script
            .arg(folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut host = String::new();
        output.read_line(&mut host).unwrap();
        if host.is_empty() {
            let mut why = String::new();
            let mut errors = BufReader::new(child.stderr.take().unwrap());
            std::io::Read::read_to_string(&mut errors, &mut why).unwrap();
            panic!("this test needs Docker; see docs/internals/testing.md: {why}");
        }
        let engine = Self {
            host: host.trim().to_owned(),
            folder,
            control: Mutex::new(Some((child.stdin.take().unwrap(), output))),
            script: child,
        };
        Inside::of_process(engine.script.id()).enter_with_runtime();
        engine
    }

    /// Sends a command to the engine's script, and waits until it is done.
    pub fn control(&self, line: &str) {
        let mut control = self.control.lock().unwrap();
        let control = control
            .as_mut()
            .expect("the pipe is open until the engine is dropped");
        writeln!(control.0, "{line}").unwrap();
        let mut answer = String::new();
        control.1.read_line(&mut answer).unwrap();
        assert!(
            !answer.is_empty(),
            "the engine has stopped; see {}/log",
            self.folder.path().display()
        );
    }

    /// Runs a `docker` command that must succeed, and returns its output.
    pub fn docker(&self, args: &[&str]) -> String {
        let output = self.docker_output(args);
        assert!(
            output.status.success(),
            "docker {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    pub fn docker_output(&self, args: &[&str]) -> std::process::Output {
        Command::new("/usr/bin/docker")
            .env("DOCKER_HOST", &self.host)
            .args(args)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }
}
