//! Shows sessions: as rows of a table, and in `regent session describe` and `top`. Nothing here wakes a session or counts as
//! its use.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use regent_client::{Client, SessionFilter};
use regent_types::agent::Isolation;
use regent_types::next_action::NextAction;
use regent_types::observe::{SessionUsage, TimelineEntry};
use regent_types::session::{Resources, Session, SessionExit, SessionState, Sleep};
use regent_types::stream::PortTarget;
use regent_types::template::HealthCheck;
use regent_types::{AgentId, Code, Cpu, Memory, SessionName, Time, UserName};
use serde::Serialize;

use crate::output::{self, Format, or_dash};

/// Concurrent measurements. Half of what a node allows one user.
const MAX_MEASUREMENTS: usize = 64;
/// Timeout of a measurement, including retries. It usually takes one or two seconds.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `regent session top`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The busiest session comes first. 1000m is one core.")]
pub(crate) struct TopArgs {
    /// Names of the sessions [default: all running sessions].
    #[arg(value_name = "NAME")]
    names: Vec<SessionName>,
    /// Show only sessions of this user.
    #[arg(long, value_name = "NAME", conflicts_with = "names")]
    user: Option<UserName>,
    /// Show only sessions on this agent.
    #[arg(long, value_name = "ID", conflicts_with = "names")]
    agent: Option<AgentId>,
}

/// A line of `top`. Without a measurement, it has no values.
#[derive(Serialize)]
struct Measured {
    name: SessionName,
    user: UserName,
    #[serde(flatten)]
    usage: Option<SessionUsage>,
    resources: Resources,
}

/// Output of `describe` as JSON or YAML.
#[derive(Serialize)]
struct Description<'a> {
    #[serde(flatten)]
    session: &'a Session,
    usage: Option<SessionUsage>,
    timeline: &'a [TimelineEntry],
}

/// Measures sessions. Fails at the end if a session that the user has named cannot be measured.
pub(super) async fn top(client: &Client, args: TopArgs, format: Format) -> anyhow::Result<()> {
    let mut sessions = Vec::new();
    for name in &args.names {
        sessions.push(client.session(name).await?);
    }
    if args.names.is_empty() {
        let filter = SessionFilter {
            user: args.user,
            agent: args.agent,
            live: Some(true),
            ..SessionFilter::default()
        };
        sessions = client.all_sessions(&filter).await?;
        sessions.retain(|session| session.program_runs);
    }
    let lines = stream::iter(sessions).map(|session| async move {
        let usage = measure(client, &session).await;
        let usage = usage.inspect_err(|why| output::note(&format!("{}: {why}", session.name)));
        Measured {
            name: session.name,
            user: session.user,
            usage: usage.ok(),
            resources: session.resources,
        }
    });
    let mut lines: Vec<Measured> = lines.buffered(MAX_MEASUREMENTS).collect().await;
    lines.sort_by_key(|line| std::cmp::Reverse(line.usage.map(|usage| usage.cpu_millis)));
    let columns = [
        "NAME",
        "USER",
        "CPU",
        "CPU LIMIT",
        "MEMORY",
        "MEMORY LIMIT",
        "PROCESSES",
        "DISK",
        "DISK LIMIT",
    ];
    output::records(format, &lines, &columns, |line| {
        let used = |text: fn(SessionUsage) -> String| line.usage.map_or_default(text);
        vec![
            line.name.to_string(),
            line.user.to_string(),
            used(|usage| millis(Cpu(usage.cpu_millis))),
            line.resources.cpu.map_or_default(millis),
            used(|usage| size(Memory(usage.memory_bytes))),
            line.resources.memory.map_or_default(size),
            used(|usage| usage.processes.to_string()),
            used(|usage| usage.disk_bytes.map(Memory).map_or_default(size)),
            line.resources.disk.map_or_default(size),
        ]
    })?;
    let is_complete = args.names.is_empty() || lines.iter().all(|line| line.usage.is_some());
    anyhow::ensure!(is_complete, "some sessions were not measured");
    Ok(())
}

/// Prints everything that is known about a session.
pub(super) async fn describe(client: &Client, name: &SessionName, format: Format) -> anyhow::Result<()> {
    let session = client.session(name).await?;
    let (usage, timeline) = tokio::join!(measure(client, &session), client.session_timeline(name));
    let (usage, timeline) = match timeline {
        // The caller is a guest of a shared session. An empty reason is not shown.
        Err(error) if error.code() == Some(Code::Forbidden) => (Err(String::new()), Vec::new()),
        timeline => (usage, timeline?.entries),
    };
    if format != Format::Table {
        let description = Description {
            session: &session,
            usage: usage.ok(),
            timeline: &timeline,
        };
        return output::record(format, &description, &["NAME"], |_| vec![name.to_string()]);
    }
    for (label, value) in [fields(&session, &usage), settings(&session)].concat() {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            output::line(format!("{label:<14}{value}"))?;
        }
    }
    if !timeline.is_empty() {
        output::line("")?;
        output::records(format, &timeline, &["TIME", "AGE", "EVENT"], |entry| {
            vec![
                entry.time.to_string(),
                output::age(entry.time),
                entry.text.clone(),
            ]
        })?;
    }
    print_last_output(&session)
}

