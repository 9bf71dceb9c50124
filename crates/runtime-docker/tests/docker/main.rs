//! Tests of the Docker runtime on a real engine.
//!
//! Each test starts an engine of its own with `tests/support/docker/engine.sh`, and never touches that of the machine.
#![allow(clippy::unwrap_used, reason = "helper functions are part of the tests")]

mod agent;
mod concurrency;
mod engine_faults;
mod folders;
mod gpus;
mod homes;
mod isolation;
mod networks;
mod ports;
mod programs;
mod pull;
mod registry;
mod sessions;
mod suites;

use futures::future::{BoxFuture, FutureExt as _};
use regent_conformance as conformance;
use regent_harness::docker::Engine;
use regent_runtime::{Runtime, StartSpec};
use regent_types::SessionName;

use agent::{SERVE_PORTS, SLEEP, TestAgent, spec, with_port};

struct Target<'a>(&'a TestAgent<'a>);

impl conformance::Target for Target<'_> {
    fn open(&self) -> Box<dyn Runtime> {
        let open = || tokio::runtime::Handle::current().block_on(self.0.open());
        Box::new(tokio::task::block_in_place(open))
    }

    fn sleeper(&self, session: SessionName) -> StartSpec {
        spec(&self.0.id, session.as_str(), SLEEP)
    }

    fn prints_two_lines(&self, session: SessionName) -> StartSpec {
        let script = format!("echo one; sleep 0.1; echo two >&2; {SLEEP}");
        spec(&self.0.id, session.as_str(), &script)
    }

    fn exits_with_7(&self, session: SessionName) -> StartSpec {
        spec(&self.0.id, session.as_str(), "exit 7")
    }

    fn server(&self, session: SessionName) -> StartSpec {
        with_port(spec(&self.0.id, session.as_str(), SERVE_PORTS), 8080)
    }

    fn broken(&self, session: SessionName) -> StartSpec {
        StartSpec {
            command: "/no/such/program".to_owned(),
            ..spec(&self.0.id, session.as_str(), "")
        }
    }

    fn leftovers<'a>(&'a self, session: &'a SessionName) -> BoxFuture<'a, Vec<String>> {
        async move { self.0.leftovers(session.as_str()) }.boxed()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn exclusive_sessions_end_before_their_deadline() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "exclusive");
    conformance::check_exclusive(&Target(&agent)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn docker_runtime_passes_the_conformance_suite() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "conforms");
    if let Err(violation) = conformance::check(&Target(&agent)).await {
        panic!("{violation}");
    }
}
