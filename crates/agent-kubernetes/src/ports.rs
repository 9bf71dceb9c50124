//! Connects to ports of sessions.
//!
//! An agent in the cluster connects to the pod's address. Where that fails, because the agent is outside, a network policy
//! forbids it or the program listens on the loopback address of its pod, the API server forwards the port (`forward`).

use std::net::{IpAddr, SocketAddr};

use regent_runtime::{Generation, ObservedState, RuntimeError};
use regent_stream::BoxedDuplex;
use regent_types::SessionName;
use regent_types::stream::PortTarget;

use crate::backend::Backend;
use crate::pods::PodStatus;
use crate::workload::Workload;

impl Backend {
    /// Connects to a port of a running session.
    pub(crate) async fn open(
        &self,
        session: &SessionName,
        generation: Generation,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        let workload = self.existing_workload(session, generation).await?;
        let pod = running_pod(&workload, session, "connect to")?;
        let unreachable = |reason: String| RuntimeError::PortUnreachable {
            session: session.clone(),
            target,
            reason,
        };
        let PortTarget(port) = target;
        let port = port
            .or(workload.record.port)
            .ok_or_else(|| unreachable("its template names no port".to_owned()))?;
        let ip = pod.ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
        if let Some(ip) = ip
            && let Ok(stream) = self.direct.connect(SocketAddr::new(ip, port)).await
        {
            return Ok(Box::new(stream));
        }
        let forwarded = self.port_forwarder.connect(&self.client, &pod.name, port).await;
        match forwarded {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(unreachable(error.to_string())),
        }
    }

    /// Returns the Deployment and pods of a session in any state.
    pub(crate) async fn existing_workload(
        &self,
        session: &SessionName,
        generation: Generation,
    ) -> Result<Workload, RuntimeError> {
        let workload = self.workload(session).await?;
        let workload = workload.ok_or_else(|| RuntimeError::NotFound {
            session: session.clone(),
        })?;
        workload.check_generation(session, generation)?;
        Ok(workload)
    }
}

/// Returns the pod of a running session. `action` completes the error for other states.
pub(crate) fn running_pod<'a>(
    workload: &'a Workload,
    session: &SessionName,
    action: &'static str,
) -> Result<&'a PodStatus, RuntimeError> {
    let state = match workload.state() {
        ObservedState::Running => "does not run yet",
        ObservedState::Hibernated => "is hibernated",
        ObservedState::Exited(_) => "has exited",
    };
    workload
        .current_pod()
        .filter(|_| workload.state() == ObservedState::Running)
        .ok_or_else(|| RuntimeError::WrongState {
            session: session.clone(),
            action,
            state: state.to_owned(),
        })
}
