//! Sandbox of a session: its own PID, mount, IPC, UTS and network namespaces.
//!
//! ```text
//! shim                          the agent's user, outside of the sandbox; relays DNS
//!   slirp4netns                 forwards outgoing connections, but never to the loopback address of the machine
//!   bwrap                       creates the namespaces, and mounts what `view` lists
//!     regent internal init      process 1: drops all privileges, then is the parent of the session's programs
//! ```
//!
//! An exclusive session has its watchdog (`guard`) between the shim and bwrap, where its programs cannot see it. When the
//! watchdog ends, a parent-death signal kills bwrap, which is process 1 of a PID namespace around the sandbox.
//!
//! The shim and process 1 (`init`) take turns over a channel to start a sandbox:
//!
//! 1. The shim sends the launch record, the session's socket, and the machine's `hosts` and `resolv.conf`.
//! 2. Process 1 replies with its DNS sockets and its `/proc/sys`, and goes on to complete the sandbox.
//! 3. The shim sets up quotas, network and control groups, and then permits the start.
//! 4. Process 1 drops its privileges, starts the program, and replies with the program's pidfd.
//!
//! This module is the shim's side. Invariant: the program starts only after every step has succeeded, and the sandbox ends
//! with its shim.

mod bind_mounts;
mod dns;
mod etc;
pub(crate) mod factory;
pub(crate) mod filter;
pub(crate) mod init;
mod limits;
pub(crate) mod plan;
mod quotas;
pub(crate) mod view;

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use self::plan::{Plan, User};
use regent_linux::family::Family;
use regent_linux::files::folder_name;
use regent_linux::lifeline::ProcessId;
use regent_linux::permits::Permits;
use regent_linux::watchdog::ABOVE_SANDBOX;
use regent_types::template::Network;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::channel::{self, Failure, Message, Reply, failed};
use crate::layout::{LaunchRecord, SessionFolder};

/// Network of every sandbox. It hides servers with these addresses, so it is a range that RFC 6890 reserves for protocols.
const NETWORK: &str = "192.0.0.0/25";
/// Address of every sandbox in its own network. slirp4netns chooses it.
pub(crate) const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 100);
/// Network interface of every sandbox.
pub(crate) const INTERFACE: &str = "tap0";
/// Address that slirp4netns would forward to the loopback address of the machine.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 2);
/// Timeout of each step of the start.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// Open files of slirp4netns beyond the limit of connections: for UDP ports, and for connections that are closing.
const SPARE_SLIRP_FILES: u64 = 2048;
/// Maximum size of the messages of a tool that an error quotes.
const MAX_MESSAGE_BYTES: u64 = 4096;

/// Handle of a shim to its sandbox.
pub(crate) struct Sandbox {
    /// First process of the sandbox.
    pub(crate) init: ProcessId,
    /// Watchdog of an exclusive session, a child of the shim.
    pub(crate) watchdog: Option<Pid>,
    /// Exit status of the program, after it has ended.
    pub(crate) status: Option<ExitStatus>,
    /// Channel to the first process. `None` after that process has ended.
    channel: Option<OwnedFd>,
    slirp: Option<Slirp>,
}

