//! Model test of the promises about files (`docs/reference/files.md`).
//!
//! Random requests and failures run against the real state machine, and against agents with the real controller on imitated
//! disks. The first program in a home leaves a marker in it. The oracle knows only what users were told: it follows the
//! responses and the times that the API would show, and never asks the state which home a session should get.

mod agent;
mod cluster;

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use regent_state::faults::{HOME_FAULT, HomeFault};
use regent_state::operation::{CreateSession, HomePath, SessionOperation};
use regent_state::record::{Choices, HostLostPolicy, Scheduling, Tags};
use regent_state::{Operation, Outcome, State};
use regent_types::{AgentId, HomeId, HomeName, SessionId, UserId};

use self::agent::{Agent, Marker};
use self::cluster::{Cluster, HOUR, parse};

const SEEDS: u64 = 60;
const STEPS: usize = 140;
const USERS: [&str; 3] = ["alice", "bob", "mal"];
const TEMPLATES: [&str; 2] = ["open", "locked"];
const NAMES: [&str; 3] = ["x", "y", "z"];

#[test]
fn sessions_find_their_files_and_no_others() {
    for seed in 0..SEEDS {
        run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

/// F1: the next session got an empty persistent home on another agent.
#[test]
fn placement_that_ignores_homes_is_found() {
    assert_found(HomeFault::PlacedAnywhere, "misses");
}

/// F3: stopping one session deleted the persistent home of an earlier one with its name.
#[test]
fn deletion_by_name_is_found() {
    assert_found(HomeFault::DeletedByName, "disappeared");
}

/// F4: a session got the files of a locked template by reusing a name.
#[test]
fn takeover_by_name_is_found() {
    assert_found(HomeFault::TakenOverByName, "foreign");
}

fn assert_found(fault: HomeFault, violation: &str) {
    HOME_FAULT.set(Some(fault));
    assert!((0..SEEDS).any(|seed| run(seed).is_err_and(|found| found.contains(violation))));
}

/// Files as their owner thinks of them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Files {
    Named(UserId, HomeName),
    OfSession(SessionId),
}

/// Knowledge of the users that a restore takes back.
#[derive(Debug, Clone, Default)]
struct Beliefs {
    files_of: BTreeMap<SessionId, Files>,
    /// Home in which these files were last seen.
    seen_in: BTreeMap<Files, HomeId>,
}

struct Model {
    rng: StdRng,
    cluster: Cluster,
    agents: Vec<Agent>,
    beliefs: Beliefs,
    backup: Option<(State, Beliefs)>,
    /// Homes whose owners have asked for the deletion, or have seen a time that is over.
    may_vanish: BTreeSet<HomeId>,
    log: Vec<String>,
}

fn run(seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::new(&USERS);
    let agents = ["a", "b"].map(|id| Agent::new(&mut cluster, id)).into();
    let mut model = Model {
        rng: StdRng::seed_from_u64(seed),
        cluster,
        agents,
        beliefs: Beliefs::default(),
        backup: None,
        may_vanish: BTreeSet::new(),
        log: Vec::new(),
    };
    for _ in 0..STEPS {
        model.step();
        // Sometimes the next request arrives while commands are in flight.
        let rounds = *[0, 1, 6, 6].choose(&mut model.rng).unwrap();
        model
            .settle(rounds)
            .map_err(|violation| format!("{violation}\n{}", model.log.join("\n")))?;
    }
    Ok(())
}

impl Model {
    fn pick(&mut self, words: &[&'static str]) -> &'static str {
        words.choose(&mut self.rng).unwrap()
    }

    fn step(&mut self) {
        let (name, user, n) = (self.pick(&NAMES), self.pick(&USERS), self.rng.random_range(0..2));
        let id: AgentId = self.agents[n].id.clone();
        let action = self.rng.random_range(0..116);
        self.log.push(format!(
            "@{} action {action}: {name}, {user}, {id}",
            self.cluster.state.revision()
        ));
        match action {
            0..28 => self.create(name, user),
            28..40 => self.delete(name),
            40..48 => self.restart(name, action == 40),
            48..58 => self.agents[n].exit(&parse(name)),
            58..62 => self.delete_home(),
            62..68 => self.agents[n].disconnect(&mut self.cluster),
            68..80 => self.agents[n].connect(&mut self.cluster),
            80..83 => drop(self.cluster.apply(Operation::DeclareAgentLost {
                id,
                powered_off: false,
            })),
            83..89 => {
                let drain = Scheduling::Draining { deadline: None };
                let scheduling = if action < 85 { drain } else { Scheduling::Eligible };
                let deadline_ms = Some(1_000);
                drop(self.cluster.apply(Operation::SetScheduling {
                    id,
                    scheduling,
                    deadline_ms,
                }));
            }
            89 => self.cluster.replace_user(user),
            90..96 => self.wait(*[HOUR / 30, 13 * HOUR, 400 * HOUR].get(action % 3).unwrap()),
            96..98 => self.backup = Some((self.cluster.state.clone(), self.beliefs.clone())),
            100.. => self.hibernate_or_wake(name),
            _ => {
                if let Some((state, beliefs)) = self.backup.clone() {
                    self.agents
                        .iter_mut()
                        .for_each(|agent| agent.disconnect(&mut self.cluster));
                    self.cluster.restore(&state);
                    self.beliefs = beliefs;
                }
            }
        }
    }

    fn create(&mut self, name: &str, user: &str) {
        let (template, kind) = (self.pick(&TEMPLATES), self.rng.random_range(0..5));
        let before = self.cluster.state.session(&parse(name)).cloned();
        let create = CreateSession {
            name: parse(name),
            is_named: true,
            command: self.cluster.command_id(),
            user: parse(user),
            template: parse(template),
            manifest: None,
            tags: Tags::default(),
            choices: Choices {
                persistent_home: Some(kind < 2),
                max_duration: (kind == 4).then_some(HOUR),
                on_host_lost: (kind == 2).then_some(HostLostPolicy::Replace),
                ..Choices::default()
            },
            queue: Some(self.rng.random()),
        };
        let Ok(Outcome::Record(regent_state::AnyRecord::Session(session))) =
            self.cluster.apply(Operation::CreateSession(Box::new(create)))
        else {
            return;
        };
        let predecessor = before.filter(|ended| {
            !ended.is_deleted && !ended.options.has_persistent_home() && ended.user_id == session.user_id
        });
        let files = match (&session.options.home, predecessor) {
            (Some(home), _) => Files::Named(session.user_id, home.clone()),
            (None, Some(ended)) => self.beliefs.files_of[&ended.id].clone(),
            (None, None) => Files::OfSession(session.id),
        };
        self.beliefs.files_of.insert(session.id, files);
    }

    fn request(&mut self, name: &str) -> SessionOperation {
        SessionOperation {
            name: parse(name),
            command: self.cluster.command_id(),
            reason: String::new(),
            if_match: None,
            empty_home: false,
            id: None,
            from_save: false,
        }
    }

    fn delete(&mut self, name: &str) {
        let (session, request) = (
            self.cluster.state.session(&parse(name)).cloned(),
            self.request(name),
        );
        if let (Some(session), Ok(_)) = (session, self.cluster.apply(Operation::DeleteSession(request))) {
            self.may_vanish.extend(
                session
                    .home
                    .id()
                    .filter(|_| !session.options.has_persistent_home()),
            );
        }
    }

    fn restart(&mut self, name: &str, is_empty: bool) {
        let mut request = self.request(name);
        request.empty_home = is_empty;
        let Ok(Outcome::SessionAction { session, .. }) =
            self.cluster.apply(Operation::RestartSession(request))
        else {
            return;
        };
        if session.options.has_persistent_home() {
            // The response shows the name, which differs from the first one if another session has asked for an empty home.
            let home = session
                .home
                .id()
                .and_then(|id| self.cluster.state.home(&id))
                .unwrap();
            self.beliefs
                .files_of
                .insert(session.id, Files::Named(session.user_id, home.name.clone()));
        }
        if is_empty {
            self.beliefs.seen_in.remove(&self.beliefs.files_of[&session.id]);
        }
    }

    fn hibernate_or_wake(&mut self, name: &str) {
        let request = self.request(name);
        if self
            .cluster
            .apply(Operation::HibernateSession(request.clone()))
            .is_err()
        {
            drop(self.cluster.apply(Operation::WakeSession(request)));
        }
    }

    fn delete_home(&mut self) {
        let homes: Vec<_> = self.cluster.state.homes().values().cloned().collect();
        let Some(home) = homes.choose(&mut self.rng) else {
            return;
        };
        let path = HomePath {
            user: home.user.clone(),
            name: home.name.clone(),
        };
        if self.cluster.apply(Operation::DeleteHome(path)).is_ok() {
            self.may_vanish.insert(home.id);
            self.beliefs.seen_in.retain(|_, id| *id != home.id);
        }
    }

    fn wait(&mut self, ms: u64) {
        self.cluster.now += ms;
        let (state, now) = (&self.cluster.state, self.cluster.now);
        let of_homes = state
            .homes()
            .values()
            .map(|home| (Some(home.id), home.kept_until()));
        let temporary = state
            .sessions()
            .values()
            .filter(|session| !session.options.has_persistent_home());
        let shown = of_homes.chain(temporary.map(|session| (session.home.id(), state.kept_until(session))));
        let over = shown.filter(|(_, until)| until.is_some_and(|until| until.0 <= now));
        self.may_vanish.extend(over.filter_map(|(id, _)| id));
    }

    fn settle(&mut self, rounds: usize) -> Result<(), String> {
        for _ in 0..rounds {
            self.wait(400);
            self.cluster.run_timers();
            for n in 0..self.agents.len() {
                let (started, removed) = self.agents[n].work(&mut self.cluster)?;
                if let Some(id) = removed.iter().find(|id| !self.may_vanish.contains(id)) {
                    return Err(format!("home {id} disappeared"));
                }
                for (session, home, found) in started {
                    self.check_start(session, home, found.as_ref())?;
                }
            }
        }
        self.cluster.state.check()?;
        self.check_listed()
    }

    /// Checks the marker that a new program has found in its home.
    fn check_start(&mut self, id: SessionId, home: HomeId, found: Option<&Marker>) -> Result<(), String> {
        let sessions = self.cluster.state.sessions().values();
        let Some(session) = sessions.into_iter().find(|session| session.id == id) else {
            return Ok(());
        };
        if found.is_some_and(|marker| (marker.user, &marker.template) != (session.user_id, &session.template))
        {
            return Err(format!("session {id} sees the foreign marker {found:?}"));
        }
        // A start that was in flight when its owner asked for an empty home.
        if session.home.id() != Some(home) {
            return Ok(());
        }
        let is_told = session.options.is_movable() && session.reason.contains("with an empty home");
        match self
            .beliefs
            .seen_in
            .insert(self.beliefs.files_of[&id].clone(), home)
        {
            Some(own) if !is_told && (own != home || found.is_none()) => Err(format!(
                "session {id} misses its marker in home {own}: it got home {home}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that no home of a connected agent is stranded: a session has it, or it is listed.
    fn check_listed(&self) -> Result<(), String> {
        let state = &self.cluster.state;
        for id in self.agents.iter().flat_map(Agent::reported_homes) {
            let is_used = state
                .sessions()
                .values()
                .any(|session| session.home.id() == Some(id));
            if !is_used && state.home(&id).is_none() {
                return Err(format!("home {id} is stranded"));
            }
        }
        Ok(())
    }
}
