//! Scenarios for `regent session logs`. They kill processes of the cluster.

use std::fs;
use std::process::Stdio;

use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;

use super::Scenarios;
use crate::eventually;

/// Script that prints 1, 2, 3 and so on.
const COUNT: &str = "trap 'exit 0' TERM; n=0; while :; do n=$((n+1)); echo $n; sleep 0.02 & wait; done";

impl Scenarios {
    /// Checks that every node shows the last lines of a failed session, also without its agent.
    pub async fn failed_session_shows_its_last_output(&mut self) {
        // Container engines do not keep the order between stdout and stderr.
        self.start("bad", "seq 100 >&2; exit 3", SessionState::Failed)
            .await;
        for node in 0..3 {
            assert_eq!(self.succeed(node, &["logs", "--tail", "2", "bad"]), "99\n100\n");
        }
        let since = self.succeed(1, &["logs", "--since", "1h", "-t", "bad"]);
        // The kubelet may run the program once more before the agent has seen its exit.
        assert!(
            since.lines().count().is_multiple_of(100) && since.contains("Z 100"),
            "{since}"
        );
        self.kill_agent().await;
        for node in 0..3 {
            let shown = self.succeed(node, &["get", "bad"]);
            assert!(
                shown.contains("Last output:\n81\n") && shown.ends_with("\n100\n"),
                "{shown}"
            );
        }
        self.restart_agent().await;
    }

    /// Checks that a log has no gap or repetition while its session is woken, and its agent and its node are killed.
    /// `starts` is 2 if the runtime restarts the program at a wake, and 1 otherwise.
    pub async fn followed_log_survives_wake_and_failures(mut self, starts: usize) {
        self.start("lines", COUNT, SessionState::Running).await;
        let (path, nodes) = (self.dev.path().join("followed"), &self.dev.file.nodes);
        let mut client = self
            .command(0, &["logs", "-f", "lines"])
            .env("REGENT_URL", format!("{},{}", nodes[0].http, nodes[1].http))
            .stdout(fs::File::create(&path).unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let count = || fs::read_to_string(&path).unwrap().lines().count();
        let more_lines = async |when: &str| {
            let before = count();
            eventually(when, || async { (count() > before + 5).then_some(()) }).await;
        };
        more_lines("the first lines").await;
        self.succeed(0, &["hibernate", "lines"]);
        self.state(0, "lines", SessionState::Hibernated).await;
        self.succeed(0, &["wake", "lines"]);
        self.state(0, "lines", SessionState::Running).await;
        more_lines("lines after the wake").await;
        self.kill_agent().await;
        self.restart_agent().await;
        more_lines("lines after the restart of the agent").await;
        self.dev.kill_node(0);
        more_lines("lines through another node").await;
        self.succeed(1, &["stop", "lines"]);
        self.state(1, "lines", SessionState::Terminated).await;
        assert!(client.wait().unwrap().success(), "the log ends with the session");

        let followed = fs::read_to_string(&path).unwrap();
        let numbers: Vec<u32> = followed.lines().map(|line| line.parse().unwrap()).collect();
        let runs = numbers.chunk_by(|number, next| number + 1 == *next);
        assert_eq!(
            runs.map(|run| run[0]).collect::<Vec<_>>(),
            vec![1; starts],
            "{numbers:?}"
        );
        // The agent has saved the log of the stopped session.
        assert_eq!(self.succeed(2, &["logs", "lines"]), followed);
    }

    async fn kill_agent(&mut self) {
        self.dev.kill_agent(self.process);
        self.dev.agent_status(&self.agent, AgentStatus::Offline).await;
    }

    async fn restart_agent(&mut self) {
        self.dev.restart_agent(self.process);
        self.dev.agent_online(&self.agent).await;
    }
}
