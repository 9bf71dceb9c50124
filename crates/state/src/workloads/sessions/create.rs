//! Creates sessions, and places those that wait for capacity.

use std::sync::Arc;

use arcstr::ArcStr;
use imbl::OrdSet;
use regent_types::{AgentId, CommandId, Principal, Revision, SessionId, SessionName, TemplateName, UserName};
use serde::{Deserialize, Serialize};

use super::exclusive::{self, PreviousAgent};
use super::lifecycle::{self, StartCause};
use super::placement::{self, Demand};
use super::requests::{evict, make_room};
use super::validate::check_tags;
use super::{admission, quota, resolve};
use crate::limits::{MAX_PLACED_AT_ONCE, MAX_WAITING, MAX_WAITING_EACH};
use crate::outcome::{Applied, Outcome, Rejection, check_revision};
use crate::policy::{Permission, has_limits, owner_may};
use crate::record::{
    Choices, Command, Manifest, SecretOwner, Session, SessionHome, SessionOptions, SessionState, Tags,
    Template, User,
};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;
use crate::workloads::homes::claim::{self, Claim};

/// Arguments of [`Operation::CreateSession`](crate::Operation::CreateSession).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct CreateSession {
    pub name: SessionName,
    /// The caller chose the name, not the proposing node. It can replace an ended session of that name.
    pub is_named: bool,
    /// Id for the start command.
    pub command: CommandId,
    /// Owner.
    pub user: UserName,
    pub template: TemplateName,
    /// Manifest with the caller's changes, and the revision of the template that it is based on. Rejected if the template
    /// has changed since. `None` uses the template's manifest.
    pub manifest: Option<(Manifest, Revision)>,
    pub tags: Tags,
    pub choices: Choices,
    /// Wait if no agent has capacity. Otherwise the request is rejected [default: as the template says].
    pub queue: Option<bool>,
}

/// Creates a session, places it on an agent and queues its start command. If no agent has capacity, the session waits
/// or is rejected, as requested.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateSession) -> Applied {
    txn.authorize(Permission::CreateSession(&op.user))?;
    if txn.actor.client().is_none() {
        return Err(Rejection::Forbidden("only users can create sessions".to_owned()));
    }
    let user = &txn.state().require::<User>(&op.user)?.clone();
    if !op.choices.program.secrets.is_empty() {
        let owner = SecretOwner::User(user.id, user.name.clone());
        txn.authorize(Permission::ManageSecrets(&owner))?;
    }
    let template = &require_template(txn, &op.template, user)?;
    let options = Arc::new(resolve::options(template, user, &op.choices)?);
    let tags = op.tags.clone();

    let state = txn.state();
    let name = name_for(state, op, user, &options)?;
    let replaced = match state.session(&name) {
        Some(existing) if op.is_named || name != op.name => {
            require_replaceable(state, existing, user)?;
            Some(existing.clone())
        }
        Some(_) => return Err(Rejection::NameTaken(name)),
        None => None,
    };
    if state
        .origin(&name)
        .is_some_and(|origin| origin.user_id != user.id)
    {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Session,
            name: name.to_string(),
        });
    }

    let manifest = manifest_for(op, template)?;
    state.require_absent::<Command>(&op.command)?;
    check_tags(&tags)?;
    quota::check_new(state, user, &options)?;

    let now = txn.now();
    let mut session = Session {
        name,
        id: SessionId(txn.revision().0),
        user: user.name.clone(),
        user_id: user.id,
        template: template.name.clone(),
        manifest,
        state: SessionState::Pending { deadline: None },
        reason: ArcStr::new(),
        note: None,
        restarted: false,
        agent: None,
        generation: 0,
        started: Revision(0),
        home: SessionHome::Released,
        reserved: options.reservation(),
        tags,
        options,
        url: None,
        metadata: ArcStr::new(),
        created_at: now,
        updated_at: now,
        changed: Revision(0),
        history: None,
        is_deleted: false,
        drain_deadline: None,
    };

    admission::require_startable(state, &session, None)?;
    let own_predecessor = replaced.as_deref().filter(|ended| ended.user_id == user.id);
    let home = claim::select(state, &session, user, own_predecessor)?;
    let disk = quota::check_disk(state, user, &session, &home)?;
    if disk != session.options.disk {
        Arc::make_mut(&mut session.options).disk = disk;
    }
    let agent = match placement::choose(state, &Demand::requested(&session, &home)) {
        Ok(agent) => Ok(agent),
        Err(reasons) if op.queue.unwrap_or(template.settings.queues) => {
            check_waiting_limits(state, user)?;
            Err(placement::no_capacity_reason(&reasons))
        }
        Err(reasons) => return Err(Rejection::NoAgents(reasons)),
    };

    // This check comes last, because it deletes ended sessions if it passes.
    make_room(txn, &session)?;
    if replaced.is_some() {
        evict(txn, &session.name);
    }
    Ok(start_or_queue(txn, session, home, agent, &op.command).into())
}

