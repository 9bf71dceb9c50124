//! Rollouts from the command line and the Rust client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use regent_client::CustomAgent;
use regent_harness::{Dev, eventually};
use regent_types::rollout::{CreateRollout, RolloutStatus};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::running::Cli;
use super::serve;

/// Starts agents with the label `role=web`, and waits until they lead. The action `deploy` fails on `b` while the flag is set.
async fn fleet(dev: &Dev, ids: &[&'static str], is_broken: &Arc<AtomicBool>) -> Vec<JoinSet<()>> {
    let mut replicas = Vec::new();
    for &id in ids {
        let token = dev
            .api(0)
            .agent(json!({ "agentId": id, "labels": { "role": "web" } }))
            .await;
        let is_broken = is_broken.clone();
        let agent = CustomAgent::new(dev.client().with_token(&token).unwrap(), id.parse().unwrap());
        replicas.push(serve(agent.on("deploy", move |command| {
            let fails = id == "b" && is_broken.load(Ordering::SeqCst);
            async move {
                if fails {
                    Err("no space left".into())
                } else {
                    Ok(json!([id, command.payload]))
                }
            }
        })));
        eventually("a leader", || async {
            dev.client().agent(&id.parse().unwrap()).await.unwrap().token
        })
        .await;
    }
    replicas
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_halts_a_rollout_and_a_retry_continues_it() {
    let dev = Dev::single();
    let is_broken = Arc::new(AtomicBool::new(true));
    let _replicas = fleet(&dev, &["a", "b", "c"], &is_broken).await;
    let send = words("command send --label role=web deploy --payload 7 --rollout v1 --max-parallel 1 --wait");

    let (code, rows, notes) = dev.cli(&send);
    assert!(
        code == 1 && notes.contains("rollout v1 is halted: an agent has failed (1/3 completed, 1 failed)"),
        "{notes}"
    );
    let rows: Vec<_> = rows.lines().skip(1).collect();
    for (row, expected) in rows.iter().zip([r#"["a",7]"#, "no space left", "waiting"]) {
        assert!(row.contains(expected), "{rows:?}");
    }

    is_broken.store(false, Ordering::SeqCst);
    let (code, printed, notes) = dev.cli(&words("command retry --rollout v1 --wait -o json"));
    assert_eq!(code, 0, "{notes}");
    let done: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        json!([done["status"], done["agents"][2]["result"]]),
        json!(["completed", ["c", 7]])
    );
    // A repeated CI job attaches, and runs nothing.
    assert_eq!(dev.cli(&send).0, 0);
    let commands = dev.json(&words("command list --rollout v1"));
    let runs: Vec<_> = commands
        .as_array()
        .unwrap()
        .iter()
        .map(|command| &command["run"])
        .collect();
    assert_eq!(runs, [1, 2, 1]);

    let request = CreateRollout::new(
        [("role".to_owned(), "web".to_owned())].into(),
        "deploy",
        Value::Null,
    );
    let rollout = dev.client().run_rollout(&request).await.unwrap();
    assert_eq!(
        (rollout.status, rollout.counts.completed),
        (RolloutStatus::Completed, 3)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn wait_names_an_offline_agent_and_ends_with_a_cancel() {
    let dev = Dev::single();
    let _replicas = fleet(&dev, &["a"], &Arc::default()).await;
    dev.cli_output(&words("agent register away --label role=web"));
    let mut sender = Cli::start(
        &dev,
        &words("command send --label role=web deploy --rollout v1 --wait"),
    );
    sender.expect("waiting for away (offline)");
    dev.cli_output(&words("command cancel --rollout v1"));
    assert_eq!(sender.exit_code().await, Some(1));

    for (line, error) in [
        ("command send deploy", "name an agent and an action"),
        ("command send a deploy --max-parallel 2", "cannot be used with"),
        ("command send --label role=db deploy", "no agent matches"),
        ("command list --rollout v2", "v2"),
    ] {
        let (code, _, notes) = dev.cli(&words(line));
        assert!(code != 0 && notes.contains(error), "{line}: {notes}");
    }
}
