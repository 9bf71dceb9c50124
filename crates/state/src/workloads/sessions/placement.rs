//! Selects the agent for a start, a wake, an update or a move.
//!
//! This happens when the operation is evaluated, so capacity cannot be assigned twice. A suitable agent is open to the
//! owner, eligible, online, healthy, matches the constraints (platform, region, labels), can run the template, and has enough
//! capacity. Of those, the least loaded one is selected that has not missed a heartbeat. A session with files runs only where
//! they are, unless they are saved and can follow it. On its own agent, a session needs only the room that it does not hold yet.
//!
//! - [`choose`] decides from the session's files which agents are considered.
//! - [`choose_among`] takes the least loaded of those for which [`obstacle`] finds nothing.
//! - [`choose_again`] and [`choose_for_wake`] apply the rules of exclusive sessions before they call [`choose`].
//! - [`choose_for_home`] places a saved home that has no session.

use std::sync::Arc;

use regent_types::AgentId;

use self::obstacle::{Obstacle, incompatibility, mismatch, missing_capacity, other_folder, unsuitability};
use super::exclusive::PreviousAgent;
use super::{loss_policy, quota};
use crate::limits::{MAX_PLACEMENT_REASONS, MAX_PROMISED, MAX_PROMISED_EACH, cut};
use crate::policy::{confinement, may_run_on};
use crate::record::{
    Agent, Files, Isolation, Needs, SaveProfile, Saves, Session, SessionHome, SessionOptions, Sleep, Usage,
};
use crate::state::State;
use crate::store::index::load::Load;
use crate::workloads::homes::claim::{Claim, Place};
use crate::workloads::homes::saves::SavedHome;

mod catalogue;
pub(crate) mod drift;
mod obstacle;

/// Everything that a session needs from its agent.
pub(super) struct Demand<'a> {
    session: &'a Session,
    home: &'a Claim,
    /// The session may start with an empty home if the place of its files cannot run it.
    may_leave_files: bool,
    /// A user asks for the room now. It then goes to the queued sessions of other users first.
    is_requested: bool,
    /// A paused program continues. It needs its own agent, and nothing of that but room.
    is_resumed: bool,
    /// Number of agents for which a refusal gives the reason.
    max_reasons: usize,
}

impl<'a> Demand<'a> {
    /// Returns the demand of a session that needs its files.
    pub(super) fn new(session: &'a Session, home: &'a Claim) -> Self {
        Self {
            session,
            home,
            may_leave_files: false,
            is_requested: false,
            is_resumed: false,
            max_reasons: MAX_PLACEMENT_REASONS,
        }
    }

    /// Returns the demand of a session that a user creates, updates, or restarts without holding its room.
    pub(super) fn requested(session: &'a Session, home: &'a Claim) -> Self {
        Self {
            is_requested: true,
            ..Self::new(session, home)
        }
    }

    /// Returns the demand of a session that has left its agent. A movable one does not wait for a temporary home.
    pub(super) fn moving(session: &'a Session, home: &'a Claim) -> Self {
        let may_leave_files = session.options.is_movable() && !session.options.has_persistent_home();
        Self {
            may_leave_files,
            ..Self::new(session, home)
        }
    }

    /// Returns the demand of a session that is queued, or is about to wake.
    fn waiting(state: &State, session: &'a Session, home: &'a Claim) -> Self {
        let holder = home.place().and_then(|place| state.agent(place.agent));
        let has_to_move = match session.state.sleep() {
            Some(_) => holder.is_none_or(|agent| agent.is_lost || agent.is_draining()),
            None => session.restarted,
        };
        let mut demand = if has_to_move {
            Self::moving(session, home)
        } else {
            Self::new(session, home)
        };
        demand.is_resumed = session.state.sleep() == Some(Sleep::Paused);
        demand
    }
}

