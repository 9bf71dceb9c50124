//! Moves one home between three modelled agents. Each step of each job can be delayed, repeated, interrupted or fail.
//!
//! Checks that no program starts in a partial copy, that no write ever disappears from all copies and saves, that a drain loses
//! nothing, and that the home ends up on one agent once the faults stop. `stores` adds nodes with failing disks, and checks the
//! failure tolerance. `promise` is a second model, with several homes on finite disks.

mod access;
mod history;
mod mirrors;
mod moves;
mod promise;
mod recovery;
mod room;
#[cfg(feature = "testing")]
mod seeded_faults;
mod stores;

use std::collections::{BTreeMap, BTreeSet};

use regent_state::limits::RECENT_SAVES;
use regent_state::operation::{JobResult, ReportJob};
use regent_state::record::{Action, Payload, RepositorySize};
use regent_state::{Caller, Operation};
use regent_types::save::plan::{LocalCopy, Plan};
use regent_types::save::{self as api, HomeJob};
use regent_types::{AgentId, HomeId, NodeId, Revision, SaveId, StartId};

use crate::harness::world::World;

const AGENTS: [&str; 3] = ["a", "b", "c"];
const REPOSITORY_BYTES: u64 = 1 << 30;
const KINDS: [&str; 5] = [
    "restore persistent",
    "replace",
    "replace persistent",
    "persistent",
    "exclusive persistent",
];

#[test]
#[ignore = "slow"]
fn drain_loses_no_write_whatever_fails() {
    let moves: usize = (0..seeds())
        .map(|seed| Model::run(seed, Faults::Jobs).moves)
        .sum();
    assert!(moves >= seeds(), "only {moves} moves");
}

#[test]
#[ignore = "slow"]
fn writes_of_lost_machines_and_reverts_stay_reachable() {
    let rescues: usize = (0..seeds())
        .map(|seed| Model::run(seed, Faults::Agents).rescues)
        .sum();
    assert!(rescues >= seeds() / 8, "only {rescues} rescues");
}

/// `just properties` raises the number.
#[expect(clippy::disallowed_methods, reason = "a setting of the test")]
pub(crate) fn seeds() -> usize {
    std::env::var("PROPTEST_CASES").map_or(24, |cases| cases.parse().unwrap())
}

/// Things that can fail. Each level includes those before it.
#[derive(Debug, Default, Clone, Copy, PartialEq, PartialOrd)]
enum Faults {
    #[default]
    Jobs,
    Agents,
    Disks,
}

/// Numbers of the writes that a copy contains.
type Files = BTreeSet<usize>;

#[derive(Default)]
struct Machine {
    /// Complete copies, with their notes.
    copies: BTreeMap<HomeId, (Files, LocalCopy)>,
    origins: BTreeMap<HomeId, Revision>,
    /// Copies and origins on a disk that is not mounted.
    unmounted: (BTreeMap<HomeId, (Files, LocalCopy)>, BTreeMap<HomeId, Revision>),
    program: Option<(StartId, HomeId)>,
    job: Option<HomeJob>,
    reports: Vec<ReportJob>,
}

impl Machine {
    fn origin(&self, home: HomeId) -> Revision {
        self.origins.get(&home).copied().unwrap_or_default()
    }

    fn plan<'a>(&self, job: &'a HomeJob) -> Plan<'a> {
        let home = job.home.home_id;
        let copy = self.copies.get(&home).map(|(_, note)| LocalCopy {
            is_current: self.origin(home) >= job.origin,
            ..note.clone()
        });
        job.duty.plan(copy.as_ref())
    }
}

#[derive(Default)]
struct Model {
    world: World,
    random: usize,
    kind: &'static str,
    faults: Faults,
    stores: stores::Stores,
    machines: [Machine; 3],
    saves: BTreeMap<SaveId, Files>,
    written: Files,
    last_machine: usize,
    reverts: usize,
    moves: usize,
    rescues: usize,
    story: Vec<String>,
}

impl Drop for Model {
    #[expect(clippy::print_stdout, reason = "shows the steps that led to a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let last = &self.story[self.story.len().saturating_sub(40)..];
            println!(
                "{}\n{}\n{:?}",
                self.story[0],
                last.join(""),
                self.world.state.all_saves()
            );
        }
    }
}

