//! Atomic and durable writes of small files.
//!
//! The agent's records (intents, outcomes, the fence, exit statuses) take a few hundred bytes each. Each
//! record is a separate file, which is written under a temporary name, synced and renamed. Invariant: after
//! [`write_synced`] returns, readers find the complete new content, even after a crash.

pub mod ownership;
pub mod removal;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, RenameFlags, StatVfsMountFlags, fallocate, renameat_with};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

/// Maximum size of a file that is read. Records contain one specification or result, and frames of the
/// control plane are limited to 1 MiB.
pub const MAX_SMALL_FILE: u64 = 4 * 1024 * 1024;

/// Disk space reserved by a spare file, in bytes. Larger than the fence or an exit record.
const RESERVED_BYTES: usize = 512;

/// Maximum length of a name from [`folder_name`]. Linux allows 255 bytes.
const MAX_FOLDER_NAME: usize = 120;

/// Replaces a file durably.
pub fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = path
        .parent()
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let temporary_path = temporary_path(path)?;
    let written = (|| {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary_path, path)
    })();
    if written.is_err() {
        // Returns the first error. A later write replaces the temporary file if removing it fails too.
        let _ = fs::remove_file(&temporary_path);
        return written;
    }
    sync_folder(folder)
}

/// Replaces a file durably by the JSON of `value`.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    write_synced(path, &serde_json::to_vec(value)?)
}

/// Reserves disk space for the next [`write_reserved`] to `path`, which then works on a full disk. Allocates
/// the space in a spare file.
pub fn reserve(path: &Path) -> io::Result<()> {
    open_spare(path).map(drop)
}

/// Replaces a file durably by the JSON of `value`. Works on a full disk after a call of [`reserve`]. Callers
/// must not run concurrently for the same file.
pub fn write_reserved<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let bytes = serde_json::to_vec(value)?;
    debug_assert!(bytes.len() <= RESERVED_BYTES, "more than the reserved space");
    let (mut file, spare) = open_spare(path)?;
    // Overwrites allocated blocks instead of freeing them, because other processes could take freed blocks.
    file.write_all(&bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    match renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => {}
        // There is no old file to become the next spare file, or the file system cannot exchange files.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => {
            fs::rename(&spare, path)?;
            if let Err(error) = reserve(path) {
                tracing::debug!(path = %path.display(), %error, "failed to reserve disk space for the next write");
            }
        }
        Err(error) => return Err(error.into()),
    }
    match path.parent() {
        Some(folder) => sync_folder(folder),
        None => Ok(()),
    }
}

fn open_spare(path: &Path) -> io::Result<(File, PathBuf)> {
    let name = path
        .file_name()
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut spare = std::ffi::OsString::from(".");
    spare.push(name);
    spare.push(".spare");
    let spare = path.with_file_name(spare);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&spare)?;
    // Keeps the size, because another process may be about to exchange this file.
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVED_BYTES as u64) {
        // Some network file systems cannot reserve space. Writing works there until the disk is full.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok((file, spare)),
        Err(error) => Err(error.into()),
    }
}

/// Reads a JSON file. Returns `None` if it does not exist, and `InvalidData` if it is damaged.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(file) => file.take(MAX_SMALL_FILE + 1).read_to_end(&mut bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if bytes.len() as u64 > MAX_SMALL_FILE {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "larger than any file of the agent",
        ));
    }
    from_json(&bytes).map(Some)
}

