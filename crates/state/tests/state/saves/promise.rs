//! Checks the promise of the failure tolerance on three machines, each with an agent and a store on one finite disk.
//!
//! Five homes change and grow, and their repositories fork. Saves hang and fail, stores fall behind, and other data fills the disks.
//! At random times at which the tolerance is 1, copies of the model lose each machine. Each kept save must remain, each covered home must return
//! with changes that are at most three intervals old, and all saves must go on.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::limits::DEFAULT_SAVE_INTERVAL_MS;
use regent_state::operation::{JobResult, MirrorResult, ReportJob, ReportMirror, Upload};
use regent_state::record::{Disk, Repository, RepositorySize};
use regent_state::{Caller, Coverage, MirrorJob, Operation};
use regent_types::save::{Duty, HomeJob, MAX_UNSAVED_INTERVALS};
use regent_types::{AgentId, HomeId, NodeId, RepositoryId, Revision, SaveId, StoreId};

use super::{AGENTS, id, seeds};
use crate::harness::world::World;

const HOMES: usize = 5;
const CHUNK_BYTES: u64 = 4 << 20;
const DISK_BYTES: u64 = 500 * CHUNK_BYTES;
const MAX_UNSAVED_MS: u64 = DEFAULT_SAVE_INTERVAL_MS * MAX_UNSAVED_INTERVALS as u64;

#[test]
#[ignore = "slow"]
fn any_machine_can_be_lost_within_the_promise() {
    let runs: Vec<_> = (0..seeds() / 3).map(Model::run).collect();
    let sum = |count: fn(&Model) -> usize| runs.iter().map(count).sum::<usize>();
    assert!(sum(|run| run.losses) >= 2 * runs.len());
    assert!(sum(|run| run.deleted_bases) >= runs.len());
    assert!(sum(|run| run.intervals_without_room) >= runs.len());
}

/// Numbers of chunks. One chunk is one file of a repository.
type Chunks = BTreeSet<usize>;

#[derive(Clone, Default)]
struct Machine {
    is_lost: bool,
    /// Its store gets no files.
    is_stalled: bool,
    /// Data that is not Regent's.
    other_bytes: u64,
    folders: BTreeSet<HomeId>,
    repositories: BTreeMap<RepositoryId, Chunks>,
}

#[derive(Clone, Default)]
struct Home {
    chunks: Chunks,
    /// Time of the oldest change that no save has.
    unsaved_since: Option<u64>,
    saves: Saving,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Saving {
    #[default]
    Works,
    Hangs,
    Fails,
}

#[derive(Default)]
pub(super) struct Model {
    world: World,
    random: usize,
    machines: [Machine; 3],
    homes: BTreeMap<HomeId, Home>,
    /// Files that each save of a repository has added.
    added: BTreeMap<RepositoryId, Vec<Chunks>>,
    saves: BTreeMap<SaveId, Chunks>,
    last_chunk: usize,
    losses: usize,
    deleted_bases: usize,
    intervals_without_room: usize,
}

impl Model {
    pub(super) fn run(seed: usize) -> Self {
        let mut model = Self {
            random: seed,
            ..Self::default()
        };
        model.world.is_unchecked = true;
        model.start();
        for interval in 0..100 {
            model.disturb();
            model.pass_interval();
            model.intervals_without_room += usize::from(!model.world.state.has_room_for_loss(0));
            let stores = model.world.state.store_map(model.world.cluster_now());
            // A check takes as long as twenty intervals.
            if stores.failure_tolerance() == Some(1) && model.below(6) == 0 {
                model.losses += 1;
                for n in 0..3 {
                    model.check_loss(n, &format!("seed {seed}, interval {interval}, machine {n}"));
                }
            }
        }
        model.world.state.check().unwrap();
        model
    }

    fn start(&mut self) {
        self.step("init");
        for (n, agent) in AGENTS.into_iter().enumerate() {
            self.step(&format!("admit {}", n + 1));
            self.step(&format!("agent {agent} machine={agent} host-timeout=1m"));
            self.step(&format!("connect {agent} boot=1"));
        }
        self.report_disks();
        for home in 0..HOMES {
            self.step(&format!("create s{home} command=c{home} restore home=h{home}"));
        }
        for (n, agent) in AGENTS.into_iter().enumerate() {
            self.step(&format!("obey {agent}"));
            for work in self.world.state.home_work(&id(n)) {
                self.machines[n].folders.insert(work.home_id);
                let chunks = 10 + self.below(20);
                self.write(work.home_id, 0, chunks);
            }
        }
        assert_eq!(self.homes.len(), HOMES);
        self.pass_interval();
    }

