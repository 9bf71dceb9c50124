//! Scenarios for `regent session logs`. They kill processes of the cluster.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Stdio;

use regent_types::LogTime;
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;

use super::{IDLE, Scenarios};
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

    /// Checks that the log has the bytes that the program wrote: long lines, characters at every offset, and binary data.
    pub async fn log_has_the_bytes_of_the_program(&self) {
        let script = format!(
            r"printf x; yes ā | head -n 100000 | tr -d '\n'; printf '\n\n\0\377a\rb\n2020-01-01T00:00:00Z c\n'; {IDLE}"
        );
        self.start("bytes", &script, SessionState::Running).await;
        let end = b"\0\xffa\rb\n2020-01-01T00:00:00Z c\n";
        let written = [b"x", "ā".repeat(100_000).as_bytes(), b"\n\n", end].concat();
        let log = |flags: &[&str]| {
            let mut logs = self.command(1, &[&["logs", "bytes"], flags].concat());
            logs.output().unwrap().stdout
        };
        eventually("the last line", || async {
            log(&[]).ends_with(b" c\n").then_some(())
        })
        .await;
        assert!(log(&[]) == written && log(&["--since", "999999d"]) == written);
        assert_eq!(
            log(&["--timestamps"]).len(),
            written.len() + 4 * (LogTime::LENGTH + 1)
        );
        assert_eq!(log(&["--tail", "2"]), end);
        assert_eq!(log(&["--tail", "0"]), b"");
        assert_eq!(log(&["--since", "2999-01-01T00:00:00Z"]), b"");
        self.succeed(0, &["delete", "bytes"]);
        self.state(1, "bytes", SessionState::Terminated).await;
        assert!(log(&[]) == written, "the saved log differs");
    }

    /// Checks that a follower is told of each gap if it pauses while the program prints more than the log and all buffers hold.
    pub async fn slow_reader_is_told_of_lost_lines(&self) {
        const LINES: usize = 30_000;
        let (folder, padding) = (self.folder, "x".repeat(2_000));
        let script = format!(
            "echo 0; until [ -e {folder}/go ]; do sleep 0.05; done; seq {LINES} | sed 's/$/ {padding}/'; \
             touch {folder}/done; {IDLE}"
        );
        self.start("flood", &script, SessionState::Running).await;
        let mut follow = self.command(1, &["logs", "-f", "flood"]);
        let mut client = follow
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(client.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "0");
        let script = format!("touch {folder}/go; until [ -e {folder}/done ]; do sleep 0.05; done");
        assert_eq!(self.exec(0, "flood", &["sh", "-c", &script]).0, 0);
        let mut last = 0;
        let mut is_told = false;
        let mut unmarked_gaps = Vec::new();
        while last < LINES {
            let line = lines.next().unwrap();
            let Ok(number) = line.split(' ').next().unwrap().parse() else {
                assert!(line.starts_with("regent: lines were lost"), "{line}");
                is_told = true;
                continue;
            };
            assert!(number > last, "{number} follows {last}");
            if number > last + 1 && !is_told {
                unmarked_gaps.push(last..number);
            }
            last = number;
            is_told = false;
        }
        client.kill().unwrap();

        // If the stream ends during a rotation, the client reconnects and reports the gap on stderr.
        let warnings = String::from_utf8(client.wait_with_output().unwrap().stderr).unwrap();
        let reported = warnings.matches("lines may be missing").count();
        assert!(unmarked_gaps.len() <= reported, "{unmarked_gaps:?}: {warnings}");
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
        let mut exec = self.command(1, &["exec", "lines", "--", "sh", "-c", "echo; exec sleep 1000"]);
        let mut exec = exec
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        exec.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        self.kill_agent().await;
        let lost = exec.wait_with_output().unwrap();
        let names_agent = String::from_utf8_lossy(&lost.stderr).contains("agent");
        assert!(lost.status.code() == Some(125) && names_agent, "{lost:?}");
        self.restart_agent().await;
        more_lines("lines after the restart of the agent").await;
        self.dev.kill_node(0);
        more_lines("lines through another node").await;
        self.succeed(1, &["delete", "lines"]);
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
