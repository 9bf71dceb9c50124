//! Adds four nodes with stores to the model, two of them on one machine. They reboot, fill up, lose files, return with an older
//! or empty disk, and are replaced. Sometimes all logs are lost, and the cluster is restored from an old backup.
//!
//! Checks the promise: while the failure tolerance is 1, each kept save can be restored without any one machine. The model
//! destroys something only in such a state, so no save may ever be lost.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::operation::{JobResult, MirrorResult, ReportJob, ReportMirror, Upload};
use regent_state::{Caller, MirrorJob, Operation, State};
use regent_types::id::FileName;
use regent_types::save::RepositoryKey;
use regent_types::{NodeId, RepositoryId, Revision, SaveId, StoreId};

use super::recovery::{self, Manifests};
use super::{AGENTS, Faults, Model, seeds};

/// Machine of each node.
const MACHINES: [usize; 4] = [0, 1, 2, 2];

#[test]
#[ignore = "slow"]
fn any_machine_can_be_lost_while_the_status_says_so() {
    // Each run takes several times as long as one without failing disks.
    let losses: usize = (0..seeds() / 3)
        .map(|seed| Model::run(seed, Faults::Disks).stores.losses)
        .sum();
    assert!(losses >= seeds() / 3, "only {losses} losses");
}

/// One file stands for all that a save has added.
type Disk = BTreeSet<(RepositoryId, FileName)>;

#[derive(Default)]
pub(super) struct Stores {
    nodes: [Node; 4],
    /// Predecessor of each list.
    previous: BTreeMap<FileName, Option<FileName>>,
    /// Stores with damage that no check has had the chance to find.
    unnoticed: BTreeSet<(StoreId, RepositoryId)>,
    backup: Option<State>,
    last_id: u64,
    losses: usize,
}

#[derive(Default)]
struct Node {
    id: u64,
    disk_id: u64,
    disk: Disk,
    /// Image of the disk at an earlier time.
    older: (Disk, Manifests),
    manifests: Manifests,
    phase: Phase,
    is_full: bool,
    job: Option<(RepositoryId, MirrorJob, Revision)>,
}

#[derive(Default, Clone, Copy, PartialEq)]
enum Phase {
    #[default]
    Serving,
    Off,
    Checking,
    Leaving,
}

impl Node {
    fn store(&self) -> StoreId {
        format!("disk-{}", self.disk_id).parse().unwrap()
    }
}

impl Model {
    pub(super) fn add_nodes(&mut self) {
        (0..MACHINES.len()).for_each(|n| self.join(n));
    }

    pub(super) fn disturb_stores(&mut self) {
        let (n, choice) = (self.below(MACHINES.len()), self.below(100));
        let node = &mut self.stores.nodes[n];
        match choice {
            0 => self.enter(n, Phase::Off),
            1..10 if node.phase == Phase::Off => self.enter(n, Phase::Checking),
            10..20 if choice == 10 || node.is_full => {
                node.is_full = !node.is_full;
                self.announce(n);
            }
            20 if node.phase == Phase::Serving => node.phase = Phase::Leaving,
            21..23 => node.older = (node.disk.clone(), node.manifests.clone()),
            23 => self.step("advance 11m"),
            24 if n == 0 => self.step("advance 200h"),
            25..28 if self.is_covered() => self.destroy(n),
            28 if n == 0 || self.stores.backup.is_none() => {
                self.stores.backup = Some(self.world.state.clone());
            }
            29 if self.is_covered() => self.restore(n),
            _ => self.keep_store(n),
        }
    }

