//! What is particular to a store in an S3 bucket: its settings, and whether it keeps deleted files.

use std::error::Error;
use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _};
use regent_types::RepositoryId;

use super::{HomeStore, PROBE_FILE};

/// A bucket, and its address as `restic` writes it.
type Opened = (Arc<dyn ObjectStore>, String);

/// Opens `BUCKET/PREFIX` with the settings in the environment. Sends no request.
#[cfg(feature = "s3")]
pub(super) fn open(path: &str) -> Result<Opened, Box<dyn Error>> {
    use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    // Agents repeat a request that has failed.
    let retries = object_store::RetryConfig {
        max_retries: 2,
        ..Default::default()
    };
    let mut builder = AmazonS3Builder::from_env()
        .with_url(format!("s3://{bucket}"))
        .with_retry(retries);
    let mut endpoint = "s3.amazonaws.com".to_owned();
    // The later one takes precedence, as in `AmazonS3Builder::build`.
    for key in [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint] {
        let Some(address) = builder.get_config_value(&key) else {
            continue;
        };
        if address.is_empty() {
            return Err("the variable with the endpoint is empty; set or remove it".into());
        }
        endpoint = regent_dial::with_scheme(&address);
        builder = builder.with_config(key, &endpoint);
    }
    let objects = object_store::prefix::PrefixStore::new(builder.build()?, Path::parse(prefix)?);
    let location = format!(
        "s3:{}/{}",
        endpoint.trim_end_matches('/'),
        path.trim_end_matches('/')
    );
    Ok((Arc::new(objects), location))
}

#[cfg(not(feature = "s3"))]
pub(super) fn open(_: &str) -> Result<Opened, Box<dyn Error>> {
    Err("this program was built without S3; build it with `--profile dist --features full`".into())
}

impl HomeStore {
    /// Returns true if a listed repository has no files. With versioning, `MinIO` lists a folder until its last version has expired.
    pub(crate) async fn is_erased(&self, repository: &RepositoryId) -> object_store::Result<bool> {
        if self.folder.is_some() {
            return Ok(false);
        }
        if self.erased.lock().contains(repository) {
            return Ok(true);
        }
        let first = self
            .objects
            .list(Some(&repository.as_str().into()))
            .try_next()
            .await?;
        if first.is_none() {
            self.erased.lock().insert(repository.clone());
        }
        Ok(first.is_none())
    }

    /// Returns true if a file can still be read after its deletion. A version id does not show that: Garage sends one for each
    /// write, and keeps no versions.
    pub(crate) async fn keeps_deleted_files(&self) -> object_store::Result<bool> {
        let path = Path::from(PROBE_FILE);
        let version = self.objects.put(&path, "\n".into()).await?.version;
        self.objects.delete(&path).await?;
        if version.is_none() {
            return Ok(false);
        }
        let deleted = GetOptions::new().with_version(version);
        match self.objects.get_opts(&path, deleted).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            // On Amazon, reading a version needs a permission of its own. Only a versioned bucket has version ids there.
            Ok(_) | Err(object_store::Error::PermissionDenied { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }
}
