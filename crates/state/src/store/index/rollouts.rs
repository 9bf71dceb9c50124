//! Indexes of rollouts, by which a rule finds the next agent without reading those that cannot have their turn.
//!
//! An agent is *ready* for a rollout if it is available, has no open command of any rollout, and this is the oldest running one in which it
//! waits. That depends on three tables, so each of their changes compares the readiness before and after it.

use imbl::{OrdMap, OrdSet};
use regent_types::rollout::RolloutAgentStatus as Status;
use regent_types::{AgentId, Revision, RolloutName, UserId};

use super::{change_in_map, change_in_set, drop_from_map, drop_from_set};
use crate::record::{Agent, Recipient, Rollout, RolloutState, Timestamp};

/// Rollouts are identified by [`Rollout::started`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rollouts {
    pub(crate) names: OrdMap<Revision, RolloutName>,
    /// Ended rollouts, by end time.
    pub(crate) ended: OrdSet<(Timestamp, RolloutName)>,
    by_sender: OrdMap<UserId, OrdSet<Revision>>,
    /// Size of the payload of each rollout that has not ended.
    open_by_sender: OrdMap<UserId, OrdMap<Revision, usize>>,
    running: OrdSet<Revision>,
    available_agents: OrdSet<AgentId>,
    /// Recipients that can run. One map for all agents, because a map of its own takes 600 bytes.
    by_agent: OrdMap<(AgentId, Revision), Status>,
    waiting: OrdMap<Revision, OrdSet<AgentId>>,
    ready: OrdMap<Revision, OrdSet<AgentId>>,
    /// Agents that wait, and are not available.
    unavailable: OrdMap<Revision, OrdSet<AgentId>>,
}

impl Rollouts {
    /// Returns the rollouts of a user, oldest first.
    pub(crate) fn of_sender(&self, sender: UserId) -> impl Iterator<Item = &RolloutName> {
        let own = self.by_sender.get(&sender).into_iter().flatten();
        own.filter_map(|started| self.names.get(started))
    }

    /// Returns the size of the payload of each open rollout of a user.
    pub(crate) fn open_payloads(&self, sender: UserId) -> impl Iterator<Item = usize> {
        let open = self.open_by_sender.get(&sender).into_iter();
        open.flat_map(OrdMap::values).copied()
    }

