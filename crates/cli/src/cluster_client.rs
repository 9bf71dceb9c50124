//! Connects commands to the cluster: API client, passwords, and hints for common connection errors.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use regent_client::{Client, Proxies};
use regent_types::Time;
use regent_types::keys::RootLogin;

use crate::contexts::{Context, Contexts, Login};
use crate::global_options::{GlobalOptions, parse_urls, trust};
use crate::settings::{from_environment, read_unchecked};
use crate::usage_error::UsageError;
use crate::{output, renewal, secrets};

const DEFAULT_URL: &str = "http://127.0.0.1:8000";
/// Data directory of the node that the shipped unit runs.
pub const SYSTEM_DATA: &str = "/var/lib/regent";
/// Interval at which commands update the members of a stored login.
pub const MEMBERS_INTERVAL: Duration = Duration::from_hours(1);
/// Longest delay of a command by each step of that.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a client for the cluster. Flags and variables override the stored context. Keeps a stored login renewed.
pub fn connect(global: &GlobalOptions) -> anyhow::Result<Client> {
    let context = resolve(global)?;
    if api_token().is_none()
        && let Some(login) = &context.login
        && login.renewal.is_some()
    {
        let context = context.clone();
        renewal::start(login.token.clone(), move || client(&context, None));
    }
    client(&context, api_token().or_else(|| stored_token(&context)))
}

/// Returns a client with the login that a node keeps in its data directory.
pub fn connect_as_root(data: &Path) -> anyhow::Result<Client> {
    let context = root_context(data).context("the node has not served yet")?;
    client(&context, stored_token(&context))
}

/// Returns `None` if the directory has no login, or if this user may not read it.
fn root_context(data: &Path) -> Option<Context> {
    let file = std::fs::read(data.join(RootLogin::FILE)).ok()?;
    let RootLogin { urls, token } = serde_json::from_slice(&file).ok()?;
    let login = Login {
        user: "root".parse().ok()?,
        token,
        expires_at: Time(0),
        renewal: None,
    };
    Some(Context {
        urls,
        ca_file: Some(data.join(RootLogin::CA_FILE)),
        login: Some(login),
        is_direct: true,
        ..Context::default()
    })
}

/// Returns the data directory that a node on this machine would use.
fn local_data(global: &GlobalOptions) -> PathBuf {
    let settings = global
        .config
        .as_deref()
        .and_then(|file| read_unchecked(file).ok())
        .unwrap_or_default();
    let configured = from_environment("REGENT_DATA").or_else(|| settings["data"].as_str().map(str::to_owned));
    configured.as_deref().unwrap_or(SYSTEM_DATA).into()
}

/// Updates the members and the CA of the stored context, unless that was done within `interval`. The command does not depend on it.
pub(crate) async fn refresh_members(global: &GlobalOptions, interval: Duration) -> anyhow::Result<()> {
    let Some(context) = selected(&mut Contexts::load()?, global)?.cloned() else {
        return Ok(());
    };
    let now = SystemTime::UNIX_EPOCH.elapsed()?;
    let is_recent = context
        .members_checked_at
        .is_some_and(|at| now.abs_diff(Duration::from_millis(at.0)) < interval);
    if is_recent || context.login.is_none() {
        return Ok(());
    }
    let client = client(&context, stored_token(&context))?.with_timeout(MEMBERS_TIMEOUT);
    let cluster = client.cluster().await?;
    let id = cluster.cluster_id.context("the cluster is not formed yet")?;
    let urls: Vec<_> = cluster.members.into_iter().map(|member| member.http).collect();
    client.learn_members(&id, &urls, MEMBERS_TIMEOUT).await;
    follow_ca_rotation(&client).await;
    Contexts::update(|stored| {
        if let Some(current) = selected(stored, global)?.filter(|current| current.urls == context.urls) {
            current.members = client.learned_members();
            current.members_checked_at = Some(Time(now.as_secs() * 1_000));
        }
        Ok(())
    })
}

/// Updates the CA file of a client after a rotation, and says so.
pub(crate) async fn follow_ca_rotation(client: &Client) {
    match client.follow_ca_rotation().await {
        Ok(true) => output::note("the cluster has a new CA; wrote it into your CA file"),
        Err(regent_client::Error::Configuration(error)) => {
            output::note(&format!(
                "warning: {error}; replace your CA file by the output of `regent cluster ca`"
            ));
        }
        // The next update tries again.
        Ok(false) | Err(_) => {}
    }
}

/// Returns a client for a single node. A node that is not in the context gets no stored token.
pub fn connect_to(url: &str, global: &GlobalOptions) -> anyhow::Result<Client> {
    let mut context = resolve(global)?;
    let urls = parse_urls(url)?;
    let stored = if context.has_all(&urls) {
        stored_token(&context)
    } else {
        None
    };
    context.urls = urls;
    context.members.clear();
    client(&context, api_token().or(stored))
}

fn resolve(global: &GlobalOptions) -> anyhow::Result<Context> {
    // A script that sets both must not depend on the file of the user who runs it.
    if global.url.is_some() && api_token().is_some() && global.context.is_none() {
        return with_options(Context::default(), global);
    }
    let mut context = selected(&mut Contexts::load()?, global)?.cloned();
    // The login of a local node counts if no other is stored, or if --config names that node. It goes only to the members.
    if global.context.is_none() && (context.is_none() || global.config.is_some()) {
        let urls = global.urls()?.unwrap_or_default();
        context = root_context(&local_data(global))
            .filter(|root| root.has_all(&urls))
            .or(context);
    }
    with_options(context.unwrap_or_default(), global)
}

