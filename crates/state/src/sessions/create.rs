//! Creates sessions, and places those that wait for capacity.

use arcstr::ArcStr;
use imbl::OrdSet;
use regent_types::{CommandId, Revision, SessionName, TemplateName, UserName};
use serde::{Deserialize, Serialize};

use super::lifecycle::{self, StartCause};
use super::placement::Demand;
use super::requests::release_files;
use super::validate::{check_exclusive, check_span, check_tags};
use super::{exclusive, placement, quota};
use crate::limits::{MAX_PLACED_AT_ONCE, MAX_SESSIONS, MAX_SESSIONS_EACH, MAX_WAITING, MAX_WAITING_EACH};
use crate::outcome::{Applied, Outcome, Rejection, check_revision};
use crate::policy::{Permission, has_limits};
use crate::record::{
    Command, Manifest, Session, SessionFields, SessionOptions, SessionState, Tags, Template, TemplateFields,
    User,
};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::store::txn::Txn;

/// Arguments of [`Operation::CreateSession`](crate::Operation::CreateSession).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct CreateSession {
    pub name: SessionName,
    /// The caller chose the name, not the proposing node. It replaces an ended session of the same owner
    /// and name, and takes over its files.
    pub is_named: bool,
    /// Id for the start command.
    pub command: CommandId,
    /// Owner.
    pub user: UserName,
    pub template: TemplateName,
    /// Manifest with the caller's changes, and the revision of the template that it is based on. Rejected if the template
    /// has changed since. `None` uses the template's manifest.
    pub manifest: Option<(Manifest, Revision)>,
    /// CPU in thousandths of a core [default: the template's].
    pub cpu: Option<u64>,
    /// Memory in bytes [default: the template's].
    pub memory: Option<u64>,
    pub tags: Tags,
    pub options: SessionOptions,
    /// Wait if no agent has capacity. Otherwise the request is rejected.
    pub queue: bool,
}

/// Creates a session, places it on an agent and queues its start command. If no agent has capacity, the session waits
/// or is rejected, as requested.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateSession) -> Applied {
    txn.authorize(Permission::CreateSession(&op.user))?;
    let options = match txn.state().template(&op.template) {
        Some(template) => with_defaults(op.options.clone(), &template.optional),
        None => op.options.clone(),
    };
    let (tags, options) = (txn.share_tags(&op.tags), txn.share_options(&options));
    if txn.actor.client().is_none() {
        return Err(Rejection::Forbidden("only users can create sessions".to_owned()));
    }
    let state = txn.state();
    let user = state.require::<User>(&op.user)?;
    let template = state.require::<Template>(&op.template)?;
    let replaced = match state.session(&op.name) {
        Some(existing) if op.is_named => {
            require_replaceable(state, existing, user)?;
            Some(existing.clone())
        }
        Some(_) => return Err(Rejection::NameTaken(op.name.clone())),
        None => None,
    };
    let (manifest, based_on) = op.manifest.clone().unzip();
    check_revision(template.changed, based_on)?;
    let manifest = manifest.unwrap_or_else(|| template.manifest.clone());
    state.require_absent::<Command>(&op.command)?;
    check_tags(&tags)?;
    if options.is_exclusive() {
        check_exclusive(op.options.optional.on_host_lost, manifest.needs)?;
    }
    check_span("idleTimeout", options.idle_timeout)?;
    check_span("maxSessionDuration", options.max_duration)?;
    let cpu = op.cpu.unwrap_or(template.cpu);
    let memory = op.memory.unwrap_or(template.memory);
    quota::check(state, user, cpu, memory)?;
    let demand = Demand {
        cpu,
        memory,
        options: &options,
        needs: manifest.needs,
    };
    let with_files = match &replaced {
        Some(ended) => placement::agent_with_files(state, ended, &demand, false)?,
        None => None,
    };
    let has_files = with_files.is_some().then_some(true);
    let agent = match with_files.map_or_else(|| placement::choose(state, &demand), Ok) {
        Ok(agent) => Ok(agent),
        Err(reasons) if op.queue => {
            check_waiting_limits(state, user)?;
            Err(placement::no_capacity_reason(&reasons))
        }
        Err(reasons) => return Err(Rejection::NoAgents(reasons)),
    };
    let evicted = match replaced {
        Some(_) => None,
        None => session_to_evict(state, user)?,
    };
    let now = txn.now();
    let session = Session {
        name: op.name.clone(),
        user: user.name.clone(),
        user_id: user.id,
        template: template.name.clone(),
        manifest,
        state: SessionState::Pending { deadline: None },
        reason: ArcStr::new(),
        note: None,
        restarted: false,
        agent: None,
        // Agents ignore commands for generations that they have seen.
        generation: replaced.as_ref().map_or(0, |ended| ended.generation),
        cpu,
        memory,
        tags,
        options,
        url: None,
        metadata: ArcStr::new(),
        created_at: now,
        updated_at: now,
        changed: Revision(0),
        optional: SessionFields {
            has_files,
            ..SessionFields::default()
        },
    };
    if let Some(name) = evicted {
        release_files(txn, &name, None);
        evict(txn, &name);
    } else if replaced.is_some() {
        evict(txn, &op.name);
    }
    let session = match agent {
        Ok(agent) => {
            lifecycle::start_generation(txn, session, agent, op.command.clone(), StartCause::Created)
        }
        Err(reason) => {
            let reason = reason.into();
            txn.put(EventKind::SessionCreated, Session { reason, ..session })
        }
    };
    Ok(session.into())
}

