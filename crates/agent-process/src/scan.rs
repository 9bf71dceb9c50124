//! Finds the processes of sessions in `/proc`, even if their start was never recorded.
//!
//! A process belongs to a session if its environment contains the session's folder, or if it descends from
//! the session's shim. The shim is the subreaper of its descendants, so daemons with an empty environment and
//! their own kernel session are found too. Invariant: a process of another program is never taken for a
//! session's process, and all processes are identified by pid and start time.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::{Process, Stat, all_processes};
use procfs::{ProcError, ProcResult};
use regent_types::{SessionName, Token};

use super::exec::ENV_STARTED_BY;
use super::layout::{ENV_FOLDER, ENV_SHIM};
use regent_runtime::lifeline::{ProcessId, is_dead, stat};
use regent_runtime::{ENV_GENERATION, ENV_SESSION, ENV_TOKEN, Generation};

/// Maximum number of attempts to find the new parents of processes that were orphaned during the scan.
const MAX_PARENT_LOOKUPS: usize = 10;

/// A running process of this machine.
#[derive(Debug, Clone)]
struct ScannedProcess {
    process: ProcessId,
    state: char,
    mark: Option<SessionMark>,
}

#[derive(Debug, Clone)]
struct SessionMark {
    folder: PathBuf,
    is_shim: bool,
    session: Option<SessionName>,
    generation: Generation,
    token: Token,
    port: Option<u16>,
    /// Agent with which the process must end.
    started_by: Option<ProcessId>,
}

/// All running processes at one point in time.
#[derive(Debug)]
pub(crate) struct Scan {
    seen: Vec<ScannedProcess>,
    /// Parent of each process, including zombies.
    parents: BTreeMap<u32, u32>,
}

/// Details of a session without records, read from the environment of its first process.
#[derive(Debug, Clone)]
pub(crate) struct UnrecordedSession {
    pub(crate) process: ProcessId,
    pub(crate) session: SessionName,
    pub(crate) generation: Generation,
    pub(crate) token: Token,
    pub(crate) port: Option<u16>,
}

impl Scan {
    /// Reads all processes that this user can inspect.
    pub(crate) fn take() -> io::Result<Self> {
        let mut seen = Vec::new();
        let mut parents = BTreeMap::new();
        for process in all_processes().map_err(io::Error::other)? {
            // The process has ended or belongs to another user, so it is not a process of a session.
            let Ok((process, stat)) = process.and_then(|process| process.stat().map(|stat| (process, stat)))
            else {
                continue;
            };
            parents.insert(stat.pid.unsigned_abs(), stat.ppid.unsigned_abs());
            if let Ok(Some(process)) = read_process(&process, &stat) {
                seen.push(process);
            }
        }
        let mut scan = Self { seen, parents };
        scan.find_new_parents();
        Ok(scan)
    }

    /// Finds the new parents of processes that were orphaned during the scan.
    fn find_new_parents(&mut self) {
        for _ in 0..MAX_PARENT_LOOKUPS {
            let known = |parent: &u32| *parent == 0 || self.parents.contains_key(parent);
            let orphans = self.parents.iter().filter(|(_, parent)| !known(parent));
            let orphans: Vec<u32> = orphans.map(|(pid, _)| *pid).collect();
            if orphans.is_empty() {
                return;
            }
            for pid in orphans {
                match stat(pid) {
                    Ok(stat) => self.parents.insert(pid, stat.ppid.unsigned_abs()),
                    Err(_) => self.parents.remove(&pid),
                };
            }
        }
    }

    /// Returns the session folders directly under `sessions` that occur in environments of processes.
    pub(crate) fn folders(&self, sessions: &Path) -> BTreeSet<PathBuf> {
        let marks = self.seen.iter().filter_map(|seen| seen.mark.as_ref());
        marks
            .filter(|mark| mark.folder.parent() == Some(sessions))
            .map(|mark| mark.folder.clone())
            .collect()
    }

    /// Returns the programs that users started in sessions under `sessions` through an agent that has ended.
    pub(crate) fn orphaned_programs(&self, sessions: &Path) -> Vec<ProcessId> {
        let orphans = self.seen.iter().filter(|seen| {
            seen.mark.as_ref().is_some_and(|mark| {
                mark.folder.parent() == Some(sessions)
                    && mark.started_by.is_some_and(|agent| !agent.is_alive())
            })
        });
        orphans.map(|seen| seen.process).collect()
    }

    /// Returns the processes of the session in this folder, without the shim.
    pub(crate) fn members(&self, folder: &Path) -> Vec<ProcessId> {
        self.members_seen(folder)
            .into_iter()
            .map(|seen| seen.process)
            .collect()
    }