/// Returns the stored context that matches `--context` and `--url`. Fails if `--context` matches none.
pub(crate) fn selected<'a>(
    stored: &'a mut Contexts,
    global: &GlobalOptions,
) -> anyhow::Result<Option<&'a mut Context>> {
    let name = global.context.as_deref();
    let urls = global.urls()?;
    match (stored.select(name, urls.as_deref()), name) {
        (None, Some(name)) if urls.is_some() => {
            Err(unknown_context(&format!("{name} with the nodes in --url (REGENT_URL)")).into())
        }
        (None, Some(name)) => Err(unknown_context(name).into()),
        (found, _) => Ok(found.map(|(_, context)| context)),
    }
}

pub(crate) fn unknown_context(name: &str) -> UsageError {
    UsageError(format!("there is no context {name}: see `regent context list`"))
}

/// Overrides a context with flags and variables. It must be empty or selected for the same options.
pub(crate) fn with_options(mut context: Context, global: &GlobalOptions) -> anyhow::Result<Context> {
    let absolute = |file: &Option<PathBuf>| file.as_ref().map(std::path::absolute).transpose();
    if let Some(urls) = global.urls()? {
        context.urls = urls;
        context.members.clear();
    }
    if context.urls.is_empty() {
        context.urls = vec![DEFAULT_URL.to_owned()];
        context.login = None;
    }
    context.ca_file = absolute(&global.ca_file)?.or(context.ca_file);
    context.cert_file = absolute(&global.cert_file)?.or(context.cert_file);
    context.key_file = absolute(&global.key_file)?.or(context.key_file);
    Ok(context)
}

/// Returns a client with the URLs and TLS settings of a context.
pub(crate) fn client(context: &Context, token: Option<String>) -> anyhow::Result<Client> {
    let cert = context.cert_file.as_ref();
    let key = context.key_file.as_ref();
    let trust = trust(context.ca_file.as_ref(), cert, key)?;
    let proxies = if context.is_direct {
        Proxies::none()
    } else {
        Proxies::from_env()
    };
    let client = Client::with_proxies(&context.urls, token, &trust, proxies)?;
    client.restore_members(&context.members);
    Ok(client)
}

fn stored_token(context: &Context) -> Option<String> {
    context.login.as_ref().map(|login| login.token.clone())
}

/// Returns the token in `REGENT_TOKEN`.
pub fn api_token() -> Option<String> {
    from_environment("REGENT_TOKEN")
}

/// Warns about variables that keep later commands from using a context.
pub(crate) fn note_overrides(context: &Context) {
    let is_foreign = |urls: String| !parse_urls(&urls).is_ok_and(|urls| context.has_all(&urls));
    if from_environment("REGENT_URL").is_some_and(is_foreign) {
        output::note("REGENT_URL names other nodes and overrides this context: run `unset REGENT_URL`");
    }
    if api_token().is_some() {
        output::note("REGENT_TOKEN overrides the stored login: run `unset REGENT_TOKEN`");
    }
}

/// Adds the way to fix a missing or expired API token, an outdated node, an untrusted certificate or a wrong URL to an error.
pub fn with_hint(error: anyhow::Error) -> anyhow::Error {
    let cause = error.downcast_ref::<regent_client::Error>();
    let code = cause.and_then(regent_client::Error::code);
    if code == Some(regent_types::Code::RouteNotFound) {
        return error.context(
            "the node runs an older version, or its URL has a wrong path: upgrade all nodes first, or correct the URL",
        );
    }
    if code == Some(regent_types::Code::MethodNotAllowed) {
        return error.context("the node runs an older version: upgrade all nodes first");
    }
    let unauthenticated = code == Some(regent_types::Code::Unauthenticated);
    match api_token() {
        _ if !unauthenticated => with_connection_hint(error),
        None => error.context("no valid login for this cluster: run `regent login`, or set REGENT_TOKEN"),
        Some(_) => error.context("REGENT_TOKEN is not valid: replace it, or unset it and run `regent login`"),
    }
}

/// Adds the way to fix an untrusted certificate or a wrong URL to an error.
pub(crate) fn with_connection_hint(error: anyhow::Error) -> anyhow::Error {
    let unreachable = error.downcast_ref::<regent_client::Error>().is_some_and(|cause| {
        matches!(cause, regent_client::Error::Unreachable { .. }) && cause.tls_failure().is_none()
    });
    if unreachable {
        return error
            .context("cannot reach the cluster; check that it runs, or choose another with `regent login --url URL`, --url or \
                      REGENT_URL; on the machine of a node, use sudo");
    }
    with_tls_hint(error, "--ca-file (REGENT_CA_FILE)")
}

/// Adds the reason of a failed TLS handshake to an error. If the CA is unknown, also adds the setting that selects the
/// trusted CA.
pub fn with_tls_hint(error: anyhow::Error, ca_setting: &str) -> anyhow::Error {
    let reason = error.chain().find_map(|cause| {
        let cause = cause.downcast_ref::<std::io::Error>()?;
        let reason = regent_tls::explain(cause)?;
        Some(if regent_tls::is_unknown_ca(cause) {
            format!("{reason}; set the trusted CA with {ca_setting}")
        } else {
            reason
        })
    });
    match reason {
        Some(reason) => error.context(reason),
        None => error,
    }
}

/// Reads a password from a file, from `REGENT_PASSWORD` or from the terminal.
pub(crate) fn read_password(file: Option<&Path>, prompt: &str) -> anyhow::Result<String> {
    match file {
        Some(file) => secrets::read(file),
        None => match from_environment("REGENT_PASSWORD") {
            Some(password) => Ok(password),
            None => rpassword::prompt_password(prompt)
                .context("cannot read the password from the terminal; use --password-file"),
        },
    }
}
