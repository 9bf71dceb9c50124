//! Saves a home to a repository in restic's format, and restores it (decision 0045).
//!
//! This is the helper `regent internal home`. It runs one [`Job`], and needs only the home, `/proc/self/fd` and a pipe. Its
//! caller stores the files of the repository and freezes the session, as the [`protocol`] describes. So the helper needs no
//! network and no token, and the caller reads no file of a session.
//!
//! | module | task |
//! | --- | --- |
//! | `save`, `restore`, `export` | the jobs |
//! | `walk`, `entry` | list a home that a hostile program may be changing |
//! | `unchanged` | lets a save leave out the folders in which nothing has changed |
//! | `trees`, `pack` | write the lists of folders and the packs that `rustic_core` cannot |
//! | `fork` | gives a new repository the files of its base, without the unused ones |
//! | `index` | merges small index files, so that a repository can take any number of saves; indexes the packs of a failed save |
//! | `stable` | makes sure that each write after a read changes the time of the file |
//! | `repository`, `backend`, `pipe` | read and write a repository that a hostile agent may have written, with `rustic_core` |
//!
//! Invariants:
//!
//! - A save contains each entry that it has listed, or it names those that it could not read and keeps their last versions.
//! - No job follows a link or leaves the home, whatever the home and the repository contain.
//! - No job overwrites or deletes a file of the repository, and later files never change what a save restores.

mod backend;
mod entry;
mod error;
mod export;
mod fork;
mod index;
mod pack;
mod pipe;
pub mod protocol;
mod repository;
mod restore;
mod save;
mod stable;
mod trees;
mod unchanged;
mod walk;

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use self::pipe::Pipe;
use self::protocol::{Job, Task};
use self::walk::Home;

/// Reads a job, runs it on a folder and writes its outcome. Fails only if the pipe does.
///
/// The time zone should be UTC: `rustic_core` stores local times, and rounds the offsets that zones had before 1972.
pub fn run(
    folder: &Path,
    mut input: impl Read + Send + 'static,
    output: impl Write + Send + 'static,
) -> io::Result<()> {
    let (job, _) = protocol::read::<Job>(&mut input)?;
    let pipe = Arc::new(Pipe::new(input, output));
    let outcome = Home::open(folder, &job, pipe.clone()).and_then(|home| match job.task {
        Task::Save(settings) => save::run(&home, &job, settings),
        Task::Compare => save::compare(&home, &job),
        Task::Export(save, form) => export::run(&home, &job, save, form),
        Task::Restore { save, keeps_owners } => restore::run(&home, &job, save, keeps_owners),
    });
    pipe.finish(outcome)
}
