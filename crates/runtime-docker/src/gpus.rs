//! Assigns GPUs to containers, as devices of the Container Device Interface (CDI).
//!
//! A label names the GPUs of a container, which holds them from its creation until its program ends. There is no other record, so
//! all replicas see the same free GPUs.
//!
//! Invariant: no two running containers of an agent have the same GPU. A lock orders the starts of one process. A deposed leader can
//! still create a container, so each start checks again before it runs its own. Of two such starts, the later check sees both.

use bollard::models::{ContainerCreateBody, DeviceRequest, ImageConfig};
use bollard::query_parameters::RemoveContainerOptionsBuilder;
use regent_runtime::resources::{DEVICE_VARIABLES, NO_GPUS, adds_devices};
use regent_runtime::{RuntimeError, StartSpec};
use regent_types::FencingToken;
use tokio::sync::MutexGuard;

use crate::backend::Backend;
use crate::containers::{ContainerPhase, SessionContainer};
use crate::names::{self, Scope};

impl Backend {
    /// Adds free GPUs to a planned container. Keep the returned lock until the container exists.
    pub(crate) async fn assign_gpus(
        &self,
        scope: &Scope,
        spec: &StartSpec,
        container: &mut ContainerCreateBody,
    ) -> Result<Option<MutexGuard<'_, ()>>, RuntimeError> {
        let wanted = spec.gpus as usize;
        if wanted == 0 {
            return Ok(None);
        }
        let offered = &self.options.gpus;
        if wanted > offered.len() {
            return Err(RuntimeError::InvalidSpec {
                session: spec.session.clone(),
                reason: format!(
                    "it has `gpu: {wanted}`, and this agent offers {} (docker-gpu)",
                    offered.len()
                ),
            });
        }

        let lock = self.gpu_assignment.lock().await;
        let mut others = self.list_containers(scope, None).await?;
        others.retain(|other| other.identity.session != spec.session);
        let free = offered.iter().filter(|gpu| holders(&others, gpu) == 0);
        let chosen: Vec<String> = free.take(wanted).cloned().collect();
        if chosen.len() < wanted {
            self.release_abandoned_gpus(&others, spec.token).await;
            return Err(no_free_gpu());
        }

        let labels = container.labels.get_or_insert_default();
        labels.insert(names::GPUS.to_owned(), chosen.join(" "));
        // An engine that lacks the driver or a device refuses to start the container.
        container.host_config.get_or_insert_default().device_requests = Some(vec![DeviceRequest {
            driver: Some("cdi".to_owned()),
            device_ids: Some(chosen),
            ..DeviceRequest::default()
        }]);
        Ok(Some(lock))
    }

    /// Removes containers with GPUs that an earlier leader has created but not started. Their sessions may have moved away.
    async fn release_abandoned_gpus(&self, containers: &[SessionContainer], token: FencingToken) {
        for container in containers {
            let is_abandoned =
                container.phase() == ContainerPhase::Created && container.identity.token < token;
            if !is_abandoned || names::gpus(&container.inspected).is_empty() {
                continue;
            }
            // Without force, the engine keeps a container that has started meanwhile.
            let options = RemoveContainerOptionsBuilder::new().v(true).build();
            if let Err(error) = self.docker.remove_container(&container.id, Some(options)).await {
                tracing::warn!(id = container.id, %error, "failed to remove an abandoned container; retrying");
            }
        }
    }

    /// Returns whether another container holds a GPU of this one.
    pub(crate) async fn has_gpu_conflict(&self, scope: &Scope, id: &str) -> Result<bool, RuntimeError> {
        let containers = self.list_containers(scope, None).await?;
        let own = containers.iter().filter(|container| container.id == id);
        let mut gpus = own.flat_map(|container| names::gpus(&container.inspected));
        Ok(gpus.any(|gpu| holders(&containers, gpu) > 1))
    }
}

/// Counts the containers that hold a GPU.
fn holders(containers: &[SessionContainer], gpu: &str) -> usize {
    let holds = |container: &&SessionContainer| match container.phase() {
        ContainerPhase::Created | ContainerPhase::Running | ContainerPhase::Paused => {
            names::gpus(&container.inspected).contains(&gpu)
        }
        ContainerPhase::Hibernated | ContainerPhase::Removing | ContainerPhase::Exited(_) => false,
    };
    containers.iter().filter(holds).count()
}

pub(crate) fn no_free_gpu() -> RuntimeError {
    RuntimeError::Waiting {
        condition: "a free GPU".to_owned(),
    }
}

/// Disables the variables with which a session or its image could choose devices.
pub(crate) fn disable_device_variables(container: &mut ContainerCreateBody, image: &ImageConfig) {
    fn name_of(variable: &str) -> &str {
        variable.split_once('=').map_or(variable, |(name, _)| name)
    }
    let env = container.env.get_or_insert_default();
    env.retain(|variable| !adds_devices(name_of(variable)));
    env.push(format!("{}={}", NO_GPUS.0, NO_GPUS.1));

    // A name without `=` removes a variable of the image. Always list the known ones, because a pull can still replace the image.
    let of_image = image.env.iter().flatten().map(|variable| name_of(variable));
    let of_image = of_image.filter(|name| adds_devices(name) && *name != NO_GPUS.0);
    env.extend(of_image.map(str::to_owned));
    env.extend(DEVICE_VARIABLES.map(str::to_owned));
}
