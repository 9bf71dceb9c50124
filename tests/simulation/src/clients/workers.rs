//! Replicas that execute custom actions, and write each start and end into a diary.
//!
//! They follow `docs/reference/agent-protocol.md`, and share only the lease guard with the shipped clients. The suite `agents` checks
//! those clients in the same way. A payload says how long its handler takes, and whether it looks for requests to stop or ends its process.

use std::time::Duration;

use futures::{SinkExt, StreamExt};
use rand::RngExt;
use rand::rngs::StdRng;
use regent_client::guard::LeaseGuard;
use regent_history::commands::{Ending, Run};
use regent_types::frame::{CommandFrame, PROTOCOL, ServerFrame};
use regent_types::{FencingToken, LeaseName, ReplicaName};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;

use super::agents::{AgentConfig, Socket, connect};
use super::context::{ClientContext, Location};
use crate::machine::boot_ms;

/// Interval at which a replica looks at its handler and its timers.
const TICK: Duration = Duration::from_millis(10);
/// Time after which a replica leaves a node that does not answer, in milliseconds.
const PATIENCE_MS: u64 = 1_500;
/// Interval of keepalives and heartbeats in milliseconds.
const KEEPALIVE_INTERVAL_MS: u64 = 300;

/// Runs one process after the other, as a supervisor does, until the machine is switched off.
pub async fn run(context: ClientContext, location: Location, config: AgentConfig, mut rng: StdRng) {
    loop {
        let mut process = Process {
            context: context.clone(),
            location,
            config: config.clone(),
            node: rng.random_range(0..context.nodes),
            stops_at: boot_ms() + rng.random_range(2_000..20_000),
            last: None,
        };
        while !matches!(process.term(rng.random()).await, End::Exit) {}
        sleep(Duration::from_millis(rng.random_range(10..500))).await;
    }
}

/// Reason for the end of a connection.
enum End {
    Disconnected,
    LeaseLost,
    Exit,
}

/// The last command that a process has started.
struct Handler {
    frame: CommandFrame,
    /// Position of its run in the diary.
    entry: usize,
    ends_at: u64,
    /// Type of the frame that reports it, once it has ended.
    outcome: Option<&'static str>,
}

struct Process {
    context: ClientContext,
    location: Location,
    config: AgentConfig,
    node: usize,
    /// Time at which its orderly stop begins.
    stops_at: u64,
    last: Option<Handler>,
}

struct Term {
    guard: LeaseGuard,
    token: Option<FencingToken>,
    /// Secret of its last connection.
    key: Value,
}

/// State of one connection.
#[derive(Default)]
struct Connection {
    outgoing: Vec<Value>,
    is_welcomed: bool,
    /// Command that waits for the first renewal of the lease.
    waiting: Option<CommandFrame>,
    has_released: bool,
}

impl Connection {
    fn send(&mut self, kind: &str, payload: Value) {
        let mut frame = json!({ "type": kind });
        frame["payload"] = payload;
        self.outgoing.push(frame);
    }

    fn report(&mut self, kind: &str, frame: &CommandFrame) {
        let payload = json!({ "commandId": frame.command_id, "run": frame.run, "stopped": kind == "failed" });
        self.send(kind, payload);
    }
}

impl Process {
    /// Campaigns under a new name, and leads until the lease is lost or released.
    async fn term(&mut self, name: u32) -> End {
        self.config.replica = Some(ReplicaName::new(format!("r{name}")).expect("the name is valid"));
        let mut term = Term {
            guard: LeaseGuard::new(self.config.ttl_ms),
            token: None,
            key: Value::Null,
        };
        let end = loop {
            self.node = (self.node + 1) % self.context.nodes;
            let registers = term.key.is_null();
            let connecting = connect(&self.context, self.location, &self.config, self.node, registers);
            let end = match timeout(Duration::from_millis(PATIENCE_MS), connecting).await {
                Ok(Some(socket)) => self.serve(socket, &mut term).await,
                Ok(None) | Err(_) => self.advance(&term, &mut Connection::default()),
            };
            match end {
                Ok(()) | Err(End::Disconnected) => sleep(TICK).await,
                Err(end) => break end,
            }
        };

        // A process with a running handler does not campaign.
        term.guard.lost();
        while !matches!(end, End::Exit) && self.is_running() {
            if let Err(End::Exit) = self.advance_handler(&term, &mut Connection::default()) {
                return End::Exit;
            }
            sleep(TICK).await;
        }
        end
    }

