//! `regent session`: creates, lists, changes and watches sessions.

use std::num::NonZeroU16;

use anyhow::Context as _;
use clap::Subcommand;
use futures::{StreamExt as _, future};
use regent_client::{Client, EventFilter, SessionFilter};
use regent_types::duration::HumanDuration;
use regent_types::session::{
    CreateSession, HostLostPolicy, OpenSession, PatchSession, Placement, Resources, RestartPolicy,
    RestartSession, Session, SessionState, ShareSession,
};
use regent_types::{AgentId, Code, Cpu, HomeName, Memory, SecretName, SessionName, TemplateName, UserName};

use super::copy::{self, COPY_HELP, CopyArgs};
use super::exec::{EXEC_HELP, ExecArgs};
use super::logs::{self, LOGS_HELP, LogsArgs};
use super::port_forward::{self, PORT_FORWARD_HELP, PortForwardArgs};
use super::session_actions::{self, Action, ActionArgs};
use super::session_status::{self, COLUMNS, TopArgs, guests, row};
use crate::output::{self, Format, or_dash};
use crate::usage_error::UsageError;
use crate::{memory_size, pairs};

const CREATE_HELP: &str = "\
Examples:
  regent session create demo --wait                    Start the template `demo`, wait until it runs
  regent session create demo --cpu 500m --memory 2Gi   Set the resources
  regent session create demo --label disk=ssd          Choose the agent by label
  regent session create demo --name web --env A=b      Choose the name, and set an environment variable";

const RESTART_HELP: &str = "\
--size, --cpu, --memory, --gpu, --disk and --param imply --update. An update keeps your other choices,
except that --size replaces CPU, memory and GPUs. If it is refused, the session runs on.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a session from a template.
    Create(Box<CreateArgs>),
    /// List sessions that have not ended. The table also has those that others share with you.
    List {
        /// Also show sessions that have ended.
        #[arg(long, short)]
        all: bool,
        /// Show only sessions that others share with you.
        #[arg(long, conflicts_with = "tag")]
        shared: bool,
        /// Show only sessions of this user. Guests add --shared.
        #[arg(long, value_name = "NAME")]
        user: Option<UserName>,
        /// Show only sessions in this state, such as running or failed; implies --all.
        #[arg(long, value_parser = state)]
        state: Option<SessionState>,
        /// Show only sessions on this agent.
        #[arg(long, value_name = "ID")]
        agent: Option<AgentId>,
        /// Show only sessions with this tag.
        #[arg(long)]
        tag: Option<String>,
    },
    /// Show a session.
    Get {
        /// Name of the session.
        name: SessionName,
    },
    /// Show address, limits, usage, last exit and timeline of a session.
    Describe {
        /// Name of the session.
        name: SessionName,
    },
    /// Measure CPU, memory, disk space and processes of running sessions.
    Top(TopArgs),
    /// Start the programs of sessions again, with the same names, addresses and files; also after a failure.
    Restart(RestartArgs),
    /// End sessions. Temporary homes go to the trash for 7 days, and persistent homes stay.
    Delete {
        #[command(flatten)]
        action: ActionArgs,
        /// Erase temporary homes at once.
        #[arg(long)]
        erase: bool,
    },
    /// Pause or stop sessions until they are woken. Also cancels a wake that waits for room.
    Hibernate(ActionArgs),
    /// Resume hibernated sessions. They wait if there is no room.
    Wake(ActionArgs),
    /// Change the tags and time limits of a session.
    Set {
        /// Name of the session.
        name: SessionName,
        /// New tag; repeatable, replaces all existing tags.
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// Hibernate the session after this time without user activity.
        #[arg(long, value_name = "DURATION")]
        idle_timeout: Option<HumanDuration>,
        /// End the session after this total time, and keep its files.
        #[arg(long, value_name = "DURATION")]
        max_duration: Option<HumanDuration>,
    },
    /// Print a link that opens a session in a browser.
    ///
    /// The link is valid for a minute, and the access as long as the login or API token.
    Open {
        /// Name of the session.
        name: SessionName,
        /// Number or name of a port, such as 8080 or editor [default: the main port of its template].
        #[arg(long)]
        port: Option<String>,
    },
    /// Let a user or a group open the pages of a session.
    ///
    /// They can do everything that its pages offer, such as a terminal in an editor.
    Share(ShareArgs),
    /// Stop sharing a session with a user or a group.
    Unshare(ShareArgs),
    /// Print the output of a session, also after its end.
    #[command(alias = "log", after_help = LOGS_HELP)]
    Logs(LogsArgs),
    /// Run a program in a session.
    #[command(after_help = EXEC_HELP)]
    Exec(ExecArgs),
    /// Copy files from or to a session.
    #[command(alias = "copy", after_help = COPY_HELP)]
    Cp(CopyArgs),
    /// Forward local TCP ports to a session.
    #[command(after_help = PORT_FORWARD_HELP)]
    PortForward(PortForwardArgs),
    /// Stream events of one session or of all sessions.
    Watch {
        /// Name of the session [default: all sessions].
        name: Option<SessionName>,
    },
}

