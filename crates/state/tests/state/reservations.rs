//! Model test of capacities and quotas, under random requests, failures and changes of the leader.
//!
//! Modelled agents execute commands, and so know which programs they have. The checks after each step:
//!
//! - The programs of an agent need no more than the log has reserved there, and that is within its capacity.
//! - The programs of a user, and her reservations, are within her quota.
//! - A hibernated session stays asleep until a request or a failure concerns it.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::record::{Action, Command, Session, Usage};
use regent_state::{Caller, Operation};
use regent_types::session::SessionState;
use regent_types::{AgentId, NodeId, SessionName};

use crate::harness::script::play;
use crate::harness::world::World;
use crate::saves::seeds;

/// Sessions, CPU, memory and GPUs.
type Room = [u64; 4];

const CAPACITY: Room = [2, 400, 40, 1];
const QUOTA: Room = [3, 600, 50, 1];
const AGENTS: [&str; 3] = ["a", "b", "c"];
const USERS: [&str; 2] = ["alice", "bob"];
const NAMES: [&str; 8] = ["s", "t", "u", "v", "w", "x", "y", "z"];
const SIZES: &str = "small/cpu,request:350/memory,memory:30/gpu,gpu:1";
const STEPS: usize = 400;

/// Parts of the output that the runs must reach, or the checks would prove little.
const PATHS: [&str; 15] = [
    "wake: QuotaExceeded",
    "wake: has the paused program",
    "wake: maximum of 2 sessions",
    "wake: GPUs requested",
    "wake: session.pending",
    "place: waiting for room in the quota",
    "place: wake_session",
    "update: QuotaExceeded",
    "update: NoAgents",
    "update: session.restarting",
    "fail: waking failed",
    "timers: stopped after a pause",
    "timers: hibernated on no agent (agent",
    "lost: hibernated on no agent",
    "former: rejected",
];

#[test]
#[ignore = "slow"]
fn reservations_stay_within_capacities_and_quotas() {
    let mut missing = BTreeSet::from(PATHS);
    for seed in 0..seeds() {
        let mut model = Model::new(seed);
        for _ in 0..STEPS {
            model.act();
        }
        model.world.state.check().unwrap();
        missing.retain(|path| {
            let (word, text) = path.split_once(": ").unwrap();
            !model
                .story
                .iter()
                .any(|step| step.starts_with(word) && step.contains(text))
        });
    }
    assert!(missing.is_empty(), "no run has reached {missing:?}");
}

struct Program {
    /// The session at the time of the start.
    session: Session,
    is_asleep: bool,
    /// The log has given it up on an offline agent, or a start on the same agent replaces it.
    is_superseded: bool,
}

impl Program {
    fn room(&self) -> Room {
        let [cpu, memory, gpu] = match self.session.options.size.as_deref().unwrap() {
            "cpu" => [350, 10, 0],
            "memory" => [100, 30, 0],
            "gpu" => [100, 10, 1],
            _ => [100, 10, 0],
        };
        if !self.is_asleep {
            [1, cpu, memory, gpu]
        } else if self.session.template.as_str() == "pauses" {
            [1, 0, memory, gpu]
        } else {
            [0; 4]
        }
    }
}

#[derive(Default)]
struct Model {
    world: World,
    random: usize,
    programs: BTreeMap<(AgentId, SessionName), Program>,
    asleep: BTreeSet<SessionName>,
    /// Proposals of the former leader that are still in flight.
    delayed: Vec<Operation>,
    story: Vec<String>,
}

impl Drop for Model {
    #[expect(clippy::print_stdout, reason = "shows the steps that led to a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.story.concat());
        }
    }
}

