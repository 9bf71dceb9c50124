//! Creates the session runtime of an agent from its configuration.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use regent_linux::firewall::ConnectionLimit;
use regent_runtime::Runtime;
use regent_runtime_process::{ProcessOptions, ProcessRuntime, SandboxOptions};
use regent_types::AgentId;

use super::config::{AgentConfig, Isolation, RuntimeKind};
use crate::lifeline::Lifeline;
use crate::usage_error::UsageError;

/// Creates the configured runtime.
pub(crate) async fn open(
    config: &AgentConfig,
    agent: &AgentId,
    data: &Path,
    lifeline: Lifeline,
) -> anyhow::Result<Arc<dyn Runtime>> {
    let kind = config.runtime.unwrap_or_default();
    reject_settings_of_other_runtimes(config, kind)?;
    match kind {
        RuntimeKind::Process => {
            let mut options = ProcessOptions::new(data, sandbox_options(config)?)?;
            options.lifeline = lifeline.id();
            let context = if options.sandbox.is_some() {
                "the process runtime cannot start (for users who trust each other, --isolation none needs no sandbox)"
            } else {
                tracing::warn!(
                    "isolation is none: sessions can read the agent's API token and each other's files, and reach all networks"
                );
                "the process runtime cannot start"
            };
            Ok(Arc::new(ProcessRuntime::open(options).context(context)?))
        }
        #[cfg(feature = "docker")]
        RuntimeKind::Docker => docker::open(config, agent, data).await,
        #[cfg(not(feature = "docker"))]
        RuntimeKind::Docker => Err(not_built(kind)),
        #[cfg(feature = "kubernetes")]
        RuntimeKind::Kubernetes => kubernetes::open(config, agent, data).await,
        #[cfg(not(feature = "kubernetes"))]
        RuntimeKind::Kubernetes => Err(not_built(kind)),
    }
}

/// Returns the settings of the sandbox, or `None` if the configuration explicitly asks for no isolation.
fn sandbox_options(config: &AgentConfig) -> Result<Option<SandboxOptions>, UsageError> {
    let reject = |text: &str| Err(UsageError(text.to_owned()));
    if config.isolation.unwrap_or_default() == Isolation::None {
        if config.process_users.is_some()
            || config.process_pids_limit.is_some()
            || config.connection_limit.is_some()
            || !config.process_share.is_empty()
            || !config.allow_network.is_empty()
        {
            return reject(
                "allow-network, connection-limit, process-users, process-share and process-pids-limit have no effect with isolation none: remove them",
            );
        }
        return Ok(None);
    }
    if config.process_users.is_some() && !rustix::process::geteuid().is_root() {
        return reject(
            "process-users requires an agent that runs as root: run it as root, or remove process-users",
        );
    }
    if config.process_share.iter().any(|path| !path.is_absolute()) {
        return reject("process-share must be an absolute path");
    }
    let secrets = [
        &config.token_file,
        &config.join_token_file,
        &config.key_file,
        &config.file_with_token,
    ];
    // A join token may be deleted after its use, and a token may come through a pipe.
    let secrets = secrets
        .into_iter()
        .flatten()
        .filter(|path| path.is_file() && path.canonicalize().is_ok());
    // Every sandbox would otherwise see a shared folder that is below /opt, for example.
    let folders = super::folders::offered(config)?.into_values().map(Into::into);
    let defaults = SandboxOptions::default();
    Ok(Some(SandboxOptions {
        shared: config.process_share.clone(),
        secrets: secrets.cloned().chain(folders).collect(),
        users: config.process_users.unwrap_or_default(),
        pids_limit: config.process_pids_limit.map_or(defaults.pids_limit, u64::from),
        connection_limit: config
            .connection_limit
            .map_or(defaults.connection_limit, ConnectionLimit),
    }))
}

/// Rejects settings that would have no effect because they belong to another runtime.
fn reject_settings_of_other_runtimes(config: &AgentConfig, kind: RuntimeKind) -> Result<(), UsageError> {
    if kind == RuntimeKind::Kubernetes && config.connection_limit.is_some() {
        return Err(UsageError(
            "connection-limit has no effect on the runtime kubernetes: remove it".to_owned(),
        ));
    }
    let settings = serde_json::to_value(config).unwrap_or_default();
    for other in [RuntimeKind::Process, RuntimeKind::Docker, RuntimeKind::Kubernetes] {
        let prefix = format!("{}-", other.as_str());
        let foreign = settings
            .as_object()
            .and_then(|settings| settings.keys().find(|key| key.starts_with(&prefix)));
        if other != kind
            && let Some(key) = foreign
        {
            return Err(UsageError(format!(
                "{key} has no effect on the runtime {}: remove it, or set runtime to {}",
                kind.as_str(),
                other.as_str()
            )));
        }
    }
    Ok(())
}