    fn disturb(&mut self) {
        for home in self.homes.clone().into_keys() {
            match self.below(60) {
                0 => self.homes.get_mut(&home).unwrap().saves = Saving::Hangs,
                1 => self.homes.get_mut(&home).unwrap().saves = Saving::Fails,
                2..16 => self.homes.get_mut(&home).unwrap().saves = Saving::Works,
                16..22 => self.erase_history(home),
                22..24 => self.write(home, 0, 3),
                24..42 => self.write(home, 2, 2),
                _ => {}
            }
        }
        let (n, other_bytes) = (self.below(3), self.below(500) as u64 * CHUNK_BYTES);
        match self.below(30) {
            0..2 => self.machines[n].is_stalled = true,
            2..10 => self
                .machines
                .iter_mut()
                .for_each(|machine| machine.is_stalled = false),
            10..15 => {
                let machine = &self.machines[n];
                let available = self.disk(n).room() + machine.other_bytes;
                self.machines[n].other_bytes = other_bytes.min(available);
            }
            15..19 => self.step("advance 25h"),
            19..25 => self.machines[n].other_bytes = 0,
            _ => {}
        }
    }

    /// Replaces some chunks of a home by new ones.
    fn write(&mut self, id: HomeId, removed: usize, added: usize) {
        let home = self.homes.entry(id).or_default();
        home.chunks = home.chunks.iter().copied().skip(removed).collect();
        home.chunks.extend(self.last_chunk..self.last_chunk + added);
        home.unsaved_since.get_or_insert(self.world.now);
        self.last_chunk += added;
    }

    fn erase_history(&mut self, id: HomeId) {
        let home = self.world.state.saved_home(id).unwrap();
        for save in &home.saves.history.automatic {
            self.step(&format!("delete-snapshot {} {}", home.record.name, save.name));
        }
    }

    /// Lets a copy of the model lose a machine.
    fn check_loss(&self, lost: usize, place: &str) {
        let state = &self.world.state;
        for save in state.all_saves().values().flat_map(|saves| saves.kept()) {
            let mut others = self.machines.iter().enumerate().filter(|(n, _)| *n != lost);
            let has_save = |files: &Chunks| files.is_superset(&self.saves[&save.id]);
            assert!(
                others.any(|(_, machine)| machine.repositories.get(&save.repository).is_some_and(has_save)),
                "{place}: {save:?} is lost"
            );
        }
        let mut covered = BTreeSet::new();
        for (id, home) in &self.homes {
            if state.coverage(state.saves(id).unwrap(), self.world.cluster_now()) == Coverage::Covered {
                assert!(
                    !self.is_behind(home),
                    "{place}: a loss costs more than three intervals"
                );
                covered.insert(*id);
            }
        }

        let mut after = Self {
            world: World::on(&self.world),
            machines: self.machines.clone(),
            homes: self.homes.clone(),
            added: self.added.clone(),
            saves: self.saves.clone(),
            ..*self
        };
        after.lose(lost);
        for id in self.homes.keys() {
            let home = after.world.state.saved_home(*id).unwrap();
            let is_running = home.session.is_some_and(|session| session.state.has_program());
            let survives = home.saves.writer != super::id(lost) && is_running;
            let has_to_return = self.machines[lost].folders.contains(id);
            let is_expected = !has_to_return || covered.contains(id);
            assert!(
                survives || !is_expected,
                "{place}: home {id} has not returned after the loss: {:?}",
                home.saves.jobs
            );
            assert!(
                is_expected || !survives,
                "{place}: home {id} has returned to an old save"
            );
            if survives {
                after.write(*id, 1, 1);
            } else {
                after.homes.get_mut(id).unwrap().unsaved_since = None;
            }
        }
        after.pass_interval();
        for (id, home) in &after.homes {
            assert_eq!(
                home.unsaved_since, None,
                "{place}: the saves of home {id} have stopped after the loss"
            );
        }
    }

    /// Destroys a machine, ends all other faults, and waits until the cluster has replaced its store.
    fn lose(&mut self, n: usize) {
        self.machines[n].is_lost = true;
        self.step(&format!("disconnect {}", AGENTS[n]));
        self.step(&format!("store {} machine={} problem=off", n + 1, AGENTS[n]));
        for machine in &mut self.machines {
            machine.is_stalled = false;
        }
        for home in self.homes.values_mut() {
            home.saves = Saving::Works;
        }
        (0..5).for_each(|_| self.pass_interval());
    }

    fn pass_interval(&mut self) {
        self.step(&format!("advance {DEFAULT_SAVE_INTERVAL_MS}"));
        self.report_disks();
        self.step("timers");
        for n in self.survivors() {
            self.work(n);
            self.step(&format!("obey {}", AGENTS[n]));
        }
        self.step("review-repositories");
        for n in self.survivors() {
            self.keep_store(n);
        }
        self.report_disks();
    }

