//! Checks the invariants of a state, for tests and debugging.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_types::{AgentId, UserId};

use crate::core::commands::hand_out::MAX_DELIVERABLE;
use crate::record::{Command, RecipientCounts, RecipientState, RenewedBy, Session, Timestamp, Usage};
use crate::state::State;
use crate::store::idempotency::RecordedResults;
use crate::store::index::Indexes;
use crate::store::tables::Tables;

impl State {
    /// Checks that indexes and usage match the records, and that the records are consistent. Expensive: it visits every
    /// record.
    ///
    /// # Errors
    ///
    /// A description of the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.check_indexes()?;
        self.check_usage()?;
        self.check_connections()?;
        self.check_queues()?;
        self.check_saves()?;
        self.check_rollouts()?;
        self.check_commands()
    }

    /// Returns true if both states are equal except for their events. Skips the parts that they share in memory.
    pub fn is_replica_of(&self, other: &Self) -> bool {
        let header = |state: &Self| {
            (
                state.revision,
                state.now,
                state.time_offset,
                state.digest,
                state.last_home,
            )
        };
        header(self) == header(other)
            && self.tables == other.tables
            && self.recorded == other.recorded
            && self.index == other.index
    }

    fn check_indexes(&self) -> Result<(), String> {
        let mut tables = Tables::default();
        let mut index = Indexes::default();
        for record in self.tables.all() {
            tables.insert_any(record, &mut index);
        }
        let mut recorded = RecordedResults::default();
        for result in self.recorded.by_key.values() {
            recorded.insert(result);
        }
        if (&index, &recorded, tables.memory) == (&self.index, &self.recorded, self.tables.memory) {
            return Ok(());
        }
        Err(format!(
            "the indexes are {:?}, but should be {index:?}",
            self.index
        ))
    }

    fn check_usage(&self) -> Result<(), String> {
        let mut agents: BTreeMap<&AgentId, Usage> = BTreeMap::new();
        let mut users: BTreeMap<UserId, Usage> = BTreeMap::new();
        for session in self.sessions().values() {
            let taken = Session::taken(session);
            if let Some(agent) = &session.agent {
                let used = agents.entry(agent).or_default();
                *used = used.plus(taken);
            }
            let used = users.entry(session.user_id).or_default();
            *used = used.plus(taken);
        }
        for agent in self.agents().values() {
            let expected = agents.get(&agent.id).copied().unwrap_or_default();
            if agent.allocated != expected {
                return Err(format!(
                    "agent {} counts {:?}, not {expected:?}",
                    agent.id, agent.allocated
                ));
            }
        }
        for user in self.users().values() {
            let expected = users.get(&user.id).copied().unwrap_or_default();
            if user.used != expected {
                return Err(format!(
                    "user {} counts {:?}, not {expected:?}",
                    user.name, user.used
                ));
            }
        }
        Ok(())
    }

    fn check_connections(&self) -> Result<(), String> {
        for agent in self.agents().values() {
            let Some((replica, token)) = &agent.leader else {
                continue;
            };
            let Some(connection) = agent.connections.get(replica) else {
                return Err(format!(
                    "agent {} is led by replica {replica:?}, which is not connected",
                    agent.id
                ));
            };
            let lease = self.leases().get(&regent_types::LeaseName::of_agent(&agent.id));
            let held = lease.is_some_and(|lease| {
                lease.token == *token
                    && match &lease.renewed_by {
                        RenewedBy::Gateway(holder, epoch) => holder == replica && *epoch == connection.epoch,
                        RenewedBy::Replica(holder) => holder == replica,
                        RenewedBy::Holder | RenewedBy::Candidacy(..) | RenewedBy::Revoked => false,
                    }
            });
            if !held {
                return Err(format!(
                    "agent {} is led under token {token}, but its lease is {lease:?}",
                    agent.id
                ));
            }
        }
        for lease in self.leases().values() {
            if let (RenewedBy::Gateway(replica, epoch), Some(agent)) = (&lease.renewed_by, lease.name.agent())
            {
                let connection = self.agents().get(&agent).and_then(|a| a.connections.get(replica));
                if connection.is_none_or(|c| c.epoch != *epoch) {
                    return Err(format!(
                        "lease {} stands for a connection that is gone",
                        lease.name
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_saves(&self) -> Result<(), String> {
        for home in self.homes().values().filter(|home| home.is_temporary()) {
            if self.last_session_of(home).is_none() {
                return Err(format!("the temporary home {} has no session", home.id));
            }
        }
        for saves in self.all_saves().values() {
            let id = saves.id;
            if self.home(&id).and_then(|home| home.files.agent()) != Some(&saves.writer) {
                return Err(format!("home {id} is not on its writer {}", saves.writer));
            }
            let is_kept = |name| {
                self.repository(name)
                    .is_some_and(|kept| kept.homes.contains(&id) && kept.delete_at.is_none())
            };
            if !saves.repositories().iter().all(is_kept) {
                return Err(format!("home {id} needs a retired repository"));
            }
        }
        Ok(())
    }

    fn check_queues(&self) -> Result<(), String> {
        for candidate in self.candidates().values() {
            let name = &candidate.lease;
            if self.lease(name).is_none() {
                return Err(format!(
                    "lease {name} is free while {} waits for it",
                    candidate.id
                ));
            }
            let Some((replica, epoch)) = &candidate.connection else {
                continue;
            };
            let agent = name.agent().and_then(|id| self.agent(&id));
            let connection = agent.and_then(|agent| agent.connections.get(replica));
            if connection.is_none_or(|connection| connection.epoch != *epoch) {
                return Err(format!("replica {replica:?} waits for {name} over no connection"));
            }
        }
        Ok(())
    }

    fn check_rollouts(&self) -> Result<(), String> {
        let mut recipients = 0;
        for rollout in self.rollouts().values() {
            let name = &rollout.name;
            let mut counts = RecipientCounts::default();
            for recipient in self.recipients_of(rollout, None) {
                recipients += 1;
                *counts.of(&recipient.state) += 1;
                let command = recipient.command.as_ref().and_then(|id| self.command(id));
                let is_open = command.is_some_and(|command| !command.state.is_final());
                if is_open != (recipient.state == RecipientState::Running) {
                    return Err(format!("rollout {name} has {recipient:?} with {command:?}"));
                }
            }
            let is_over = rollout.plan.max_parallel.is_some_and(|max| counts.running > max);
            if counts != rollout.counts || is_over {
                return Err(format!("{rollout:?} has {counts:?}"));
            }
        }
        if recipients != self.recipients().len() {
            return Err("a recipient has no rollout".to_owned());
        }
        Ok(())
    }

    fn check_commands(&self) -> Result<(), String> {
        for command in self
            .commands()
            .values()
            .filter(|command| !command.state.is_final())
        {
            if !self.queue(&command.agent).any(|queued| queued.id == command.id) {
                return Err(format!("command {} is open but in no queue", command.id));
            }
            if !self.agents().contains_key(&command.agent) {
                return Err(format!(
                    "command {} is open for agent {}, which is gone",
                    command.id, command.agent
                ));
            }
        }
        self.agents()
            .keys()
            .try_for_each(|agent| self.check_delivery(agent))
    }

    /// Checks that the commands to send, as found by the indexes, match those found in the queue.
    fn check_delivery(&self, agent: &AgentId) -> Result<(), String> {
        let is_head = |command: &&Arc<Command>| {
            let first = self.head_of_line(agent, command.session.as_ref());
            first.is_some_and(|first| first.id == command.id)
        };
        let heads: Vec<_> = self.queue(agent).filter(is_head).collect();
        let wakeup = heads
            .iter()
            .filter_map(|command| command.backoff().map(|at| at.0));
        let wakeup = wakeup.filter(|at| *at > self.now).min();
        if wakeup != self.next_wakeup(agent) {
            return Err(format!("agent {agent} is next woken at {wakeup:?} by its queue"));
        }
        let Some(record) = self.agent(agent) else {
            return Ok(());
        };
        let is_due = |command: &&&Arc<Command>| self.is_deliverable(command, record, Timestamp(self.now));
        let due: Vec<_> = heads.iter().filter(is_due).map(|command| &command.id).collect();
        let given = self.deliverable(agent, self.now);
        let given: Vec<_> = given.iter().map(|command| &command.id).collect();
        if due.len() <= MAX_DELIVERABLE && due != given {
            return Err(format!("agent {agent} is given {given:?} and not {due:?}"));
        }
        Ok(())
    }
}
