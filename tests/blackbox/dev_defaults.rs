//! `regent dev` as a new user starts it, without `--data` and `--isolation`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixListener;
use std::process::{Child, Command, Stdio};

use regent_harness::tls::text;
use regent_harness::{regent_command, require_namespaces, require_programs, send, timeouts, until};
use rustix::process::{Signal, Uid};
use tempfile::TempDir;

use crate::hold_process::wait_for_exit;

/// Regression: Ctrl-C after the tour of the README erased its snapshot.
#[tokio::test]
async fn directory_stays_for_a_persistent_home_with_files() {
    let mut dev = PlainDev::without_sandbox(&[]);
    dev.run("session create demo --name web --home notes --wait");
    dev.shell("web", "echo hello > note.txt");
    let data = dev.interrupt().await.expect("the directory stays");
    assert!(
        dev.errors().contains(&format!(" --data {data}\n")),
        "{}",
        dev.errors()
    );

    let resumed = PlainDev::without_sandbox(&["--data", &data]);
    let is_running = || resumed.run("session get web -o yaml").contains("state: running");
    until("the session", || is_running().then_some(())).await;
    assert_eq!(resumed.shell("web", "cat note.txt"), "hello");
}

#[tokio::test]
#[ignore = "variation"]
async fn directory_stays_for_a_snapshot_but_not_for_other_homes() {
    let mut dev = PlainDev::without_sandbox(&[]);
    dev.run("session create demo --name empty --home empty --wait");
    for session in ["temporary", "deleted"] {
        dev.run(&format!("session create demo --name {session} --wait"));
        dev.shell(session, "echo hello > note.txt");
    }
    dev.run("session delete deleted --wait");
    assert_eq!(dev.interrupt().await, None, "{}", dev.errors());

    let mut dev = PlainDev::without_sandbox(&[]);
    dev.run("session create demo --name web --home notes --wait");
    dev.shell("web", "echo hello > note.txt");
    dev.run("home snapshot notes first");
    dev.shell("web", "rm note.txt");
    assert!(dev.interrupt().await.is_some());
}

/// Regression: all Unix users of the machine could reach the ports of sessions.
#[tokio::test]
#[ignore = "needs the sandbox"]
async fn sessions_get_a_sandbox_if_one_works() {
    require_programs(&["bwrap", "slirp4netns"]);
    let dev = PlainDev::start(|_| {});
    dev.run("session create demo --name s --wait");
    assert_eq!(dev.shell("s", "echo $HOME"), "/home/admin");
}

#[tokio::test]
#[ignore = "needs root"]
async fn without_a_sandbox_a_tool_admits_only_its_user() {
    require_namespaces();
    let dev = PlainDev::start(|command| {
        command.env("PATH", "/nowhere");
    });
    assert!(dev.errors().contains("no sandbox works here"), "{}", dev.errors());
    let socket = dev.folder.path().join("tool");
    let tool = UnixListener::bind(&socket).unwrap();
    let script = r#"exec "$REGENT_PORT_GUARD" internal private-port "$PORT" "$0""#;
    let spec = serde_json::json!({ "command": ["/bin/sh", "-c", script, socket], "ports": [{ "containerPort": 80 }] });
    let template = serde_json::json!({ "metadata": { "name": "tool" }, "spec": spec });
    std::fs::write(dev.folder.path().join("tool.json"), template.to_string()).unwrap();
    std::thread::spawn(move || {
        for mut connection in tool.incoming().flatten() {
            let _ = connection.write_all(b"welcome");
        }
    });
    dev.run("template apply -f tool.json");
    dev.run("session create tool --name s --wait");
    let port: u16 = dev.shell("s", "echo $PORT").parse().unwrap();

    let answer_for = |user: u32| {
        let client = std::thread::spawn(move || {
            // On Linux, this changes only the calling thread.
            rustix::thread::set_thread_uid(Uid::from_raw(user)).unwrap();
            let mut answer = String::new();
            TcpStream::connect(("127.0.0.1", port))
                .unwrap()
                .read_to_string(&mut answer)
                .unwrap();
            answer
        });
        client.join().unwrap()
    };
    until("the tool", || TcpStream::connect(("127.0.0.1", port)).ok()).await;
    assert_eq!(answer_for(0), "welcome");
    assert_eq!(answer_for(65_534), "");
}

/// `regent dev` with one node, and with its temporary directory in `folder`.
struct PlainDev {
    process: Child,
    variables: Vec<(String, String)>,
    folder: TempDir,
}

impl PlainDev {
    fn start(adjust: impl FnOnce(&mut Command)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut command = regent_command();
        command
            .args(["dev", "--nodes", "1", "--http-port", "0"])
            .args(timeouts::LONG.as_flattened())
            .env("TMPDIR", folder.path())
            .stdout(Stdio::piped())
            .stderr(File::create(folder.path().join("stderr")).unwrap());
        adjust(&mut command);
        let mut process = command.spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines().take(3);
        let variables = lines.filter_map(|line| {
            let line = line.ok()?;
            let (name, value) = line.strip_prefix("export ")?.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        });
        let dev = Self {
            process,
            variables: variables.collect(),
            folder,
        };
        assert_eq!(dev.variables.len(), 2, "{}", dev.errors());
        dev
    }

    fn without_sandbox(flags: &[&str]) -> Self {
        Self::start(|command| {
            command.args(["--isolation", "none"]).args(flags);
        })
    }

    /// Presses Ctrl-C. Returns the temporary directory, if it has stayed.
    async fn interrupt(&mut self) -> Option<String> {
        send(self.process.id(), Signal::INT);
        assert!(
            wait_for_exit(&mut self.process).await.success(),
            "{}",
            self.errors()
        );
        let entries = std::fs::read_dir(self.folder.path()).unwrap();
        let mut paths = entries.map(|entry| entry.unwrap().path().display().to_string());
        paths.find(|path| path.contains("/regent-dev-"))
    }

    fn errors(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("stderr")).unwrap()
    }

    fn run(&self, line: &str) -> String {
        self.output(&line.split(' ').collect::<Vec<_>>())
    }

    fn shell(&self, session: &str, script: &str) -> String {
        self.output(&["session", "exec", session, "--", "/bin/sh", "-c", script])
    }

    fn output(&self, args: &[&str]) -> String {
        let mut command = regent_command();
        command
            .args(args)
            .envs(self.variables.clone())
            .current_dir(self.folder.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        text(&output.stdout).trim().to_owned()
    }
}

impl Drop for PlainDev {
    fn drop(&mut self) {
        if let Ok(None) = self.process.try_wait() {
            send(self.process.id(), Signal::TERM);
            let _ = self.process.wait();
        }
    }
}
