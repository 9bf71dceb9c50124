//! The bridge network of a cluster's sessions. Sessions reach each other under their names.
//!
//! The engine accepts several networks of one name, but starts no container while a name is ambiguous. Agents can
//! create the network at the same time, so the oldest one is kept and the others are removed.
//!
//! An engine separates its networks, so an agent that runs in a container joins this one to reach the sessions.

use std::collections::{BTreeSet, HashMap};

use bollard::models::{EndpointSettings, NetworkConnectRequest, NetworkCreateRequest};
use bollard::query_parameters::ListNetworksOptionsBuilder;
use regent_runtime::RuntimeError;

use crate::backend::Backend;
use crate::error::{engine_error, is_conflict, is_missing, message, status};
use crate::names::Scope;

impl Backend {
    /// Creates the network if it does not exist, removes duplicates and returns the name.
    ///
    /// Containers must use the name and not the id: the id may belong to a duplicate that another agent removes.
    pub(crate) async fn ensure_network(&self, scope: &Scope) -> Result<String, RuntimeError> {
        let _guard = self.network_lock.lock().await;
        let name = scope.network();
        let by_age = || async {
            let filters = HashMap::from([("name".to_owned(), vec![format!("^{name}$")])]);
            let options = ListNetworksOptionsBuilder::new().filters(&filters).build();
            let listed = self.docker.list_networks(Some(options)).await?;
            let found = listed
                .into_iter()
                .filter(|network| network.name.as_deref() == Some(&name));
            let ages = found.filter_map(|network| Some((sortable_time(&network.created?), network.id?)));
            Ok::<BTreeSet<_>, bollard::errors::Error>(ages.collect())
        };
        let failed = || engine_error(format!("cannot create network {name}"));
        let mut found = by_age().await.map_err(failed())?;
        if found.is_empty() {
            let request = NetworkCreateRequest {
                name: name.clone(),
                driver: Some("bridge".to_owned()),
                labels: Some(scope.network_labels()),
                ..NetworkCreateRequest::default()
            };
            match self.docker.create_network(request).await {
                Err(error) if !is_conflict(&error) => return Err(failed()(error)),
                _ => found = by_age().await.map_err(failed())?,
            }
        }
        found.pop_first().ok_or_else(|| RuntimeError::Engine {
            what: format!("cannot create network {name}"),
            retryable: true,
            source: "it was removed right after its creation".into(),
        })?;
        for (_, duplicate) in found {
            tracing::info!(network = %name, id = %duplicate, "removing duplicate network");
            match self.docker.remove_network(&duplicate).await {
                // It does not exist any longer, or sessions use it. In the latter case it stays until they end.
                Err(error) if is_missing(&error) || is_conflict(&error) || status(&error) == Some(403) => {}
                removed => removed.map_err(failed())?,
            }
        }
        Ok(name)
    }

    /// Connects the agent's own container to the network. Does nothing if the agent runs outside of a container, uses the
    /// host's network, or has already joined. Returns false after an error.
    pub(crate) async fn join_session_network(&self) -> bool {
        let joined = self.joined_network.get_or_try_init(|| async {
            let Some(scope) = self.scope() else { return Ok(()) };
            let mounts = tokio::fs::read_to_string("/proc/self/mountinfo").await;
            let mounts = mounts.unwrap_or_default();
            let Some(own) = own_container(&mounts) else {
                return Ok(());
            };
            let network = scope.network();
            let inspected = match self.docker.inspect_container(own, None).await {
                Ok(inspected) => inspected,
                // The container belongs to another engine.
                Err(error) if is_missing(&error) => return Ok(()),
                Err(error) => return Err(error),
            };
            let networks = inspected.network_settings.and_then(|settings| settings.networks);
            let networks = networks.unwrap_or_default();
            if networks.contains_key("host") || networks.contains_key(&network) {
                return Ok(());
            }
            let request = NetworkConnectRequest {
                container: own.to_owned(),
                endpoint_config: Some(EndpointSettings {
                    // Keeps the default route of the agent. Engines before version 28 choose it by the networks' names.
                    gw_priority: Some(-1),
                    ..EndpointSettings::default()
                }),
            };
            self.docker.connect_network(&network, request).await?;
            tracing::info!(network, "joined the network of the sessions");
            Ok(())
        });
        match joined.await {
            Ok(()) => true,
            Err(error) => {
                let error = message(&error);
                tracing::warn!(
                    error,
                    "failed to join the network of the sessions; using published ports"
                );
                false
            }
        }
    }

    /// Removes the network unless a session uses it.
    pub(crate) async fn remove_network(&self) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        match self.docker.remove_network(&scope.network()).await {
            Err(error) if !is_missing(&error) && status(&error) != Some(403) && !is_conflict(&error) => {
                Err(engine_error(format!("cannot remove network {}", scope.network()))(error))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the id of the container in which this process runs, or `None` outside of a container.
///
/// Containers have files such as `/etc/hostname` that the engine mounts from its folder `containers/ID`. This also works if
/// the container has another host name than its id.
fn own_container(mounts: &str) -> Option<&str> {
    mounts.lines().find_map(|mount| {
        let mut fields = mount.split(' ').skip(3);
        let (source, mounted_at) = (fields.next()?, fields.next()?);
        let is_engine_file = matches!(mounted_at, "/etc/hostname" | "/etc/hosts" | "/etc/resolv.conf");
        let (_, path) = source.split_once("/containers/").filter(|_| is_engine_file)?;
        let id = path.split('/').next()?;
        (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
    })
}

/// Pads the fraction of a timestamp so that timestamps sort as text. The engine omits trailing zeros.
fn sortable_time(time: &str) -> String {
    let (seconds, fraction) = time.trim_end_matches('Z').split_once('.').unwrap_or((time, ""));
    format!("{seconds}.{fraction:0<9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_container_is_found_by_the_files_that_the_engine_mounts() {
        let id = "0123456789abcdef".repeat(4);
        let mounts = format!(
            "610 502 0:51 / / ro,relatime - overlay overlay rw\n\
             611 610 254:1 /docker/volumes/1/_data /data rw - ext4 /dev/vda rw\n\
             612 610 254:1 /docker/containers/{id}/hostname /etc/hostname ro - ext4 /dev/vda rw\n"
        );
        assert_eq!(own_container(&mounts), Some(id.as_str()));
        // A machine whose administrator mounts the folder of an engine runs in no container.
        assert_eq!(own_container(&mounts.replace("/etc/hostname", "/backup")), None);
    }
}
