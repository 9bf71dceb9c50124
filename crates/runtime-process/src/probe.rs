//! Tests the sandbox when the agent starts and after a failed start, with a session that belongs to no user.
//!
//! Invariant: an agent that was asked for a sandbox either passes this test or does not start.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::process::ExitCode;
use std::time::Duration;

use regent_runtime::{Exit, StartSpec};
use regent_types::FencingToken;

use crate::engine::Engine;
use crate::layout::{SessionFolder, private_folder};
use crate::sandbox::plan::User;
use crate::sandbox::{GATEWAY, INTERFACE};

/// Timeout for the test program to exit.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for slirp4netns to answer the test program.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Engine {
    /// Runs a program in a sandbox. Also fails if sessions of an earlier agent run without one.
    pub(crate) fn probe(&self, user: User) -> io::Result<()> {
        for folder in self.layout.session_folders()? {
            if let Some(launch) = folder
                .launch()?
                .filter(|launch| launch.sandbox.is_none() && self.is_alive(launch))
            {
                return Err(io::Error::other(format!(
                    "session {} runs without a sandbox; stop it through an agent with --isolation none first",
                    launch.spec.session
                )));
            }
        }
        let spec = spec();
        // Replicas share the folder. The lock of a name would not do, because a user's session can have any.
        let lock = File::open(self.layout.data().join("locks"))?;
        lock.lock()?;
        let folder = SessionFolder {
            path: self.layout.data().join("probe"),
        };
        let run = || {
            self.remove(&folder, Duration::ZERO)?;
            let home = folder.path.join("home");
            private_folder(&home)?;
            let (running, mut shim) = self
                .start_shim(&spec, &folder, home, Some(user))
                .map_err(|failure| io::Error::other(failure.reason))?;
            if running
                .launch
                .shim
                .open()?
                .map_or(Ok(true), |shim| shim.wait(Some(PROBE_TIMEOUT)))?
            {
                shim.wait()?;
            }
            match folder.ended()?.map_or(Exit::Unknown, |ended| ended.exit) {
                Exit::Code(0) => Ok(()),
                exit => Err(io::Error::other(format!(
                    "the test program {exit}; check that slirp4netns works"
                ))),
            }
        };
        run().and(self.remove(&folder, Duration::ZERO))
    }
}

/// Main function of `regent internal probe`, the program of the test. Fails if it is root, or if its network does not work.
pub(crate) fn main() -> ExitCode {
    // slirp4netns rejects this connection, unless it has failed after its start. Its interface is gone then.
    let _ = TcpStream::connect_timeout(&(GATEWAY, 9).into(), ANSWER_TIMEOUT);
    let has_network = std::fs::read_to_string("/proc/net/dev").is_ok_and(|list| list.contains(INTERFACE));
    ExitCode::from(u8::from(!has_network || rustix::process::geteuid().is_root()))
}

/// Returns the session of the test.
pub(crate) fn spec() -> StartSpec {
    const VALID: &str = "the command of the probe is valid";
    let start = serde_json::json!({
        "sessionId": "probe", "startId": "1-1", "homeId": 1, "user": "probe", "template": "probe",
        "templateManifest": { "metadata": { "name": "probe" }, "spec": { "network": "outbound", "command": ["regent", "internal", "probe"] } },
    });
    let agent = "probe".parse().expect(VALID);
    let start = serde_json::from_value(start).expect(VALID);
    StartSpec::of(&agent, start, FencingToken(0)).expect(VALID)
}
