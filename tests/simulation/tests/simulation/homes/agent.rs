//! An agent with the real controller, on a disk that keeps the rules of `regent_runtime`.

use std::collections::BTreeMap;

use regent_agent::control::{Controller, Effect, InitialState};
use regent_agent::execute::action::{Action, result_of};
use regent_agent::execute::journal::Outcome as RunOutcome;
use regent_node::gateway::connection::reports::reported;
use regent_node::gateway::payload;
use regent_runtime::{Exit, HomeReport, Observed, ObservedState, StartSpec};
use regent_state::operation::{AgentConnected, CommandReport, RegisterAgent, ReportSession, ReportedHome};
use regent_state::record::{Capabilities, Capacity, Labels, WaiterLocation};
use regent_state::{Operation, Outcome};
use regent_types::frame::{AgentFrame, CommandFrame, Hello, PROTOCOL, ServerFrame, Welcome};
use regent_types::{
    AgentId, Epoch, FencingToken, HomeId, NodeId, SessionId, SessionName, TemplateName, UserId,
};
use serde_json::Value;

use super::cluster::{Cluster, parse};

/// File that the first program leaves in a home.
#[derive(Debug, Clone)]
pub(super) struct Marker {
    pub(super) user: UserId,
    pub(super) template: TemplateName,
}

/// Programs that have begun to run, each with its home and the marker that it found, and the homes that were deleted.
type Work = (Vec<(SessionId, HomeId, Option<Marker>)>, Vec<HomeId>);

pub(super) struct Agent {
    pub(super) id: AgentId,
    controller: Controller,
    connection: Option<(Epoch, FencingToken)>,
    sessions: BTreeMap<SessionName, Observed>,
    homes: BTreeMap<HomeId, (HomeReport, Marker)>,
    has_reported_homes: bool,
    work: Work,
}

impl Agent {
    pub(super) fn new(cluster: &mut Cluster, id: &str) -> Self {
        let registration = RegisterAgent {
            id: parse(id),
            platform: String::new(),
            region: String::new(),
            capacity: Capacity::default(),
            labels: Labels::new(),
            allowed_users: None,
            allowed_groups: None,
            allows_all: false,
            senders: None,
            metadata: String::new(),
            capabilities: Capabilities {
                runs: vec![
                    regent_state::record::TemplateKind::Command,
                    regent_state::record::TemplateKind::Image,
                ],
                ..Capabilities::default()
            },
        };
        cluster.apply(Operation::RegisterAgent(registration)).unwrap();
        let mut agent = Self {
            id: parse(id),
            controller: Controller::new(InitialState::default()),
            connection: None,
            sessions: BTreeMap::new(),
            homes: BTreeMap::new(),
            has_reported_homes: false,
            work: Work::default(),
        };
        agent.connect(cluster);
        agent
    }

    /// Returns the homes on the disk, once the cluster has had the chance to learn of them.
    pub(super) fn reported_homes(&self) -> impl Iterator<Item = HomeId> {
        self.homes.keys().copied().filter(|_| self.has_reported_homes)
    }

