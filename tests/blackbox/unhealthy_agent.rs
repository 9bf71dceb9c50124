//! An agent that cannot start sessions says so and gets none.

use std::fs;

use regent_harness::{Dev, eventually};

use crate::homes::run;
use crate::recovery::flag;

/// Regression: a broken agent stayed the least loaded one, all new sessions failed there, and the status found no problem.
#[tokio::test(flavor = "multi_thread")]
async fn sessions_avoid_a_broken_agent() {
    let dev = Dev::start_with(&["--nodes", "1", "--agents", "2"]);
    let (client, [good, broken]) = (dev.client(), [0, 1].map(|n| &dev.file.agents[n]));
    dev.agent_online(&broken.id).await;
    run(&dev, &format!("agent cordon {}", broken.id));
    run(&dev, "session create sleep --queue --wait");
    run(&dev, &format!("agent uncordon {}", broken.id));
    // Root cannot write below a file either.
    let folder = std::path::Path::new(&flag(&broken.command, "--data")).join("temporary");
    fs::remove_dir(&folder).unwrap();
    fs::write(&folder, "").unwrap();

    for name in ["one", "two"] {
        run(&dev, &format!("session create sleep --name {name} --wait"));
        let session = client.session(&name.parse().unwrap()).await.unwrap();
        assert_eq!(session.agent_id.as_ref(), Some(&good.id));
    }
    let status = run(&dev, "cluster status");
    assert!(
        status.contains("Not a directory") && status.contains(broken.id.as_str()),
        "{status}"
    );
    assert!(run(&dev, "agent list").contains("unhealthy"));

    run(&dev, &format!("agent drain {}", good.id));
    assert!(run(&dev, "cluster status").contains("is being drained and still has 3 sessions"));

    fs::remove_file(&folder).unwrap();
    fs::create_dir(&folder).unwrap();
    eventually("the agent to recover", async || {
        client
            .agent(&broken.id)
            .await
            .ok()
            .filter(|agent| agent.problem.is_none())
    })
    .await;
    run(&dev, "session create sleep --name three --wait");
    let session = client.session(&"three".parse().unwrap()).await.unwrap();
    assert_eq!(session.agent_id.as_ref(), Some(&broken.id));
}
