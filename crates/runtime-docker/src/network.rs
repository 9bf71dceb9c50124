//! One bridge network per user. The engine's firewall separates networks, and its name server answers only with names of
//! the same network. So only sessions of one user reach each other.
//!
//! The engine's default address pools hold about 30 networks, so the agent chooses the subnets. A network exists as long
//! as a container refers to it, also a stopped one. A start creates the network before the container, and holds a
//! [`Reservation`] in between, so that a concurrent stop does not remove the network as unused.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};

use bollard::errors::Error;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest};
use bollard::query_parameters::{ListContainersOptionsBuilder, ListNetworksOptionsBuilder};
use ipnet::Ipv4Net;
use regent_runtime::{RuntimeError, StartSpec};
use regent_types::FencingToken;
use regent_types::cidr::Cidr;

use crate::backend::{Backend, POLL_INTERVAL};
use crate::error::{engine_error, is_missing, message};
use crate::names::Scope;
use crate::options::DockerOptions;
use crate::tools::Tool;

/// Attempts to create a network. Other clients of the engine can take the chosen subnet first.
const CREATE_ATTEMPTS: usize = 16;
/// Routes with a shorter prefix are default routes, such as `0.0.0.0/1` of a VPN, and reserve no addresses.
const MIN_ROUTE_PREFIX: u8 = 8;
/// Option of a network with the size of its largest packet.
const MTU: &str = "com.docker.network.driver.mtu";
const DEFAULT_MTU: &str = "1500";

/// Name of a network that this agent does not remove while the value exists.
pub(crate) type Reservation = Arc<str>;

impl Backend {
    /// Creates the network of a session's owner if it does not exist. Keep the result until the container exists.
    pub(crate) async fn reserve_network(
        &self,
        scope: &Scope,
        spec: &StartSpec,
    ) -> Result<Reservation, RuntimeError> {
        let name: Reservation = scope.network(spec).into();
        let mut reservations = self.network_reservations.lock().await;
        reservations.retain(|reservation| reservation.strong_count() > 0);
        reservations.push(Arc::downgrade(&name));

        let failed = |reason: String| RuntimeError::StartFailed {
            session: spec.session.clone(),
            reason: format!("cannot create network {name}: {reason}"),
        };
        let mut taken = self.routes().await;
        let mut last_error = String::new();
        let mut mtu = None;
        for _ in 0..CREATE_ATTEMPTS {
            let networks = self.docker.list_networks(None).await;
            for network in networks.map_err(|error| failed(message(&error)))? {
                if network.name.as_deref() == Some(&name) {
                    return Ok(name);
                }
                if network.name.as_deref() == Some("bridge") {
                    // `dockerd --mtu` applies only to the engine's default network, so copy the value from there. Skip the
                    // default value, which would override an MTU in the engine's `default-network-opts`.
                    mtu = network
                        .options
                        .and_then(|mut options| options.remove(MTU))
                        .filter(|mtu| mtu != DEFAULT_MTU);
                }
                let ranges = network.ipam.and_then(|ipam| ipam.config).into_iter().flatten();
                taken.extend(ranges.filter_map(|range| range.subnet?.parse::<Ipv4Net>().ok()));
            }

            let subnet = free_subnet(&self.options.subnet_pools, &taken).ok_or_else(|| {
                failed("all subnets are in use or routed; extend docker-subnet-pool".to_owned())
            })?;
            taken.push(subnet);
            self.flush_conntrack(subnet).await.map_err(|error| {
                failed(format!(
                    "cannot delete old tracked connections: {}; load the kernel module nf_conntrack_netlink",
                    message(&error)
                ))
            })?;

            match self
                .docker
                .create_network(request(scope, spec, subnet, mtu.clone()))
                .await
            {
                Ok(_) => return Ok(name),
                Err(error) => last_error = message(&error),
            }
            // Another replica may be creating the same network, which the engine does not list yet.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(failed(last_error))
    }

    /// Deletes the tracked connections of a subnet, so that packets for its previous user do not reach the next user.
    async fn flush_conntrack(&self, subnet: Ipv4Net) -> Result<(), Error> {
        let tool = Tool::FlushConntrack(Cidr(subnet.into()));
        let listed = self.run_tool::<()>(&tool, "host").await?;
        listed.flush_except(&[]).await
    }

    /// Removes the networks that no container refers to. After a failure, the next call removes them.
    pub(crate) async fn remove_unused_networks(&self, token: FencingToken) {
        if let Err(error) = self.try_remove_unused_networks(token).await {
            tracing::warn!(%error, "failed to remove unused networks; retrying after the next stop");
        }
    }

    pub(crate) async fn try_remove_unused_networks(&self, token: FencingToken) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        let reservations = self.network_reservations.lock().await;
        // Reservations are read before containers, because a start creates its container before it ends its reservation.
        let reserved = reservations.iter().filter_map(Weak::upgrade);
        let mut used: BTreeSet<String> = reserved.map(|name| name.to_string()).collect();
        let filter = scope.filter(None);
        let options = ListNetworksOptionsBuilder::new().filters(&filter).build();
        let networks = self.docker.list_networks(Some(options)).await;
        let networks = networks.map_err(engine_error("cannot list networks"))?;
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filter);
        let containers = self.docker.list_containers(Some(options.build())).await;
        let containers = containers.map_err(engine_error("cannot list containers"))?;
        used.extend(
            containers
                .into_iter()
                .filter_map(|container| container.host_config?.network_mode),
        );