    /// Restores the backup. The nodes return one by one from `first` on, while agents and users act.
    fn restore(&mut self, first: usize) {
        let Some(backup) = self.stores.backup.clone() else {
            return;
        };
        for node in self
            .stores
            .nodes
            .iter_mut()
            .filter(|node| node.phase != Phase::Off)
        {
            recovery::sync(&mut self.world, &mut node.manifests);
        }
        // A deleted home returns if all stores with its tombstone were replaced (decision 0049).
        let manifests = || self.stores.nodes.iter().flat_map(|node| node.manifests.values());
        let has_tombstone = |id| manifests().any(|one| one.id == id && one.records.is_none());
        let mut known = manifests()
            .map(|one| one.id)
            .chain(backup.homes().keys().copied());
        if known.any(|id| self.world.state.saves(&id).is_none() && !has_tombstone(id)) {
            return;
        }
        drop(known);

        let kept = |state: &State| -> BTreeMap<_, Vec<_>> {
            let histories = state.all_saves().values().map(|saves| (saves.id, &saves.history));
            histories
                .filter(|(_, history)| history.latest.is_some())
                .map(|(id, history)| {
                    (
                        id,
                        history
                            .named()
                            .map(|one| &one.save)
                            .chain(&history.latest)
                            .cloned()
                            .collect(),
                    )
                })
                .collect()
        };
        let expected = kept(&self.world.state);
        self.story
            .push(format!("restored from revision {}\n", backup.revision()));
        self.world.restore(&backup);

        for n in (0..MACHINES.len()).cycle().skip(first).take(MACHINES.len()) {
            (0..10).for_each(|_| self.disturb());
            self.step(&format!("admit {}", self.stores.nodes[n].id));
            self.enter(n, Phase::Checking);
            recovery::sync(&mut self.world, &mut self.stores.nodes[n].manifests);
            self.step(&format!("store-read {}", self.stores.nodes[n].store()));
        }
        for node in &mut self.stores.nodes {
            recovery::sync(&mut self.world, &mut node.manifests);
        }
        for (store, _) in self.world.state.clone().awaited_stores() {
            self.step(&format!("give-up-store {store}"));
        }
        for node in &mut self.stores.nodes {
            recovery::sync(&mut self.world, &mut node.manifests);
            // After the next restore, these would add snapshots. `recovery` tests that.
            node.older.1.clear();
        }
        assert_eq!(
            kept(&self.world.state),
            expected,
            "the restore has changed the saves"
        );
    }

    /// Ends all faults of stores, and checks that each repository ends up in exactly two.
    pub(super) fn heal_stores(&mut self) {
        // A home whose agent is offline may be behind.
        (0..AGENTS.len()).for_each(|n| self.connect(n));
        self.step("advance 1m");
        for n in 0..MACHINES.len() {
            self.stores.nodes[n].is_full = false;
            self.enter(n, Phase::Checking);
        }
        (0..400).for_each(|round| self.keep_store(round % MACHINES.len()));
        assert!(self.is_covered(), "{:?}", self.world.state.repositories());
        for repository in self.world.state.repositories().values() {
            let is_needed = repository.delete_at.is_none() && repository.head.saves > 0;
            assert!(!is_needed || repository.mirrors.len() == 2, "{repository:?}");
        }
    }

    pub(super) fn check_tolerance(&self) {
        let is_covered = self.is_covered();
        for save in self
            .world
            .state
            .all_saves()
            .values()
            .flat_map(|saves| saves.kept())
        {
            for file in self.files(&save.repository, Some(&list_of(&save.id)), save.number) {
                let holders = self
                    .stores
                    .nodes
                    .iter()
                    .zip(MACHINES)
                    .filter(|(node, _)| node.disk.contains(&file));
                let machines: BTreeSet<_> = holders.map(|(_, machine)| machine).collect();
                assert!(!machines.is_empty(), "{save:?} is lost");
                assert!(
                    !is_covered || machines.len() > 1,
                    "{save:?} depends on machine {machines:?}"
                );
            }
        }
    }

    /// Returns true if the promise applies.
    fn is_covered(&self) -> bool {
        let state = &self.world.state;
        let matters = |(store, id): &(StoreId, RepositoryId)| {
            let needed = state.repository(id).filter(|one| one.delete_at.is_none());
            needed.is_some_and(|one| one.mirrors.contains_key(store))
        };
        state.store_map(self.world.cluster_now()).failure_tolerance() == Some(1)
            && !self.stores.unnoticed.iter().any(matters)
    }