impl Model {
    fn run(seed: usize, faults: Faults) -> Self {
        let mut model = Self::default();
        model.random = seed;
        model.kind = KINDS[seed % KINDS.len()];
        model.faults = faults;
        model.story.push(format!("seed {seed}: {}", model.kind));
        model.step("init");
        model.add_nodes();
        for agent in AGENTS {
            model.step(&format!("agent {agent} machine={agent} host-timeout=1h"));
        }
        model.heal();
        model.step("save-home demo snapshot=first");
        for _ in 0..600 {
            model.disturb();
            if faults == Faults::Disks {
                model.disturb_stores();
            }
            model.check();
        }
        model.heal_stores();
        model.heal();
        model.check();
        model.world.verify();
        model
    }

    fn disturb(&mut self) {
        let (n, choice) = (self.below(3), self.below(100));
        let agent = AGENTS[n];
        match choice {
            0..3 => {
                self.step(&format!("uncordon {agent}"));
                self.step(&format!("drain {} deadline=0", AGENTS[self.last_machine]));
            }
            3 => self.step(&format!("uncordon {agent}")),
            // A home that is lost before its first save cannot start again.
            4 if self.faults == Faults::Disks && self.reverts < 5 && !self.history().is_empty() => {
                self.swap_disk(self.last_machine);
            }
            6..8 if self.faults == Faults::Disks && self.machines[n].unmounted.0.is_empty() => {
                let machine = &mut self.machines[n];
                machine.unmounted = (machine.copies.clone(), machine.origins.clone());
            }
            5 if self.may_lose() => self.step(&format!("restart s from-save command=f{}", self.story.len())),
            8..10 if self.is_online(n) => {
                self.machines[n].job = None;
                self.step(&format!("disconnect {agent}"));
            }
            10..16 => self.connect(n),
            16..22 if self.may_lose() => self.step(&format!("lost {agent}")),
            22 if self.may_lose() && self.reverts < 5 => {
                self.reverts += 1;
                self.step("revert-home demo first");
            }
            23 => self.step(&format!("end-session s command=e{}", self.story.len())),
            24..27 => self.revive(),
            27..29 => self.step("advance 4s"),
            29..31 => self.expire_host_lease(n),
            31..38 => {
                let machine = &mut self.machines[n];
                if let Some((_, home)) = machine.program {
                    machine
                        .copies
                        .get_mut(&home)
                        .unwrap()
                        .0
                        .insert(self.written.len());
                    self.written.insert(self.written.len());
                }
            }
            38..50 => self.step("timers"),
            50..62 => self.obey(n),
            _ => (0..=self.below(3)).for_each(|_| self.work(n, true)),
        }
    }

    /// Ends all faults, and waits until the session runs and nothing is left to do.
    fn heal(&mut self) {
        for (n, agent) in AGENTS.into_iter().enumerate() {
            self.connect(n);
            self.step(&format!("uncordon {agent}"));
        }
        // A stop that a restore has failed is repeated after its timeout.
        self.step("advance 10m");
        // A command that got no answer in that time is sent again after a backoff.
        self.step("timers");
        self.step("advance 1m");
        for _ in 0..40 {
            self.revive();
            self.step("timers");
            for n in 0..3 {
                self.expire_host_lease(n);
                self.obey(n);
                self.work(n, false);
            }
        }
        let state = &self.world.state;
        let session = state.session(&"s".parse().unwrap()).unwrap();
        assert!(
            session.state.has_program(),
            "{:?}: {}",
            session.state,
            session.reason
        );
        for saves in state.all_saves().values() {
            // A home in the trash is not restored after the loss of its folder.
            let is_trashed = state.home(&saves.id).is_some_and(|home| home.is_trashed());
            if is_trashed && saves.folder == regent_state::record::Folder::Missing {
                continue;
            }
            // A restored cluster neither trusts nor deletes a copy on an agent that it does not know as a writer.
            let is_known = |n| {
                state.restored().is_none()
                    || saves.history.former_writers.contains(&id(n))
                    || saves.writer == id(n)
            };
            let copies = (0..3).filter(|&n| is_known(n) && self.machines[n].copies.contains_key(&saves.id));
            assert_eq!(
                (saves.agents().count(), copies.count(), saves.is_requested()),
                (1, 1, false)
            );
        }
    }

    fn check(&self) {
        let copies = self
            .machines
            .iter()
            .flat_map(|machine| machine.copies.values().chain(machine.unmounted.0.values()))
            .map(|(files, _)| files);
        let saves = self.world.state.all_saves().values().flat_map(|saves| {
            saves
                .history
                .snapshots
                .iter()
                .map(|one| &one.save)
                .chain(&saves.history.latest)
        });
        let kept: Files = copies
            .chain(saves.map(|save| &self.saves[&save.id]))
            .flatten()
            .copied()
            .collect();
        assert_eq!(kept, self.written);
        self.check_tolerance();
    }

