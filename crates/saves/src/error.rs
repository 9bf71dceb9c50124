//! Reasons why a job fails. The owner of the home reads them, so names of files are escaped and shortened.

use std::io;
use std::path::Path;

use regent_types::Memory;
use rustic_core::{ErrorKind, RusticError};
use rustix::io::Errno;

/// Characters of a path or a foreign message that an error shows.
const MAX_CHARS: usize = 300;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Failure of a job. Causes are texts, because the error leaves the process as a text.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Error {
    #[error("file {path:?}: {cause}")]
    File {
        path: String,
        cause: String,
        /// The fault is that of the disk, and not of the file.
        is_read_error: bool,
    },
    #[error("invalid pattern of excluded files: {0}")]
    Exclude(#[from] ignore::Error),
    #[error("the store has failed: {0}")]
    Store(String),
    #[error("the repository is damaged or has another password: {}", .0.replace(char::is_control, " "))]
    Damaged(String),
    #[error(
        "its disk has too little room or too few inodes for the files; an operator must free space, or add an agent"
    )]
    NoRoom,
    #[error("the store is full, or the quota of its owner in it: they have no room for the {0} of the home")]
    StoreFull(Memory),
    #[error("the save lacks files that were read, and was discarded; please report this")]
    Incomplete,
}

impl Error {
    pub(crate) fn at(path: &Path, cause: impl Into<String>) -> Self {
        Self::of_file(path, cause.into(), false)
    }

    fn of_file(path: &Path, cause: String, is_read_error: bool) -> Self {
        let path = Path::new("~")
            .join(path)
            .to_string_lossy()
            .chars()
            .take(MAX_CHARS)
            .collect();
        Self::File {
            path,
            cause,
            is_read_error,
        }
    }
}

impl From<Box<RusticError>> for Error {
    fn from(error: Box<RusticError>) -> Self {
        Self::Damaged(error.display_log().chars().take(MAX_CHARS).collect())
    }
}

impl From<Error> for Box<RusticError> {
    fn from(error: Error) -> Self {
        RusticError::new(ErrorKind::Backend, error.to_string())
    }
}

/// Adds a path in the home to the error of a system call.
pub(crate) trait At<T> {
    fn at(self, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, path: &Path) -> Result<T> {
        self.map_err(Into::into).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::NoRoom,
            _ => {
                // File systems report damaged metadata with the last two.
                let errno = Errno::from_io_error(&error);
                let is_read_error = matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN));
                Error::of_file(path, error.to_string(), is_read_error)
            }
        })
    }
}