/// Flags of `regent session share` and `unshare`.
#[derive(Debug, clap::Args)]
pub(crate) struct ShareArgs {
    /// Name of the session.
    name: SessionName,
    /// Name of the user.
    #[arg(long, value_name = "NAME", required_unless_present = "group")]
    user: Option<UserName>,
    /// Name of the group; `PROVIDER:GROUP` for one of an identity provider.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
}

/// Flags of `regent session restart`.
#[derive(Debug, clap::Args)]
#[command(after_help = RESTART_HELP)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// Start with a new, empty home, if necessary on another agent. `regent home list` shows the previous one.
    #[arg(long, conflicts_with_all = ["update", "parameters", "ResourceArgs"])]
    empty_home: bool,
    /// Do not wait for an offline agent, and continue elsewhere from the last save. The old program may still run there.
    #[arg(long, conflicts_with_all = ["empty_home", "update", "parameters", "ResourceArgs"])]
    from_save: bool,
    /// Use the current version of the template, if necessary on another agent.
    #[arg(long)]
    update: bool,
    #[command(flatten)]
    amounts: ResourceArgs,
    /// New value for a parameter of the template; repeatable.
    #[arg(long = "param", value_name = "NAME=VALUE", value_parser = pair)]
    parameters: Vec<(String, String)>,
}

/// Flags that choose the resources of a session.
#[derive(Debug, clap::Args)]
struct ResourceArgs {
    /// Size that the template offers; `regent template list` shows them.
    #[arg(long, value_name = "NAME")]
    size: Option<String>,
    /// Limit of CPU instead of the template's, such as 2 or 500m.
    #[arg(long)]
    cpu: Option<Cpu>,
    /// Memory instead of the template's, such as 512Mi or 2Gi.
    #[arg(long, value_name = "SIZE", value_parser = memory_size::parse)]
    memory: Option<Memory>,
    /// Number of GPUs instead of the template's.
    #[arg(long, value_name = "N")]
    gpu: Option<u32>,
    /// Limit of disk space instead of the template's, such as 5Gi. Above it, the session fails and keeps its files.
    #[arg(long, value_name = "SIZE", value_parser = memory_size::parse)]
    disk: Option<Memory>,
}

impl ResourceArgs {
    fn resources(&self) -> Resources {
        Resources {
            memory: self.memory,
            cpu: self.cpu,
            cpu_request: None,
            disk: self.disk,
            gpu: self.gpu,
        }
    }
}

