//! Renews the stored login before a command, and while it runs (docs/decisions/0057).
//!
//! A renewal holds the lock of the contexts from reading the secret until storing the next one, because a provider may accept each
//! refresh token only once. It runs on its own thread, so that waiting for the lock stalls no stream. The API token stays the same.

use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use regent_client::Client;
use regent_types::auth::RenewLogin;
use regent_types::{Code, Time};

use crate::contexts::{Contexts, Login, Renewal};
use crate::{output, tokio_runtime};

/// Half the lifetime of a login. The other half bridges outages of the provider.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(12);
/// Pause after a failure while the login is valid, so that an outage does not delay each command.
const RETRY_BACKOFF: Duration = Duration::from_mins(5);
/// Interval at which a running command reads the file. One long sleep would not count the time for which a laptop is suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the next renewal for a secret that a node has just sent.
pub(crate) fn schedule(secret: String) -> Renewal {
    Renewal {
        secret,
        due_at: after(RENEWAL_INTERVAL),
    }
}

/// Renews the login with this token if that is due, and then in the background until the process ends. A failure is only a warning.
pub(crate) fn start(token: String, connect: impl Fn() -> anyhow::Result<Client> + Send + 'static) {
    let (sender, first_result) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            // Only the first result is received: later messages would disturb the terminal of a remote program.
            let _ = sender.send(renew_if_due(&token, &connect));
            std::thread::sleep(CHECK_INTERVAL);
        }
    });
    if let Ok(Err(error)) = first_result.recv() {
        output::note(&format!("warning: failed to renew the login: {error:#}"));
    }
}

fn renew_if_due(token: &str, connect: &impl Fn() -> anyhow::Result<Client>) -> anyhow::Result<()> {
    if due_login(&mut Contexts::load()?, token).is_none() {
        return Ok(());
    }
    let runtime = tokio_runtime::single_threaded()?;
    let client = connect()?;
    // A failed renewal changes the file too, so its error is the inner result.
    Contexts::update(|stored| match due_login(stored, token) {
        Some(login) => Ok(runtime.block_on(renew(&client, login))),
        // Another command was faster.
        None => Ok(Ok(())),
    })?
}

fn due_login<'a>(stored: &'a mut Contexts, token: &str) -> Option<&'a mut Login> {
    let mut logins = stored
        .contexts
        .values_mut()
        .filter_map(|context| context.login.as_mut());
    let login = logins.find(|login| login.token == token)?;
    let is_due = login.renewal.as_ref()?.due_at <= after(Duration::ZERO);
    is_due.then_some(login)
}

async fn renew(client: &Client, login: &mut Login) -> anyhow::Result<()> {
    let renewal = login.renewal.as_mut().expect("a due login has a renewal");
    let request = RenewLogin {
        token: login.token.clone(),
        renewal_secret: renewal.secret.clone(),
        stop: false,
    };
    match client.renew_login(&request).await {
        Ok(renewed) => {
            login.expires_at = renewed.expires_at;
            login.renewal = renewed.renewal_secret.map(schedule);
            Ok(())
        }
        Err(error) if error.code() == Some(Code::Unauthenticated) => {
            login.renewal = None;
            anyhow::bail!("{error}; run `regent login`")
        }
        Err(error) => {
            renewal.due_at = after(RETRY_BACKOFF).min(login.expires_at);
            Err(error.into())
        }
    }
}

/// Stops the renewals of a login that a new one has replaced, because `logout` no longer reaches it. It is not revoked, so that
/// running commands continue.
pub(crate) async fn stop(client: &Client, login: Login) {
    let Some(renewal) = login.renewal else {
        return;
    };
    let request = RenewLogin {
        token: login.token,
        renewal_secret: renewal.secret,
        stop: true,
    };
    if let Err(error) = client.renew_login(&request).await
        && error.code() != Some(Code::Unauthenticated)
    {
        output::note(&format!(
            "warning: a copy of the previous login can still be renewed; see `regent token list` ({error})"
        ));
    }
}

fn after(delay: Duration) -> Time {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Time((now + delay).as_secs() * 1_000)
}
