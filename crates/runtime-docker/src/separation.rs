//! Keeps the networks of users apart, with one rule in the firewall of the engine's machine: drop all packets from the
//! bridge of one user to that of another.
//!
//! The engine's own rules are not enough: `--iptables=false` turns them off, and Docker 20.10 opens them while it creates any
//! network. A tool adds the agent's rule, keeps running, and adds it again if a reload of the firewall removes it.
//!
//! Such a reload also removes the engine's rules, and with them the sessions' way to the internet. Only a restart of the engine
//! restores those. An engine in that state cannot create a network, so the agent tries that, and is unhealthy while it fails.
//!
//! Invariant: after `DockerRuntime::separate_users`, which the agent calls at its start,
//! no session with a network starts or wakes without the rule.

use std::fs::File;
use std::time::{Duration, Instant};

use bollard::errors::Error;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest};
use regent_runtime::{RuntimeError, run_blocking};

use crate::backend::Backend;
use crate::error::{is_missing, message};
use crate::tools::Tool;

/// Number of subnets for the test network. They are in `192.0.0.128/26`, which no site uses, so they do not depend on a free pool.
const TEST_SUBNETS: u8 = 16;
/// Interval between the attempts of an unhealthy agent. Each starts a container.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

impl Backend {
    /// Like [`Backend::require_separation`], but repeats a failed attempt only after [`RETRY_INTERVAL`].
    pub(crate) async fn check_separation(&self) -> Result<(), RuntimeError> {
        if let Some((at, cause)) = &self.separation.lock().await.last_failure
            && at.elapsed() < RETRY_INTERVAL
        {
            return Err(not_separated(cause));
        }
        self.require_separation().await
    }

    /// Adds the rule and tests the engine's firewall, at first and whenever the tool has found the rule missing or has ended.
    pub(crate) async fn require_separation(&self) -> Result<(), RuntimeError> {
        let mut state = self.separation.lock().await;
        let is_kept = state
            .keeper
            .as_ref()
            .is_some_and(|keeper| !keeper.disturbed.is_cancelled());
        if !state.is_requested || (is_kept && state.is_engine_tested) {
            return Ok(());
        }

        state.is_engine_tested = false;
        let attempt = Box::pin(async {
            // The keeper stays if the test fails, because running sessions need the rule.
            state.keeper = Some(self.run_tool::<()>(&Tool::Separate, "host").await?.watch());
            self.test_firewall_of_engine().await
        });
        if let Err(error) = attempt.await {
            let cause = message(&error);
            let error = not_separated(&cause);
            state.last_failure = Some((Instant::now(), cause));
            return Err(error);
        }
        state.is_engine_tested = true;
        state.last_failure = None;
        Ok(())
    }

    /// Creates and removes an empty network.
    async fn test_firewall_of_engine(&self) -> Result<(), Error> {
        // Replicas use the same name, so that each removes what a killed one has left. The lock makes them take turns.
        let path = self.options.data.join("probe.lock");
        let _lock =
            run_blocking(move || File::create(path).and_then(|file| file.lock().map(|()| file))).await?;
        let name = format!("regent-probe.{}", self.installation());
        if let Err(error) = self.docker.remove_network(&name).await
            && !is_missing(&error)
        {
            return Err(error);
        }
        self.create_test_network(&name).await?;
        if let Err(error) = self.docker.remove_network(&name).await {
            tracing::warn!(
                name,
                error = message(&error),
                "failed to remove a network; keeping it"
            );
        }
        Ok(())
    }

    /// Tries one subnet after another, because other agents may be testing the same engine.
    async fn create_test_network(&self, name: &str) -> Result<(), Error> {
        let mut created = Ok(());
        for number in 0..TEST_SUBNETS {
            let range = IpamConfig {
                subnet: Some(format!("192.0.0.{}/30", 128 + 4 * number)),
                ..IpamConfig::default()
            };
            let request = NetworkCreateRequest {
                name: name.to_owned(),
                enable_ipv6: Some(false),
                ipam: Some(Ipam {
                    config: Some(vec![range]),
                    ..Ipam::default()
                }),
                ..NetworkCreateRequest::default()
            };
            created = self.docker.create_network(request).await.map(drop);
            if created.is_ok() {
                break;
            }
        }
        created
    }
}

fn not_separated(cause: &str) -> RuntimeError {
    RuntimeError::Engine {
        what: "the agent cannot separate the networks of users; if the firewall was reloaded, restart Docker"
            .to_owned(),
        retryable: true,
        source: cause.into(),
    }
}
