//! Indexes of the state's tables.
//!
//! Each index is a pure function of the records. It is updated with every change of a record, is not part of snapshots,
//! and is rebuilt after a snapshot was loaded.
//!
//! A change set stores its records in another order than the rules have written them. So a unique value, such as a name, can
//! reach its new record before it has left the old one.

mod commands;
mod discarded;
pub(crate) mod load;
mod rollouts;
pub(crate) mod texts;

use std::sync::Arc;

use arcstr::ArcStr;
use imbl::{OrdMap, OrdSet};

use regent_types::session::SessionState as StateKind;
use regent_types::{
    AgentId, CandidateId, CommandId, HomeId, HomeName, LeaseName, Principal, Revision, RolloutName,
    SessionName, TokenId, UserId,
};

use self::commands::OpenCommands;
use self::discarded::Discarded;
use self::load::Load;
use self::rollouts::Rollouts;
use self::texts::Texts;
use crate::record::{
    Agent, ApiToken, Candidate, Command, Home, Lease, Origin, OriginPosition, Recipient, Rollout, Saves,
    Session, SessionTimer, Subject, Timestamp,
};

/// A rule that becomes due at some time, and its record. `crate::timers` returns the operation for each.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The expiry or the timeout of a command, or the end of its wait for a lost agent.
    CommandStop(CommandId),
    /// Due for as long as the rollout has not ended.
    Rollout(RolloutName),
    Session(SessionTimer, SessionName),
    /// The deadline of a drain.
    Drain(AgentId),
    /// Due for as long as the agent is being drained.
    Move(AgentId),
    HostLost(AgentId),
    /// Due for as long as the home moves, or needs an agent.
    Transfer(HomeId),
}

/// Returns a timer of an agent, with its time.
type AgentTimer = fn(&Agent) -> Option<(u64, Timer)>;
/// Position of a command in its queue.
pub(crate) type QueuePosition = (Revision, u32);
/// Positions before and after all commands.
const FIRST: QueuePosition = (Revision(0), 0);
const LAST: QueuePosition = (Revision(u64::MAX), u32::MAX);

/// All indexes. Sessions are ordered by the given time where there is one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Indexes {
    pub(crate) by_agent: OrdMap<AgentId, OrdMap<SessionName, SessionSummary>>,
    pub(crate) by_user: OrdMap<UserId, OrdSet<SessionName>>,
    /// Sessions that do not run. There is no set of those that run, because they usually are the majority.
    pub(crate) by_state: OrdMap<StateKind, OrdSet<SessionName>>,
    /// Sessions that have guests.
    pub(crate) shared_sessions: OrdSet<SessionName>,
    /// Agents that get new sessions, least loaded first.
    pub(crate) by_load: OrdSet<Load>,
    /// Sessions waiting for capacity, by creation time.
    pub(crate) waiting: OrdSet<(Timestamp, SessionName)>,
    /// Like `waiting`, per user.
    pub(crate) waiting_of_user: OrdMap<UserId, OrdSet<(Timestamp, SessionName)>>,
    /// Timers of all records, by cluster time.
    pub(crate) timers: OrdSet<(u64, Timer)>,
    /// Ended sessions, by end time.
    pub(crate) ended_sessions: OrdSet<(Timestamp, SessionName)>,
    /// Like `ended_sessions`, per user, and without those that have files.
    pub(crate) ended_of_user: OrdMap<UserId, OrdSet<(Timestamp, SessionName)>>,
    /// Sum of [`Session::bytes`] per user.
    pub(crate) session_bytes_of_user: OrdMap<UserId, u64>,
    pub(crate) origins_of_user: OrdMap<UserId, OrdSet<OriginPosition>>,
    pub(crate) commands: OpenCommands,
    /// All commands by position, which is the order of their creation. It has the records, so that a filter needs no lookups.
    pub(crate) by_position: OrdMap<QueuePosition, Arc<Command>>,
    /// All commands by session and position.
    pub(crate) by_session: OrdMap<(SessionName, QueuePosition), CommandId>,
    /// Commands with custom actions by their sender, including ended ones. Without those of rollouts.
    pub(crate) by_sender: OrdMap<UserId, OrdMap<QueuePosition, CommandId>>,
    pub(crate) texts: Texts,
    /// Ended commands by [`Command::kept_until`].
    pub(crate) ended_commands: OrdSet<(Timestamp, CommandId)>,
    pub(crate) rollouts: Rollouts,
    pub(crate) homes_of_user: OrdMap<UserId, OrdMap<HomeName, HomeId>>,
    pub(crate) homes_of_agent: OrdMap<AgentId, OrdSet<HomeId>>,
    pub(crate) home_expiry: OrdSet<(Timestamp, HomeId)>,
    pub(crate) discarded: Discarded,
    /// Saves by each agent that has a copy, or is getting one.
    pub(crate) saves_of_agent: OrdMap<AgentId, OrdSet<HomeId>>,
    /// Summed sizes of the homes that each agent is getting, in bytes.
    pub(crate) incoming_bytes: OrdMap<AgentId, u64>,
    pub(crate) token_hashes: OrdMap<[u8; 32], TokenId>,
    pub(crate) tokens_of: OrdMap<Subject, OrdSet<TokenId>>,
    pub(crate) token_expiry: OrdSet<(Timestamp, TokenId)>,
    /// Tokens by the token with which they were created.
    pub(crate) made_by: OrdMap<TokenId, OrdSet<TokenId>>,
    /// Queue position of each candidate.
    pub(crate) candidacies: OrdMap<(LeaseName, CandidateId), Revision>,
    pub(crate) queue_lengths: OrdMap<LeaseName, usize>,
    pub(crate) candidacies_of: OrdMap<Principal, OrdSet<(LeaseName, Revision)>>,
    pub(crate) leases_of: OrdMap<Principal, OrdSet<LeaseName>>,
}

