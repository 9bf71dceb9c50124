//! Starts a session: creates its volumes, network and container, runs it, and removes what it created if that fails.
//!
//! Every decision is based on the engine's current state, so another replica decides the same. No lock is held across
//! calls, because a replica that hangs must not block the next leader. Instead the fence is checked before the first
//! call and again before a container is created, and the engine rejects a second container of the same name.

use std::time::Duration;

use bollard::models::ContainerCreateBody;
use bollard::query_parameters::{CreateContainerOptionsBuilder, InspectImageOptions};
use regent_runtime::{FULL_GRACE, HibernateMode, Observed, RuntimeError, SessionRef, StartSpec};
use regent_types::image::ImageReference;
use regent_types::problem::quoted;
use regent_types::template::Network;
use tokio::time::Instant;

use crate::backend::{Backend, POLL_INTERVAL, RegentImage};
use crate::containers::{ContainerPhase, SessionContainer};
use crate::error::{engine_error, is_conflict, is_missing, message, status};
use crate::exclusive::add_watchdog;
use crate::gate;
use crate::gpus;
use crate::names::{self, ContainerIdentity, REGENT_PATH, Scope, VolumePurpose};
use crate::spec::{self, ContainerPlan};
use crate::stop::reject_stale_start;
use crate::tools::Tool;
use crate::volumes::NO_FORCE;

/// Timeout for a concurrent call to create the same container. The engine reserves the name of a new container before it
/// lists the container.
const CONCURRENT_START_TIMEOUT: Duration = Duration::from_secs(10);

impl Backend {
    pub(crate) async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(spec.token).await?;
        if spec.network != Network::None {
            self.require_separation().await?;
        }

