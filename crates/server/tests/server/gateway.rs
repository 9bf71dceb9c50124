//! Tests agent connections to real nodes, including regressions of known StreamSpace faults, with their
//! numbers.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Node, NodeSettings, TOKEN};

fn command_ids(command: &Value) -> Value {
    json!({"commandId": command["commandId"], "run": command["run"]})
}

#[tokio::test]
async fn connected_agent_starts_a_session() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    assert_eq!(agent.welcome["protocol"], 3);
    assert_eq!(agent.welcome["node"], 1);
    assert_eq!(agent.welcome["heartbeatMs"], 1000);
    assert_eq!(agent.welcome["epoch"], agent.welcome["token"]);

    let name = node
        .create_session_with(json!({"tags": ["x"], "resources": {"cpu": "250m"}}))
        .await;
    let command = agent.expect("command").await;
    assert_eq!(command["action"], "start_session");
    assert_eq!(command["run"], 1);
    assert_eq!(command["attempt"], 1);
    assert_eq!(command["token"], agent.welcome["token"]);
    let payload = &command["payload"];
    assert_eq!(payload["sessionId"], name.as_str());
    assert_eq!(payload["user"], "admin");
    assert_eq!(payload["cpu"], "250m");
    assert_eq!(payload["generation"], 1);
    assert_eq!(payload["tags"], json!(["x"]));
    assert_eq!(payload["templateManifest"]["kind"], "Template");

    agent.send("ack", command_ids(&command)).await;
    node.until(
        &format!("commands/{}", command["commandId"].as_str().unwrap()),
        "acknowledged",
        |c| c["status"] == "acknowledged",
    )
    .await;
    let mut done = command_ids(&command);
    done["result"] = json!({"url": "http://127.0.0.1:9/", "metadata": {"pid": 7}});
    agent.send("complete", done).await;
    let session = node
        .until(&format!("sessions/{name}"), "it runs", |s| {
            s["state"] == "running"
        })
        .await;
    assert_eq!(session["metadata"]["address"], "http://127.0.0.1:9/");
    assert_eq!(session["metadata"]["pid"], 7);
    assert_eq!(session["agentId"], "a");
}

#[tokio::test]
async fn unauthorized_agents_are_rejected_before_the_upgrade() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    node.register("b").await;
    let made = node.post("agents/b/token", json!({})).await.ok(201);
    let of_b = made["token"]
        .as_str()
        .or(made["secret"].as_str())
        .unwrap_or_else(|| panic!("{made}"))
        .to_owned();
    for (agent, token, status, code) in [
        ("a", "", 401, "unauthenticated"),
        ("a", "regent_wrong", 401, "unauthenticated"),
        ("a", of_b.as_str(), 403, "forbidden"),
        ("nobody", TOKEN, 404, "agent_not_found"),
        ("%20", TOKEN, 400, "invalid_request"),
    ] {
        let (got, problem) = node
            .dial(agent, token)
            .await
            .err()
            .unwrap_or_else(|| panic!("{agent} was accepted"));
        assert_eq!(
            (got, problem["code"].as_str()),
            (status, Some(code)),
            "{agent}: {problem}"
        );
    }
    assert!(node.dial("b", &of_b).await.is_ok());
}

/// Fault 1: heartbeats updated a timestamp but not the status, so that no session could start after a
/// reconnect.
#[tokio::test]
async fn streamspace_fault_1_reconnected_agent_receives_sessions() {
    let node = Node::single(NodeSettings::default()).await;
    let agent = node.register("a").await;
    assert_eq!(
        agent["status"], "offline",
        "registering does not make an agent online"
    );
    for _ in 0..3 {
        let mut agent = node.agent("a").await;
        assert_eq!(node.get("agents/a").await.ok(200)["status"], "online");
        node.create_session().await;
        assert_eq!(agent.expect("command").await["action"], "start_session");
        agent.close().await;
        node.until("agents/a", "it is offline", |a| a["status"] == "offline")
            .await;
    }
}