impl Indexes {
    /// Returns the commands of a session in queue order, including ended ones.
    pub(crate) fn commands_of(&self, session: &SessionName) -> impl Iterator<Item = &CommandId> {
        let all = (session.clone(), FIRST)..=(session.clone(), LAST);
        self.by_session.range(all).map(|(_, id)| id)
    }

    pub(super) fn change_candidate(&mut self, old: Option<&Candidate>, new: Option<&Candidate>) {
        if let Some(old) = old {
            let candidacy = (old.lease.clone(), old.id.clone());
            if self.candidacies.get(&candidacy) == Some(&old.place) {
                self.candidacies.remove(&candidacy);
            }
            let place = (old.lease.clone(), old.place);
            drop_from_set(&mut self.candidacies_of, &old.owner, &place);
            if let Some(length @ 2..) = self.queue_lengths.remove(&old.lease) {
                self.queue_lengths.insert(old.lease.clone(), length - 1);
            }
        }
        if let Some(new) = new {
            self.candidacies
                .insert((new.lease.clone(), new.id.clone()), new.place);
            let places = self.candidacies_of.entry(new.owner.clone()).or_default();
            places.insert((new.lease.clone(), new.place));
            *self.queue_lengths.entry(new.lease.clone()).or_default() += 1;
        }
    }

    pub(super) fn change_lease(&mut self, old: Option<&Lease>, new: Option<&Lease>) {
        if let Some(Lease { name, .. }) = new.or(old) {
            let owner = |lease: Option<&Lease>| lease.map(|lease| lease.owner.clone());
            change_in_map(&mut self.leases_of, owner(old), owner(new), name);
        }
    }

    pub(super) fn change_origin(&mut self, old: Option<&Origin>, new: Option<&Origin>) {
        if let Some(old) = old {
            drop_from_set(&mut self.origins_of_user, &old.user_id, &old.position());
        }
        if let Some(new) = new {
            self.origins_of_user
                .entry(new.user_id)
                .or_default()
                .insert(new.position());
        }
    }

