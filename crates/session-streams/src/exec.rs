//! Runs programs in sessions for WebSocket clients.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::Name;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::operation::SessionAccess;
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use regent_types::exec::{Channel, ExecStatus, check_query_size, is_variable_name};
use regent_types::stream::{ExecRequest, StreamTarget};
use regent_types::template::Manifest;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tracing::Instrument as _;

use crate::program::{RunningProgram, start};
use crate::upgrade::{close_message, upgrade};
use crate::wake::session_of;
use crate::{REASON_TIMEOUT, Streams, spawn};

/// Maximum size of a message from a client.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Interval of pings while the program prints nothing. Load balancers close connections that are idle for a minute.
const PING_INTERVAL: Duration = Duration::from_secs(25);
/// Time for the client to read the remaining output after the end of the program.
const CLOSE_TIMEOUT: Duration = Duration::from_mins(10);
/// Exit code of a program whose connection the node ends.
const INTERRUPTED: i32 = 125;
const AGENT_LOST: &str = "the connection to the session's agent was lost; the program may still be running";

/// Run a program in a session
///
/// Upgrades the request to a WebSocket. The first byte of each binary message is its channel: 0 standard input, 1 standard
/// output, 2 standard error, 3 the end of the program as JSON with its `exitCode`, 4 the size of the terminal as JSON with
/// `width` and `height`, 5 a signal such as `INT`, 255 the number of a channel that ends. The program ends if the connection
/// is lost. Wakes a hibernated session and waits up to 30 s until it runs.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/exec", tag = "sessions", operation_id = "execInSession",
    params(("name" = SessionName, Path, description = "Session name"),
        ("command" = Vec<String>, Query, description = "Program and arguments, one parameter each"),
        ("tty" = Option<bool>, Query, description = "Run the program in a terminal [default: false]"),
        ("stdin" = Option<bool>, Query, description = "Connect the standard input [default: false]"),
        ("detach" = Option<bool>, Query, description = "Let the program run in the background, without input and output \
            [default: false]"),
        ("cwd" = Option<String>, Query, description = "Directory of the program [default: that of the session]"),
        ("env" = Option<Vec<String>>, Query, description = "Variables as `NAME=VALUE`, one parameter each"),
        ("timeout" = Option<String>, Query, description = "Kill the process group of the program after this duration, such \
            as `30s`. The exit code is then 124."),
        ("width" = Option<u16>, Query, description = "First width of the terminal [default: 80]"),
        ("height" = Option<u16>, Query, description = "First height of the terminal [default: 24]")),
    responses((status = 101, description = "Switched to WebSocket"), WriteProblems))]
pub async fn connect(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    request: Request,
) -> Result<Response> {
    let program = parse_query(request.uri().query().unwrap_or_default())?;
    let (response, upgraded) = upgrade(request)?;
    if !program.env.is_empty() {
        check_allows_env(&streams.api, &caller, &name).await?;
    }
    let word = program.public_name();
    let purpose = format!("started {word:?}");
    let span = tracing::debug_span!("exec", session = %name, program = word);
    let program = start(&streams, &caller, &name, StreamTarget::Exec(program), purpose).await?;
    spawn(
        async move {
            if let Err(error) = serve(upgraded, program).await {
                tracing::debug!(%error, "connection to a program broke");
            }
        }
        .instrument(span),
    );
    Ok(response)
}

/// Refuses variables if the template of a session forbids them, or did so when the session was created.
async fn check_allows_env(api: &Api, caller: &AuthenticatedCaller, name: &SessionName) -> Result<()> {
    let view = api.read().await?;
    let session = session_of(api, caller, name, &SessionAccess::Program(String::new())).await?;
    let current = view
        .state
        .template(&session.template)
        .map(|template| &*template.manifest.text);
    let allows =
        |text| serde_json::from_str::<Manifest>(text).is_ok_and(|it| it.spec.allow_env != Some(false));
    if !current.into_iter().chain([&*session.manifest.text]).all(allows) {
        let message = format!(
            "cannot be chosen: `allowEnv` is false in template {}",
            session.template
        );
        return Err(ApiError::field("env", message));
    }
    Ok(())
}

fn parse_query(query: &str) -> Result<ExecRequest> {
    check_query_size(query).map_err(|message| ApiError::field("command", message))?;
    let mut request = ExecRequest::default();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let invalid = |message: &str| ApiError::field(&*name, message);
        if value.contains('\0') {
            return Err(invalid("must not contain a NUL byte"));
        }
        let number = || value.parse().map_err(|_| invalid("must be a number below 65536"));
        let flag = || match &*value {
            "true" | "" => Ok(true),
            "false" => Ok(false),
            _ => Err(invalid("must be true or false")),
        };
        match &*name {
            "command" => request.command.push(value.to_string()),
            "tty" => request.tty = flag()?,
            "stdin" => request.stdin = flag()?,
            "detach" => request.detach = flag()?,
            "cwd" => request.cwd = Some(value.to_string()).filter(|cwd| !cwd.is_empty()),
            "env" => {
                let variable = value.split_once('=').filter(|(name, _)| is_variable_name(name));
                let rule =
                    "must be NAME=VALUE, where NAME has only letters, digits and `_`, and no digit first";
                let (name, value) = variable.ok_or_else(|| invalid(rule))?;
                let earlier = request.env.insert(name.to_owned(), value.to_owned());
                if earlier.is_some_and(|earlier| earlier != value) {
                    return Err(invalid("gives a variable two values; remove one of them"));
                }
            }
            "timeout" => match value.parse() {
                Ok(HumanDuration(ms @ 1..)) => request.timeout = Some(HumanDuration(ms)),
                _ => return Err(invalid("must be a duration above zero, such as 30s")),
            },
            "width" => request.size.width = number()?,
            "height" => request.size.height = number()?,
            _ => {
                return Err(invalid(
                    "is unknown; use command, tty, stdin, detach, cwd, env, timeout, width or height",
                ));
            }
        }
    }
    if request.program().is_empty() {
        return Err(ApiError::field("command", "must name a program"));
    }
    if request.detach && request.timeout.is_some() {
        return Err(ApiError::field("timeout", "cannot be combined with detach"));
    }
    Ok(request)
}