impl Sandbox {
    /// Creates the namespaces and begins to connect them to the network. No program of the session runs yet.
    pub(crate) fn create(
        launch: &LaunchRecord,
        plan: &Plan,
        folder: &SessionFolder,
        listener: OwnedFd,
        writer: PipeWriter,
        output: &mut PipeReader,
    ) -> Result<Self, Failure> {
        let owner = folder_name(&launch.spec.home_owner());
        let mut shares = Vec::new();
        if let User::Mapped(_) = plan.user {
            let peers = plan.quotas.join(&owner);
            shares = quotas::enter(plan, &peers, launch.shim)
                .map_err(failed("cannot create the sandbox: cannot enter a user namespace"))?;
        }

        let spawned = spawn_bwrap(launch, plan, folder, listener, writer);
        let (channel, child) = spawned.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                failed("too many processes; stop another session, or raise --process-pids-limit")(error)
            }
            _ => failed("cannot start bwrap")(error),
        })?;

        // Process 1 replies with its DNS sockets, followed by its `/proc/sys`.
        let created = channel::receive::<Reply>(&channel).map_err(|error| with_messages(&error, output));
        let Message {
            sender,
            mut descriptors,
            ..
        } = created.map_err(failed("cannot create the sandbox"))?.done()?;
        let settings = descriptors.pop().ok_or(io::ErrorKind::InvalidData.into());
        settings
            .and_then(|settings| quotas::apply(shares, &settings))
            .map_err(failed("cannot set the quotas of the user"))?;

        let init = ProcessId::of(sender.unwrap_or_default()).map_err(failed("cannot find the sandbox"))?;
        let watchdog = launch.spec.exclusive.map(|_| Pid::from_child(&child));
        if watchdog.is_some() {
            require_descendant(init, &child).map_err(failed("the watchdog has ended"))?;
        }

        let slirp = if launch.spec.network == Network::None {
            None
        } else {
            let started = Slirp::start(plan, init);
            // The relay is outside of the packet filter, and a query can carry data to any server.
            if matches!(launch.spec.network, Network::Public | Network::Outbound) {
                dns::serve(descriptors).map_err(failed("cannot relay DNS"))?;
            }
            Some(started.map_err(failed("cannot start slirp4netns"))?)
        };
        Ok(Self {
            init,
            watchdog,
            status: None,
            channel: Some(channel),
            slirp,
        })
    }

    /// Returns the processes that work for the session before its program starts.
    pub(crate) fn processes(&self) -> Vec<ProcessId> {
        let slirp = self.slirp.iter().map(|slirp| slirp.process);
        slirp.chain([self.init]).collect()
    }

    /// Waits for the network and starts the program. Returns its process, or process 1 if the program has already ended.
    pub(crate) fn start(&mut self) -> Result<ProcessId, Failure> {
        if let Some(slirp) = &mut self.slirp {
            slirp
                .wait_until_ready()
                .map_err(failed("cannot connect the sandbox to the network"))?;
        }
        let channel = self.channel.as_ref().expect("only `receive` closes the channel");
        let started =
            channel::send(channel, &Reply::Done, &[]).and_then(|()| channel::receive::<Reply>(channel));
        let started = started
            .map_err(failed("the sandbox did not start the program"))?
            .done()?;
        Ok(process_of(&started).unwrap_or(self.init))
    }

    /// Returns the descriptor that becomes readable when [`Sandbox::receive`] should be called.
    pub(crate) fn channel(&self) -> Option<BorrowedFd<'_>> {
        self.channel.as_ref().map(OwnedFd::as_fd)
    }

    /// Receives the exit status of the program, or notices the end of the sandbox.
    pub(crate) fn receive(&mut self) {
        let Some(channel) = &self.channel else { return };
        if let Ok(Reply::Exited(status)) = channel::receive(channel).map(|message| message.value) {
            self.status = Some(ExitStatus::from_raw(status));
            return;
        }
        // Process 1 has ended, so the kernel kills all other processes of the sandbox.
        self.status
            .get_or_insert(ExitStatus::from_raw(Signal::KILL.as_raw()));
        self.channel = None;
        if let Some(Ok(Some(slirp))) = self.slirp.take().map(|slirp| slirp.process.open()) {
            let _ = slirp.signal(Signal::KILL);
        }
    }
}

/// Queues the first message for process 1, and starts bwrap. Returns the channel to process 1, and the shim's new child.
fn spawn_bwrap(
    launch: &LaunchRecord,
    plan: &Plan,
    folder: &SessionFolder,
    listener: OwnedFd,
    writer: PipeWriter,
) -> io::Result<(OwnedFd, Child)> {
    let (channel, init_end) = channel::pair(STEP_TIMEOUT)?;
    // The credentials of a reply tell the shim which pid process 1 has outside of the sandbox.
    rustix::net::sockopt::set_socket_passcred(&channel, true)?;

    let record = File::open(folder.launch_file())?;
    // The shim opens these two files, because they are often links to places that a sandbox does not see.
    let [hosts, resolver] =
        ["/etc/hosts", "/etc/resolv.conf"].map(|path| File::open(path).or_else(|_| File::open("/dev/null")));
    // `init::receive_launch` expects the descriptors in this order.
    channel::send(
        &channel,
        &Reply::Done,
        &[
            record.as_fd(),
            listener.as_fd(),
            hosts?.as_fd(),
            resolver?.as_fd(),
        ],
    )?;
    drop(listener);

    let mut bwrap = bwrap_command(launch, plan);
    bwrap.args([
        "--unshare-pid",
        "--unshare-ipc",
        "--unshare-net",
        "--unshare-uts",
        "--unshare-cgroup-try",
    ]);
    bwrap.args([
        "--as-pid-1",
        "--die-with-parent",
        "--new-session",
        "--hostname",
        regent_runtime::HOST_NAME,
    ]);
    match plan.user {
        // The user must own the output pipe, because programs open it again as `/dev/stdout`.
        User::Assigned(id) => std::os::unix::fs::fchown(&writer, Some(id), Some(id))?,
        User::Mapped(_) => {
            bwrap.args(["--unshare-user", "--uid", "0", "--gid", "0", "--cap-add", "ALL"]);
        }
    }
    view::mount(&mut bwrap, launch, plan, folder);
    bwrap.args(["--", view::REGENT, "internal", "init"]);
    let child = bwrap
        .stdin(init_end)
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    Ok((channel, child))
}