    pub(super) fn change_home(&mut self, old: Option<&Home>, new: Option<&Home>) {
        self.discarded.change(old, new);
        if let Some((old, user)) = old.and_then(|old| Some((old, old.user_id?)))
            && self
                .homes_of_user
                .get(&user)
                .and_then(|homes| homes.get(&old.name))
                == Some(&old.id)
        {
            drop_from_map(&mut self.homes_of_user, &user, &old.name);
        }
        if let Some((new, user)) = new.and_then(|new| Some((new, new.user_id?)))
            && !new.is_temporary()
        {
            let homes = self.homes_of_user.entry(user).or_default();
            homes.insert(new.name.clone(), new.id);
        }
        let Some(Home { id, .. }) = new.or(old) else {
            return;
        };
        let agent = |home: &Home| home.files.agent().cloned();
        change_in_map(
            &mut self.homes_of_agent,
            old.and_then(agent),
            new.and_then(agent),
            id,
        );
        let expiry = |home: &Home| Some((home.kept_until()?, *id));
        change_in_set(&mut self.home_expiry, old.and_then(expiry), new.and_then(expiry));
    }

    pub(super) fn change_saves(&mut self, old: Option<&Saves>, new: Option<&Saves>) {
        let Some(Saves { id, .. }) = new.or(old) else {
            return;
        };
        for agent in old.into_iter().flat_map(Saves::agents) {
            drop_from_set(&mut self.saves_of_agent, agent, id);
        }
        for agent in new.into_iter().flat_map(Saves::agents) {
            self.saves_of_agent.entry(agent.clone()).or_default().insert(*id);
        }
        if let Some((agent, bytes)) = old.and_then(Saves::incoming) {
            let rest = self
                .incoming_bytes
                .remove(agent)
                .unwrap_or(0)
                .saturating_sub(bytes);
            if rest > 0 {
                self.incoming_bytes.insert(agent.clone(), rest);
            }
        }
        if let Some((agent, bytes)) = new.and_then(Saves::incoming) {
            *self.incoming_bytes.entry(agent.clone()).or_default() += bytes;
        }
        let timer = |saves: &Saves| {
            let is_open = saves.target().is_some() || saves.is_abandoned || !saves.is_ready_on(&saves.writer);
            is_open.then_some((0, Timer::Transfer(*id)))
        };
        change_in_set(&mut self.timers, old.and_then(timer), new.and_then(timer));
    }

    /// Updates the indexes for a changed session. Does nothing if no index key has changed, which is the common case.
    pub(crate) fn change_session(&mut self, old: Option<&Session>, new: Option<&Session>) {
        let before = old.map_or_default(SessionKeys::of);
        let after = new.map_or_default(SessionKeys::of);
        let Some(Session { name, .. }) = new.or(old) else {
            return;
        };
        for &timer in SessionTimer::ALL {
            let entry = |session: Option<&Session>| {
                Some((timer.due_at(session?)?, Timer::Session(timer, name.clone())))
            };
            change_in_set(&mut self.timers, entry(old), entry(new));
        }
        let shared = |session: &Session| session.options.shared_with.as_ref().map(|_| name.clone());
        change_in_set(
            &mut self.shared_sessions,
            old.and_then(shared),
            new.and_then(shared),
        );
        if before == after {
            return;
        }
        if (before.user, before.bytes) != (after.user, after.bytes) {
            self.change_session_bytes(&before, |sum, bytes| sum - bytes);
            self.change_session_bytes(&after, |sum, bytes| sum + bytes);
        }
        if let Some(agent) = before.agent
            && before.agent != after.agent
        {
            drop_from_map(&mut self.by_agent, agent, name);
        }
        if let (Some(agent), Some(summary)) = (after.agent, after.summary) {
            let sessions = self.by_agent.entry(agent.clone()).or_default();
            sessions.insert(name.clone(), summary);
        }
        change_in_map(&mut self.by_user, before.user, after.user, name);
        change_in_map(&mut self.by_state, before.state, after.state, name);
        let named = |at: Option<Timestamp>| at.map(|at| (at, name.clone()));
        for (set, old, new) in [
            (&mut self.waiting, before.waits_since, after.waits_since),
            (&mut self.ended_sessions, before.ended_at, after.ended_at),
        ] {
            change_in_set(set, named(old), named(new));
        }
        for (index, old, new) in [
            (&mut self.waiting_of_user, before.waits_since, after.waits_since),
            (
                &mut self.ended_of_user,
                before.evictable_since,
                after.evictable_since,
            ),
        ] {
            if (old, before.user) == (new, after.user) {
                continue;
            }
            if let (Some(entry), Some(user)) = (named(old), before.user) {
                drop_from_set(index, &user, &entry);
            }
            if let (Some(entry), Some(user)) = (named(new), after.user) {
                index.entry(user).or_default().insert(entry);
            }
        }
    }

