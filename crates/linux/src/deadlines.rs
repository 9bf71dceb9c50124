//! Deadlines of the lease `host/{id}`: the agent writes them, and the watchdogs of its exclusive sessions read them.
//!
//! Each grant of the lease has a file, so a later grant never extends a session of an earlier one. A restarted agent finds
//! there which grant to renew. Invariant: a deadline counts only in the boot that wrote it, so the files need no sync.
//!
//! A renewal overwrites its file in place, so it needs no space on a disk that sessions have filled.
//!
//! A container can have the user id that owns a file. It could then take a file lease (`F_SETLEASE`), which blocks each `open`
//! by others. The kernel refuses a file lease while others have the file open, so readers and the writer keep their last
//! file open.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use regent_types::FencingToken;

use crate::permits::Permits;

/// Number of attempts to read a deadline. A read that overlaps with a write can return parts of both values.
const READ_ATTEMPTS: usize = 3;

/// Returns the time of `CLOCK_BOOTTIME` in milliseconds.
pub fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// Fails if a time namespace shifts the boot clock of this process. Its deadlines would then differ from those of the machine.
pub fn require_machine_clock() -> io::Result<()> {
    let offsets = match fs::read_to_string("/proc/self/timens_offsets") {
        // This kernel has no time namespaces.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    // Linux 5.6 prints the number of the clock.
    let is_unshifted = |line: &str| {
        matches!(
            line.split_whitespace().collect::<Vec<_>>()[..],
            ["boottime" | "7", "0", "0"]
        )
    };
    if offsets.lines().any(is_unshifted) {
        return Ok(());
    }
    Err(io::Error::other(
        "a time namespace gives the boot clock an offset; exclusive sessions need the clock of the machine",
    ))
}

/// Time until which the sessions of one grant may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Deadline {
    /// End of the validity, in milliseconds of `CLOCK_BOOTTIME`.
    pub valid_until: u64,
    /// Time in milliseconds for which the lease is valid after a renewal.
    pub validity_ms: u64,
}

impl Deadline {
    /// Returns the content of a file: both numbers and a checksum, always of the same length.
    fn encode(self) -> String {
        let until = self.valid_until;
        let validity = self.validity_ms;
        format!("{until:020} {validity:020} {:020}\n", until ^ validity)
    }

    fn decode(text: &str) -> Option<Self> {
        let mut numbers = text.split(' ').map(|number| number.parse().ok());
        let deadline = Self {
            valid_until: numbers.next()??,
            validity_ms: numbers.next()??,
        };
        // Encoding the numbers again verifies the checksum.
        (deadline.encode() == text).then_some(deadline)
    }
}

/// Folder with deadlines, which every user can read.
#[derive(Debug, Clone)]
pub struct Deadlines {
    folder: PathBuf,
    boot_id: String,
    permits: Permits,
    last_read: KeptFile,
    last_written: KeptFile,
}

/// File that stays open only to prevent a file lease.
#[derive(Debug, Clone, Default)]
struct KeptFile(Arc<Mutex<Option<File>>>);

impl KeptFile {
    fn replace(&self, file: File) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(file);
    }
}

impl Deadlines {
    /// Creates the folder, and that of the permits, if they are missing.
    pub fn create(folder: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        fs::set_permissions(&folder, Permissions::from_mode(0o755))?;
        let permits = Permits::next_to(&folder).create()?;
        Ok(Self {
            permits,
            ..Self::open(folder)?
        })
    }

    /// Uses an existing folder.
    pub fn open(folder: PathBuf) -> io::Result<Self> {
        let boot_id = procfs::sys::kernel::random::boot_id().map_err(io::Error::other)?;
        let boot_id = boot_id.trim().to_owned();
        Ok(Self {
            permits: Permits::next_to(&folder),
            folder,
            boot_id,
            last_read: KeptFile::default(),
            last_written: KeptFile::default(),
        })
    }

    /// Returns the folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the permits of the starts.
    pub fn permits(&self) -> Permits {
        self.permits.clone()
    }

    /// Returns the `bootId` of the agent. It changes with each boot and each new data folder, because the agent then cannot tell
    /// which of its earlier programs still run.
    pub fn boot_id(&self) -> String {
        format!("{}/{}", self.boot_id, self.permits.id)
    }

    /// Returns the deadline of a grant, or `None` if this boot has none.
    pub fn read(&self, token: FencingToken) -> io::Result<Option<Deadline>> {
        for _ in 0..READ_ATTEMPTS {
            let file = match File::open(self.file(token)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                file => file?,
            };
            let text = io::read_to_string(&file)?;
            self.last_read.replace(file);
            if let Some(deadline) = Deadline::decode(&text) {
                return Ok(Some(deadline));
            }
        }
        Err(io::Error::other(format!(
            "the deadline of the host lease with token {token} is damaged"
        )))
    }