/// Returns the command that runs bwrap, below a watchdog if the session is exclusive.
fn bwrap_command(launch: &LaunchRecord, plan: &Plan) -> Command {
    let Some(exclusive) = launch.spec.exclusive else {
        return Command::new(&plan.bwrap);
    };
    // The watchdog needs root to create a PID namespace. `unshare` keeps the pid.
    let mut command = Command::new("unshare");
    if let User::Mapped(_) = plan.user {
        command.args(["--user", "--map-root-user"]);
    }
    command
        .arg(&plan.regent)
        .args(["internal", "guard", ABOVE_SANDBOX])
        .arg(&plan.deadlines);
    let permit = Permits::next_to(&plan.deadlines).path(&launch.spec.session, launch.spec.start_id);
    command.arg(exclusive.host_token.to_string()).arg(permit);
    // bwrap looks up its child in `/proc`, so it needs the `/proc` of the watchdog's new PID namespace.
    command.args(["unshare", "--mount-proc", "--propagation=slave"]);
    command.arg(&plan.bwrap);
    command
}

/// Fails if a process between the watchdog and the sandbox has ended. It may have ended before its child asked for the
/// parent-death signal.
fn require_descendant(init: ProcessId, watchdog: &Child) -> io::Result<()> {
    let members = Family::of(ProcessId::of(watchdog.id())?).members()?;
    if !members.iter().any(|member| member.process == init) {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(())
}

/// Returns the process of the pidfd in a message, with the pid that it has outside of the sandbox.
fn process_of(message: &Message<Reply>) -> Option<ProcessId> {
    let pidfd = message.descriptors.first()?.as_raw_fd();
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{pidfd}")).ok()?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:"))?;
    ProcessId::of(pid.trim().parse().ok()?).ok()
}

/// Running slirp4netns.
struct Slirp {
    max_open_files: u64,
    process: ProcessId,
    /// Receives one byte when the network is up.
    ready: UnixStream,
    /// Output of slirp4netns, which exits when this socket is closed.
    messages: UnixStream,
}

impl Slirp {
    fn start(plan: &Plan, init: ProcessId) -> io::Result<Self> {
        let (ready, stdin) = UnixStream::pair()?;
        let (messages, output) = UnixStream::pair()?;
        ready.set_read_timeout(Some(STEP_TIMEOUT))?;
        messages.set_nonblocking(true)?;
        let mut slirp = match plan.user {
            User::Mapped(_) => Command::new(&plan.slirp),
            // With `--enable-sandbox`, slirp4netns 1.2 unmounts its copies of all mounts. As root, that would propagate to
            // the shared mounts of the machine. `unshare` keeps the pid.
            User::Assigned(_) => {
                let mut unshare = Command::new("unshare");
                unshare.args(["--mount", "--propagation=slave"]).arg(&plan.slirp);
                unshare
            }
        };
        slirp.args([
            "--configure",
            "--mtu=65520",
            "--disable-host-loopback",
            "--disable-dns",
            "--enable-sandbox",
            "--enable-seccomp",
        ]);
        slirp.args(["--cidr", NETWORK, "--ready-fd=0", "--exit-fd=1"]);
        match plan.user {
            // A pid makes slirp4netns enter the user namespace, too.
            User::Mapped(_) => slirp.arg(init.pid.to_string()),
            User::Assigned(_) => slirp
                .arg("--netns-type=path")
                .arg(format!("/proc/{}/ns/net", init.pid)),
        };
        slirp.arg(INTERFACE);
        slirp
            .stdin(OwnedFd::from(stdin))
            .stdout(OwnedFd::from(output.try_clone()?));
        let pid = slirp.stderr(OwnedFd::from(output)).spawn()?.id();
        let start = regent_linux::lifeline::stat(pid)?.starttime;
        Ok(Self {
            max_open_files: u64::from(plan.connection_limit.open()) + SPARE_SLIRP_FILES,
            process: ProcessId { pid, start },
            ready,
            messages,
        })
    }

    /// Waits until the network is up, and then limits the open files of slirp4netns.
    fn wait_until_ready(&mut self) -> io::Result<()> {
        let ready = self.ready.read_exact(&mut [0]);
        ready.map_err(|error| with_messages(&error, &mut self.messages))?;
        let limit = getrlimit(Resource::Nofile)
            .maximum
            .map(|limit| limit.min(self.max_open_files));
        let limit = Rlimit {
            current: limit,
            maximum: limit,
        };
        prlimit(
            Pid::from_raw(self.process.pid.cast_signed()),
            Resource::Nofile,
            limit,
        )?;
        Ok(())
    }
}

/// Replaces an error by the messages of the tool that caused it, if there are any.
fn with_messages(error: &io::Error, messages: impl Read) -> io::Error {
    let mut bytes = Vec::new();
    // The read ends with an error when no more output is available. `bytes` keeps the output up to then.
    let _ = messages.take(MAX_MESSAGE_BYTES).read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("WARNING")).collect();
    io::Error::other(if lines.is_empty() {
        error.to_string()
    } else {
        lines.join("; ")
    })
}
