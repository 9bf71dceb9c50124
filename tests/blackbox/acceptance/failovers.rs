//! Leaders fail: first among the replicas of an agent, then among the nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_harness::wire::Api;
use regent_harness::{eventually, until};
use regent_types::agent::Agent;
use serde_json::{Value, json};

use super::{Measured, cluster};
use crate::engines::cluster::{Runtime, TestCluster};
use crate::node_loss::Writer;
use crate::process::Frozen;

/// The leader is killed twice, and frozen once. Each time, a session must start under the next one, and start only once.
pub(super) async fn replicas(runtime: &impl Runtime) -> Measured {
    let mut cluster = TestCluster::with_replicas_on(cluster(), runtime, &[]).await;
    let mut sessions = cluster.run_sessions(1).await;
    let program = runtime.running(&sessions[0].name);

    let mut slowest = Duration::ZERO;
    for freezes in [false, false, true] {
        let before = only_leader(&cluster).await;
        let (leader, since) = (cluster.leader(&before), Instant::now());
        let frozen = freezes.then(|| Frozen::new(cluster.dev.file.agents[leader].pid));
        if !freezes {
            cluster.dev.kill_agent(leader);
        }
        let elected = async {
            eventually("the next leader", async || {
                let agent = cluster.client.agent(&cluster.agent).await.ok()?;
                (agent.token > before.token).then(|| since.elapsed())
            })
            .await
        };
        // A frozen leader gets this start, and must not execute it when it continues.
        let (took, started) = tokio::join!(elected, cluster.run_sessions(usize::from(freezes)));
        slowest = slowest.max(took);
        sessions.extend(started);
        sessions.extend(cluster.run_sessions(1).await);
        drop(frozen);
        if !freezes {
            cluster.dev.restart_agent(leader);
        }
    }

    only_leader(&cluster).await;
    assert!(cluster.still_runs(runtime, &sessions[0], &program).await);
    for session in &sessions {
        assert_eq!(runtime.running(&session.name).len(), 1, "{}", session.name);
    }
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!(
            "one leader through two kills and a freeze, the next in {:.1} s",
            slowest.as_secs_f64()
        ),
        meets_target: slowest < Duration::from_secs(15),
    }
}

/// Waits until the replicas, by their own logs, agree with the cluster on the leader. Panics if two have led with one token.
async fn only_leader(cluster: &TestCluster) -> Agent {
    let agent = cluster.leader_elected(None, 3).await;
    until("one replica that considers itself the leader", || {
        let mut holders = BTreeMap::new();
        let mut leading = Vec::new();
        for replica in cluster.processes.iter().copied() {
            let mut leads = false;
            for line in cluster.dev.agent_log(replica).lines() {
                if let Some((_, rest)) = line.split_once("leading token=") {
                    let token = rest.split(' ').next().unwrap().to_owned();
                    assert_eq!(*holders.entry(token).or_insert(replica), replica, "{line}");
                    leads = true;
                } else if line.contains("standing by") {
                    leads = false;
                }
            }
            leading.extend(leads.then_some(replica));
        }
        (leading == [cluster.leader(&agent)]).then_some(())
    })
    .await;
    agent
}

/// Each node is killed while clients write through all of them. The time ends when both others have acknowledged a write.
pub(super) async fn nodes(runtime: &impl Runtime) -> Measured {
    let mut cluster = TestCluster::on(cluster(), runtime, &[]).await;
    let sessions = cluster.run_sessions(3).await;
    let programs: Vec<_> = sessions.iter().map(|one| runtime.running(&one.name)).collect();
    let writers = Writer::start_all(&cluster.dev, "acceptance", &sessions).await;

    let (mut slowest, mut repeated) = (Duration::ZERO, 0);
    for node in 0..3 {
        let key = format!("before-{node}");
        let first = create_once(&cluster.dev.api(node), &key).await;
        let since = Instant::now();
        cluster.dev.kill_node(node);
        let others = [1, 2].map(|step| cluster.dev.api((node + step) % 3));
        for other in &others {
            create_once(other, &format!("after-{node}-{}", other.origin())).await;
        }
        slowest = slowest.max(since.elapsed());

        // A client that has lost the first answer sends its request again.
        repeated += usize::from(create_once(&others[0], &key).await != first);
        cluster.dev.restart_node(node);
        let restarted = cluster.dev.client_of(node);
        eventually("the restarted node", async || restarted.readyz().await.ok()).await;
    }

    let mut writes = 0;
    for (writer, session) in writers.into_iter().zip(&sessions) {
        writes += writer.count();
        writer.end().await.check(&cluster.dev, session).await;
    }
    for (session, program) in sessions.iter().zip(programs) {
        assert!(cluster.still_runs(runtime, session, &program).await);
    }
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!(
            "{:.1} s; of {writes} writes none lost, {repeated} applied twice",
            slowest.as_secs_f64()
        ),
        meets_target: slowest < Duration::from_secs(5) && repeated == 0,
    }
}

/// Repeats a request for a session that never starts until this node acknowledges it. Returns the name of the session.
async fn create_once(node: &Api, key: &str) -> Value {
    let body = json!({ "template": "sleep", "whenFull": "queue", "placement": { "region": "nowhere" } });
    eventually("an acknowledged write", async || {
        let answer = node.post_once("sessions", key, body.clone()).await;
        (answer.status == 202).then(|| answer.body["name"].clone())
    })
    .await
}