    fn change_session_bytes(&mut self, session: &SessionKeys<'_>, change: fn(u64, u64) -> u64) {
        let Some(user) = session.user else { return };
        let of_user = self.session_bytes_of_user.entry(user).or_default();
        *of_user = change(*of_user, session.bytes);
        if *of_user == 0 {
            self.session_bytes_of_user.remove(&user);
        }
    }

    pub(super) fn change_agent(&mut self, old: Option<&Agent>, new: Option<&Agent>) {
        self.change_load(old.and_then(Load::of), new.and_then(Load::of));
        self.rollouts.change_agent(old, new);
        let timers: [AgentTimer; 3] = [
            |agent| Some((agent.drain_deadline()?.0, Timer::Drain(agent.id.clone()))),
            |agent| agent.is_draining().then(|| (0, Timer::Move(agent.id.clone()))),
            |agent| Some((agent.host_lost_at()?.0, Timer::HostLost(agent.id.clone()))),
        ];
        for timer in timers {
            change_in_set(&mut self.timers, old.and_then(timer), new.and_then(timer));
        }
    }

    pub(super) fn change_rollout(&mut self, old: Option<&Rollout>, new: Option<&Rollout>) {
        self.rollouts.change_rollout(old, new);
        let timer = |rollout: &Rollout| {
            let is_open = rollout.state.ended_at().is_none();
            is_open.then(|| (0, Timer::Rollout(rollout.name.clone())))
        };
        change_in_set(&mut self.timers, old.and_then(timer), new.and_then(timer));
    }

    pub(super) fn change_recipient(&mut self, old: Option<&Recipient>, new: Option<&Recipient>) {
        self.rollouts.change_recipient(old, new);
    }

    pub(crate) fn change_load(&mut self, old: Option<Load>, new: Option<Load>) {
        change_in_set(&mut self.by_load, old, new);
    }

    pub(super) fn change_command(&mut self, old: Option<&Command>, new: Option<&Arc<Command>>) {
        if let (Some(before), Some(after)) = (old, new)
            && before.seq != after.seq
        {
            self.change_command(old, None);
            return self.change_command(None, new);
        }
        match (old, new) {
            (_, Some(new)) => {
                self.by_position.insert(new.seq, new.clone());
                if let (None, Some(session)) = (old, &new.session) {
                    self.by_session.insert((session.clone(), new.seq), new.id.clone());
                }
            }
            (Some(old), None) => {
                self.by_position.remove(&old.seq);
                if let Some(session) = &old.session {
                    self.by_session.remove(&(session.clone(), old.seq));
                }
            }
            (None, None) => {}
        }
        let new = new.map(Arc::as_ref);
        let end = |command: &Command| Some((command.kept_until()?, command.id.clone()));
        change_in_set(&mut self.ended_commands, old.and_then(end), new.and_then(end));
        self.change_sent_command(old, new);
        self.change_open_command(old, new);
    }

    /// Updates the commands of a sender. Both versions have the same position.
    pub(crate) fn change_sent_command(&mut self, old: Option<&Command>, new: Option<&Command>) {
        let Some((command, custom)) = new.or(old).and_then(|command| Some((command, command.custom()?)))
        else {
            return;
        };
        self.texts.change(old, new);
        if custom.rollout.is_some() {
            return;
        }
        if old.is_none() {
            let sent = self.by_sender.entry(custom.sender_id).or_default();
            sent.insert(command.seq, command.id.clone());
        } else if new.is_none() {
            drop_from_map(&mut self.by_sender, &custom.sender_id, &command.seq);
        }
    }

