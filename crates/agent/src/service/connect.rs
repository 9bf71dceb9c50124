//! Registers the agent, connects it to a node, and tries the next node after a failure.
//!
//! At most one attempt runs at a time. The main loop polls it.

use std::time::Duration;

use futures::FutureExt;
use regent_client::clock::boot_ms;
use regent_runtime::Runtime;
use regent_types::agent::{Capabilities, RegisterAgent};
use regent_types::duration::HumanDuration;
use regent_types::frame::{Reason, ServerFrame};
use tokio::time::Instant;

use super::{AgentService, MAX_BACKOFF};
use crate::attempt::{ConnectAttempt, ConnectError, NewConnection};
use crate::connection::{Connection, ConnectionEvent, NodeAddress};
use crate::error::Error;
use crate::options::Options;

/// Lifetime after which a connection counts as stable and resets the backoff.
const STABLE_CONNECTION: Duration = MAX_BACKOFF;
/// Number of consecutive authentication failures after which the agent exits, if no node ever accepted it. A
/// single failure may come from a node that has not applied a new token yet.
const MAX_AUTH_FAILURES: u32 = 6;

impl AgentService {
    /// Registers the agent if necessary, lists the runtime's sessions, and connects.
    pub(super) fn connect_after(&self, wait: Duration) -> ConnectAttempt {
        let register =
            (!self.registered).then(|| (self.client.clone(), registration(&self.options, &*self.runtime)));
        let runtime = self.runtime.clone();
        // The cluster file or the first `welcome` provides the cluster id. A shared runtime needs it before
        // its first list.
        let cluster_client = (self.cluster.is_none() && runtime.is_shared()).then(|| self.client.clone());
        let address = self.server_address();
        // Only the first list needs the last output of failed sessions. This process observes later exits itself.
        let logs = (!self.controller.was_welcomed()).then(|| self.executor.logs().clone());
        async move {
            tokio::time::sleep(wait).await;
            if let Some((client, registration)) = register
                && let Err(error) = client.register_agent(&registration).await
            {
                let error = ConnectError::Register(error);
                // Only a connection tells a deleted agent from a revoked token.
                if error.is_refusal()
                    && address.cluster.is_some()
                    && let Err(deleted) = Connection::dial(&address).await.map_err(ConnectError::Dial)
                    && deleted.deletion().is_some()
                {
                    return Err(deleted);
                }
                return Err(error);
            }
            let mut cluster = None;
            if let Some(client) = cluster_client {
                let seen = client.cluster().await.map_err(ConnectError::Cluster)?;
                let origin = seen.former_cluster_ids.last().cloned();
                let found = origin.or(seen.cluster_id).ok_or(ConnectError::Forming)?;
                runtime.set_cluster(&found);
                cluster = Some(found);
            }
            // Lists sessions before dialing, because a node waits only briefly for `hello`.
            let mut found = runtime.list().await.map_err(ConnectError::Runtime)?;
            if let Some(logs) = logs {
                logs.add_last_outputs(&mut found).await;
            }
            let connection = Connection::dial(&address).await.map_err(ConnectError::Dial)?;
            Ok(NewConnection {
                connection,
                found,
                cluster,
            })
        }
        .boxed()
    }

    /// Returns the address of the node that the agent is connected to, or tries next.
    pub(super) fn server_address(&self) -> NodeAddress {
        NodeAddress {
            server: self.server.clone(),
            client: self.client.clone(),
            agent: self.options.agent_id.clone(),
            replica: self.options.replica.clone(),
            cluster: self.controller.cluster().cloned(),
            led: self.has_led.then(|| self.runtime.runtime_id().to_owned()),
        }
    }

    pub(super) fn finish_attempt(
        &mut self,
        attempted: Result<NewConnection, ConnectError>,
    ) -> Result<(), Error> {
        match attempted {
            Ok(NewConnection {
                connection,
                found,
                cluster,
            }) => {
                self.registered = true;
                self.cluster = self.cluster.take().or(cluster);
                self.connection = Some(connection);
                self.connected_at = Some(Instant::now());
                // Later lists may be older than the outcomes of commands. A replica adopts sessions in its takeover.
                if !self.controller.was_welcomed() && !self.controller.is_replica() {
                    self.health.adopt(&found);
                }
                self.controller.connected(boot_ms(), &found);
            }
            Err(error) => {
                if let Some(last_token) = error.deletion() {
                    return Err(Error::Deleted { last_token });
                }
                if matches!(error, ConnectError::Dial(_)) {
                    self.registered = !error.is_unknown_agent();
                }
                if error.is_refusal() {
                    self.auth_failures += 1;
                    if self.auth_failures >= MAX_AUTH_FAILURES && !self.controller.was_welcomed() {
                        return Err(Error::Refused(error.to_string()));
                    }
                } else {
                    self.auth_failures = 0;
                }
                self.retry(&error.to_string());
            }
        }
        Ok(())
    }