    async fn serve(&mut self, mut socket: Socket, term: &mut Term) -> Result<(), End> {
        let mut connection = Connection::default();
        self.send_hello(term, &mut connection);
        let mut heard_at = boot_ms();
        let mut next_keepalive = 0;
        while boot_ms() < heard_at + PATIENCE_MS {
            for frame in std::mem::take(&mut connection.outgoing) {
                let sending = socket.send(Message::text(frame.to_string()));
                if !matches!(
                    timeout(Duration::from_millis(PATIENCE_MS), sending).await,
                    Ok(Ok(()))
                ) {
                    return Err(End::Disconnected);
                }
            }
            let message = timeout(TICK, socket.next()).await;
            self.advance(term, &mut connection)?;
            match message {
                Ok(Some(Ok(Message::Close(_)) | Err(_)) | None) => break,
                Ok(Some(Ok(message))) => {
                    heard_at = boot_ms();
                    if let Ok(Some(frame)) = ServerFrame::parse(message.to_text().unwrap_or_default()) {
                        self.receive(frame, term, &mut connection)?;
                    }
                }
                Err(_) => {}
            }
            if connection.is_welcomed && boot_ms() >= next_keepalive {
                next_keepalive = boot_ms() + KEEPALIVE_INTERVAL_MS;
                self.send_keepalive(term, &mut connection);
                let _ = timeout(TICK, socket.send(Message::Ping(bytes::Bytes::new()))).await;
            }
        }
        Err(End::Disconnected)
    }

