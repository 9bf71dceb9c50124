//! Checks that an exclusive session never runs twice, and that it runs again after the faults.
//!
//! The run has all random faults of the cluster, and more faults of agents and their machines. It is separate from the normal
//! run because a move needs a leader for a whole host timeout, which the normal rate of faults rarely leaves.

use std::ops::Range;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use regent_history::Violation;
use regent_history::effects::{self, ProcessRun};
use regent_runtime::{Exit, ObservedState};
use regent_types::AgentId;

use super::{END_TIMEOUT_MS, Plan, Simulation};
use crate::clients::agents::DataFolder;
use crate::clients::watchdog::Run;
use crate::clients::{AGENT_MACHINES, CLIENT_MACHINES, exclusive};
use crate::fault_injector::FaultInjector;
use crate::verdict::{self, FENCING_TOKENS};

/// Host timeouts in milliseconds. Starts at the minimum, so that leases expire during faults.
const HOST_TIMEOUT_MS: Range<u64> = 5_000..6_500;
/// Factor on the pause between two faults of the cluster.
const CALM: Range<u64> = 1..6;
/// Pause between two faults of agents, in milliseconds.
const PAUSE_MS: Range<u64> = 2_500..7_000;
/// Duration of a fault of an agent, in milliseconds: shorter or longer than the host timeout.
const DURATION_MS: Range<u64> = 100..12_000;
/// The same if the agent loses records, which matters only if it returns while their programs run.
const SHORT_DURATION_MS: Range<u64> = 100..1_500;
/// Interval of checks during the faults, so that a run which has failed ends early.
const CHECK_INTERVAL_MS: u64 = 500;
/// Index in `Simulation::agents` of one process for each target.
const TARGETS: [usize; 2] = [0, 1];

impl Simulation {
    pub(super) fn check_exclusive(&mut self, plan: &Plan) -> Result<(), Violation> {
        let host_timeout_ms = self.rng.random_range(HOST_TIMEOUT_MS);
        for (config, _) in &mut self.agents {
            config.host_timeout_ms = Some(host_timeout_ms);
        }
        self.start_cluster()?;
        let [user, operator, faults] = [(); 3].map(|()| StdRng::seed_from_u64(self.rng.random()));
        self.spawn_client(0, |context, location| {
            exclusive::run_user(context, location, user)
        });
        self.spawn_client(1, |context, location| {
            exclusive::run_operator(context, location, operator)
        });
        for agent in 0..AGENT_MACHINES {
            self.start_agent(agent);
        }
        let injector = FaultInjector::new(faults, self.now).calmer(self.rng.random_range(CALM));
        let mut next = self.now + self.rng.random_range(PAUSE_MS);
        let result = self.run_with_faults(injector, plan.faults_ms, |simulation, injector| {
            if next <= simulation.now {
                next = simulation.now + simulation.rng.random_range(PAUSE_MS);
                simulation.inject_agent_fault(injector);
            }
            if simulation.now.is_multiple_of(CHECK_INTERVAL_MS) {
                simulation.check_runs()?;
            }
            Ok(())
        });
        let result = result.and_then(|()| {
            self.context.stopping.store(true, Ordering::Relaxed);
            self.run_until("both clients have stopped", END_TIMEOUT_MS, |simulation| {
                simulation.context.history().done == 2
            })?;
            self.run_until_settled()
        });
        // A second copy is the most likely cause of other violations.
        self.check_runs().and(result)?;
        verdict::check_history(&self.context.history(), &self.agents, self.cluster.node(0))
    }

