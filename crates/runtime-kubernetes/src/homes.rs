//! Homes of the Kubernetes runtime: one claim for each, named after its id and cluster.
//!
//! No ConfigMap owns a claim, so Kubernetes never deletes one together with a session.

use kube::ResourceExt as _;
use kube::api::{DeleteParams, DynamicObject, Preconditions};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{HomeReport, RuntimeError, RuntimeEvent, StartSpec};
use regent_types::{FencingToken, HomeId, Memory, Revision};
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::manifests;
use crate::names::annotation;
use crate::problem::create_error;

impl Backend {
    /// Creates the home of a start if it is missing and the start allows that. Returns the recorded user of the home, which is
    /// `user` for a new one.
    pub(crate) async fn ensure_home(
        &self,
        spec: &StartSpec,
        user: &str,
    ) -> Result<Option<String>, RuntimeError> {
        let existing = self.mark_home(spec.home.id, spec.token).await?;
        let recorded = existing
            .as_ref()
            .and_then(|claim| claim.annotations().get(annotation::HOME_USER).cloned());
        if existing.is_some() && !spec.home.may_create {
            return Ok(recorded);
        }
        let scope = self.scope()?;
        let claims = self.client.claims();
        let name = scope.home(spec.home.id);
        let mut wanted = manifests::claim(scope, &self.options, spec)?;
        wanted["metadata"]["annotations"][annotation::HOME_USER] = user.into();
        if let Some(existing) = existing {
            if !is_outdated_request(&existing, &wanted) {
                return Ok(recorded);
            }
            self.delete_claim(&existing, spec.token).await?;
        }
        match claims.create(&wanted).await {
            Ok(_) => Ok(Some(user.to_owned())),
            Err(error) if !error.is_already_exists() => {
                if error.is_over_quota() {
                    self.report(RuntimeEvent::HomesAtLimit);
                }
                Err(create_error(
                    error,
                    &claims.display_name(&name),
                    &spec.session_ref(),
                ))
            }
            // Another call has just created it.
            Err(_) if self.mark_home(spec.home.id, spec.token).await?.is_some() => Ok(Some(user.to_owned())),
            Err(_) => Err(RuntimeError::Waiting {
                condition: format!("the deletion of the former claim {name}"),
            }),
        }
    }

    /// Enlarges the claim of a home to the disk limit of a start. Returns its size if Kubernetes refuses that, as for a storage class
    /// without `allowVolumeExpansion`.
    pub(crate) async fn grow_home(&self, spec: &StartSpec) -> Result<Option<Memory>, RuntimeError> {
        let Some(limit) = spec.disk.map(|limit| Memory(limit.bytes)) else {
            return Ok(None);
        };
        let name = self.scope()?.home(spec.home.id);
        let claims = self.client.claims();
        let size = claims.get(&name).await?.and_then(|claim| size_of_claim(&claim));
        let Some(size) = size.filter(|size| *size < limit) else {
            return Ok(None);
        };
        let patch = json!({ "spec": { "resources": { "requests": { "storage": limit.to_string() } } } });
        match claims.patch(&name, patch).await {
            Ok(_) => Ok(None),
            Err(error) if error.is_invalid() || error.is_over_quota() => {
                tracing::info!(%error, claim = name, "cannot enlarge the claim; the session keeps its size");
                Ok(Some(size))
            }
            Err(error) => Err(error.with_context(format!("cannot enlarge {}", claims.display_name(&name)))),
        }
    }

    pub(crate) async fn record_home_user(&self, home: HomeId, user: &str) -> Result<(), RuntimeError> {
        let name = self.scope()?.home(home);
        let claims = self.client.claims();
        let patch = json!({ "metadata": { "annotations": { annotation::HOME_USER: user } } });
        let patched = claims.patch(&name, patch).await;
        patched
            .map(drop)
            .map_err(|error| error.with_context(format!("cannot annotate {}", claims.display_name(&name))))
    }