/// Flags of `regent session create`.
#[derive(Debug, clap::Args)]
#[command(after_help = CREATE_HELP)]
pub(crate) struct CreateArgs {
    /// Name of the template; `regent template list` shows all.
    template: TemplateName,
    /// Name of the session [default: generated]. If you already have a live session of this name, it is used.
    #[arg(long)]
    name: Option<SessionName>,
    /// Environment variable; repeatable. For keys and passwords, use --secret.
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    env: Vec<(String, String)>,
    /// Environment variable that gets the value of one of your secrets; repeatable. See `regent secret set`.
    #[arg(long = "secret", value_name = "VARIABLE=NAME", value_parser = secret_reference)]
    secrets: Vec<(String, SecretName)>,
    /// Value for a parameter of the template; repeatable. `regent template get` shows the parameters.
    #[arg(long = "param", value_name = "NAME=VALUE", value_parser = pair)]
    parameters: Vec<(String, String)>,
    /// Container image, if the template allows another one.
    #[arg(long)]
    image: Option<String>,
    /// Owner of the session [default: the authenticated user].
    #[arg(long, value_name = "NAME")]
    user: Option<UserName>,
    #[command(flatten)]
    amounts: ResourceArgs,
    /// Tag for finding the session; repeatable.
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Use the persistent home with the name of the template; the next session finds its files. `false` erases the files with the session [default: from the template].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    persistent_home: Option<bool>,
    /// Use the persistent home of this name, and create it if it does not exist.
    #[arg(long, value_name = "NAME")]
    home: Option<HomeName>,
    /// Exits after which the program starts again: on-failure, always, or never, not even after a reboot [default: from the template, or none].
    #[arg(long, value_name = "POLICY", value_parser = named::<RestartPolicy>)]
    restart: Option<RestartPolicy>,
    /// Behavior if its machine is lost: wait for it, replace the session on another agent, or restore it there if its home is
    /// protected [default: from the template, or wait].
    #[arg(long, value_name = "POLICY", value_parser = named::<HostLostPolicy>)]
    on_host_lost: Option<HostLostPolicy>,
    /// Replace the session if its machine is lost, but never run two copies. It stops while its machine cannot reach a
    /// quorum [default: from the template].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    exclusive: Option<bool>,
    /// Hibernate the session after this time without user activity.
    #[arg(long, value_name = "DURATION")]
    idle_timeout: Option<HumanDuration>,
    /// End the session after this total time, and keep its files.
    #[arg(long, value_name = "DURATION")]
    max_duration: Option<HumanDuration>,
    /// Require an agent of this platform.
    #[arg(long, value_name = "NAME")]
    platform: Option<String>,
    /// Require an agent in this region.
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Require an agent with this label; repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
    /// Queue the session if no agent has capacity, instead of failing [default: from the template].
    #[arg(long)]
    queue: bool,
    /// Wait until the session runs or has completed; fail if it cannot run.
    #[arg(long)]
    wait: bool,
    /// Arguments of the program instead of those of the template.
    #[arg(last = true)]
    args: Vec<String>,
}

fn state(text: &str) -> Result<SessionState, String> {
    SessionState::ALL
        .into_iter()
        .find(|s| s.as_str() == text)
        .ok_or_else(|| {
            let all: Vec<&str> = SessionState::ALL.iter().map(|s| s.as_str()).collect();
            format!("unknown state: use one of {}", all.join(", "))
        })
}