    /// Updates the indexes of open commands. Both versions have the same position.
    pub(crate) fn change_open_command(&mut self, old: Option<&Command>, new: Option<&Command>) {
        let is_open = |command: &&Command| !command.state.is_final();
        let old = old.filter(is_open);
        let new = new.filter(is_open);
        self.commands.change(old, new);
        let timer = |command: &Command| {
            let stop_at = command.next_stop().map(|(at, _)| at);
            let abandoned_at = command.abandoned_at().map(|at| at.0);
            let first = stop_at.into_iter().chain(abandoned_at).min()?;
            Some((first, Timer::CommandStop(command.id.clone())))
        };
        change_in_set(&mut self.timers, old.and_then(timer), new.and_then(timer));
    }

    pub(super) fn change_token(&mut self, old: Option<&ApiToken>, new: Option<&ApiToken>) {
        let Some(ApiToken { id, .. }) = new.or(old) else {
            return;
        };
        if let Some(old) = old
            && self.token_hashes.get(&old.hash) == Some(id)
        {
            self.token_hashes.remove(&old.hash);
        }
        self.token_hashes.extend(new.map(|new| (new.hash, id.clone())));
        let subject = |token: &ApiToken| token.subject.clone();
        change_in_map(&mut self.tokens_of, old.map(subject), new.map(subject), id);
        let login = |token: &ApiToken| token.made_by.clone();
        change_in_map(&mut self.made_by, old.and_then(login), new.and_then(login), id);
        let expiry = |token: &ApiToken| Some((token.kept_until()?, id.clone()));
        change_in_set(&mut self.token_expiry, old.and_then(expiry), new.and_then(expiry));
    }
}

/// Fields of a session that its agent reports, in the index by agent.
///
/// An agent that reconnects reports all its sessions, and usually none of them has changed. Reading thousands of records
/// would delay all other operations, so the reports are compared with these summaries first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionSummary {
    pub(crate) state: StateKind,
    pub(crate) generation: u32,
    pub(crate) started: Revision,
    pub(crate) url: Option<ArcStr>,
}

impl SessionSummary {
    pub(crate) fn of(session: &Session) -> Self {
        Self {
            state: session.state.kind(),
            generation: session.generation,
            started: session.started,
            url: session.url.clone(),
        }
    }
}

/// Index keys of a session.
#[derive(PartialEq, Default)]
struct SessionKeys<'a> {
    agent: Option<&'a AgentId>,
    summary: Option<SessionSummary>,
    user: Option<UserId>,
    state: Option<StateKind>,
    waits_since: Option<Timestamp>,
    ended_at: Option<Timestamp>,
    evictable_since: Option<Timestamp>,
    bytes: u64,
}

impl<'a> SessionKeys<'a> {
    fn of(session: &'a Session) -> Self {
        Self {
            agent: session.agent.as_ref(),
            summary: Some(SessionSummary::of(session)),
            user: Some(session.user_id),
            state: Some(session.state.kind()).filter(|state| *state != StateKind::Running),
            waits_since: session.waits_for_room().then_some(session.created_at),
            ended_at: session.state.ended_at(),
            evictable_since: if session.has_temporary_files() {
                None
            } else {
                session.state.ended_at()
            },
            bytes: session.bytes(),
        }
    }
}

fn change_in_map<K: Ord + Clone, V: Ord + Clone>(
    index: &mut OrdMap<K, OrdSet<V>>,
    old: Option<K>,
    new: Option<K>,
    value: &V,
) {
    if old == new {
        return;
    }
    if let Some(key) = old {
        drop_from_set(index, &key, value);
    }
    if let Some(key) = new {
        index.entry(key).or_default().insert(value.clone());
    }
}

fn change_in_set<T: Ord + Clone>(set: &mut OrdSet<T>, old: Option<T>, new: Option<T>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        set.remove(&old);
    }
    if let Some(new) = new {
        set.insert(new);
    }
}

fn drop_from_set<K: Ord + Clone, V: Ord + Clone>(index: &mut OrdMap<K, OrdSet<V>>, key: &K, value: &V) {
    if let Some(set) = index.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            index.remove(key);
        }
    }
}

fn drop_from_map<K: Ord + Clone, P: Ord + Clone, V: Clone>(
    index: &mut OrdMap<K, OrdMap<P, V>>,
    key: &K,
    place: &P,
) {
    if let Some(map) = index.get_mut(key) {
        map.remove(place);
        if map.is_empty() {
            index.remove(key);
        }
    }
}
