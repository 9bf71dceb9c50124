//! Homes of the process runtime: one folder for each, named after its id and cluster.
//!
//! A note beside the folder describes it, for the report of homes. Temporary homes have a root of their own, because `homes`
//! may be on storage that other agents share, and those would report them as unknown.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use regent_linux::files;
use regent_linux::files::ownership::{Owner, give_tree};
use regent_runtime::disk::DiskTarget;
use regent_runtime::saves::{Access, HelperSpec};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{HomeReport, RuntimeError, StartSpec, home_owner};
use regent_types::{FencingToken, HomeId, Revision};

use super::{Engine, io_error};
use crate::layout::private_folder;
use crate::sandbox::plan::User;
use crate::trash::Trash;

/// Ending of the name of a note.
const NOTE: &str = "json";

impl Engine {
    /// Returns the home of a start. Creates it if the start allows that.
    pub(super) fn open_home(&self, spec: &StartSpec) -> Result<PathBuf, RuntimeError> {
        self.open_or_create(
            spec.home.id,
            &spec.home_owner(),
            spec.home.is_persistent,
            spec.new_home(),
        )
    }

    /// Returns the folder that a helper gets, and its user if there are sandboxes.
    pub(crate) fn home_for_helper(
        &self,
        spec: &HelperSpec,
    ) -> Result<(Option<PathBuf>, Option<User>), RuntimeError> {
        let report = &spec.home;
        let owner = home_owner(&spec.home.user, spec.user_id);
        let missing = RuntimeError::HomeNotFound {
            session: report.session_id.clone(),
            home: report.home_id,
        };
        let note = (spec.access == Access::Write)
            .then(|| report.clone())
            .ok_or(missing);
        let home = (spec.access != Access::None)
            .then(|| self.open_or_create(report.home_id, &owner, report.persistent, note));
        let home = home.transpose()?;
        let user = self.sandboxes.as_ref().map(|sandboxes| {
            match (sandboxes.user(&self.layout, &files::folder_name(&owner))?, &home) {
                // After `home assign`, the files belong to the former owner until the next start.
                (User::Assigned(id), Some(home)) => match fs::metadata(home)?.uid() {
                    0 => give_to_user(home, id).map(|()| User::Assigned(id)),
                    current => Ok(User::Assigned(current)),
                },
                (user, _) => Ok(user),
            }
        });
        Ok((
            home,
            user.transpose().map_err(io_error("cannot assign a Unix user"))?,
        ))
    }

    pub(crate) fn existing_home(&self, id: HomeId) -> Result<Option<PathBuf>, RuntimeError> {
        Ok(self
            .find_home(&self.home_name(id)?)?
            .map(|(home, _)| home)
            .filter(|home| home.exists()))
    }

    pub(crate) fn home_stamp(&self, id: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError> {
        let Some(home) = self.existing_home(id)? else {
            return Ok(Revision(0));
        };
        read_stamp(&home.with_added_extension(stamp.as_str()))
            .map_err(io_error("cannot read a stamp of the home"))
    }

    pub(crate) fn raise_home_stamp(
        &self,
        id: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError> {
        let Some(home) = self.existing_home(id)? else {
            return Ok(());
        };
        raise_stamp(&home.with_added_extension(stamp.as_str()), value)
            .map_err(io_error("cannot write a stamp of the home"))
    }

    /// Returns the folder of a home. Creates a missing one with this note, unless that is an error.
    fn open_or_create(
        &self,
        id: HomeId,
        owner: &str,
        is_persistent: bool,
        note: Result<HomeReport, RuntimeError>,
    ) -> Result<PathBuf, RuntimeError> {
        let name = self.home_name(id)?;
        let owner = files::folder_name(owner);
        let root = if is_persistent {
            self.layout.homes()
        } else {
            self.layout.temporary_homes()
        };
        let own = root.join(owner).join(&name);
        if own.try_exists().map_err(io_error("cannot read the home"))? {
            return Ok(own);
        }
        // A home stays in its folder when it becomes persistent, or is assigned to another user.
        let own = match self.find_home(&name)? {
            Some((home, _)) if home.exists() => return Ok(home),
            // Only its note is left, which would hide a folder elsewhere.
            Some((home, _)) => home,
            None => own,
        };
        let note = note?;
        let create = || {
            private_folder(&own)?;
            // This also syncs the parent of both.
            files::write_json(&own.with_added_extension(NOTE), &note)
        };
        create().map_err(io_error("cannot create the home"))?;
        Ok(own)
    }

    pub(crate) fn remove_home(&self, id: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        self.fence.admit(token)?;
        let Some((home, trash)) = self.find_home(&self.home_name(id)?)? else {
            return Ok(());
        };
        trash.discard(&home).map_err(io_error("cannot delete the home"))?;
        for stamp in HomeStamp::ALL {
            // Most homes have none, and one that remains has no effect without the folder.
            let _ = fs::remove_file(home.with_added_extension(stamp.as_str()));
        }
        let removed = files::remove_synced(&home.with_added_extension(NOTE));
        removed.map(drop).map_err(io_error("cannot delete the home"))
    }

    /// Returns the folders in which a session has files, beginning with its home.
    pub(crate) fn folders_of(&self, target: &DiskTarget) -> Result<Vec<PathBuf>, RuntimeError> {
        let session = target.session.clone();
        let home = target.home;
        let tmp = self.layout.session(&session).tmp();
        let found = self.find_home(&self.home_name(home)?)?;
        let (folder, _) = found.ok_or(RuntimeError::HomeNotFound { session, home })?;
        Ok(vec![folder.join("."), tmp])
    }

    pub(crate) fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        let mut homes = Vec::new();
        for (folder, _) in self.owner_folders()? {
            for entry in fs::read_dir(folder)
                .map_err(io_error("cannot list the homes"))?
                .flatten()
            {
                let path = entry.path();
                if path.extension().is_none_or(|ending| ending != NOTE) {
                    continue;
                }
                match files::read_json::<HomeReport>(&path) {
                    // Another cluster may share the storage.
                    Ok(Some(home)) if path.with_extension("").ends_with(self.home_name(home.home_id)?) => {
                        homes.push(home);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "failed to read note; not reporting its home");
                    }
                }
            }
        }
        Ok(homes)
    }

