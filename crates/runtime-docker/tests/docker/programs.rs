//! Programs in containers without a working shell.

use futures::StreamExt as _;
use regent_harness::docker::Engine;
use regent_runtime::Runtime as _;
use regent_types::stream::ExecRequest;

use crate::agent::{SLEEP, TestAgent, spec, stop};

/// Regression: a program was started twice if the output of its shell ended before the process id.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn program_starts_once_without_a_working_shell() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "no-shell");
    let runtime = agent.open().await;
    let session = spec(&agent.id, "no-shell-1", SLEEP);
    runtime.start(&session).await.unwrap();
    let container = agent.container("no-shell-1");
    let as_root = |script| engine.docker(&["exec", "--user", "0", &container, "ash", "-c", script]);
    let request = ExecRequest {
        command: ["ash", "-c", "echo started >> /tmp/starts; exit 3"]
            .map(str::to_owned)
            .into(),
        ..ExecRequest::default()
    };
    let exec = || runtime.exec(&session.session, session.start_id, &request);

    as_root("rm /bin/sh");
    let program = exec().await.unwrap();
    assert_eq!(program.output.count().await, 0);
    assert_eq!(program.exit.await, Ok(3));
    assert_eq!(as_root("wc -l < /tmp/starts"), "1");

    let mut other = ExecRequest {
        command: ["ash", "-c", "echo $PWD $A"].map(str::to_owned).into(),
        cwd: Some("/dev".to_owned()),
        env: [("A".to_owned(), "b".to_owned())].into(),
        ..ExecRequest::default()
    };
    let program = runtime.exec(&session.session, session.start_id, &other).await;
    let output = program.unwrap().output.map(|piece| piece.unwrap().1.to_vec());
    assert_eq!(output.concat().await, b"/dev b\n");
    // Nothing could kill the program.
    other.timeout = Some("1s".parse().unwrap());
    assert!(
        runtime
            .exec(&session.session, session.start_id, &other)
            .await
            .is_err()
    );

    as_root(r#"printf '#!/bin/ash\nexec ash "$@" > /dev/null\n' > /bin/sh; chmod a+rx /bin/sh"#);
    assert!(exec().await.is_err());
    assert_eq!(as_root("wc -l < /tmp/starts"), "2");
    stop(&runtime, &session).await;
}
