//! Tests the process runtime with real processes.
//!
//! Each test has its own data folder, which also identifies its processes, so tests run in parallel. Tests
//! wait for conditions instead of fixed times. The shim is `examples/shim.rs`, which cargo builds together
//! with the tests.
#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only in test functions")]

mod folders;
mod probes;
mod programs;
mod sandbox;
mod suites;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use regent_conformance as conformance;
use regent_harness::{eventually, require_programs};
use regent_linux::lifeline::{Lifeline, ProcessId};
use regent_runtime::{
    ContainerSpec, Exit, ObservedState, PortSpec, Runtime, RuntimeError, RuntimeEvent, SessionRef, StartSpec,
};
use regent_runtime_process::{ProcessOptions, ProcessRuntime, SandboxOptions};
use regent_types::{AgentId, FencingToken, SessionName, StartId, TemplateName, UserName};

const GRACE: Duration = Duration::from_secs(20);

/// Timeout of every wait. Only reached by failing tests.
const TIMEOUT: Duration = Duration::from_mins(3);

/// Script that runs until it is terminated, without using CPU time.
const SLEEP: &str = "exec sleep 1000";

fn regent() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let build = test.ancestors().find(|folder| folder.ends_with("build")).unwrap();
    let path = build.with_file_name("examples").join("shim");
    assert!(
        path.exists(),
        "{} is missing: cargo build -p regent-runtime-process --examples",
        path.display()
    );
    path
}

fn spec(session: &str, script: &str) -> StartSpec {
    StartSpec {
        session: SessionName::new(session).unwrap(),
        start_id: StartId::new(1, 1),
        token: FencingToken(1),
        agent: AgentId::new("test").unwrap(),
        user: UserName::new("alice").unwrap(),
        user_id: regent_types::UserId(1),
        template: TemplateName::new("script").unwrap(),
        image: None,
        command: "/bin/sh".to_owned(),
        args: vec!["-c".to_owned(), script.to_owned()],
        env: BTreeMap::new(),
        cpu_milli: None,
        cpu_request_milli: None,
        gpus: 0,
        folders: Vec::new(),
        memory_bytes: None,
        generation: 1,
        home: conformance::home(session),
        exclusive: None,
        is_automatic_restart: false,
        runs_once: false,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        literal_variables: [].into(),
        stop_timeout: None,
        health_check: None,
    }
}

fn open(options: ProcessOptions) -> ProcessRuntime {
    let runtime = ProcessRuntime::open(options).unwrap();
    runtime.set_cluster(&"c1".parse().unwrap());
    runtime
}

/// Data folder of a test. Dropping it kills all its processes.
struct Data {
    top: tempfile::TempDir,
    sandbox: Option<SandboxOptions>,
}

impl Data {
    fn new() -> Self {
        Self {
            top: tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap(),
            sandbox: None,
        }
    }

    /// Returns the folder around the data folder.
    fn top(&self) -> &Path {
        self.top.path()
    }

    fn path(&self) -> PathBuf {
        self.top().join("data")
    }

    fn options(&self) -> ProcessOptions {
        ProcessOptions {
            regent: regent(),
            ..ProcessOptions::new(self.path(), self.sandbox.clone()).unwrap()
        }
    }

    fn open(&self) -> ProcessRuntime {
        open(self.options())
    }

    fn session(&self, session: &str) -> PathBuf {
        self.path().join("sessions").join(session)
    }

    fn home(&self, session: &str) -> PathBuf {
        self.path()
            .join(format!("temporary/alice.1/{}-c1", conformance::home(session).id))
    }

    fn shim(&self, session: &str) -> ProcessId {
        let record = fs::read(self.session(session).join("launch.json")).unwrap();
        serde_json::from_value(serde_json::from_slice::<serde_json::Value>(&record).unwrap()["shim"].take())
            .unwrap()
    }