    /// Reboots a machine with its other disk, which is empty or older.
    fn swap_disk(&mut self, n: usize) {
        self.reverts += 1;
        self.story.push(format!("{} gets its other disk\n", AGENTS[n]));
        if self.is_online(n) {
            self.step(&format!("disconnect {}", AGENTS[n]));
        }
        let old = std::mem::take(&mut self.machines[n]);
        self.machines[n] = Machine {
            copies: old.unmounted.0,
            origins: old.unmounted.1,
            unmounted: (old.copies, old.origins),
            ..Machine::default()
        };
        self.connect(n);
    }

    fn revive(&mut self) {
        let id = self.story.len();
        match self.world.state.session(&"s".parse().unwrap()) {
            None => self.step(&format!("create s command=c{id} template=demo {}", self.kind)),
            Some(session) if session.state.is_final() => self.step(&format!("restart s command=c{id}")),
            Some(session) if session.agent.is_none() => self.step(&format!("place s:c{id}")),
            Some(_) => {}
        }
    }

    fn connect(&mut self, n: usize) {
        if !self.is_online(n) {
            let sessions = self.machines[n]
                .program
                .map(|(start, _)| format!("s:running:{start}"));
            self.step(&format!(
                "connect {} boot=1 sessions={}",
                AGENTS[n],
                sessions.unwrap_or_default()
            ));
            for home in self.machines[n].copies.clone().keys() {
                self.step(&format!("has-home {} {home} s admin demo", AGENTS[n]));
            }
        }
    }

    fn expire_host_lease(&mut self, n: usize) {
        let lease = self.world.state.host_lease(&id(n));
        if lease.is_some_and(|lease| lease.is_revoked() || (self.may_lose() && !self.is_online(n))) {
            self.machines[n].program = None;
            self.step(&format!("expire host/{}", AGENTS[n]));
        }
    }

    fn obey(&mut self, n: usize) {
        for command in self.world.commands_for(&id(n)) {
            self.step(&format!("sent {}", command.id));
            let machine = &mut self.machines[n];
            match (&command.action, &command.payload) {
                (Action::StartSession, &(Payload::CreateHome(home) | Payload::UseHome(home))) => {
                    if command.payload == Payload::CreateHome(home) {
                        machine.copies.entry(home).or_default();
                    }
                    let saves = self.world.state.saves(&home);
                    let is_outdated =
                        Some(machine.origin(home)) < saves.and_then(|saves| saves.required_origin());
                    if is_outdated || !machine.copies.contains_key(&home) {
                        assert_eq!(self.faults, Faults::Disks, "a start needs a complete copy");
                        self.step(&format!("fail {} home-missing", command.id));
                        continue;
                    }
                    let (files, _) = &machine.copies[&home];
                    if let Some(latest) = saves.and_then(|saves| saves.history.latest.as_ref()) {
                        assert!(
                            files.is_superset(&self.saves[&latest.id]),
                            "the home went back in time"
                        );
                    }
                    assert!(
                        self.faults > Faults::Jobs || *files == self.written,
                        "a write is missing"
                    );
                    machine.program = Some((command.start, home));
                    self.moves += usize::from(std::mem::replace(&mut self.last_machine, n) != n);
                }
                _ => drop(machine.program.take_if(|(start, _)| *start <= command.start)),
            }
            self.step(&format!("complete {}", command.id));
        }
    }