/// Parses a value of an enum by its name in the API.
fn named<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// Parses two texts that are separated by `=`.
fn pair(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .ok_or_else(|| format!("{text:?} is not KEY=VALUE"))
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Create(create) => {
            let wait = create.wait;
            let session = create_or_find(client, &body(*create)?).await?;
            if wait {
                return session_actions::await_start(client, session, format).await;
            }
            output::record(format, &session, &COLUMNS, row)
        }
        Command::List {
            all,
            shared,
            user,
            state,
            agent,
            tag,
        } => {
            let live = (!all && state.is_none()).then_some(true);
            let filter = SessionFilter {
                user,
                state,
                live,
                shared,
                agent,
                tag,
            };
            let mut sessions = client.all_sessions(&filter).await?;
            if format == Format::Table && live.is_some() {
                for state in [SessionState::Lost, SessionState::Failed] {
                    let ended = SessionFilter {
                        state: Some(state),
                        live: None,
                        ..filter.clone()
                    };
                    let ended = client.all_sessions(&ended).await?;
                    sessions.extend(ended.into_iter().filter(awaits_its_owner));
                }
            }
            // Scripts pass the other formats to commands that a guest cannot run.
            if format == Format::Table && !shared && filter.tag.is_none() {
                sessions.extend(
                    client
                        .all_sessions(&SessionFilter {
                            shared: true,
                            ..filter
                        })
                        .await?,
                );
                sessions.sort_by(|a, b| a.name.cmp(&b.name));
                sessions.dedup_by_key(|session| session.id);
            }
            output::records(format, &sessions, &COLUMNS, row)?;
            let is_stuck = |session: &&Session| session.agent_offline || awaits_its_owner(session);
            if format == Format::Table
                && let Some(stuck) = sessions.iter().find(is_stuck)
            {
                output::note(&format!(
                    "`regent session get {}` says what to do next",
                    stuck.name
                ));
            }
            if sessions.is_empty() && live.is_some() && format == Format::Table {
                output::note("--all also shows sessions that have ended");
            }
            Ok(())
        }
        Command::Get { name } => {
            let session = client.session(&name).await?;
            output::record(format, &session, &COLUMNS, row)?;
            if format == Format::Table
                && let Some(next) = &session.next
            {
                output::note(&next.with_command());
            }
            if let Some(guests) = guests(&session) {
                output::note(&format!("it is shared with {guests}"));
            }
            if format == Format::Table {
                session_status::print_last_output(&session)?;
            }
            Ok(())
        }
        Command::Describe { name } => session_status::describe(client, &name, format).await,
        Command::Top(args) => session_status::top(client, args, format).await,
        Command::Restart(args) => {
            let how = RestartSession {
                empty_home: args.empty_home,
                from_save: args.from_save,
                update: args.update,
                resources: args.amounts.resources(),
                size: args.amounts.size,
                parameters: pairs::unique("--param", args.parameters)?,
            };
            session_actions::run(client, Action::Restart(&how), args.action, format).await
        }
        Command::Delete { action, erase } => {
            session_actions::run(client, Action::Delete { erase }, action, format).await
        }
        Command::Hibernate(args) => session_actions::run(client, Action::Hibernate, args, format).await,
        Command::Wake(args) => session_actions::run(client, Action::Wake, args, format).await,
        Command::Set {
            name,
            tags,
            idle_timeout,
            max_duration,
        } => {
            let patch = PatchSession {
                tags: (!tags.is_empty()).then_some(tags),
                idle_timeout: idle_timeout.map(Some),
                max_session_duration: max_duration.map(Some),
            };
            output::record(
                format,
                &client.patch_session(&name, &patch, None).await?,
                &COLUMNS,
                row,
            )
        }
        Command::Open { name, port } => {
            let port = match port {
                Some(port) => Some(port_number(client, &name, &port).await?),
                None => None,
            };
            let link = client.open_session(&name, &OpenSession { port }).await?;
            match format {
                // Without a header, so that scripts can pass the link to a browser.
                Format::Table | Format::Name => Ok(output::line(&link.url)?),
                Format::Json | Format::Yaml => output::document(format, &link),
            }
        }
        Command::Share(ShareArgs { name, user, group }) => shares(
            format,
            &client.share_session(&name, &ShareSession { user, group }).await?,
        ),
        Command::Unshare(ShareArgs { name, user, group }) => shares(
            format,
            &client
                .unshare_session(&name, &ShareSession { user, group })
                .await?,
        ),
        Command::PortForward(args) => port_forward::run(client, args).await,
        Command::Logs(args) => logs::run(client, args).await,
        Command::Cp(args) => copy::run(client, args).await,
        Command::Exec(_) => unreachable!("handled by `run` of the crate"),
        Command::Watch { name } => watch(client, name, format).await,
    }
}

