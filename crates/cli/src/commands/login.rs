//! `regent login`, `logout` and `whoami`. Only `whoami` uses `REGENT_TOKEN`; the others work on the stored login.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use regent_client::{Client, DevicePoll};
use regent_types::auth::{self, LoginResponse};
use regent_types::provider::{BeginDeviceLogin, OFFLINE_ACCESS_DENIED};
use regent_types::{Code, ProviderName};

use crate::cluster_client::{self, read_password};
use crate::contexts::{Contexts, Login};
use crate::global_options::GlobalOptions;
use crate::output::{self, Format};
use crate::usage_error::UsageError;
use crate::{input, renewal};

/// Shortest pause between two polls of a device login, whatever the provider allows.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that each `slow_down` of the provider adds to that pause (RFC 8628, section 3.5).
const SLOW_DOWN_MS: u64 = 5_000;

const HELP: &str = "\
The URLs, TLS settings and API token are stored in $XDG_CONFIG_HOME/regent/contexts.json
[default: ~/.config]. Later commands use them, unless flags or variables are set.

Examples:
  regent login anna --url https://node-1:8000   Log in with a password
  regent login --provider company               Log in through a browser
  eval \"$(regent login anna --print)\"           Use the token in this shell only";

/// Flags of `regent login`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct LoginArgs {
    /// User name, for a login with a password.
    #[arg(group = "method")]
    user: Option<String>,
    /// File with the password, or `-` for standard input [default: prompt].
    #[arg(long, value_name = "FILE", requires = "user", conflicts_with_all = ["provider", "jwt_file"])]
    password_file: Option<PathBuf>,
    /// Identity provider, for a login through a browser [default: the only one].
    #[arg(long, value_name = "NAME", group = "method")]
    provider: Option<ProviderName>,
    /// File with a JWT of an identity provider, or `-` for standard input.
    #[arg(long, value_name = "FILE", group = "method")]
    jwt_file: Option<PathBuf>,
    /// Print the API token as a shell command, and store nothing.
    #[arg(long)]
    pub(crate) print: bool,
}

/// Logs in, and stores or prints the token.
pub(crate) async fn login(args: LoginArgs, global: &GlobalOptions) -> anyhow::Result<()> {
    let mut stored = Contexts::load()?;
    let urls = global.urls()?;
    // `--context` may name a new context, which starts with the settings that apply without the flag.
    let mut select = |name| {
        let (name, context) = stored.select(name, urls.as_deref())?;
        Some((name.clone(), context.clone()))
    };
    let (name, context) = select(global.context.as_deref()).or_else(|| select(None)).unzip();
    let mut context = cluster_client::with_options(context.unwrap_or_default(), global)?;
    let mut login = authenticate(&cluster_client::client(&context, None)?, &args).await?;
    // The secret is never printed.
    let renewal = login.renewal_secret.take().map(renewal::schedule);
    if !args.print {
        let first = &context.urls[0];
        let host = first.split_once("://").map_or(first.as_str(), |(_, host)| host);
        let name = global.context.clone().or(name).unwrap_or_else(|| host.to_owned());
        let user = &login.user.username;
        let expires_at = login.expires_at;
        let suffix = if renewal.is_some() {
            "; commands renew this login"
        } else {
            ""
        };
        context.login = Some(Login {
            user: user.clone(),
            token: login.token.clone(),
            expires_at,
            renewal,
        });
        let replaced = Contexts::update(|stored| {
            stored.current = Some(name.clone());
            Ok(stored.contexts.insert(name.clone(), context.clone()))
        })?;
        output::note(&format!(
            "logged in to {name} as {user} until {expires_at}{suffix}"
        ));
        // Use the former settings, because the new URLs may belong to another cluster.
        if let Some(former) = replaced
            && let Ok(client) = cluster_client::client(&former, None)
            && let Some(login) = former.login
        {
            renewal::stop(&client, login).await;
        }
        cluster_client::note_overrides(&context);
        let _ = cluster_client::refresh_members(global, std::time::Duration::ZERO).await;
    }
    match global.output {
        Format::Json | Format::Yaml => output::document(global.output, &login),
        Format::Table | Format::Name if args.print => Ok(output::export("REGENT_TOKEN", &login.token)?),
        Format::Table | Format::Name => Ok(()),
    }
}

async fn authenticate(client: &Client, args: &LoginArgs) -> anyhow::Result<LoginResponse> {
    if let Some(user) = &args.user {
        let prompt = format!("Password of {user} at {}: ", client.servers().join(", "));
        let password = read_password(args.password_file.as_deref(), &prompt)?;
        let body = auth::Login {
            username: user.clone(),
            password,
            renewable: !args.print,
        };
        return Ok(client.login_with(&body).await?);
    }
    if let Some(file) = &args.jwt_file {
        return Ok(client.login_with_jwt(&read_jwt(file)?).await?);
    }
    if let Some(provider) = &args.provider {
        return device_login(client, provider).await;
    }
    let providers = client.sign_in_providers().await?.providers;
    if let [only] = providers.as_slice() {
        return device_login(client, &only.name).await;
    }
    let others = providers
        .iter()
        .map(|p| format!("`regent login --provider {}`", p.name));
    let choices: Vec<_> = others.chain(["`regent login USER`".to_owned()]).collect();
    Err(UsageError(format!("no user name given: run {}", choices.join(" or "))).into())
}

