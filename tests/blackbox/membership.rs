//! Nodes join with a join token, become voters automatically and are removed.
//!
//! Used tokens, removed nodes and nodes without their data are rejected. `tls` covers joining and leaving over TLS under load.

use std::path::PathBuf;

use regent_client::{Client, Error};
use regent_harness::{Dev, NodeEntry, eventually, free_address, regent, timeouts};
use regent_types::auth::CreateToken;
use regent_types::cluster::Cluster;
use regent_types::duration::HumanDuration;
use regent_types::machine::{JoinMachine, JoiningNode};
use regent_types::{Code, NodeId};

#[tokio::test]
async fn members_join_with_a_token_and_leave() {
    let mut dev = Dev::start();
    wait_for_voters(&dev.client(), &[1, 2, 3]).await;
    reject_invalid_join_requests(&dev).await;
    join_while_a_member_is_down(&mut dev).await;
    reject_removal_that_breaks_quorum(&mut dev).await;
}

async fn reject_invalid_join_requests(dev: &Dev) {
    let client = dev.client();
    let token = join_token(&client, "node").await;
    let join = |id: u64, incarnation: &str| JoinMachine {
        name: None,
        node: Some(JoiningNode {
            id: Some(NodeId(id)),
            incarnation: incarnation.repeat(16),
            peer: "127.0.0.1:1".to_owned(),
            http: "http://127.0.0.1:2".to_owned(),
        }),
        agent_token: None,
        replaces: None,
    };
    let refused = |answer: Result<_, Error>| match answer {
        Err(Error::Problem(problem)) => (problem.code, problem.detail),
        Err(other) => panic!("{other}"),
        Ok(()) => panic!("the request was accepted"),
    };
    // API tokens are not join tokens, not even those of administrators.
    let stranger = client.with_token("regent-nobody-has-made-this-token").unwrap();
    for not_a_join_token in [&client, &stranger] {
        let (code, detail) = refused(not_a_join_token.join_machine(&join(4, "aa")).await.map(drop));
        assert_eq!(code, Code::Unauthenticated);
        assert!(detail.contains("regent cluster add"), "{detail}");
    }
    // A join token for agents does not admit nodes.
    let agents = client
        .with_token(&join_token(&client, "agent:dev-*").await)
        .unwrap();
    assert_eq!(
        refused(agents.join_machine(&join(4, "aa")).await.map(drop)).0,
        Code::Forbidden
    );
    // A join token grants no access to the API.
    let joining = client.with_token(&token).unwrap();
    assert_eq!(
        refused(joining.cluster().await.map(drop)).0,
        Code::Unauthenticated
    );

    // The token admits one node. The same node can repeat its request, others cannot use the token.
    let admitted = joining.join_machine(&join(4, "aa")).await.unwrap();
    assert!(joining.join_machine(&join(4, "aa")).await.unwrap() == admitted);
    assert_eq!(
        refused(joining.join_machine(&join(5, "bb")).await.map(drop)).0,
        Code::Unauthenticated
    );
    let another = client.with_token(&join_token(&client, "node").await).unwrap();
    let (code, detail) = refused(another.join_machine(&join(4, "bb")).await.map(drop));
    assert_eq!(code, Code::WrongState);
    assert!(detail.contains("never used"), "{detail}");

    // An admitted node that never starts has no vote and can be removed.
    let cluster = eventually("the learner that never started", || async {
        let cluster = client.cluster().await.ok()?;
        (cluster.members.len() == 4).then_some(cluster)
    })
    .await;
    assert!(
        cluster.problems.iter().any(|found| found.subject == "node/4"),
        "{:?}",
        cluster.problems
    );
    client.remove_member(NodeId(4)).await.unwrap();
    assert_eq!(
        refused(client.remove_member(NodeId(9)).await.map(drop)).0,
        Code::MemberNotFound
    );

    let folder = data_of(dev, 6);
    let tokenless = dev.spawn("none", &join_command(dev, 6, None, &folder));
    wait_for_exit(dev, "none", tokenless, "join-token-file").await;
}

/// A returning member must accept a leader that it does not know yet: only this leader can send it the log entry that adds
/// the new member.
async fn join_while_a_member_is_down(dev: &mut Dev) {
    let down = (dev.leader().await + 1) % 3;
    dev.kill_node(down);
    let token = join_token(&dev.client(), "node").await;
    let folder = data_of(dev, 5);
    let new = add_node(dev, 5, Some(&token), &folder);
    let client = dev.client_of(new);
    eventually("the vote of the new node", || async {
        let members = client.cluster().await.ok()?.members;
        let is_voter = members
            .iter()
            .any(|member| member.id == NodeId(5) && member.voter);
        is_voter.then_some(())
    })
    .await;
    client.transfer_leadership(Some(NodeId(5))).await.unwrap();
    dev.restart_node(down);
    eventually("the restarted node to follow the new leader", || async {
        let node = dev.client_of(down);
        node.readyz().await.ok()?;
        (node.cluster().await.ok()?.leader == Some(NodeId(5))).then_some(())
    })
    .await;

    // A node that has lost its data cannot return with the same ID.
    dev.kill_node(new);
    std::fs::remove_dir_all(&folder).unwrap();
    dev.file.nodes.pop();
    let client = dev.client();
    let token = join_token(&client, "node").await;
    let lost = dev.spawn("lost", &join_command(dev, 5, Some(&token), &folder));
    wait_for_exit(dev, "lost", lost, "never used").await;
    client.remove_member(NodeId(5)).await.unwrap();
    wait_for_voters(&client, &[1, 2, 3]).await;
}

