//! Creates a network of hosts for one test. Links between the hosts can be cut in one or both directions.
//!
//! Each host is a network namespace that is connected to a bridge in another namespace. The machine's own network
//! is not affected: the interfaces exist only in these namespaces, and so do the addresses. The machine's
//! forwarding rules do not apply to the bridge either (dockerd's rules would drop all packets). The names of the
//! namespaces contain the pid and a counter, so that parallel tests do not collide. Dropping the [`Network`]
//! deletes them.
//!
//! Needs root, `ip` and `iptables`.

use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Number of networks that this process has created.
static COUNT: AtomicUsize = AtomicUsize::new(0);

/// Traffic that a host loses when it is cut off from other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Drops all packets that the host sends.
    Sending,
    /// Drops all packets that the host receives.
    Receiving,
    Both,
}

impl Cut {
    /// Returns the iptables chains of the rules, each with the option that selects the other hosts.
    fn rules(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Sending => &[("OUTPUT", "--destination")],
            Self::Receiving => &[("INPUT", "--source")],
            Self::Both => &[("OUTPUT", "--destination"), ("INPUT", "--source")],
        }
    }
}

/// Hosts that can reach each other, numbered from 0.
pub struct Network {
    name: String,
    /// Namespaces to delete when the network is dropped.
    made: Vec<String>,
}

impl Network {
    /// Creates a network with this number of hosts.
    pub fn new(hosts: usize) -> Self {
        Self::create(hosts).unwrap_or_else(|why| panic!("this test needs root, ip and iptables: {why}"))
    }

    fn create(hosts: usize) -> Result<Self, String> {
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut network = Self {
            name: format!("regent-test-{}-{count}", std::process::id()),
            made: Vec::new(),
        };
        let hub = network.hub();
        network.add(hub.clone())?;
        ip(&["-n", &hub, "link", "add", "hub", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "hub", "up"])?;
        for host in 0..hosts {
            let namespace = network.namespace(host);
            let address = format!("{}/24", network.address(host));
            let port = format!("port{host}");
            network.add(namespace.clone())?;
            ip(&[
                "-n", &namespace, "link", "add", "eth0", "type", "veth", "peer", "name", &port, "netns", &hub,
            ])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "hub", "up"])?;
            ip(&["-n", &namespace, "address", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            // Fails early if the machine cannot create rules.
            network.rule(host, &["--list-rules"])?;
        }
        Ok(network)
    }

    /// Returns the IP address of a host.
    #[allow(clippy::unused_self)] // callers need not know that all networks use the same addresses
    pub fn address(&self, host: usize) -> String {
        format!("10.77.0.{}", host + 1)
    }

    /// Wraps a command so that it runs on a host. `ip` replaces itself with the command, so the child has the
    /// command's pid.
    pub fn on(&self, host: usize, command: &Command) -> Command {
        let mut there = Command::new("ip");
        there
            .args(["netns", "exec", &self.namespace(host)])
            .arg(command.get_program())
            .args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => there.env(name, value),
                None => there.env_remove(name),
            };
        }
        there
    }

    /// Returns a handle that moves a thread to a host.
    pub fn inside(&self, host: usize) -> Inside {
        Inside(format!("/run/netns/{}", self.namespace(host)))
    }

    /// Cuts a host off from other hosts until [`Network::heal`] is called.
    pub fn cut(&self, host: usize, others: &[usize], cut: Cut) {
        let others: Vec<String> = others.iter().map(|other| self.address(*other)).collect();
        for (chain, side) in cut.rules() {
            let rule = ["--append", chain, side, &others.join(","), "--jump", "DROP"];
            self.rule(host, &rule).expect("rules were made before");
        }
    }

    /// Removes all cuts that were made on a host.
    pub fn heal(&self, host: usize) {
        self.rule(host, &["--flush"]).expect("rules were made before");
    }

    fn rule(&self, host: usize, rule: &[&str]) -> Result<(), String> {
        // `--wait`: another process may be changing rules.
        ip(&[
            &["netns", "exec", &self.namespace(host), "iptables", "--wait"],
            rule,
        ]
        .concat())
    }

    fn add(&mut self, namespace: String) -> Result<(), String> {
        ip(&["netns", "add", &namespace])?;
        self.made.push(namespace);
        Ok(())
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    fn namespace(&self, host: usize) -> String {
        format!("{}-{host}", self.name)
    }
}

/// Moves threads to a host. Created by [`Network::inside`].
#[derive(Clone)]
pub struct Inside(String);

impl Inside {
    /// Returns a handle to the network namespace of a process.
    pub(crate) fn of_process(pid: u32) -> Self {
        Self(format!("/proc/{pid}/ns/net"))
    }

    /// Like [`Inside::enter`], but also moves the workers of the current runtime, which must be idle.
    pub(crate) fn enter_with_runtime(&self) {
        self.enter();
        let runtime = Handle::try_current().ok();
        let Some(runtime) = runtime.filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
        else {
            return;
        };
        // Each task blocks its worker until `releases` is dropped, so the next task runs on another worker.
        let mut releases = Vec::new();
        for _ in 0..runtime.metrics().num_workers() {
            let (entered, has_entered) = mpsc::channel();
            let (release, released) = mpsc::channel::<()>();
            let inside = self.clone();
            runtime.spawn(async move {
                inside.enter();
                entered.send(()).expect("the test waits for it");
                let _ = released.recv();
            });
            has_entered.recv().expect("the worker may enter the namespace");
            releases.push(release);
        }
    }

    /// Moves this thread to the host. Threads and processes that it starts afterwards run there too.
    pub fn enter(&self) {
        let namespace = std::fs::File::open(&self.0).expect("the namespace was made before");
        rustix::thread::move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&namespace),
            Some(rustix::thread::LinkNameSpaceType::Network),
        )
        .expect("the process that created the namespace may enter it");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.made.drain(..) {
            if let Err(error) = ip(&["netns", "delete", &namespace]) {
                eprintln!("{error}");
            }
        }
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let failure = |why: &dyn std::fmt::Display| format!("`ip {}` failed: {why}", args.join(" "));
    let output = Command::new("ip").args(args).stdin(Stdio::null()).output();
    match output {
        Ok(Output { status, .. }) if status.success() => Ok(()),
        Ok(Output { stderr, .. }) => Err(failure(&String::from_utf8_lossy(&stderr).trim())),
        Err(error) => Err(failure(&error)),
    }
}
