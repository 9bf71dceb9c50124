//! Messages between the helper and its caller.
//!
//! The caller sends one [`Job`]. The helper then sends one [`Request`] at a time and waits for its [`Reply`], until
//! [`Request::Done`]. A message has two lengths of four bytes in big-endian order, then JSON of the first length, then a body of
//! the second. The helper parses hostile input, so its caller must not trust it. The caller must also limit its memory, and
//! take an exit without `Done` for a failure.

use std::io::{self, Read, Write};

use regent_types::SaveId;
use regent_types::id::FileHash;
use regent_types::save::{ExportForm, MAX_FILE_BYTES};
use rustic_core::Id;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Work of one helper. Without `Debug`, because it contains the password.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Job {
    /// Kind of the job.
    pub task: Task,
    /// Password of the repository, also for `restic`. It must be random, because the master key is its hash.
    pub password: String,
    /// Result of the last successful job on this folder with this repository. Without it, a job reads all files, and a save
    /// stores them again. A job fails if it finds that its base is damaged.
    pub base: Option<Mark>,
    /// Packs that failed saves of this folder have stored, with their sizes in bytes. A save reuses their chunks.
    pub uploaded: Vec<(FileHash, u32)>,
    /// Lines as in `.gitignore`. A save omits what they match, and a restore deletes that only with its folder.
    pub exclude: Vec<String>,
    /// Limit of the summed lengths of all files. Holes count, because they take time to read.
    pub max_bytes: u64,
    /// Bytes that a restore leaves free, as in `--disk-reserve`.
    pub disk_reserve: Option<u64>,
    /// File or folder to export, relative to the home. Empty for the whole home.
    pub path: String,
}

/// Kind of a job.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Task {
    /// Saves the home. Creates the repository if it is missing and the job has no base or is a fork.
    Save(SaveSettings),
    /// Checks whether the home still equals the base, and answers with [`Outcome::is_exact`]. Needs no repository.
    Compare,
    /// Sends [`Job::path`] of this save. Does not read the home.
    Export(Id, ExportForm),
    /// Makes the home equal to a save, and deletes all other files. No program may use the home until a restore has succeeded.
    Restore {
        /// Id of the save.
        save: Id,
        /// Restores the numeric owners, which needs root. Otherwise new files belong to the helper's user. A save can name any
        /// owner for a setuid program, so users of the machine must not be able to reach such a home.
        keeps_owners: bool,
    },
}

/// Settings of [`Task::Save`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SaveSettings {
    /// Memory for the changed files of a frozen session. If they need more, the save is not exact.
    pub max_copy_bytes: u64,
    /// The copy may be deleted afterwards. Reads all files on tmpfs, where a write through `mmap` sets no time.
    pub is_last: bool,
    /// Set if the base is in another repository.
    pub fork: Option<Fork>,
    /// Bytes that the store can take. A save without a base fails at once if its files have more.
    pub room: Option<u64>,
}

/// Way in which the first save of a repository gets the files of its base.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fork {
    /// Takes all packs.
    Share,
    /// Takes the packs that are mostly used, and stores the used rest again.
    Compact,
}

/// Relates a folder to a save.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Id of the save, which restic calls a snapshot.
    pub save: Id,
    /// The folder equals the save as long as its names, inodes and change times have this hash. `None` if it may differ already.
    pub fingerprint: Option<u128>,
}

impl Mark {
    /// Returns the id of the save, as the cluster writes it.
    pub fn id(&self) -> SaveId {
        SaveId::new(self.save.to_hex().as_str()).expect("both ids have 64 hexadecimal digits")
    }
}

impl From<&SaveId> for Mark {
    fn from(id: &SaveId) -> Self {
        Self {
            save: id.as_str().parse().expect("both ids have 64 hexadecimal digits"),
            fingerprint: None,
        }
    }
}

/// Message of the helper. A name is a path in the repository, such as `config` or `index/ID`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Asks for a file, as the body of the reply. [`Reply::No`] means that it does not exist.
    Get {
        /// Name of the file.
        name: String,
        /// Offset and maximum length of a part, in bytes.
        range: Option<(u32, u32)>,
    },
    /// Asks to store the body durably as a new file of this name.
    Put(String),
    /// Asks to add the file of this name from the repository of the base. [`Reply::No`] means that it does not exist.
    Take(String),
    /// Asks to freeze the session. The caller can refuse, and ends the freeze at its own deadline.
    Freeze,
    /// Ends the freeze. [`Reply::No`] means that it has ended earlier.
    Thaw,
    /// Reports the bytes of files that the job has read or written so far, at most once per second.
    Progress(u64),
    /// Ends the job, and gets no reply. The error is a text for the owner of the home.
    Done(Result<Outcome, String>),
    /// Like a failure in `Done`, if files of the repository are missing or wrong.
    Damaged(String),
    /// Like a failure in `Done`, if a restore does not fit on the disk.
    NoRoom(String),
    /// Has the next part of an archive as its body.
    Output,
}

/// Answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply {
    /// Success.
    Yes,
    /// Refusal, as the request defines it.
    No,
    /// Fails the job with this text. The helper retries nothing.
    Failed(String),
}

/// Result of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Base for the next job. A save of an unchanged home returns its own base, and stores nothing.
    pub mark: Mark,
    /// False if the save may contain files of different moments, which can break a database.
    pub is_exact: bool,
    /// Size of all files, without holes and further names of a file.
    pub bytes: u64,
    /// Some of the files that were changing during an inexact save, as text.
    pub changing: String,
    /// Entries that could not be read, with the reasons.
    pub skipped: Option<String>,
    /// Mark that also covers the skipped entries which only a read can find. No folder with those ever has the other mark.
    pub mark_with_unreadable: Option<Mark>,
    /// True if the disk has failed to read one of them.
    pub has_read_errors: bool,
    /// Bytes of the repository that a new save needs.
    pub used_bytes: u64,
}

/// Returns the hash of a file of a repository.
pub fn file_hash(content: &[u8]) -> FileHash {
    <[u8; 32]>::from(Sha256::digest(content)).into()
}

/// Writes a message with its body.
pub fn write(output: &mut impl Write, message: &impl Serialize, body: &[u8]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    for part in [&json, body] {
        output.write_all(&checked(u32::try_from(part.len()).unwrap_or(u32::MAX))?.to_be_bytes())?;
    }
    output.write_all(&json)?;
    output.write_all(body)?;
    output.flush()
}

/// Reads a message with its body.
pub fn read<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<(T, Vec<u8>)> {
    let mut buffer = || {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        checked(u32::from_be_bytes(length)).map(|length| vec![0; length as usize])
    };
    let mut json = buffer()?;
    let mut body = buffer()?;
    input.read_exact(&mut json)?;
    input.read_exact(&mut body)?;
    Ok((serde_json::from_slice(&json)?, body))
}

/// Reads a request of the helper with its body.
pub async fn receive(input: &mut (impl AsyncRead + Unpin)) -> io::Result<(Request, Vec<u8>)> {
    let json_length = checked(input.read_u32().await?)?;
    let body_length = checked(input.read_u32().await?)?;
    let mut json = vec![0; json_length as usize];
    let mut body = vec![0; body_length as usize];
    input.read_exact(&mut json).await?;
    input.read_exact(&mut body).await?;
    Ok((serde_json::from_slice(&json)?, body))
}

fn checked(length: u32) -> io::Result<u32> {
    if length > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "a message has {length} bytes; the limit is {MAX_FILE_BYTES}"
        )));
    }
    Ok(length)
}
