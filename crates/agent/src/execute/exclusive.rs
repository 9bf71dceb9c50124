//! Grants and revokes the [permits](regent_linux::permits) of exclusive sessions around the actions of the runtime.
//!
//! Invariant: a stop completes, and a start gets its permit, only after all earlier watchdogs of that name have ended. The
//! runtime's word is not enough, because it does not find a program whose records are lost, or which a former leader starts late.

use std::io;
use std::time::Duration;

use regent_linux::deadlines::Deadlines;
use regent_runtime::{FULL_GRACE, RuntimeError, SessionRef, StartSpec, run_blocking};
use regent_types::FencingToken;

use super::Executor;
use crate::error_chain::error_chain;

/// Interval at which a revoked permit is checked for the end of its watchdog.
const LOCK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of these checks. A watchdog that is not frozen ends within 6 s.
const MAX_LOCK_CHECKS: u32 = 150;
/// Time in which the kernel kills the processes of a watchdog that has ended. It has as long before the end of a lease.
const KILL_MARGIN: Duration = Duration::from_secs(1);

impl Executor {
    /// Ends the earlier copies of an exclusive session on this machine, and grants the permit for this start.
    pub(super) async fn permit_start(
        &self,
        spec: &StartSpec,
        host_token: FencingToken,
    ) -> Result<(), RuntimeError> {
        let Some((lease, deadlines)) = self.host_lease.as_ref().zip(self.runtime.deadlines()) else {
            // The runtime rejects the start.
            return Ok(());
        };
        let failed = |reason| RuntimeError::StartFailed {
            session: spec.session.clone(),
            reason,
        };
        lease.confirm(host_token).await.map_err(failed)?;
        // The replica may have lost its own lease during the wait.
        self.lease_check
            .check(spec.token)
            .map_err(|error| failed(error.to_string()))?;

        let mut earlier = spec.session_ref();
        earlier.start_id.revision.0 = earlier.start_id.revision.0.saturating_sub(1);
        if spec.generation > 1 {
            // Gives the program its grace period. `StaleStart` is expected if this start is repeated and already runs.
            match self.runtime.halt(&earlier, FULL_GRACE).await {
                Err(RuntimeError::StaleStart { .. }) => {}
                halted => halted?,
            }
        }
        self.revoke_permits(&earlier).await?;

        let executor = self.clone();
        let permits = deadlines.permits();
        let start = spec.session_ref();
        let confirm = move || executor.admit(start.token).map_err(io::Error::other);
        let grant = move || permits.grant(&start.session, start.start_id, start.token, confirm);
        let granted = run_blocking(grant).await;
        granted.map_err(|error| failed(format!("cannot grant its permit: {}", error_chain(&error))))
    }

    /// Revokes the permits of this start and of earlier ones, and waits for the end of their programs.
    pub(super) async fn revoke_permits(&self, last: &SessionRef) -> Result<(), RuntimeError> {
        let Some(permits) = self.runtime.deadlines().map(Deadlines::permits) else {
            return Ok(());
        };
        let incomplete = |left| RuntimeError::StopIncomplete {
            session: last.session.clone(),
            left,
        };
        for check in 0..MAX_LOCK_CHECKS {
            let permits = permits.clone();
            let last = last.clone();
            let revoked = run_blocking(move || permits.revoke(&last.session, last.start_id)).await;
            if revoked.map_err(|error| incomplete(format!("its permit: {error}")))? {
                if check > 0 {
                    tokio::time::sleep(KILL_MARGIN).await;
                }
                return Ok(());
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
        Err(incomplete("a copy that the runtime does not find".to_owned()))
    }
}
