//! Starts a session's shim, which starts the program.
//!
//! Invariant: the launch record is synced before any process starts, so an interrupted start can be found and
//! cleaned up. After an error, the caller must remove what was created.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_types::SessionName;
use rustix::event::{PollFd, PollFlags};

use super::engine::{Engine, LaunchedSession, describe};
use super::layout::{ENV_FOLDER, ENV_SHIM, LaunchRecord, SessionFolder, ShimReply, private_folder};
use super::users;
use regent_runtime::files;
use regent_runtime::lifeline::poll_for;
use regent_runtime::{ENV_SESSION, ObservedState, RuntimeError, StartSpec};

/// Timeout for the shim to start the program: two syncs and two execs on a busy machine.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of attempts to find a port that no other session uses.
const MAX_PORT_ATTEMPTS: usize = 64;

/// Maximum size of the shim's reply.
const MAX_REPLY: usize = 64 * 1024;

/// `PATH` of sessions if the agent itself has none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Engine {
    /// Starts the shim and waits until it has started the program. After an error, the caller must remove
    /// what was created.
    pub(super) fn launch(
        &self,
        spec: &StartSpec,
        folder: &SessionFolder,
    ) -> Result<LaunchedSession, RuntimeError> {
        let failed = |what: &str, error: &io::Error| RuntimeError::StartFailed {
            session: spec.session.clone(),
            reason: format!("{what}: {error}"),
        };
        if let Err(reason) = check(spec) {
            return Err(RuntimeError::InvalidSpec {
                session: spec.session.clone(),
                reason,
            });
        }
        let launch = self
            .prepare(spec, folder)
            .map_err(|error| failed("cannot prepare the session's folder", &error))?;
        let Some((program, arguments)) = self.options.shim.split_first() else {
            return Err(failed(
                "cannot start the shim",
                &io::ErrorKind::InvalidInput.into(),
            ));
        };
        let mut child = Command::new(program)
            .args(arguments)
            .arg(folder.launch_file())
            .env_clear()
            .env(ENV_SHIM, &folder.path)
            .env(ENV_SESSION, spec.session.as_str())
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| failed("cannot start the shim", &error))?;
        let reply = read_reply(&mut child);
        let running = match reply {
            Ok(ShimReply::Started(running)) => running,
            Ok(ShimReply::Failed { reason, permanent }) => {
                kill_and_reap(&mut child);
                let session = spec.session.clone();
                return Err(if permanent {
                    RuntimeError::InvalidSpec { session, reason }
                } else {
                    RuntimeError::StartFailed { session, reason }
                });
            }
            Err(error) => {
                kill_and_reap(&mut child);
                return Err(failed("the shim did not reply", &error));
            }
        };
        tracing::info!(
            session = %spec.session, generation = spec.generation, pid = running.program.pid, "session started"
        );
        Ok(LaunchedSession {
            observed: describe(&launch, Some(&running), ObservedState::Running, folder),
            shim: Some(running.shim),
            child: Some(child),
            ready_within: spec.port.as_ref().map(|port| port.ready_within),
        })
    }

    /// Creates the session's folders and its launch record.
    fn prepare(&self, spec: &StartSpec, folder: &SessionFolder) -> io::Result<LaunchRecord> {
        let home = if spec.persistent_home {
            self.layout.home(&spec.home_owner(), &spec.template)
        } else {
            folder.home()
        };
        private_folder(&folder.path)?;
        let user_id = match self.options.users {
            Some(ids) => Some(self.layout.user_id(ids, &spec.home_owner())?),
            None => None,
        };
        private_folder(&home)?;
        if let Some(id) = user_id {
            users::allow_traversal(&folder.path, id)?;
            std::os::unix::fs::chown(&home, Some(id), Some(id))?;
        }
        files::sync_folder(&self.layout.sessions())?;
        let port = spec
            .port
            .as_ref()
            .map(|_| self.free_port(&spec.session))
            .transpose()?;
        let regent = self.options.regent.to_string_lossy();
        let resolve = |text: &str| text.replace("{regent}", &regent);
        let program = if spec.command == "regent" {
            regent.clone().into_owned()
        } else {
            resolve(&spec.command)
        };
        let cgroup = self
            .options
            .cgroup
            .as_ref()
            .filter(|_| spec.cpu_milli.is_some() || spec.memory_bytes.is_some())
            .map(|parent| parent.join(format!("regent-{}-{}", spec.session, spec.generation)));
        let launch = LaunchRecord {
            spec: spec.clone(),
            folder: folder.path.clone(),
            env: environment(spec, folder, &home, port),
            home,
            user_id,
            program,
            args: spec.args.iter().map(|arg| resolve(arg)).collect(),
            port,
            log_bytes: self.options.log_bytes,
            lifeline: self.options.lifeline,
            cgroup,
        };
        files::write_json(&folder.launch_file(), &launch)?;
        Ok(launch)
    }

    /// Returns a free loopback port that this process has not assigned to another session.
    fn free_port(&self, session: &SessionName) -> io::Result<u16> {
        let mut ports = self.ports.lock();
        for _ in 0..MAX_PORT_ATTEMPTS {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            if !ports
                .iter()
                .any(|(holder, held)| *held == port && holder != session)
            {
                ports.insert(session.clone(), port);
                return Ok(port);
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "found no free port"))
    }
}

