//! Creates sessions, and places those that wait for capacity.

use arcstr::ArcStr;
use imbl::OrdSet;
use regent_types::{CommandId, Principal, Revision, SessionName, TemplateName, UserName};
use serde::{Deserialize, Serialize};

use super::lifecycle::{self, StartCause};
use super::placement::Demand;
use super::requests::{evict, make_room};
use super::validate::{check_exclusive, check_span, check_tags};
use super::{exclusive, placement, quota};
use crate::limits::{MAX_PLACED_AT_ONCE, MAX_WAITING, MAX_WAITING_EACH};
use crate::outcome::{Applied, Outcome, Rejection, check_revision};
use crate::policy::{Permission, exclusion, has_limits, owner_may};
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
    let template = require_template(txn, &op.template, user)?;
    let replaced = match state.session(&op.name) {
        Some(existing) if op.is_named => {
            require_replaceable(state, existing, user)?;
            require_files_transferable(state, existing, template)?;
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
        user: &user.name,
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
    make_room(txn, &session)?;
    if replaced.is_some() {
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

/// Returns a template that the owner of a new session may use. It does not exist for a caller who may not use it.
fn require_template<'a>(
    txn: &'a Txn<'_>,
    name: &TemplateName,
    owner: &User,
) -> Result<&'a Template, Rejection> {
    let template = txn.state().require::<Template>(name)?;
    let (permission, user) = (Permission::UseTemplate(template), &owner.name);
    if owner_may(txn.state(), &Principal::User(user.clone()), permission) {
        Ok(template)
    } else if txn.may(permission) {
        Err(Rejection::Forbidden(format!(
            "template {name} is reserved, and not for user {user}"
        )))
    } else {
        Err(Rejection::NotFound {
            noun: RecordKind::Template,
            name: name.to_string(),
        })
    }
}

/// Rejects a session that would take over files which its owner may not read, or may not write.
fn require_files_transferable(state: &State, ended: &Session, template: &Template) -> Result<(), Rejection> {
    let is_closed = || {
        !state.allows_exec(ended)
            || template.optional.allow_exec == Some(false)
            || exclusion(state, ended, None).is_some()
    };
    if ended.has_files() && ended.template != template.name && is_closed() {
        return Err(Rejection::WrongState(format!(
            "the files of session {} cannot pass from template {} to {}, because one of them is restricted; stop the \
             session first, which deletes them",
            ended.name, ended.template, template.name
        )));
    }
    Ok(())
}

/// Returns the options with the defaults and the rules of a template.
fn with_defaults(mut options: SessionOptions, template: &TemplateFields) -> SessionOptions {
    options.persistent_home = options.persistent_home.or(template.persistent_home);
    options.idle_timeout = options.idle_timeout.or(template.idle_timeout);
    let own = &mut options.optional;
    own.restart = own.restart.or(template.restart);
    own.max_restarts = own.max_restarts.or(template.max_restarts);
    own.on_host_lost = own.on_host_lost.or(template.on_host_lost);
    own.exclusive = own.exclusive.or(template.exclusive);
    own.allow_exec = template.allow_exec;
    own.is_restricted = template.allowed.is_some().then_some(true);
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
