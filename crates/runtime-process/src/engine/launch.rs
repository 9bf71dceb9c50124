//! Starts a session's shim, which starts the program.
//!
//! Invariant: the launch record names the shim and is durable before the shim starts anything, so an interrupted start can
//! be found. After an error, the caller must remove what was created.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use regent_linux::files;
use regent_linux::lifeline::ProcessId;
use regent_runtime::exec::ASSIGNED_PORT;
use regent_runtime::{ObservedState, RuntimeError, StartSpec};
use regent_types::SessionName;
use regent_types::template::Network;

use super::inspect::describe;
use crate::cgroup;
use crate::channel::{self, Failure, Reply, failed};
use crate::engine::{Engine, LaunchedSession};
use crate::enter::{DEFAULT_PATH, Program, default_shell};
use crate::layout::{LaunchRecord, ProcessRecord, SessionFolder, private_folder};
use crate::sandbox::plan::{Plan, User};
use crate::sandbox::view;

/// Timeout for the shim to start the program on a busy machine.
pub(crate) const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts to find a port that no other session uses.
const MAX_PORT_ATTEMPTS: usize = 64;
/// Port in a sandbox if the template names no number.
const DEFAULT_PORT: u16 = 8080;

impl Engine {
    /// Starts a session and waits until its program runs.
    pub(crate) fn launch(
        &self,
        spec: &StartSpec,
        folder: &SessionFolder,
    ) -> Result<LaunchedSession, RuntimeError> {
        let session = spec.session.clone();
        if let Err(reason) = self.check(spec) {
            return Err(RuntimeError::InvalidSpec { session, reason });
        }
        self.probe_once()?;
        let home = self.open_home(spec)?;
        let owner = files::folder_name(&spec.home_owner());
        let user = self
            .sandboxes
            .as_ref()
            .map(|sandboxes| sandboxes.user(&self.layout, &owner));
        let user = user.transpose().map_err(failed("cannot assign a Unix user"));
        // Before the shim starts, which waits only for a limited time.
        let user = user.and_then(|user| {
            if let Some(User::Assigned(id)) = user {
                super::homes::give_to_user(&home, id)
                    .map_err(failed("cannot change the owner of the home"))?;
            }
            Ok(user)
        });
        let (running, child) = match user.and_then(|user| self.start_shim(spec, folder, home, user)) {
            Ok(started) => started,
            Err(Failure {
                reason,
                permanent: true,
            }) => return Err(RuntimeError::InvalidSpec { session, reason }),
            Err(Failure { reason, .. }) => return Err(RuntimeError::StartFailed { session, reason }),
        };
        tracing::info!(%session, start = %spec.start_id, pid = running.program.pid, "session started");
        Ok(LaunchedSession {
            observed: describe(&running.launch, Some(&running), ObservedState::Running, folder),
            shim: Some(running.launch.shim),
            child: Some(child),
            ready_timeout: spec.port.as_ref().map(|port| port.ready_timeout),
        })
    }

    /// Rejects specifications that can never start, or that ask for more protection than this agent has.
    fn check(&self, spec: &StartSpec) -> Result<(), String> {
        if spec.command.is_empty() {
            return Err("the template has no command".to_owned());
        }
        let limits_network = match spec.network {
            Network::None | Network::Restricted => true,
            Network::Public => !spec.has_default_network,
            Network::Outbound => false,
        };
        if limits_network && self.sandboxes.is_none() {
            return Err("the template's `network` needs an agent with --isolation sandbox".to_owned());
        }
        if let Some(mount) = spec.container.other_mounts().next() {
            return Err(format!(
                "volume {:?} needs an agent that runs containers; use `folders` instead of `volumeMounts`",
                mount.name
            ));
        }
        if spec.exclusive.is_some() && self.sandboxes.is_none() {
            return Err("an exclusive session needs an agent with --isolation sandbox".to_owned());
        }
        if !spec.folders.is_empty() && self.sandboxes.is_none() {
            return Err("a shared folder needs an agent with --isolation sandbox".to_owned());
        }
        spec.check_exclusive()?;
        if spec.gpus > 0 {
            return Err("a session with GPUs needs an agent for Docker or Kubernetes".to_owned());
        }
        if spec.container.security.runtime.is_some() {
            return Err("`security.runtime` needs an agent that runs containers".to_owned());
        }
        spec.check_env()
    }