    pub(super) fn connect(&mut self, cluster: &mut Cluster) {
        self.disconnect(cluster);
        let found: Vec<_> = self.sessions.values().cloned().collect();
        self.controller.connected(0, &found);
        let hello = std::iter::from_fn(|| self.controller.next_effect()).find_map(|effect| match effect {
            Effect::Send(frame) => {
                if let AgentFrame::Hello(hello) = *frame {
                    Some(hello)
                } else {
                    None
                }
            }
            _ => None,
        });
        let Hello { sessions, .. } = hello.unwrap();
        let connected = AgentConnected {
            agent: self.id.clone(),
            replica: parse(""),
            since: cluster.state.revision(),
            node: NodeId(1),
            token: parse("admin"),
            protocol: PROTOCOL,
            stale_ms: 30_000,
            runtime_id: String::new(),
            boot_id: String::new(),
            boots: Vec::new(),
            address: String::new(),
            registration: None,
            holds: None,
            at: WaiterLocation {
                node: NodeId(1),
                start: 1,
            },
            sessions: Some(sessions.into_iter().map(reported).collect()),
            command_seed: cluster.command_id(),
        };
        let Ok(Outcome::Connected { epoch, token }) = cluster.as_node(Operation::AgentConnected(connected))
        else {
            panic!("agent {} was not accepted", self.id);
        };
        self.connection = token.map(|token| (epoch, token));
        let welcome = Welcome {
            cluster_id: parse("model"),
            base: 0,
            epoch,
            token,
            heartbeat_ms: 10_000,
            stale_ms: 30_000,
            protocol: PROTOCOL,
            node: NodeId(1),
            features: Vec::new(),
            key: regent_types::save::ConnectionKey::default(),
            former_cluster_ids: Vec::new(),
        };
        self.controller.frame(0, ServerFrame::Welcome(welcome));
    }

    pub(super) fn disconnect(&mut self, cluster: &mut Cluster) {
        if let Some((epoch, _)) = self.connection.take() {
            let (agent, replica, reason) = (self.id.clone(), parse(""), String::new());
            cluster
                .as_node(Operation::AgentDisconnected {
                    agent,
                    replica,
                    epoch,
                    reason,
                })
                .unwrap();
        }
        self.controller.disconnected();
        self.has_reported_homes = false;
    }

    /// Lets the program of a session exit.
    pub(super) fn exit(&mut self, name: &SessionName) {
        if let Some(one) = self
            .sessions
            .get_mut(name)
            .filter(|one| one.state == ObservedState::Running)
        {
            one.state = ObservedState::Exited(Exit::Code(1));
            self.controller.exited(0, name, one.start_id, Exit::Code(1), None);
        }
    }

    /// Receives the commands that are due, and carries out all effects.
    pub(super) fn work(&mut self, cluster: &mut Cluster) -> Result<Work, String> {
        let Some((epoch, token)) = self.connection else {
            return Ok(Work::default());
        };
        for command in cluster.state.deliverable(&self.id, cluster.now) {
            let (id, run, attempt) = (command.id.clone(), command.run, command.attempts + 1);
            let sent = Operation::CommandSent {
                id: id.clone(),
                run,
                epoch,
                attempt,
            };
            if let Ok(Outcome::Record(_)) = cluster.as_node(sent) {
                let (action, payload) = (
                    command.action.to_string(),
                    serde_json::from_str::<serde_json::Value>(&payload::of(&cluster.state, &command))
                        .unwrap(),
                );
                let frame = CommandFrame {
                    command_id: id,
                    run,
                    action,
                    payload,
                    token,
                    attempt,
                    deadline: None,
                    sender: None,
                    stop: None,
                };
                self.controller.frame(0, ServerFrame::Command(frame));
            }
        }
        while let Some(effect) = self.controller.next_effect() {
            match effect {
                Effect::Execute(command) => {
                    let outcome = match self.act(Action::parse(&self.id, &command)?)? {
                        Ok(result) => RunOutcome::Completed { result },
                        Err(error) => RunOutcome::Failed {
                            error: error.to_owned(),
                            retryable: false,
                            is_home_missing: false,
                        },
                    };
                    self.controller.finished(0, &command, outcome);
                }
                Effect::ListHomes => {
                    let homes: Vec<_> = self.homes.values().map(|(report, _)| report.clone()).collect();
                    self.controller.homes_listed(0, &homes);
                    self.has_reported_homes = true;
                }
                Effect::Send(frame) => drop(
                    self.operation(*frame, epoch)
                        .map(|report| cluster.as_node(report)),
                ),
                _ => {}
            }
        }
        Ok(std::mem::take(&mut self.work))
    }