    fn destroy(&mut self, n: usize) {
        self.stores.losses += 1;
        let (choice, position) = (self.below(4), self.below(1_000));
        self.story.push(format!("loss of kind {choice} on node {n}\n"));
        let node = &mut self.stores.nodes[n];
        match choice {
            0 => {
                if let Some(file) = node.disk.iter().cycle().nth(position).cloned() {
                    node.disk.remove(&file);
                    self.stores.unnoticed.insert((node.store(), file.0));
                }
            }
            1 => {
                node.disk = node.older.0.clone();
                node.manifests = node.older.1.clone();
                self.enter(n, Phase::Checking);
            }
            2 => self.replace_disk(n),
            _ => {
                for lost in (0..MACHINES.len()).filter(|other| MACHINES[*other] == MACHINES[n]) {
                    self.step(&format!("remove-member {}", self.stores.nodes[lost].id));
                    self.join(lost);
                }
            }
        }
    }

    /// Writes the files of a save. A store that is online can miss them, too.
    pub(super) fn upload(&mut self, key: &RepositoryKey, save: &SaveId) {
        self.stores.previous.insert(list_of(save), key.list.clone());
        for n in 0..MACHINES.len() {
            let is_missed = self.faults == Faults::Disks && self.below(12) == 0;
            let node = &mut self.stores.nodes[n];
            let is_mirror = self
                .world
                .state
                .repository(&key.id)
                .is_some_and(|one| one.mirrors.contains_key(&node.store()));
            // A fork takes its files from the mirror of its base in the same store.
            let has_base = (key.base.as_ref()).is_none_or(|base| node.disk.iter().any(|(id, _)| id == base));
            if is_mirror && has_base && node.phase != Phase::Off && !node.is_full && !is_missed {
                node.disk.insert((key.id.clone(), list_of(save)));
            }
        }
    }

    /// Asks the stores about a save, as the node does that receives its report.
    pub(super) fn confirm(&self, report: &ReportJob) -> Option<Upload> {
        let JobResult::Saved { save, .. } = &report.result else {
            return None;
        };
        let file = (report.repository.clone()?, list_of(save));
        let nodes = self
            .stores
            .nodes
            .iter()
            .filter(|node| node.phase != Phase::Off && node.disk.contains(&file));
        Some(Upload {
            stores: nodes.map(Node::store).collect(),
            previous: self.stores.previous[&file.1].clone(),
            list: file.1,
        })
    }

    /// Takes one step of the leader, and one of a node.
    fn keep_store(&mut self, n: usize) {
        let now = self.world.cluster_now();
        if self
            .world
            .state
            .store_map(now)
            .repositories_to_review()
            .next()
            .is_some()
        {
            self.step("review-repositories");
        }
        let id = self.stores.nodes[n].id;
        match self.stores.nodes[n].phase {
            Phase::Off => return,
            Phase::Checking => return self.check_disk(n),
            Phase::Leaving if self.stores.unnoticed.is_empty() => {
                self.step(&format!("retire-member {id}"));
                if !self.world.state.member(&NodeId(id)).unwrap().is_live() {
                    return self.join(n);
                }
            }
            Phase::Leaving | Phase::Serving => {}
        }
        if self.below(10) == 0 {
            recovery::sync(&mut self.world, &mut self.stores.nodes[n].manifests);
        }
        if let Some((repository, job, ticket)) = self.stores.nodes[n].job.take() {
            if let Some(result) = self.run_job(n, &repository, job) {
                self.report_mirror(n, repository, ticket, result);
            }
            return;
        }
        let (state, node) = (&self.world.state, &mut self.stores.nodes[n]);
        let store = state.online_store(&node.store()).unwrap();
        node.job = state.repositories().values().find_map(|one| {
            Some((
                one.id.clone(),
                state.mirror_job(one, store, now)?,
                state.revision(),
            ))
        });
    }

