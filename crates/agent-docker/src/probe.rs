//! Tests that the engine's firewall separates networks, with two tools in networks of their own.
//!
//! While Docker 20.10 creates any network, its firewall is briefly open. So the agent also adds a rule of its own for the networks
//! of users. That rule does not apply to the networks of the test.
//!
//! A reload of the firewall can remove that rule and those of the engine. A tool that keeps running restores the rule, and the test is
//! repeated. Only a restart of the engine restores its own rules, so the agent is unhealthy until then.
//!
//! An engine with a full disk cannot run the test, but its agent must still delete sessions. So the agent then starts, and
//! repeats the test. The same applies if it cannot add the rule.
//!
//! Invariant: once the test was requested, no session with a network starts or wakes until it has passed and the rule exists.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use bollard::errors::Error;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest, NetworkDisconnectRequest};
use regent_runtime::{RuntimeError, run_blocking};

use crate::backend::Backend;
use crate::error::{engine_error, is_missing, message};
use crate::tools::Tool;

/// Number of subnets for tests. They are in `192.0.0.128/26`, which no site uses, so they do not depend on a free pool.
const SUBNETS: u8 = 16;
/// Number of failed tests that show the fault. A single one may have met the creation of a network.
const ATTEMPTS: u8 = 3;
/// Interval between the tests of an unhealthy agent. Each starts several containers.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

impl Backend {
    /// Like [`Backend::require_isolation`], but repeats a failed test only after [`RETRY_INTERVAL`].
    pub(crate) async fn check_isolation(&self) -> Result<(), RuntimeError> {
        let recent = self
            .failed_probe
            .lock()
            .clone()
            .filter(|(at, _)| at.elapsed() < RETRY_INTERVAL);
        let error = if let Some((_, error)) = recent {
            error
        } else {
            let Err(error) = self.require_isolation().await else {
                return Ok(());
            };
            let cause = std::error::Error::source(&error)
                .map(ToString::to_string)
                .unwrap_or_default();
            let error = format!("{error}: {cause}");
            *self.failed_probe.lock() = Some((Instant::now(), error.clone()));
            error
        };
        Err(RuntimeError::Engine {
            what: "the test of the firewall has failed".to_owned(),
            retryable: true,
            source: error.into(),
        })
    }

    /// Runs the test if it is due. The error is retryable unless the test has shown the fault.
    pub(crate) async fn require_isolation(&self) -> Result<(), RuntimeError> {
        let mut is_due = self.is_probe_due.lock().await;
        *is_due |= self
            .rule_keeper
            .lock()
            .as_ref()
            .is_some_and(|keeper| keeper.disturbed.is_cancelled());
        for _ in 0..ATTEMPTS {
            if !*is_due {
                break;
            }
            let failed = engine_error(
                "the agent cannot separate the networks of users; if the firewall was reloaded, restart Docker",
            );
            *is_due = Box::pin(self.probe()).await.map_err(failed)?;
        }
        if *is_due {
            return Err(RuntimeError::Engine {
                what: "the Docker engine does not separate networks, so users would reach each other"
                    .to_owned(),
                retryable: false,
                source: "restart Docker with its firewall, that is without --iptables=false".into(),
            });
        }
        Ok(())
    }

    /// Returns whether a container reaches one in another network.
    async fn probe(&self) -> Result<bool, Error> {
        // Replicas use the same names, so each removes what a killed one has left.
        let path = self.options.data.join("probe.lock");
        let id = self.installation();
        let _lock =
            run_blocking(move || File::create(path).and_then(|file| file.lock().map(|()| file))).await?;
        let names = ["server", "client"].map(|side| format!("regent-probe.{id}.{side}"));
        let test = async {
            let keeper = self.run_tool::<()>(&Tool::Separate, "host").await?.watch();
            *self.rule_keeper.lock() = Some(keeper);
            for name in &names {
                self.remove_probe_network(name).await?;
                self.create_probe_network(name).await?;
            }
            let server = self.run_tool::<()>(&Tool::Listen, &names[0]).await?;
            let settings = self
                .docker
                .inspect_container(&server.container, None)
                .await?
                .network_settings;
            let address =
                settings.and_then(|settings| settings.networks?.remove(&names[0])?.ip_address?.parse().ok());
            let address =
                address.ok_or_else(|| io::Error::other("the container of the test has no address"))?;
            let client = self.run_tool(&Tool::Connect(address), &names[1]).await?;
            Ok((client, server))
        };
        // The tools still run, so the engine does not disconnect them at the same time.
        let tools: Result<_, Error> = test.await;
        for name in &names {
            if let Err(error) = self.remove_probe_network(name).await {
                tracing::warn!(
                    name,
                    error = message(&error),
                    "failed to remove a network; keeping it"
                );
            }
        }
        Ok(tools?.0.value)
    }

    async fn create_probe_network(&self, name: &str) -> Result<(), Error> {
        let mut created = Ok(());
        for number in 0..SUBNETS {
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

    async fn remove_probe_network(&self, name: &str) -> Result<(), Error> {
        let containers = match self.docker.inspect_network(name, None).await {
            Err(error) if is_missing(&error) => return Ok(()),
            network => network?.containers.unwrap_or_default(),
        };
        for container in containers.into_keys() {
            self.docker
                .disconnect_network(
                    name,
                    NetworkDisconnectRequest {
                        container,
                        force: Some(true),
                    },
                )
                .await?;
        }
        self.docker.remove_network(name).await
    }
}
