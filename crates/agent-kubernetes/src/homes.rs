//! Homes of the Kubernetes runtime: one claim for each, named after its id and cluster.
//!
//! No Deployment owns a claim, so Kubernetes never deletes one together with a session. Claims need no fencing token: ids are
//! never reused, so a former leader can only repeat what the log has decided.

use kube::ResourceExt as _;
use kube::api::{DeleteParams, DynamicObject};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{HomeReport, RuntimeError, StartSpec};
use regent_types::{FencingToken, HomeId, Revision};
use serde_json::json;

use crate::backend::Backend;
use crate::manifests;
use crate::names::annotation;
use crate::start::create_error;

impl Backend {
    /// Creates the home of a start if it is missing and the start allows that.
    pub(crate) async fn ensure_home(&self, spec: &StartSpec) -> Result<(), RuntimeError> {
        let (scope, claims) = (self.scope()?, self.client.claims());
        let name = scope.home(spec.home.id);
        if claims
            .get(&name)
            .await?
            .is_some_and(|claim| claim.metadata.deletion_timestamp.is_none())
        {
            return Ok(());
        }
        let mut claim = manifests::claim(scope, &self.options, &spec.new_home()?);
        if let Some(limit) = spec.disk {
            claim["spec"]["resources"]["requests"]["storage"] =
                regent_types::Memory(limit.bytes).to_string().into();
        }
        match claims.create(&claim).await {
            Err(error) if !error.is_already_exists() => Err(create_error(
                error,
                &claims.display_name(&name),
                &spec.session_ref(),
            )),
            _ => Ok(()),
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
        Ok(claim.map(|claim| stamp_of(&claim, stamp)).unwrap_or_default())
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
        let (name, claims) = (self.check_fence(token).await?.home(home), self.client.claims());
        match claims.delete(&name, &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => {
                Err(error.with_context(format!("cannot delete {}", claims.display_name(&name))))
            }
            _ => Ok(()),
        }
    }
}

fn stamp_of(claim: &DynamicObject, stamp: HomeStamp) -> Revision {
    let text = claim.annotations().get(&stamp_annotation(stamp));
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn stamp_annotation(stamp: HomeStamp) -> String {
    format!("{}-{}", annotation::HOME, stamp.as_str())
}