fn shares(format: Format, session: &Session) -> anyhow::Result<()> {
    output::record(format, session, &["NAME", "URL", "SHARED WITH"], |s| {
        vec![
            s.name.to_string(),
            or_dash(s.status.url.as_ref()),
            or_dash(guests(s).as_ref()),
        ]
    })
}

/// Creates a session. A repeated request with the same name returns the session that the first one has created.
async fn create_or_find(client: &Client, request: &CreateSession) -> anyhow::Result<Session> {
    let error = match client.create_session(request).await {
        Err(error) if error.code() == Some(Code::SessionExists) => error,
        created => return Ok(created?),
    };
    let name = request
        .name
        .as_ref()
        .context("only named sessions can exist already")?;
    let caller = client.me().await?.username;
    let owner = request.user.clone().unwrap_or(caller.clone());
    match client.session(name).await {
        // Operators can read the sessions of others, and an ending one may belong to a deleted user of the same name.
        Ok(found)
            if (&found.user, &found.template) == (&owner, &request.template)
                && !(found.state.is_final() || found.state == SessionState::Terminating) =>
        {
            require_same_settings(request, &found, &caller)?;
            if !request.placement.is_empty() {
                output::note(&format!(
                    "session {name} already exists; --platform, --region and --label do not move it"
                ));
            }
            Ok(found)
        }
        _ => Err(error.into()),
    }
}

/// Fails if a request names a setting that the existing session lacks, and says how to change it.
fn require_same_settings(request: &CreateSession, found: &Session, caller: &UserName) -> anyhow::Result<()> {
    fn agrees<T: PartialEq + Copy>(wanted: Option<T>, actual: Option<T>) -> bool {
        wanted.is_none() || wanted == actual
    }
    let name = &found.name;
    let program = found.program.as_ref();
    // Only the owner sees the values.
    let has_variable = |(key, wanted): (&String, &String)| {
        program.is_none_or(|p| {
            p.env
                .get(key)
                .is_some_and(|value| value == wanted || found.user != *caller)
        })
    };
    let has_secret =
        |(key, name): (&String, &SecretName)| program.is_none_or(|p| p.secrets.get(key) == Some(name));

    let is_same_home = match (&request.home, request.persistent_home) {
        (Some(home), _) => found.home.as_ref() == Some(home),
        (None, Some(true)) => found.home == Some((&found.template).into()),
        (None, Some(false)) => found.home.is_none(),
        (None, None) => true,
    };
    let home = (found.home.as_ref()).map_or("a temporary home".to_owned(), |home| format!("home {home}"));
    anyhow::ensure!(
        is_same_home,
        "session {name} already exists with {home}; choose another name"
    );
    anyhow::ensure!(
        request.env.iter().all(has_variable)
            && request.secrets.iter().all(has_secret)
            && program.is_none_or(|p| agrees(request.image.as_ref(), Some(&p.image)))
            && program.is_none_or(|p| agrees(request.args.as_ref(), Some(&p.args))),
        "session {name} already exists with other variables, arguments or another image; choose another name"
    );
    anyhow::ensure!(
        agrees(request.restart, Some(found.restart))
            && agrees(request.on_host_lost, Some(found.on_host_lost))
            && agrees(request.exclusive, Some(found.exclusive)),
        "session {name} already exists with another --restart, --on-host-lost or --exclusive; choose another name"
    );
    anyhow::ensure!(
        agrees(request.size.as_ref(), found.size.as_ref())
            && agrees(request.resources.cpu, found.resources.cpu)
            && agrees(request.resources.memory, found.resources.memory)
            && agrees(request.resources.disk, found.resources.disk)
            && agrees(request.resources.gpu, found.resources.gpu.or(Some(0)))
            && request.parameters.iter().all(has_variable),
        "session {name} already exists with other resources or parameters; pass them to `regent session restart {name} --update`"
    );
    anyhow::ensure!(
        agrees(request.idle_timeout, found.idle_timeout)
            && agrees(request.max_session_duration, found.max_session_duration)
            && request.tags.iter().all(|tag| found.tags.contains(tag)),
        "session {name} already exists with other tags or time limits; pass them to `regent session set {name}`"
    );
    Ok(())
}

