//! Files of the process runtime: folders, session records and session locks.
//!
//! ```text
//! DATA/sessions/NAME/launch.json      specification and shim of the start, synced before the program starts
//!                    process.json     pids and start times, written by the shim after the start
//!                    exit.json        exit status, written by the shim before it exits
//!                    hibernated.json  exists while the session is hibernated; hard link to launch.json
//!                    stopping         names the shim after its programs got SIGTERM
//!                    socket           accepts requests of the agent
//!                    log, log.1       output of the program, limited in size
//!                    tmp/             `/tmp` of a sandbox
//! DATA/homes/USER.ID/HOME-CLUSTER/    persistent home, with its description in HOME-CLUSTER.json
//! DATA/temporary/USER.ID/...          the same for temporary homes
//! DATA/locks/NAME.lock                locked during each action on the session, across processes
//! DATA/trash/, DATA/homes/.trash/     folders that are being deleted
//! DATA/deadlines/, DATA/permits/      deadlines and permits of exclusive sessions
//! DATA/quotas/USER.ID/                shims that share the quotas of this user
//! DATA/probe/                         session with which the agent tests its sandbox
//! ```
//!
//! Invariant: records are replaced atomically, and the session's folder is removed last. So a reader can
//! always tell what was requested, what is running and how it exited.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use regent_types::{HomeId, SessionName};
use serde::{Deserialize, Serialize};

use regent_linux::files;
use regent_linux::lifeline::ProcessId;
use regent_runtime::{Exit, HibernateMode, StartSpec};

use crate::cgroup::Cgroup;
use crate::enter::Program;
use crate::sandbox::plan::Plan;

/// Content of `launch.json`: everything that the shim needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LaunchRecord {
    pub(crate) spec: StartSpec,
    pub(crate) shim: ProcessId,
    /// Boot id of the machine. Pids and start times are valid only until the next boot.
    pub(crate) boot: String,
    pub(crate) program: Program,
    /// `None` runs the program as the agent's user, without isolation.
    pub(crate) sandbox: Option<Plan>,
    pub(crate) port: Option<u16>,
    pub(crate) log_bytes: u64,
    pub(crate) lifeline: Option<ProcessId>,
    /// Control groups to create for the session.
    pub(crate) cgroups: Vec<PathBuf>,
    /// One of those groups can limit memory.
    #[serde(default)]
    pub(crate) has_memory_controller: bool,
}

impl LaunchRecord {
    pub(crate) fn hibernate_mode(&self) -> HibernateMode {
        self.spec.hibernate.unwrap_or(match self.spec.exclusive {
            Some(_) => HibernateMode::Restart,
            None => HibernateMode::Pause,
        })
    }

    /// Removes the values from secrets and users after the start, unless a wake starts the program from this record. Returns whether it had any.
    pub(crate) fn forget_secrets(&mut self) -> bool {
        if self.hibernate_mode() == HibernateMode::Restart {
            return false;
        }
        for name in &self.spec.literal_variables {
            self.spec.env.remove(name);
            self.program.env.remove(name);
        }
        !self.spec.literal_variables.is_empty()
    }
}

/// Content of `process.json`: processes that the shim started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProcessRecord {
    /// Copy of the launch record, so that one damaged file does not lose the session.
    pub(crate) launch: LaunchRecord,
    /// Parent of the session's programs: the first process of the sandbox, or else the shim.
    pub(crate) parent: ProcessId,
    pub(crate) program: ProcessId,
    pub(crate) cgroups: Vec<Cgroup>,
    pub(crate) started_at_ms: u64,
}

impl ProcessRecord {
    /// Returns the control group that hibernation freezes.
    pub(crate) fn freezer(&self) -> Option<&Cgroup> {
        self.cgroups.iter().find(|cgroup| cgroup.freezes)
    }
}

/// Content of `exit.json`: exit status of the program.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) shim: ProcessId,
    pub(crate) exit: Exit,
    /// Whether a halt ended the program. No event reports such an exit.
    #[serde(default)]
    pub(crate) is_halted: bool,
}

/// Folders in which a start writes.
pub(crate) const FOLDERS: [&str; 4] = ["sessions", "homes", "temporary", "locks"];

/// Returns the folders that a persistent home has in the data folder of an agent, which need not run.
pub fn persistent_homes(data: &Path, home: HomeId) -> Vec<PathBuf> {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let prefix = format!("{home}-");
    entries(data.join("homes"))
        .flat_map(|user| entries(user.path()))
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect()
}

/// Paths in a data folder.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    data: PathBuf,
}