    /// Injects a fault into all processes of one agent, or into their target.
    fn inject_agent_fault(&mut self, injector: &mut FaultInjector) {
        let (config, target) = self.agents[TARGETS[self.rng.random_range(0..TARGETS.len())]].clone();
        let processes = (0..AGENT_MACHINES).filter(|agent| self.agents[*agent].0.agent == config.agent);
        let machines: Vec<usize> = processes.map(|agent| CLIENT_MACHINES + agent).collect();
        let kind = self.rng.random_range(0..100);
        let loses_records = (12..30).contains(&kind);
        let duration = if loses_records {
            SHORT_DURATION_MS
        } else {
            DURATION_MS
        };
        let (nodes, until) = (self.cluster.len(), self.now + self.rng.random_range(duration));
        let mut switch_off = |simulation: &mut Self, power: bool| {
            for &machine in &machines {
                if power {
                    simulation.network.power_off(nodes + machine);
                }
                simulation.clients[machine].switch_off();
                injector.agent_starts.push((until, machine));
            }
        };
        let what = match kind {
            0..12 => {
                switch_off(self, false);
                "is killed"
            }
            12..18 => {
                switch_off(self, false);
                let host = &mut *target.lock();
                host.replace_folder(host.copy.clone(), self.now);
                "gets an older copy of its data folder"
            }
            18..24 => {
                switch_off(self, false);
                target.lock().replace_folder(DataFolder::default(), self.now);
                "gets an empty data folder"
            }
            24..30 => {
                switch_off(self, false);
                let mut host = target.lock();
                host.watchdogs.lose_records();
                host.sessions.clear();
                "loses the records of its sessions"
            }
            30..45 => {
                switch_off(self, true);
                let mut host = target.lock();
                host.watchdogs.reboot(self.rng.random_bool(0.5), self.now);
                host.sessions.clear();
                "gets a new boot id"
            }
            45..70 => {
                // Acknowledgements can be lost although their renewals arrive.
                let can_send = self.rng.random_bool(0.3);
                let inbound = machines
                    .iter()
                    .flat_map(|machine| (0..nodes).map(move |node| (node, nodes + machine)));
                let outbound = inbound.clone().map(|(from, to)| (to, from)).filter(|_| !can_send);
                injector.cut(&self.network, inbound.chain(outbound).collect(), until);
                "is cut off"
            }
            70..82 => {
                for &machine in &machines {
                    injector.freeze_client(&mut self.clients, machine, until);
                }
                "is frozen"
            }
            _ => {
                let host = &mut *target.lock();
                for here in host.sessions.values_mut() {
                    if here.state == ObservedState::Running && self.rng.random_bool(0.5) {
                        let exit = Exit::Code(self.rng.random_range(0..2));
                        here.state = ObservedState::Exited(exit);
                        host.watchdogs
                            .exits
                            .push((here.session.clone(), here.start_id, exit));
                    }
                }
                "has programs that exit"
            }
        };
        target.lock().copy_folder();
        self.trace
            .note(self.now, format_args!("fault: agent {} {what}", config.agent));
    }

    /// Checks that the runs of a session do not overlap, and that each start has a higher fencing token.
    fn check_runs(&self) -> Result<(), Violation> {
        let runs = self.runs();
        let describe = |(agent, run): &(AgentId, Run)| {
            format!("start {} on {agent} with {:?}", run.start_id, run.tokens)
        };
        let intervals = runs.iter().map(|one @ (_, run)| ProcessRun {
            session: run.session.to_string(),
            process: describe(one),
            from: run.from,
            until: run.ended.map_or(self.now, |ended| ended - 1),
        });
        effects::one_at_a_time(&intervals.collect::<Vec<_>>())?;
        for (before, after) in successions(&runs) {
            if after.1.start_id.revision <= before.1.start_id.revision {
                let what = format!(
                    "{} started at {} with a stale token",
                    after.1.session, after.1.from
                );
                return Err(Violation::new(FENCING_TOKENS, what).with([before, after].map(describe)));
            }
        }
        Ok(())
    }

    /// Returns statistics of exclusive sessions to append to the summary. Empty if none has run.
    pub(super) fn exclusive_summary(&self) -> String {
        let runs = self.runs();
        if runs.is_empty() {
            return String::new();
        }
        let moves = || successions(&runs).filter(|(before, after)| before.0 != after.0);
        let after_fencing = moves().filter(|((_, before), _)| before.was_fenced).count();
        format!(
            ", {} exclusive runs, {} moves, {after_fencing} moves after fencing",
            runs.len(),
            moves().count()
        )
    }

    /// Returns all runs with their agents, sorted by session and start.
    fn runs(&self) -> Vec<(AgentId, Run)> {
        let mut runs = Vec::new();
        for (config, target) in TARGETS.map(|agent| &self.agents[agent]) {
            let host = target.lock();
            runs.extend(
                host.watchdogs
                    .runs
                    .iter()
                    .map(|run| (config.agent.clone(), run.clone())),
            );
        }
        runs.sort_by_key(|(_, run)| (run.session.clone(), run.from));
        runs
    }
}

/// Returns each run with the next one of the same session.
fn successions(runs: &[(AgentId, Run)]) -> impl Iterator<Item = (&(AgentId, Run), &(AgentId, Run))> {
    let pairs = runs.iter().zip(runs.iter().skip(1));
    pairs.filter(|((_, before), (_, after))| before.session == after.session)
}
