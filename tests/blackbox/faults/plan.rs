//! Derives all faults of a run from a seed.
//!
//! A run is a sequence of rounds. Each round injects one or two faults and heals them after a while; then the
//! cluster must recover. Each kind of fault occurs once before any occurs a second time. Round N of a seed is the
//! same in every run, no matter how many rounds the run has.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use regent_harness::network::Cut;

/// Minimum and maximum number of members while the membership changes.
pub(crate) const FEWEST_MEMBERS: usize = 3;
pub(crate) const MOST_MEMBERS: usize = 5;

/// Selects a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// Index among the current members.
    Node(usize),
    /// The node that leads when the fault is injected.
    Leader,
    /// A node that does not lead.
    Follower,
}

/// A fault to inject, or a change to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills nodes with SIGKILL.
    Kill(Vec<Target>),
    /// Kills all nodes at the same moment.
    KillAll,
    /// Suspends nodes.
    Freeze(Vec<Target>),
    /// Stops a node gracefully. It starts again at the end of the round.
    Restart(Target),
    /// Restarts all nodes gracefully, each one after the previous one serves again.
    RollingRestart,
    /// Transfers the leadership repeatedly, at this interval.
    Transfers(Duration),
    /// Separates nodes from all others. They still reach each other.
    Partition(Vec<Target>),
    /// Cuts a node off in one direction.
    OneWay(Target, Cut),
    /// Keeps only the links of one node. The others cannot reach each other.
    Bridge(Target),
    /// Cuts a node off and reconnects it, several times a second.
    Flap(Target),
    /// Delays messages between nodes by a random time up to this duration. Messages on different connections
    /// overtake each other.
    Delay(Duration),
    /// Delays each sync of a node's disk by this duration.
    SlowDisk(Target, Duration),
    /// Makes each sync of a node's disk fail.
    FailingSync(Target),
    /// Fills the disk of a node.
    FullDisk(Target),
    /// Moves the wall clock of a node by this number of seconds.
    ClockJump(Target, i64),
    /// Keeps a node down until the log no longer contains the entries that it lacks.
    FallBehind(Target),
    /// Kills the agent's leading replica with SIGKILL.
    KillAgent,
    /// Suspends the agent's leading replica.
    FreezeAgent,
    /// Stops the agent's leading replica gracefully.
    RestartAgent,
    /// Cuts the agent's host off from one node.
    CutAgent(Target),
    /// Cuts the power of the agent's host: all replicas and sessions end at the same moment.
    LoseAgentHost,
    /// Adds a voting member with a join token.
    Join,
    /// Removes a member.
    Leave(Target),
    /// Kills a member for good, adds another one and removes the killed one.
    Replace(Target),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Faults that are active at the same time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) number: u64,
    pub(crate) faults: Vec<Fault>,
    pub(crate) duration: Duration,
    /// Pause after the cluster has recovered.
    pub(crate) pause: Duration,
}

/// Changes to the cluster during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Nothing,
    /// Members join and leave. There are always three to five.
    Members,
}

/// Properties of a run that its seed determines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    /// Connects the nodes through proxies that can delay messages.
    pub(crate) proxied: bool,
    /// Allows faults that move wall clocks.
    pub(crate) clocks: bool,
    pub(crate) change: Change,
}

/// A [`Fault`] without its parameters, so that the kinds can be shuffled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Kill,
    KillAll,
    Freeze,
    Restart,
    RollingRestart,
    Transfers,
    Partition,
    OneWay,
    Bridge,
    Flap,
    Delay,
    SlowDisk,
    FailingSync,
    FullDisk,
    ClockJump,
    FallBehind,
    KillAgent,
    FreezeAgent,
    RestartAgent,
    CutAgent,
    LoseAgentHost,
    Join,
    Leave,
    Replace,
}

