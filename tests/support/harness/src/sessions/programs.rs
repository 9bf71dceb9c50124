//! Scenario for `regent session exec` without a terminal.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use regent_types::SessionName;
use regent_types::session::SessionState;
use rustix::process::Signal;

use super::{IDLE, Scenarios};
use crate::content::pass_through;
use crate::{eventually, send};

const SESSION: &str = "programs";

impl Scenarios {
    /// Checks outputs, exit codes, signals, pipes and refusals. Prints the time that `true` takes, beside that of `peer`.
    pub async fn programs_run(&self, peer: impl Fn(&SessionName) -> Command) {
        let session = self.start(SESSION, IDLE, SessionState::Running).await;
        self.outputs_and_exit_codes_arrive();
        self.odd_inputs_have_the_known_results(SESSION).await;
        self.print_times(peer(&session.name));
        self.signals_reach_the_program();
        self.lost_connection_ends_the_program().await;
        self.lost_connection_does_not_end_the_input().await;
        pass_through(self.command(2, &["exec", "-i", SESSION, "--", "cat"]), 1 << 30);
        self.unread_input_does_not_cut_the_output();
        self.refusals_exit_with_125().await;
        self.program_wakes_its_session().await;
    }

    fn outputs_and_exit_codes_arrive(&self) {
        for node in 0..3 {
            let script = "echo \"$REGENT_SESSION\"; echo \"$GREETING\" >&2; exit 3";
            let (code, stdout, stderr) = self.exec(node, SESSION, &["sh", "-c", script]);
            assert_eq!((code, &*stdout, &*stderr), (3, "programs\n", "two words\n"));
        }
        assert_eq!(self.exec(1, SESSION, &["no-such-program"]).0, 127);
        assert_eq!(self.exec(1, SESSION, &["/"]).0, 126);
        assert_eq!(self.exec(1, SESSION, &["sh", "-c", "kill -9 $$"]).0, 137);
    }

    fn print_times(&self, peer: Command) {
        for node in 0..3 {
            let time = median_time(self.command(node, &["exec", SESSION, "--", "true"]));
            eprintln!("`true` through node {node}: {time:?}");
        }
        eprintln!("`true` without Regent: {:?}", median_time(peer));
    }

    fn signals_reach_the_program(&self) {
        let script = "trap 'echo interrupted; exit 5' INT; echo ready; while :; do sleep 0.05; done";
        for flags in [&[][..], &["-i"]] {
            let mut client = self
                .command(
                    1,
                    &[&["exec"], flags, &[SESSION, "--", "sh", "-c", script]].concat(),
                )
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut output = client.stdout.take().unwrap();
            output.read_exact(&mut [0; "ready\n".len()]).unwrap();
            send(client.id(), Signal::INT);
            let mut rest = String::new();
            output.read_to_string(&mut rest).unwrap();
            assert_eq!(
                (&*rest, client.wait().unwrap().code()),
                ("interrupted\n", Some(5)),
                "{flags:?}"
            );
        }
    }

    async fn lost_connection_ends_the_program(&self) {
        // With `-i`, the input fills all buffers, so that neither node nor agent read from their connections.
        for (number, flags, survives) in [(7, &[][..], false), (8, &["-i"], false), (9, &["--detach"], true)]
        {
            let seconds = format!("{number}0{}", self.dev.pid());
            let args = [&["exec"], flags, &[SESSION, "--", "/bin/sleep", &seconds]].concat();
            let mut client = self.command(1, &args).stdin(endless_input()).spawn().unwrap();
            let runs = || self.has_process(SESSION, &format!("/bin/sleep {seconds}"));
            eventually("the program to start", || async { runs().then_some(()) }).await;
            client.kill().unwrap();
            client.wait().unwrap();
            if !survives {
                let ended = format!("the program with {flags:?} to end");
                eventually(&ended, || async { (!runs()).then_some(()) }).await;
            }
            assert_eq!(runs(), survives);
        }
    }

    /// Regression: a program saw the end of its input and used the incomplete data.
    async fn lost_connection_does_not_end_the_input(&self) {
        let marker = format!("{}/complete", self.folder);
        let script = format!("trap '' HUP; echo $$; cat && touch {marker}");
        let mut client = self
            .command(1, &["exec", "-i", SESSION, "--", "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut pid = String::new();
        BufReader::new(client.stdout.as_mut().unwrap())
            .read_line(&mut pid)
            .unwrap();
        let _input = client.stdin.take();
        client.kill().unwrap();
        client.wait().unwrap();
        let is_missing = |path: &str| self.exec(0, SESSION, &["test", "-e", path]).0 == 1;
        let process = format!("/proc/{}", pid.trim());
        eventually("the program to end", || async {
            is_missing(&process).then_some(())
        })
        .await;
        assert!(is_missing(&marker), "the program saw the end of its input");
    }

    fn unread_input_does_not_cut_the_output(&self) {
        // The second program never reads its input, and prints more than all buffers hold.
        for (node, (size, file)) in [(10_000_000, "-"), (100_000_000, "/dev/zero"), (1, "-")]
            .into_iter()
            .enumerate()
        {
            let mut head = self.command(
                node,
                &["exec", "-i", SESSION, "--", "head", "-c", &size.to_string(), file],
            );
            let output = head.stdin(endless_input()).output().unwrap();
            let errors = String::from_utf8_lossy(&output.stderr);
            assert_eq!(
                (output.stdout.len(), output.status.code()),
                (size, Some(0)),
                "{errors}"
            );
        }
    }

    async fn refusals_exit_with_125(&self) {
        let refused = |session: &str, token: &str, reason: &str| {
            let mut exec = self.command(1, &["exec", session, "--", "true"]);
            let output = exec.env("REGENT_TOKEN", token).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.code() == Some(125) && error.contains(reason),
                "{output:?}"
            );
        };
        let admin = &self.dev.file.admin_token;
        refused("none", admin, "session_not_found");
        let other = self.dev.api(1).user("bob", "user").await;
        refused(SESSION, other.token(), "forbidden");
    }

    async fn program_wakes_its_session(&self) {
        self.succeed(0, &["hibernate", SESSION]);
        self.state(1, SESSION, SessionState::Hibernated).await;
        // A pod may take longer to start than a node waits.
        let runs = || self.exec(1, SESSION, &["true"]).0 == 0;
        eventually("a program in the woken session", || async {
            runs().then_some(())
        })
        .await;
        self.succeed(1, &["delete", SESSION]);
        self.state(1, SESSION, SessionState::Terminated).await;
    }
}

fn median_time(mut command: Command) -> Duration {
    let mut times = [(); 9].map(|()| {
        let started = Instant::now();
        assert!(command.output().unwrap().status.success(), "{command:?}");
        started.elapsed()
    });
    times.sort();
    times[times.len() / 2]
}

fn endless_input() -> File {
    File::open("/dev/zero").unwrap()
}