/// Returns the labels and values of a description. A label without a value is not shown.
fn fields(s: &Session, usage: &Result<SessionUsage, String>) -> Vec<(&'static str, Option<String>)> {
    let ago = |time: Time| format!("{time} ({} ago)", output::age(time));
    // Engines always enforce the limits. For processes that depends on the machine.
    let is_container = s.isolation == Some(Isolation::Container);
    let reported = |key: &str| {
        if is_container {
            return None;
        }
        s.metadata[key].as_str().map(str::to_owned)
    };
    let of = |used: Option<String>, limit: Option<String>| match (used, limit?) {
        (Some(used), limit) => Some(format!("{used} of {limit}")),
        (None, limit) => Some(format!("up to {limit}")),
    };
    let used = usage.as_ref().ok();
    let program = s.program.as_ref();
    let agent = s.agent_id.as_ref().map(|id| match s.isolation {
        Some(isolation) => format!("{id} (isolation: {})", isolation.as_str()),
        None => id.to_string(),
    });
    let offered = s.ports.iter().filter(|port| port.missing_program.is_none());
    let ports = offered.map(|port| match port.display_name.as_str() {
        "" => format!("{} ({})", port.container_port, port.app_protocol.as_str()),
        label => format!("{} ({label})", port.container_port),
    });
    let cpu = used.map(|used| millis(Cpu(used.cpu_millis)));
    let memory = used.map(|used| size(Memory(used.memory_bytes)));
    let disk = used.and_then(|used| used.disk_bytes).map(Memory).map(size);
    let failure = if s.program_runs {
        usage.as_ref().err()
    } else {
        None
    };
    let update = format!("`regent session restart {} --update` applies the changes", s.name);
    vec![
        ("Name", Some(s.name.to_string())),
        ("Id", Some(s.id.to_string())),
        ("User", Some(s.user.to_string())),
        ("Template", Some(s.template.to_string())),
        ("Outdated", s.outdated.then_some(update)),
        ("State", Some(state(s).to_owned())),
        ("Program", s.sleep.map(sleep)),
        ("Reason", Some(s.reason.clone())),
        ("Next", s.next.as_ref().map(NextAction::with_command)),
        ("Agent", agent),
        ("Address", s.status.url.clone()),
        ("Ports", Some(ports.collect::<Vec<_>>().join(", "))),
        ("Image", program.map(|program| program.image.clone())),
        (
            "Command",
            program.map(|program| [&*program.command, &*program.args].concat().join(" ")),
        ),
        ("Secrets", program.map(secrets)),
        (
            "Health check",
            program
                .and_then(|program| program.health_check.as_ref())
                .map(health_check),
        ),
        ("Created", Some(ago(s.created_at))),
        ("Last used", s.status.last_activity.map(ago)),
        ("Size", s.size.clone()),
        ("CPU", of(cpu, s.resources.cpu.map(millis))),
        ("CPU request", s.resources.cpu_request.map(millis)),
        ("Memory", of(memory, s.resources.memory.map(size))),
        ("GPUs", s.resources.gpu.map(|count| count.to_string())),
        ("Disk", of(disk.clone(), s.resources.disk.map(size)).or(disk)),
        (
            "Claim",
            s.metadata["claimSize"]
                .as_str()
                .map(|size| format!("only {size}; Kubernetes cannot enlarge it to the disk limit")),
        ),
        ("Processes", used.map(|used| used.processes.to_string())),
        ("Not measured", failure.cloned()),
        ("CPU limit", reported("cpuLimit")),
        ("Memory limit", reported("memoryLimit")),
    ]
}

fn secrets(program: &regent_types::session::SessionProgram) -> String {
    let references = program
        .secrets
        .iter()
        .map(|(variable, name)| format!("{variable}={name}"));
    references.collect::<Vec<_>>().join(", ")
}

