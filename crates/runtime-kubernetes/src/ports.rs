//! Connects to ports of sessions.
//!
//! The API server forwards the port (`forward`), so network policies need no exception for the agent. Forwarding cannot
//! enter the network stack of gVisor or Kata, so the agent connects to the address of a pod that has a runtime class.

use std::time::Duration;

use regent_runtime::{RuntimeError, StartId};
use regent_stream::BoxedDuplex;
use regent_types::SessionName;
use regent_types::stream::PortTarget;
use tokio::net::TcpStream;

use crate::backend::Backend;
use crate::pods::{ContainerStatus, PodStatus};
use crate::workload::Workload;

/// Timeout of a connection to the address of a pod. Allows for two lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl Backend {
    /// Connects to a port of a running session.
    pub(crate) async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        let workload = self.existing_workload(session, start_id).await?;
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
        if pod.is_direct {
            return connect_directly(pod, port).await.map_err(unreachable);
        }
        // The readiness probe connects to the main port, unless that starts on demand.
        let is_probed = Some(port) == workload.record.port && workload.record.notes.has_port;
        let is_open = is_probed && pod.container == ContainerStatus::Ready;
        let forwarded = self
            .port_forwarder
            .connect(&self.client, &pod.name, port, is_open)
            .await;
        match forwarded {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(unreachable(error.to_string())),
        }
    }

    /// Returns the ConfigMap and pods of a session in any state.
    pub(crate) async fn existing_workload(
        &self,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<Workload, RuntimeError> {
        let workload = self.workload(session).await?;
        let workload = workload.ok_or_else(|| RuntimeError::NotFound {
            session: session.clone(),
        })?;
        RuntimeError::check_start(session, workload.record.start_id, start_id)?;
        Ok(workload)
    }
}

async fn connect_directly(pod: &PodStatus, port: u16) -> Result<BoxedDuplex, String> {
    let ip = pod.ip.as_deref().ok_or("its pod has no address yet")?;
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, port))).await;
    let connected = connected.map_err(|_| {
        "its pod does not respond; run the agent in the cluster, with the policies of deploy/kubernetes/agent.yaml"
    })?;
    let stream = connected.map_err(|error| error.to_string())?;
    let _ = stream.set_nodelay(true);
    Ok(Box::new(stream))
}

/// Returns the pod of a running session. `action` completes the error for other states.
pub(crate) fn running_pod<'a>(
    workload: &'a Workload,
    session: &SessionName,
    action: &'static str,
) -> Result<&'a PodStatus, RuntimeError> {
    workload.state().require_running(session, action)?;
    workload.current_pod().ok_or_else(|| RuntimeError::WrongState {
        session: session.clone(),
        action,
        state: "does not run yet".to_owned(),
    })
}
