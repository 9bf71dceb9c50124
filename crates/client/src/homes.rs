//! Calls for homes.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use regent_types::home::{
    AssignHome, CloneHome, Home, HomeHistory, HomeKey, HomeList, RevertHome, SKIPPED_HEADER, SaveHome,
    SavedFolder, Snapshot, UndeleteHome,
};
use regent_types::{AgentId, HomeName, SnapshotName, UserName};

use crate::page::fetch_all;
use crate::request::ApiRequest;
use crate::waiting::Waiting;
use crate::{Client, Error};

/// Timeout for the beginning of an export, which may wait for others.
const EXPORT_TIMEOUT: Duration = Duration::from_mins(10);
/// Time that a listing may take. The agent first reads the index of the save.
const LIST_TIMEOUT: Duration = Duration::from_mins(1);

/// A file or folder in a save of a home.
#[derive(Debug, Clone, Copy)]
pub struct SavePart<'a> {
    /// Name of the home.
    pub home: &'a HomeName,
    /// Its owner; `None` for the caller.
    pub user: Option<&'a UserName>,
    /// A name from its history; `None` for the last save.
    pub save: Option<&'a SnapshotName>,
    /// Path relative to the home; empty for the whole home.
    pub path: &'a str,
    /// Lets an export leave out damaged files, and name them in `DAMAGED-FILES.txt`.
    pub skip_damaged: bool,
}

impl SavePart<'_> {
    fn request(self, action: &str) -> ApiRequest {
        ApiRequest::get(["homes", self.home.as_str(), action])
            .query(selection(self.user, self.save))
            .query([
                ("path", self.path.to_owned()),
                ("skip_damaged", self.skip_damaged.to_string()),
            ])
    }
}

/// A part of a save, as a tar archive.
pub struct Export {
    /// The archive. The stream ends with an error if that is incomplete.
    pub archive: BoxStream<'static, Result<Bytes, Error>>,
    /// Entries of the home that the save lacks, or has in an earlier version, as a text. `None` if the save is complete.
    pub skipped: Option<String>,
}

impl Client {
    /// Returns all homes that the caller may see, or only those of a user or on an agent.
    ///
    /// # Errors
    /// `forbidden` for the homes of another user.
    pub async fn all_homes(
        &self,
        user: Option<&UserName>,
        agent: Option<&AgentId>,
    ) -> Result<Vec<Home>, Error> {
        fetch_all(|page| async move {
            let request = ApiRequest::get(["homes"]).query(owner(user)).query(page.query());
            let list: HomeList = self
                .fetch(request.query(agent.map(|id| ("agent", id.to_string()))))
                .await?;
            Ok((list.homes, list.next_cursor))
        })
        .await
    }

    /// Returns a home of the caller, or of `user`.
    ///
    /// # Errors
    /// `home_not_found`; `forbidden` for the home of another user.
    pub async fn home(&self, name: &HomeName, user: Option<&UserName>) -> Result<Home, Error> {
        self.fetch(ApiRequest::get(["homes", name.as_str()]).query(owner(user)))
            .await
    }

