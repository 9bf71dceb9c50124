//! Converts the record of a session to its body in the API.

use regent_node::api::Api;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_session_streams::relay::listed_ports;
use regent_state::{ENDED_RETENTION_MS, Permission, State, record};
use regent_types::duration::HumanDuration;
use regent_types::session::{self as api, SessionState};
use regent_types::template::{AppProtocol, Manifest, ManifestPort};
use regent_types::{Cpu, Memory, Time};
use serde_json::{Map, Value};

use crate::users::names;

/// Converts a session, without its address for browsers. `last_activity` is in Unix milliseconds.
pub(crate) fn view(record: &record::Session, last_activity: Option<u64>) -> api::Session {
    let state = record.state.kind();
    let history = record.history();
    let (users, groups) = names(record.options.shared_with.as_ref());
    let files_left_at = if record.has_temporary_files() {
        record.state.ended_at()
    } else {
        None
    };
    api::Session {
        name: record.name.clone(),
        id: record.id,
        user: record.user.clone(),
        template: record.template.clone(),
        state,
        reason: record.message().into_owned(),
        agent_id: record.agent.clone(),
        agent_offline: false,
        program_runs: record.state.has_program(),
        isolation: None,
        sleep: record.state.sleep().map(|sleep| match sleep {
            record::Sleep::Paused => api::Sleep::Paused,
            record::Sleep::Stopped => api::Sleep::Stopped,
        }),
        outdated: false,
        size: record.options.size.clone(),
        folders: folders(&record.options),
        resources: resources(&record.options),
        persistent_home: record.options.has_persistent_home(),
        home: record.options.home.clone(),
        deleted: record.is_deleted,
        drain_deadline: if record.state.is_ending() {
            None
        } else {
            record.drain_deadline.map(Time::from)
        },
        idle_timeout: record.options.idle_timeout.map(HumanDuration),
        stop_after: record.options.stop_after.map(HumanDuration),
        max_session_duration: record.options.max_duration.map(HumanDuration),
        tags: record.tags.to_vec(),
        created_at: record.created_at.into(),
        updated_at: record.updated_at.into(),
        status: api::SessionStatus {
            phase: state.phase().to_owned(),
            url: None,
            message: record.message().into_owned(),
            last_activity: last_activity.map(Time),
        },
        ports: Vec::new(),
        metadata: session_metadata(record),
        generation: record.generation.into(),
        restart: match record.options.restart {
            None | Some(record::RestartPolicy::Never) => api::RestartPolicy::Never,
            Some(record::RestartPolicy::OnFailure) => api::RestartPolicy::OnFailure,
            Some(record::RestartPolicy::Always) => api::RestartPolicy::Always,
        },
        runs_once: record.options.runs_once(),
        restarts: history.restarts,
        on_host_lost: if record.options.is_movable() {
            api::HostLostPolicy::Replace
        } else if record.options.on_host_lost == Some(record::HostLostPolicy::Restore) {
            api::HostLostPolicy::Restore
        } else {
            api::HostLostPolicy::Wait
        },
        exclusive: record.options.is_exclusive(),
        files_kept_until: files_left_at.map(|at| Time(at.0.saturating_add(ENDED_RETENTION_MS))),
        saved_at: None,
        save_status: None,
        exit: history.exit.map(exit),
        last_output: None,
        shared_with: api::SharedWith { users, groups },
        program: None,
        next: None,
    }
}

fn resources(options: &record::SessionOptions) -> api::Resources {
    api::Resources {
        memory: Some(Memory(options.memory)),
        cpu: Some(Cpu(options.cpu)),
        cpu_request: (options.cpu_request != options.cpu).then_some(Cpu(options.cpu_request)),
        disk: options.disk.map(Memory),
        gpu: (options.gpu > 0).then_some(options.gpu.into()),
    }
}

fn folders(options: &record::SessionOptions) -> Vec<api::SessionFolder> {
    let folder = |name: &String| api::SessionFolder {
        name: name.clone(),
        writable: options.writable_folders.contains(name),
    };
    options.placement.folders.iter().map(folder).collect()
}