/// Rejects specifications that can never start.
fn check(spec: &StartSpec) -> Result<(), String> {
    if spec.command.is_empty() {
        return Err("the template has no command".to_owned());
    }
    spec.check_env()
}

/// Returns the environment of a session's program. Takes only `PATH` from the agent's environment. Templates
/// cannot override variables that Regent sets.
fn environment(
    spec: &StartSpec,
    folder: &SessionFolder,
    home: &Path,
    port: Option<u16>,
) -> BTreeMap<String, String> {
    let path = std::env::var("PATH").unwrap_or_else(|_| DEFAULT_PATH.to_owned());
    let mut env = BTreeMap::from([
        ("PATH".to_owned(), path),
        ("LANG".to_owned(), "C.UTF-8".to_owned()),
    ]);
    env.extend(spec.env.iter().map(|(name, value)| (name.clone(), value.clone())));
    let places = [
        (ENV_FOLDER, folder.path.to_string_lossy().into_owned()),
        ("HOME", home.to_string_lossy().into_owned()),
    ];
    let ours = spec.regent_env().into_iter().chain(places);
    env.extend(ours.map(|(name, value)| (name.to_owned(), value)));
    env.remove(ENV_SHIM);
    if let Some(port) = port {
        env.insert("PORT".to_owned(), port.to_string());
    }
    env
}

/// Reads the shim's reply, which is one line.
fn read_reply(child: &mut Child) -> io::Result<ShimReply> {
    let mut output = child
        .stdout
        .take()
        .ok_or_else(|| io::Error::other("the shim has no output pipe"))?;
    let until = Instant::now() + LAUNCH_TIMEOUT;
    let mut line = Vec::new();
    let mut chunk = [0; 4096];
    while !line.ends_with(b"\n") {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut fds = [PollFd::from_borrowed_fd(output.as_fd(), PollFlags::IN)];
        poll_for(&mut fds, Some(left))?;
        if fds[0].revents().is_empty() {
            continue;
        }
        let n = output.read(&mut chunk)?;
        if n == 0 || line.len() + n > MAX_REPLY {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the shim exited without a reply",
            ));
        }
        line.extend_from_slice(&chunk[..n]);
    }
    serde_json::from_slice(&line).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Kills and reaps a shim that failed to start its program.
fn kill_and_reap(child: &mut Child) {
    // Both calls fail only if the shim has already ended.
    let _ = child.kill();
    let _ = child.wait();
}