/// Returns the agent for a session, or the reason for each agent why it is unsuitable (at most [`MAX_PLACEMENT_REASONS`]).
pub(super) fn choose(state: &State, demand: &Demand<'_>) -> Result<AgentId, Vec<(AgentId, String)>> {
    if demand.is_resumed
        && let Some(own) = demand.session.agent.as_ref().and_then(|id| state.agent(id))
    {
        return match obstacle(state, own, demand) {
            None => Ok(own.id.clone()),
            Some(why) => Err(vec![(
                own.id.clone(),
                format!("has the paused program, but {why}"),
            )]),
        };
    }
    let Some(place) = demand.home.place() else {
        return choose_among(state, demand, &|_| true);
    };

    // Prefer the agent that has the files, unless a restore of the home has failed there.
    let holder = state.agent(place.agent).filter(|agent| place.includes(agent));
    let holder_obstacle = holder.and_then(|agent| obstacle(state, agent, demand));
    let saves = demand.home.saves(state);
    let has_failed_restore = saves
        .as_ref()
        .is_some_and(|saves| saves.transfer.failed_targets.contains(place.agent));
    if holder.is_some() && holder_obstacle.is_none() && !has_failed_restore {
        return Ok(place.agent.clone());
    }

    // Files are not left behind on an unhealthy machine, because it is not lost. Another user may only have filled its disk.
    let mut may_leave = demand.may_leave_files && !matches!(holder_obstacle, Some(Obstacle::Unhealthy));

    // A saved home follows the session if its final save exists, or if the writer is online to make that save.
    if let Some(saves) = saves {
        let is_final = saves.is_final() || holder.is_none_or(|writer| is_given_up(state, writer, demand));
        let can_follow = if is_final {
            saves.history.latest.is_some()
        } else {
            holder.is_some_and(|writer| writer.is_online())
        };
        let is_confined = matches!(demand.home, Claim::Recorded(home) if confinement(state, home).is_some());
        // A wake would take room elsewhere, and wait there for files that do not come.
        let is_held_back = demand.session.state.sleep().is_some() && !is_final && is_save_failing(&saves);
        if let Some(why) = unsaved_files_keep(state, demand, &saves) {
            return Err(vec![(saves.writer.clone(), why)]);
        }
        if can_follow && !is_confined && !is_held_back {
            return choose_target(state, demand, &saves);
        }
        // While a further save can come, the session waits instead of starting with an empty home.
        if !is_final {
            may_leave = false;
        }
    }

    // The files stay where they are. The session starts either without them, or on an agent that can reach them.
    if !place.is_binding || may_leave {
        return choose_among(state, demand, &|_| true);
    }
    choose_among(state, demand, &|agent| place.includes(agent)).map_err(|reasons| explain(place, reasons))
}

/// Returns why a session must not move: its last save lacks files, and its agent lacks nothing but room or a constraint.
fn unsaved_files_keep(state: &State, demand: &Demand<'_>, saves: &Saves) -> Option<String> {
    let is_partial = saves.history.latest.as_ref().is_some_and(|save| save.is_partial);
    if !is_partial || !saves.is_ready_on(&saves.writer) {
        return None;
    }
    let writer = state.agent(&saves.writer)?;
    if !writer.is_online() || !writer.is_in_service() || writer.is_broken() || writer.is_shutting_down {
        return None;
    }
    let obstacle = obstacle(state, writer, demand)?;
    Some(format!(
        "{obstacle}. The home cannot leave it, because no save has these files: {}",
        saves.history.skipped
    ))
}

/// Returns why a session that waits for its home on another agent must not get it. The final save can reveal that.
pub(super) fn unsaved_files_keep_waiting(state: &State, session: &Session, saves: &Saves) -> Option<String> {
    if session.agent.as_ref() == Some(&saves.writer) {
        return None;
    }
    unsaved_files_keep(state, &Demand::new(session, &Claim::of(state, session)), saves)
}

/// Returns an agent that can restore the home of a session, preferably the current target. Agents with failing restores take
/// turns once no other one is left.
fn choose_target(
    state: &State,
    demand: &Demand<'_>,
    saves: &Saves,
) -> Result<AgentId, Vec<(AgentId, String)>> {
    let target = saves.target().and_then(|target| state.agent(&target.agent));
    let target = target.filter(|agent| obstacle(state, agent, demand).is_none());
    let mut avoided = saves.transfer.failed_targets.as_slice();
    loop {
        let is_able = |agent: &Agent| {
            can_restore(agent, saves, demand.session.options.has_persistent_home())
                && !avoided.contains(&agent.id)
        };
        if let Some(target) = target
            && is_able(target)
        {
            return Ok(target.id.clone());
        }
        // The figures for the disks are rough, so a restore is still tried if the home fits nowhere.
        let has_room = |agent: &Agent| is_able(agent) && state.has_room_for_home(agent, saves);
        let chosen =
            choose_among(state, demand, &has_room).or_else(|_| choose_among(state, demand, &is_able));
        if chosen.is_ok() || avoided.is_empty() {
            return chosen;
        }
        // No agent is left, so admit the one whose failure is the oldest.
        avoided = &avoided[1..];
    }
}

