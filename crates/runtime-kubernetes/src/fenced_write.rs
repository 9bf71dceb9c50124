//! Changes and deletes existing objects on behalf of one fencing token.
//!
//! Invariant: an object is written only at the resource version that was read, and only if its token is not newer than
//! the caller's. The API server rejects any other write. A delayed request of a former leader, or one of two concurrent
//! requests, therefore cannot undo a newer change. After a conflict the object is read again and the change is decided
//! again.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::api::{DeleteParams, DynamicObject, Preconditions};
use regent_runtime::RuntimeError;
use regent_runtime::fence::FenceError;
use regent_types::FencingToken;
use serde_json::{Value, json};

use crate::api::ResourceClient;
use crate::names::{annotation, token_of};

/// Maximum number of attempts for a write that conflicts with others. A kubelet writes a few times
/// while a pod starts; more conflicts in a row mean that another client keeps changing the object.
pub(crate) const MAX_ATTEMPTS: usize = 16;

/// Decides about an object that was read. A trait object and not a type parameter, so that the compiler generates the
/// requests once and not for every caller.
pub(crate) type Decide<'a, T> = dyn FnMut(&DynamicObject) -> Result<T, RuntimeError> + Send + 'a;

impl ResourceClient {
    /// Returns an object that no former leader can change any more, or `None` if it does not exist.
    pub(crate) async fn mark(
        &self,
        name: &str,
        token: FencingToken,
    ) -> Result<Option<DynamicObject>, RuntimeError> {
        self.change(name, token, &mut |_| Ok(None)).await
    }

    /// Changes an object. `decide` returns the patch, or `None` to only [mark](Self::mark) the object. Returns the resulting
    /// object, or `None` if it does not exist.
    pub(crate) async fn change(
        &self,
        name: &str,
        token: FencingToken,
        decide: &mut Decide<'_, Option<Value>>,
    ) -> Result<Option<DynamicObject>, RuntimeError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(object) = self.get(name).await? else {
                return Ok(None);
            };
            check_token(&object.metadata, token)?;
            let mut patch = match decide(&object)? {
                Some(patch) => patch,
                None if token_of(object.metadata.annotations.as_ref()) < token => json!({}),
                None => return Ok(Some(object)),
            };
            patch["metadata"]["resourceVersion"] = json!(object.metadata.resource_version);
            patch["metadata"]["annotations"][annotation::TOKEN] = token.to_string().into();
            match self.patch(name, patch).await {
                Ok(changed) => return Ok(Some(changed)),
                Err(error) if error.is_conflict() => {}
                Err(error) if error.is_not_found() => return Ok(None),
                Err(error) => {
                    return Err(error.with_context(format!("cannot change {}", self.display_name(name))));
                }
            }
        }
        Err(self.too_many_conflicts(name))
    }

    /// Deletes an object if `decide` returns true. Returns whether the object still exists; an object that is being
    /// deleted counts as existing.
    pub(crate) async fn remove(
        &self,
        name: &str,
        token: FencingToken,
        params: &DeleteParams,
        decide: &mut Decide<'_, bool>,
    ) -> Result<bool, RuntimeError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(object) = self.get(name).await? else {
                return Ok(false);
            };
            check_token(&object.metadata, token)?;
            if !decide(&object)? {
                return Ok(true);
            }
            let at_version = params.clone().preconditions(Preconditions {
                resource_version: object.resource_version(),
                uid: object.uid(),
            });
            match self.delete(name, &at_version).await {
                Ok(()) => return Ok(true),
                Err(error) if error.is_conflict() => {}
                Err(error) if error.is_not_found() => return Ok(false),
                Err(error) => {
                    return Err(error.with_context(format!("cannot delete {}", self.display_name(name))));
                }
            }
        }
        Err(self.too_many_conflicts(name))
    }

    pub(crate) fn too_many_conflicts(&self, name: &str) -> RuntimeError {
        RuntimeError::Engine {
            what: format!("cannot change {}", self.display_name(name)),
            retryable: true,
            source: format!("other clients changed it {MAX_ATTEMPTS} times in a row").into(),
        }
    }
}