impl Layout {
    /// Creates the folders, accessible only to the agent's user, because home folders and logs are private.
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        private_folder(data)?;
        // The path identifies the runtime, so it must be canonical.
        let layout = Self {
            data: data.canonicalize()?,
        };
        for folder in FOLDERS {
            private_folder(&layout.data.join(folder))?;
        }
        Ok(layout)
    }

    pub(crate) fn data(&self) -> &Path {
        &self.data
    }

    pub(crate) fn sessions(&self) -> PathBuf {
        self.data.join("sessions")
    }

    pub(crate) fn session(&self, session: &SessionName) -> SessionFolder {
        SessionFolder {
            path: self.sessions().join(files::folder_name(session.as_str())),
        }
    }

    pub(crate) fn session_folders(&self) -> io::Result<Vec<SessionFolder>> {
        let entries = fs::read_dir(self.sessions())?;
        entries
            .map(|entry| Ok(SessionFolder { path: entry?.path() }))
            .collect()
    }

    pub(crate) fn homes(&self) -> PathBuf {
        self.data.join("homes")
    }

    /// Returns the folder that contains all persistent home folders of a user. `owner` is its name.
    pub(crate) fn user_home(&self, owner: &str) -> PathBuf {
        self.homes().join(owner)
    }

    pub(crate) fn temporary_homes(&self) -> PathBuf {
        self.data.join("temporary")
    }

    /// Locks a session until the returned guard is dropped. Blocks until the lock is free.
    pub(crate) fn lock(&self, session: &SessionName) -> io::Result<SessionLock> {
        let path = self
            .data
            .join("locks")
            .join(format!("{}.lock", files::folder_name(session.as_str())));
        loop {
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path)?;
            file.lock()?;
            // A stop removes the lock file. If this is the removed file, locks the new one.
            match fs::metadata(&path) {
                Ok(now) if now.ino() == file.metadata()?.ino() => return Ok(SessionLock { file, path }),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Exclusive lock of a session across threads and processes. The kernel releases it if the process dies.
#[derive(Debug)]
pub(crate) struct SessionLock {
    file: File,
    path: PathBuf,
}

impl SessionLock {
    /// Removes the lock file of a removed session, so that lock files do not accumulate.
    pub(crate) fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove lock file of stopped session");
        }
        drop(self.file);
    }
}

/// Folder of a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionFolder {
    pub(crate) path: PathBuf,
}

impl SessionFolder {
    pub(crate) fn launch_file(&self) -> PathBuf {
        self.path.join("launch.json")
    }

    pub(crate) fn process_file(&self) -> PathBuf {
        self.path.join("process.json")
    }

    pub(crate) fn exit_file(&self) -> PathBuf {
        self.path.join("exit.json")
    }

    pub(crate) fn hibernated_file(&self) -> PathBuf {
        self.path.join("hibernated.json")
    }

    /// Its length is the number of processes that the shim has killed for the memory limit.
    pub(crate) fn kills_file(&self) -> PathBuf {
        self.path.join("kills")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.path.join("log")
    }

    pub(crate) fn tmp(&self) -> PathBuf {
        self.path.join("tmp")
    }

    pub(crate) fn launch(&self) -> io::Result<Option<LaunchRecord>> {
        match tolerant(&self.launch_file())? {
            None => Ok(self.running()?.map(|running| running.launch)),
            launch => Ok(launch),
        }
    }

    /// Writes the process record. It needs no sync, because its pids mean nothing after a power failure.
    ///
    /// Secrets then stay only in the memory of the session, so that a deleted one is not on this disk for as long as the session is.
    pub(crate) fn record(&self, running: &ProcessRecord) -> io::Result<()> {
        let mut running = running.clone();
        if running.launch.forget_secrets() {
            files::write_json(&self.launch_file(), &running.launch)?;
        }
        let temporary = self.path.join(".process.json");
        // It contains the variables of the session.
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(&serde_json::to_vec(&running)?)?;
        fs::rename(temporary, self.process_file())
    }

    pub(crate) fn running(&self) -> io::Result<Option<ProcessRecord>> {
        tolerant(&self.process_file())
    }

    pub(crate) fn ended(&self) -> io::Result<Option<ExitRecord>> {
        tolerant(&self.exit_file())
    }

    /// Marks the session as hibernated. A hard link needs no disk space, so this works on a full disk.
    pub(crate) fn mark_hibernated(&self) -> io::Result<()> {
        match fs::hard_link(self.launch_file(), self.hibernated_file()) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // There is no launch record, or the file system does not support hard links.
            Err(_) => files::write_synced(&self.hibernated_file(), b""),
            Ok(()) => files::sync_folder(&self.path),
        }
    }

    pub(crate) fn is_hibernated(&self) -> io::Result<bool> {
        self.hibernated_file().try_exists()
    }
}

/// Reads a record and ignores it if it is damaged, for example by a disk error.
fn tolerant<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match files::read_json(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(path = %path.display(), %error, "ignoring damaged session record");
            Ok(None)
        }
        other => other,
    }
}

/// Creates a folder and its parents, accessible only to this user.
pub(crate) fn private_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a private folder and locks it across processes, until the returned file is closed.
pub(crate) fn lock_folder(path: &Path) -> io::Result<File> {
    private_folder(path)?;
    let folder = File::open(path)?;
    folder.lock()?;
    Ok(folder)
}

/// Returns the id of the last boot, or an empty text if the system has none.
pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}