/// Returns true if a session does not wait for the unsaved changes on an offline writer.
fn is_given_up(state: &State, writer: &Agent, demand: &Demand<'_>) -> bool {
    if writer.is_online() {
        return false;
    }
    let session = demand.session;
    let is_new = session.state.is_final() || session.generation == 0;
    if is_new {
        return writer.is_lost;
    }
    // Only `hosts` decides that a session leaves an offline agent.
    if session.agent.as_ref() == Some(&writer.id) {
        return false;
    }
    // An exclusive session has left the writer without a confirmed stop. `choose_again` has already decided not to wait.
    if session.options.is_exclusive() && session.host_grant().is_some_and(|grant| !grant.has_ended) {
        return true;
    }
    // Any other session, such as one that a drain has stopped, waits as long as it would have waited on the writer.
    writer.is_lost && loss_policy::gives_up_changes(state, session)
}

fn is_save_failing(saves: &Saves) -> bool {
    !saves.is_final() && saves.jobs.errors.contains_key(&saves.writer)
}

fn can_restore(agent: &Agent, saves: &Saves, is_persistent: bool) -> bool {
    let has_stuck_copy =
        saves.old_copies.contains_key(&agent.id) && saves.jobs.errors.contains_key(&agent.id);
    agent.can_save(is_persistent)
        && !has_stuck_copy
        && saves.profile.is_container == (agent.capabilities.isolation == Some(Isolation::Container))
}

/// Returns an agent for a home without a session: one that could run its last session, whatever its load is.
pub(super) fn choose_for_home(state: &State, home: &SavedHome) -> Option<AgentId> {
    let saves = &home.saves;
    if confinement(state, &home.record).is_some() {
        return None;
    }
    let SaveProfile { placement, needs, .. } = &saves.profile;
    let owner = state
        .user(&home.record.user)
        .filter(|user| Some(user.id) == home.record.user_id);
    let is_able = |agent: &&Arc<Agent>| {
        let is_allowed = owner.map_or(agent.allowed.is_none(), |owner| may_run_on(owner, agent));
        if !is_allowed || !can_restore(agent, saves, !home.record.is_temporary()) {
            return false;
        }
        let why = unsuitability(state, agent, placement)
            .or_else(|| other_folder(agent, state.agent(&saves.writer)?, placement))
            .or_else(|| incompatibility(agent, *needs));
        if agent.id == saves.writer {
            // The writer may keep its home although it is cordoned or low on disk space.
            matches!(why, None | Some(Obstacle::Cordoned))
        } else {
            why.is_none() && agent.problem().is_none()
        }
    };

    // Keep the current target if possible. That spares the leader's timer a search through all agents.
    let failed_targets = &saves.transfer.failed_targets;
    if let Some(target) = saves.target()
        && !failed_targets.contains(&target.agent)
        && let Some(agent) = state.agent(&target.agent)
        && is_able(&agent)
    {
        return Some(agent.id.clone());
    }

    // Prefer agents without a failed restore, or else with the oldest failure; then the writer; then room; then the fewest saved homes.
    let rank = |agent: &&Arc<Agent>| {
        let failure = failed_targets.iter().position(|failed| *failed == agent.id);
        let homes = state.index.saves_of_agent.get(&agent.id).map(imbl::OrdSet::len);
        let lacks_room = !state.has_room_for_home(agent, saves);
        (failure, agent.id != saves.writer, lacks_room, homes)
    };
    let best = state.agents().values().filter(is_able).min_by_key(rank)?;
    Some(best.id.clone())
}

/// Adds to the reasons why only these agents were considered.
fn explain(place: Place<'_>, mut reasons: Vec<(AgentId, String)>) -> Vec<(AgentId, String)> {
    if reasons.is_empty() {
        let why = match place.storage {
            Some(storage) => format!("no agent has storage {storage} any more"),
            None => "the agent was deleted; register it again, or use another home".to_owned(),
        };
        reasons.push((place.agent.clone(), why));
    }
    for (_, why) in &mut reasons {
        *why = format!("has the files of the session, but cannot run it: {why}");
    }
    reasons
}