/// Returns true if an ended session stays in the list until its owner restarts or deletes it.
fn awaits_its_owner(session: &Session) -> bool {
    let is_failed_workplace = session.state == SessionState::Failed && session.persistent_home;
    !session.deleted && (session.state == SessionState::Lost || is_failed_workplace)
}

fn secret_reference(text: &str) -> Result<(String, SecretName), String> {
    let (variable, name) = text
        .split_once('=')
        .ok_or("expected a variable and the name of a secret, such as OPENAI_API_KEY=openai")?;
    let name = SecretName::new(name).map_err(|error| error.to_string())?;
    Ok((variable.to_owned(), name))
}

fn body(create: CreateArgs) -> Result<CreateSession, UsageError> {
    let mut body = CreateSession::new(create.template);
    body.name = create.name;
    body.image = create.image;
    body.args = (!create.args.is_empty()).then_some(create.args);
    body.env = pairs::unique("--env", create.env)?;
    body.secrets = pairs::unique("--secret", create.secrets)?;
    body.parameters = pairs::unique("--param", create.parameters)?;
    body.user = create.user;
    body.resources = create.amounts.resources();
    body.size = create.amounts.size;
    body.persistent_home = create.persistent_home;
    body.home = create.home;
    body.restart = create.restart;
    body.on_host_lost = create.on_host_lost;
    body.exclusive = create.exclusive;
    body.idle_timeout = create.idle_timeout;
    body.max_session_duration = create.max_duration;
    body.tags = create.tags;
    body.placement = Placement {
        platform: create.platform,
        region: create.region,
        labels: pairs::unique("--label", create.labels)?,
    };
    Ok(if create.queue { body.queue() } else { body })
}

async fn watch(client: &Client, name: Option<SessionName>, format: Format) -> anyhow::Result<()> {
    if let Some(name) = &name {
        // Fail if the session does not exist, instead of waiting forever for its events.
        client.session(name).await?;
    }
    let events = client.events(EventFilter::default()).filter(|event| {
        future::ready(event.as_ref().map_or(true, |event| {
            let is_selected = name.as_ref().is_none_or(|n| n.as_str() == event.subject);
            is_selected && event.kind.starts_with("session.")
        }))
    });
    output::follow(events, |event| super::events::print(format, &event)).await
}

/// Returns the number of a port that the user has given by its number or its name.
async fn port_number(client: &Client, session: &SessionName, port: &str) -> anyhow::Result<NonZeroU16> {
    if let Ok(number) = port.parse() {
        return Ok(number);
    }
    let ports = client.session(session).await?.ports;
    let found = ports.iter().find(|listed| listed.name == port);
    let names: Vec<_> = ports.iter().map(|listed| listed.name.as_str()).collect();
    let unknown = || {
        UsageError(format!(
            "--port must be from 1 to 65535, or one of the names: {}",
            names.join(", ")
        ))
    };
    Ok(found
        .and_then(|listed| NonZeroU16::new(listed.container_port))
        .ok_or_else(unknown)?)
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    /// Regression: the last value won.
    #[test]
    fn key_with_two_values_is_refused() {
        for flag in ["--env", "--secret", "--param", "--label"] {
            let request = |second: &str| {
                let command = CreateArgs::augment_args(clap::Command::new("create"));
                let matches = command.try_get_matches_from(["create", "demo", flag, "A=one", flag, second]);
                body(CreateArgs::from_arg_matches(&matches.unwrap()).unwrap())
            };
            assert!(request("A=one").is_ok() && request("B=two").is_ok(), "{flag}");
            let error = request("A=two").map(drop).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{flag} gives A two values")),
                "{error}"
            );
        }
    }
}
