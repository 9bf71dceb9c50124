//! Thirty users take turns on three machines with four places each. After the set-up, the admin only reads.

use regent_harness::team::{MACHINES, Team};
use serde_json::{Value, json};

const USERS: usize = 30;
const PLACES: usize = 4;
/// Lists the programs of a machine. Only those that are in two scans have certainly run at the same time.
const PROGRAMS: &str = "for scan in 1 2; do pgrep -xf 'sleep 9999'; done | sort | uniq -d";

/// A user. Her session has the same name.
struct User {
    name: String,
    token: String,
}

/// Observations while the session of a user runs.
struct Turn {
    machine: usize,
    programs: usize,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and minutes"]
async fn thirty_users_take_turns_on_twelve_places() {
    let team = Team::start().await;
    let users = set_up(&team);

    concurrently(&users, |user| {
        team.run_as(&user.token, &["session", "create", "idle", "--name", &user.name])
    });
    let first = take_turns(&team, &users, 1).await;
    concurrently(&users, |user| {
        team.run_as(&user.token, &["session", "wake", &user.name])
    });
    let second = take_turns(&team, &users, 2).await;

    assert_ne!(first, second, "no session has changed its machine");
    team.protected().await;
}

fn set_up(team: &Team) -> Vec<User> {
    for agent in (0..MACHINES).map(|n| team.agent_id(n)) {
        team.run(&format!("agent register {agent} --max-sessions {PLACES}"));
    }
    team.apply(&json!({ "metadata": { "name": "idle" }, "spec": {
        "command": ["sleep", "9999"], "persistentHome": true, "hibernate": "restart", "whenFull": "queue",
        "defaultResources": { "memory": "128Mi" },
    } }));
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "a long one, and never used").unwrap();
    let file = password.path().display();
    let create = |n| {
        let name = format!("user{n}");
        team.run(&format!("user create {name} --password-file {file}"));
        let token = team.run(&format!("token create --user {name}")).trim().to_owned();
        User { name, token }
    };
    (0..USERS).map(create).collect()
}

/// Waits until all places are taken, and then gives each user a turn. Returns their machines.
async fn take_turns(team: &Team, users: &[User], round: usize) -> Vec<usize> {
    team.wait_for("session list --state running", |list| {
        list.as_array().unwrap().len() == MACHINES * PLACES
    })
    .await;
    let turns = concurrently(users, |user| take_turn(team, user, round));
    assert_eq!(turns.iter().map(|turn| turn.programs).max(), Some(PLACES));
    turns.iter().map(|turn| turn.machine).collect()
}

/// Waits for a place, extends the file of the earlier rounds, and gives the place back.
fn take_turn(team: &Team, User { name, token }: &User, round: usize) -> Turn {
    let run = |args: &[&str]| team.run_as(token, &[&["session"], args].concat());
    // The session exists, so this only waits for it.
    let session = run(&["create", "idle", "--name", name, "--wait", "-o", "json"]);
    let session: Value = serde_json::from_str(&session).unwrap();
    let machine = (0..MACHINES)
        .find(|n| session["agentId"] == team.agent_id(*n))
        .unwrap();
    let programs = team.machine(machine).sh(PROGRAMS).lines().count();

    let script = format!("cd; echo {name} >> file; cat file");
    let file = run(&["exec", name, "--", "sh", "-c", &script]);
    assert_eq!(file, format!("{name}\n").repeat(round));
    run(&["hibernate", name, "--wait"]);
    Turn { machine, programs }
}

fn concurrently<T: Send>(users: &[User], act: impl Fn(&User) -> T + Sync) -> Vec<T> {
    let act = &act;
    std::thread::scope(|scope| {
        let threads: Vec<_> = users.iter().map(|user| scope.spawn(move || act(user))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}