/// Returns the least loaded suitable agent. An agent that has missed a heartbeat is chosen only if no other one is suitable.
fn choose_among(
    state: &State,
    demand: &Demand<'_>,
    is_considered: &dyn Fn(&Agent) -> bool,
) -> Result<AgentId, Vec<(AgentId, String)>> {
    let by_load = state
        .index
        .by_load
        .iter()
        .filter_map(|Load { agent, .. }| state.agent(agent));
    let mut suitable = by_load
        .filter(|agent| is_considered(agent) && obstacle(state, agent, demand).is_none())
        .peekable();
    let first = suitable.peek().copied();
    match suitable.find(|agent| !agent.is_silent).or(first) {
        Some(agent) => Ok(agent.id.clone()),
        None => Err(state
            .agents()
            .values()
            .filter(|agent| is_considered(agent))
            .take(demand.max_reasons)
            .map(|agent| {
                let why = obstacle(state, agent, demand).map(|why| why.to_string());
                (agent.id.clone(), why.unwrap_or_default())
            })
            .collect()),
    }
}

/// Returns the agent for a waiting session, or the reason why it must keep waiting.
///
/// An exclusive session waits for the end of its previous copy, and then prefers the agent that has its files.
pub(super) fn choose_again(
    state: &State,
    session: &Session,
    previous_agent: PreviousAgent,
) -> Result<AgentId, String> {
    let home = Claim::of(state, session);
    choose_for_waiting(state, &Demand::waiting(state, session, &home), previous_agent)
}

/// Returns the agent for a wake that a user requests, or the reason why it must wait.
pub(super) fn choose_for_wake(state: &State, session: &Session) -> Result<AgentId, String> {
    let home = Claim::of(state, session);
    let demand = Demand {
        is_requested: true,
        ..Demand::waiting(state, session, &home)
    };
    choose_for_waiting(state, &demand, PreviousAgent::Await)
}

impl State {
    /// Returns the reason why a session waits for room now. The one in its record is from the last attempt.
    pub fn waiting_reason(&self, session: &Session) -> Option<String> {
        if !session.waits_for_room() {
            return None;
        }
        choose_again(self, session, PreviousAgent::Await).err()
    }

    /// Returns the oldest of these waiting sessions that an agent can run now. They must have the same owner.
    pub fn first_placeable<'a>(
        &self,
        waiting: impl Iterator<Item = &'a Arc<Session>>,
    ) -> Option<&'a Arc<Session>> {
        // Scripts queue thousands of equal sessions, so skip those that equal the last refused one.
        let mut refused = None;
        let has_streamspace =
            std::cell::LazyCell::new(|| self.agents().values().any(|agent| agent.is_streamspace()));
        for session in waiting {
            let key = PlacementKey::of(session);
            if key.is_some() && key == refused {
                continue;
            }
            if choose_without_reasons(self, session).is_some() {
                return Some(session);
            }
            // An agent of StreamSpace can refuse a session for its name, which is not part of the key.
            let applies_to_equals = key.is_some() && !*has_streamspace;
            refused = if applies_to_equals { key } else { None };
        }
        None
    }
}

/// Values that decide the placement of a new session without files, apart from its owner.
#[derive(PartialEq)]
struct PlacementKey {
    /// Compared by address, because sessions with equal options share them.
    options: *const SessionOptions,
    needs: Needs,
}

impl PlacementKey {
    /// Returns `None` for a session whose placement can also depend on its files or on an earlier copy.
    fn of(session: &Session) -> Option<Self> {
        if session.generation != 0 || !matches!(session.home, SessionHome::Temporary(_, Files::None)) {
            return None;
        }
        Some(Self {
            options: Arc::as_ptr(&session.options),
            needs: session.manifest.needs,
        })
    }
}

/// Returns the agent that a waiting session would get now, without the cost of listing why each agent refuses it.
fn choose_without_reasons(state: &State, session: &Session) -> Option<AgentId> {
    let home = Claim::of(state, session);
    let demand = Demand {
        max_reasons: 0,
        ..Demand::waiting(state, session, &home)
    };
    choose_for_waiting(state, &demand, PreviousAgent::Await).ok()
}

