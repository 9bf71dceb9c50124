//! Odd inputs of `regent session exec`. The expected results are those of `docker exec`, unless `docs/reference/exec-and-logs.md` lists a
//! difference.

use std::fs::File;
use std::io::Write as _;
use std::process::Stdio;

use regent_types::session::SessionState;

use super::{IDLE, Scenarios};
use crate::eventually;

/// Value that shells, URLs and JSON treat specially.
const ODD: &str = " a=b 'c' \"d\" $1 ${HOME} `e` \\\n\t%20&+ā\r\x01 ";
const SECRET: &str = "only-for-the-program";

impl Scenarios {
    /// Runs the table in a session whose variable `GREETING` is `two words`.
    pub async fn odd_inputs_have_the_known_results(&self, session: &str) {
        let (odd, secret) = (format!("ODD={ODD}"), format!("SECRET={SECRET}"));
        let (long, too_long) = (format!(": {}", "x".repeat(50_000)), "x".repeat(100_000));
        let folder = format!("{}/it's $a -", self.folder);
        let create = format!("mkdir \"{}\"", folder.replace('$', "\\$"));
        // Flags, script, exit code, output, and a part of the errors.
        #[rustfmt::skip]
        let table: &[(&[&str], &str, i32, &str, &str)] = &[
            (&[], "echo ${HOME:+home} ${PATH:+path} $(env | grep ^TERM=)", 0, "home path\n", ""),
            (&["-t"], "echo $TERM; stty size", 0, "xterm-256color\r\n24 80\r\n", ""),
            (&["-t"], "printf '\\1\\0'; echo error >&2", 0, "\x01\0error\r\n", ""),
            (&["-t", "-e", "TERM=vt100"], "echo $TERM", 0, "vt100\r\n", ""),
            (&["-e", &odd], "printf %s \"$ODD\"", 0, ODD, ""),
            (&["-eGREETING=", "-eUNSET"], "echo \"[$GREETING${UNSET+set}]\"", 0, "[]\n", ""),
            (&["-i", "-e", &secret], "cat; env | grep -c only-for", 0, "1\n", ""),
            (&[], "echo $GREETING$SECRET", 0, "two words\n", ""),
            (&["-e", "PATH=/bin:/usr/bin:/x"], "echo $PATH", 0, "/bin:/usr/bin:/x\n", ""),
            (&["-e", "a.b=c"], "", 125, "", "letters"),
            (&["-w", "/dev", "-e", "HOME=/"], "pwd", 0, "/dev\n", ""),
            (&[], &create, 0, "", ""),
            (&["-w", &folder], "basename \"$(pwd)\"", 0, "it's $a -\n", ""),
            (&["-w", "/no/such"], "echo ran", 126, "", "/no/such"),
            (&["-d", "-w", "/no/such"], "", 126, "", "/no/such"),
            (&["--timeout", "1h"], "exit 255", 255, "", ""),
            (&["--timeout", "1ms"], "exec sleep 1000", 124, "", "timed out"),
            (&[], "kill -TERM $$", 143, "", ""),
            (&[], "exec <&- >&- 2>&-; exit 4", 4, "", ""),
            (&[], "sleep 1000 >/dev/null 2>&1 & echo left", 0, "left\n", ""),
            (&[], &long, 0, "", ""),
            (&[], &too_long, 125, "", "standard input"),
        ];
        for (number, &(flags, script, code, stdout, stderr)) in table.iter().enumerate() {
            let result = self.run(
                number % 3,
                &[&["exec"], flags, &[session, "--", "sh", "-c", script]].concat(),
            );
            assert!(
                (result.0, &*result.1) == (code, stdout) && result.2.contains(stderr),
                "{flags:?} {script:.80}: {result:?}"
            );
        }
        assert_eq!(
            self.succeed(0, &["exec", session, "echo", "-t", "", "--"]),
            "-t  --\n"
        );
        assert!(!self.dev.agent_log(self.process).contains(SECRET));

        let mut unreadable = self.command(0, &["exec", "-i", session, "--", "cat"]);
        let output = unreadable.stdin(File::open("/").unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(125), "{output:?}");
        self.timeout_ends_the_process_group(session).await;
    }

    async fn timeout_ends_the_process_group(&self, session: &str) {
        let script = "trap '' HUP TERM; /bin/sleep 987654 & wait";
        let args = ["exec", "--timeout", "1s", session, "--", "sh", "-c", script];
        assert_eq!(self.run(1, &args).0, 124);
        eventually("the child to end", || async {
            (!self.has_process(session, "/bin/sleep 987654")).then_some(())
        })
        .await;
    }

    /// Checks that a child that goes on printing does not keep `exec` open. Kubernetes waits for such a child.
    pub async fn children_do_not_keep_exec_open(&self) {
        self.start("children", IDLE, SessionState::Running).await;
        for child in ["while echo .; do sleep 0.1; done", "yes"] {
            let script = format!("({child}) & cat >&2; exit 3");
            let mut command = self.command(0, &["exec", "-i", "children", "--", "sh", "-c", &script]);
            let command = command.stdin(Stdio::piped()).stdout(Stdio::null());
            let mut client = command.stderr(Stdio::piped()).spawn().unwrap();
            client.stdin.take().unwrap().write_all(b"last").unwrap();
            let output = client.wait_with_output().unwrap();
            assert_eq!((output.status.code(), &*output.stderr), (Some(3), &b"last"[..]));
        }
    }
}