#[cfg(feature = "docker")]
pub(crate) mod docker {
    use std::time::Duration;

    use ipnet::Ipv4Net;
    use regent_linux::firewall::ConnectionLimit;
    use regent_runtime::fence::Fence;
    use regent_runtime_docker::{DockerOptions, DockerRuntime};
    use regent_types::ClusterId;
    use regent_types::duration::HumanDuration;

    use super::*;
    use crate::agent::config::PullPolicy;
    use crate::secrets;

    /// Timeout for ending the sessions of `regent dev`.
    const END_SESSIONS_TIMEOUT: Duration = Duration::from_mins(1);

    pub(super) async fn open(
        config: &AgentConfig,
        agent: &AgentId,
        data: &Path,
    ) -> anyhow::Result<Arc<dyn Runtime>> {
        let options = options(config, agent, data)?;
        let runtime = DockerRuntime::connect(options).await;
        let runtime = runtime.context("the Docker runtime cannot start")?;
        runtime.separate_users().await;
        Ok(Arc::new(runtime))
    }

    fn options(config: &AgentConfig, agent: &AgentId, data: &Path) -> anyhow::Result<DockerOptions> {
        let defaults = DockerOptions::new(agent.clone(), data, regent_runtime_process::own_executable()?);
        // `DOCKER_HOST` is also read by the `docker` command.
        let host = config
            .docker_host
            .clone()
            .or_else(|| std::env::var("DOCKER_HOST").ok());
        let host = host
            .filter(|host| !host.is_empty())
            .unwrap_or(defaults.host.clone());
        if !["unix://", "tcp://", "http://"]
            .iter()
            .any(|scheme| host.starts_with(scheme))
        {
            return Err(UsageError(format!(
                "docker-host {host:?} is not supported: use unix:///PATH or tcp://HOST:PORT"
            ))
            .into());
        }
        // The engine gets the secrets of sessions and the passwords of registries.
        let expects_tls = std::env::var_os("DOCKER_TLS_VERIFY").is_some_and(|value| !value.is_empty());
        if expects_tls && !host.starts_with("unix://") && !regent_dial::is_on_loopback(&host) {
            return Err(UsageError(format!(
                "DOCKER_TLS_VERIFY is set, but the agent would reach {host} in plain text: use unix:///PATH"
            ))
            .into());
        }
        if let Some(home) = config
            .docker_home_path
            .as_ref()
            .filter(|home| !home.starts_with('/'))
        {
            return Err(UsageError(format!("docker-home-path {home:?} must be an absolute path")).into());
        }
        if config.docker_pids_limit == Some(0) {
            return Err(UsageError("docker-pids-limit must be at least 1".to_owned()).into());
        }
        if let Some(file) = &config.docker_registry_config {
            // Only checks the permissions: the file contains passwords. Each pull reads it again.
            secrets::read(file)?;
        }
        Ok(DockerOptions {
            host,
            subnet_pools: match &config.docker_subnet_pool[..] {
                [] => defaults.subnet_pools.clone(),
                pools => pools
                    .iter()
                    .map(|pool| subnet_pool(pool))
                    .collect::<Result<_, _>>()?,
            },
            pids_limit: config.docker_pids_limit.unwrap_or(defaults.pids_limit),
            connection_limit: config
                .connection_limit
                .map_or(defaults.connection_limit, ConnectionLimit),
            home_path: config
                .docker_home_path
                .clone()
                .unwrap_or(defaults.home_path.clone()),
            allowed_capabilities: config.docker_allow_capability.clone(),
            allowed_runtimes: config.docker_allow_runtime.clone(),
            gpus: config.docker_gpu.clone(),
            pull: match config.docker_pull {
                None | Some(PullPolicy::Missing) => regent_runtime_docker::PullPolicy::Missing,
                Some(PullPolicy::Always) => regent_runtime_docker::PullPolicy::Always,
                Some(PullPolicy::Never) => regent_runtime_docker::PullPolicy::Never,
            },
            pull_timeout: config
                .docker_pull_timeout
                .map_or(defaults.pull_timeout, HumanDuration::duration),
            registry_config: config.docker_registry_config.clone(),
            ..defaults
        })
    }

