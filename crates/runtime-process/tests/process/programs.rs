//! Programs that users start in a session, with and without a sandbox.

use std::time::Duration;

use futures::StreamExt as _;
use regent_conformance as conformance;
use regent_harness::eventually;
use regent_runtime::exec::StartedProgram;
use regent_runtime::{Exit, ObservedState, Runtime, StartSpec};
use regent_types::stream::ExecRequest;
use tokio::io::AsyncWriteExt as _;

use crate::{Data, GRACE, SLEEP, TIMEOUT, next_exit, spec};

/// Runs the scenarios that hold in both modes.
pub(crate) async fn check(data: &Data) {
    daemon_survives_the_agent_but_a_program_does_not(data).await;
    largest_process_is_killed_at_the_memory_limit(data).await;
    shell_keeps_its_job_over_a_hibernation(data).await;
    session_ends_with_its_shim(data).await;
    program_below_a_shell_gets_the_grace_period(data).await;
    deep_and_closed_folders_are_deleted(data).await;
    environment_applies_only_to_the_program(data).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn programs_belong_to_their_session() {
    check(&Data::new()).await;
}

pub(crate) async fn start(
    runtime: &dyn Runtime,
    spec: &StartSpec,
    script: &str,
    tty: bool,
) -> StartedProgram {
    let request = ExecRequest {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        tty,
        stdin: true,
        ..ExecRequest::default()
    };
    runtime
        .exec(&spec.session, spec.start_id, &request)
        .await
        .unwrap()
}

/// Runs a script in a session and returns both of its outputs.
pub(crate) async fn run(runtime: &dyn Runtime, spec: &StartSpec, script: &str) -> String {
    let program = start(runtime, spec, script, false).await;
    let output = program.output.map(|piece| piece.unwrap().1.to_vec()).concat();
    let output = tokio::time::timeout(TIMEOUT, output).await.expect(script);
    program.exit.await.unwrap();
    String::from_utf8_lossy(&output).into_owned()
}

/// Reads output until it contains a text, and returns it.
pub(crate) async fn read_until(program: &mut StartedProgram, text: &str) -> String {
    let mut output = String::new();
    while !output.contains(text) {
        let piece = tokio::time::timeout(TIMEOUT, program.output.next()).await;
        let piece = piece
            .ok()
            .flatten()
            .unwrap_or_else(|| panic!("no {text:?} in {output:?}"));
        output += &String::from_utf8_lossy(&piece.unwrap().1);
    }
    output
}

pub(crate) async fn stop(runtime: &dyn Runtime, spec: &StartSpec) {
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
}

/// Regression: a new agent killed tmux.
async fn daemon_survives_the_agent_but_a_program_does_not(data: &Data) {
    let (runtime, spec) = (data.open(), spec("daemon", SLEEP));
    runtime.start(&spec).await.unwrap();
    let script = "setsid sh -c 'echo $$ >daemon; exec sleep 1000' </dev/null >/dev/null 2>&1 &
        until [ -s daemon ]; do sleep 0.01; done; trap '' HUP; echo $$ >program; echo ready; exec sleep 1000";
    let mut program = start(&runtime, &spec, script, false).await;
    read_until(&mut program, "ready").await;
    drop((program, runtime));
    let runtime = data.open();
    let script =
        "while kill -0 $(cat program) 2>/dev/null; do sleep 0.05; done; kill -0 $(cat daemon) && echo alive";
    assert_eq!(run(&runtime, &spec, script).await, "alive\n");
    stop(&runtime, &spec).await;
    assert_eq!(data.processes(), Vec::<u32>::new());
}

/// Regression: programs of `exec` escaped the limit, and one large child ended the whole session.
async fn largest_process_is_killed_at_the_memory_limit(data: &Data) {
    // Fills its block and then waits, because nothing reads the FIFO.
    const LARGE: &str = "mkfifo fifo; exec 3<>fifo; exec dd if=/dev/zero bs=256M count=1 >&3";
    let runtime = data.open();
    let mut events = runtime.watch();
    let limited = |name, script| StartSpec {
        memory_bytes: Some(64 << 20),
        ..spec(name, script)
    };
    let small = limited("small", SLEEP);
    runtime.start(&small).await.unwrap();
    let program = start(&runtime, &small, LARGE, false).await;
    assert_eq!(program.exit.await, Ok(137));
    assert_eq!(runtime.list().await.unwrap()[0].state, ObservedState::Running);
    let large = limited("large", LARGE);
    runtime.start(&large).await.unwrap();
    assert_eq!(
        next_exit(&mut events).await,
        ("large".to_owned(), Exit::OutOfMemory)
    );
    stop(&runtime, &small).await;
    stop(&runtime, &large).await;
}

/// Regression: after a wake, the shell reported its foreground job as stopped.
async fn shell_keeps_its_job_over_a_hibernation(data: &Data) {
    let (runtime, spec) = (data.open(), spec("job", SLEEP));
    runtime.start(&spec).await.unwrap();
    let script = "set -m; sh -c 'echo ready; read line'; echo \"job: $?.\"";
    let mut shell = start(&runtime, &spec, script, true).await;
    read_until(&mut shell, "ready").await;
    for _ in 0..10 {
        runtime.hibernate(&spec.session_ref()).await.unwrap();
        runtime.wake(&spec.session_ref()).await.unwrap();
    }
    shell.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    let output = read_until(&mut shell, ".").await;
    assert!(output.contains("job: 0."), "{output}");
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    stop(&runtime, &spec).await;
}

async fn session_ends_with_its_shim(data: &Data) {
    let (runtime, spec) = (
        data.open(),
        spec("orphan", "sleep 1000 & setsid sleep 1000 & touch ready; wait"),
    );
    let mut events = runtime.watch();
    runtime.start(&spec).await.unwrap();
    run(&runtime, &spec, "until [ -e ready ]; do sleep 0.01; done").await;
    regent_harness::send(data.shim("orphan").pid, rustix::process::Signal::KILL);
    assert_eq!(next_exit(&mut events).await, ("orphan".to_owned(), Exit::Unknown));
    eventually("all processes to end", async || {
        data.processes().is_empty().then_some(())
    })
    .await;
    stop(&runtime, &spec).await;
}

/// Regression: a deep folder overflowed the agent's stack, and a read-only one kept the session from stopping.
async fn deep_and_closed_folders_are_deleted(data: &Data) {
    const FILL: &str = "set -e; path=d; for i in $(seq 500); do path=$path/d; done; mkdir deep
        for i in $(seq 40); do mkdir -p next/$path; mv deep next/$path/; mv next deep; done
        mkdir -p closed/inner; touch closed/inner/file; chmod 500 closed/inner; chmod 0 closed; chmod 500 .; echo done";
    let runtime = data.open();
    for is_persistent in [false, true] {
        let mut spec = spec("deep", SLEEP);
        spec.home.is_persistent = is_persistent;
        runtime.start(&spec).await.unwrap();
        assert_eq!(run(&runtime, &spec, FILL).await, "done\n");
        runtime.stop(&spec.session_ref(), Duration::ZERO).await.unwrap();
        runtime.remove_home(spec.home.id, spec.token).await.unwrap();
    }
    data.wait_for_empty_trash().await;
    assert_eq!(
        std::fs::read_dir(data.path().join("homes/alice.1"))
            .unwrap()
            .count(),
        0
    );
}

/// Regression: a library in `LD_PRELOAD` ran before the program had left the process group of the shim, and stopped it.
async fn environment_applies_only_to_the_program(data: &Data) {
    let (runtime, mut spec) = (data.open(), spec("preload", SLEEP));
    spec.env.insert("LD_PRELOAD".to_owned(), "/missing.so".to_owned());
    runtime.start(&spec).await.unwrap();
    // The loader warns once for each dynamically linked program.
    let output = run(&runtime, &spec, "chmod 0 .").await;
    assert!(output.matches("/missing.so").count() <= 2, "{output}");
    assert!(
        run(&runtime, &spec, "echo $LD_PRELOAD.")
            .await
            .contains("/missing.so.\n")
    );
    stop(&runtime, &spec).await;
}

/// Shows what `docs/reference/security.md` warns of.
#[tokio::test(flavor = "multi_thread")]
async fn sessions_without_a_sandbox_share_the_machine() {
    let data = Data::new();
    let (runtime, victim) = (
        data.open(),
        conformance::Target::server(&data, "victim".parse().unwrap()),
    );
    let started = runtime.start(&victim).await.unwrap();
    let other = StartSpec {
        user: "mallory".parse().unwrap(),
        ..spec("other", SLEEP)
    };
    runtime.start(&other).await.unwrap();
    let (pid, folder) = (started.pid.unwrap(), data.session("victim"));
    let script = format!(
        "kill -0 {pid} && ls '{0}/log' '{0}/launch.json' >/dev/null && readlink /proc/self/ns/net",
        folder.display()
    );
    let network = std::fs::read_link("/proc/self/ns/net").unwrap();
    assert_eq!(
        run(&runtime, &other, &script).await.trim(),
        network.to_str().unwrap()
    );
}

/// Regression: when the shell had ended, the program got a second SIGTERM, and SIGKILL two seconds later.
async fn program_below_a_shell_gets_the_grace_period(data: &Data) {
    let script = "(trap 'sleep 3; echo $? >>log; exit' TERM; sleep 1000 & touch ready; wait); true";
    let (runtime, mut spec) = (data.open(), spec("wrapped", script));
    spec.stop_timeout = Some(TIMEOUT);
    runtime.start(&spec).await.unwrap();
    run(&runtime, &spec, "until [ -e ready ]; do sleep 0.05; done").await;
    runtime.stop(&spec.session_ref(), TIMEOUT).await.unwrap();
    assert_eq!(
        std::fs::read_to_string(data.home("wrapped").join("log")).unwrap(),
        "0\n"
    );
}