impl Kind {
    const ALL: [Self; 24] = [
        Self::Kill,
        Self::KillAll,
        Self::Freeze,
        Self::Restart,
        Self::RollingRestart,
        Self::Transfers,
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Flap,
        Self::Delay,
        Self::SlowDisk,
        Self::FailingSync,
        Self::FullDisk,
        Self::ClockJump,
        Self::FallBehind,
        Self::KillAgent,
        Self::FreezeAgent,
        Self::RestartAgent,
        Self::CutAgent,
        Self::LoseAgentHost,
        Self::Join,
        Self::Leave,
        Self::Replace,
    ];

    /// Returns whether another fault may be active at the same time.
    fn combines(self) -> bool {
        !matches!(self, Self::RollingRestart | Self::FallBehind | Self::KillAll)
    }

    /// Returns the part of the cluster that the fault affects. Two faults of one round must affect different parts.
    fn layer(self) -> u8 {
        match self {
            // Membership, processes and disks of nodes.
            Self::Kill
            | Self::KillAll
            | Self::Freeze
            | Self::Restart
            | Self::RollingRestart
            | Self::FallBehind
            | Self::SlowDisk
            | Self::FailingSync
            | Self::FullDisk
            | Self::Join
            | Self::Leave
            | Self::Replace => 0,
            Self::Transfers => 1,
            Self::Partition | Self::OneWay | Self::Bridge | Self::Flap | Self::CutAgent => 2,
            Self::Delay => 3,
            Self::ClockJump => 4,
            Self::KillAgent | Self::FreezeAgent | Self::RestartAgent | Self::LoseAgentHost => 5,
        }
    }
}