impl Model {
    fn new(seed: usize) -> Self {
        let limits = |[sessions, cpu, memory, gpu]: Room| {
            format!("sessions={sessions} cpu={cpu} memory={memory} gpu={gpu}")
        };
        let amounts = format!("cpu=1000 request=100 memory=10 sizes={SIZES}");
        let mut steps = vec![
            "init\nadmit 1\nstore 1 bucket".to_owned(),
            format!(r#"template pauses {amounts} stop-after=1m spec={{"hibernate":"pause"}}"#),
            format!("template stops {amounts}"),
        ];
        steps.extend(USERS.map(|user| format!("user {user} {}", limits(QUOTA))));
        steps.extend(AGENTS.map(|id| format!("agent {id} containers machine={id} {}", limits(CAPACITY))));
        steps.extend(AGENTS.map(|id| format!("connect {id} boot={id} sessions=")));
        let mut model = Self::default();
        model.random = seed;
        model.world.is_unchecked = true;
        play(&mut model.world, &steps.join("\n"));
        model
    }

    fn act(&mut self) {
        let agent: AgentId = self.pick(&AGENTS).parse().unwrap();
        let is_online = self.world.state.agent(&agent).unwrap().is_online();
        match self.below(100) {
            0..40 => self.request(),
            40..70 if is_online => self.execute(&agent),
            70..76 if is_online => self.step(&format!("work {agent} periodic")),
            40..48 => self.connect(&agent),
            48..52 => self.step(&format!("lost {agent}")),
            52..76 => self.expire_host_lease(&agent),
            76..82 => self.step("place"),
            82..87 => self.step("timers"),
            87..90 => self.step("advance 35s"),
            90 => self.step(&format!("drain {agent} deadline=30s")),
            91..94 => self.step(&format!("uncordon {agent}")),
            94 => self.step(&format!("disconnect {agent}")),
            95 if is_online => self.exit(&agent),
            _ => self.change_leader(),
        }
    }

    /// Sends a request that suits the state of a session.
    fn request(&mut self) {
        let name = self.pick(&NAMES);
        let size = self.pick(&["small", "cpu", "memory", "gpu"]);
        let session = self.world.state.session(&name.parse().unwrap());
        let word = match session
            .filter(|session| !session.is_deleted)
            .map(|session| session.state.kind())
        {
            None => return self.create(name, size),
            Some(SessionState::Running) if self.below(3) > 0 => "hibernate",
            Some(SessionState::Hibernated) if self.below(4) > 0 => "wake",
            Some(_) => self.pick(&[
                "update",
                "update",
                "update",
                "restart",
                "restart",
                "hibernate",
                "stop",
            ]),
        };
        self.asleep.retain(|asleep| asleep.as_str() != name);
        self.step(&format!("{word} {name} size={size}"));
    }

    fn create(&mut self, name: &str, size: &str) {
        let user = self.pick(&USERS);
        let template = self.pick(&["pauses", "stops"]);
        let kind = self.pick(&["", "restart=always", "replace", "restore", "exclusive"]);
        let home = if self.below(2) == 0 {
            format!("home={template}-{name}")
        } else {
            String::new()
        };
        self.step(&format!(
            "create {name} named queue user={user} template={template} size={size} {kind} {home}"
        ));
    }

    /// Executes the commands of an agent. Some fail, and some get no answer until a later call.
    fn execute(&mut self, agent: &AgentId) {
        for command in self.world.state.deliverable(agent, self.world.cluster_now()) {
            self.step(&format!("sent {}", command.id));
        }
        let queue = self.world.state.queue(agent);
        let sent: Vec<_> = queue
            .filter(|command| command.state.as_str() == "sent")
            .cloned()
            .collect();
        for command in sent {
            match self.below(12) {
                0 => self.step(&format!("fail {}", command.id)),
                1 | 2 => {}
                _ => {
                    self.change_program(&command);
                    self.step(&format!("complete {}", command.id));
                }
            }
        }
    }

    fn change_program(&mut self, command: &Command) {
        let Some(name) = &command.session else { return };
        let key = (command.agent.clone(), name.clone());
        match (&command.action, self.programs.get_mut(&key)) {
            (Action::StartSession, _) => {
                let program = Program {
                    session: Session::clone(self.world.state.session(name).unwrap()),
                    is_asleep: false,
                    is_superseded: false,
                };
                self.programs.insert(key, program);
            }
            (Action::StopSession, Some(program)) if program.session.start() <= command.start => {
                self.programs.remove(&key);
            }
            (Action::HibernateSession, Some(program)) => program.is_asleep = true,
            (Action::WakeSession, Some(program)) => program.is_asleep = false,
            _ => {}
        }
    }

    fn exit(&mut self, agent: &AgentId) {
        let mut alive = self
            .programs
            .extract_if(.., |(id, _), program| id == agent && program.room()[0] > 0);
        let Some(((_, name), program)) = alive.next() else {
            return;
        };
        // A restart policy must not wake a session. Without one, the exit ends it.
        if program.session.options.restart.is_none() {
            self.asleep.remove(&name);
        }
        self.step(&format!(
            "report {agent} {name} failed generation={}",
            program.session.start()
        ));
    }

    fn connect(&mut self, agent: &AgentId) {
        let own = self.programs.iter().filter(|((id, _), _)| id == agent);
        let reports: Vec<_> = own
            .map(|((_, name), program)| {
                let state = if program.is_asleep {
                    "hibernated"
                } else {
                    "running"
                };
                format!("{name}:{state}:{}", program.session.start())
            })
            .collect();
        self.step(&format!(
            "connect {agent} boot={agent} sessions={}",
            reports.join(",")
        ));
    }

    fn expire_host_lease(&mut self, agent: &AgentId) {
        self.programs
            .retain(|(id, _), program| id != agent || !program.session.options.is_exclusive());
        self.step(&format!("expire host/{agent}"));
    }

    /// Applies the proposals of the former leader, and delays those of the current one.
    fn change_leader(&mut self) {
        self.world.caller = Caller::Node(NodeId(1));
        for operation in std::mem::take(&mut self.delayed) {
            let output = self.world.apply(operation);
            self.story.push(format!("former leader\n{output}"));
            self.check();
        }
        self.world.leadership.term += 1;
        let term = self.world.leadership.term;
        let mut ids = (0..u32::MAX).map(|n| format!("late{term}-{n}").parse().unwrap());
        let state = &self.world.state;
        let due = state.due(self.world.cluster_now(), usize::MAX, 0, &|_| 0, &mut || {
            ids.next().unwrap()
        });
        self.delayed
            .extend(due.operations.into_iter().map(|due| due.operation));
        let waiting = state.waiting_sessions().map(|session| session.name.clone());
        self.delayed
            .push(Operation::PlaceQueued(waiting.zip(ids).collect()));
    }

    fn step(&mut self, line: &str) {
        let output = self.world.step(line);
        self.story.push(format!("{line}\n{output}"));
        self.check();
    }

    fn check(&mut self) {
        self.mark_superseded();
        self.check_sleep();
        let state = &self.world.state;
        let programs = || self.programs.values().filter(|program| !program.is_superseded);
        for agent in state.agents().values() {
            let own = programs().filter(|program| program.session.agent.as_ref() == Some(&agent.id));
            assert_within(agent.id.as_str(), own.map(Program::room), room(agent.allocated));
            assert_within(agent.id.as_str(), [room(agent.allocated)], CAPACITY);
        }
        for user in USERS {
            // A stop that waits for an offline agent leaves the quota after a while.
            let counted = || {
                state
                    .sessions()
                    .values()
                    .filter(|session| session.user.as_str() == user && !session.state.is_ending())
            };
            let own = programs().filter(|program| counted().any(|session| session.id == program.session.id));
            assert_within(user, own.map(Program::room), QUOTA);
            assert_within(user, counted().map(|session| room(session.taken())), QUOTA);
        }
    }

    fn mark_superseded(&mut self) {
        let state = &self.world.state;
        for ((agent, name), program) in &mut self.programs {
            let here = state
                .session(name)
                .filter(|session| session.agent.as_ref() == Some(agent) && !session.state.is_final());
            program.is_superseded |= match here {
                Some(session) => session.start() > program.session.start(),
                None => !state.agent(agent).unwrap().is_online(),
            };
        }
    }

    fn check_sleep(&mut self) {
        for session in self.world.state.sessions().values() {
            let name = &session.name;
            match session.state.kind() {
                SessionState::Hibernated => {
                    self.asleep.insert(name.clone());
                }
                SessionState::Lost => {
                    self.asleep.remove(name);
                }
                SessionState::Hibernating => {}
                other => assert!(!self.asleep.contains(name), "{name} is {other:?} unasked"),
            }
        }
    }

    fn pick(&mut self, words: &[&'static str]) -> &'static str {
        words[self.below(words.len())]
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) % limit
    }
}

fn room(usage: Usage) -> Room {
    [usage.sessions.into(), usage.cpu, usage.memory, usage.gpu.into()]
}

#[track_caller]
fn assert_within(subject: &str, parts: impl IntoIterator<Item = Room>, limit: Room) {
    let sum: Room = parts
        .into_iter()
        .fold([0; 4], |sum, part| std::array::from_fn(|n| sum[n] + part[n]));
    assert!(
        (0..4).all(|n| sum[n] <= limit[n]),
        "{subject} has {sum:?} of {limit:?}"
    );
}