    pub(super) fn handle_connection_event(&mut self, event: ConnectionEvent) {
        let now = boot_ms();
        match event {
            ConnectionEvent::Frame(frame) => {
                if let (ServerFrame::Command(command), Some(lease)) = (&frame, &self.executor.host_lease) {
                    lease.observe(command);
                }
                if let (ServerFrame::Welcome(welcome), Some(saves)) = (&frame, &self.executor.saves) {
                    saves.set_key(welcome.key.clone());
                }
                if let ServerFrame::Members(members) = &frame
                    && self.controller.is_up()
                {
                    self.members.send_replace(
                        self.controller
                            .cluster()
                            .map(|id| (id.clone(), members.urls.clone())),
                    );
                }
                if let ServerFrame::Software(software) = &frame {
                    self.software.required.send_replace(software.names.clone());
                }
                self.controller.frame(now, frame);
                self.has_led |= self.controller.leads();
            }
            ConnectionEvent::Traffic => self.controller.record_traffic(now),
            ConnectionEvent::Closed { superseded, reason } => {
                self.connection = None;
                // A close before `welcome` may mean that the agent is no longer registered.
                self.registered &= self.controller.is_up();
                if superseded {
                    self.controller
                        .frame(now, ServerFrame::Superseded(Reason { reason }));
                } else {
                    self.controller.disconnected();
                    self.retry(&reason);
                }
            }
        }
    }

    /// Queues a message if the agent is connected. Reconnects if `send` returns false.
    pub(super) fn send_with(&mut self, send: impl FnOnce(&Connection) -> bool) {
        let Some(connection) = &self.connection else {
            return;
        };
        if !send(connection) {
            self.connection = None;
            self.controller.disconnected();
            self.retry("send queue is full");
        }
    }

    /// Schedules a connection attempt to the next node.
    pub(super) fn retry(&mut self, reason: &str) {
        if self.attempt.is_some() {
            return;
        }
        let connected_at = self.connected_at.take();
        // A leader reconnects quickly, because it can renew its lease only over a new connection.
        let leads = self
            .controller
            .lease_validity()
            .is_some_and(|(_, until)| boot_ms() < until);
        if connected_at.is_some_and(|at| leads || at.elapsed() >= STABLE_CONNECTION) {
            self.backoff.reset();
        }
        let mut wait = self.backoff.next_delay();
        // Limit the delay of a lease holder even after its guard has expired: the TTL restarts when the quorum returns.
        if let Some(patience) = self.controller.patience() {
            wait = wait.min(Duration::from_millis(patience / 2));
        }
        tracing::warn!(server = %self.server, reason, wait_ms = wait.as_millis(), "not connected; retrying");
        let servers = self.client.servers();
        let next = servers
            .iter()
            .rposition(|server| *server == self.server)
            .map_or(0, |index| index + 1);
        self.server.clone_from(&servers[next % servers.len()]);
        self.attempt = Some(self.connect_after(wait));
    }
}

/// Returns the properties of this process.
pub(super) fn registration(options: &Options, runtime: &dyn Runtime) -> RegisterAgent {
    let platform = if options.platform.is_empty() {
        runtime.kind().as_str().to_owned()
    } else {
        options.platform.clone()
    };
    let capabilities = Capabilities {
        isolation: Some(runtime.isolation()),
        runs: Some(runtime.template_kinds().to_vec()),
        host_timeout: Some(HumanDuration(
            u64::try_from(options.host_timeout.as_millis()).unwrap_or(u64::MAX),
        )),
        shared_storage: options.shared_storage.clone(),
        saves_on: runtime
            .home_access()
            .map(|_| procfs::sys::kernel::random::boot_id().unwrap_or_default()),
    };
    RegisterAgent {
        agent_id: options.agent_id.clone(),
        platform,
        region: options.region.clone(),
        capacity: options.capacity,
        labels: options.labels.clone(),
        folders: options.folders.keys().cloned().collect(),
        allowed_users: None,
        allowed_groups: None,
        allow_all: false,
        senders: None,
        metadata: serde_json::json!({ "version": env!("CARGO_PKG_VERSION"), "runtime": runtime.kind() }),
        capabilities: Some(capabilities),
    }
}