/// Accepts every file mode: Kubernetes mounts the tokens of pods readable for all.
pub(super) fn read_jwt(file: &Path) -> Result<String, UsageError> {
    let jwt = input::read(file).map_err(|e| UsageError(format!("cannot read {}: {e}", file.display())))?;
    Ok(jwt.trim().to_owned())
}

async fn device_login(client: &Client, provider: &ProviderName) -> anyhow::Result<LoginResponse> {
    device_flow(client, provider, async |code| {
        client.poll_device_login(provider, &code).await
    })
    .await
}

/// Waits until the user has confirmed the login in a browser (RFC 8628). Outages of nodes or the provider only delay it.
pub(super) async fn device_flow<T>(
    client: &Client,
    provider: &ProviderName,
    poll: impl AsyncFn(String) -> Result<DevicePoll<T>, regent_client::Error>,
) -> anyhow::Result<T> {
    let mut request = BeginDeviceLogin {
        provider: provider.clone(),
        skip_offline_access: false,
    };
    match await_confirmation(client, &request, &poll).await {
        Err(error) if denies_offline_access(&error) => {
            output::note("the provider denies you offline access; signing in again without it");
            request.skip_offline_access = true;
            await_confirmation(client, &request, &poll).await
        }
        result => result,
    }
}

fn denies_offline_access(error: &anyhow::Error) -> bool {
    let problem = error.downcast_ref().and_then(regent_client::Error::problem);
    problem.is_some_and(|problem| problem.extra.contains_key(OFFLINE_ACCESS_DENIED))
}

async fn await_confirmation<T>(
    client: &Client,
    request: &BeginDeviceLogin,
    poll: &impl AsyncFn(String) -> Result<DevicePoll<T>, regent_client::Error>,
) -> anyhow::Result<T> {
    let device = client.begin_device_login_with(request).await?;
    let page = device
        .verification_uri_complete
        .unwrap_or(device.verification_uri);
    output::note(&format!("open {page} and confirm the code {}", device.user_code));
    let began = Instant::now();
    let mut interval_ms = device.interval_ms;
    while began.elapsed() < Duration::from_millis(device.expires_in_ms) {
        tokio::time::sleep(Duration::from_millis(interval_ms).max(MIN_POLL_INTERVAL)).await;
        match poll(device.device_code.clone()).await {
            Ok(DevicePoll::Done(login)) => return Ok(*login),
            Ok(DevicePoll::Pending(pending)) => interval_ms = next_interval(interval_ms, pending.interval_ms),
            Err(error) if error.is_retryable() || error.code() == Some(Code::ProviderUnreachable) => {
                output::note(&format!("failed to check the login; retrying: {error}"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("the code has expired: run the command again")
}

/// Returns the pause before the next poll. The node names a least pause after each `slow_down` of the provider.
fn next_interval(interval_ms: u64, least_ms: Option<u64>) -> u64 {
    least_ms.map_or(interval_ms, |least_ms| least_ms.max(interval_ms + SLOW_DOWN_MS))
}

/// Removes the stored token, then revokes it. The context stays for the next login.
pub(crate) async fn logout(global: &GlobalOptions) -> anyhow::Result<()> {
    let removed = Contexts::update(|stored| {
        let context = cluster_client::selected(stored, global)?;
        Ok(context.and_then(|context| Some((context.login.take()?, context.clone()))))
    })?;
    if cluster_client::api_token().is_some() {
        output::note("the token in REGENT_TOKEN stays valid; `regent token revoke` revokes it");
    }
    let Some((login, context)) = removed else {
        output::note("no login is stored for this cluster");
        return Ok(());
    };
    let revoke = async {
        let context = cluster_client::with_options(context, global)?;
        match cluster_client::client(&context, Some(login.token))?
            .logout()
            .await
        {
            Err(error) if error.code() != Some(Code::Unauthenticated) => Err(error.into()),
            _ => anyhow::Ok(()),
        }
    };
    let expires_at = login.expires_at;
    revoke.await.with_context(|| {
        format!("removed the stored token, but failed to revoke it; it stays valid until {expires_at}, or longer if a copy is renewed")
    })
}

/// Prints the user as the cluster knows it.
pub(crate) async fn whoami(client: &Client, format: Format) -> anyhow::Result<()> {
    let columns = ["NAME", "ROLE", "GROUPS", "URL"];
    output::record(format, &client.me().await?, &columns, |user| {
        let groups = (!user.groups.is_empty()).then(|| user.groups.join(","));
        vec![
            user.username.to_string(),
            user.role.as_str().to_owned(),
            output::or_dash(groups.as_ref()),
            client.servers().join(","),
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slow_down_lengthens_the_pause() {
        let pauses = [None, Some(15_000), None, Some(15_000), Some(15_000)];
        let pauses = pauses.into_iter().scan(5_000, |pause, slow_down| {
            *pause = next_interval(*pause, slow_down);
            Some(*pause)
        });
        assert_eq!(
            pauses.collect::<Vec<_>>(),
            [5_000, 15_000, 15_000, 20_000, 25_000]
        );
    }
}