    fn processes(&self) -> Vec<u32> {
        let mut found = marked(self.path().to_str().unwrap());
        // The trash is emptied in the background, by a process that belongs to no session.
        found.retain(|pid| {
            let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            !arguments.is_empty() && !arguments.contains("\0internal\0empty\0")
        });
        found
    }

    async fn wait_for_empty_trash(&self) {
        let is_empty = |trash| fs::read_dir(self.path().join(trash)).unwrap().count() == 0;
        eventually("an empty trash", async || {
            ["trash", "homes/.trash"].into_iter().all(is_empty).then_some(())
        })
        .await;
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        self.processes().into_iter().for_each(kill);
    }
}

/// Kills a process if it still exists.
fn kill(pid: u32) {
    let _ = signal::kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
}

/// Returns the running processes with this text in their environment or arguments. Does not use the code under test.
fn marked(mark: &str) -> Vec<u32> {
    regent_harness::processes_mentioning(mark)
}

async fn next_exit(events: &mut futures::stream::BoxStream<'static, RuntimeEvent>) -> (String, Exit) {
    match tokio::time::timeout(TIMEOUT, events.next())
        .await
        .expect("an exit event")
        .unwrap()
    {
        RuntimeEvent::Exited { session, exit, .. } => (session.to_string(), exit),
        other => panic!("expected an exit event, got {other:?}"),
    }
}

/// Returns the output of a session, without the times of its lines.
fn log_text(runtime: &ProcessRuntime, session: &SessionName) -> String {
    let log = fs::read_to_string(runtime.log_file(session)).unwrap();
    let lines = log.split_inclusive('\n');
    lines
        .map(|line| &line[regent_types::LogTime::LENGTH + 1..])
        .collect()
}

impl conformance::Target for Data {
    fn open(&self) -> Box<dyn Runtime> {
        Box::new(Data::open(self))
    }

    fn sleeper(&self, session: SessionName) -> StartSpec {
        spec(session.as_str(), SLEEP)
    }

    fn prints_two_lines(&self, session: SessionName) -> StartSpec {
        spec(
            session.as_str(),
            &format!("echo one; sleep 0.01; echo two >&2; {SLEEP}"),
        )
    }

    fn exits_with_7(&self, session: SessionName) -> StartSpec {
        spec(session.as_str(), "exit 7")
    }

    fn server(&self, session: SessionName) -> StartSpec {
        StartSpec {
            command: "regent".to_owned(),
            args: vec!["ports".to_owned()],
            port: Some(PortSpec {
                container_port: None,
                ready_timeout: TIMEOUT,
            }),
            ..spec(session.as_str(), "")
        }
    }

    fn broken(&self, session: SessionName) -> StartSpec {
        StartSpec {
            command: "/no/such/program".to_owned(),
            ..spec(session.as_str(), "")
        }
    }

