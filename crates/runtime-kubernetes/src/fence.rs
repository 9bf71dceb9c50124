//! The fence of an agent: a ConfigMap with the highest fencing token under which the agent has acted in this
//! namespace. Each Regent cluster has its own annotation.
//!
//! Invariant: the token only increases, and it is stored before the first action that uses it.
//!
//! The uid of the ConfigMap is part of the runtime id. Replicas with the same runtime id therefore use the same
//! namespace and see the same sessions.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use kube::ResourceExt;
use kube::api::DynamicObject;
use regent_runtime::RuntimeError;
use regent_runtime::fence::FenceError;
use regent_runtime::names::{MAX_LABEL, dns_label};
use regent_types::{AgentId, FencingToken};
use serde_json::json;

use crate::api::{NamespaceClient, ResourceClient};
use crate::fenced_write::MAX_ATTEMPTS;
use crate::names::{self, Scope, annotation, label, token_of};

/// Reads and raises the token in an agent's ConfigMap.
#[derive(Debug, Clone)]
pub(crate) struct ConfigMapFence {
    config_maps: ResourceClient,
    name: String,
    agent: AgentId,
}

impl ConfigMapFence {
    pub(crate) fn new(client: &NamespaceClient, agent: &AgentId) -> Self {
        Self {
            config_maps: client.config_maps(),
            name: names::fence(agent),
            agent: agent.clone(),
        }
    }

    /// Returns the uid of the ConfigMap. Creates the ConfigMap if it is missing.
    pub(crate) async fn uid(&self) -> Result<String, RuntimeError> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(found) = self.config_maps.get(&self.name).await? {
                return Ok(found.uid().unwrap_or_default());
            }
            self.create(BTreeMap::new()).await?;
        }
        Err(self.too_many_conflicts())
    }

    /// Rejects a token older than the highest one. Stores a newer token before it returns.
    pub(crate) async fn check(&self, scope: &Scope, token: FencingToken) -> Result<(), RuntimeError> {
        let key = names::fence_annotation(scope);
        for _ in 0..MAX_ATTEMPTS {
            let Some(found) = self.config_maps.get(&self.name).await? else {
                self.restore(scope, &key).await?;
                continue;
            };
            let highest = self.read(&found, &key)?;
            if token < highest {
                return Err(FenceError::Fenced {
                    requested: token,
                    highest,
                }
                .into());
            }
            if token == highest {
                return Ok(());
            }
            let patch = json!({ "metadata": {
                "resourceVersion": found.resource_version(), "annotations": { key.as_str(): token.to_string() },
            } });
            match self.config_maps.patch(&self.name, patch).await {
                Ok(_) => {
                    tracing::info!(%token, previous = %highest, "fence raised");
                    return Ok(());
                }
                Err(error) if error.is_conflict() || error.is_not_found() => {}
                Err(error) => return Err(error.with_context(format!("cannot raise fence {}", self.name))),
            }
        }
        Err(self.too_many_conflicts())
    }

    /// Creates the ConfigMap again after another client deleted it, with the highest token found on sessions.
    async fn restore(&self, scope: &Scope, key: &str) -> Result<(), RuntimeError> {
        let config_maps = self.config_maps.list(&scope.selector()).await?;
        let highest = config_maps
            .iter()
            .map(|config_map| token_of(config_map.metadata.annotations.as_ref()))
            .max()
            .unwrap_or_default();
        tracing::warn!(
            fence = self.name,
            %highest,
            "the fence was deleted; restoring it from the tokens of existing sessions"
        );
        self.create(BTreeMap::from([(key.to_owned(), highest.to_string())]))
            .await
    }

    async fn create(&self, mut annotations: BTreeMap<String, String>) -> Result<(), RuntimeError> {
        annotations.insert(annotation::AGENT.to_owned(), self.agent.to_string());
        let labels = BTreeMap::from([
            (label::MANAGED_BY, "regent".to_owned()),
            (label::AGENT, dns_label(self.agent.as_str(), MAX_LABEL)),
        ]);
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": self.name, "labels": labels, "annotations": annotations },
        });
        match self.config_maps.create(&map).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_already_exists() => Ok(()),
            Err(error) => Err(error.with_context(format!(
                "cannot create {}",
                self.config_maps.display_name(&self.name)
            ))),
        }
    }

    /// Reads the highest token, zero if there is none. An unreadable token is an error, so that no action passes.
    fn read(&self, found: &DynamicObject, key: &str) -> Result<FencingToken, FenceError> {
        let Some(text) = found.annotations().get(key) else {
            return Ok(FencingToken(0));
        };
        text.parse().map_err(|error| FenceError::Damaged {
            path: PathBuf::from(format!("configmap/{}", self.name)),
            source: io::Error::new(io::ErrorKind::InvalidData, error),
        })
    }

    fn too_many_conflicts(&self) -> RuntimeError {
        RuntimeError::Engine {
            what: format!("cannot use fence {}", self.name),
            retryable: true,
            source: format!("other clients changed it {MAX_ATTEMPTS} times in a row").into(),
        }
    }
}
