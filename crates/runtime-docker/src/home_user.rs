//! Gives a home to the user of the container that is about to run in it.
//!
//! An empty volume beside the home records its [`HomeUser`]. If a start has another one, a helper container changes the owner of all
//! files. Invariant: the record is absent from before the first change until all are durable, so any later start repairs an
//! interrupted change. A restore also removes the record, because it brings the owners of its save.

use std::collections::HashMap;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::HostConfig;
use bollard::query_parameters::{DownloadFromContainerOptions, ListContainersOptionsBuilder};
use futures::TryStreamExt as _;
use regent_linux::files::ownership::{Owner, give_tree};
use regent_runtime::home_user::{CHOWN_CAPABILITIES, HomeUser};
use regent_runtime::saves::HELPER_MEMORY_BYTES;
use regent_runtime::{RuntimeError, StartSpec};
use serde_json::json;
use tokio::io::AsyncReadExt as _;

use crate::backend::Backend;
use crate::error::engine_error;
use crate::helper_containers::{HelperContainer, HelperVolume, VOLUME_PATH};
use crate::names::{self, Scope};

/// Label of the record, with the [`HomeUser`] as JSON.
const LABEL: &str = "regent.home-user";
/// Timeout of the helper. The next attempt skips the files that are done.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(10);
/// Output of a helper that has succeeded. Any other output is an error.
const DONE: &str = "done";

impl Backend {
    /// Prepares the home of a container that was created and has not run yet.
    pub(crate) async fn hand_over_home(
        &self,
        scope: &Scope,
        spec: &StartSpec,
        id: &str,
    ) -> Result<(), RuntimeError> {
        let initial = self.initial_user(id).await;
        let initial = initial.map_err(engine_error("cannot find the user of the image"))?;
        let user = HomeUser::of(spec, initial);
        let label = json!(user).to_string();
        let volume = self.home_volume(scope, spec.home.id).await?;
        let record = names::home_user(&volume);
        let recorded = self.find_volume(&record).await?;

        // The engine fills a new home from the image, with the owners that the files have there. Only root can rely on those.
        let is_usable = match &recorded {
            _ if spec.home.may_create && initial != 0 => false,
            Some(recorded) if recorded.labels.get(LABEL) == Some(&label) => return Ok(()),
            Some(_) => false,
            None => spec.home.may_create,
        };
        if !is_usable {
            self.check_fence(spec.token).await?;
            self.forget_home_user(&volume).await?;
            if let Some(owner) = user.owner() {
                let changed = self.change_owner(&volume, owner).await;
                changed.map_err(engine_error(format!("cannot give the home to user {owner}")))?;
            }
        }
        let mut labels = scope.stamp_labels();
        labels.insert(LABEL.to_owned(), label);
        self.create_volume(&record, labels).await
    }

    /// Returns the id with which a container starts.
    pub(crate) async fn initial_user(&self, id: &str) -> Result<u32, Error> {
        let config = self.docker.inspect_container(id, None).await?.config;
        let user_and_group = config.and_then(|config| config.user).unwrap_or_default();
        let user = user_and_group.split(':').next().unwrap_or_default();
        if user.is_empty() {
            return Ok(0);
        }
        if let Ok(number) = user.parse() {
            return Ok(number);
        }
        let users = self.read_users(id).await?;
        let entry = users.lines().find(|line| line.split(':').next() == Some(user));
        let number = entry.and_then(|line| line.split(':').nth(2)?.parse().ok());
        number.ok_or_else(|| io::Error::other(format!("/etc/passwd has no user {user:?}")).into())
    }

    /// Returns the `/etc/passwd` of a container.
    async fn read_users(&self, id: &str) -> Result<String, Error> {
        const PATH: &str = "/etc/passwd";
        // Limits the size of the download.
        self.check_user_files(id).await?;
        let target = self.link_target(id, PATH.as_ref()).await?;
        let path = target.unwrap_or_else(|| PATH.to_owned());
        let download = self
            .docker
            .download_from_container(id, Some(DownloadFromContainerOptions { path }));
        let archive = download.map_ok(Vec::from).try_concat().await?;
        let mut content = Vec::new();
        for file in tar::Archive::new(archive.as_slice()).entries()? {
            file?.read_to_end(&mut content)?;
        }
        Ok(String::from_utf8_lossy(&content).into_owned())
    }

    async fn change_owner(&self, volume: &str, owner: u32) -> Result<(), Error> {
        self.remove_helper_of(volume).await?;
        let filters = HashMap::from([("volume", vec![volume])]);
        let running = ListContainersOptionsBuilder::new().filters(&filters).build();
        if !self.docker.list_containers(Some(running)).await?.is_empty() {
            return Err(io::Error::other("another container still uses it").into());
        }

        let helper = HelperContainer {
            arguments: &["own-volume", &owner.to_string()],
            capabilities: &CHOWN_CAPABILITIES,
            volume: Some(HelperVolume {
                name: volume,
                is_writable: true,
            }),
            host: HostConfig {
                memory: Some(HELPER_MEMORY_BYTES.cast_signed()),
                ..HostConfig::default()
            },
        };
        let mut pipe = self.start_helper_container(helper).await?;
        let mut output = String::new();
        let read = tokio::time::timeout(CHANGE_TIMEOUT, pipe.read_to_string(&mut output)).await;
        read.map_err(io::Error::other)??;
        match output.as_str() {
            DONE => Ok(()),
            "" => Err(io::Error::other("the helper has ended early").into()),
            error => Err(io::Error::other(error).into()),
        }
    }
}

/// Main function of `regent internal own-volume`.
pub(crate) fn main(user: u32) -> io::Result<()> {
    let owner = Owner { user, group: None };
    // The process ends with the first of these threads. The input ends if the agent cancels the start, or is killed.
    let (finished, outcome) = std::sync::mpsc::sync_channel(1);
    let cancelled = finished.clone();
    std::thread::spawn(move || finished.send(give_tree(VOLUME_PATH.as_ref(), owner)));
    std::thread::spawn(move || {
        drop(io::read_to_string(io::stdin()));
        cancelled.send(Err(io::ErrorKind::Interrupted.into()))
    });
    match outcome.recv().map_err(io::Error::other)? {
        Ok(()) => write!(io::stdout(), "{DONE}"),
        Err(error) => write!(io::stdout(), "{error}"),
    }
}
