//! Scenarios for programs, files and logs of sessions. They use the command line, and every runtime must pass them.

mod files;
mod logs;
mod odd_inputs;
mod programs;
mod restart;
mod secrets;
mod terminal;
mod usage;

use std::process::Command;

use regent_types::session::{Session, SessionState};
use regent_types::{AgentId, SessionName};

use crate::{Dev, session_state};

/// Script that runs until SIGTERM, also as process 1 of a container.
const IDLE: &str = "trap 'exit 0' TERM; sleep 100000 & wait";

/// A cluster with an agent of the runtime under test.
pub struct Scenarios {
    pub dev: Dev,
    pub agent: AgentId,
    /// Index of the agent's process in `dev`.
    pub process: usize,
    /// Template for this agent with the command `sh -c`.
    pub template: &'static str,
    /// Writable folder in sessions.
    pub folder: &'static str,
}

impl Scenarios {
    /// Runs sessions as processes on the agent of `regent dev`.
    pub fn with_processes(dev: Dev) -> Self {
        Self {
            agent: dev.agent_id(),
            dev,
            process: 0,
            template: "shell-loop",
            folder: ".",
        }
    }

    /// Creates a session that runs a script, and waits for a state.
    pub async fn start(&self, name: &str, script: &str, state: SessionState) -> Session {
        let env = "GREETING=two words";
        self.succeed(
            0,
            &[
                "create",
                self.template,
                "--name",
                name,
                "--env",
                env,
                "--",
                script,
            ],
        );
        self.state(0, name, state).await
    }

    /// Scenarios use the nodes 0 to 2 in turn. In a cluster of one node, all three mean that node.
    fn node(&self, number: usize) -> usize {
        number % self.dev.file.nodes.len()
    }

    /// Waits until a node reports a state of a session.
    async fn state(&self, node: usize, name: &str, state: SessionState) -> Session {
        session_state(
            &self.dev.client_of(self.node(node)),
            &SessionName::new(name).unwrap(),
            state,
        )
        .await
    }

    /// Returns a subcommand of `regent session` that uses one node.
    fn command(&self, node: usize, args: &[&str]) -> Command {
        self.dev
            .command_at(self.node(node), &[&["session"], args].concat())
    }

    /// Runs a subcommand, and returns its exit code, stdout and stderr.
    fn run(&self, node: usize, args: &[&str]) -> (i32, String, String) {
        let output = self.command(node, args).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (
            output.status.code().unwrap(),
            text(output.stdout),
            text(output.stderr),
        )
    }

    /// Runs a subcommand that must succeed, and returns its stdout.
    #[track_caller]
    fn succeed(&self, node: usize, args: &[&str]) -> String {
        let (code, stdout, stderr) = self.run(node, args);
        assert_eq!(code, 0, "{args:?} through node {node}: {stderr}");
        stdout
    }

    /// Returns whether a process with this command line runs in a session. Works without `ps`.
    fn has_process(&self, session: &str, command_line: &str) -> bool {
        let script = r"for file in /proc/[0-9]*/cmdline; do tr '\0' ' ' < $file; echo; done";
        let processes = self.succeed(0, &["exec", session, "--", "sh", "-c", script]);
        processes.lines().any(|line| line.trim_end() == command_line)
    }

    /// Runs a program in a session.
    fn exec(&self, node: usize, session: &str, command: &[&str]) -> (i32, String, String) {
        self.run(node, &[&["exec", session, "--"], command].concat())
    }
}