/// Fault 3: heartbeats with numeric timestamps were rejected, and the agent was disconnected.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn streamspace_fault_3_any_timestamp_format_is_accepted() {
    let settings = NodeSettings {
        heartbeat: Duration::from_millis(100),
        stale_after: Duration::from_millis(800),
        ..NodeSettings::default()
    };
    let node = Node::single(settings).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let token = node.get("agents/a").await.ok(200)["token"].clone();
    let mut last_heartbeat = Value::Null;
    // Takes longer than the stale time in total, so an ignored heartbeat would disconnect the agent.
    for timestamp in [
        "1767225600",
        "1767225600000",
        "\"2026-01-01T00:00:00Z\"",
        "1767225600.5",
        "null",
    ] {
        for _ in 0..3 {
            let frame =
                format!(r#"{{"type":"heartbeat","timestamp":{timestamp},"payload":{{"status":"healthy"}}}}"#);
            last_heartbeat = node
                .heartbeat_until_seen(&mut agent, "a", &frame, &last_heartbeat)
                .await;
        }
    }
    assert_eq!(
        node.get("agents/a").await.ok(200)["token"],
        token,
        "the agent stayed connected"
    );
}

/// Fault 5: a disconnect was matched by agent id, so that closing the old socket removed the new connection.
#[tokio::test]
async fn streamspace_fault_5_old_socket_does_not_end_the_new_one() {
    let nodes = Node::cluster(3, NodeSettings::default()).await;
    nodes[0].register("a").await;
    let mut old = nodes[1].agent("a").await;
    let name = nodes[0].create_session().await;
    let command = old.expect("command").await;

    let mut new = nodes[2].agent("a").await;
    assert!(new.welcome["epoch"].as_u64() > old.welcome["epoch"].as_u64());
    assert!(
        old.expect("superseded").await["reason"]
            .as_str()
            .unwrap()
            .contains("node 3")
    );
    // Frames of the old connection have no effect.
    let mut failed = command_ids(&command);
    failed["error"] = json!("too late");
    let _ = tokio::time::timeout(Duration::from_secs(1), old.send("failed", failed)).await;
    assert_eq!(old.closed().await.code, 4001);
    drop(old);

    let again = new.work(json!({})).await;
    assert_eq!(again["commandId"], command["commandId"]);
    assert_eq!(
        (again["run"].clone(), again["attempt"].clone()),
        (json!(1), json!(2))
    );
    let session = nodes[0]
        .until(&format!("sessions/{name}"), "it runs", |s| {
            s["state"] == "running"
        })
        .await;
    assert_eq!(session["agentId"], "a");
    for node in &nodes {
        let agent = node.get("agents/a").await.ok(200);
        assert_eq!(
            (agent["status"].clone(), agent["node"].clone()),
            (json!("online"), json!(3))
        );
        assert_eq!(agent["epoch"], new.welcome["epoch"]);
    }
    new.close().await;
    // The host may have failed. The session was shown as running, without a reason.
    nodes[0]
        .until(
            &format!("sessions/{name}"),
            "it says that the agent is offline",
            |s| {
                s["state"] == "running"
                    && s["reason"]
                        .as_str()
                        .is_some_and(|why| why.contains("agent a has been offline since"))
            },
        )
        .await;
}

/// Two processes with the same agent id superseded each other forever.
#[tokio::test]
async fn second_process_with_the_same_agent_id_is_rejected() {
    let nodes = Node::cluster(3, NodeSettings::default()).await;
    nodes[0].register("a").await;
    let mut first = nodes[1].agent("a").await;
    let epoch = first.welcome["epoch"].clone();
    // Reading answers pings.
    let reading = tokio::spawn(async move { first.next().await });
    let mut second = nodes[2].dial("a", TOKEN).await.unwrap();
    second.send("hello", json!({"protocol": 3, "sessions": []})).await;
    let refused = second.closed().await;
    assert_eq!(refused.code, 1008);
    assert!(
        refused.reason.contains("another process uses this agent id"),
        "{refused:?}"
    );
    assert_eq!(nodes[0].get("agents/a").await.ok(200)["epoch"], epoch);

    // The first process ends.
    reading.abort();
    let _ = reading.await;
    let third = nodes[2].agent("a").await;
    assert!(third.welcome["epoch"].as_u64() > epoch.as_u64());
}

