//! `regent session delete`, `restart`, `hibernate` and `wake`, and `--wait` of these and of `create`.
//!
//! Invariant: a session that fails does not keep the action from the others, and lets the command fail.

use std::time::{Duration, Instant};

use regent_client::{Client, Error};
use regent_types::session::{RestartSession, Session, SessionAction, SessionState};
use regent_types::{Code, SessionId, SessionName};
use serde::Serialize;

use super::session_status::{COLUMNS, row};
use crate::output::{self, Format, or_dash};
use crate::shutdown_signals::ShutdownSignals;

/// Time after which `--wait` prints why it waits. Most actions end sooner.
const PROGRESS_DELAY: Duration = Duration::from_millis(500);

/// Flags of the actions on sessions.
#[derive(Debug, clap::Args)]
pub(crate) struct ActionArgs {
    /// Names of the sessions.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<SessionName>,
    /// Wait until the action has taken effect; fail if it cannot.
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action<'a> {
    Restart(&'a RestartSession),
    Delete { erase: bool },
    Hibernate,
    Wake,
}

impl Action<'_> {
    async fn request(self, client: &Client, name: &SessionName) -> Result<SessionAction, Error> {
        match self {
            Self::Restart(how) => client.restart_session_with(name, how).await,
            Self::Delete { erase: false } => client.delete_session(name).await,
            Self::Delete { erase: true } => client.erase_session(name).await,
            Self::Hibernate => client.hibernate_session(name).await,
            Self::Wake => client.wake_session(name).await,
        }
    }

    /// Returns whether the action has succeeded, or `None` while it is in progress.
    fn outcome(self, session: &Session) -> Option<bool> {
        match (self, session.state) {
            (Self::Delete { .. }, SessionState::Terminating)
            | (Self::Hibernate, SessionState::Hibernating) => None,
            (Self::Delete { .. }, state) => Some(state.is_final()),
            (Self::Hibernate, state) => Some(state == SessionState::Hibernated),
            (Self::Restart(_) | Self::Wake, state) => match state {
                SessionState::Running => (!session.agent_offline).then_some(true),
                // Without an exit, it was deleted or ended, possibly before it ran.
                SessionState::Terminated => Some(session.exit.is_some()),
                // A failed or cancelled wake ends as `hibernated`.
                _ => (state == SessionState::Terminating || !state.is_transitional()).then_some(false),
            },
        }
    }
}

/// Requests an action for all sessions, and then waits for each if the flags say so.
pub(super) async fn run(
    client: &Client,
    action: Action<'_>,
    args: ActionArgs,
    format: Format,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let is_single = args.names.len() == 1;
    let mut accepted = Vec::new();
    let mut errors = Vec::new();
    for name in &args.names {
        match action.request(client, name).await {
            Ok(response) => accepted.push(response),
            // The other requests would fail in the same way, each after its timeout.
            Err(error) if error.code().is_none_or(|code| code == Code::Unauthenticated) => {
                errors.push(error.into());
                break;
            }
            Err(error) if is_single => errors.push(error.into()),
            Err(error) => errors.push(anyhow::Error::new(error).context(name.to_string())),
        }
    }
    if args.wait {
        let mut sessions = Vec::new();
        for SessionAction { name, id, .. } in &accepted {
            errors.extend(wait(client, action, name, *id, began, &mut sessions).await.err());
        }
        print(format, is_single, &sessions, &COLUMNS, row)?;
    } else {
        print(
            format,
            is_single,
            &accepted,
            &["NAME", "COMMAND", "MESSAGE"],
            |a| {
                vec![
                    a.name.to_string(),
                    or_dash(a.command_id.as_ref()),
                    a.message.clone(),
                ]
            },
        )?;
    }
    let last = errors.pop();
    errors.iter().for_each(output::error);
    last.map_or(Ok(()), Err)
}

/// Waits until a session of `create` runs, and prints it. Also prints one that failed, because a script needs its name.
pub(super) async fn await_start(client: &Client, session: Session, format: Format) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut shutdown = ShutdownSignals::new()?;
    let mut latest = Vec::new();
    // `create --name` has found an existing session.
    if session.state == SessionState::Hibernated {
        client.wake_session(&session.name).await?;
    }
    let started = tokio::select! {
        started = wait(client, Action::Wake, &session.name, session.id, began, &mut latest) => started,
        () = shutdown.received() => Err(anyhow::anyhow!("interrupted; session {} is still starting", session.name)),
    };
    output::record(format, latest.first().unwrap_or(&session), &COLUMNS, row)?;
    started
}

/// Waits for the outcome of an action, and adds the session to `sessions`. Prints each new reason for a long wait.
async fn wait(
    client: &Client,
    action: Action<'_>,
    name: &SessionName,
    id: SessionId,
    began: Instant,
    sessions: &mut Vec<Session>,
) -> anyhow::Result<()> {
    let mut reason = String::new();
    let mut last_output = None;
    let mut note_output = |session: &Session| {
        if let Some(text) = &session.last_output
            && session.last_output != last_output
        {
            output::note_lines(&format!("last output of the session:\n{}", output::plain(text)));
            last_output = Some(text.clone());
        }
    };
    let settled = client.wait_for_session(name, id, |session| {
        let is_settled = action.outcome(session).is_some();
        if !is_settled && began.elapsed() >= PROGRESS_DELAY && ![&*reason, ""].contains(&&*session.reason) {
            reason.clone_from(&session.reason);
            output::note(&format!(
                "waiting: {name} is {}: {reason}",
                session.state.as_str()
            ));
            if session.state == SessionState::Restarting {
                note_output(session);
            }
        }
        is_settled
    });
    let session = match settled.await {
        Err(error)
            if matches!(action, Action::Delete { .. }) && error.code() == Some(Code::SessionNotFound) =>
        {
            return Ok(());
        }
        Err(Error::SessionReplaced(_)) if matches!(action, Action::Delete { .. }) => return Ok(()),
        settled => settled?,
    };
    sessions.push(session.clone());
    if action.outcome(&session) == Some(false) {
        if session.state == SessionState::Failed {
            note_output(&session);
        }
        let colon = if session.reason.is_empty() { "" } else { ": " };
        anyhow::bail!(
            "session {name} is {}{colon}{}",
            session.state.as_str(),
            output::printable(&session.reason)
        );
    }
    if matches!(action, Action::Restart(_) | Action::Wake) {
        let state = if session.state.is_final() {
            "completed"
        } else {
            "running"
        };
        let url = session.status.url.map_or_default(|url| format!(" at {url}"));
        output::note(&format!(
            "{state} after {:.1} s{url}",
            began.elapsed().as_secs_f32()
        ));
    }
    Ok(())
}

/// Prints an object if the command names one session, and otherwise a list.
fn print<R: Serialize>(
    format: Format,
    is_single: bool,
    records: &[R],
    columns: &[&str],
    row: impl Fn(&R) -> Vec<String>,
) -> anyhow::Result<()> {
    match records {
        [] => Ok(()),
        [record] if is_single => output::record(format, record, columns, row),
        _ => output::records(format, records, columns, row),
    }
}
