//! Lets candidates in Rust, Go and Python compete for one lease under faults. `tests/suites/run.sh electors` runs it.
//!
//! Each candidate is a process on its own host. While it leads, it reads `CLOCK_BOOTTIME`, asks its guard, and prints
//! `acts TOKEN TIME`; after the guard has refused, it prints `stops TOKEN`. It reads the time first, so a freeze cannot make
//! a correct guard look late. A holder is always cut off when it loses the lease, so that only its guard can stop it.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use regent_client::clock::boot_ms;
use regent_client::{Client, LeaderElector};
use regent_harness::network::{Cut, Network};
use regent_harness::{eventually, until};
use regent_history::lease::{self, Tenure};
use regent_types::LeaseName;
use rustix::process::Signal;

use crate::faults::cluster::Cluster;
use crate::faults::nemesis::ActiveFault;
use crate::faults::plan::{Change, Fault, Plan, Target};

/// Lease, TTL and interval of actions of all candidates, also of those in `electors/`.
const LEASE: &str = "electors";
const TTL: Duration = Duration::from_secs(3);
const ACTION_INTERVAL: Duration = Duration::from_millis(10);
const LANGUAGES: [&str; 3] = ["rust", "go", "python"];
const NODES: usize = 3;
/// Time for which a holder runs under the fault of a node. It includes a renewal and an election.
const NODE_FAULT_DURATION: Duration = Duration::from_millis(1_500);
/// Maximum number of rounds until each language has led. The queue usually lets them take turns.
const MAX_ROUNDS: usize = 12;

#[test]
#[ignore = "needs Go and Python: tests/suites/run.sh electors"]
fn candidates_in_three_languages_never_overlap() {
    let [go, python] = ["REGENT_TEST_GO_CANDIDATE", "REGENT_TEST_PYTHON"]
        .map(|name| std::env::var(name).expect("this test needs tests/suites/run.sh electors"));
    let plan = Plan {
        seed: 0,
        nodes: NODES,
        proxied: true,
        clocks: false,
        change: Change::Nothing,
    };
    let network = Network::new(host_of(LANGUAGES.len()));
    let folder = tempfile::Builder::new().prefix("regent-electors-").tempdir();
    let folder = folder.unwrap().keep();
    let cluster = Cluster::start(network, &folder, plan, None);

    let this = std::env::current_exe().unwrap().display().to_string();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suites/electors/candidate.py");
    let programs: [&[&str]; 3] = [
        &[
            &this,
            "suites::electors::rust_candidate",
            "--ignored",
            "--nocapture",
        ],
        &[&go],
        &[&python, script],
    ];
    for (candidate, program) in programs.into_iter().enumerate() {
        start_candidate(&cluster, candidate, program);
    }
    let result = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let host = Cluster::client_host(&cluster.plan);
            cluster.network.inside(host).enter();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(compete(&cluster));
        });
        thread.join()
    });
    cluster.end(result.is_err());
    assert!(result.is_ok(), "logs and data are kept in {}", folder.display());
    let _ = std::fs::remove_dir_all(&folder);
}

/// Returns the host of a candidate. The hosts before them have the nodes and this test.
fn host_of(candidate: usize) -> usize {
    NODES + 1 + candidate
}

fn start_candidate(cluster: &Cluster, candidate: usize, program: &[&str]) {
    let urls = (0..NODES).map(|node| cluster.url((candidate + node) % NODES));
    // Ends the candidate even if this test is killed.
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL"])
        .args(program)
        .env("REGENT_URL", urls.collect::<Vec<_>>().join(","))
        .env("REGENT_TOKEN", cluster.token());
    cluster.spawn(LANGUAGES[candidate], host_of(candidate), &command);
}

async fn compete(cluster: &Arc<Cluster>) {
    cluster.wait_for_leader().await;
    cluster.link_delay.set(Duration::from_millis(10));
    let node_faults = [
        Fault::Kill(vec![Target::Leader]),
        Fault::Freeze(vec![Target::Leader]),
        Fault::Partition(vec![Target::Leader]),
    ];
    let (mut cut_off, mut frozen) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..MAX_ROUNDS {
        wait_for_queue(cluster).await;
        cut_off.insert(depose_holder(cluster, false).await);
        if cut_off.len() == LANGUAGES.len() {
            break;
        }
    }
    for fault in node_faults.iter().cycle().take(MAX_ROUNDS) {
        wait_for_queue(cluster).await;
        let mut active = ActiveFault::begin(cluster, fault.clone()).await.unwrap();
        tokio::time::sleep(NODE_FAULT_DURATION).await;
        frozen.insert(depose_holder(cluster, true).await);
        active.heal().await.unwrap();
        for node in 0..NODES {
            if !cluster.should_run(&cluster.name(node)) {
                cluster.start_node(node);
            }
            let client = cluster.client_of(node);
            eventually("a ready node", || async { client.readyz().await.ok() }).await;
        }
        if frozen.len() == LANGUAGES.len() {
            break;
        }
    }
    let all = BTreeSet::from(LANGUAGES);
    assert_eq!((&cut_off, &frozen), (&all, &all), "each language must have led");
    checked_tenures(cluster);
}