/// Returns the part of a session that its guests may see. It names each field, so that a new one needs a decision.
pub(crate) fn for_guest(full: api::Session) -> api::Session {
    api::Session {
        // Identity and addresses.
        name: full.name,
        id: full.id,
        user: full.user,
        template: full.template,
        agent_id: full.agent_id,
        ports: full.ports,

        // State and times.
        state: full.state,
        status: api::SessionStatus {
            phase: full.status.phase,
            url: full.status.url,
            last_activity: full.status.last_activity,
            message: String::new(),
        },
        agent_offline: full.agent_offline,
        program_runs: full.program_runs,
        sleep: full.sleep,
        outdated: full.outdated,
        deleted: full.deleted,
        generation: full.generation,
        restarts: full.restarts,
        exit: full.exit,
        created_at: full.created_at,
        updated_at: full.updated_at,
        drain_deadline: full.drain_deadline,

        // Settings that affect the work of a guest.
        isolation: full.isolation,
        resources: full.resources,
        persistent_home: full.persistent_home,
        idle_timeout: full.idle_timeout,
        stop_after: full.stop_after,
        max_session_duration: full.max_session_duration,
        restart: full.restart,
        runs_once: full.runs_once,
        on_host_lost: full.on_host_lost,
        exclusive: full.exclusive,

        // Hidden: everything about files, and the texts of the owner, the program and the agent.
        home: None,
        folders: Vec::new(),
        files_kept_until: None,
        saved_at: None,
        save_status: None,
        reason: String::new(),
        size: None,
        tags: Vec::new(),
        metadata: Map::new().into(),
        last_output: None,
        shared_with: api::SharedWith::default(),
        program: None,
        next: None,
    }
}

/// Converts a session with what its agent's record adds: the deadline of a drain, and that its state may be outdated.
pub(crate) fn view_in(
    state: &State,
    caller: &AuthenticatedCaller,
    record: &record::Session,
    last_activity: Option<u64>,
) -> api::Session {
    let mut shown = view(record, last_activity);
    shown.outdated = state.is_outdated(record);
    if let Some(output) = record.history().last_output
        && caller.may(state, Permission::UseSession(record))
    {
        shown.last_output = Some(output.to_string());
    }
    if let Some(reason) = state.waiting_reason(record) {
        shown.status.message.clone_from(&reason);
        shown.reason = reason;
    }
    let agent = record.agent.as_ref().and_then(|id| state.agent(id));
    shown.agent_offline = !record.state.is_final() && agent.is_some_and(|agent| !agent.is_online());
    shown.isolation = agent.and_then(|agent| crate::agents::isolation(agent));
    // The reason of a session in another state already mentions the agent.
    let is_settled = matches!(
        record.state,
        record::SessionState::Running { .. } | record::SessionState::Hibernated { .. }
    );
    let offline = agent
        .filter(|agent| is_settled && !agent.is_online())
        .map(|agent| {
            let since = Time::from(agent.offline_since);
            format!(
                "agent {} has been offline since {since}; this is the last known state",
                agent.id
            )
        });
    shown.files_kept_until = shown
        .files_kept_until
        .and(state.kept_until(record).map(Time::from));
    if shown.persistent_home
        && let Some(home) = record.home.id().and_then(|id| state.home(&id))
        && home.user_id == Some(record.user_id)
    {
        shown.home = Some(home.name.clone());
    }
    let deadline = agent.and_then(|agent| agent.drain_deadline());
    shown.drain_deadline = if record.state.is_ending() {
        None
    } else {
        deadline.map(Time::from)
    };
    let saves = state.saves_of_session(record).filter(|saves| saves.is_enabled());
    shown.saved_at = saves
        .as_ref()
        .and_then(|saves| Some(saves.restore_point()?.at.into()));
    let files = if record.state.is_ending() {
        None
    } else {
        saves
            .as_ref()
            .and_then(|saves| crate::homes::save_status::note(state, saves))
    };
    let notice = saves.as_ref().and_then(|saves| saves.history.notices.last());
    shown.save_status = files.as_ref().or(notice).cloned();
    if record.state.is_restoring() && record.note.is_none() && files.is_some() {
        // It is the reason for the start that follows.
        shown.reason.clear();
    }
    let files = files.filter(|note| !shown.reason.contains(note));
    let secret = state.lacking_secret(record);
    let drain = shown.drain_deadline.map(|at| {
        let fate = if secret.is_some() {
            "stays, also after"
        } else if record.state.sleep().is_some() {
            "loses its paused programs at"
        } else if !record.options.may_start_elsewhere() {
            "ends at"
        } else if record.options.is_movable() {
            "moves by"
        } else if saves.is_some() {
            "moves with its home, or ends at"
        } else {
            "ends at"
        };
        format!("its agent is being drained: the session {fate} {at}")
    });
    let secret = secret.map(|why| format!("it cannot start again: {why}"));
    for note in offline.into_iter().chain(drain).chain(files).chain(secret) {
        shown.reason = match &*shown.reason {
            "" => note,
            reason => format!("{reason}; {note}"),
        };
        shown.status.message.clone_from(&shown.reason);
    }
    shown
}