/// Converts between messages of the client and frames of the agent, until one of them ends.
async fn serve(upgraded: OnUpgrade, program: RunningProgram) -> std::result::Result<(), Error> {
    let connection = upgraded.await.map_err(std::io::Error::other)?;
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES));
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
    let (mut sink, mut messages) = socket.split();
    let RunningProgram {
        mut input,
        mut output,
        client,
    } = program;
    let receive = async {
        while let Some(message) = messages.next().await {
            match message? {
                Message::Binary(message) => {
                    let Some((channel, content)) = message.split_first() else {
                        continue;
                    };
                    client.record_bytes(content.len());
                    // After an error, output and exit code may still wait to be read.
                    let _ = input.send(*channel, content).await;
                }
                Message::Close(_) => break,
                Message::Text(_) => {
                    let reason = "received a text message; programs use binary messages";
                    return Err(std::io::Error::other(reason).into());
                }
                Message::Pong(_) => client.resume_waiting(),
                Message::Ping(_) | Message::Frame(_) => {}
            }
        }
        Ok(())
    };
    let send = async {
        loop {
            let Ok(frame) = timeout(PING_INTERVAL, output.next()).await else {
                // The client may be gone, or may only read late. So it stays connected, but is no use of the session until it answers.
                client.suspend_waiting();
                sink.send(Message::Ping(axum::body::Bytes::new())).await?;
                continue;
            };
            let Ok(Some((channel, content))) = frame else {
                return Ok::<_, Error>(Some(AGENT_LOST));
            };
            if content.is_empty() {
                // A heartbeat: the program does not read its input, so only a write detects that the client is gone.
                sink.send(Message::Ping(content)).await?;
                continue;
            }
            client.record_bytes(content.len());
            let mut message = Vec::with_capacity(content.len() + 1);
            message.push(channel);
            message.extend_from_slice(&content);
            sink.send(Message::binary(message)).await?;
            if channel == Channel::Status.number() {
                client.stop_waiting();
                sink.close().await?;
                // `receive` ends first when the client closes. Closing with unread input would reset the connection, which
                // discards output that is not sent yet.
                tokio::time::sleep(CLOSE_TIMEOUT).await;
                return Ok(None);
            }
        }
    };
    let error = tokio::select! {
        received = receive => {
            drop((input, output));
            let close = async {
                // Fails if the client has closed first. The flush then sends the answer.
                let _ = sink.send(close_message(received.as_ref().err())).await;
                sink.flush().await
            };
            let _ = timeout(REASON_TIMEOUT, close).await;
            return received;
        }
        sent = send => match sent? {
            Some(reason) => reason.to_owned(),
            None => return Ok(()),
        },
        error = client.ended() => error.problem().detail.clone(),
    };
    drop((input, output));
    let status = serde_json::json!(ExecStatus {
        exit_code: INTERRUPTED,
        error: Some(error),
    });
    let message = [&[Channel::Status.number()], status.to_string().as_bytes()].concat();
    let explain = async {
        sink.send(Message::binary(message)).await?;
        sink.close().await?;
        // Unread input would reset the connection.
        while let Some(Ok(_)) = messages.next().await {}
        Ok(())
    };
    timeout(REASON_TIMEOUT, explain).await.unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_contains_the_command_in_order() {
        let request = parse_query("command=sh&command=-c&command=echo%20a%26b&tty=true").unwrap();
        assert_eq!(request.command, ["sh", "-c", "echo a&b"]);
        assert!(request.tty && !request.stdin);
        for bad in [
            "",
            "tty=true",
            "command=",
            "command=a&tty=yes",
            "command=a&user=root",
            "command=a%00",
            "command=a&cwd=%00",
            "command=a&env=A",
            "command=a&env==b",
            "command=a&env=a;b=c",
            "command=a&env=1=c",
            "command=a&timeout=0",
            "command=a&timeout=5",
            "command=a&timeout=5s&detach",
            "command=a&width=65536",
        ] {
            assert!(parse_query(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn quoted_command_line_is_not_recorded() {
        let programs = ["/bin/ls", "mysql -psecret", "KEY=secret make", "db://u:secret@h"];
        let name = |program| {
            parse_query(&format!("command={program}"))
                .unwrap()
                .public_name()
                .to_owned()
        };
        assert_eq!(programs.map(name), ["/bin/ls", "mysql", "KEY", "db"]);
    }
}