/// Waits until one candidate acts and the others wait. The next one then acts as early as the cluster allows.
async fn wait_for_queue(cluster: &Cluster) {
    let (client, name) = (cluster.client(0), LeaseName::new(LEASE).unwrap());
    eventually("a holder and a full queue", || async {
        let holder = checked_tenures(cluster).pop()?;
        let lease = client.lease(&name).await.ok()?;
        (lease.token.0 == holder.token && lease.candidates.len() == LANGUAGES.len() - 1).then_some(())
    })
    .await;
}

/// Cuts the holder off until another candidate acts and the holder has stopped. With `freeze`, the holder continues only
/// after the other one acts. Returns its language.
async fn depose_holder(cluster: &Cluster, freeze: bool) -> &'static str {
    let old = checked_tenures(cluster).pop().unwrap();
    let candidate = LANGUAGES.iter().position(|name| *name == old.holder).unwrap();
    let language = LANGUAGES[candidate];
    eprintln!(
        "    {language} with token {}: cut off, frozen: {freeze}",
        old.token
    );
    if freeze {
        cluster.signal(language, Signal::STOP);
    }
    let nodes = cluster.members();
    cluster.network.cut(host_of(candidate), &nodes, Cut::Both);
    until("another holder", || {
        checked_tenures(cluster)
            .pop()
            .filter(|new| new.holder != language)
    })
    .await;
    cluster.signal(language, Signal::CONT);
    until("the end of the old holder", || {
        let has_stopped = cluster.log(language).contains(&format!("stops {}\n", old.token));
        checked_tenures(cluster);
        has_stopped.then_some(())
    })
    .await;
    cluster.network.heal(host_of(candidate));
    language
}

/// Returns the tenures so far, ordered by token. Panics if the checker finds a violation, or if a candidate has exited.
fn checked_tenures(cluster: &Cluster) -> Vec<Tenure> {
    let mut times: BTreeMap<(u64, &str), Vec<(u64, u64)>> = BTreeMap::new();
    for language in LANGUAGES {
        let log = cluster.log(language);
        assert!(cluster.pid(language).is_some(), "{language} has exited");
        for (token, time) in log.split_inclusive('\n').filter_map(parse_action) {
            times.entry((token, language)).or_default().push((time, time));
        }
    }
    let tenure = |((token, language), valid): ((u64, &str), _)| Tenure {
        holder: language.to_owned(),
        token,
        valid,
        ended: None,
    };
    let tenures: Vec<Tenure> = times.into_iter().map(tenure).collect();
    if let Err(violation) = lease::check(LEASE, &tenures) {
        panic!("{violation}");
    }
    tenures
}

/// Returns the token and the time of a complete line `acts TOKEN TIME`.
fn parse_action(line: &str) -> Option<(u64, u64)> {
    let (token, time) = line.strip_suffix('\n')?.split_once("acts ")?.1.split_once(' ')?;
    Some((token.parse().ok()?, time.parse().ok()?))
}

/// The candidate in Rust. It is no test, so `.config/nextest.toml` leaves it out.
#[tokio::test]
#[ignore = "a process of candidates_in_three_languages_never_overlap"]
async fn rust_candidate() {
    let urls = std::env::var("REGENT_URL").expect("only that test runs this program");
    let client = Client::new(urls.split(','), std::env::var("REGENT_TOKEN").ok()).unwrap();
    let elector = LeaderElector::new(client, LeaseName::new(LEASE).unwrap(), "rust").ttl(TTL);
    loop {
        let leadership = elector.campaign().await.unwrap();
        let token = leadership.token().0;
        let mut now = boot_ms();
        while leadership.is_valid() {
            eprintln!("acts {token} {now}");
            tokio::time::sleep(ACTION_INTERVAL).await;
            now = boot_ms();
        }
        eprintln!("stops {token}");
    }
}