    /// Returns the rollouts in which an agent can run, oldest first.
    pub(crate) fn of_agent(&self, agent: &AgentId) -> impl Iterator<Item = (Revision, Status)> + use<'_> {
        let all = (agent.clone(), Revision(0))..=(agent.clone(), Revision(u64::MAX));
        self.by_agent
            .range(all)
            .map(|((_, started), status)| (*started, *status))
    }

    /// Returns the rollout of which an agent has an open command, or else the oldest running one in which it waits.
    pub(crate) fn first_of(&self, agent: &AgentId) -> Option<Revision> {
        self.open_of(agent).or_else(|| self.awaited_by(agent))
    }

    pub(crate) fn next_ready(&self, rollout: Revision) -> Option<&AgentId> {
        self.ready.get(&rollout)?.get_min()
    }

    pub(crate) fn unavailable_in(&self, rollout: Revision) -> u32 {
        let count = self.unavailable.get(&rollout).map_or(0, OrdSet::len);
        u32::try_from(count).expect("the number of agents has a limit")
    }

    fn open_of(&self, agent: &AgentId) -> Option<Revision> {
        let (started, _) = self
            .of_agent(agent)
            .find(|(_, status)| *status == Status::Running)?;
        Some(started)
    }

    fn awaited_by(&self, agent: &AgentId) -> Option<Revision> {
        self.waits_in(agent)
            .find(|started| self.running.contains(started))
    }

    fn waits_in(&self, agent: &AgentId) -> impl Iterator<Item = Revision> + use<'_> {
        let waiting = self
            .of_agent(agent)
            .filter(|(_, status)| *status == Status::Waiting);
        waiting.map(|(started, _)| started)
    }

    fn ready_for(&self, agent: &AgentId) -> Option<Revision> {
        if !self.available_agents.contains(agent) || self.open_of(agent).is_some() {
            return None;
        }
        self.awaited_by(agent)
    }

    /// Makes a change that can affect for which rollout an agent is ready.
    fn update_agent(&mut self, agent: &AgentId, change: impl FnOnce(&mut Self)) {
        let before = self.ready_for(agent);
        change(self);
        let after = self.ready_for(agent);
        change_in_map(&mut self.ready, before, after, agent);
    }

    pub(super) fn change_agent(&mut self, old: Option<&Agent>, new: Option<&Agent>) {
        let available = |agent: &Agent| agent.unavailability().is_none().then(|| agent.id.clone());
        let before = old.and_then(available);
        let after = new.and_then(available);
        let Some(Agent { id, .. }) = new.or(old) else {
            return;
        };
        if before == after {
            return;
        }
        for started in self.waits_in(id).collect::<Vec<_>>() {
            let if_unavailable = |available: &Option<AgentId>| available.is_none().then_some(started);
            change_in_map(
                &mut self.unavailable,
                if_unavailable(&before),
                if_unavailable(&after),
                id,
            );
        }
        self.update_agent(id, |index| {
            change_in_set(&mut index.available_agents, before, after);
        });
    }

    pub(super) fn change_recipient(&mut self, old: Option<&Recipient>, new: Option<&Recipient>) {
        let Some(Recipient { started, agent, .. }) = new.or(old) else {
            return;
        };
        let if_waiting =
            |recipient: &Recipient| (recipient.state.status() == Status::Waiting).then_some(*started);
        let before = old.and_then(if_waiting);
        let after = new.and_then(if_waiting);
        change_in_map(&mut self.waiting, before, after, agent);
        if !self.available_agents.contains(agent) {
            change_in_map(&mut self.unavailable, before, after, agent);
        }
        self.update_agent(agent, |index| {
            let key = (agent.clone(), *started);
            match new.filter(|recipient| recipient.state.can_run()) {
                Some(recipient) => index.by_agent.insert(key, recipient.state.status()),
                None => index.by_agent.remove(&key),
            };
        });
    }

    pub(super) fn change_rollout(&mut self, old: Option<&Rollout>, new: Option<&Rollout>) {
        // Most changes are those of the counts.
        if old.map(|old| (old.started, &old.state)) == new.map(|new| (new.started, &new.state)) {
            return;
        }
        if let Some(old) = old {
            self.names.remove(&old.started);
            drop_from_set(&mut self.by_sender, &old.sender_id, &old.started);
            drop_from_map(&mut self.open_by_sender, &old.sender_id, &old.started);
        }
        if let Some(new) = new {
            self.names.insert(new.started, new.name.clone());
            self.by_sender
                .entry(new.sender_id)
                .or_default()
                .insert(new.started);
            if new.state.ended_at().is_none() {
                let open = self.open_by_sender.entry(new.sender_id).or_default();
                open.insert(new.started, new.plan.payload.len());
            }
        }
        let end = |rollout: &Rollout| Some((rollout.state.ended_at()?, rollout.name.clone()));
        change_in_set(&mut self.ended, old.and_then(end), new.and_then(end));

        let running = |rollout: &Rollout| (rollout.state == RolloutState::Running).then_some(rollout.started);
        self.change_running(old.and_then(running), new.and_then(running));
    }

    fn change_running(&mut self, old: Option<Revision>, new: Option<Revision>) {
        if old == new {
            return;
        }
        let waiting = old
            .iter()
            .chain(&new)
            .filter_map(|started| self.waiting.get(started));
        let agents: OrdSet<AgentId> = waiting.flatten().cloned().collect();
        let before: Vec<_> = agents.iter().map(|agent| self.ready_for(agent)).collect();
        change_in_set(&mut self.running, old, new);
        for (agent, before) in agents.iter().zip(before) {
            let after = self.ready_for(agent);
            change_in_map(&mut self.ready, before, after, agent);
        }
    }
}