/// Returns the rest of a description: policies, files and guests.
fn settings(s: &Session) -> Vec<(&'static str, Option<String>)> {
    let exclusive = if s.exclusive { ", exclusive" } else { "" };
    let folders = s.folders.iter().map(|folder| {
        let access = if folder.writable { "writable" } else { "read-only" };
        format!("{} ({access}, not saved)", folder.name)
    });
    vec![
        (
            "Restarts",
            Some(format!("{} (policy: {})", s.restarts, restart_policy(s))),
        ),
        ("Last exit", s.exit.map(exit)),
        (
            "On host lost",
            Some(format!("{}{exclusive}", s.on_host_lost.as_str())),
        ),
        ("Idle timeout", s.idle_timeout.map(|timeout| timeout.to_string())),
        (
            "Stop after",
            s.stop_after.map(|pause| format!("a pause of {pause}")),
        ),
        (
            "Max duration",
            s.max_session_duration.map(|limit| limit.to_string()),
        ),
        (
            "Home",
            Some(s.home.as_ref().map_or_else(
                // Guests do not see the name.
                || {
                    if s.persistent_home {
                        "persistent"
                    } else {
                        "temporary: ends with the session"
                    }
                    .to_owned()
                },
                |name| format!("{name} (persistent)"),
            )),
        ),
        (
            "Files kept",
            s.files_kept_until.map(|time| format!("until {time}")),
        ),
        ("Files saved", s.saved_at.map(|time| time.to_string())),
        ("Folders", Some(folders.collect::<Vec<_>>().join(", "))),
        ("Tags", Some(s.tags.join(", "))),
        ("Shared with", guests(s)),
    ]
}

/// Prints the output before the last failure, if there is any.
pub(super) fn print_last_output(session: &Session) -> anyhow::Result<()> {
    if let Some(text) = &session.last_output {
        output::text("\nLast output:\n")?;
        output::plain(text).lines().try_for_each(output::line)?;
    }
    Ok(())
}

pub(super) const COLUMNS: [&str; 8] = [
    "NAME", "USER", "TEMPLATE", "STATE", "AGE", "AGENT", "URL", "REASON",
];

pub(super) fn row(s: &Session) -> Vec<String> {
    let notes = [
        s.sleep.map(sleep).filter(|word| !s.reason.starts_with(word)),
        (!s.reason.is_empty()).then(|| s.reason.clone()),
        s.files_kept_until.map(|time| format!("files kept until {time}")),
        s.outdated.then(|| "outdated".to_owned()),
    ];
    vec![
        s.name.to_string(),
        s.user.to_string(),
        s.template.to_string(),
        state(s).to_owned(),
        output::age(s.created_at),
        or_dash(s.agent_id.as_ref()),
        or_dash(s.status.url.as_ref()),
        notes.into_iter().flatten().collect::<Vec<_>>().join("; "),
    ]
}

/// Returns the users and groups with which a session is shared, if there are any.
pub(super) fn guests(session: &Session) -> Option<String> {
    let users = session
        .shared_with
        .users
        .iter()
        .map(|user| format!("user:{user}"));
    let groups = session
        .shared_with
        .groups
        .iter()
        .map(|group| format!("group:{group}"));
    users.chain(groups).reduce(|all, next| format!("{all}, {next}"))
}

/// Returns the state as tables show it.
fn state(session: &Session) -> &'static str {
    if session.agent_offline && (session.state == SessionState::Running || session.program_runs) {
        "unreachable"
    } else {
        session.state.as_str()
    }
}

fn sleep(sleep: Sleep) -> String {
    match sleep {
        Sleep::Paused => "paused".to_owned(),
        Sleep::Stopped => "stopped".to_owned(),
    }
}

async fn measure(client: &Client, session: &Session) -> Result<SessionUsage, String> {
    if session.agent_offline || !session.program_runs {
        return Err(format!("the session is {}", state(session)));
    }
    let usage = client
        .with_timeout(MEASURE_TIMEOUT)
        .session_usage(&session.name)
        .await;
    usage.map_err(|error| error.to_string())
}

fn health_check(check: &HealthCheck) -> String {
    let port = |number| PortTarget(number).to_string();
    match (&check.http, check.tcp) {
        (Some(http), _) => format!(
            "GET {} on {}",
            http.path.as_deref().unwrap_or("/"),
            port(http.port)
        ),
        (None, Some(tcp)) => format!("a connection to {}", port(tcp.port)),
        (None, None) => check.command.join(" "),
    }
}

fn exit(exit: SessionExit) -> String {
    let causes = [
        (exit.out_of_memory, "killed at its memory limit"),
        (exit.unhealthy, "stopped after its health check failed"),
        (exit.out_of_disk, "stopped for its disk space"),
        (exit.fenced, "stopped by its watchdog"),
    ];
    let cause = causes
        .iter()
        .find(|cause| cause.0)
        .map(|cause| cause.1.to_owned());
    let code = exit.code.map(|code| format!("code {code}"));
    let signal = exit.signal.map(|signal| format!("signal {signal}"));
    cause.or(code).or(signal).unwrap_or_else(|| "unknown".to_owned())
}

fn millis(cpu: Cpu) -> String {
    format!("{}m", cpu.0)
}

/// Rounds up to whole mebibytes, so that all lines have the same unit.
fn size(memory: Memory) -> String {
    format!("{}Mi", memory.0.div_ceil(1 << 20))
}

/// The API shows `never` also for a session without a policy, which starts again after a reboot.
fn restart_policy(session: &Session) -> &'static str {
    if session.restart == regent_types::session::RestartPolicy::Never && !session.runs_once {
        "none"
    } else {
        session.restart.as_str()
    }
}
