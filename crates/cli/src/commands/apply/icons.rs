//! Loads the icons that manifests name by URL or path, because nodes and the console load nothing from other hosts.
//!
//! Invariant: only images are uploaded, and only files from the folder of their manifest.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regent_client::{Proxies, proxy_settings};
use regent_types::template::{MAX_ICON_BYTES, icon_type};
use reqwest::Url;
use reqwest::redirect::Policy;
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

/// Number of icons that are loaded at once.
pub(super) const CONCURRENCY: usize = 16;
/// Timeout of one download.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of all downloads together, for networks that drop all packets.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Loads the icons of one command.
pub(super) struct Icons {
    http: std::cell::OnceCell<reqwest::Result<reqwest::Client>>,
    deadline: Instant,
}

impl Icons {
    pub(super) fn new() -> Self {
        Self {
            http: std::cell::OnceCell::new(),
            deadline: Instant::now() + TOTAL_TIMEOUT,
        }
    }

    /// Returns the `data:` URL of the image at a URL, or at a path that is relative to `folder`.
    pub(super) async fn load(&self, icon: &str, folder: &Path) -> anyhow::Result<String> {
        let image = match Url::parse(icon) {
            // Errors name only the host, so that the warnings about many templates are equal.
            Ok(url) => {
                let host = url.host_str().unwrap_or(icon).to_owned();
                let deadline = self.deadline.min(Instant::now() + DOWNLOAD_TIMEOUT);
                let image = tokio::time::timeout_at(deadline, self.download(url)).await;
                let image = image.unwrap_or_else(|_| Err(anyhow!("timed out")));
                image.map_err(|error| anyhow!("cannot download it from {host}: {}", error.root_cause()))?
            }
            Err(_) => read(icon, folder)
                .await
                .with_context(|| format!("cannot read {icon}"))?,
        };
        let media_type = icon_type(&image).map_err(|why| anyhow!("it {why}"))?;
        Ok(format!("data:{media_type};base64,{}", STANDARD.encode(image)))
    }

    async fn download(&self, url: Url) -> anyhow::Result<Vec<u8>> {
        // A name lookup that has started would delay the end of the command.
        ensure!(Instant::now() < self.deadline, "timed out");
        Proxies::from_env().check(url.as_str())?;
        let http = self.http.get_or_init(http_client);
        let http = http.as_ref().map_err(|error| anyhow!("{error}"))?;
        let mut response = http.get(url).send().await?;
        ensure!(response.status().is_success(), "status {}", response.status());
        let mut image = Vec::new();
        while image.len() <= MAX_ICON_BYTES
            && let Some(chunk) = response.chunk().await?
        {
            image.extend_from_slice(&chunk);
        }
        Ok(image)
    }
}

fn http_client() -> reqwest::Result<reqwest::Client> {
    let redirects = Policy::custom(
        |attempt| match Proxies::from_env().check(attempt.url().as_str()) {
            Ok(()) => Policy::default().redirect(attempt),
            Err(error) => attempt.error(error),
        },
    );
    reqwest::Client::builder()
        .proxy(proxy_settings(Proxies::from_env()))
        .redirect(redirects)
        .user_agent(concat!("regent/", env!("CARGO_PKG_VERSION")))
        .build()
}

async fn read(icon: &str, folder: &Path) -> anyhow::Result<Vec<u8>> {
    let folder = Path::new(".").join(folder).canonicalize()?;
    let path = folder.join(icon).canonicalize()?;
    ensure!(
        path.starts_with(&folder) && path.is_file(),
        "it must be a file in or below the folder of the manifest"
    );
    let mut image = Vec::new();
    let file = tokio::fs::File::open(path).await?;
    file.take(MAX_ICON_BYTES as u64 + 1)
        .read_to_end(&mut image)
        .await?;
    Ok(image)
}