/// Fault 6: several messages shared one frame, and agents lost all of them.
#[tokio::test]
async fn streamspace_fault_6_each_command_has_its_own_frame() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let mut expected = Vec::new();
    for n in 0..40 {
        // Subjects differ, so that all commands can be sent at the same time.
        if n % 2 == 0 {
            expected.push(node.create_session().await);
        } else {
            node.post(
                "agents/a/commands",
                json!({"action": "note", "payload": {"n": n}}),
            )
            .await
            .ok(202);
        }
    }
    let mut started = Vec::new();
    let mut notes = Vec::new();
    for _ in 0..40 {
        // The harness parses each frame as one JSON value.
        let command = agent.work(json!({})).await;
        match command["action"].as_str().unwrap() {
            "start_session" => started.push(command["payload"]["sessionId"].as_str().unwrap().to_owned()),
            _ => notes.push(command["payload"]["n"].as_u64().unwrap()),
        }
    }
    started.sort();
    expected.sort();
    assert_eq!(started, expected);
    assert_eq!(
        notes,
        (0..40).filter(|n| n % 2 == 1).collect::<Vec<u64>>(),
        "commands without a session keep their order"
    );
}

/// Fault 7: the write loop was not restarted after a reconnect.
#[tokio::test]
async fn streamspace_fault_7_commands_arrive_after_reconnects() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    for n in 0..10 {
        let mut agent = node.agent("a").await;
        let command = node
            .post(
                "agents/a/commands",
                json!({"action": "note", "payload": {"n": n}}),
            )
            .await
            .ok(202);
        let got = agent.work(json!({"n": n})).await;
        assert_eq!(got["commandId"], command["commandId"]);
        let id = command["commandId"].as_str().unwrap();
        let done = node
            .until(&format!("commands/{id}"), "it is done", |c| {
                c["status"] == "completed"
            })
            .await;
        assert_eq!(done["result"]["n"], n);
        // Every other connection is dropped without a close handshake.
        if n % 2 == 0 {
            agent.close().await;
        }
    }
}

/// Fault 8: commands were not retried, and late messages reset their status. Also covers test 3.2 of
/// StreamSpace.
#[tokio::test]
async fn streamspace_fault_8_unacknowledged_command_is_resent() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let queued = node
        .post("agents/a/commands", json!({"action": "note"}))
        .await
        .ok(202);
    let path = format!("commands/{}", queued["commandId"].as_str().unwrap());
    assert_eq!(agent.expect("command").await["attempt"], 1);
    assert_eq!(node.get(&path).await.ok(200)["status"], "sent");
    drop(agent);
    node.until("agents/a", "it is offline", |a| a["status"] == "offline")
        .await;
    let waiting = node
        .post("agents/a/commands", json!({"action": "note"}))
        .await
        .ok(202);
    assert_eq!(
        (waiting["status"].clone(), waiting["error"].clone()),
        (json!("pending"), Value::Null)
    );

    let mut agent = node.agent("a").await;
    let again = agent.work(json!({"ok": true})).await;
    // For an agent without a replica name, an attempt counts only once it is acknowledged.
    assert_eq!(
        (again["run"].clone(), again["attempt"].clone()),
        (json!(1), json!(1))
    );
    node.until(&path, "it is done", |c| c["status"] == "completed")
        .await;
    // Late reports about a completed command.
    agent.send("ack", command_ids(&again)).await;
    let mut failed = command_ids(&again);
    failed["error"] = json!("late");
    agent.send("failed", failed).await;
    let second = agent.work(json!({})).await;
    assert_eq!(second["commandId"], waiting["commandId"]);
    node.until(
        &format!("commands/{}", waiting["commandId"].as_str().unwrap()),
        "it is done",
        |c| c["status"] == "completed",
    )
    .await;
    let command = node.get(&path).await.ok(200);
    assert_eq!(
        (command["status"].clone(), command["error"].clone()),
        (json!("completed"), Value::Null)
    );
}