    /// Starts the shim, in a sandbox if there is a user. The shim loads while the launch record is written.
    pub(crate) fn start_shim(
        &self,
        spec: &StartSpec,
        folder: &SessionFolder,
        home: PathBuf,
        user: Option<User>,
    ) -> Result<(ProcessRecord, Child), Failure> {
        let (channel, mut child) = self.spawn_shim(folder).map_err(failed("cannot start the shim"))?;
        let shim = ProcessId::of(child.id()).map_err(failed("cannot start the shim"));
        let started = shim.and_then(|shim| {
            self.prepare(spec, folder, home, shim, user)
                .map_err(failed("cannot prepare the session's folder"))?;
            let reply =
                channel::send(&channel, &Reply::Done, &[]).and_then(|()| channel::receive::<Reply>(&channel));
            let reply = reply.inspect_err(|_| drop(crate::signals::kill_family(shim)));
            reply.map_err(failed("the shim did not reply"))?.done()?;
            let running = folder
                .running()
                .and_then(|running| Ok(running.ok_or(io::ErrorKind::NotFound)?));
            running.map_err(failed("cannot read the process record"))
        });
        if started.is_err() {
            // Both calls fail only if the shim has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
        Ok((started?, child))
    }

    fn spawn_shim(&self, folder: &SessionFolder) -> io::Result<(OwnedFd, Child)> {
        let (channel, other) = channel::pair(LAUNCH_TIMEOUT)?;
        let mut shim = Command::new(&self.options.regent);
        shim.args(["internal", "shim"])
            .arg(&folder.path)
            .env_clear()
            .current_dir("/");
        Ok((
            channel,
            shim.stdin(other)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?,
        ))
    }

    /// Creates the session's folders and its launch record.
    fn prepare(
        &self,
        spec: &StartSpec,
        folder: &SessionFolder,
        home: PathBuf,
        shim: ProcessId,
        user: Option<User>,
    ) -> io::Result<()> {
        private_folder(&folder.path)?;
        // An earlier session may have closed the folder.
        fs::set_permissions(&home, Permissions::from_mode(0o700))?;
        // A process record tells that this start is complete.
        self.trash.discard(&folder.process_file())?;
        let sandbox = self.sandboxes.as_ref().zip(user);
        let sandbox = sandbox
            .map(|(sandboxes, user)| sandboxes.plan(&self.options.regent, home.clone(), user))
            .transpose()?;
        if let Some(plan) = &sandbox {
            plan.view
                .check_folders(spec, plan.user)
                .map_err(io::Error::other)?;
            self.trash.discard(&folder.tmp())?;
            private_folder(&folder.tmp())?;
        }
        if let Some(User::Assigned(id)) = user {
            for path in [&home, &folder.tmp()] {
                std::os::unix::fs::lchown(path, Some(id), Some(id))?;
            }
        }
        let port = spec.port.as_ref().map(|port| match sandbox {
            Some(_) => Ok(port.container_port.unwrap_or(DEFAULT_PORT)),
            None => self.free_port(&spec.session),
        });
        let port = port.transpose()?;
        let has_limits = spec.reserved_cpu_milli().is_some() || spec.memory_bytes.is_some();
        // Without a sandbox, the shim is in the groups and cannot remove them. A service manager would.
        let parents = self.options.cgroups.iter();
        let parents =
            parents.filter(|parent| sandbox.is_some() || (has_limits && cgroup::is_delegated(parent)));
        let name = format!("regent-{}-{}-{}", spec.session, shim.pid, shim.start);
        let cgroups: Vec<_> = parents.map(|parent| parent.join(&name)).collect();
        let has_memory_controller = cgroups
            .iter()
            .filter(|path| cgroup::enable_controllers(path))
            .count()
            > 0;
        let mut program = self.program(spec, home, port, sandbox.as_ref());
        if sandbox.is_none() {
            program.env.extend(self.ports_for_commands(spec, port)?);
            let regent = self.options.regent.to_string_lossy().into_owned();
            program
                .env
                .insert(crate::private_port::VARIABLE.to_owned(), regent);
        }
        if !has_memory_controller && let Some(bytes) = spec.memory_bytes {
            // Java reads limits only from a real control group. This changes only its default, so `-Xmx` still applies.
            let options = program.env.entry("JAVA_TOOL_OPTIONS".to_owned()).or_default();
            options.insert_str(0, &format!("-XX:ErgoHeapSizeLimit={} ", bytes / 2));
        }
        let launch = LaunchRecord {
            spec: spec.clone(),
            shim,
            boot: self.boot.clone(),
            program,
            sandbox,
            port,
            log_bytes: self.options.log_bytes,
            lifeline: self.options.lifeline,
            cgroups,
            has_memory_controller,
        };
        files::write_json(&folder.launch_file(), &launch)?;
        files::sync_folder(&self.layout.sessions())
    }

    /// Returns the program as the session sees it. Takes only `PATH` from the agent's environment. Templates cannot override
    /// the variables that identify the session.
    fn program(&self, spec: &StartSpec, home: PathBuf, port: Option<u16>, sandbox: Option<&Plan>) -> Program {
        let (home, regent, user) = match sandbox {
            Some(_) => (
                Path::new("/home").join(spec.user.as_str()),
                PathBuf::from(view::REGENT),
                spec.user.to_string(),
            ),
            None => (home, self.options.regent.clone(), own_user_name()),
        };
        let defaults = [
            (
                "PATH",
                std::env::var("PATH").unwrap_or_else(|_| DEFAULT_PATH.to_owned()),
            ),
            ("LANG", "C.UTF-8".to_owned()),
            ("SHELL", default_shell().to_owned()),
            ("USER", user.clone()),
            ("LOGNAME", user),
        ];
        let fixed = spec
            .regent_env()
            .into_iter()
            .chain([("HOME", home.to_string_lossy().into_owned())]);
        let mut env: BTreeMap<String, String> = defaults.map(|(name, value)| (name.to_owned(), value)).into();
        env.extend(spec.env_in(&home.to_string_lossy()));
        env.extend(fixed.map(|(name, value)| (name.to_owned(), value)));
        if spec.serves_main_port()
            && let Some(port) = port
        {
            env.insert("PORT".to_owned(), port.to_string());
        }
        let resolve = |text: &str| text.replace("{regent}", &regent.to_string_lossy());
        let path = if spec.command == "regent" {
            "{regent}"
        } else {
            &spec.command
        };
        let words = std::iter::once(path).chain(spec.args.iter().map(String::as_str));
        Program {
            command: words.map(resolve).collect(),
            env,
            home,
        }
    }

    /// Assigns a port of the machine to each port with a command. Returns the variables that name them.
    fn ports_for_commands(
        &self,
        spec: &StartSpec,
        main: Option<u16>,
    ) -> io::Result<BTreeMap<String, String>> {
        let mut variables = BTreeMap::new();
        let ports = spec.container.ports.iter().enumerate();
        for (index, port) in ports.filter(|(_, port)| port.starts_on_demand()) {
            let assigned = match main {
                Some(main) if index == 0 => main,
                Some(_) | None => self.free_port(&spec.session)?,
            };
            variables.insert(
                format!("{ASSIGNED_PORT}{}", port.container_port),
                assigned.to_string(),
            );
        }
        Ok(variables)
    }

    /// Returns a free loopback port that this process has not assigned yet.
    fn free_port(&self, session: &SessionName) -> io::Result<u16> {
        let mut ports = self.ports.lock();
        for _ in 0..MAX_PORT_ATTEMPTS {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            if let Entry::Vacant(free) = ports.entry(port) {
                free.insert(session.clone());
                return Ok(port);
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "found no free port"))
    }
}

/// Returns the name of the agent's Unix user, or its id if it has none.
fn own_user_name() -> String {
    let id = rustix::process::geteuid().as_raw().to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&id));
    let name = entry.and_then(|line| line.split(':').next()).map(str::to_owned);
    name.or_else(|| std::env::var("USER").ok()).unwrap_or(id)
}