fn choose_for_waiting(
    state: &State,
    demand: &Demand<'_>,
    previous_agent: PreviousAgent,
) -> Result<AgentId, String> {
    let Demand { session, home, .. } = demand;
    // A queued wake holds no part of the quota, so the owner may have used that up in the meantime.
    if session.state.sleep().is_some() && quota::check_growth(state, session).is_err() {
        return Err(format!("waiting for room in the quota of {}", session.user));
    }
    if let Some(lease) = state.lease_of_copy(session) {
        return Err(format!(
            "waiting for the expiry of lease {}, because the previous copy may still run",
            lease.name
        ));
    }

    // An exclusive session returns to its previous agent if possible.
    if let Some(previous) = session.host_grant().and_then(|grant| state.agent(&grant.agent)) {
        let has_files = home.saves(state).is_none_or(|saves| {
            saves.writer == previous.id && !saves.transfer.failed_targets.contains(&previous.id)
        });
        if has_files && obstacle(state, previous, demand).is_none() {
            return Ok(previous.id.clone());
        }
        let is_revoked = state
            .host_lease(&previous.id)
            .is_some_and(|lease| lease.is_revoked());
        let may_come_back = is_revoked || previous.host_lost_at().is_some();
        if previous_agent == PreviousAgent::Await && may_come_back {
            return Err(format!(
                "waiting for agent {}, or for its host timeout",
                previous.id
            ));
        }
    }
    choose(state, demand).map_err(|reasons| no_capacity_reason(&reasons))
}

/// Returns true if the agent could run a session that waits for capacity.
pub(super) fn fits(state: &State, session: &Session, agent: &AgentId) -> bool {
    let home = Claim::of(state, session);
    (state.agent(agent))
        .is_some_and(|agent| obstacle(state, agent, &Demand::waiting(state, session, &home)).is_none())
}

/// Returns true if the agent has the capacity for a session, whatever else it lacks.
pub(super) fn has_room(state: &State, session: &Session, agent: &AgentId) -> bool {
    state
        .agent(agent)
        .is_some_and(|agent| missing_capacity(agent, needed_on(agent, session)).is_none())
}

/// Returns the room that an agent has to add for a session.
fn needed_on(agent: &Agent, session: &Session) -> Usage {
    if session.agent.as_ref() == Some(&agent.id) {
        session.missing_room()
    } else {
        session.options.reservation().into()
    }
}

/// Returns the most fundamental reason why the agent cannot run the session.
fn obstacle<'a>(state: &State, agent: &'a Agent, demand: &Demand<'a>) -> Option<Obstacle<'a>> {
    let session = demand.session;
    // Check the reservation first, so that the reasons reveal nothing else about a reserved agent.
    if agent.allowed.is_some()
        && !state
            .user(&session.user)
            .is_some_and(|user| may_run_on(user, agent))
    {
        return Some(Obstacle::Reserved);
    }
    if demand.is_resumed {
        return missing_room(state, agent, demand);
    }
    let placement = &session.options.placement;
    let unsuitable = match unsuitability(state, agent, placement) {
        Some(Obstacle::Cordoned | Obstacle::Draining) if may_stay(state, agent, demand) => {
            mismatch(agent, placement)
        }
        other => other,
    };
    let previous = demand.home.place().and_then(|place| state.agent(place.agent));
    unsuitable
        .or_else(|| other_folder(agent, previous?, placement))
        .or_else(|| missing_disk(state, agent, demand))
        .or_else(|| incompatibility(agent, session.manifest.needs))
        .or_else(|| missing_watchdog(state, agent, &session.options))
        .or_else(|| missing_storage(state, agent, demand))
        .or_else(|| foreign_volume(state, agent, demand))
        .or_else(|| missing_room(state, agent, demand))
}