    fn receive(
        &mut self,
        frame: ServerFrame,
        term: &mut Term,
        connection: &mut Connection,
    ) -> Result<(), End> {
        match frame {
            ServerFrame::Welcome(welcome) => {
                term.key = json!(welcome.key);
                connection.is_welcomed = true;
                if term.token.is_none() {
                    connection.send(
                        "lease_campaign",
                        json!({ "name": self.lease(), "ttlMs": self.config.ttl_ms }),
                    );
                } else if welcome.token != term.token {
                    return Err(End::LeaseLost);
                }
            }
            ServerFrame::LeaseGranted(grant) if term.token.is_none() => {
                term.token = Some(grant.token);
                self.send_keepalive(term, connection);
                self.send_hello(term, connection);
            }
            ServerFrame::LeaseRenewed(renewal) => _ = term.guard.record_ack(renewal.seq, renewal.ttl_ms),
            // The guard is valid, so the lease has not expired: this confirms the release.
            ServerFrame::LeaseLost(_) if connection.has_released => {
                let mut history = self.context.history();
                history.orderly_stops.push(term.token.unwrap_or_default().0);
                return Err(End::Exit);
            }
            ServerFrame::LeaseLost(_) | ServerFrame::LeaseRefused(_) => return Err(End::LeaseLost),
            ServerFrame::Command(command) => connection.waiting = Some(command),
            ServerFrame::CommandStop(stop) => {
                let last = self.last.as_mut().map(|last| &mut last.frame);
                for frame in last.into_iter().chain(&mut connection.waiting) {
                    if frame.command_id == stop.command_id {
                        frame.stop = Some(stop.reason.clone());
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Does what has become due. Ends the term if its guard has lapsed.
    fn advance(&mut self, term: &Term, connection: &mut Connection) -> Result<(), End> {
        let is_valid = term.guard.is_valid(boot_ms());
        if term.guard.valid_until() > 0 && !is_valid {
            return Err(End::LeaseLost);
        }
        self.advance_handler(term, connection)?;
        if !is_valid || !connection.is_welcomed || connection.has_released {
            return Ok(());
        }
        let is_stopping = boot_ms() >= self.stops_at;
        if let Some(frame) = connection.waiting.take() {
            self.answer(frame, is_stopping, connection);
        }
        if is_stopping && !self.is_running() {
            if let Some(Handler {
                frame,
                outcome: Some(kind),
                ..
            }) = &self.last
                && Some(frame.token) == term.token
            {
                connection.report(kind, frame);
            }
            connection.send(
                "lease_release",
                json!({ "name": self.lease(), "token": term.token, "reported": true }),
            );
            connection.has_released = true;
        }
        Ok(())
    }

    fn answer(&mut self, frame: CommandFrame, is_stopping: bool, connection: &mut Connection) {
        if let Some(last) = &mut self.last
            && last.frame.command_id == frame.command_id
        {
            let had_no_other_holder =
                last.frame.attempt + 1 == frame.attempt && last.outcome == Some("complete");
            if last.frame.token == frame.token || had_no_other_holder {
                connection.report(last.outcome.unwrap_or("ack"), &frame);
                last.frame = frame;
                return;
            }
        }
        if frame.stop.is_some() {
            return connection.report("failed", &frame);
        }
        if is_stopping {
            return;
        }
        // The shipped clients would wait for a running handler. This one does not, so that the diary shows the cluster's mistake.
        let is_beside_another = self.is_running();
        let mut history = self.context.history();
        history.runs.push(Run {
            command: frame.command_id.to_string(),
            token: frame.token.0,
            started: self.context.now(),
            is_beside_another,
            ending: None,
        });
        connection.report("ack", &frame);
        self.last = Some(Handler {
            entry: history.runs.len() - 1,
            ends_at: boot_ms() + frame.payload["ms"].as_u64().unwrap_or_default(),
            outcome: None,
            frame,
        });
    }

    fn advance_handler(&mut self, term: &Term, connection: &mut Connection) -> Result<(), End> {
        let Some(handler) = self.last.as_mut().filter(|last| last.outcome.is_none()) else {
            return Ok(());
        };
        let payload = &handler.frame.payload;
        let leads = term.guard.is_valid(boot_ms());
        let gives_up = payload["checks"] == true && (!leads || handler.frame.stop.is_some());
        if !gives_up && boot_ms() < handler.ends_at {
            return Ok(());
        }
        if !gives_up && payload["crashes"] == true {
            return Err(End::Exit);
        }
        let (ending, kind) = if gives_up {
            (Ending::GaveUp, "failed")
        } else {
            (Ending::Finished, "complete")
        };
        self.context.history().runs[handler.entry].ending = Some(ending);
        handler.outcome = Some(kind);
        if leads {
            connection.report(kind, &handler.frame);
        }
        Ok(())
    }

    fn is_running(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.outcome.is_none())
    }

    fn send_hello(&self, term: &Term, connection: &mut Connection) {
        let leases = Vec::from_iter(
            term.token
                .map(|token| json!({ "name": self.lease(), "token": token })),
        );
        connection.is_welcomed = false;
        connection.send(
            "hello",
            json!({ "protocol": PROTOCOL, "leases": leases, "key": term.key }),
        );
    }

    fn send_keepalive(&self, term: &mut Term, connection: &mut Connection) {
        if let Some(token) = term.token {
            let seq = term.guard.record_sent(boot_ms());
            connection.send(
                "lease_keepalive",
                json!({ "name": self.lease(), "token": token, "seq": seq }),
            );
        }
    }

    fn lease(&self) -> LeaseName {
        LeaseName::of_agent(&self.config.agent)
    }
}