/// Decodes the content of a JSON file.
///
/// # Errors
/// `InvalidData` if the content is damaged.
pub fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    serde_json::from_slice(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Removes a file durably. Returns `false` if it did not exist.
pub fn remove_synced(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Ok(()) => {
            if let Some(folder) = path.parent() {
                sync_folder(folder)?;
            }
            Ok(true)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Makes created, renamed and removed entries of a folder durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Converts any text to a unique file name. Keeps letters, digits, `_`, `-`, `@`, `+` and inner `.`, and replaces other
/// bytes by `%XX`. Shortens long names and adds a hash of the full text.
///
/// Different texts get different names, and no name is a path such as `..` or `a/b`. The predecessor system
/// failed on user names that were not valid file names.
pub fn folder_name(text: &str) -> String {
    use std::fmt::Write as _;
    let mut name = String::with_capacity(text.len());
    for (at, byte) in text.bytes().enumerate() {
        if byte.is_ascii_alphanumeric() || b"_-@+".contains(&byte) || (byte == b'.' && at > 0) {
            name.push(char::from(byte));
        } else {
            write!(name, "%{byte:02X}").expect("writing to a string never fails");
        }
    }
    if name.is_empty() {
        return "%".to_owned();
    }
    if name.len() > MAX_FOLDER_NAME {
        let hash = Sha256::digest(text.as_bytes());
        // The loop above never produces `%%`, so shortened names cannot equal complete ones.
        name.truncate(MAX_FOLDER_NAME - 2 - 32);
        name.push_str("%%");
        name.push_str(&hex::encode(&hash[..16]));
    }
    name
}

pub(crate) fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    use std::sync::atomic::{AtomicU64, Ordering};
    // Threads and processes of several replicas share the folder and must use different temporary files.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = path
        .file_name()
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut temporary_path = std::ffi::OsString::from(".");
    temporary_path.push(name);
    temporary_path.push(format!(
        ".{}.{}.tmp",
        std::process::id(),
        NEXT.fetch_add(1, Ordering::Relaxed)
    ));
    Ok(path.with_file_name(temporary_path))
}

/// Returns whether a file is the temporary file of an interrupted [`write_synced`].
pub fn is_temporary(name: &std::ffi::OsStr) -> bool {
    let bytes = name.as_encoded_bytes();
    bytes.starts_with(b".") && bytes.ends_with(b".tmp")
}

/// Fails if a folder is missing, read-only or full. Writes nothing, so an idle disk stays idle.
pub fn check_writable(folder: &Path) -> io::Result<()> {
    /// Enough for the records of a start.
    const MIN_BYTES: u64 = 1 << 20;
    const MIN_INODES: u64 = 32;
    let check = || {
        rustix::fs::access(folder.join("."), rustix::fs::Access::WRITE_OK)?;
        let disk = rustix::fs::statvfs(folder)?;
        // Some file systems have no fixed number of blocks or inodes.
        let is_full = (disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_BYTES)
            || (disk.f_files > 0 && disk.f_favail < MIN_INODES);
        if is_full { Err(Errno::NOSPC) } else { Ok(()) }
    };
    check().map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot write to {}: {error}", folder.display()),
        )
    })
}

/// Fails if the file system of a folder forbids programs. Sessions could then neither run nor load what they install.
pub fn check_executable(folder: &Path) -> io::Result<()> {
    if rustix::fs::statvfs(folder)?
        .f_flag
        .contains(StatVfsMountFlags::NOEXEC)
    {
        return Err(io::Error::other(format!(
            "{} is mounted with `noexec`, so programs in homes cannot run; remove that option, or use another disk",
            folder.display()
        )));
    }
    Ok(())
}

/// Returns true if [`check_writable`] fails for lack of space or inodes.
pub fn is_full(folder: &Path) -> bool {
    check_writable(folder).is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_file_is_read_back_without_temporary_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.json");
        write_json(&path, &1).unwrap();
        write_json(&path, &2).unwrap();
        assert_eq!(read_json::<u32>(&path).unwrap(), Some(2));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        assert!(remove_synced(&path).unwrap());
        assert!(!remove_synced(&path).unwrap());
        assert_eq!(read_json::<u32>(&path).unwrap(), None);
    }

    #[test]
    #[ignore = "needs fallocate in the temporary folder"]
    fn reserved_write_uses_preallocated_disk_space() {
        use std::os::unix::fs::MetadataExt as _;
        let folder = tempfile::tempdir().unwrap();
        let (path, spare) = (folder.path().join("a.json"), folder.path().join(".a.json.spare"));
        reserve(&path).unwrap();
        for value in [12345, 6, 78] {
            let reserved = fs::metadata(&spare).unwrap();
            assert!(reserved.blocks() > 0, "no reserved space before {value}");
            write_reserved(&path, &value).unwrap();
            assert_eq!(read_json::<u32>(&path).unwrap(), Some(value));
            assert_eq!(fs::metadata(&path).unwrap().ino(), reserved.ino());
        }
    }

    #[test]
    fn truncated_file_is_invalid_data() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.json");
        fs::write(&path, b"{\"a\":").unwrap();
        let error = read_json::<serde_json::Value>(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn unusual_user_names_get_distinct_folders_fault_17() {
        let long = "x".repeat(400);
        let long_too = format!("{long}y");
        let odd = [
            "", ".", "..", "a/b", "a%2Fb", "Ä", "a b", "\n", "-rf", "%", "%%", &long, &long_too,
        ];
        let mut names: Vec<String> = odd.iter().map(|text| folder_name(text)).collect();
        for name in &names {
            assert!(!name.is_empty() && name != "." && name != ".." && name.len() <= MAX_FOLDER_NAME);
            assert!(!name.contains('/') && name.is_ascii());
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), odd.len(), "two texts got the same name");
        assert_eq!(folder_name("a.b-1+c@d"), "a.b-1+c@d");
    }
}