    fn home_name(&self, id: HomeId) -> Result<String, RuntimeError> {
        let unknown =
            || io_error("cannot name a home")(io::Error::other("the agent has not joined a cluster yet"));
        Ok(format!("{id}-{}", self.cluster.get().ok_or_else(unknown)?))
    }

    /// Returns the path of a home, and the trash on its file system, if its folder or its note exists.
    fn find_home(&self, name: &str) -> Result<Option<(PathBuf, &Trash)>, RuntimeError> {
        for (folder, trash) in self.owner_folders()? {
            let home = folder.join(name);
            let exists = |path: &Path| path.try_exists().map_err(io_error("cannot read the homes"));
            if exists(&home)? || exists(&home.with_added_extension(NOTE))? {
                return Ok(Some((home, trash)));
            }
        }
        Ok(None)
    }

    fn owner_folders(&self) -> Result<Vec<(PathBuf, &Trash)>, RuntimeError> {
        let mut folders = Vec::new();
        for (root, trash) in [
            (self.layout.temporary_homes(), &self.trash),
            (self.layout.homes(), &self.homes_trash),
        ] {
            for entry in fs::read_dir(root).map_err(io_error("cannot list the homes"))? {
                let entry = entry.map_err(io_error("cannot list the homes"))?;
                let is_foreign = entry.file_name() == ".trash" || entry.file_name() == "lost+found";
                if !is_foreign && entry.path().is_dir() {
                    folders.push((entry.path(), trash));
                }
            }
        }
        Ok(folders)
    }
}

fn read_stamp(path: &Path) -> io::Result<Revision> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Revision(0)),
        // A crash during the first write leaves a file without a number.
        read => Ok(String::from_utf8_lossy(&read?).parse().unwrap_or_default()),
    }
}

/// Overwrites the file in place, which also works on a full disk.
fn raise_stamp(path: &Path, value: Revision) -> io::Result<()> {
    let mut file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    // The write of an interrupted job may still be in flight.
    file.lock()?;
    let value = value.max(read_stamp(path)?);
    file.write_all(format!("{:020}", value.0).as_bytes())?;
    file.sync_data()?;
    path.parent().map_or(Ok(()), files::sync_folder)
}

/// Gives a home with all its files to a Unix user. They belong to another one after `home assign`, or if root has written them.
///
/// No program runs in the home. The home itself changes last, so an interrupted call is repeated.
pub(super) fn give_to_user(home: &Path, id: u32) -> io::Result<()> {
    if fs::metadata(home)?.uid() == id {
        return Ok(());
    }
    // Saves a sync in the first start.
    if fs::read_dir(home)?.next().is_none() {
        return lchown(home, Some(id), Some(id));
    }
    give_tree(
        &home.join("."),
        Owner {
            user: id,
            group: Some(id),
        },
    )
}