    /// Takes one step of a job: its request, its work or its report.
    fn work(&mut self, n: usize, has_faults: bool) {
        let (agent, is_fault) = (id(n), has_faults && self.below(8) == 0);
        if let Some(job) = self.machines[n].job.take() {
            let failure = JobResult::Failed {
                error: "the store is full".to_owned(),
                damaged: false,
            };
            let result = if is_fault {
                Some(failure)
            } else {
                self.perform(n, &job)
            };
            let (home, ticket, repository) = (job.home.home_id, job.ticket, job.repository.map(|key| key.id));
            let report = result.map(|result| ReportJob {
                agent,
                home,
                ticket,
                repository,
                size: Some(RepositorySize {
                    bytes: REPOSITORY_BYTES,
                    shared: 0,
                }),
                upload: None,
                origin: self.machines[n].origin(home),
                result,
            });
            self.machines[n].reports.extend(report);
        } else if !is_fault && let Some(mut report) = self.machines[n].reports.pop() {
            report.upload = self.confirm(&report);
            self.world.caller = Caller::Node(NodeId(1));
            self.story.push(format!("{report:?}\n"));
            let before = self.history();
            self.story.push(self.world.apply(Operation::ReportJob(report)));
            let after = self.history();
            let mut last = before.iter().rev().take(RECENT_SAVES - 1);
            assert!(
                last.all(|save| after.contains(save)),
                "the history has lost a recent save"
            );
        } else if self.is_online(n) {
            let is_periodic = has_faults && self.below(6) == 0;
            let mut list = self.world.state.home_work(&agent).into_iter();
            let Some(work) = list.find(|work| work.due.is_some() || is_periodic) else {
                return;
            };
            self.step(&format!("prepare-save {agent} {}", work.home_id));
            let (state, machine) = (&self.world.state, &mut self.machines[n]);
            let job = state
                .home_job(&state.saved_home(work.home_id).unwrap(), &agent, is_periodic)
                .unwrap();
            let is_used = machine.program.is_some_and(|(_, home)| home == work.home_id);
            if is_used && job.duty.needs_unused_home() {
                return;
            }
            // A restore leaves the copy incomplete until it has ended.
            if matches!(machine.plan(&job), Plan::Restore { .. }) {
                machine.copies.remove(&work.home_id);
            }
            machine.job = Some(job);
        }
    }

    /// Executes the agent's plan.
    fn perform(&mut self, n: usize, job: &HomeJob) -> Option<JobResult> {
        let plan = self.machines[n].plan(job);
        if matches!(plan, Plan::Save { .. } | Plan::Restore { .. }) {
            self.machines[n].origins.insert(job.home.home_id, job.ticket);
        }
        let (home, copies) = (job.home.home_id, &mut self.machines[n].copies);
        let is_changed =
            |(files, note): &(Files, LocalCopy)| self.saves[note.base.as_ref().unwrap()] != *files;
        Some(match plan {
            Plan::Report(api::JobResult::Restored) => JobResult::Restored,
            Plan::Report(api::JobResult::Missing) => JobResult::Missing,
            Plan::Report(_) => JobResult::Found,
            Plan::Save { last, .. } => {
                let save: SaveId = format!("{:064x}", self.saves.len()).parse().unwrap();
                let (files, note) = copies.get_mut(&home).unwrap();
                note.base = Some(save.clone());
                self.saves.insert(save.clone(), files.clone());
                self.upload(job.repository.as_ref()?, &save);
                self.rescues += usize::from(self.world.state.saves(&home)?.old_copies.contains_key(&id(n)));
                JobResult::Saved {
                    save,
                    bytes: 1,
                    // Each fourth save leaves its repository unused, so that the next one is a fork.
                    used: if self.saves.len().is_multiple_of(4) {
                        1
                    } else {
                        REPOSITORY_BYTES
                    },
                    exact: last || self.below(4) > 0,
                    last,
                    recent: true,
                    read_errors: false,
                    changing: String::new(),
                    skipped: None,
                }
            }
            Plan::Restore { save, transfer } => {
                let note = LocalCopy {
                    transfer: Some(transfer),
                    base: Some(save.clone()),
                    is_current: true,
                };
                copies.insert(home, (self.saves[save].clone(), note));
                JobResult::Restored
            }
            Plan::DeleteIfUnchanged if is_changed(&copies[&home]) => JobResult::Found,
            Plan::DeleteIfUnchanged | Plan::Delete => {
                copies.remove(&home);
                JobResult::Missing
            }
        })
    }

    /// Returns the automatic history of the first home.
    fn history(&self) -> Vec<SaveId> {
        let first = self.world.state.all_saves().values().take(1);
        first
            .flat_map(|saves| &saves.history.automatic)
            .map(|one| one.save.id.clone())
            .collect()
    }

    fn may_lose(&self) -> bool {
        self.faults >= Faults::Agents
    }

    fn is_online(&self, n: usize) -> bool {
        self.world.state.agent(&id(n)).unwrap().is_online()
    }

    fn step(&mut self, line: &str) {
        let output = self.world.step(line);
        if output != "nothing is due\n" {
            self.story.push(format!("> {line}\n{output}"));
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        below(&mut self.random, limit)
    }
}

/// Returns the next random number below a limit.
fn below(random: &mut usize, limit: usize) -> usize {
    *random = random
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*random >> 33) % limit
}

fn id(n: usize) -> AgentId {
    AGENTS[n].parse().unwrap()
}
