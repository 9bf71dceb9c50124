//! Requests to the Kubernetes API server: connection, timeouts and errors.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use futures::io::AsyncBufRead;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Event, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{
    Api, ApiResource, AttachParams, DeleteParams, DynamicObject, ListParams, LogParams, Patch, PatchParams,
};
use kube::client::{ClientBuilder, Connection};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use kube::core::{Request, Status};
use kube::{Client, Resource};
use regent_runtime::RuntimeError;
use serde_json::Value;
use tower::util::MapRequestLayer;

use crate::names::MANAGER;
use crate::options::KubernetesOptions;
use crate::websocket;

/// Timeout of a request. A healthy server responds within a second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for data on an open connection. Longer than `WATCH_SECONDS`, so a healthy watch never reaches it.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of one watch request in seconds. The server ends it then, and the runtime starts the next one.
pub(crate) const WATCH_SECONDS: u32 = 20;
/// Objects in one response. A longer list takes several requests, so that each stays within its timeout.
pub(crate) const PAGE_SIZE: u32 = 250;

/// Part of the message about a quota that is used up.
const QUOTA_EXCEEDED: &str = "exceeded quota";
/// That, and a part of the message about a new quota whose use is not counted yet.
const QUOTA_ERRORS: [&str; 2] = [QUOTA_EXCEEDED, "status unknown for quota"];

/// Reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The server rejected the request.
    #[error("{}", .0.message)]
    Rejected(Box<Status>),
    #[error("the API server did not respond within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    /// Nothing in the pod listens on the port.
    #[error("{0}")]
    PortClosed(String),
    /// The connection failed, or the request or response could not be encoded or decoded.
    #[error(transparent)]
    Failed(kube::Error),
}

impl ApiError {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected(status) if status.is_not_found())
    }

    pub(crate) fn is_already_exists(&self) -> bool {
        matches!(self, Self::Rejected(status) if status.is_already_exists())
    }

    /// Returns whether the object changed after it was read.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::Rejected(status) if status.is_conflict() && !status.is_already_exists())
    }

    /// Returns whether the object is malformed or breaks a policy of the cluster, so that a retry cannot succeed.
    pub(crate) fn is_invalid(&self) -> bool {
        let is_refused = matches!(self, Self::Rejected(status) if matches!(status.code, 400 | 403 | 422));
        is_refused && !self.is_retryable() && !self.lacks_permission()
    }

    /// Quotas, limit ranges and webhooks return "forbidden" as well, but only RBAC says that a user "cannot" use a resource.
    fn lacks_permission(&self) -> bool {
        matches!(self, Self::Rejected(status) if status.is_forbidden() && status.message.contains("\" cannot "))
    }

    pub(crate) fn is_over_quota(&self) -> bool {
        matches!(self, Self::Rejected(status) if status.is_forbidden() && status.message.contains(QUOTA_EXCEEDED))
    }

    /// Returns whether the same request may succeed later. An exceeded quota can free up, but a missing permission
    /// stays missing until an administrator grants it.
    fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected(status) => match status.code {
                403 => QUOTA_ERRORS.iter().any(|text| status.message.contains(text)),
                401 | 408 | 409 | 410 | 429 => true,
                code => code >= 500,
            },
            Self::Timeout | Self::PortClosed(_) => true,
            Self::Failed(error) => {
                !matches!(error, kube::Error::SerdeError(_) | kube::Error::BuildRequest(_))
            }
        }
    }

    /// Converts to a runtime error. `context` says what failed, such as "cannot list pods".
    pub(crate) fn with_context(self, context: impl Into<String>) -> RuntimeError {
        let mut what = context.into();
        if self.lacks_permission() {
            what.push_str(
                ": the agent's Role does not allow it; apply the Role in deploy/kubernetes/agent.yaml",
            );
        }
        RuntimeError::Engine {
            what,
            retryable: self.is_retryable(),
            source: Box::new(self),
        }
    }
}

/// Runs a request with a timeout.
async fn send<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, ApiError> {
    // Boxed, because request futures are large and an action has many of them.
    match tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(kube::Error::Api(status))) => Err(ApiError::Rejected(status)),
        Ok(Err(error)) => Err(ApiError::Failed(error)),
        Err(_) => Err(ApiError::Timeout),
    }
}

/// Removes the record of which client wrote each field. It takes most of the memory of an object.
pub(crate) fn drop_managed_fields(object: &mut DynamicObject) {
    object.metadata.managed_fields = None;
}

