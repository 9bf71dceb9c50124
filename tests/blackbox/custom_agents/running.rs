//! Commands while their handlers run: requests to stop, progress, drains, and the end of a replica or a node.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::Arc;

use regent_client::{Client, CustomAgent, Error, ReceivedCommand};
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, send, timeouts, until};
use regent_types::CommandId;
use regent_types::agent::RegisterAgent;
use regent_types::command::{Command, CommandStatus, CreateCommand};
use rustix::process::Signal;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{client_of_agent, own};

/// A replica whose action `work` runs until the test ends it.
struct Replica {
    agent: Arc<CustomAgent>,
    calls: mpsc::UnboundedReceiver<Call>,
    task: JoinSet<()>,
}

/// A running handler. It returns when this is dropped.
struct Call {
    command: ReceivedCommand,
    _running: oneshot::Sender<()>,
}

impl Replica {
    fn start(client: Client) -> Self {
        // Longer than any wait of a test, so that only a release lets another replica lead.
        Self::of(CustomAgent::new(client, own()).ttl(WAIT_TIMEOUT * 2))
    }

    fn of(agent: CustomAgent) -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        let agent = Arc::new(agent.on("work", move |command| {
            let (running, ended) = oneshot::channel();
            let _ = sender.send(Call {
                command,
                _running: running,
            });
            async {
                let _ = ended.await;
                Ok("done".into())
            }
        }));
        let mut task = JoinSet::new();
        let running = agent.clone();
        task.spawn(async move { running.run().await.unwrap() });
        Self { agent, calls, task }
    }

    async fn called(&mut self) -> Call {
        timeout(WAIT_TIMEOUT, self.calls.recv()).await.unwrap().unwrap()
    }
}

impl Call {
    async fn give_up_when_asked(self) {
        timeout(WAIT_TIMEOUT, self.command.invalidated()).await.unwrap();
    }
}

/// A run of the command line in the background.
pub(super) struct Cli {
    child: Child,
    notes: std::sync::mpsc::Receiver<String>,
}

impl Cli {
    pub(super) fn start(dev: &Dev, args: &[&str]) -> Self {
        let mut command = dev.command_at(0, args);
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let (sender, notes) = std::sync::mpsc::channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { child, notes }
    }

    /// Waits for a line on stderr that contains this text.
    #[track_caller]
    pub(super) fn expect(&self, text: &str) {
        let mut seen = Vec::new();
        while let Ok(line) = self.notes.recv_timeout(WAIT_TIMEOUT) {
            if line.contains(text) {
                return;
            }
            seen.push(line);
        }
        panic!("no line has {text:?}: {seen:?}");
    }

    pub(super) async fn exit_code(&mut self) -> Option<i32> {
        until("the end of the program", || self.child.try_wait().unwrap())
            .await
            .code()
    }
}