    fn run_job(&mut self, n: usize, id: &RepositoryId, job: MirrorJob) -> Option<MirrorResult> {
        match job {
            MirrorJob::Delete => {
                self.stores.nodes[n]
                    .disk
                    .retain(|(repository, _)| repository != id);
                Some(MirrorResult::Deleted(Vec::new()))
            }
            MirrorJob::Check(head) => {
                let node = &self.stores.nodes[n];
                let is_whole = node
                    .disk
                    .is_superset(&self.files(id, head.list.as_ref(), head.saves));
                Some(if is_whole {
                    MirrorResult::Checked
                } else {
                    MirrorResult::Damaged
                })
            }
            MirrorJob::Fill { .. } if self.stores.nodes[n].is_full => None,
            MirrorJob::Fill { after, head } => {
                for file in self.files(id, head.list.as_ref(), head.saves - after) {
                    self.stores
                        .nodes
                        .iter()
                        .find(|node| node.phase != Phase::Off && node.disk.contains(&file))?;
                    self.stores.nodes[n].disk.insert(file);
                }
                Some(MirrorResult::Filled(head))
            }
        }
    }

    fn check_disk(&mut self, n: usize) {
        let store = self.stores.nodes[n].store();
        for repository in self.world.state.repositories().clone().values() {
            let Some(mirror) = repository.mirrors.get(&store) else {
                continue;
            };
            if self.run_job(n, &repository.id, MirrorJob::Check(mirror.head.clone()))
                == Some(MirrorResult::Damaged)
            {
                self.report_mirror(
                    n,
                    repository.id.clone(),
                    self.world.state.revision(),
                    MirrorResult::Damaged,
                );
            }
        }
        self.stores.unnoticed.retain(|(other, _)| *other != store);
        self.enter(n, Phase::Serving);
    }

    fn report_mirror(&mut self, n: usize, repository: RepositoryId, ticket: Revision, result: MirrorResult) {
        let store = self.stores.nodes[n].store();
        if result == MirrorResult::Damaged {
            self.stores.unnoticed.remove(&(store.clone(), repository.clone()));
        }
        let report = ReportMirror {
            repository,
            store,
            ticket,
            result,
        };
        self.story.push(format!("{report:?}\n"));
        self.world.caller = Caller::Node(NodeId(1));
        self.world.apply(Operation::ReportMirror(report));
    }

    /// Returns the files of this many saves, from a list backwards.
    fn files(&self, id: &RepositoryId, last: Option<&FileName>, saves: u32) -> Disk {
        let lists = std::iter::successors(last, |list| self.stores.previous[*list].as_ref());
        lists
            .take(saves as usize)
            .map(|list| (id.clone(), list.clone()))
            .collect()
    }

    fn join(&mut self, n: usize) {
        self.stores.last_id += 1;
        self.stores.nodes[n].id = self.stores.last_id;
        self.step(&format!("admit {}", self.stores.last_id));
        self.replace_disk(n);
    }

    fn replace_disk(&mut self, n: usize) {
        self.stores.last_id += 1;
        self.stores.nodes[n] = Node {
            id: self.stores.nodes[n].id,
            disk_id: self.stores.last_id,
            ..Node::default()
        };
        self.announce(n);
    }

    fn enter(&mut self, n: usize, phase: Phase) {
        self.stores.nodes[n].phase = phase;
        self.stores.nodes[n].job = None;
        self.announce(n);
    }

    fn announce(&mut self, n: usize) {
        let node = &self.stores.nodes[n];
        let phase = match node.phase {
            Phase::Off => " problem=off",
            Phase::Checking => " unchecked",
            Phase::Serving | Phase::Leaving => "",
        };
        let full = if node.is_full { " full" } else { "" };
        self.step(&format!(
            "store {} id={} machine=m{}{phase}{full}",
            node.id,
            node.store(),
            MACHINES[n]
        ));
    }
}

fn list_of(save: &SaveId) -> FileName {
    format!("lists/{save}").parse().unwrap()
}