impl Plan {
    /// Derives a plan from a seed. Without `nodes`, the cluster has three nodes, or sometimes five.
    pub(crate) fn new(seed: u64, nodes: Option<usize>) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let five = random.random_bool(0.2);
        let nodes = nodes.unwrap_or(if five { 5 } else { 3 });
        Self {
            seed,
            nodes,
            proxied: random.random_bool(0.5),
            clocks: random.random_bool(0.5),
            change: Change::Members,
        }
    }

    /// Returns the number of hosts that can have a node.
    pub(crate) fn node_hosts(&self) -> usize {
        match self.change {
            Change::Members => self.nodes.max(MOST_MEMBERS),
            Change::Nothing => self.nodes,
        }
    }

    /// Returns the faults of a round. The first round is 0.
    pub(crate) fn round(&self, number: u64) -> Round {
        let kinds = self.kinds();
        let deck = number / kinds.len() as u64;
        let mut shuffled = kinds.clone();
        shuffled.shuffle(&mut self.random(1, deck));
        let place = usize::try_from(number % kinds.len() as u64).expect("less than the length");
        let mut random = self.random(2, number);
        let first = shuffled[place];
        let mut faults = vec![self.draw(first, &mut random)];
        // In the first pass most faults occur without a second one, to show their effect in isolation.
        if deck > 0 || random.random_bool(0.25) {
            let second = match self.change {
                Change::Members if random.random_bool(0.5) => {
                    [Kind::Join, Kind::Leave, Kind::Replace][random.random_range(0..3)]
                }
                Change::Members | Change::Nothing => kinds[random.random_range(0..kinds.len())],
            };
            if first.combines() && second.combines() && second.layer() != first.layer() {
                faults.push(self.draw(second, &mut random));
            }
        }
        Round {
            number,
            faults,
            duration: Duration::from_millis(random.random_range(500..5_000)),
            pause: Duration::from_millis(random.random_range(300..1_500)),
        }
    }

    /// Returns the number of rounds in which each kind of fault occurs once.
    pub(crate) fn once_each(&self) -> u64 {
        self.kinds().len() as u64
    }

    fn kinds(&self) -> Vec<Kind> {
        let is_possible = |kind: &Kind| match kind {
            Kind::Delay => self.proxied,
            Kind::ClockJump => self.clocks,
            Kind::Join | Kind::Leave | Kind::Replace => self.change == Change::Members,
            _ => true,
        };
        Kind::ALL.into_iter().filter(is_possible).collect()
    }

    fn random(&self, stream: u64, number: u64) -> StdRng {
        let mut seed = [0; 32];
        for (place, part) in [self.seed, stream, number].into_iter().enumerate() {
            seed[place * 8..][..8].copy_from_slice(&part.to_le_bytes());
        }
        StdRng::from_seed(seed)
    }

    fn draw(&self, kind: Kind, random: &mut StdRng) -> Fault {
        let target = |random: &mut StdRng| {
            if random.random_bool(0.5) {
                Target::Leader
            } else {
                Target::Node(random.random_range(0..self.node_hosts()))
            }
        };
        match kind {
            Kind::Kill => Fault::Kill(self.some(random)),
            Kind::KillAll => Fault::KillAll,
            Kind::Freeze => Fault::Freeze(self.some(random)),
            Kind::Restart => Fault::Restart(target(random)),
            Kind::RollingRestart => Fault::RollingRestart,
            Kind::Transfers => Fault::Transfers(Duration::from_millis(random.random_range(100..1_000))),
            Kind::Partition => Fault::Partition(self.some(random)),
            Kind::OneWay => {
                let cut = if random.random_bool(0.5) {
                    Cut::Sending
                } else {
                    Cut::Receiving
                };
                Fault::OneWay(target(random), cut)
            }
            Kind::Bridge => Fault::Bridge(target(random)),
            Kind::Flap => Fault::Flap(target(random)),
            Kind::Delay => Fault::Delay(Duration::from_millis(random.random_range(5..150))),
            Kind::SlowDisk => Fault::SlowDisk(
                target(random),
                Duration::from_millis(random.random_range(10..400)),
            ),
            Kind::FailingSync => Fault::FailingSync(target(random)),
            Kind::FullDisk => Fault::FullDisk(target(random)),
            Kind::ClockJump => {
                let minutes: i64 = random.random_range(1..90);
                let seconds = minutes * 60 * if random.random_bool(0.5) { 1 } else { -1 };
                Fault::ClockJump(target(random), seconds)
            }
            Kind::FallBehind => Fault::FallBehind(Target::Node(random.random_range(0..self.node_hosts()))),
            Kind::KillAgent => Fault::KillAgent,
            Kind::FreezeAgent => Fault::FreezeAgent,
            Kind::RestartAgent => Fault::RestartAgent,
            Kind::CutAgent => Fault::CutAgent(target(random)),
            Kind::LoseAgentHost => Fault::LoseAgentHost,
            Kind::Join => Fault::Join,
            Kind::Leave => Fault::Leave(target(random)),
            Kind::Replace => Fault::Replace(target(random)),
        }
    }

    /// Selects between one and all but one of the nodes, often including the leader.
    fn some(&self, random: &mut StdRng) -> Vec<Target> {
        let many = random.random_range(1..self.nodes);
        let mut all: Vec<usize> = (0..self.nodes).collect();
        all.shuffle(random);
        let mut some: Vec<Target> = all.into_iter().take(many).map(Target::Node).collect();
        if random.random_bool(0.5) {
            some[0] = Target::Leader;
        }
        some
    }
}

/// Returns a random seed.
pub(crate) fn random_seed() -> u64 {
    // Short enough to type.
    u64::from(rand::rng().next_u32())
}

#[test]
fn seed_determines_rounds_and_each_kind_occurs_once() {
    for seed in 0..50 {
        let plan = Plan::new(seed, None);
        let again = Plan::new(seed, None);
        assert_eq!(plan, again);
        let kinds = plan.kinds().len() as u64;
        let mut firsts = Vec::new();
        for number in 0..kinds * 2 {
            assert_eq!(plan.round(number), again.round(number));
            if number < kinds {
                firsts.push(std::mem::discriminant(&plan.round(number).faults[0]));
            }
        }
        let all = firsts.len();
        firsts.dedup();
        assert_eq!(firsts.len(), all);
        assert!((0..all).all(|at| !firsts[..at].contains(&firsts[at])));
    }
}
