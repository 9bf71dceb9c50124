//! A small image registry with credentials and faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, stream};
use sha2::{Digest as _, Sha256};

/// A registry with one image, `app:1`, that contains a shell.
pub(crate) struct Registry {
    pub(crate) address: String,
    pub(crate) state: Arc<RegistryState>,
}

pub(crate) struct RegistryState {
    layer: Vec<u8>,
    config: Vec<u8>,
    manifest: Vec<u8>,
    /// Expected `Authorization` header. `None` admits every client.
    authorization: Option<String>,
    /// Number of manifest requests that still fail.
    pub(crate) failures: AtomicUsize,
    /// Whether manifest requests get no response.
    pub(crate) silent: AtomicBool,
    /// Whether the layer arrives in small parts, at 400 KiB per second. The containerd image store reports only whole MiB.
    pub(crate) slow: AtomicBool,
    /// Whether the layer stops after its first 4 MiB.
    pub(crate) stalls: AtomicBool,
    /// Number of manifest requests received.
    pub(crate) manifests: AtomicUsize,
}

impl Registry {
    pub(crate) async fn start(password: Option<&str>) -> Self {
        let layer = layer();
        let config = serde_json::json!({
            "architecture": "amd64", "os": "linux", "config": {},
            "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] }
        });
        let config = serde_json::to_vec(&config).unwrap();
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {
                "mediaType": "application/vnd.docker.container.image.v1+json",
                "size": config.len(), "digest": digest(&config)
            },
            "layers": [{
                "mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip",
                "size": layer.len(), "digest": digest(&layer)
            }]
        });
        let state = Arc::new(RegistryState {
            layer,
            config,
            manifest: serde_json::to_vec(&manifest).unwrap(),
            authorization: password.map(|password| format!("Basic {}", STANDARD.encode(password))),
            failures: AtomicUsize::new(0),
            silent: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            stalls: AtomicBool::new(false),
            manifests: AtomicUsize::new(0),
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let router = Router::new()
            .route(
                "/v2/",
                get(
                    async |State(state): State<Arc<RegistryState>>, headers: HeaderMap| {
                        state.authorize(&headers)
                    },
                ),
            )
            .route("/v2/app/manifests/{reference}", get(get_manifest))
            .route("/v2/app/blobs/{digest}", get(get_blob))
            .with_state(state.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { address, state }
    }

    pub(crate) fn image(&self) -> String {
        format!("{}/app:1", self.address)
    }
}

const MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";

impl RegistryState {
    fn authorize(&self, headers: &HeaderMap) -> Response {
        let given = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        if self
            .authorization
            .as_deref()
            .is_none_or(|expected| given == Some(expected))
        {
            return StatusCode::OK.into_response();
        }
        (
            StatusCode::UNAUTHORIZED,
            [(header::WWW_AUTHENTICATE, "Basic realm=\"test\"")],
        )
            .into_response()
    }
}

async fn get_manifest(
    State(state): State<Arc<RegistryState>>,
    Path(reference): Path<String>,
    headers: HeaderMap,
) -> Response {
    let response = state.authorize(&headers);
    if response.status() != StatusCode::OK {
        return response;
    }
    state.manifests.fetch_add(1, Ordering::SeqCst);
    if state.silent.load(Ordering::SeqCst) {
        std::future::pending::<()>().await;
    }
    let fails = |left: usize| left.checked_sub(1);
    if state
        .failures
        .try_update(Ordering::SeqCst, Ordering::SeqCst, fails)
        .is_ok()
    {
        return (StatusCode::INTERNAL_SERVER_ERROR, "injected failure").into_response();
    }
    if reference != "1" && reference != digest(&state.manifest) {
        let body = r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
        return (
            StatusCode::NOT_FOUND,
            [("content-type", "application/json")],
            body,
        )
            .into_response();
    }
    let found = digest(&state.manifest);
    (
        [("content-type", MANIFEST), ("docker-content-digest", &found)],
        state.manifest.clone(),
    )
        .into_response()
}

async fn get_blob(State(state): State<Arc<RegistryState>>, Path(name): Path<String>) -> Response {
    match name {
        name if name == digest(&state.layer) => {
            let parts: Vec<_> = state
                .layer
                .chunks(4096)
                .map(|part| (part.to_vec(), state.clone()))
                .collect();
            let paced = stream::iter(parts)
                .enumerate()
                .then(async |(number, (part, state))| {
                    if number == 1024 && state.stalls.load(Ordering::SeqCst) {
                        std::future::pending::<()>().await;
                    }
                    if state.slow.load(Ordering::SeqCst) {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                    Ok::<_, std::io::Error>(part)
                });
            Body::from_stream(paced).into_response()
        }
        name if name == digest(&state.config) => state.config.clone().into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

fn digest(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut text = "sha256:".to_owned();
    for byte in Sha256::digest(bytes) {
        write!(text, "{byte:02x}").unwrap();
    }
    text
}

/// Returns an image layer with a shell.
fn layer() -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut put = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        tar.append_data(&mut header, name, content).unwrap();
    };
    let busybox = std::fs::read("/bin/busybox").unwrap();
    for name in ["bin/sh", "bin/sleep"] {
        put(name, &busybox);
    }
    // Lets a slow pull take 40 seconds.
    put("padding", &vec![0; 12 << 20]);
    // Makes the image unique, so that the engine does not have it from an earlier test.
    put("marker", format!("{:?}", std::time::SystemTime::now()).as_bytes());
    tar.into_inner().unwrap()
}