async fn reject_removal_that_breaks_quorum(dev: &mut Dev) {
    let leader = dev.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let client = dev.client_of(leader);
    dev.kill_node(dead);
    let dead_id = dev.file.nodes[dead].id;
    eventually("an unreachable member", || async {
        let members = client.cluster().await.ok()?.members;
        let is_unreachable = members
            .iter()
            .any(|member| member.id == dead_id && !member.reachable);
        is_unreachable.then_some(())
    })
    .await;
    let refused = client.remove_member(dev.file.nodes[other].id).await.unwrap_err();
    assert!(refused.to_string().contains("no quorum"), "{refused}");
    client.remove_member(dead_id).await.unwrap();
    let remaining = [dev.file.nodes[leader].id.0, dev.file.nodes[other].id.0];
    for node in [leader, other] {
        wait_for_voters(&dev.client_of(node), &remaining).await;
    }
    assert!(dev.cli_output(&["cluster", "status"]).contains("two_voters"));
    // The removed node exits when it returns.
    dev.restart_node(dead);
    let (name, pid) = (format!("node-{dead}"), dev.file.nodes[dead].pid);
    wait_for_exit(dev, &name, pid, "is not a member").await;
}

fn data_of(dev: &Dev, id: u64) -> PathBuf {
    dev.path().join(format!("joined-{id}"))
}

pub(crate) async fn join_token(client: &Client, what: &str) -> String {
    let request = CreateToken {
        join: Some(what.to_owned()),
        expires_in: Some(HumanDuration(60_000)),
        ..CreateToken::default()
    };
    // Fails shortly after the first start, until all nodes have reported which features they support.
    eventually("a join token", || async {
        client.create_token(&request).await.ok()?.token
    })
    .await
}

/// Starts a node that joins the cluster. Returns its index in `dev`.
pub(crate) fn add_node(dev: &mut Dev, id: u64, token: Option<&str>, folder: &std::path::Path) -> usize {
    let command = join_command(dev, id, token, folder);
    let http = format!("http://{}", value(&command, "--http"));
    let index = dev.file.nodes.len();
    let pid = dev.spawn(&format!("node-{index}"), &command);
    dev.file.nodes.push(NodeEntry {
        id: NodeId(id),
        http,
        pid,
        data: folder.to_owned(),
        command,
    });
    index
}

pub(crate) fn join_command(dev: &Dev, id: u64, token: Option<&str>, folder: &std::path::Path) -> Vec<String> {
    let servers: Vec<&str> = dev.file.nodes.iter().map(|node| node.http.as_str()).collect();
    let mut command = vec![regent().to_owned(), "server".to_owned()];
    command.extend(timeouts::LONG_ELECTION.map(str::to_owned));
    let mut flag = |name: &str, value: String| command.extend([name.to_owned(), value]);
    flag("--node-id", id.to_string());
    flag("--data", folder.display().to_string());
    flag("--http", free_address());
    flag("--peer", free_address());
    flag("--join", servers.join(","));
    if let Some(token) = token {
        let file = dev.write_secret(&format!("join-{id}"), token);
        flag("--join-token-file", file.display().to_string());
    }
    command
}

fn value<'a>(command: &'a [String], flag: &str) -> &'a str {
    let at = command.iter().position(|word| word == flag).unwrap();
    &command[at + 1]
}

/// Waits until a process has ended, and checks that its log contains a text.
async fn wait_for_exit(dev: &Dev, name: &str, pid: u32, text: &str) {
    eventually(&format!("end of {name}"), || async {
        dev.has_ended(name, pid).then_some(())
    })
    .await;
    let log = std::fs::read_to_string(dev.path().join(format!("{name}.again.log"))).unwrap();
    assert!(log.contains(text), "{text:?} is not in the log of {name}: {log}");
}

/// Waits until the cluster consists of exactly these voters.
pub(crate) async fn wait_for_voters(client: &Client, ids: &[u64]) -> Cluster {
    let mut expected = ids.to_vec();
    expected.sort_unstable();
    eventually(&format!("voters {expected:?}"), || async {
        let cluster = client.cluster().await.ok()?;
        let voters: Vec<u64> = cluster
            .members
            .iter()
            .filter(|m| m.voter)
            .map(|m| m.id.0)
            .collect();
        let settled =
            cluster.members.len() == voters.len() && cluster.members.iter().all(|m| m.since.is_some());
        (voters == expected && settled).then_some(cluster)
    })
    .await
}
