//! Checks that the record of a custom command never contradicts its handlers.
//!
//! The run has all random faults of the cluster. Besides, replicas are frozen, cut off, switched off and stopped in order, and some
//! handlers end their process.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use regent_history::Violation;
use regent_history::commands::{self, Claim, Record};
use regent_state::State;
use regent_state::record::{Command, CommandState, Rollout};
use regent_types::rollout::RolloutStatus;

use super::{COMMANDS_TIMEOUT_MS, END_TIMEOUT_MS, Plan, Simulation};
use crate::clients::{AGENT_MACHINES, CLIENT_MACHINES, rollouts, senders};
use crate::fault_injector::FaultInjector;
use crate::verdict;

/// Factor on the pause between two faults of the cluster. Commands need a leader for several of its steps.
const CALM: Range<u64> = 2..8;
/// Pause between two faults of replicas, in milliseconds.
const PAUSE_MS: Range<u64> = 2_000..9_000;
/// Duration of such a fault in milliseconds: shorter or longer than a lease.
const DURATION_MS: Range<u64> = 100..8_000;

impl Simulation {
    pub(super) fn check_commands(&mut self, plan: &Plan) -> Result<(), Violation> {
        self.runs_workers = true;
        self.start_cluster()?;
        for machine in 0..CLIENT_MACHINES {
            let agent = self.agents[machine].0.agent.clone();
            let rng = StdRng::seed_from_u64(self.rng.random());
            self.spawn_client(machine, |context, location| {
                senders::run(context, location, agent, rng)
            });
        }
        let rng = StdRng::seed_from_u64(self.rng.random());
        self.spawn_client(0, |context, location| rollouts::run(context, location, rng));
        for agent in 0..AGENT_MACHINES {
            self.start_agent(agent);
        }
        let injector = FaultInjector::new(StdRng::seed_from_u64(self.rng.random()), self.now);
        let injector = injector.calmer(self.rng.random_range(CALM));
        let mut next = self.now + self.rng.random_range(PAUSE_MS);
        self.run_with_faults(injector, plan.faults_ms, |simulation, injector| {
            if next <= simulation.now {
                next = simulation.now + simulation.rng.random_range(PAUSE_MS);
                simulation.disturb_replica(injector);
            }
            Ok(())
        })?;
        self.context.stopping.store(true, Ordering::Relaxed);
        self.run_until("all senders have stopped", END_TIMEOUT_MS, |simulation| {
            simulation.context.history().done == CLIENT_MACHINES + 1
        })?;
        let ended = self.run_until("all commands have ended", COMMANDS_TIMEOUT_MS, |simulation| {
            simulation.leader_state().is_some_and(|state| {
                let mut rollouts = state.rollouts().values();
                state.open_commands() == 0 && rollouts.all(|rollout| rollout.is_settled())
            })
        });

        // A command that starts again and again is the most likely cause of a queue that does not end.
        let state = self.leader_state().unwrap_or_default();
        let records: Vec<_> = state
            .commands_after(Default::default())
            .map(|command| record(command))
            .collect();
        let history = self.context.history();
        commands::check(&records, &history.runs, &history.orderly_stops).and(ended)?;
        super::rollouts::check(&state, &history.runs)?;
        verdict::check_history(&history, &self.agents, self.cluster.node(0))
    }

    fn disturb_replica(&mut self, injector: &mut FaultInjector) {
        let machine = CLIENT_MACHINES + self.rng.random_range(0..AGENT_MACHINES);
        if !self.clients[machine].is_on() || self.clients[machine].is_frozen() {
            return;
        }
        let nodes = self.cluster.len();
        let until = self.now + self.rng.random_range(DURATION_MS);
        match self.rng.random_range(0..3) {
            0 => injector.freeze_client(&mut self.clients, machine, until),
            1 => {
                let host = nodes + machine;
                let links = (0..nodes).flat_map(|node| [(host, node), (node, host)]);
                injector.cut(&self.network, links.collect(), until);
            }
            _ => {
                self.clients[machine].switch_off();
                injector.agent_starts.push((until, machine));
            }
        }
    }

    fn leader_state(&self) -> Option<State> {
        let node = self.cluster.node(self.cluster.leader()?)?;
        Some(State::clone(&node.view().state))
    }

    pub(super) fn commands_summary(&self) -> String {
        let Some(state) = self.leader_state().filter(|_| self.runs_workers) else {
            return String::new();
        };
        let mut statuses: BTreeMap<_, usize> = BTreeMap::new();
        for command in state.commands().values() {
            *statuses.entry(command.state.as_str()).or_default() += 1;
        }
        let history = self.context.history();
        let runs = history.runs.len();
        let stops = history.orderly_stops.len();
        let is_completed = |rollout: &&Arc<Rollout>| rollout.state.status() == RolloutStatus::Completed;
        let rollouts = state.rollouts().values().filter(is_completed).count();
        format!(
            ", commands {statuses:?}, {runs} starts of handlers, {stops} orderly stops, {rollouts} completed rollouts"
        )
    }
}

/// No handler of the simulation raises an error, so a failure is a timeout, or says that the command may have run.
fn record(command: &Command) -> Record {
    let claim = match &command.state {
        CommandState::Completed { .. } => Claim::Finished,
        CommandState::Failed { error, .. } if error.contains("may have run") => Claim::Unknown,
        CommandState::Failed { .. } | CommandState::Cancelled { .. } | CommandState::Expired { .. } => {
            Claim::NotFinished
        }
        CommandState::Pending { .. } | CommandState::Sent { .. } | CommandState::Acknowledged { .. } => {
            Claim::Unknown
        }
    };
    Record {
        id: command.id.to_string(),
        agent: command.agent.to_string(),
        claim,
        max_attempts: command.execution().map_or(0, |one| one.max_attempts() as usize),
    }
}