    fn subnet_pool(text: &str) -> Result<Ipv4Net, UsageError> {
        let prefix = DockerOptions::SUBNET_PREFIX;
        let pool = text
            .parse()
            .ok()
            .filter(|pool: &Ipv4Net| pool.prefix_len() <= prefix);
        pool.ok_or_else(|| {
            UsageError(format!(
                "docker-subnet-pool {text:?} must be an IPv4 network of size /{prefix} or larger, such as 10.212.0.0/14"
            ))
        })
    }

    /// Removes the containers and the networks of an agent of `regent dev`. Needed if the agent was killed before it could do
    /// that itself. The homes go, too, if the cluster was temporary.
    pub(crate) async fn end_sessions(agent: &AgentId, data: &Path, with_homes: bool) -> anyhow::Result<()> {
        let Some(cluster) = regent_agent::cluster_of(data)? else {
            return Ok(());
        };
        let end = async |cluster: ClusterId| {
            // `dev` starts its agent with the default settings.
            let options = options(&AgentConfig::default(), agent, data)?;
            let runtime = DockerRuntime::connect(options).await?;
            runtime.set_cluster(&cluster);
            let token = Fence::open(data)?.highest()?;
            regent_agent::stop_sessions(&runtime, token).await;
            let homes = runtime.homes().await?;
            if with_homes {
                for home in &homes {
                    runtime.remove_home(home.home_id, token).await?;
                }
            }
            runtime.clean_up(token).await?;
            anyhow::Ok(())
        };
        tokio::time::timeout(END_SESSIONS_TIMEOUT, end(cluster))
            .await
            .context("timed out while removing containers; some may still run")?
    }
}

#[cfg(feature = "kubernetes")]
mod kubernetes {
    use regent_runtime_kubernetes::{KubernetesOptions, KubernetesRuntime};

    use super::*;
    use crate::agent::config::PodSecurity;

    pub(super) async fn open(
        config: &AgentConfig,
        agent: &AgentId,
        data: &Path,
    ) -> anyhow::Result<Arc<dyn Runtime>> {
        let pod_template = serde_saphyr::from_str(config.kubernetes_pod_template.as_deref().unwrap_or("{}"))
            .map_err(|error| {
                UsageError(format!(
                    "kubernetes-pod-template is not an object in YAML: {error}"
                ))
            })?;
        let permissions: Result<_, String> =
            config.kubernetes_allow.iter().map(|text| text.parse()).collect();
        let permissions = permissions.map_err(|error| UsageError(format!("kubernetes-allow: {error}")))?;
        let defaults = KubernetesOptions::new(agent.clone(), data);
        let options = KubernetesOptions {
            kubeconfig: config.kubernetes_kubeconfig.clone(),
            context: config.kubernetes_context.clone(),
            namespace: config.kubernetes_namespace.clone(),
            storage_class: config.kubernetes_storage_class.clone(),
            home_size: config
                .kubernetes_home_size
                .clone()
                .unwrap_or(defaults.home_size.clone()),
            home_path: config
                .kubernetes_home_path
                .clone()
                .unwrap_or(defaults.home_path.clone()),
            restricted: config.kubernetes_pod_security != Some(PodSecurity::Baseline),
            pod_template,
            permissions,
            allowed_capabilities: config.kubernetes_allow_capability.clone(),
            allowed_runtimes: config.kubernetes_allow_runtime.clone(),
            gpu_resource: config
                .kubernetes_gpu_resource
                .clone()
                .unwrap_or(defaults.gpu_resource.clone()),
            ..defaults
        };
        let runtime = KubernetesRuntime::connect(options).await;
        Ok(Arc::new(runtime.context("the Kubernetes runtime cannot start")?))
    }
}

#[cfg(not(all(feature = "docker", feature = "kubernetes")))]
fn not_built(kind: RuntimeKind) -> anyhow::Error {
    let kind = kind.as_str();
    UsageError(format!(
        "this binary was built without the runtime {kind}: use a release image, or build with `--profile dist --features full`"
    ))
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_of_another_runtime_is_rejected() {
        let config = AgentConfig {
            docker_pids_limit: Some(7),
            ..AgentConfig::default()
        };
        reject_settings_of_other_runtimes(&config, RuntimeKind::Docker).unwrap();
        for other in [RuntimeKind::Process, RuntimeKind::Kubernetes] {
            let error = reject_settings_of_other_runtimes(&config, other)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("docker-pids-limit") && error.contains(other.as_str()),
                "{error}"
            );
        }
        reject_settings_of_other_runtimes(&AgentConfig::default(), RuntimeKind::Process).unwrap();
    }
}