impl Drop for Cli {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn send_work(dev: &Dev, flags: &[&str]) -> CommandId {
    let args = [&["command", "send", "own", "work", "-o", "name"], flags].concat();
    dev.cli_output(&args).trim().parse().unwrap()
}

async fn ended(dev: &Dev, id: &CommandId) -> Command {
    match timeout(WAIT_TIMEOUT, dev.client().wait_for_command(id))
        .await
        .unwrap()
    {
        Err(Error::CommandFailed(command)) => *command,
        completed => completed.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_command_ends_only_with_its_handler() {
    let dev = Dev::single();
    let mut replica = Replica::start(client_of_agent(&dev).await);
    let id = send_work(&dev, &["--payload", r#"{"z": 1.50}"#]);
    let call = replica.called().await;

    let (code, _, note) = dev.cli(&["command", "cancel", id.as_str()]);
    assert!(code == 0 && note.contains("only asked to stop"), "{note}");
    assert!(dev.cli_output(&["command", "list"]).contains("(stop requested)"));
    call.give_up_when_asked().await;
    assert_eq!(ended(&dev, &id).await.status, CommandStatus::Cancelled);

    // A handler that never looks has done its work.
    dev.client().retry_command(&id).await.unwrap();
    let call = replica.called().await;
    dev.client().cancel_command(&id).await.unwrap();
    drop(call);
    assert_eq!(ended(&dev, &id).await.status, CommandStatus::Completed);
    let shown = dev.cli_output(&["command", "get", id.as_str()]);
    for part in [
        "\nReplica ",
        "requested by cancel",
        "Payload   {\"z\": 1.50}",
        "Result    \"done\"",
        "\n1    cancelled",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_asks_the_handler_to_stop() {
    let dev = Dev::single();
    let agent = CustomAgent::new(client_of_agent(&dev).await, own()).ttl(WAIT_TIMEOUT * 2);
    let _replica = Replica::of(agent.on("hang", async |command| {
        command.invalidated().await;
        Ok(Value::Null)
    }));
    let mut cli = Cli::start(
        &dev,
        &["command", "send", "own", "hang", "--timeout", "200ms", "--wait"],
    );
    cli.expect("ended as failed");
    assert_eq!(cli.exit_code().await, Some(1));
    assert_eq!(
        dev.json(&["command", "list"])[0]["stopRequested"]["cause"],
        "timeout"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_sees_progress_and_ctrl_c_leaves_the_command() {
    let dev = Dev::single();
    let client = client_of_agent(&dev).await;
    let mut cli = Cli::start(&dev, &["command", "send", "own", "work", "--wait"]);
    cli.expect("waits for agent own");
    let mut replica = Replica::start(client);
    let call = replica.called().await;
    call.command.progress("copying\nfiles", Some(40));
    cli.expect("regent: 40% copying files");

    let id = call.command.id.clone();
    send(cli.child.id(), Signal::INT);
    cli.expect(&format!("goes on; `regent command cancel {id}`"));
    assert_eq!(cli.exit_code().await, Some(130));
    assert!(call.command.is_valid());
    drop(call);
    assert_eq!(ended(&dev, &id).await.result, "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_sees_the_progress_that_arrives_with_the_outcome() {
    let dev = Dev::single();
    let mut replica = Replica::start(client_of_agent(&dev).await);
    let mut cli = Cli::start(&dev, &["command", "send", "own", "work", "--wait"]);
    let call = replica.called().await;
    call.command.progress("first host", None);
    call.command.progress("last host", None);
    drop(call);
    cli.expect("regent: last host");
    assert_eq!(cli.exit_code().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn orderly_stop_repeats_nothing_and_hands_over() {
    let dev = Dev::single();
    let client = client_of_agent(&dev).await;
    let mut leader = Replica::start(client.clone());
    let first = send_work(&dev, &[]);
    let second = send_work(&dev, &["--max-attempts", "1"]);
    let call = leader.called().await;
    let mut standby = Replica::start(client);
    eventually("the standby", async || {
        (dev.client().agent(&own()).await.unwrap().replicas.len() == 2).then_some(())
    })
    .await;

    leader.agent.stop();
    assert!(call.command.is_valid());
    drop(call);
    timeout(WAIT_TIMEOUT, leader.task.join_next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let next = standby.called().await.command;
    assert_eq!((&next.id, next.attempt), (&second, 1));
    assert!(leader.calls.is_empty());
    for id in [first, second] {
        let command = ended(&dev, &id).await;
        assert_eq!((command.status, command.attempts), (CommandStatus::Completed, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_the_running_command_and_holds_the_next() {
    let dev = Dev::single();
    let mut replica = Replica::start(client_of_agent(&dev).await);
    let first = send_work(&dev, &[]);
    let second = send_work(&dev, &[]);
    let call = replica.called().await;
    let mut drain = Cli::start(&dev, &["agent", "drain", "own", "--wait"]);
    drain.expect(first.as_str());
    let shown = dev.cli_output(&["agent", "get", "own"]);
    assert!(
        shown.contains("draining") && shown.contains(&format!("{first} running, 1 waiting")),
        "{shown}"
    );

    drop(call);
    assert_eq!(drain.exit_code().await, Some(0));
    assert_eq!(
        dev.client().command(&second).await.unwrap().status,
        CommandStatus::Pending
    );
    Cli::start(&dev, &["command", "send", "own", "work", "--wait"]).expect("agent own is cordoned");
    dev.cli_output(&["agent", "uncordon", "own"]);
    assert_eq!(replica.called().await.command.id, second);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn command_fails_after_its_last_attempt() {
    let dev = Dev::single();
    let mut replica = Replica::of(CustomAgent::new(client_of_agent(&dev).await, own()));
    let id = send_work(&dev, &["--max-attempts", "1"]);
    let _call = replica.called().await;
    drop(replica);
    let command = ended(&dev, &id).await;
    assert_eq!((command.status, command.attempts), (CommandStatus::Failed, 1));
    assert!(
        command.error.as_ref().unwrap().contains("may have run"),
        "{command:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn agent_and_sender_outlive_the_node_that_they_began_with() {
    let mut dev = Dev::start_with(timeouts::DEFAULT);
    let leader = dev.leader().await;
    let token = dev.api(0).agent(serde_json::json!({ "agentId": own() })).await;
    let client = dev.client_of(leader).with_token(&token).unwrap();
    let mut replica = Replica::start(client.clone());
    until("the other members", || {
        (client.learned_members().len() == 2).then_some(())
    })
    .await;

    let urls = (0..3).map(|offset| &dev.file.nodes[(leader + offset) % 3].http);
    let sender = Client::new(urls, Some(dev.file.admin_token.clone())).unwrap();
    let sent = tokio::spawn(async move {
        sender
            .send_command(&own(), &CreateCommand::new("work", Value::Null))
            .await
    });
    let call = replica.called().await;
    dev.kill_node(leader);
    drop(call);
    let command = timeout(WAIT_TIMEOUT, sent).await.unwrap().unwrap().unwrap();
    assert_eq!((command.result, command.attempts), ("done".into(), 1));
    assert_eq!(
        dev.client()
            .all_commands(&regent_client::CommandFilter::default())
            .await
            .unwrap()
            .len(),
        1
    );
    assert!(replica.calls.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_keeps_what_it_has_registered() {
    let dev = Dev::single();
    let client = client_of_agent(&dev).await;
    let registration = RegisterAgent {
        region: "north".to_owned(),
        labels: [("role".to_owned(), "web".to_owned())].into(),
        ..RegisterAgent::new(own())
    };
    client.register_agent(&registration).await.unwrap();
    let mut replica = Replica::start(client);
    send_work(&dev, &[]);
    replica.called().await;
    let agent = dev.client().agent(&own()).await.unwrap();
    assert_eq!(
        (agent.region, agent.labels),
        (registration.region, registration.labels)
    );
}