fn exit(exit: record::Exit) -> api::SessionExit {
    let mut shown = api::SessionExit::default();
    match exit {
        record::Exit::Code(code) => shown.code = Some(code),
        record::Exit::Signal(signal) => shown.signal = Some(signal),
        record::Exit::OutOfMemory => shown.out_of_memory = true,
        record::Exit::Unhealthy => shown.unhealthy = true,
        record::Exit::OutOfDisk => shown.out_of_disk = true,
        record::Exit::Fenced => shown.fenced = true,
        record::Exit::Removed | record::Exit::Evicted | record::Exit::Unknown => {}
    }
    shown
}

/// Returns the metadata from the agent, with the address of the session inside its runtime.
fn session_metadata(record: &record::Session) -> Value {
    let stored = serde_json::from_str::<Option<Value>>(&record.metadata).unwrap_or_default();
    let mut metadata = stored.unwrap_or_else(|| Map::new().into());
    if let (Some(metadata), Some(address)) = (metadata.as_object_mut(), &record.url) {
        metadata.insert("address".to_owned(), address.as_str().into());
    }
    metadata
}

/// Returns the program of a session, with the changes of its creator and without the variables of its template.
pub(crate) fn program(
    state: &State,
    caller: &AuthenticatedCaller,
    record: &record::Session,
) -> api::SessionProgram {
    // A deleted session may have no manifest.
    let manifest = serde_json::from_str::<Manifest>(&record.manifest.text);
    let mut spec = manifest.map_or_default(|manifest| manifest.spec);
    if !caller.may(state, Permission::ReadSessionVariables(record)) {
        for variable in &mut spec.env {
            variable.value.clear();
        }
    }
    let own = &record.options.chosen.program.env;
    api::SessionProgram {
        image: spec.base_image,
        command: spec.command,
        args: spec.args,
        health_check: spec.health_check,
        env: spec
            .env
            .into_iter()
            .filter(|variable| {
                own.contains(&variable.name) || spec.parameters.iter().any(|it| it.name == variable.name)
            })
            .map(|variable| (variable.name, variable.value))
            .collect(),
        secrets: record.options.chosen.program.secrets.clone(),
    }
}

/// Adds the ports, and the address for browsers, which depends on the domain of this node.
pub(crate) fn with_url(api: &Api, record: &record::Session, mut shown: api::Session) -> api::Session {
    let serves = record.url.is_some()
        || matches!(
            record.state.kind(),
            SessionState::Hibernating | SessionState::Hibernated | SessionState::Waking
        );
    let ports = listed_ports::all(record);
    let has_pages =
        ManifestPort::find(&ports, None).is_some_and(|main| main.app_protocol != AppProtocol::Tcp);
    let ports = ports.into_iter().map(|port| api::SessionPort {
        missing_program: listed_ports::missing_program(record, &port),
        display_name: port.display_name,
        name: port.name,
        container_port: port.container_port,
        protocol: port.protocol,
        app_protocol: port.app_protocol,
    });
    shown.ports = ports.collect();
    let domain = api.browsers().session_domain();
    shown.status.url = if serves && has_pages && !record.state.is_final() {
        domain.map(|domain| domain.url(&record.name, None))
    } else {
        None
    };
    shown
}