    /// Returns the session's processes that are not stopped, and whether each is in uninterruptible sleep.
    pub(crate) fn unstopped(&self, folder: &Path) -> Vec<(ProcessId, bool)> {
        let members = self.members_seen(folder).into_iter();
        members
            .filter(|seen| seen.state != 'T' && seen.state != 't')
            .map(|seen| (seen.process, seen.state == 'D'))
            .collect()
    }

    /// Returns the session's shim, and its forked children that have not executed the program yet.
    pub(crate) fn shims(&self, folder: &Path) -> Vec<ProcessId> {
        let shims = self.seen.iter().filter(|seen| seen.is_shim_of(folder));
        shims.map(|seen| seen.process).collect()
    }

    /// Returns whether a recorded process is running and belongs to this session.
    pub(crate) fn has_member(&self, folder: &Path, process: ProcessId) -> bool {
        self.members(folder).contains(&process)
    }

    /// Reads the details of a session without records from its processes. The oldest marked process is the
    /// program.
    pub(crate) fn find_unrecorded(&self, folder: &Path) -> Option<UnrecordedSession> {
        let marked = self.seen.iter().filter(|seen| seen.is_member_of(folder));
        let oldest = marked.min_by_key(|seen| (seen.process.start, seen.process.pid))?;
        let mark = oldest.mark.as_ref()?;
        Some(UnrecordedSession {
            process: oldest.process,
            session: mark.session.clone()?,
            generation: mark.generation,
            token: mark.token,
            port: mark.port,
        })
    }

    fn members_seen(&self, folder: &Path) -> Vec<&ScannedProcess> {
        let shims: BTreeSet<u32> = self.shims(folder).iter().map(|shim| shim.pid).collect();
        let members = self.seen.iter().filter(|seen| {
            seen.is_member_of(folder) || (!seen.is_shim_of(folder) && self.descends(seen.process.pid, &shims))
        });
        members.collect()
    }

    /// Returns whether one of the processes `from` is an ancestor of `pid`.
    fn descends(&self, pid: u32, from: &BTreeSet<u32>) -> bool {
        let parent = |pid: &u32| self.parents.get(pid).copied();
        // Limited, because parents read at different times may form a cycle.
        let mut ancestors = std::iter::successors(parent(&pid), parent).take(self.parents.len());
        !from.is_empty() && ancestors.any(|ancestor| from.contains(&ancestor))
    }
}

impl ScannedProcess {
    fn is_shim_of(&self, folder: &Path) -> bool {
        self.mark
            .as_ref()
            .is_some_and(|mark| mark.is_shim && mark.folder == folder)
    }

    fn is_member_of(&self, folder: &Path) -> bool {
        self.mark
            .as_ref()
            .is_some_and(|mark| !mark.is_shim && mark.folder == folder)
    }
}

/// Reads a process through its open folder in `/proc`, which does not change if the pid is reused.
fn read_process(process: &Process, stat: &Stat) -> ProcResult<Option<ScannedProcess>> {
    if is_dead(stat) {
        return Ok(None);
    }
    Ok(Some(ScannedProcess {
        process: ProcessId {
            pid: stat.pid.unsigned_abs(),
            start: stat.starttime,
        },
        state: stat.state,
        mark: read_mark(process)?,
    }))
}

fn read_mark(process: &Process) -> ProcResult<Option<SessionMark>> {
    let environment = match process.environ() {
        Ok(environment) => environment,
        // The process belongs to another user. It can still be part of a session through its ancestors.
        Err(ProcError::PermissionDenied(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let variable = |name: &str| environment.get(OsStr::new(name));
    let text = |name: &str| variable(name)?.to_str();
    let number = |name: &str| text(name)?.parse::<u64>().ok();
    let (folder, is_shim) = match (variable(ENV_FOLDER), variable(ENV_SHIM)) {
        (Some(folder), _) => (folder, false),
        (None, Some(folder)) => (folder, true),
        (None, None) => return Ok(None),
    };
    Ok(Some(SessionMark {
        folder: PathBuf::from(folder),
        is_shim,
        session: text(ENV_SESSION).and_then(|name| SessionName::new(name).ok()),
        generation: number(ENV_GENERATION).unwrap_or(0),
        token: Token(number(ENV_TOKEN).unwrap_or(0)),
        port: number("PORT").and_then(|port| u16::try_from(port).ok()),
        started_by: text(ENV_STARTED_BY).and_then(|agent| agent.parse().ok()),
    }))
}