    /// Returns the outcome of an action, or an error if it breaks a promise.
    fn act(&mut self, action: Action) -> Result<Result<Value, &'static str>, String> {
        let home = match action {
            Action::Start(spec) => return self.start(&spec),
            Action::Stop(target, _, home) => {
                self.sessions
                    .retain(|name, one| *name != target.session || one.start_id > target.start_id);
                home
            }
            Action::RemoveHome(home, _) => Some(home),
            Action::Hibernate(target) => {
                return Ok(self.set_state(&target.session, ObservedState::Hibernated));
            }
            Action::Wake(target) => return Ok(self.set_state(&target.session, ObservedState::Running)),
        };
        if let Some(home) = home {
            self.require_unused(home)?;
            self.work.1.extend(self.homes.remove(&home).map(|_| home));
        }
        Ok(Ok(Value::Null))
    }

    fn set_state(&mut self, name: &SessionName, state: ObservedState) -> Result<Value, &'static str> {
        let one = self.sessions.get_mut(name).ok_or("the session is missing")?;
        if matches!(one.state, ObservedState::Exited(_)) {
            return Err("the program has exited");
        }
        one.state = state;
        Ok(result_of(one))
    }

    fn start(&mut self, spec: &StartSpec) -> Result<Result<Value, &'static str>, String> {
        match self.sessions.get(&spec.session) {
            Some(one) if one.start_id == spec.start_id => return Ok(Ok(result_of(one))),
            Some(one) if one.start_id > spec.start_id => return Ok(Err("a newer start exists")),
            _ => drop(self.sessions.remove(&spec.session)),
        }
        let home = spec.home.id;
        self.require_unused(home)?;
        let found = self.homes.get(&home).map(|(_, marker)| marker.clone());
        if found.is_none() {
            let Ok(report) = spec.new_home() else {
                return Ok(Err("the home is missing"));
            };
            self.homes.insert(
                home,
                (
                    report,
                    Marker {
                        user: spec.user_id,
                        template: spec.template.clone(),
                    },
                ),
            );
        }
        self.work.0.push((spec.start_id.session, home, found));
        let one = Observed {
            session: spec.session.clone(),
            start_id: spec.start_id,
            notes: spec.notes(),
            token: spec.token,
            state: ObservedState::Running,
            pid: None,
            port: None,
            url: None,
            started_at_ms: None,
            metadata: BTreeMap::new(),
            scheduling: regent_runtime::Scheduling::default(),
        };
        Ok(Ok(result_of(
            self.sessions.entry(spec.session.clone()).or_insert(one),
        )))
    }

    fn require_unused(&self, home: HomeId) -> Result<(), String> {
        let mut running = self
            .sessions
            .values()
            .filter(|one| !matches!(one.state, ObservedState::Exited(_)));
        match running.find(|one| one.notes.home == home) {
            Some(one) => Err(format!(
                "home {home} is changed under the program of start {}",
                one.start_id
            )),
            None => Ok(()),
        }
    }

    fn operation(&self, frame: AgentFrame, epoch: Epoch) -> Option<Operation> {
        let agent = self.id.clone();
        let report = |id, run| CommandReport {
            id,
            run,
            agent: self.id.clone(),
            epoch,
        };
        Some(match frame {
            AgentFrame::Ack(ack) => Operation::CommandAcked(report(ack.command_id, ack.run)),
            AgentFrame::Complete(done) => Operation::CommandCompleted {
                report: report(done.command_id, done.run),
                result: String::new(),
                url: None,
                metadata: None,
                details: regent_state::operation::OutcomeDetails::default(),
            },
            AgentFrame::Failed(failed) => Operation::CommandFailed {
                report: report(failed.command_id, failed.run),
                error: failed.error,
                retryable: failed.retryable,
                details: regent_state::operation::OutcomeDetails::default(),
            },
            AgentFrame::Status(status) => Operation::ReportSession(ReportSession {
                agent,
                epoch,
                session: reported(status),
            }),
            AgentFrame::Homes(homes) => {
                let homes = homes.homes.into_iter().map(ReportedHome::from).collect();
                Operation::ReportHomes { agent, epoch, homes }
            }
            _ => return None,
        })
    }
}
