//! Replaces the `regent` executable in the tests of this crate:
//!
//! - `internal ...` runs the programs of the process runtime.
//! - `ports` listens on `PORT` and on another port. Each connection receives the number of the other port as a line, and
//!   then its own bytes back.
//! - `lifeline DATA SESSION SCRIPT` starts a session with this process as its lifeline, and waits to be
//!   killed.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::ExitCode;

use regent_linux::lifeline::ProcessId;
use regent_runtime::{ContainerSpec, Runtime, StartSpec};
use regent_runtime_process::{ProcessOptions, ProcessRuntime, run_internal};
use regent_types::{AgentId, FencingToken, SessionName, StartId, TemplateName, UserName};

fn main() -> anyhow::Result<ExitCode> {
    if let Some(code) = run_internal() {
        return Ok(code);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["ports"] => ports(),
        ["lifeline", data, session, script] => lifeline(data, session, script),
        _ => anyhow::bail!("usage: internal ... | ports | lifeline DATA SESSION SCRIPT"),
    }
}

fn ports() -> anyhow::Result<ExitCode> {
    let main = TcpListener::bind((Ipv4Addr::LOCALHOST, std::env::var("PORT")?.parse()?))?;
    // Listens on all addresses, as many servers do.
    let other = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let names = [other.local_addr()?.port(), main.local_addr()?.port()];
    std::thread::scope(|scope| {
        for (listener, named) in [main, other].into_iter().zip(names) {
            scope.spawn(move || {
                for client in listener.incoming().flatten() {
                    // An error means that the client has closed the connection.
                    let _ = echo(client, named);
                }
            });
        }
    });
    Ok(ExitCode::SUCCESS)
}

fn echo(mut client: TcpStream, port: u16) -> io::Result<u64> {
    writeln!(client, "{port}")?;
    io::copy(&mut client.try_clone()?, &mut client)
}

#[tokio::main(flavor = "current_thread")]
async fn lifeline(data: &str, session: &str, script: &str) -> anyhow::Result<ExitCode> {
    let mut options = ProcessOptions::new(data, None)?;
    options.lifeline = Some(ProcessId::current()?);
    let runtime = ProcessRuntime::open(options)?;
    runtime.set_cluster(&"c1".parse()?);
    let spec = StartSpec {
        session: SessionName::new(session)?,
        start_id: StartId::new(1, 1),
        token: FencingToken(1),
        agent: AgentId::new("test")?,
        user: UserName::new("alice")?,
        user_id: regent_types::UserId(1),
        template: TemplateName::new("sleeper")?,
        image: None,
        command: "/bin/sh".to_owned(),
        args: vec!["-c".to_owned(), script.to_owned()],
        env: BTreeMap::new(),
        cpu_milli: None,
        cpu_request_milli: None,
        gpus: 0,
        folders: Vec::new(),
        memory_bytes: None,
        generation: 1,
        home: regent_runtime::HomeSpec {
            id: regent_types::HomeId(2),
            may_create: true,
            is_persistent: false,
        },
        exclusive: None,
        is_automatic_restart: false,
        runs_once: false,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        literal_variables: [].into(),
        stop_timeout: None,
        health_check: None,
    };
    runtime.start(&spec).await?;
    std::future::pending().await
}
