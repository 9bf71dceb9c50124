//! Determines the state of a session from its records and its shim.
//!
//! Invariant: a session runs exactly as long as its shim. Nothing that the session's own processes control is read.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use regent_linux::lifeline::ProcessId;
use regent_runtime::{Exit, HibernateMode, Observed, ObservedState, RuntimeError, StartId};
use regent_types::SessionName;

use crate::engine::{Engine, io_error};
use crate::layout::{LaunchRecord, ProcessRecord, SessionFolder};
use crate::{cgroup, sandbox, signals};

/// State of a session, with its records.
pub(crate) struct Inspection {
    pub(crate) observed: Observed,
    /// Shim, if it is running.
    pub(crate) shim: Option<ProcessId>,
    pub(crate) launch: LaunchRecord,
    /// `None` until the shim has started the program, and after a restart of the machine.
    pub(crate) running: Option<ProcessRecord>,
}

impl Engine {
    /// Inspects a session. Returns `None` if it was never started or only remains of a failed start exist.
    pub(crate) fn inspect(&self, folder: &SessionFolder) -> Result<Option<Inspection>, RuntimeError> {
        let failed = io_error(format!("cannot read the records in {}", folder.path.display()));
        self.try_inspect(folder).map_err(failed)
    }

    fn try_inspect(&self, folder: &SessionFolder) -> io::Result<Option<Inspection>> {
        let Some(launch) = folder.launch()? else {
            return Ok(None);
        };
        // Before the other records are read: a shim that has ended writes no more.
        let shim = self.is_alive(&launch).then_some(launch.shim);
        let running = self.process_record(folder, &launch)?;
        let exit = folder.ended()?.filter(|ended| ended.shim == launch.shim);
        let is_hibernated = folder.is_hibernated()?;
        let state = match (shim, exit) {
            _ if is_hibernated && launch.hibernate_mode() == HibernateMode::Restart => {
                ObservedState::Hibernated
            }
            (_, Some(ended)) => ObservedState::Exited(ended.exit),
            (Some(_), None) if is_hibernated => ObservedState::Hibernated,
            (Some(_), None) => ObservedState::Running,
            (None, None) if running.is_none() && launch.boot == self.boot => return Ok(None),
            (None, None) => {
                // The shim was killed. A session that is reported as ended must not go on.
                if let Some(Err(error)) = running.as_ref().map(signals::kill_without_shim) {
                    tracing::warn!(session = %launch.spec.session, %error, "failed to end a session without a shim");
                }
                // A watchdog ends with its shim.
                let is_fenced = launch.spec.exclusive.is_some() && launch.boot == self.boot;
                ObservedState::Exited(if is_fenced { Exit::Fenced } else { Exit::Unknown })
            }
        };
        Ok(Some(Inspection {
            observed: describe(&launch, running.as_ref(), state, folder),
            shim,
            launch,
            running,
        }))
    }

    /// Inspects a session that must exist in this start.
    pub(crate) fn inspect_existing(
        &self,
        session: &SessionName,
        requested: StartId,
    ) -> Result<Inspection, RuntimeError> {
        let Some(inspection) = self.inspect(&self.layout.session(session))? else {
            let session = session.clone();
            return Err(RuntimeError::NotFound { session });
        };
        RuntimeError::check_start(session, inspection.observed.start_id, requested)?;
        Ok(inspection)
    }

    /// Returns whether the shim of a launch is running.
    pub(crate) fn is_alive(&self, launch: &LaunchRecord) -> bool {
        launch.boot == self.boot && launch.shim.is_alive()
    }

    /// Returns the process record if it belongs to this launch and its pids are still valid.
    pub(crate) fn process_record(
        &self,
        folder: &SessionFolder,
        launch: &LaunchRecord,
    ) -> io::Result<Option<ProcessRecord>> {
        // The record is not synced, so a power cut can have left it empty.
        if launch.boot != self.boot {
            return Ok(None);
        }
        let is_current =
            |running: &ProcessRecord| running.launch.shim == launch.shim && running.launch.boot == self.boot;
        Ok(folder.running()?.filter(is_current))
    }
}

/// Returns a session as the runtime reports it.
pub(crate) fn describe(
    launch: &LaunchRecord,
    running: Option<&ProcessRecord>,
    state: ObservedState,
    folder: &SessionFolder,
) -> Observed {
    let spec = &launch.spec;
    let mut metadata = BTreeMap::new();
    metadata.insert("log".to_owned(), folder.log_file().to_string_lossy().into_owned());
    if let Some(running) = running {
        metadata.extend(cgroup::describe_limits(spec, &running.cgroups));
    }
    let address = launch
        .sandbox
        .as_ref()
        .map_or(Ipv4Addr::LOCALHOST, |_| sandbox::ADDRESS);
    Observed {
        session: spec.session.clone(),
        start_id: spec.start_id,
        notes: spec.notes(),
        token: spec.token,
        state,
        pid: running.map(|running| running.program.pid),
        port: launch.port,
        url: launch.port.map(|port| format!("http://{address}:{port}/")),
        started_at_ms: running.map(|running| running.started_at_ms),
        metadata,
        scheduling: regent_runtime::Scheduling::default(),
    }
}
