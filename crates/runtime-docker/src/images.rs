//! Pulls images with retries, a timeout, progress reports and registry credentials.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::errors::Error;
use bollard::query_parameters::{CreateImageOptionsBuilder, InspectImageOptions};
use futures::StreamExt as _;
use regent_client::Backoff;
use regent_types::image::ImageReference;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::backend::CALL_TIMEOUT;
use crate::error::{is_missing, message, status};
use crate::options::{DockerOptions, PullPolicy};

/// Upper bound of the first delay before a failed pull is retried.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Upper bound of all later delays.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum size of a file with registry credentials.
const MAX_CONFIG_BYTES: u64 = 1024 * 1024;

/// Reason why an image is not available.
#[derive(Debug)]
pub(crate) enum ImageError {
    /// A retry cannot succeed.
    Permanent(String),
    /// A retry may succeed.
    Temporary(String),
}

/// Makes an image available at the engine according to the pull policy. Calls `progress` with a message and, if known,
/// the percentage of downloaded bytes.
pub(crate) async fn ensure(
    docker: &Docker,
    options: &DockerOptions,
    image: &ImageReference,
    progress: impl Fn(String, Option<u32>),
) -> Result<(), ImageError> {
    let exists = exists(docker, image).await.map_err(|error| {
        let reason = message(&error);
        if is_permanent(&error) {
            ImageError::Permanent(reason)
        } else {
            ImageError::Temporary(reason)
        }
    })?;
    match (options.pull, exists) {
        (PullPolicy::Missing | PullPolicy::Never, true) => return Ok(()),
        (PullPolicy::Never, false) => {
            return Err(ImageError::Permanent(format!(
                "the engine does not have image {image}, and docker-pull forbids pulling it"
            )));
        }
        (PullPolicy::Missing, false) | (PullPolicy::Always, _) => {}
    }
    let credentials = match &options.registry_config {
        Some(file) => credentials(file, registry(image)).map_err(ImageError::Temporary)?,
        None => None,
    };
    progress(format!("pulling {image}"), None);
    let mut retry_deadline = None;
    // A registry may take long to send the first byte.
    let docker = docker.clone().with_timeout(options.pull_timeout + CALL_TIMEOUT);
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let error = match pull(
            &docker,
            image,
            credentials.clone(),
            options.pull_timeout,
            &progress,
        )
        .await
        {
            Ok(()) => return Ok(()),
            Err(Error::RequestTimeoutError) => {
                let seconds = options.pull_timeout.as_secs();
                let reason = format!("the pull of image {image} made no progress within {seconds} s");
                return use_existing_or(exists, image, ImageError::Temporary(reason));
            }
            Err(error) => error,
        };
        let reason = message(&error);
        tracing::warn!(%image, error = reason, "failed to pull image");
        let failure = format!("cannot pull image {image}: {reason}");
        if is_permanent(&error) {
            return use_existing_or(exists, image, ImageError::Permanent(failure));
        }
        let delay = backoff.next_delay();
        let deadline = *retry_deadline.get_or_insert(Instant::now() + options.pull_timeout);
        if Instant::now() + delay >= deadline {
            return use_existing_or(exists, image, ImageError::Temporary(failure));
        }
        progress(format!("failed to pull {image}, retrying: {reason}"), None);
        tokio::time::sleep(delay).await;
    }
}

/// Returns the error unless the engine already has an older version of the image.
fn use_existing_or(exists: bool, image: &ImageReference, error: ImageError) -> Result<(), ImageError> {
    if exists {
        tracing::warn!(%image, "failed to update image; using the existing version");
        Ok(())
    } else {
        Err(error)
    }
}

