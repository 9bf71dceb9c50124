//! Runs the jobs of `benches/surface.py` through the Rust client. Reads a job from each line, and prints its result as JSON.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use regent_client::types::command::CreateCommand;
use regent_client::types::home::Home;
use regent_client::types::rollout::CreateRollout;
use regent_client::types::session::CreateSession;
use regent_client::types::{AgentId, HomeName, LeaseName, SessionName, SnapshotName};
use regent_client::{Client, CommandFilter, LeaderElector, LogOptions};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio_util::io::ReaderStream;

const CHUNK_BYTES: usize = 256 << 10;

/// A method of the classes in `benches/interfaces.py`, with its arguments.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Job {
    Command(AgentId, String, Value),
    Rollout([String; 1]),
    Apply([PathBuf; 1]),
    Lease([LeaseName; 1]),
    Start([SessionName; 1]),
    Delete([SessionName; 1]),
    Execute([SessionName; 1]),
    Logs([SessionName; 1]),
    Upload(SessionName, PathBuf, String),
    Download(SessionName, String, PathBuf),
    Snapshot(HomeName, SnapshotName),
    Backup([PathBuf; 1]),
    ListCommands([AgentId; 1]),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let urls = std::env::var("REGENT_URL")?;
    let client = Client::new(urls.split(','), std::env::var("REGENT_TOKEN").ok())?;
    for line in std::io::stdin().lines() {
        let result = run(&client, serde_json::from_str(&line?)?).await?;
        writeln!(std::io::stdout(), "{result}")?;
    }
    Ok(())
}

async fn run(client: &Client, job: Job) -> anyhow::Result<Value> {
    match job {
        Job::Command(agent, action, payload) => {
            let command = CreateCommand::new(action, payload);
            return Ok(client.send_command(&agent, &command).await?.result);
        }
        Job::Rollout([fleet]) => {
            let request: CreateRollout =
                serde_json::from_value(json!({ "action": "greet", "labels": { "fleet": fleet } }))?;
            let rollout = client.run_rollout(&request).await?;
            return Ok(client.all_rollout_agents(&rollout.name, None).await?.len().into());
        }
        Job::Apply([folder]) => {
            for file in std::fs::read_dir(folder)? {
                client
                    .apply_template(&serde_json::from_slice(&std::fs::read(file?.path())?)?)
                    .await?;
            }
        }
        Job::Lease([name]) => {
            let elector = LeaderElector::new(client.clone(), name, "bench");
            elector.campaign().await?.resign().await?;
        }
        Job::Start([name]) => {
            let mut request = CreateSession::new("idle".parse()?);
            request.name = Some(name);
            client.start_session(&request).await?;
        }
        Job::Delete([name]) => {
            let id = client.erase_session(&name).await?.id;
            client
                .wait_for_session(&name, id, |session| session.state.is_final())
                .await?;
        }
        Job::Execute([session]) => {
            return Ok(client.run(&session, ["echo", "hello"]).await?.stdout.len().into());
        }
        Job::Logs([session]) => {
            let log = client.session_logs(&session, LogOptions::default());
            return Ok(log.map_ok(Vec::from).try_concat().await?.len().into());
        }
        Job::Upload(session, local, path) => {
            let mut tar = Command::new("tar")
                .args(["-c", "."])
                .current_dir(local)
                .stdout(Stdio::piped())
                .spawn()?;
            let archive = ReaderStream::with_capacity(tar.stdout.take().context("no pipe")?, CHUNK_BYTES);
            client.upload_files(&session, &path, None, archive).await?;
            ensure!(tar.wait().await?.success(), "tar has failed");
        }
        Job::Download(session, path, local) => {
            std::fs::create_dir(&local)?;
            let mut tar = Command::new("tar")
                .args(["-x", "--strip-components=1"])
                .current_dir(local)
                .stdin(Stdio::piped())
                .spawn()?;
            let mut input = tar.stdin.take().context("no pipe")?;
            let mut archive = client.download_files(&session, &path).await?;
            while let Some(chunk) = archive.try_next().await? {
                input.write_all(&chunk).await?;
            }
            drop(input);
            ensure!(tar.wait().await?.success(), "tar has failed");
        }
        Job::Snapshot(home, name) => {
            client.save_home(&home, None, Some(name)).await?;
            client
                .wait_for_home(&home, None, |home: &Home| !home.saves.saving)
                .await?;
        }
        Job::Backup([file]) => {
            let mut backup = client.backup(None).await?;
            let mut file = std::fs::File::create(file)?;
            while let Some(chunk) = backup.try_next().await? {
                file.write_all(&chunk)?;
            }
            file.sync_all()?;
        }
        Job::ListCommands([agent]) => {
            let filter = CommandFilter {
                agent: Some(agent),
                ..CommandFilter::default()
            };
            return Ok(client.all_commands(&filter).await?.len().into());
        }
    }
    Ok(Value::Null)
}
