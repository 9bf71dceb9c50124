//! Finds everything that a machine lacks, so that the operator can fix it in one go.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use regent_client::Client;
use regent_server::recovery::wall_ms;
use regent_types::machine::{JoinCheck, JoinMachine};

use super::layout::Layout;
use super::options::{AgentRuntime, NodeAddresses};
use super::service::{self, ServiceNeeds};
use super::systemd::{self, Unit};
use crate::output;

/// Largest difference to the clock of a member. Clocks with NTP differ by milliseconds.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Results of the checks so far.
#[derive(Default)]
pub(super) struct Checks {
    failures: Vec<String>,
    /// The ports of the node. They stay open during the checks, so that the members can connect to them.
    ports: Vec<TcpListener>,
}

impl Checks {
    /// Runs the checks that need no cluster.
    pub(super) fn of_machine(
        layout: &Layout,
        node: Option<&NodeAddresses>,
        agent: Option<AgentRuntime>,
    ) -> Self {
        let mut checks = Self::of_services(layout, node.is_some(), agent);
        if let Some(node) = node {
            checks.open_ports(node);
        }
        checks
    }

    /// Checks this machine from inside each service. Changes no unit.
    pub(super) fn of_services(layout: &Layout, has_node: bool, agent: Option<AgentRuntime>) -> Self {
        output::note("checking this machine");
        let mut checks = Self::default();
        if layout.dir.is_none() {
            checks.check_units();
        }
        if !checks.failures.is_empty() {
            return checks;
        }
        if has_node {
            checks.check_service(layout, Unit::Node, None);
        }
        if agent.is_some() {
            checks.check_service(layout, Unit::Agent, agent);
        }
        checks
    }

    fn check_service(&mut self, layout: &Layout, unit: Unit, runtime: Option<AgentRuntime>) {
        let folders = match &layout.dir {
            Some(dir) => vec![dir.clone()],
            None => unit.folders().collect(),
        };
        match service::inspect(layout, unit, &ServiceNeeds { runtime, folders }) {
            Ok(report) => report.failures.into_iter().for_each(|failure| self.fail(failure)),
            Err(error) => self.fail(format!("{error:#}")),
        }
    }

    pub(super) fn fail(&mut self, failure: String) {
        if !self.failures.contains(&failure) {
            self.failures.push(failure);
        }
    }

    /// Closes the ports. Fails with all findings, if there are any.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.failures.is_empty(),
            "nothing was changed. Fix the following, and repeat the command:\n- {}",
            self.failures.join("\n- ")
        );
        Ok(())
    }

    fn check_units(&mut self) {
        if !Path::new("/run/systemd/system").exists() {
            self.fail(
                "systemd does not run on this machine: use --dir, and start the services yourself".to_owned(),
            );
        } else if let Err(error) = systemd::control(&["cat", Unit::Node.name(), Unit::Agent.name()]) {
            self.fail(format!(
                "the units are missing: install the package of Regent ({error})"
            ));
        }
    }

    fn open_ports(&mut self, node: &NodeAddresses) {
        for (flag, address) in [("--http-port", node.http), ("--peer-port", node.peer)] {
            match TcpListener::bind(address) {
                Ok(port) => self.ports.push(port),
                Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
                    self.fail(format!(
                        "this machine does not have the address {}: correct --address; \
                         behind NAT, use a host name",
                        address.ip()
                    ));
                }
                Err(error) => self.fail(format!(
                    "cannot listen on {address} ({error}): free that port, or choose another with {flag}"
                )),
            }
        }
    }

    /// Checks the version and the clock of one member, and the ports in both directions.
    pub(super) async fn check_member(&mut self, url: &str, member: &Client, machine: &JoinMachine) {
        let asked_at = wall_ms();
        let JoinCheck {
            version,
            time,
            peer,
            unreachable,
            ..
        } = match member.check_machine(machine).await {
            Ok(answer) => answer,
            Err(error) if error.problem().is_some() => return self.fail(error.to_string()),
            Err(error) => {
                return self.fail(format!(
                    "cannot reach {url}: open its port for this machine ({:#})",
                    anyhow::Error::new(error)
                ));
            }
        };

        let own_version = env!("CARGO_PKG_VERSION");
        if version != own_version {
            self.fail(format!(
                "{url} runs Regent {version}, and this machine {own_version}: install the same version"
            ));
        }
        // The member has read its clock at some point during the request.
        let difference = Duration::from_millis(
            asked_at
                .saturating_sub(time.0)
                .max(time.0.saturating_sub(wall_ms())),
        );
        if difference > MAX_CLOCK_DIFFERENCE {
            self.fail(format!(
                "the clocks of this machine and of {url} differ by {} s: synchronise both with NTP",
                difference.as_secs()
            ));
        }
        for port in unreachable {
            self.fail(format!(
                "{url} cannot connect to {port}: open that port for the other machines, or correct --address"
            ));
        }
        if machine.node.is_some()
            && let Err(error) = regent_dial::connect(&peer, CONNECT_TIMEOUT).await
        {
            self.fail(format!(
                "cannot connect to {peer} ({error}): open that port for this machine"
            ));
        }
    }
}