/// Rejects a token older than the one on the object.
fn check_token(meta: &ObjectMeta, token: FencingToken) -> Result<(), RuntimeError> {
    let highest = token_of(meta.annotations.as_ref());
    if token < highest {
        return Err(FenceError::Fenced {
            requested: token,
            highest,
        }
        .into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use http::{Method, Request, Response};
    use kube::Client;
    use kube::client::Body;
    use tower::service_fn;

    use super::*;
    use crate::api::NamespaceClient;

    /// API server with one ConfigMap. Another client changes it just before each of the first `conflicts` writes.
    #[derive(Default)]
    struct Server {
        version: u64,
        token: u64,
        conflicts: u64,
        writes: Vec<Value>,
    }

    impl Server {
        fn object(&self) -> Value {
            json!({
                "apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {
                    "name": "d", "uid": "u", "resourceVersion": self.version.to_string(),
                    "annotations": { annotation::TOKEN: self.token.to_string() },
                },
            })
        }

        fn serve(&mut self, method: &Method, body: &[u8]) -> (u16, Value) {
            if method == Method::GET {
                return (200, self.object());
            }
            let sent: Value = serde_json::from_slice(body).unwrap();
            let version = match *method {
                Method::PATCH => &sent["metadata"]["resourceVersion"],
                _ => &sent["preconditions"]["resourceVersion"],
            };
            if self.conflicts > 0 {
                self.conflicts -= 1;
                self.version += 1;
            }
            // Like the real server, accept a write without a version at any version.
            if version
                .as_str()
                .is_some_and(|version| version != self.version.to_string())
            {
                let conflict = json!({
                    "kind": "Status", "status": "Failure", "reason": "Conflict", "code": 409, "message": "changed",
                });
                return (409, conflict);
            }
            self.version += 1;
            self.writes.push(sent);
            (200, self.object())
        }
    }

    fn config_maps(server: &Arc<Mutex<Server>>) -> ResourceClient {
        let server = Arc::clone(server);
        let service = service_fn(move |request: Request<Body>| {
            let server = Arc::clone(&server);
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect_bytes().await.unwrap();
                let (status, answer) = server.lock().unwrap().serve(&parts.method, &body);
                let answer = Response::builder()
                    .status(status)
                    .body(Body::from(answer.to_string().into_bytes()));
                Ok::<_, !>(answer.unwrap())
            }
        });
        NamespaceClient::for_test(Client::new(service, "ns")).config_maps()
    }

    fn server(token: u64, conflicts: u64) -> Arc<Mutex<Server>> {
        Arc::new(Mutex::new(Server {
            token,
            conflicts,
            ..Server::default()
        }))
    }

    fn change_phase() -> Value {
        json!({ "data": { "phase": "new" } })
    }

    #[tokio::test]
    async fn change_is_retried_at_the_current_version() {
        let server = server(5, 2);
        let config_maps = config_maps(&server);
        let mut decide = |_: &DynamicObject| Ok(Some(change_phase()));
        config_maps
            .change("d", FencingToken(7), &mut decide)
            .await
            .unwrap();
        let writes = &server.lock().unwrap().writes;
        assert_eq!(
            *writes,
            [json!({
                "metadata": { "resourceVersion": "2", "annotations": { annotation::TOKEN: "7" } },
                "data": { "phase": "new" },
            })]
        );
    }

    /// A leader passed the fence and read the object, and another leader took over before the write.
    #[tokio::test]
    async fn write_after_a_takeover_is_rejected() {
        let server = server(5, 1);
        let config_maps = config_maps(&server);
        let take_over = |server: &Arc<Mutex<Server>>| server.lock().unwrap().token = 9;
        let mut decide = |_: &DynamicObject| {
            take_over(&server);
            Ok(Some(change_phase()))
        };
        let late = config_maps.change("d", FencingToken(7), &mut decide);
        let fenced = |error: &RuntimeError| {
            matches!(
                error,
                RuntimeError::Fence(FenceError::Fenced {
                    requested: FencingToken(7),
                    highest: FencingToken(9)
                })
            )
        };
        assert!(fenced(&late.await.unwrap_err()));
        *server.lock().unwrap() = Server {
            token: 5,
            conflicts: 1,
            ..Server::default()
        };
        let params = DeleteParams::foreground();
        let mut decide = |_: &DynamicObject| {
            take_over(&server);
            Ok(true)
        };
        let late = config_maps.remove("d", FencingToken(7), &params, &mut decide);
        assert!(fenced(&late.await.unwrap_err()));
        assert_eq!(server.lock().unwrap().writes, Vec::<Value>::new());
    }

    #[tokio::test]
    async fn endless_conflicts_return_a_retryable_error() {
        let server = server(5, u64::MAX);
        let config_maps = config_maps(&server);
        let mut decide = |_: &DynamicObject| Ok(Some(change_phase()));
        let error = config_maps
            .change("d", FencingToken(7), &mut decide)
            .await
            .unwrap_err();
        assert!(error.is_retryable(), "{error:?}");
    }
}