        let mut deadline = None;
        loop {
            let mut containers = self.list_containers(&scope, Some(&spec.session)).await?;
            reject_stale_start(&containers, &spec.session, spec.start_id)?;
            if let Some(index) = containers
                .iter()
                .position(|container| container.identity.start_id == spec.start_id)
            {
                let container = containers.swap_remove(index);
                if !self.exits.lock().is_discarded(&container.id) {
                    return self.complete_start(&scope, spec, &container).await;
                }
                let discarded = self.discard(&container).await;
                discarded.map_err(|error| start_failed(spec, error.to_string()))?;
            }

            // Only older starts can be left, possibly partly removed.
            let is_older = |start_id| start_id < spec.start_id;
            self.remove_session(&scope, &spec.session, is_older, FULL_GRACE)
                .await?;
            if let Some(id) = Box::pin(self.create_container(&scope, spec)).await? {
                return self.run_container(&scope, spec, &id).await;
            }

            // The name is taken, so wait until the engine lists that container. The timeout counts from the first conflict,
            // because the pull before it can take longer than the timeout.
            if Instant::now() >= *deadline.get_or_insert(Instant::now() + CONCURRENT_START_TIMEOUT) {
                return Err(start_failed(
                    spec,
                    "another container uses its container name".to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes a start whose container exists, because an earlier call or another replica has created it.
    async fn complete_start(
        &self,
        scope: &Scope,
        spec: &StartSpec,
        container: &SessionContainer,
    ) -> Result<Observed, RuntimeError> {
        match container.phase() {
            ContainerPhase::Created => self.run_container(scope, spec, &container.id).await,
            ContainerPhase::Removing => Err(start_failed(spec, "its container is being removed".to_owned())),
            ContainerPhase::Running => {
                self.open_gate(&container.id)
                    .await
                    .map_err(|error| start_failed(spec, message(&error)))?;
                Ok(self.observe(&self.container(&spec.session, spec.start_id).await?))
            }
            ContainerPhase::Paused | ContainerPhase::Hibernated | ContainerPhase::Exited(_) => {
                Ok(self.observe(container))
            }
        }
    }

    /// Creates the container and its volumes. Returns `None` if a container of the same name exists.
    async fn create_container(
        &self,
        scope: &Scope,
        spec: &StartSpec,
    ) -> Result<Option<String>, RuntimeError> {
        let bad_spec = |reason| invalid_spec(spec, reason);
        let runs_regent = spec.image.is_none() && spec.command == "regent";
        let image = match &spec.image {
            // The node checks this too, but not in templates that an older version has stored.
            Some(image) => Some(
                image
                    .parse()
                    .map_err(|error| bad_spec(format!("image {} {error}", quoted(image))))?,
            ),
            None if runs_regent => None,
            None => {
                return Err(bad_spec(
                    "the template has no image, and this agent runs containers only".to_owned(),
                ));
            }
        };

        let checked = self.check_folder_sources(&spec.folders).await;
        checked.map_err(|reason| start_failed(spec, reason))?;

        let regent = self.ensure_regent_image(scope).await.map_err(|error| {
            start_failed(
                spec,
                format!(
                    "cannot copy the agent's executable to the engine: {}",
                    message(&error)
                ),
            )
        })?;
        let image = image.as_ref().unwrap_or(&regent.name);
        let mut plan =
            spec::plan(&self.options, &self.engine_info, scope, spec, image, &regent).map_err(bad_spec)?;
        if runs_regent {
            plan.container.entrypoint = Some(vec![REGENT_PATH.to_owned()]);
        } else {
            self.pull_image(spec, image).await?;
        }

        let needs_init = self.needs_init(&plan.container).await;
        if runs_regent && !needs_init {
            // As process 1 without an init, the program would ignore SIGTERM.
            plan.container.stop_signal = Some("SIGKILL".to_owned());
        }
        Box::pin(self.find_layers()).await;
        let read_limits = async || self.run_tool(&Tool::Limits, "none").await.map(|tool| tool.value);
        let limits = self.default_limits.get_or_try_init(read_limits).await;
        let limits = limits.map_err(|error| start_failed(spec, message(&error)))?;
        if let Some(host) = &mut plan.container.host_config {
            host.ulimits = Some(spec::ulimits(spec, *limits));
            host.init = Some(needs_init);
        }
        self.adapt_to_image(&mut plan.container, spec, image, &regent)
            .await?;
        let _gpu_assignment = self.assign_gpus(scope, spec, &mut plan.container).await?;

        // Another leader may have taken over during the pull. It uses the same volume names, so `roll_back` also checks
        // the fence before it removes anything.
        self.check_fence(spec.token).await?;
        let created = self.create_planned(scope, spec, plan).await;
        if created.is_err() {
            self.roll_back(scope, &spec.session_ref(), None).await;
        }
        created
    }

    /// Disables variables that choose devices. Puts the watchdog in front of the program, and the gate in front of both, as far as
    /// the session needs them.
    async fn adapt_to_image(
        &self,
        container: &mut ContainerCreateBody,
        spec: &StartSpec,
        image: &ImageReference,
        regent: &RegentImage,
    ) -> Result<(), RuntimeError> {
        let inspected = self
            .docker
            .inspect_image(image.as_str(), None::<InspectImageOptions>)
            .await;
        let inspected = inspected.map_err(|error| start_failed(spec, message(&error)))?;
        let defaults = inspected.config.unwrap_or_default();
        gpus::disable_device_variables(container, &defaults);

        let bad_spec = |reason| invalid_spec(spec, reason);
        if let Some(exclusive) = spec.exclusive {
            add_watchdog(
                container,
                exclusive,
                (&spec.session, spec.start_id),
                defaults.clone(),
                &self.engine_info,
                regent,
            )
            .map_err(bad_spec)?;
        }
        if spec::needs_filter(spec) {
            let gate = gate::command(regent, defaults.env.iter().chain(&container.env).flatten());
            container.cmd = Some(spec::take_command(container, defaults).map_err(bad_spec)?);
            container.entrypoint = Some(gate);
        }
        Ok(())
    }

    /// Creates the network, the volumes and the container. Returns `None` if a container of the same name exists.
    async fn create_planned(
        &self,
        scope: &Scope,
        spec: &StartSpec,
        mut plan: ContainerPlan,
    ) -> Result<Option<String>, RuntimeError> {
        let _reservation = match spec.network {
            Network::Public | Network::Outbound | Network::Restricted => {
                Some(self.reserve_network(scope, spec).await?)
            }
            Network::None => None,
        };

        // The plan has the usual name of the home. A home that has moved between agents of this engine has another name.
        let planned_home = Some(scope.home(spec.home.id));
        let home = self.ensure_home(scope, spec).await?;
        let mounts = plan
            .container
            .host_config
            .iter_mut()
            .flat_map(|host| host.mounts.iter_mut().flatten());
        for mount in mounts.filter(|mount| mount.source == planned_home) {
            mount.source = Some(home.clone());
            // The engine would give a home that is still empty the owner of the image's folder again.
            mount.volume_options.get_or_insert_default().no_copy = Some(!spec.home.may_create);
        }

        for (name, labels) in plan.volumes {
            self.create_volume(&name, labels).await?;
        }
        if spec.hibernate != Some(HibernateMode::Pause) {
            // A stopped container can be pruned. Store the request, so that a wake can create the container again.
            let name = scope.volume(&spec.session, spec.start_id, VolumePurpose::Spec.as_str());
            self.create_volume(&name, scope.spec_labels(spec)).await?;
        }

        let name = scope.container(&spec.session, spec.start_id);
        let options = CreateContainerOptionsBuilder::new().name(&name).build();
        match self.create(&self.docker, Some(options), plan.container).await {
            Ok(created) => Ok(Some(created.id)),
            Err(error) if is_conflict(&error) => {
                tracing::info!(%name, error = message(&error), "another start already created the container");
                Ok(None)
            }
            // Status 400 means an invalid template, unless the holder was removed during the pull. A retry creates a new holder.
            Err(error) if status(&error) == Some(400) && self.has_holder().await => {
                Err(invalid_spec(spec, message(&error)))
            }
            Err(error) => Err(start_failed(spec, message(&error))),
        }
    }

    /// Starts a created container and waits until it is ready.
    async fn run_container(
        &self,
        scope: &Scope,
        spec: &StartSpec,
        id: &str,
    ) -> Result<Observed, RuntimeError> {
        if spec.gpus > 0 && self.has_gpu_conflict(scope, id).await? {
            self.roll_back(scope, &spec.session_ref(), Some(id)).await;
            return Err(gpus::no_free_gpu());
        }
        if let Err(error) = Box::pin(self.hand_over_home(scope, spec, id)).await {
            self.roll_back(scope, &spec.session_ref(), Some(id)).await;
            return Err(error);
        }

        let identity = ContainerIdentity {
            session: spec.session.clone(),
            start_id: spec.start_id,
            token: spec.token,
        };
        self.exits.lock().track(id, &identity);

        // If the program cannot be executed, the start fails, and the container's exit must not be reported as well.
        let expected_exit = self.expect_exit(&spec.session);
        let mut started = Box::pin(self.start_connected(id))
            .await
            .map_err(|error| message(&error));
        // With an init or the gate in front of the program, the engine reports success before the program is executed.
        let is_wrapped = self.engine_info.has_init || spec::needs_filter(spec);
        if started.is_ok()
            && is_wrapped
            && let Some(error) = self.execution_error(id).await
        {
            started = Err(error);
        }
        drop(expected_exit);
        if let Err(reason) = started {
            self.roll_back(scope, &spec.session_ref(), Some(id)).await;
            return Err(if is_program_unusable(&reason) {
                invalid_spec(spec, reason)
            } else {
                start_failed(spec, reason)
            });
        }

        // The program may have run and exited while exit reports were suppressed.
        self.report_missed_exit(&spec.session).await;
        let timeout = spec
            .port
            .as_ref()
            .map_or(Duration::ZERO, |port| port.ready_timeout);
        if let Err(error) = self.wait_until_ready(id, timeout).await {
            tracing::warn!(%error, "failed to check readiness; the session runs");
        }
        let container = self
            .inspect(scope, id)
            .await?
            .ok_or_else(|| start_failed(spec, "its container was removed during the start".to_owned()))?;
        Ok(self.observe(&container))
    }

    /// Removes the container of a failed start. After an error, the next attempt to start removes it first.
    async fn discard(&self, container: &SessionContainer) -> Result<(), RuntimeError> {
        let ContainerIdentity {
            session, start_id, ..
        } = &container.identity;
        let _expected_exit = self.expect_exit(session);
        let removed = self.remove_container(session, container, Duration::ZERO).await;
        match removed {
            Ok(()) => self.exits.lock().untrack(session, *start_id),
            Err(_) => self.exits.lock().mark_discarded(&container.id),
        }
        removed
    }

    /// Removes the container of a failed start, the volumes of its start and its network. Keeps those in use, because
    /// they may belong to a concurrent call with the same start id.
    async fn roll_back(&self, scope: &Scope, session: &SessionRef, container: Option<&str>) {
        let rollback = async {
            // After a takeover the start belongs to the new leader.
            self.check_fence(session.token).await?;
            if let Some(id) = container {
                let _expected_exit = self.expect_exit(&session.session);
                if let Some(container) = self.inspect(scope, id).await? {
                    self.discard(&container).await?;
                }
                self.exits.lock().untrack(&session.session, session.start_id);
            }

            // After a failed wake of a pruned container, the session stays hibernated and needs its volumes.
            let is_wake = self
                .is_marked_hibernated(scope, &session.session, session.start_id)
                .await?;
            for volume in self.list_volumes(&scope.filter(Some(&session.session))).await? {
                if !is_wake && names::start_of(&volume.labels) == Some(session.start_id) {
                    match self.docker.remove_volume(&volume.name, NO_FORCE).await {
                        Err(error) if !is_missing(&error) && !is_conflict(&error) => {
                            return Err(engine_error(format!("cannot remove volume {}", volume.name))(
                                error,
                            ));
                        }
                        _ => {}
                    }
                }
            }
            self.try_remove_unused_networks(session.token).await
        };
        if let Err(error) = rollback.await {
            tracing::error!(%error, "cleanup after a failed start did not complete");
        }
    }
}

/// Returns whether an error says that the image does not contain the program or cannot execute it. A retry cannot
/// succeed then. moby's `daemon/errors.go` gives such texts the exit codes 126 and 127, and calls them an invalid configuration.
fn is_program_unusable(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    // The socket of containerd is missing while that restarts.
    if error.contains("dial unix") {
        return false;
    }
    [
        "executable file not found",
        "no such file or directory",
        "permission denied",
        "exec format error",
        crate::init::ODD_USER_FILE,
    ]
    .iter()
    .any(|text| error.contains(text))
}

fn invalid_spec(spec: &StartSpec, reason: String) -> RuntimeError {
    RuntimeError::InvalidSpec {
        session: spec.session.clone(),
        reason,
    }
}

fn start_failed(spec: &StartSpec, reason: String) -> RuntimeError {
    RuntimeError::StartFailed {
        session: spec.session.clone(),
        reason,
    }
}
