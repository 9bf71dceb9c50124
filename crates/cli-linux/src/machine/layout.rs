//! The folders of a machine: those of the package, or all below `--dir`.
//!
//! Invariant: root writes through no path that a service can change. It writes only directly in the folder of a service, unless it
//! has [taken that folder](Folder::take_from_service).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, fchown, lchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use regent_linux::files;
use rustix::fs::{Mode, OFlags};

use crate::cluster_client::SYSTEM_DATA;
use crate::usage_error::UsageError;
use crate::{output, secrets};

/// Beginning of the names of folders with files that were in the way.
const FORMER: &str = "former-";

/// Places of all files. Only one command at a time has it.
pub(super) struct Layout {
    /// `None` if systemd runs the services.
    pub(super) dir: Option<PathBuf>,
    pub(super) node_settings: Folder,
    pub(super) node_data: Folder,
    pub(super) store: Folder,
    pub(super) backups: PathBuf,
    pub(super) audit_log: PathBuf,
    pub(super) agent_settings: Folder,
    pub(super) agent_data: Folder,
    _lock: File,
}

/// A private folder of a service.
pub(super) struct Folder {
    pub(super) path: PathBuf,
    /// `None` for the user who runs this command.
    pub(super) owner: Option<Owner>,
}

#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub(super) user: u32,
    pub(super) group: u32,
}

impl Layout {
    pub(super) fn open(dir: Option<&Path>) -> anyhow::Result<Self> {
        let Some(dir) = dir else {
            return Self::of_package();
        };
        let dir = std::path::absolute(dir)?;
        anyhow::ensure!(
            dir.to_str().is_some(),
            UsageError("--dir must be valid UTF-8".to_owned())
        );
        let folder = |path: PathBuf| Folder { path, owner: None };
        for path in [
            dir.clone(),
            dir.join("node"),
            dir.join("homes"),
            dir.join("agent"),
        ] {
            if let Some(owner) = fs::metadata(&path)
                .ok()
                .as_ref()
                .and_then(regent_tls::foreign_owner)
            {
                let path = path.display();
                return Err(UsageError(format!(
                    "{path} belongs to user {owner}: run this command as that user"
                ))
                .into());
            }
        }
        Ok(Self {
            _lock: folder(dir.clone()).lock()?,
            node_settings: folder(dir.clone()),
            node_data: folder(dir.join("node")),
            store: folder(dir.join("homes")),
            backups: dir.join("backups"),
            audit_log: dir.join("audit.log"),
            agent_settings: folder(dir.clone()),
            agent_data: folder(dir.join("agent")),
            dir: Some(dir),
        })
    }

    fn of_package() -> anyhow::Result<Self> {
        anyhow::ensure!(
            rustix::process::geteuid().is_root(),
            UsageError("this command manages system services: run it with sudo, or use --dir".to_owned())
        );
        let node = Owner::named("regent")?;
        let agent = Owner::named("regent-agent")?;
        let folder = |path: &str, owner| Folder {
            path: path.into(),
            owner: Some(owner),
        };
        let node_settings = folder("/etc/regent", node);
        Ok(Self {
            dir: None,
            _lock: node_settings.lock()?,
            node_settings,
            node_data: folder(SYSTEM_DATA, node),
            store: folder("/var/lib/regent-homes", node),
            backups: "/var/lib/regent-backups".into(),
            audit_log: "/var/log/regent/audit.log".into(),
            agent_settings: folder("/etc/regent-agent", agent),
            agent_data: folder("/var/lib/regent-agent", agent),
        })
    }

    /// Returns the folder with the token and the CA file of the agent.
    pub(super) fn agent_credentials(&self) -> &Folder {
        match self.dir {
            Some(_) => &self.agent_settings,
            // Not /etc: sandboxes see that, and the agent could not replace its CA file there after a rotation.
            None => &self.agent_data,
        }
    }
}

impl Owner {
    pub(super) fn named(name: &str) -> Result<Self, UsageError> {
        // `id` also knows the users of directory services, which a static program cannot look up.
        let id = |flag| {
            let output = Command::new("id").args([flag, name]).output().ok()?;
            String::from_utf8(output.stdout).ok()?.trim().parse().ok()
        };
        match (id("-u"), id("-g")) {
            (Some(user), Some(group)) => Ok(Self { user, group }),
            _ => Err(UsageError(format!(
                "there is no user {name}: install the package of Regent, or use --dir"
            ))),
        }
    }
}