/// Returns whether the engine has the image.
pub(crate) async fn exists(docker: &Docker, image: &ImageReference) -> Result<bool, Error> {
    match docker
        .inspect_image(image.as_str(), None::<InspectImageOptions>)
        .await
    {
        Ok(_) => Ok(true),
        Err(error) if is_missing(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

struct LayerProgress {
    downloaded_bytes: u64,
    total_bytes: u64,
}

/// Pulls an image once. Fails after `stall_timeout` without news.
async fn pull(
    docker: &Docker,
    image: &ImageReference,
    credentials: Option<DockerCredentials>,
    stall_timeout: Duration,
    progress: &impl Fn(String, Option<u32>),
) -> Result<(), Error> {
    let mut options = CreateImageOptionsBuilder::new().from_image(image.as_str());
    if !image.has_version() {
        // Without a tag the engine pulls all tags of the repository.
        options = options.tag("latest");
    }
    let mut lines = docker.create_image(Some(options.build()), None, credentials);
    let mut layers: BTreeMap<String, LayerProgress> = BTreeMap::new();
    let mut reported = None;
    let mut steps = BTreeMap::new();
    let mut deadline = Instant::now() + stall_timeout;
    while let Some(line) = timeout_at(deadline, lines.next())
        .await
        .map_err(|_| Error::RequestTimeoutError)?
    {
        let line = line?;
        // The containerd image store repeats its reports ten times a second, also while nothing arrives.
        let position = line.progress_detail.as_ref().and_then(|detail| detail.current);
        if steps.insert((line.id.clone(), line.status.clone()), position) != Some(position) {
            deadline = Instant::now() + stall_timeout;
        }
        let (Some(layer), Some(detail)) = (line.id, line.progress_detail) else {
            continue;
        };
        let (Some(current), Some(total)) = (detail.current, detail.total) else {
            continue;
        };
        if line.status.as_deref() == Some("Downloading") {
            let bytes = |n: i64| u64::try_from(n).unwrap_or_default();
            layers.insert(
                layer,
                LayerProgress {
                    downloaded_bytes: bytes(current),
                    total_bytes: bytes(total),
                },
            );
        }
        let done: u64 = layers.values().map(|layer| layer.downloaded_bytes).sum();
        let all: u64 = layers.values().map(|layer| layer.total_bytes).sum();
        let percent = (done * 100)
            .checked_div(all)
            .and_then(|percent| u32::try_from(percent).ok());
        // Report steps of ten percent only: each report is written to the control plane.
        if percent.map(|percent| percent / 10) != reported {
            reported = percent.map(|percent| percent / 10);
            progress(
                format!("pulling {image}: {} of {} MiB", done >> 20, all >> 20),
                percent,
            );
        }
    }
    Ok(())
}

/// Returns whether a retry would fail in the same way: the image does not exist, or access is denied.
///
/// `translatePullError` in moby's `distribution/errors.go` answers these with 401 and 404, and an unusable name or media type with
/// 400. Once the response has begun, only their texts arrive. A plain "permission denied" comes from the machine, not the registry.
fn is_permanent(error: &Error) -> bool {
    let text = message(error).to_ascii_lowercase();
    let permanent = [
        "not found",
        "manifest unknown",
        "access denied",
        "denied:",
        "unauthorized",
        "no basic auth",
        "invalid reference",
    ];
    matches!(status(error), Some(400 | 401 | 403 | 404)) || permanent.iter().any(|part| text.contains(part))
}

/// Returns the registry of an image in the form that `docker login` uses as a key.
fn registry(image: &ImageReference) -> &str {
    let registry = image.registry().filter(|host| *host != "docker.io");
    registry.unwrap_or("https://index.docker.io/v1/")
}

/// Credentials file of `docker login`.
#[derive(Deserialize)]
struct RegistryConfig {
    /// Credentials by registry.
    #[serde(default)]
    auths: BTreeMap<String, RegistryAuth>,
}

#[derive(Deserialize)]
struct RegistryAuth {
    /// `user:password`, encoded as base64.
    #[serde(default)]
    auth: String,
    #[serde(default)]
    identitytoken: Option<String>,
}

/// Reads the credentials of a registry. Error texts contain no secrets.
fn credentials(file: &Path, registry: &str) -> Result<Option<DockerCredentials>, String> {
    let invalid = |problem: String| format!("registry credentials file {} {problem}", file.display());
    let size = file
        .metadata()
        .map_err(|error| invalid(format!("cannot be read: {error}")))?
        .len();
    if size > MAX_CONFIG_BYTES {
        return Err(invalid(format!("is larger than {MAX_CONFIG_BYTES} bytes")));
    }
    let text = std::fs::read_to_string(file).map_err(|error| invalid(format!("cannot be read: {error}")))?;
    let config: RegistryConfig = serde_json::from_str(&text).map_err(|error| {
        invalid(format!(
            "does not have the format of docker login: line {}",
            error.line()
        ))
    })?;
    // With a credential helper, `docker login` writes an empty entry. The agent runs no helpers, so it pulls anonymously.
    let token = |auth: &RegistryAuth| auth.identitytoken.clone().filter(|token| !token.is_empty());
    let is_empty = |auth: &RegistryAuth| auth.auth.trim().is_empty() && token(auth).is_none();
    let entry = config
        .auths
        .iter()
        .find(|(key, auth)| host(key) == host(registry) && !is_empty(auth));
    let Some((_, auth)) = entry else {
        return Ok(None);
    };
    let decoded = STANDARD
        .decode(auth.auth.trim())
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let login = decoded.as_deref().and_then(|text| text.split_once(':'));
    if login.is_none() && token(auth).is_none() {
        return Err(invalid(format!("has no user and password for {registry}")));
    }
    Ok(Some(DockerCredentials {
        username: login.map(|(username, _)| username.to_owned()),
        password: login.map(|(_, password)| password.to_owned()),
        serveraddress: Some(registry.to_owned()),
        identitytoken: token(auth),
        ..DockerCredentials::default()
    }))
}

/// Returns the host in a key of the file. Some tools write URLs, or `docker.io` for Docker Hub.
fn host(key: &str) -> &str {
    let address = key.split_once("://").map_or(key, |(_, address)| address);
    match address.split('/').next().unwrap_or_default() {
        "docker.io" => "index.docker.io",
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_the_host_of_the_image_or_docker_hub() {
        let registry = |image: &str| registry(&image.parse().unwrap()).to_owned();
        assert_eq!(registry("nginx"), "https://index.docker.io/v1/");
        assert_eq!(registry("library/nginx:1"), "https://index.docker.io/v1/");
        assert_eq!(registry("registry.example.org/a/b:1"), "registry.example.org");
        assert_eq!(registry("docker.io/library/nginx"), "https://index.docker.io/v1/");
    }

    #[test]
    fn credentials_match_the_registry_and_errors_hide_secrets() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.json");
        let auth = STANDARD.encode("user:pass:word");
        std::fs::write(
            &file,
            format!(
                r#"{{"auths":{{"r.example.org":{{"auth":"{auth}"}},"bad":{{"auth":"{}"}}}}}}"#,
                STANDARD.encode("secret")
            ),
        )
        .unwrap();
        let found = credentials(&file, "r.example.org").unwrap().unwrap();
        assert_eq!(
            (found.username.as_deref(), found.password.as_deref()),
            (Some("user"), Some("pass:word"))
        );
        assert!(credentials(&file, "other").unwrap().is_none());
        let error = credentials(&file, "bad").unwrap_err();
        assert!(
            error.contains("no user and password for bad") && !error.contains("secret"),
            "{error}"
        );
        // Entries of a credential helper made public images fail.
        let others =
            r#"{"credsStore":"pass","auths":{"a":{},"b":{"auth":""},"https://c/v1/":{"identitytoken":"t"}}}"#;
        std::fs::write(&file, others).unwrap();
        let token = |registry| {
            credentials(&file, registry)
                .unwrap()
                .map(|found| found.identitytoken)
        };
        assert_eq!(
            ["a", "b", "c"].map(token),
            [None, None, Some(Some("t".to_owned()))]
        );
        std::fs::write(&file, "{").unwrap();
        assert!(credentials(&file, "bad").unwrap_err().contains("docker login"));
        assert!(
            credentials(&folder.path().join("none"), "bad")
                .unwrap_err()
                .contains("cannot be read")
        );
    }
}