        for (name, id) in networks
            .into_iter()
            .filter_map(|network| network.name.zip(network.id))
        {
            if used.contains(&name) {
                continue;
            }
            // Stop after a takeover: this replica does not know which networks the new leader has reserved.
            self.check_fence(token).await?;
            match self.docker.remove_network(&id).await {
                Err(error) if !is_missing(&error) => {
                    // For example, an operator has attached a container of their own.
                    tracing::warn!(
                        name,
                        error = message(&error),
                        "failed to remove a network; keeping it"
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the destinations of this machine's routes, or nothing if the engine is on another machine.
    async fn routes(&self) -> Vec<Ipv4Net> {
        if self.engine_info.socket.is_none() {
            return Vec::new();
        }
        let table = tokio::fs::read_to_string("/proc/thread-self/net/route").await;
        table
            .unwrap_or_default()
            .lines()
            .filter_map(destination)
            .collect()
    }
}

fn request(scope: &Scope, spec: &StartSpec, subnet: Ipv4Net, mtu: Option<String>) -> NetworkCreateRequest {
    // Engines before version 25 accept two networks of one name, but never two bridges of one name.
    let mut options = HashMap::from([("com.docker.network.bridge.name".to_owned(), scope.bridge(spec))]);
    if let Some(mtu) = mtu {
        options.insert(MTU.to_owned(), mtu);
    }
    NetworkCreateRequest {
        name: scope.network(spec),
        driver: Some("bridge".to_owned()),
        options: Some(options),
        // The engine may have IPv6 as its default, but no firewall for it.
        enable_ipv6: Some(false),
        ipam: Some(Ipam {
            config: Some(vec![IpamConfig {
                subnet: Some(subnet.to_string()),
                ..IpamConfig::default()
            }]),
            ..Ipam::default()
        }),
        labels: Some(scope.network_labels(&spec.user)),
        ..NetworkCreateRequest::default()
    }
}

/// Returns the first subnet of the pools that overlaps none of `taken`.
fn free_subnet(pools: &[Ipv4Net], taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let overlap = |a: &Ipv4Net, b: &Ipv4Net| a.contains(b) || b.contains(a);
    pools
        .iter()
        .filter_map(|pool| pool.subnets(DockerOptions::SUBNET_PREFIX).ok())
        .flatten()
        .find(|subnet| !taken.iter().any(|other| overlap(subnet, other)))
}

/// Parses a line of `/proc/net/route`. Returns `None` for the heading and for default routes.
fn destination(route: &str) -> Option<Ipv4Net> {
    const DESTINATION_COLUMN: usize = 1;
    const MASK_COLUMN: usize = 7;
    let address = |column| {
        let number = u32::from_str_radix(route.split_whitespace().nth(column)?, 16).ok()?;
        Some(Ipv4Addr::from(number.to_ne_bytes()))
    };
    let destination = Ipv4Net::with_netmask(address(DESTINATION_COLUMN)?, address(MASK_COLUMN)?).ok()?;
    (destination.prefix_len() >= MIN_ROUTE_PREFIX).then_some(destination)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_overlaps_neither_larger_nor_smaller_networks() {
        let parse = |text: &str| {
            text.split(' ')
                .map(|net| net.parse().unwrap())
                .collect::<Vec<_>>()
        };
        let free = |taken| free_subnet(&parse("10.1.0.0/22 172.30.0.0/24"), &parse(taken));
        assert_eq!(free("10.1.0.0/23 10.1.2.7/32"), "10.1.3.0/24".parse().ok());
        assert_eq!(free("10.0.0.0/8"), "172.30.0.0/24".parse().ok());
        assert_eq!(free("10.0.0.0/8 172.16.0.0/12"), None);
    }
}