/// Client for one namespace.
#[derive(Clone, derive_more::Debug)]
#[debug("NamespaceClient({namespace})")]
pub(crate) struct NamespaceClient {
    client: Client,
    /// Client for streams, which may be silent for any time: forwarded ports, logs and programs.
    streams: Client,
    pub(crate) namespace: String,
}

impl NamespaceClient {
    pub(crate) async fn connect(options: &KubernetesOptions) -> Result<Self, RuntimeError> {
        let mut config = config(options).await?;
        // Detects connections that were lost without an error.
        let mut without_timeout = config.clone();
        without_timeout.read_timeout = None;
        config.read_timeout = Some(READ_TIMEOUT);
        let namespace = options
            .namespace
            .clone()
            .unwrap_or_else(|| config.default_namespace.clone());
        let client = |config| {
            let builder = ClientBuilder::try_from(config).map_err(|error| {
                config_error("cannot create a client from the Kubernetes configuration", error)
            })?;
            let layer = MapRequestLayer::new(websocket::offer_version_4);
            Ok::<_, RuntimeError>(builder.with_layer(&layer).build())
        };
        Ok(Self {
            client: client(config)?,
            streams: client(without_timeout)?,
            namespace,
        })
    }

    /// Connects to a port of a pod through the API server.
    pub(crate) async fn forward_port(&self, pod: &str, port: u16) -> Result<Connection, ApiError> {
        self.upgrade(self.pod_request().portforward(pod, &[port])).await
    }

    /// Opens the log of a pod.
    pub(crate) async fn log(
        &self,
        pod: &str,
        params: &LogParams,
    ) -> Result<impl AsyncBufRead + Send + Unpin + use<>, ApiError> {
        let log = send(async { self.pod_streams().log_stream(pod, params).await }).await?;
        Ok(Box::pin(log))
    }

    /// Starts a program in the container of a pod.
    pub(crate) async fn exec(
        &self,
        pod: &str,
        command: Vec<String>,
        params: &AttachParams,
    ) -> Result<Connection, ApiError> {
        self.upgrade(self.pod_request().exec(pod, command, params)).await
    }

    async fn upgrade(
        &self,
        request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
    ) -> Result<Connection, ApiError> {
        let request = request.map_err(|error| ApiError::Failed(kube::Error::BuildRequest(error)))?;
        send(self.streams.connect(request)).await
    }

    fn pod_request(&self) -> Request {
        Request::new(self.pod_streams().resource_url())
    }

    fn pod_streams(&self) -> Api<Pod> {
        Api::namespaced(self.streams.clone(), &self.namespace)
    }

    #[cfg(test)]
    pub(crate) fn for_test(client: Client) -> Self {
        Self {
            streams: client.clone(),
            client,
            namespace: "ns".to_owned(),
        }
    }

    fn resource<K>(&self) -> ResourceClient
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        let resource = ApiResource::erase::<K>(&());
        ResourceClient {
            api: Api::namespaced_with(self.client.clone(), &self.namespace, &resource),
            resource,
        }
    }

    pub(crate) fn services(&self) -> ResourceClient {
        self.resource::<Service>()
    }

    pub(crate) fn claims(&self) -> ResourceClient {
        self.resource::<PersistentVolumeClaim>()
    }

    pub(crate) fn policies(&self) -> ResourceClient {
        self.resource::<NetworkPolicy>()
    }

    pub(crate) fn pods(&self) -> ResourceClient {
        self.resource::<Pod>()
    }

    /// Returns whether this very pod is known to exist. A later pod on the same home has the same name.
    pub(crate) async fn has_pod(&self, name: &str, uid: &str) -> bool {
        matches!(self.pods().get(name).await, Ok(Some(pod)) if pod.metadata.uid.as_deref() == Some(uid))
    }

    pub(crate) fn secrets(&self) -> ResourceClient {
        self.resource::<Secret>()
    }

    /// Returns the message of the newest event of each object, by its uid. `fields` is a field selector. Kubernetes reports pulls
    /// and volumes only in events.
    pub(crate) async fn last_events(&self, fields: &str) -> BTreeMap<String, String> {
        let listed = self
            .resource::<Event>()
            .list_pages(ListParams::default().fields(fields))
            .await;
        let mut events = listed
            .inspect_err(|error| tracing::warn!(%error, "failed to read why a session waits"))
            .unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        // The times have whole seconds. Within one, the server's order by name is that of the first occurrences.
        events.sort_by_cached_key(|event| text(&event.data["lastTimestamp"]));
        events
            .iter()
            .map(|event| {
                (
                    text(&event.data["involvedObject"]["uid"]),
                    text(&event.data["message"]),
                )
            })
            .collect()
    }

    pub(crate) fn config_maps(&self) -> ResourceClient {
        self.resource::<ConfigMap>()
    }
}