/// Fault 12: a heartbeat overwrote `draining`, and the number of active sessions was always 0.
#[tokio::test]
async fn streamspace_fault_12_draining_survives_reconnects() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    node.create_session().await;
    agent.work(json!({})).await;
    node.post("agents/a/drain", json!({})).await.ok(200);
    agent
        .send(
            "heartbeat",
            json!({"status": "online", "activeSessions": 0, "capacity": {"maxSessions": 77}}),
        )
        .await;
    let shown = node
        .until("agents/a", "the capacity is taken up", |a| {
            a["capacity"]["maxSessions"] == 77
        })
        .await;
    assert_eq!(shown["scheduling"], "draining");
    assert_eq!(shown["activeSessions"], 1);
    agent.close().await;
    node.register("a").await;
    let _agent = node.agent("a").await;
    let shown = node.get("agents/a").await.ok(200);
    assert_eq!(
        (shown["status"].clone(), shown["scheduling"].clone()),
        (json!("online"), json!("draining"))
    );
    node.post("sessions", json!({"template": "demo"}))
        .await
        .problem(503, "no_agents_available");
}

#[tokio::test]
async fn streamspace_v2_agent_uses_its_own_protocol() {
    let node = Node::single(NodeSettings {
        heartbeat: Duration::from_millis(200),
        ..NodeSettings::default()
    })
    .await;
    node.register("k8s").await;
    let mut agent = node.dial("k8s", TOKEN).await.unwrap();
    // The first frame of StreamSpace's Kubernetes agent has no timestamp and is not `hello`.
    agent
        .send_text(
            r#"{"type":"heartbeat","payload":{"status":"online","activeSessions":0,"capacity":null}}"#.into(),
        )
        .await;
    node.until("agents/k8s", "it is online", |a| a["status"] == "online")
        .await;
    let ping = loop {
        let frame = agent.next().await.unwrap();
        if frame["type"] == "ping" {
            break frame;
        }
    };
    assert!(ping.get("timestamp").is_none(), "{ping}");
    agent.send_text(r#"{"type":"pong"}"#.into()).await;

    let name = node.create_session().await;
    let frame = loop {
        let frame = agent.next().await.unwrap();
        if frame["type"] == "command" {
            break frame;
        }
    };
    assert!(frame.get("timestamp").is_none(), "{frame}");
    assert_eq!(frame["payload"]["action"], "start_session");
    assert!(frame["payload"]["payload"]["templateManifest"]["metadata"]["name"].is_string());
    let id = frame["payload"]["commandId"].clone();
    // Fields outside the payload, no run, numeric timestamps and other state names.
    agent
        .send_text(json!({"type": "ack", "timestamp": 1_767_225_600, "commandId": id}).to_string())
        .await;
    agent.send_text(json!({"type": "status", "payload": {"sessionId": name, "state": "running", "vncReady": true, "vncPort": 5900, "platformMetadata": {"podName": "p"}}}).to_string()).await;
    agent
        .send_text(
            json!({"type": "complete", "payload": {"commandId": id, "result": {"sessionId": name}}})
                .to_string(),
        )
        .await;
    agent
        .send_text(json!({"type": "vnc_ready", "payload": {"sessionId": name}}).to_string())
        .await;
    node.until(&format!("sessions/{name}"), "it runs", |s| {
        s["state"] == "running"
    })
    .await;

    node.delete(&format!("sessions/{name}")).await.ok(202);
    let frame = loop {
        let frame = agent.next().await.unwrap();
        if frame["type"] == "command" {
            break frame;
        }
    };
    assert_eq!(frame["payload"]["action"], "stop_session");
    let id = frame["payload"]["commandId"].clone();
    agent.send_text(json!({"type": "command_error", "payload": {"commandId": id, "error": "deployments.apps \"x\" not found"}}).to_string()).await;
    node.until(&format!("sessions/{name}"), "it is over", |s| {
        s["state"] == "terminated"
    })
    .await;
}

#[tokio::test]
async fn silent_agent_is_pinged_and_can_still_send_hello() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.dial("a", TOKEN).await.unwrap();
    assert_eq!(agent.next().await.unwrap()["type"], "ping");
    agent.send_text(r#"{"type":"pong"}"#.into()).await;
    let before = node
        .until("agents/a", "it is online", |a| a["status"] == "online")
        .await;
    agent.send("hello", json!({"protocol": 3, "sessions": []})).await;
    let welcome = agent.expect("welcome").await;
    assert!(welcome["epoch"].as_u64() > before["epoch"].as_u64());
    node.create_session().await;
    assert_eq!(agent.expect("command").await["attempt"], 1);
}

#[tokio::test]
async fn malformed_frames_do_not_affect_other_agents() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    node.register("b").await;
    let mut other = node.agent("b").await;
    let mut agent = node.agent("a").await;
    for text in [
        "",
        "[]",
        "nonsense",
        r#"{"type":7}"#,
        r#"{"type":"ack"}"#,
        "{\"type\":\"pong\"}\n{\"type\":\"pong\"}",
    ] {
        agent.send_text(text.to_owned()).await;
    }
    agent
        .send_text(r#"{"type":"tomorrow","payload":{"a":[1,2]}}"#.to_owned())
        .await;
    agent.send_binary(vec![0, 159, 146, 150]).await;
    for _ in 0..8 {
        assert!(agent.expect("error").await["detail"].is_string());
    }
    node.post("agents/a/commands", json!({"action": "note"}))
        .await
        .ok(202);
    assert_eq!(agent.work(json!({})).await["action"], "note");

    // Too many consecutive malformed frames close the connection.
    for _ in 0..20 {
        agent.send_text("nonsense".to_owned()).await;
    }
    assert_eq!(agent.closed().await.code, 1008);
    node.until("agents/a", "it is offline", |a| a["status"] == "offline")
        .await;
    node.post("agents/b/commands", json!({"action": "note"}))
        .await
        .ok(202);
    assert_eq!(other.work(json!({})).await["action"], "note");
}

#[tokio::test]
async fn oversized_frame_closes_the_connection() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    agent
        .send(
            "progress",
            json!({"commandId": "c", "message": "x".repeat(1 << 20)}),
        )
        .await;
    let closed = agent.closed().await;
    assert!(
        closed.code == 1009 && closed.reason.contains("1048576 bytes"),
        "{closed:?}"
    );
    node.until("agents/a", "it is offline", |a| a["status"] == "offline")
        .await;
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn silent_agent_is_offline_after_the_stale_time() {
    let settings = NodeSettings {
        heartbeat: Duration::from_millis(100),
        stale_after: Duration::from_millis(600),
        ..NodeSettings::default()
    };
    let node = Node::single(settings).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    // The socket stays open but idle, like that of a paused process.
    node.until("agents/a", "it is offline", |a| a["status"] == "offline")
        .await;
    agent.closed().await;
    node.agent("a").await;
    assert_eq!(node.get("agents/a").await.ok(200)["status"], "online");
}

#[tokio::test]
async fn every_node_shows_the_disk_of_a_connected_agent() {
    let nodes = Node::cluster(2, NodeSettings::default()).await;
    nodes[0].register("a").await;
    let mut agent = nodes[0].agent("a").await;
    for free in [5, 3] {
        agent
            .send("heartbeat", json!({"disk": {"free": free, "size": 9}}))
            .await;
        for node in &nodes {
            let list = node.until("agents", "it has a disk", |list| {
                list["agents"][0]["diskFree"] == free
            });
            assert_eq!(list.await["agents"][0]["diskTotal"], 9);
        }
    }
    agent.close().await;
    let offline = nodes[1].until("agents/a", "it is offline", |a| a["status"] == "offline");
    assert_eq!(offline.await.get("diskFree"), None);
}

/// An idle cluster writes no log entries, neither for heartbeats nor for reconcilers.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn heartbeats_of_idle_agents_write_no_log_entries() {
    let settings = NodeSettings {
        heartbeat: Duration::from_millis(100),
        stale_after: Duration::from_secs(3),
        ..NodeSettings::default()
    };
    let node = Node::single(settings).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    node.create_session().await;
    agent.work(json!({})).await;
    node.until("sessions", "it runs", |s| s["sessions"][0]["state"] == "running")
        .await;
    // The cluster records its first member shortly after the start.
    node.until("cluster", "its member is written down", |c| {
        c["members"][0]["since"].is_string()
    })
    .await;
    let index = |cluster: &Value| cluster["members"][0]["appliedIndex"].clone();
    let before = index(&node.get("cluster").await.ok(200));
    let mut last_heartbeat = Value::Null;
    for _ in 0..20 {
        let frame = r#"{"type":"heartbeat","payload":{"activeSessions":1,"capacity":{"maxSessions":100,"cpu":"64","memory":"256Gi"}}}"#;
        last_heartbeat = node
            .heartbeat_until_seen(&mut agent, "a", frame, &last_heartbeat)
            .await;
    }
    assert_eq!(index(&node.get("cluster").await.ok(200)), before);
    assert!(before.as_u64() > Some(0), "{before}");
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn node_without_a_quorum_disconnects_its_agents() {
    let settings = NodeSettings {
        heartbeat: Duration::from_millis(200),
        stale_after: Duration::from_secs(6),
        ..NodeSettings::default()
    };
    let mut nodes = Node::cluster(3, settings).await;
    nodes[0].register("a").await;
    let mut agent = nodes[0].agent("a").await;
    nodes[1].stop().await;
    nodes[2].stop().await;
    let closed = agent.closed().await;
    assert_eq!(closed.code, 1001, "{closed:?}");
    assert!(closed.reason.contains("lost the quorum"), "{closed:?}");
}

#[tokio::test]
async fn stopping_node_disconnects_its_agents() {
    let mut nodes = Node::cluster(3, NodeSettings::default()).await;
    nodes[0].register("a").await;
    let mut agent = nodes[1].agent("a").await;
    let reading = tokio::spawn(async move { agent.closed().await });
    nodes[1].stop().await;
    assert_eq!(reading.await.unwrap().code, 1001);
    let shown = nodes[0]
        .until("agents/a", "it is offline", |a| a["status"] == "offline")
        .await;
    assert_eq!(shown["replicas"], json!([]));
    let mut agent = nodes[2].agent("a").await;
    nodes[0].create_session().await;
    agent.work(json!({})).await;
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn idle_session_hibernates_and_long_session_ends() {
    let node = Node::single(NodeSettings::default()).await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let name = node.create_session_with(json!({"idleTimeout": "1s"})).await;
    assert_eq!(agent.work(json!({})).await["action"], "start_session");
    assert_eq!(agent.work(json!({})).await["action"], "hibernate_session");
    let asleep = node
        .until(&format!("sessions/{name}"), "it sleeps", |s| {
            s["state"] == "hibernated"
        })
        .await;
    assert!(
        asleep["reason"].as_str().unwrap().contains("idle for 1s"),
        "{asleep}"
    );
    node.patch(&format!("sessions/{name}"), json!({"maxSessionDuration": "1s"}))
        .await
        .ok(200);
    assert_eq!(agent.work(json!({})).await["action"], "stop_session");
    node.until(&format!("sessions/{name}"), "it is over", |s| {
        s["state"] == "terminated"
    })
    .await;
}

#[tokio::test]
async fn queued_session_starts_when_an_agent_connects() {
    let node = Node::single(NodeSettings::default()).await;
    let name = node.create_session_with(json!({"whenFull": "queue"})).await;
    assert_eq!(
        node.get(&format!("sessions/{name}")).await.ok(200)["state"],
        "pending"
    );
    node.register("a").await;
    let mut agent = node.agent("a").await;
    assert_eq!(agent.work(json!({})).await["payload"]["sessionId"], name.as_str());
    node.until(&format!("sessions/{name}"), "it runs", |s| {
        s["state"] == "running"
    })
    .await;
}
