//! Adds the agent `full` to a snapshot, with running sessions whose homes have been saved for eight days. For `benches/lost_agent.py`.
//!
//! ```text
//! aged_homes SESSIONS < SNAPSHOT > SNAPSHOT
//! ```
//!
//! Only the records of the saves exist, not their files.

#![allow(clippy::expect_used)]

use std::io::{BufWriter, stdin, stdout};
use std::iter::repeat_n;
use std::path::Path;

use regent_server::replica::{Backup, Replica};
use regent_state::Operation;
use regent_state::operation::{CreateUser, JobResult, ReportJob, Upload};
use regent_state::record::{Capabilities, Choices, HostLostPolicy, Quota, Role, Tags};
use regent_states::{Builder, name};
use regent_types::{AgentId, HomeId, Revision};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A user has at most 100 persistent homes.
const SESSIONS_PER_USER: usize = 50;

fn main() {
    let count = std::env::args().nth(1).and_then(|count| count.parse().ok());
    let count: usize = count.expect("the argument is the number of sessions");
    // A backup has the format of a snapshot.
    let mut backup = Backup::read(Path::new("input"), stdin().lock()).expect("the input is a snapshot");
    let mut builder = Builder::on(backup.state.0.clone());

    let agent = fill_agent(&mut builder, count);
    let work = builder.state.home_work(&agent);
    assert_eq!(work.len(), count, "the cluster needs a store");
    for work in &work {
        let (agent, home) = (agent.clone(), work.home_id);
        builder.apply(Operation::PrepareSave { agent, home });
    }
    // These are the saves that the history keeps.
    let pauses = repeat_n(DAY_MS, 7).chain(repeat_n(HOUR_MS, 24));
    for pause in pauses.chain(repeat_n(MINUTE_MS, 12)) {
        for work in &work {
            save(&mut builder, &agent, work.home_id);
        }
        builder.now += pause;
    }

    backup.state = Replica(builder.state).into();
    let written = backup.write_to(BufWriter::new(stdout().lock()));
    written.expect("the output can be written");
}

fn fill_agent(builder: &mut Builder, count: usize) -> AgentId {
    let capabilities = Capabilities {
        machine: Some("another machine".to_owned()),
        host_timeout: Some(HOUR_MS),
        ..Capabilities::default()
    };
    let connection = builder.connect_agent("full", capabilities);
    for number in 0..count {
        let user = format!("user-{}", number / SESSIONS_PER_USER);
        if number % SESSIONS_PER_USER == 0 {
            builder.apply(Operation::CreateUser(CreateUser {
                name: name(&user),
                password_hash: None,
                role: Role::User,
                quota: Quota::default(),
            }));
        }
        let choices = Choices {
            persistent_home: Some(true),
            home: Some(name(&format!("home-{number}"))),
            on_host_lost: Some(HostLostPolicy::Restore),
            ..Choices::default()
        };
        builder.start_session(&connection, number, name(&user), Tags::default(), choices);
    }
    connection.agent
}

/// Commits a periodic save that has reached all its stores.
fn save(builder: &mut Builder, agent: &AgentId, home: HomeId) {
    let state = &builder.state;
    let job = (state.saved_home(home)).and_then(|saved| state.home_job(&saved, agent, true));
    let job = job.expect("the agent writes the home");
    let repository = job.repository.and_then(|key| state.repository(&key.id));
    let repository = repository.expect("the save is prepared");
    let hash = format!("{:064x}", state.revision().0);
    let report = ReportJob {
        agent: agent.clone(),
        home,
        ticket: job.ticket,
        repository: Some(repository.id.clone()),
        size: None,
        upload: Some(Upload {
            list: name(&format!("lists/{hash}")),
            previous: repository.head.list.clone(),
            stores: repository.mirrors.keys().cloned().collect(),
        }),
        origin: Revision(0),
        result: JobResult::Saved {
            save: name(&hash),
            bytes: 1,
            used: 1,
            exact: true,
            last: false,
            recent: true,
            read_errors: false,
            changing: String::new(),
            skipped: None,
        },
    };
    builder.apply(Operation::ReportJob(report));
}