async fn config(options: &KubernetesOptions) -> Result<Config, RuntimeError> {
    let named = KubeConfigOptions {
        context: options.context.clone(),
        ..KubeConfigOptions::default()
    };
    if let Some(path) = &options.kubeconfig {
        let context = format!("cannot use kubeconfig {}", path.display());
        let kubeconfig = Kubeconfig::read_from(path).map_err(|error| config_error(&context, error))?;
        let config = Config::from_custom_kubeconfig(kubeconfig, &named).await;
        return config.map_err(|error| config_error(&context, error));
    }
    // The pod's service account takes precedence over a kubeconfig that happens to be in the image.
    if options.context.is_none()
        && let Ok(config) = Config::incluster()
    {
        return Ok(config);
    }
    let config = Config::from_kubeconfig(&named).await;
    config.map_err(|error| {
        config_error(
            "found neither a pod's service account nor a usable kubeconfig; set kubernetes-kubeconfig",
            error,
        )
    })
}

fn config_error(context: &str, error: impl std::error::Error + Send + Sync + 'static) -> RuntimeError {
    RuntimeError::Engine {
        what: context.to_owned(),
        retryable: false,
        source: Box::new(error),
    }
}

/// Client for the objects of one kind in a namespace.
///
/// Objects are `DynamicObject`s, of which `SessionRecord` and `PodStatus` read the relevant fields. With the types of
/// `k8s-openapi`, the compiler would generate every request once per kind, which takes longer than compiling the rest
/// of this crate.
#[derive(Debug, Clone)]
pub(crate) struct ResourceClient {
    pub(crate) api: Api<DynamicObject>,
    pub(crate) resource: ApiResource,
}

impl ResourceClient {
    /// Lists objects by label selector.
    pub(crate) async fn list(&self, selector: &str) -> Result<Vec<DynamicObject>, RuntimeError> {
        self.list_pages(ListParams::default().labels(selector)).await
    }

    async fn list_pages(&self, mut params: ListParams) -> Result<Vec<DynamicObject>, RuntimeError> {
        params.limit = Some(PAGE_SIZE);
        let mut objects = Vec::new();
        loop {
            let page = send(self.api.list(&params)).await;
            let mut page =
                page.map_err(|error| error.with_context(format!("cannot list {}", self.resource.plural)))?;
            page.items.iter_mut().for_each(drop_managed_fields);
            objects.append(&mut page.items);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(objects);
            }
        }
    }

    /// Returns an object, or `None` if it does not exist.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<DynamicObject>, RuntimeError> {
        let object = send(self.api.get_opt(name)).await;
        object.map_err(|error| error.with_context(format!("cannot read {}", self.display_name(name))))
    }

    /// Creates an object, and fails if it exists. A server-side apply would overwrite it instead.
    pub(crate) async fn create(&self, object: &Value) -> Result<DynamicObject, ApiError> {
        // Without strict validation, the server would drop a misspelt field of a pod template. kube has no parameter for it.
        let url = format!(
            "{}?fieldManager={MANAGER}&fieldValidation=Strict",
            self.api.resource_url()
        );
        let request = http::Request::post(url)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(object.to_string().into_bytes())
            .map_err(|error| ApiError::Failed(kube::Error::HttpError(error)))?;
        send(self.api.clone().into_client().request(request)).await
    }

    /// Applies a JSON merge patch.
    pub(crate) async fn patch(&self, name: &str, patch: Value) -> Result<DynamicObject, ApiError> {
        let params = PatchParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PatchParams::default()
        };
        send(self.api.patch(name, &params, &Patch::Merge(patch))).await
    }

    /// Deletes an object. The server rejects the request if the preconditions do not hold.
    pub(crate) async fn delete(&self, name: &str, params: &DeleteParams) -> Result<(), ApiError> {
        send(self.api.delete(name, params)).await.map(|_| ())
    }

    /// Returns kind and name of an object for messages, such as `ConfigMap regent-1`.
    pub(crate) fn display_name(&self, name: &str) -> String {
        format!("{} {name}", self.resource.kind)
    }
}