/// Returns the options with the defaults of a template.
fn with_defaults(mut options: SessionOptions, template: &TemplateFields) -> SessionOptions {
    options.persistent_home = options.persistent_home.or(template.persistent_home);
    options.idle_timeout = options.idle_timeout.or(template.idle_timeout);
    let own = &mut options.optional;
    own.restart = own.restart.or(template.restart);
    own.max_restarts = own.max_restarts.or(template.max_restarts);
    own.on_host_lost = own.on_host_lost.or(template.on_host_lost);
    own.exclusive = own.exclusive.or(template.exclusive);
    options
}

/// Rejects a new session unless it may replace the existing one of the same name.
fn require_replaceable(state: &State, existing: &Session, user: &User) -> Result<(), Rejection> {
    if !existing.state.is_final() || existing.user_id != user.id {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Session,
            name: existing.name.to_string(),
        });
    }
    exclusive::require_ended(state, existing)?;
    let is_cleaned_up = state
        .session_commands(&existing.name)
        .all(|command| command.state.is_final());
    if is_cleaned_up {
        return Ok(());
    }
    Err(Rejection::Busy(format!(
        "the previous session {} is still being removed; try again later",
        existing.name
    )))
}

/// Rejects a session that would have to wait if the cluster or the user has too many waiting sessions.
fn check_waiting_limits(state: &State, user: &User) -> Result<(), Rejection> {
    if state.waiting_count() >= MAX_WAITING {
        return Err(Rejection::Busy(format!(
            "{MAX_WAITING} sessions are waiting for capacity, which is the maximum of the cluster; try again later"
        )));
    }
    let own = state.index.waiting_of_user.get(&user.id).map_or(0, OrdSet::len);
    if has_limits(user.role) && own >= MAX_WAITING_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{} has {MAX_WAITING_EACH} sessions waiting for capacity, which is the maximum per user; stop some first",
            user.name
        )));
    }
    Ok(())
}

/// Returns the session to delete for a new one: the one that ended first, if the user or the cluster has reached its
/// maximum.
fn session_to_evict(state: &State, user: &User) -> Result<Option<SessionName>, Rejection> {
    let own = state.index.by_user.get(&user.id).map_or(0, OrdSet::len);
    let is_full = has_limits(user.role) && own >= MAX_SESSIONS_EACH;
    let ended = match state.index.ended_of_user.get(&user.id).filter(|_| is_full) {
        Some(ended) => ended,
        None if state.sessions().len() >= MAX_SESSIONS => &state.index.ended_sessions,
        None => return Ok(None),
    };
    match ended.iter().find(|(_, name)| !state.copy_may_run(name)) {
        Some((_, name)) => Ok(Some(name.clone())),
        None => Err(Rejection::Busy(format!(
            "there are {MAX_SESSIONS} live sessions, which is the maximum of the cluster; stop some, or try again later"
        ))),
    }
}

/// Deletes an ended session and its ended commands.
fn evict(txn: &mut Txn<'_>, name: &SessionName) {
    let commands = txn.state().session_commands(name);
    let ended: Vec<_> = commands
        .filter(|command| command.state.is_final())
        .map(|command| command.id.clone())
        .collect();
    for id in ended {
        txn.remove::<Command>(EventKind::CommandDeleted, &id, "");
    }
    txn.remove::<Session>(EventKind::SessionDeleted, name, "");
}

/// Tries to place waiting sessions in the given order.
pub(crate) fn place_queued(txn: &mut Txn<'_>, waiting: &[(SessionName, CommandId)]) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut placed = 0;
    for (name, command) in waiting.iter().take(MAX_PLACED_AT_ONCE) {
        let state = txn.state();
        let session = state.session(name).filter(|session| session.is_queued());
        let Some(session) = session.filter(|_| state.command(command).is_none()).cloned() else {
            continue;
        };
        placed += u64::from(lifecycle::place(txn, &session, command.clone(), false));
    }
    Ok(Outcome::Count(placed))
}