/// Returns true if a wake or an update may use an agent that takes no new sessions, because the session is not new there. In a
/// drain, that holds only for files that cannot leave, until the deadline; and while their save fails, so that the
/// owner can remove the cause.
fn may_stay(
    state: &State,
    agent: &Agent,
    Demand {
        session,
        home,
        is_requested,
        ..
    }: &Demand<'_>,
) -> bool {
    let is_update = *is_requested && session.generation > 0 && !session.state.is_final();
    let has_files = home.place().is_some_and(|place| *place.agent == agent.id);
    if !has_files || !(is_update || session.state.sleep().is_some()) {
        return false;
    }
    if !agent.is_draining() || home.saves(state).is_some_and(|saves| is_save_failing(&saves)) {
        return true;
    }
    !home.can_follow(state)
        && !session.options.is_movable()
        && agent.drain_deadline().is_none_or(|at| state.now() < at.0)
}

fn missing_room(state: &State, agent: &Agent, demand: &Demand<'_>) -> Option<Obstacle<'static>> {
    let session = demand.session;
    missing_capacity(agent, needed_on(agent, session))
        .or_else(|| (demand.is_requested && is_promised(state, agent, session)).then_some(Obstacle::Promised))
}

/// Returns true if a session would take room that the leader is about to give to a queued session of another user.
fn is_promised(state: &State, agent: &Agent, session: &Session) -> bool {
    let others = state
        .waiting_by_user()
        .filter(|(user, _)| *user != session.user_id);
    let oldest = others.flat_map(|(_, queue)| queue.take(MAX_PROMISED_EACH));
    oldest.take(MAX_PROMISED).any(|waiting| {
        let both = needed_on(agent, session).plus(needed_on(agent, waiting));
        let has_room_for_both = missing_capacity(agent, both).is_none();
        !has_room_for_both
            && fits(state, waiting, &agent.id)
            && choose_without_reasons(state, waiting).is_some_and(|chosen| chosen == agent.id)
    })
}

/// An agent that is low on disk space takes no new homes, unless its trash can give way. An agent of `StreamSpace` cannot enforce
/// a disk limit.
fn missing_disk(state: &State, agent: &Agent, demand: &Demand<'_>) -> Option<Obstacle<'static>> {
    let has_files = || {
        demand
            .home
            .place()
            .is_some_and(|place| place.is_binding && place.includes(agent))
    };
    if agent.problem().is_some() && !has_files() && !state.is_freeing_disk(&agent.id) {
        return Some(Obstacle::LowOnDisk);
    }
    (demand.session.options.disk.is_some() && agent.is_streamspace())
        .then_some(Obstacle::CannotEnforce("disk"))
}

/// An exclusive session needs a watchdog, and a lease that can be renewed.
fn missing_watchdog(state: &State, agent: &Agent, options: &SessionOptions) -> Option<Obstacle<'static>> {
    if !options.is_exclusive() {
        None
    } else if agent.boot_id.is_empty() {
        Some(Obstacle::NoWatchdog)
    } else {
        state
            .host_lease(&agent.id)?
            .is_revoked()
            .then_some(Obstacle::HostLeaseRevoked)
    }
}

/// A persistent home can move only if it is saved, or on shared storage.
fn missing_storage(
    state: &State,
    agent: &Agent,
    Demand { session, home, .. }: &Demand<'_>,
) -> Option<Obstacle<'static>> {
    let home_must_move = session.options.is_movable() && session.options.has_persistent_home();
    let is_saved = || state.would_save(agent, &session.template, true) || home.saves(state).is_some();
    (home_must_move && agent.capabilities.shared_storage.is_none() && !is_saved())
        .then_some(Obstacle::SharedStorage)
}

/// An agent of `StreamSpace` would give the session the volume of an earlier one of its name.
fn foreign_volume(state: &State, agent: &Agent, demand: &Demand<'_>) -> Option<Obstacle<'static>> {
    if !agent.is_streamspace() {
        return None;
    }
    state
        .homes_of_agent(&agent.id)
        .any(|home| home.session == demand.session.name && Some(home.id) != demand.home.recorded_id())
        .then_some(Obstacle::NameHasVolume)
}

/// Returns the reason of a session that waits for capacity.
pub(super) fn no_capacity_reason(reasons: &[(AgentId, String)]) -> String {
    cut(format!("waiting for capacity: {}", describe(reasons)))
}

/// Returns the reasons in one line.
pub(crate) fn describe(reasons: &[(AgentId, String)]) -> String {
    if reasons.is_empty() {
        return "no agent is registered".to_owned();
    }
    reasons
        .iter()
        .map(|(agent, why)| format!("{agent}: {why}"))
        .collect::<Vec<_>>()
        .join("; ")
}
