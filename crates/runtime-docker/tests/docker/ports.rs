//! Connections to ports through the relay.

use futures::future::join_all;
use regent_harness::docker::Engine;
use regent_harness::eventually;
use regent_runtime::{Runtime as _, StartSpec};
use regent_stream::BoxedDuplex;
use regent_types::StartId;
use regent_types::stream::PortTarget;
use regent_types::template::Network;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::agent::{PAGE, TestAgent, page, spec, stop, with_port};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn port_opens_on_every_address_of_the_container() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "addresses");
    let runtime = agent.open().await;
    for address in ["127.0.0.1", "$(hostname -i)"] {
        let script = PAGE.replace("8080", &format!("{address}:8080"));
        let spec = with_port(spec(&agent.id, "addresses-1", &script), 8080);
        runtime.start(&spec).await.unwrap();
        assert_eq!(page(&runtime, &spec).await, "addresses-1", "{address}");
        stop(&runtime, &spec).await;
    }
}

/// The image of the demo has no shell, and its user is not root.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn port_opens_without_a_shell_and_without_a_network() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "scratch");
    let runtime = agent.open().await;
    let mut spec = StartSpec {
        image: None,
        command: "regent".to_owned(),
        args: vec!["internal".to_owned(), "demo".to_owned()],
        network: Network::None,
        ..with_port(spec(&agent.id, "scratch-1", ""), 8080)
    };
    spec.container.security.read_only_root_filesystem = true;
    runtime.start(&spec).await.unwrap();
    let page = page(&runtime, &spec).await;
    assert!(page.contains("scratch-1"), "{page}");
    assert_eq!(agent.networks(), [""; 0]);
    stop(&runtime, &spec).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn stalled_connections_do_not_affect_a_transfer() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "transfer");
    let runtime = agent.open().await;
    let script = "nc -ll -p 8081 -e yes & exec nc -ll -p 8080 -e sh -c 'cat; echo end'";
    let spec = with_port(spec(&agent.id, "transfer-1", script), 8080);
    runtime.start(&spec).await.unwrap();
    let open = async |port| -> BoxedDuplex {
        let open = async || {
            runtime
                .open(&spec.session, StartId::new(1, 1), PortTarget(Some(port)))
                .await
                .ok()
        };
        eventually("the port", open).await
    };
    let stalled = join_all((0..20).map(|_| open(8081))).await;

    let sent: Vec<u8> = (0..=250).cycle().take(16 << 20).collect();
    let (mut input, mut output) = tokio::io::split(open(8080).await);
    let send = async {
        output.write_all(&sent).await?;
        output.shutdown().await
    };
    let mut received = Vec::new();
    tokio::try_join!(send, input.read_to_end(&mut received)).unwrap();
    assert!(
        received == [&sent[..], b"end\n"].concat(),
        "{} bytes",
        received.len()
    );

    drop(stalled);
    let id = agent.container("transfer-1");
    eventually("the programs of closed connections to end", async || {
        let output = engine.docker_output(&["exec", &id, "pidof", "yes"]);
        output.stdout.is_empty().then_some(())
    })
    .await;
    stop(&runtime, &spec).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn relay_ends_with_its_agent_and_is_replaced_if_killed() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "relays");
    let spec = StartSpec {
        memory_bytes: Some(16 << 20),
        ..with_port(spec(&agent.id, "relays-1", PAGE), 8080)
    };
    let first = agent.open().await;
    first.start(&spec).await.unwrap();
    let id = agent.container("relays-1");
    let relays = || engine.docker(&["top", &id]).matches("internal relay").count();
    join_all((0..8).map(|_| page(&first, &spec))).await;
    assert_eq!(relays(), 1);
    drop(first);
    eventually("the relay to end", async || (relays() == 0).then_some(())).await;

    // Removes the holder of the relay's files.
    let second = agent.open().await;
    second.clean_up(spec.token).await.unwrap();
    assert_eq!(page(&second, &spec).await, "relays-1");
    engine.docker(&["exec", "--user", "65534", &id, "sh", "-c", "kill -KILL -1"]);
    eventually("another relay", async || {
        second
            .open(&spec.session, StartId::new(1, 1), PortTarget(None))
            .await
            .ok()
    })
    .await;
    let format = r#"{{range .Mounts}}{{if eq .Destination "/.regent"}}{{.Name}}{{end}}{{end}}"#;
    let volume = engine.docker(&["inspect", "--format", format, &id]);
    stop(&second, &spec).await;
    let volumes = engine.docker(&["volume", "ls", "--quiet"]);
    assert!(
        !volumes.contains(&volume),
        "the last session leaves the files behind"
    );
}