impl Folder {
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Replaces a private file, durably. Follows no link in the folder, because its owner is not root.
    pub(super) fn write(&self, name: &str, content: &str) -> anyhow::Result<()> {
        self.create()?;
        let path = self.file(name);
        let staged = secrets::stage(&path, content.as_bytes(), secrets::PRIVATE)?;
        let finish = || {
            if let Some(owner) = self.owner {
                fchown(staged.as_file(), Some(owner.user), Some(owner.group))?;
            }
            staged.persist(&path)?;
            files::sync_folder(&self.path)
        };
        finish().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads a file. Its owner must not make root read another one through a link, or wait for a pipe.
    pub(super) fn read(&self, name: &str) -> io::Result<String> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        io::read_to_string(File::from(rustix::fs::open(
            self.file(name),
            flags,
            Mode::empty(),
        )?))
    }

    /// Returns the names in the folder, except those that were set aside.
    pub(super) fn content(&self) -> io::Result<Vec<PathBuf>> {
        let mut names = entries(&self.path)?;
        names.retain(|name| !name.to_string_lossy().starts_with(FORMER) && name.as_os_str() != "lost+found");
        Ok(names)
    }

    /// Moves the content into a new folder inside of this one, which may be a mount point.
    pub(super) fn set_aside(&self) -> anyhow::Result<()> {
        if self.content()?.is_empty() {
            return Ok(());
        }
        self.take_from_service()?;
        let names = self.content()?;
        let former = self.file(&format!("{FORMER}{}", regent_server::recovery::wall_ms()));
        let move_all = || {
            fs::create_dir(&former)?;
            self.give_to_owner(&former)?;
            names
                .iter()
                .try_for_each(|name| fs::rename(self.path.join(name), former.join(name)))
        };
        move_all().with_context(|| format!("cannot move files to {}", former.display()))?;
        output::note(&format!("kept the former files in {}", former.display()));
        self.create()
    }

    /// Makes root the only user who can enter or change this folder, until [`Folder::create`] gives it back. After an interruption,
    /// systemd gives it back when it starts the service.
    pub(super) fn take_from_service(&self) -> anyhow::Result<()> {
        secrets::create_folder(&self.path)?;
        if self.owner.is_some() {
            // In this order, because the former owner could change the mode again.
            chown(&self.path, Some(0), Some(0))?;
            fs::set_permissions(&self.path, fs::Permissions::from_mode(0o700))?;
        }
        Ok(())
    }

    /// Moves the content of a folder that this command has created into this one, and gives it to the service.
    pub(super) fn take_content(&self, source: &Path) -> anyhow::Result<()> {
        for name in entries(source)? {
            self.give_to_owner(&source.join(&name))?;
            fs::rename(source.join(&name), self.path.join(name))?;
        }
        fs::remove_dir(source)?;
        self.create()?;
        Ok(files::sync_folder(&self.path)?)
    }

    /// Changes the owner of a tree. A folder comes after its content, so that the new owner cannot put a link in the way.
    fn give_to_owner(&self, path: &Path) -> io::Result<()> {
        let Some(owner) = self.owner else {
            return Ok(());
        };
        if fs::symlink_metadata(path)?.is_dir() {
            entries(path)?
                .iter()
                .try_for_each(|name| self.give_to_owner(&path.join(name)))?;
        }
        lchown(path, Some(owner.user), Some(owner.group))
    }

    /// Creates this folder if it is missing, and gives it to its service.
    pub(super) fn create(&self) -> anyhow::Result<()> {
        secrets::create_folder(&self.path)?;
        if let Some(owner) = self.owner {
            chown(&self.path, Some(owner.user), Some(owner.group))?;
        }
        Ok(())
    }

    /// Makes an existing folder a private one of its service, as systemd does with a `StateDirectory`.
    pub(super) fn adopt(&self) -> anyhow::Result<()> {
        let is_owned = fs::metadata(&self.path)?.uid() == self.owner.map_or(0, |owner| owner.user);
        // A link to the top of a shared disk would otherwise close that disk to its other users.
        let names = self.content()?;
        anyhow::ensure!(
            is_owned || names.is_empty(),
            "{0} has files, but does not belong to the service: link to an empty folder, or run `chown -R` on {0} if these are \
             Regent's files",
            self.path.display()
        );
        fs::set_permissions(&self.path, fs::Permissions::from_mode(0o700))?;
        self.create()
    }

    fn lock(&self) -> anyhow::Result<File> {
        self.create()?;
        let folder = File::open(&self.path)?;
        folder
            .try_lock()
            .context("another `regent init`, `join` or `leave` runs on this machine; wait for its end")?;
        Ok(folder)
    }
}

/// Returns the names in a folder. A missing folder has none.
fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().into())).collect(),
    }
}