    /// Records the space that nodes and agents see, as roughly as they do.
    fn report_disks(&mut self) {
        for n in self.survivors() {
            let disk = self.disk(n);
            let (agent, Disk { free, size }) = (AGENTS[n], disk);
            if disk.replaces(self.world.state.agent(&id(n)).unwrap().disk) {
                self.step(&format!("agent-disk {agent} free={free} size={size}"));
            }
            let is_full = disk.room() < CHUNK_BYTES;
            let recorded = self.world.state.online_store(&store(n));
            if recorded.is_none_or(|old| old.is_full != is_full || disk.replaces(old.disk)) {
                let full = if is_full { " full" } else { "" };
                self.step(&format!(
                    "store {} machine={agent} free={free} size={size}{full}",
                    n + 1
                ));
            }
        }
    }

    /// Runs the jobs of an agent.
    fn work(&mut self, n: usize) {
        let agent = id(n);
        for work in self.world.state.home_work(&agent) {
            let home = self.homes[&work.home_id].clone();
            if self.is_behind(&home) && !work.behind && home.saves != Saving::Works {
                self.report(&agent, work.home_id, None, JobResult::Behind, None);
            }
            if (work.due.is_none() && home.unsaved_since.is_none()) || home.saves == Saving::Hangs {
                continue;
            }
            self.step(&format!("prepare-save {agent} {}", work.home_id));
            let state = &self.world.state;
            let Some(job) = state.home_job(&state.saved_home(work.home_id).unwrap(), &agent, true) else {
                continue;
            };
            let done = match &job.duty {
                _ if home.saves == Saving::Fails => None,
                Duty::Save { compact, last, .. } => self.save(&job, *compact, *last),
                Duty::Restore { save, .. } => self.restore(n, work.home_id, save),
                _ => Some((JobResult::Missing, None)),
            };
            let failure = JobResult::Failed {
                error: "no room".to_owned(),
                damaged: false,
            };
            let (result, upload) = done.unwrap_or((failure, None));
            self.report(&agent, work.home_id, Some(&job), result, upload);
        }
    }

    /// Writes a save to the stores that have room for it.
    fn save(
        &mut self,
        job: &HomeJob,
        compacts: bool,
        last: bool,
    ) -> Option<(JobResult, Option<(Upload, RepositorySize)>)> {
        let key = job.repository.as_ref()?;
        let repository = self.world.state.repository(&key.id)?.clone();
        let chunks = self.homes[&job.home.home_id].chunks.clone();
        let own = self.files(&key.id, repository.head.saves);
        let mut taken = repository
            .open_base()
            .map_or_default(|base| self.files(&base.repository, base.number));
        taken.retain(|chunk| !compacts || chunks.contains(chunk));
        let added = &(&chunks | &taken) - &own;

        let mut stores = Vec::new();
        for n in self.survivors() {
            let has = |id: &RepositoryId, files: &Chunks| {
                files.is_empty()
                    || (self.machines[n].repositories.get(id)).is_some_and(|has| has.is_superset(files))
            };
            let can_continue = has(&key.id, &own) && key.base.as_ref().is_none_or(|base| has(base, &taken));
            if repository.mirrors.contains_key(&store(n)) && can_continue && self.put(n, &key.id, &added) {
                stores.push(store(n));
            }
        }
        if stores.is_empty() {
            return None;
        }

        let size = RepositorySize {
            bytes: bytes(&own) + bytes(&added),
            shared: bytes(&taken),
        };
        let save: SaveId = format!("{:064x}", self.saves.len()).parse().unwrap();
        let upload = Upload {
            stores,
            previous: key.list.clone(),
            list: format!("lists/{save}").parse().unwrap(),
        };
        let result = JobResult::Saved {
            save: save.clone(),
            bytes: bytes(&chunks),
            used: bytes(&chunks),
            exact: true,
            recent: true,
            last,
            changing: String::new(),
            skipped: None,
            read_errors: false,
        };
        self.added.entry(key.id.clone()).or_default().push(added);
        self.saves.insert(save, chunks);
        self.homes.get_mut(&job.home.home_id)?.unsaved_since = None;
        Some((result, Some((upload, size))))
    }

    fn restore(
        &mut self,
        n: usize,
        id: HomeId,
        save: &SaveId,
    ) -> Option<(JobResult, Option<(Upload, RepositorySize)>)> {
        let chunks = self.saves[save].clone();
        if self.disk(n).free < bytes(&chunks) {
            return None;
        }
        self.machines[n].folders.insert(id);
        self.homes.insert(
            id,
            Home {
                chunks,
                ..Home::default()
            },
        );
        Some((JobResult::Restored, None))
    }