/// Stores a new session with its home. `agent` is the agent on which it starts, or the reason why it waits.
fn start_or_queue(
    txn: &mut Txn<'_>,
    mut session: Session,
    home: Claim,
    agent: Result<AgentId, String>,
    command: &CommandId,
) -> Arc<Session> {
    let note = match &home {
        Claim::New => "",
        Claim::Recorded(home) if session.options.binds_home && home.template != session.template => {
            "from now on, no other template can use its home; `regent home export` still gives you the files"
        }
        Claim::Recorded(home) if !home.is_temporary() => "",
        Claim::Temporary(..) | Claim::Recorded(_) => {
            "took over the files of the previous session of this name"
        }
    };
    claim::take(txn, &mut session, home);
    match agent {
        Ok(agent) => {
            lifecycle::start_generation(txn, session, agent, command.clone(), StartCause::Created(note))
        }
        Err(reason) => {
            let reason = reason.into();
            txn.put(EventKind::SessionCreated, Session { reason, ..session })
        }
    }
}

/// Returns the manifest of a new session. Rejects a request that was prepared from an older version of the template.
fn manifest_for(op: &CreateSession, template: &Template) -> Result<Manifest, Rejection> {
    if let Some((manifest, based_on)) = &op.manifest {
        check_revision(template.changed, Some(*based_on))?;
        return Ok(manifest.clone());
    }
    if template.settings.has_parameters {
        // The proposing node has not filled in the parameters, so it has seen an older template. Revision 0 stands for that.
        check_revision(template.changed, Some(Revision(0)))?;
    }
    Ok(template.manifest.clone())
}

/// Returns a template that the owner of a new session may use. It does not exist for a caller who may not use it.
pub(super) fn require_template(
    txn: &Txn<'_>,
    name: &TemplateName,
    owner: &User,
) -> Result<Arc<Template>, Rejection> {
    let template = txn.state().require::<Template>(name)?;
    let permission = Permission::UseTemplate(template);
    let user = &owner.name;
    if owner_may(txn.state(), &Principal::User(user.clone()), permission) {
        Ok(template.clone())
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

/// Returns the name of a new session. An agent of `StreamSpace` finds a home only under the name of its previous session.
fn name_for(
    state: &State,
    op: &CreateSession,
    user: &User,
    options: &SessionOptions,
) -> Result<SessionName, Rejection> {
    let home = options
        .home
        .as_ref()
        .and_then(|name| state.home_named(user.id, name));
    let Some(home) = home.filter(|home| state.session_in(home).is_none()) else {
        return Ok(op.name.clone());
    };
    match claim::name_on_streamspace(state, home) {
        Some(name) if !op.is_named => Ok(name),
        Some(name) if name != op.name => Err(Rejection::WrongState(format!(
            "the agent of home {} knows it only by the session name {name}; use that name, or another home",
            home.name
        ))),
        Some(_) | None => Ok(op.name.clone()),
    }
}

/// Rejects a new session unless it may replace the existing one of the same name.
fn require_replaceable(state: &State, existing: &Session, user: &User) -> Result<(), Rejection> {
    let is_free = existing.user_id == user.id || existing.is_deleted || state.owner_of(existing).is_none();
    if !existing.state.is_final() || !is_free {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Session,
            name: existing.name.to_string(),
        });
    }
    exclusive::require_ended(state, existing)
}

/// Rejects a session that would have to wait if the cluster or the user has too many waiting sessions.
pub(super) fn check_waiting_limits(state: &State, user: &User) -> Result<(), Rejection> {
    if state.waiting_count() >= MAX_WAITING {
        return Err(Rejection::Busy(format!(
            "{MAX_WAITING} sessions are waiting for capacity, which is the maximum of the cluster; try again later"
        )));
    }
    let own = state.index.waiting_of_user.get(&user.id).map_or(0, OrdSet::len);
    if has_limits(user.role) && own >= MAX_WAITING_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{} has {MAX_WAITING_EACH} sessions waiting for capacity, which is the maximum per user; delete some first",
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
        let Some(session) = state.session(name).cloned() else {
            continue;
        };
        if !session.waits_for_room() || state.command(command).is_some() {
            continue;
        }
        if lifecycle::place(txn, &session, command.clone(), PreviousAgent::Await) {
            placed += 1;
        }
    }
    Ok(Outcome::Count(placed))
}