    fn leftovers<'a>(&'a self, session: &'a SessionName) -> BoxFuture<'a, Vec<String>> {
        let folder = self.session(session.as_str());
        let mut left: Vec<String> = [folder.clone(), self.home(session.as_str())]
            .iter()
            .flat_map(|path| marked(path.to_str().unwrap()))
            .map(|pid| format!("process {pid}"))
            .collect();
        if folder.exists() {
            left.push(folder.display().to_string());
        }
        async move { left }.boxed()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn process_runtime_conforms() {
    let data = Data::new();
    conformance::check(&data).await.unwrap();
    assert_eq!(data.processes(), Vec::<u32>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn program_gets_a_clean_environment_and_its_output_is_logged() {
    let data = Data::new();
    let runtime = data.open();
    let mut spec = spec("env-1", "env; pwd; echo oops >&2; exit 3");
    spec.env = BTreeMap::from([
        ("COLOUR".to_owned(), "blue".to_owned()),
        ("REGENT_SESSION".to_owned(), "forged".to_owned()),
        ("HOME".to_owned(), "/root".to_owned()),
    ]);
    spec.port = Some(PortSpec {
        container_port: None,
        ready_timeout: Duration::ZERO,
    });
    let mut events = runtime.watch();
    let started = runtime.start(&spec).await.unwrap();
    assert_eq!(next_exit(&mut events).await, ("env-1".to_owned(), Exit::Code(3)));
    let log = log_text(&runtime, &spec.session);
    let mut names: Vec<&str> = log
        .lines()
        .filter_map(|l| l.split_once('='))
        .map(|(name, _)| name)
        .collect();
    names.retain(|name| !matches!(*name, "_" | "PWD" | "SHLVL" | "OLDPWD"));
    names.sort_unstable();
    assert_eq!(
        names,
        [
            "COLOUR",
            "HOME",
            "LANG",
            "LOGNAME",
            "PATH",
            "PORT",
            "REGENT_AGENT",
            "REGENT_FENCING_TOKEN",
            "REGENT_GENERATION",
            "REGENT_PORT_GUARD",
            "REGENT_SESSION",
            "REGENT_USER",
            "SHELL",
            "USER",
        ]
    );
    for line in [
        "REGENT_SESSION=env-1".to_owned(),
        "REGENT_USER=alice".to_owned(),
        "COLOUR=blue".to_owned(),
        format!("HOME={}", data.home("env-1").display()),
        format!("PORT={}", started.port.unwrap()),
        data.home("env-1").display().to_string(),
        "oops".to_owned(),
    ] {
        assert!(log.lines().any(|l| l == line), "no line {line:?} in\n{log}");
    }
    assert_eq!(
        started.url.unwrap(),
        format!("http://127.0.0.1:{}/", started.port.unwrap())
    );
    assert_eq!(started.notes.home, conformance::home("env-1").id);
}

/// Regression: sessions inherited a lock that the supervisor had opened for the agent, and the signals that `nohup` ignores.
#[tokio::test(flavor = "multi_thread")]
async fn sessions_inherit_no_open_files_or_ignored_signals() {
    let data = Data::new();
    let agent = "trap '' HUP INT TERM; exec \"$@\" 9</dev/zero";
    let mut agent = Command::new("sh")
        .args(["-c", agent, "sh"])
        .args([
            regent(),
            "lifeline".into(),
            data.path(),
            "files-1".into(),
            SLEEP.into(),
        ])
        .spawn()
        .unwrap();
    let runtime = data.open();
    let started = async || runtime.list().await.unwrap().first()?.pid;
    let program = eventually("the session", started).await;
    for process in [program, data.shim("files-1").pid] {
        let files = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
        let files: Vec<_> = files
            .filter_map(|file| fs::read_link(file.unwrap().path()).ok())
            .collect();
        assert!(!files.contains(&"/dev/zero".into()), "{files:?}");
    }
    let script = format!("cat /proc/self/status /proc/{program}/status | grep -c '^SigIgn:.*0000$'");
    assert_eq!(
        programs::run(&runtime, &spec("files-1", ""), &script).await,
        "2\n"
    );
    agent.kill().unwrap();
    agent.wait().unwrap();
}

/// Regression: a process with the right variables became the session of another user.
#[tokio::test(flavor = "multi_thread")]
async fn environment_does_not_make_a_process_a_session() {
    let data = Data::new();
    let runtime = data.open();
    let mut impostor = Command::new("sleep")
        .arg("1000")
        .envs([("REGENT_SESSION", "work"), ("REGENT_GENERATION", "1")])
        .envs([
            ("REGENT_SESSION_DIR", data.session("work")),
            ("HOME", data.home("work")),
        ])
        .spawn()
        .unwrap();
    assert_eq!(runtime.list().await.unwrap(), Vec::new());
    let spec = spec("work", SLEEP);
    assert_ne!(runtime.start(&spec).await.unwrap().pid, Some(impostor.id()));
    programs::stop(&runtime, &spec).await;
    assert!(impostor.try_wait().unwrap().is_none());
    impostor.kill().unwrap();
    impostor.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn protection_that_needs_isolation_is_refused() {
    let data = Data::new();
    let (mut offline, mut gvisor) = (spec("offline", SLEEP), spec("gvisor", SLEEP));
    offline.network = regent_types::template::Network::None;
    gvisor.container.security.runtime = Some("runsc".to_owned());
    let public = StartSpec {
        has_default_network: false,
        ..spec("public", SLEEP)
    };
    let restricted = StartSpec {
        network: regent_types::template::Network::Restricted,
        ..spec("restricted", SLEEP)
    };
    for spec in [offline, public, restricted, gvisor] {
        let error = data.open().start(&spec).await.unwrap_err();
        assert!(matches!(error, RuntimeError::InvalidSpec { .. }), "{error:?}");
    }
}

/// Regression: the session ran without its volume.
#[tokio::test(flavor = "multi_thread")]
async fn volume_other_than_the_home_is_refused() {
    let data = Data::new();
    let runtime = data.open();
    let with_mount = |mount: &str| {
        let mut spec = spec("mounts", SLEEP);
        spec.container.mounts = vec![serde_json::from_str(mount).unwrap()];
        spec
    };
    let cache = with_mount(r#"{"name": "cache", "mountPath": "/cache"}"#);
    let error = runtime.start(&cache).await.unwrap_err();
    assert!(error.to_string().contains("`volumeMounts`"), "{error}");
    let home = with_mount(r#"{"name": "user-home", "mountPath": "/config"}"#);
    runtime.start(&home).await.unwrap();
    runtime.stop(&home.session_ref(), Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_without_an_agent_is_found_with_its_code() {
    let data = Data::new();
    let runtime = data.open();
    let spec = spec("late-1", "while [ ! -e go ]; do sleep 0.01; done; exit 9");
    runtime.start(&spec).await.unwrap();
    drop(runtime);
    let folder = data.session("late-1");
    fs::write(data.home("late-1").join("go"), "").unwrap();
    eventually("exit.json", async || {
        folder.join("exit.json").exists().then_some(())
    })
    .await;
    let listed = data.open().list().await.unwrap();
    assert_eq!(listed[0].state, ObservedState::Exited(Exit::Code(9)));
}

#[tokio::test(flavor = "multi_thread")]
async fn adopted_session_is_watched_for_its_exit() {
    let data = Data::new();
    let pid = data
        .open()
        .start(&spec("adopt-1", SLEEP))
        .await
        .unwrap()
        .pid
        .unwrap();
    let runtime = data.open();
    let mut events = runtime.watch();
    assert_eq!(runtime.list().await.unwrap()[0].pid, Some(pid));
    kill(pid);
    assert_eq!(
        next_exit(&mut events).await,
        ("adopt-1".to_owned(), Exit::Signal(9))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn start_returns_an_exit_before_the_port_is_open() {
    let data = Data::new();
    let spec = StartSpec {
        port: Some(PortSpec {
            container_port: None,
            ready_timeout: TIMEOUT,
        }),
        ..spec("early-1", "exit 3")
    };
    let started = data.open().start(&spec).await.unwrap();
    assert_eq!(started.state, ObservedState::Exited(Exit::Code(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_record_does_not_lose_the_session() {
    let data = Data::new();
    let spec = spec("torn-1", SLEEP);
    for file in ["process.json", "launch.json"] {
        data.open().start(&spec).await.unwrap();
        fs::write(data.session("torn-1").join(file), "{").unwrap();
        let listed = data.open().list().await.unwrap();
        assert_eq!(listed[0].state, ObservedState::Running, "with a damaged {file}");
        programs::stop(&data.open(), &spec).await;
        assert_eq!(data.processes(), Vec::<u32>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_pid_is_neither_adopted_nor_killed() {
    let data = Data::new();
    let runtime = data.open();
    let spec = spec("reuse-1", SLEEP);
    let pid = runtime.start(&spec).await.unwrap().pid.unwrap();
    wait_for_sleep(pid).await;
    drop(runtime);
    let program = ProcessId::of(pid).unwrap();
    // Simulates a reboot: shim and program are gone, and other processes use their pids.
    data.processes().into_iter().for_each(kill);
    eventually("killed", async || {
        (!program.is_alive() && data.processes().is_empty()).then_some(())
    })
    .await;
    let mut stranger = Command::new("sleep").arg("1000").spawn().unwrap();
    let other = ProcessId::of(stranger.id()).unwrap();
    let shim = data.shim("reuse-1");
    for file in ["process.json", "launch.json"] {
        let record = data.session("reuse-1").join(file);
        let mut text = fs::read_to_string(&record).unwrap();
        for process in [shim, program] {
            text = text.replace(&process.to_string(), &other.to_string());
        }
        fs::write(&record, text.replace(r#""boot":""#, r#""boot":"earlier-"#)).unwrap();
    }

    let runtime = data.open();
    let listed = runtime.list().await.unwrap();
    assert_eq!(listed[0].state, ObservedState::Exited(Exit::Unknown));
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
    assert!(other.is_alive(), "an unrelated process was killed");
    assert!(!data.session("reuse-1").exists());
    stranger.kill().unwrap();
    stranger.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_terminates_all_descendants() {
    let data = Data::new();
    let runtime = data.open();
    // The last two processes are an orphan and a daemon that can be identified only by its ancestors.
    let script = "trap '' TERM; (sleep 1000 & sleep 1000) & setsid sleep 1000 & env -i sleep 1000 & \
                  (sh -c 'echo $$ > orphan' &); (env -i setsid /bin/sh -c 'echo $$ > daemon; exec /bin/sleep 1000' &); \
                  while :; do sleep 1000; done";
    let spec = spec("family-1", script);
    runtime.start(&spec).await.unwrap();
    let home = data.home("family-1");
    let pid_in = async |file: &str| -> u32 {
        let written = async || fs::read_to_string(home.join(file)).ok()?.trim().parse().ok();
        eventually(file, written).await
    };
    let orphan = pid_in("orphan").await;
    eventually("the orphan to be reaped", async || {
        (!Path::new(&format!("/proc/{orphan}")).exists()).then_some(())
    })
    .await;
    let daemon = ProcessId::of(pid_in("daemon").await).unwrap();
    runtime
        .stop(&spec.session_ref(), Duration::from_millis(100))
        .await
        .unwrap();
    assert_eq!(data.processes(), Vec::<u32>::new());
    assert!(!daemon.is_alive(), "a daemon survived the stop of its session");
}

#[tokio::test(flavor = "multi_thread")]
async fn leftover_processes_end_with_the_program() {
    let data = Data::new();
    let runtime = data.open();
    let mut events = runtime.watch();
    runtime
        .start(&spec("daemon-1", "setsid -f sleep 1000; exit 4"))
        .await
        .unwrap();
    assert_eq!(
        next_exit(&mut events).await,
        ("daemon-1".to_owned(), Exit::Code(4))
    );
    assert_eq!(data.processes(), Vec::<u32>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn hibernate_stops_all_processes_and_wake_resumes_them() {
    let data = Data::new();
    let runtime = data.open();
    let script =
        "(while :; do echo x >> child; sleep 0.01; done) & while :; do echo x >> parent; sleep 0.01; done";
    let spec = spec("freeze-1", script);
    runtime.start(&spec).await.unwrap();
    let home = data.home("freeze-1");
    let sizes = || ["child", "parent"].map(|f| fs::metadata(home.join(f)).map_or(0, |m| m.len()));
    eventually("both write", async || {
        sizes().iter().all(|size| *size > 0).then_some(())
    })
    .await;
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    let program_states = || {
        let stat = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let state = |pid: &u32| stat(pid).rsplit_once(") ").unwrap().1.chars().next().unwrap();
        let mark = format!("HOME={}", data.home("freeze-1").display());
        marked(&mark).iter().map(state).collect::<String>()
    };
    let frozen = program_states();
    assert!(
        !frozen.is_empty() && frozen.chars().all(|state| matches!(state, 'T' | 'D')),
        "{frozen}"
    );
    let before = sizes();
    runtime.wake(&spec.session_ref()).await.unwrap();
    eventually("both write again", async || {
        sizes()
            .iter()
            .zip(before)
            .all(|(now, then)| *now > then)
            .then_some(())
    })
    .await;
    // A hibernated session can be stopped.
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
    assert_eq!(data.processes(), Vec::<u32>::new());
}

/// The parent of a `vfork` is in uninterruptible sleep until its child continues, which a stopped child does
/// not. A shell that is just starting a program is in this state.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn hibernate_works_during_a_vfork() {
    const SPAWN: &str = "import os
os.mkfifo('gate')
open_gate = [(os.POSIX_SPAWN_OPEN, 0, 'gate', os.O_RDONLY, 0)]
child = os.posix_spawn('/bin/true', ['true'], os.environ, file_actions=open_gate)
os.waitpid(child, 0)
os._exit(6)";
    require_programs(&["python3"]);
    let data = Data::new();
    let runtime = data.open();
    let mut events = runtime.watch();
    let spec = StartSpec {
        command: "python3".to_owned(),
        args: vec!["-c".to_owned(), SPAWN.to_owned()],
        ..spec("vfork-1", "")
    };
    runtime.start(&spec).await.unwrap();
    let mark = format!("HOME={}", data.home("vfork-1").display());
    let states = || {
        let read = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = |pid: &u32| {
            read(pid)
                .rsplit_once(") ")
                .and_then(|(_, rest)| rest.chars().next())
        };
        marked(&mark).iter().filter_map(state).collect::<String>()
    };
    let gate = data.home("vfork-1").join("gate");
    eventually("a child is held before it runs", async || {
        // Before the gate exists, `D` means that Python waits for the disk.
        let states = gate.exists().then(&states)?;
        (states.len() == 2 && states.matches('D').count() == 1).then_some(())
    })
    .await;
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    assert!(
        states().chars().all(|state| matches!(state, 'T' | 'D')),
        "{}",
        states()
    );
    runtime.wake(&spec.session_ref()).await.unwrap();
    tokio::task::spawn_blocking(move || fs::write(gate, b""))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        next_exit(&mut events).await,
        ("vfork-1".to_owned(), Exit::Code(6))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_program_is_named_in_the_error_and_leaves_nothing() {
    let data = Data::new();
    let runtime = data.open();
    let spec = StartSpec {
        command: "no-such-program".to_owned(),
        ..spec("unknown-1", "")
    };
    let error = runtime.start(&spec).await.unwrap_err();
    assert!(matches!(error, RuntimeError::InvalidSpec { .. }), "{error:?}");
    assert!(error.to_string().contains("no-such-program"), "{error}");
    assert!(!error.is_retryable());
    assert!(!data.session("unknown-1").exists());
    assert_eq!(data.processes(), Vec::<u32>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn session_with_a_gpu_is_rejected() {
    let data = Data::new();
    let spec = StartSpec {
        gpus: 1,
        ..spec("gpu-1", SLEEP)
    };
    let error = data.open().start(&spec).await.unwrap_err();
    assert!(error.to_string().contains("GPUs"), "{error}");
    assert!(!error.is_retryable());
}

#[tokio::test(flavor = "multi_thread")]
async fn environment_variable_name_with_equals_sign_is_rejected() {
    let data = Data::new();
    let env = BTreeMap::from([("REGENT_SESSION=other".to_owned(), String::new())]);
    let error = data
        .open()
        .start(&StartSpec {
            env,
            ..spec("pose-1", SLEEP)
        })
        .await
        .unwrap_err();
    assert!(matches!(error, RuntimeError::InvalidSpec { .. }), "{error:?}");
    assert!(!data.session("pose-1").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn start_is_rolled_back_if_the_shim_does_not_reply() {
    let data = Data::new();
    let mut options = data.options();
    options.regent = "/bin/false".into();
    let runtime = open(options);
    let error = runtime.start(&spec("silent-1", SLEEP)).await.unwrap_err();
    assert!(matches!(error, RuntimeError::StartFailed { .. }), "{error:?}");
    assert!(error.is_retryable());
    assert!(!data.session("silent-1").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_memory_does_not_count() {
    let data = Data::new();
    let runtime = data.open();
    let mut events = runtime.watch();
    let limited = |name, script| StartSpec {
        memory_bytes: Some(64 << 20),
        ..spec(name, script)
    };
    // Regression: Java failed far below its limit.
    let reserves = "dd if=/dev/null bs=256M count=1";
    let started = runtime.start(&limited("memory-1", reserves)).await.unwrap();
    assert!(
        started.metadata["memoryLimit"].contains(&(64 << 20).to_string()),
        "{:?}",
        started.metadata
    );
    assert_eq!(next_exit(&mut events).await.1, Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn log_size_is_limited() {
    let data = Data::new();
    let mut options = data.options();
    options.log_bytes = 256 * 1024;
    let runtime = open(options);
    let mut events = runtime.watch();
    let spec = spec(
        "chatty-1",
        "head -c 5000000 /dev/zero | tr '\\0' x; echo; echo the end",
    );
    runtime.start(&spec).await.unwrap();
    assert_eq!(next_exit(&mut events).await.1, Exit::Code(0));
    let log = runtime.log_file(&spec.session);
    let size = |path: &Path| fs::metadata(path).unwrap().len();
    // Each file can exceed its half by 16 KiB, so that short lines are not split.
    assert!(size(&log) + size(&log.with_extension("1")) <= (256 + 2 * 17) * 1024);
    assert!(fs::read_to_string(&log).unwrap().ends_with("the end\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn session_ends_with_its_lifeline() {
    let data = Data::new();
    let script = "trap '' TERM; sleep 1000 & setsid sleep 1000 & touch ready; while :; do sleep 1000; done";
    let mut holder = Command::new(regent())
        .arg("lifeline")
        .arg(data.path())
        .args(["line-1", script])
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let ready = data.path().join("temporary/alice.1/2-c1/ready");
    eventually("ready", async || ready.exists().then_some(())).await;
    eventually("shim, shell and two sleepers", async || {
        (data.processes().len() >= 4).then_some(())
    })
    .await;
    holder.kill().unwrap();
    holder.wait().unwrap();
    eventually("all ended", async || data.processes().is_empty().then_some(())).await;
    let listed = data.open().list().await.unwrap();
    assert_eq!(
        listed[0].state,
        ObservedState::Exited(Exit::Unknown),
        "a session that ended with its lifeline has no exit status"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_starts_if_the_lifeline_has_ended() {
    let data = Data::new();
    let mut gone = Command::new("true").spawn().unwrap();
    let process = ProcessId {
        pid: gone.id(),
        start: 1,
    };
    gone.wait().unwrap();
    assert!(Lifeline::open(process).unwrap().has_ended());
    let mut options = data.options();
    options.lifeline = Some(process);
    let error = open(options).start(&spec("dead-1", SLEEP)).await.unwrap_err();
    assert!(error.to_string().contains("lifeline"), "{error}");
    assert_eq!(data.processes(), Vec::<u32>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_sessions_start_in_parallel() {
    let data = Data::new();
    let runtime = data.open();
    let specs: Vec<StartSpec> = (0..50)
        .map(|n| StartSpec {
            port: Some(PortSpec {
                container_port: None,
                ready_timeout: Duration::ZERO,
            }),
            ..spec(&format!("many-{n}"), SLEEP)
        })
        .collect();
    let started = futures::future::join_all(specs.iter().map(|spec| runtime.start(spec))).await;
    let mut ports: Vec<u16> = started
        .into_iter()
        .map(|started| started.unwrap().port.unwrap())
        .collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 50, "two sessions got the same port");
    let other = data.open();
    let listed = other.list().await.unwrap();
    assert_eq!(
        listed
            .iter()
            .filter(|s| s.state == ObservedState::Running)
            .count(),
        50
    );
    let refs: Vec<SessionRef> = specs.iter().map(StartSpec::session_ref).collect();
    let stopped = futures::future::join_all(refs.iter().map(|session| other.stop(session, GRACE))).await;
    for result in stopped {
        result.unwrap();
    }
    assert_eq!(data.processes(), Vec::<u32>::new());
    assert_eq!(runtime.list().await.unwrap(), Vec::new());
    // The watchers of both replicas inspect each session once more and then remove its lock file.
    let locks = || fs::read_dir(data.path().join("locks")).unwrap().count();
    eventually("no lock file is left", async || (locks() == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_starts_through_two_replicas_start_one_program() {
    let data = Data::new();
    let replicas = [data.open(), data.open()];
    let spec = spec("race-1", SLEEP);
    let starts = (0..8).map(|n| replicas[n % 2].start(&spec));
    let pids: Vec<_> = futures::future::join_all(starts)
        .await
        .into_iter()
        .map(|started| started.unwrap().pid)
        .collect();
    assert!(pids.iter().all(|pid| *pid == pids[0]), "{pids:?}");
    wait_for_sleep(pids[0].unwrap()).await;
    // One shim and one program.
    assert_eq!(data.processes().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_user_names_get_separate_homes_fault_17() {
    let data = Data::new();
    let runtime = data.open();
    let long = format!("A{}", "b".repeat(127));
    let users = ["a.b@example.org", "a+b", "Alice_", "alice", "a..", long.as_str()];
    let mut events = runtime.watch();
    for (n, user) in users.iter().enumerate() {
        let home = |session: String, script: &str| StartSpec {
            user: UserName::new(user).unwrap(),
            home: conformance::home(user),
            ..spec(&session, script)
        };
        let first = home(
            format!("odd-{n}"),
            "[ ! -e mine ] && echo \"$REGENT_USER\" > mine",
        );
        runtime.start(&first).await.unwrap();
        assert_eq!(
            next_exit(&mut events).await.1,
            Exit::Code(0),
            "{user}: the home folder belongs to another user"
        );
        runtime.stop(&first.session_ref(), GRACE).await.unwrap();
        let next = home(format!("odd-{n}-next"), "[ \"$(cat mine)\" = \"$REGENT_USER\" ]");
        runtime.start(&next).await.unwrap();
        assert_eq!(
            next_exit(&mut events).await.1,
            Exit::Code(0),
            "{user}: the home folder was not found again"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn demo_is_reachable_after_its_start() {
    use std::io::{Read, Write};
    let data = Data::new();
    let runtime = data.open();
    let spec = StartSpec {
        command: "regent".to_owned(),
        args: vec!["internal".to_owned(), "demo".to_owned()],
        port: Some(PortSpec {
            container_port: None,
            ready_timeout: TIMEOUT,
        }),
        ..spec("demo-1", "")
    };
    let started = runtime.start(&spec).await.unwrap();
    let mut client = std::net::TcpStream::connect(("127.0.0.1", started.port.unwrap())).unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("demo-1") && answer.contains("alice"), "{answer}");
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
}

/// Waits until the shell has become `sleep`. During the `exec`, a process cannot be found by its environment.
async fn wait_for_sleep(pid: u32) {
    let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    eventually("sleep", async || {
        (read("comm") == b"sleep\n" && !read("environ").is_empty()).then_some(())
    })
    .await;
}

/// Regression: the thread of a cancelled start ran its program after a deleted agent had ended the others.
#[tokio::test]
async fn cancelled_start_launches_nothing_after_a_clean_up() {
    let data = Data::new();
    let (runtime, spec) = (data.open(), spec("late", SLEEP));
    let lock = fs::File::create(data.path().join("locks/late.lock")).unwrap();
    lock.lock().unwrap();
    assert!(runtime.start(&spec).now_or_never().is_none());
    assert!(runtime.clean_up(spec.token).now_or_never().is_none());
    lock.unlock().unwrap();
    runtime.clean_up(spec.token).await.unwrap();
    assert_eq!(data.processes(), [0; 0]);
}