    /// Changes the version of a claim, so that a former leader can no longer delete it. Returns `None` if the home does not exist.
    /// The tokens on claims are never compared, because several agents can share them.
    pub(crate) async fn mark_home(
        &self,
        home: HomeId,
        token: FencingToken,
    ) -> Result<Option<DynamicObject>, RuntimeError> {
        let name = self.scope()?.home(home);
        let claims = self.client.claims();
        let patch = json!({ "metadata": { "annotations": { annotation::TOKEN: token.to_string() } } });
        match claims.patch(&name, patch).await {
            Ok(claim) => Ok(claim.metadata.deletion_timestamp.is_none().then_some(claim)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.with_context(format!("cannot annotate {}", claims.display_name(&name)))),
        }
    }

    pub(crate) async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        let claims = self.client.claims().list(&self.scope()?.selector()).await?;
        let kept = claims
            .iter()
            .filter(|claim| claim.metadata.deletion_timestamp.is_none());
        let notes = kept.filter_map(|claim| claim.annotations().get(annotation::HOME));
        Ok(notes.filter_map(|note| serde_json::from_str(note).ok()).collect())
    }

    pub(crate) async fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError> {
        let claim = self.client.claims().get(&self.scope()?.home(home)).await?;
        Ok(claim.map_or_default(|claim| stamp_of(&claim, stamp)))
    }

    pub(crate) async fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError> {
        let name = self.scope()?.home(home);
        let claims = self.client.claims();
        let Some(claim) = claims.get(&name).await? else {
            return Ok(());
        };
        if stamp_of(&claim, stamp) >= value {
            return Ok(());
        }
        let patch = json!({ "metadata": {
            "resourceVersion": claim.resource_version(),
            "annotations": { stamp_annotation(stamp): value.to_string() },
        } });
        let patched = claims.patch(&name, patch).await;
        patched
            .map(drop)
            .map_err(|error| error.with_context(format!("cannot annotate {}", claims.display_name(&name))))
    }

    /// Deletes the claim of a home. Kubernetes completes that once no pod uses it.
    pub(crate) async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        let name = self.scope()?.home(home);
        let claims = self.client.claims();
        for _ in 0..MAX_ATTEMPTS {
            let Some(claim) = claims.get(&name).await? else {
                return self.check_fence(token).await.map(drop);
            };
            if self.delete_claim(&claim, token).await? {
                return Ok(());
            }
        }
        Err(claims.too_many_conflicts(&name))
    }

    /// Deletes a claim as it was read. Returns false if it has changed since.
    async fn delete_claim(&self, claim: &DynamicObject, token: FencingToken) -> Result<bool, RuntimeError> {
        // After the read, so that its version is older than the mark of any later leader.
        self.check_fence(token).await?;
        let name = claim.name_any();
        let claims = self.client.claims();
        let unchanged = Preconditions {
            resource_version: claim.resource_version(),
            uid: claim.uid(),
        };
        match claims
            .delete(&name, &DeleteParams::default().preconditions(unchanged))
            .await
        {
            Err(error) if error.is_conflict() => Ok(false),
            Err(error) if !error.is_not_found() => {
                Err(error.with_context(format!("cannot delete {}", claims.display_name(&name))))
            }
            _ => Ok(true),
        }
    }
}

/// Returns whether a claim never had a volume, and asks for another size or class than `wanted`. Such a claim has no files, and
/// Kubernetes does not allow to correct it.
fn is_outdated_request(claim: &DynamicObject, wanted: &Value) -> bool {
    let sources = ["volumeName", "dataSource", "dataSourceRef", "selector"];
    let is_empty = sources.iter().all(|source| claim.data["spec"][source].is_null());
    let request = claim.annotations().get(annotation::REQUEST);
    is_empty
        && request.is_some_and(|request| wanted["metadata"]["annotations"][annotation::REQUEST] != *request)
}

/// A volume can be larger than the request, and a request is larger while its volume grows.
fn size_of_claim(claim: &DynamicObject) -> Option<Memory> {
    let sizes = ["/spec/resources/requests/storage", "/status/capacity/storage"];
    let parse = |pointer| claim.data.pointer(pointer)?.as_str()?.parse().ok();
    sizes.into_iter().filter_map(parse).max()
}

fn stamp_of(claim: &DynamicObject, stamp: HomeStamp) -> Revision {
    let text = claim.annotations().get(&stamp_annotation(stamp));
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn stamp_annotation(stamp: HomeStamp) -> String {
    format!("{}-{}", annotation::HOME, stamp.as_str())
}