    /// Waits until a home meets a condition, without a time limit. The node reports each change while the home has a `transfer`.
    ///
    /// # Errors
    /// Those of [`Client::home`].
    pub async fn wait_for_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        condition: impl FnMut(&Home) -> bool,
    ) -> Result<Home, Error> {
        let request = ApiRequest::get(["homes", name.as_str()]).query(owner(user));
        Waiting::new(self, request).until(condition).await
    }

    /// Moves a persistent or saved home to the trash for 7 days. Deletes any other one for good.
    ///
    /// # Errors
    /// `home_in_use` while a session uses it; otherwise as [`Client::home`].
    pub async fn delete_home(&self, name: &HomeName, user: Option<&UserName>) -> Result<Home, Error> {
        self.fetch(ApiRequest::delete(["homes", name.as_str()]).query(owner(user)))
            .await
    }

    /// Deletes a home with its files and saves for good, also from the trash. Requires the role admin if it has a save.
    ///
    /// # Errors
    /// As [`Client::delete_home`].
    pub async fn delete_home_now(&self, name: &HomeName, user: Option<&UserName>) -> Result<Home, Error> {
        let request = ApiRequest::delete(["homes", name.as_str()]).query(owner(user));
        self.fetch(request.query([("now", "true".to_owned())])).await
    }

    /// Takes a home out of the trash.
    ///
    /// # Errors
    /// `already_exists` if another home has its name; `quota_exceeded`; otherwise as [`Client::home`].
    pub async fn undelete_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        new_name: Option<HomeName>,
    ) -> Result<Home, Error> {
        let request = ApiRequest::post(["homes", name.as_str(), "undelete"]).query(owner(user));
        self.fetch(request.body(&UndeleteHome { name: new_name })).await
    }

    /// Gives a home to a user as a persistent one. Requires the role operator.
    ///
    /// # Errors
    /// `already_exists` if the user has a home of that name; otherwise as [`Client::delete_home`].
    pub async fn assign_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        to: &AssignHome,
    ) -> Result<Home, Error> {
        self.fetch(
            ApiRequest::post(["homes", name.as_str(), "assign"])
                .query(owner(user))
                .body(to),
        )
        .await
    }

    /// Asks for a save, and keeps it as a snapshot if that has a name. It is committed when the home has neither `saving`
    /// nor `save_lost`.
    ///
    /// # Errors
    /// `wrong_state` if the home is not saved or its agent is offline; `already_exists` or `quota_exceeded` for the snapshot.
    pub async fn save_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        snapshot: Option<SnapshotName>,
    ) -> Result<Home, Error> {
        self.fetch(
            ApiRequest::post(["homes", name.as_str(), "save"])
                .query(owner(user))
                .body(&SaveHome { snapshot }),
        )
        .await
    }

    /// Begins to replace the files of a home by those of a snapshot, and restarts its session.
    ///
    /// # Errors
    /// `snapshot_not_found`; `wrong_state` as [`Client::save_home`].
    pub async fn revert_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        snapshot: SnapshotName,
    ) -> Result<Home, Error> {
        self.fetch(
            ApiRequest::post(["homes", name.as_str(), "revert"])
                .query(owner(user))
                .body(&RevertHome { snapshot }),
        )
        .await
    }

    /// Creates a home from a save of another one, and returns the new home.
    ///
    /// # Errors
    /// `snapshot_not_found`; `already_exists` or `quota_exceeded` for the new home.
    pub async fn clone_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        clone: &CloneHome,
    ) -> Result<Home, Error> {
        self.fetch(
            ApiRequest::post(["homes", name.as_str(), "clone"])
                .query(owner(user))
                .body(clone),
        )
        .await
    }

    /// Deletes a snapshot.
    ///
    /// # Errors
    /// `snapshot_not_found`; otherwise as [`Client::home`].
    pub async fn delete_snapshot(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        snapshot: &SnapshotName,
    ) -> Result<(), Error> {
        self.send(
            ApiRequest::delete(["homes", name.as_str(), "snapshots"]).query(selection(user, Some(snapshot))),
        )
        .await
        .map(drop)
    }

    /// Removes the notices about lost and rescued work from a home.
    ///
    /// # Errors
    /// `wrong_state` if the home is not saved; otherwise as [`Client::home`].
    pub async fn dismiss_notices(&self, name: &HomeName, user: Option<&UserName>) -> Result<(), Error> {
        let request = ApiRequest::delete(["homes", name.as_str(), "notices"]).query(selection(user, None));
        self.send(request).await.map(drop)
    }

    /// Returns the automatic saves and the snapshots of a home, newest first.
    ///
    /// # Errors
    /// `wrong_state` if the home is not saved; otherwise as [`Client::home`].
    pub async fn home_history(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
    ) -> Result<Vec<Snapshot>, Error> {
        let history: HomeHistory = self
            .fetch(ApiRequest::get(["homes", name.as_str(), "history"]).query(owner(user)))
            .await?;
        Ok(history.saves)
    }

    /// Lists a folder of a save.
    ///
    /// # Errors
    /// As [`Client::export_home`].
    pub async fn saved_files(&self, part: SavePart<'_>) -> Result<SavedFolder, Error> {
        let mut request = part.request("files");
        request.duration = LIST_TIMEOUT;
        self.fetch(request).await
    }

    /// Returns a part of a save as a tar archive.
    ///
    /// # Errors
    /// `forbidden` if the template has `allowExec: false`; `agent_unreachable` if no suitable agent is online; `wrong_state`
    /// if the save does not have the path.
    pub async fn export_home(&self, part: SavePart<'_>) -> Result<Export, Error> {
        let response = self
            .begin_download(&part.request("export"), EXPORT_TIMEOUT)
            .await?;
        let skipped = response.headers().get(SKIPPED_HEADER);
        let skipped = skipped.map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned());
        Ok(Export {
            archive: self.chunks_of(response),
            skipped,
        })
    }

    /// Returns what `restic` needs to restore a snapshot or the last save.
    ///
    /// # Errors
    /// `forbidden` as [`Client::export_home`].
    pub async fn home_key(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        snapshot: Option<&SnapshotName>,
    ) -> Result<HomeKey, Error> {
        self.fetch(ApiRequest::get(["homes", name.as_str(), "key"]).query(selection(user, snapshot)))
            .await
    }
}

fn selection(
    user: Option<&UserName>,
    snapshot: Option<&SnapshotName>,
) -> impl Iterator<Item = (&'static str, String)> {
    owner(user)
        .into_iter()
        .chain(snapshot.map(|name| ("snapshot", name.to_string())))
}

fn owner(user: Option<&UserName>) -> Option<(&'static str, String)> {
    user.map(|user| ("user", user.to_string()))
}