    /// Replaces the deadline of a grant. Fails if the data folder was replaced, so that the programs of the earlier one end.
    pub fn write(&self, token: FencingToken, deadline: Deadline) -> io::Result<()> {
        self.permits.require_same_folder()?;
        let mut options = File::options();
        options
            .write(true)
            .create(true)
            .custom_flags(nix::libc::O_NONBLOCK);
        let file = match options.open(self.file(token)) {
            // A container has taken a file lease while no agent ran.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.remove(token)?;
                options.open(self.file(token))?
            }
            file => file?,
        };
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all_at(deadline.encode().as_bytes(), 0)?;
        self.last_written.replace(file);
        Ok(())
    }

    /// Removes the deadline of a grant that has ended. Watchdogs keep the last one that they have read.
    pub fn remove(&self, token: FencingToken) -> io::Result<()> {
        fs::remove_file(self.file(token))
    }

    /// Returns the grants that have a deadline, and removes the files of earlier boots.
    pub fn tokens(&self) -> io::Result<Vec<FencingToken>> {
        let mut tokens = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some((token, boot_id)) = name.to_str().and_then(|name| name.split_once('.')) else {
                continue;
            };
            match token.parse() {
                Ok(token) if boot_id == self.boot_id => tokens.push(FencingToken(token)),
                Ok(_) => drop(fs::remove_file(entry.path())),
                Err(_) => {}
            }
        }
        Ok(tokens)
    }

    fn file(&self, token: FencingToken) -> PathBuf {
        self.folder.join(format!("{token}.{}", self.boot_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mix_of_two_deadlines_is_rejected() {
        let [old, new] = [1_999, 2_000].map(|valid_until| Deadline {
            valid_until,
            validity_ms: 4_900,
        });
        for at in 0..old.encode().len() {
            let mixed = format!("{}{}", &new.encode()[..at], &old.encode()[at..]);
            assert!(
                [None, Some(old), Some(new)].contains(&Deadline::decode(&mixed)),
                "{mixed}"
            );
        }
    }

    /// Regression: a file lease of one container blocked all renewals, and so ended the exclusive sessions of other users.
    #[test]
    #[ignore = "needs Python"]
    fn file_lease_does_not_block_a_renewal() {
        use std::io::BufRead as _;
        use std::process::{Command, Stdio};

        const LEASE: &str = "import fcntl, signal, sys
signal.signal(signal.SIGIO, signal.SIG_IGN); file = open(sys.argv[1])
try: fcntl.fcntl(file, fcntl.F_SETLEASE, getattr(fcntl, sys.argv[2])); print('held', flush=True); sys.stdin.read()
except BlockingIOError: print('refused')";
        let (folder, token) = (tempfile::tempdir().unwrap(), FencingToken(7));
        let open = || Deadlines::create(folder.path().join("host")).unwrap();
        let lease = |kind| {
            let mut python = Command::new("python3");
            python.args(["-c", LEASE]).arg(open().file(token)).arg(kind);
            let mut python = python
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let answer = io::BufReader::new(python.stdout.take().unwrap()).lines().next();
            (answer.unwrap().unwrap(), python)
        };
        let (agent, watchdog) = (open(), open());
        agent.write(token, Deadline::default()).unwrap();
        watchdog.read(token).unwrap();
        assert_eq!(lease("F_RDLCK").0, "refused");
        drop(agent);
        assert_eq!(lease("F_WRLCK").0, "refused");
        let (answer, mut holder) = lease("F_RDLCK");
        assert_eq!(answer, "held");
        let renewed = Deadline {
            valid_until: 9_000,
            validity_ms: 4_900,
        };
        open().write(token, renewed).unwrap();
        assert_eq!(watchdog.read(token).unwrap(), Some(renewed));
        holder.wait().unwrap();
    }

    #[test]
    fn deadline_counts_only_for_its_grant_and_its_boot() {
        let folder = tempfile::tempdir().unwrap();
        let deadlines = Deadlines::create(folder.path().join("host")).unwrap();
        let deadline = Deadline {
            valid_until: 9_000,
            validity_ms: 4_900,
        };
        deadlines.write(FencingToken(7), deadline).unwrap();
        assert_eq!(deadlines.read(FencingToken(7)).unwrap(), Some(deadline));
        assert_eq!(deadlines.read(FencingToken(6)).unwrap(), None);
        assert_eq!(deadlines.tokens().unwrap(), [FencingToken(7)]);
        let rebooted = Deadlines {
            boot_id: "another".to_owned(),
            ..deadlines
        };
        assert_eq!(rebooted.read(FencingToken(7)).unwrap(), None);
        assert_eq!(rebooted.tokens().unwrap(), []);
        assert_eq!(fs::read_dir(rebooted.folder()).unwrap().count(), 0);
    }
}