    fn report(
        &mut self,
        agent: &AgentId,
        home: HomeId,
        job: Option<&HomeJob>,
        result: JobResult,
        upload: Option<(Upload, RepositorySize)>,
    ) {
        let (upload, size) = upload.unzip();
        self.apply(Operation::ReportJob(ReportJob {
            agent: agent.clone(),
            home,
            ticket: job.map_or(Revision(0), |job| job.ticket),
            repository: job.and_then(|job| Some(job.repository.as_ref()?.id.clone())),
            size,
            upload,
            origin: Revision(0),
            result,
        }));
    }

    /// Runs the jobs of a store.
    fn keep_store(&mut self, n: usize) {
        for repository in self.world.state.repositories().clone().values() {
            let state = self.world.state.clone();
            let now = self.world.cluster_now();
            let result = match state.mirror_job(repository, state.online_store(&store(n)).unwrap(), now) {
                None => continue,
                Some(MirrorJob::Check(_)) => MirrorResult::Checked,
                Some(MirrorJob::Fill { after, head }) => {
                    let has_room =
                        state
                            .store_map(now)
                            .has_room_for_mirror(repository, &store(n), Some(self.disk(n)));
                    if (after == 0 && !has_room)
                        || !self.put(n, &repository.id, &self.files(&repository.id, head.saves))
                    {
                        continue;
                    }
                    MirrorResult::Filled(head)
                }
                Some(MirrorJob::Delete) => self.delete(n, repository),
            };
            self.apply(Operation::ReportMirror(ReportMirror {
                repository: repository.id.clone(),
                store: store(n),
                ticket: state.revision(),
                result,
            }));
        }
    }

    fn delete(&mut self, n: usize, repository: &Repository) -> MirrorResult {
        let stored = &mut self.machines[n].repositories;
        let had_files = stored.remove(&repository.id).is_some();
        let mut relatives: Vec<_> = self.world.state.relatives_of(&repository.id).collect();
        relatives.sort_by_key(|relative| relative.id.created());

        let mut seen = Chunks::new();
        let mut sizes = Vec::new();
        for relative in relatives {
            let files = stored.get(&relative.id);
            let is_fork = relative
                .base
                .as_ref()
                .is_some_and(|base| base.repository == repository.id);
            // A store also deletes a base that has moved to other stores. It may get the fork later.
            if is_fork
                && had_files
                && !repository.surplus.contains(&store(n))
                && relative.delete_at.is_none()
                && relative.mirrors.contains_key(&store(n))
            {
                assert!(files.is_some(), "the base of {relative:?} was deleted too early");
                self.deleted_bases += 1;
            }
            if let Some(files) = files {
                let size = RepositorySize {
                    bytes: bytes(files),
                    shared: bytes(&(files & &seen)),
                };
                sizes.push((relative.id.clone(), size));
                seen.extend(files);
            }
        }
        MirrorResult::Deleted(sizes)
    }

    /// Adds files to a repository in a store, if that takes them. Those that it has under another name need no room.
    fn put(&mut self, n: usize, id: &RepositoryId, files: &Chunks) -> bool {
        let needed = bytes(&(files - &self.stored(n)));
        if self.machines[n].is_stalled || needed > self.disk(n).room() {
            return false;
        }
        self.machines[n]
            .repositories
            .entry(id.clone())
            .or_default()
            .extend(files);
        true
    }

    fn disk(&self, n: usize) -> Disk {
        let machine = &self.machines[n];
        let homes: u64 = machine
            .folders
            .iter()
            .map(|id| bytes(&self.homes[id].chunks))
            .sum();
        Disk {
            free: DISK_BYTES.saturating_sub(machine.other_bytes + homes + bytes(&self.stored(n))),
            size: DISK_BYTES,
        }
    }

    fn stored(&self, n: usize) -> Chunks {
        self.machines[n]
            .repositories
            .values()
            .flatten()
            .copied()
            .collect()
    }

    /// Returns the files of the first saves of a repository.
    fn files(&self, id: &RepositoryId, saves: u32) -> Chunks {
        let added = self.added.get(id).into_iter().flatten();
        added.take(saves as usize).flatten().copied().collect()
    }

    fn is_behind(&self, home: &Home) -> bool {
        home.unsaved_since
            .is_some_and(|since| since + MAX_UNSAVED_MS <= self.world.now)
    }

    fn survivors(&self) -> Vec<usize> {
        (0..3).filter(|n| !self.machines[*n].is_lost).collect()
    }

    fn apply(&mut self, operation: Operation) {
        self.world.caller = Caller::Node(NodeId(1));
        self.world.apply_quietly(operation).1.unwrap();
    }

    fn step(&mut self, line: &str) {
        super::moves::run(&mut self.world, line);
    }

    fn below(&mut self, limit: usize) -> usize {
        super::below(&mut self.random, limit)
    }
}

fn store(n: usize) -> StoreId {
    format!("store-{}", n + 1).parse().unwrap()
}

fn bytes(chunks: &Chunks) -> u64 {
    chunks.len() as u64 * CHUNK_BYTES
}
