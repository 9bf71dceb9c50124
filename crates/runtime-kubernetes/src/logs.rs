//! Reads the logs of sessions, and saves them before their pods are removed.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use futures::stream::{self, StreamExt as _};
use kube::api::LogParams;
use regent_runtime::engine_log::{self, LogParts, split_time};
use regent_runtime::exec::LogStream;
use regent_runtime::saved_logs::{MAX_SAVED_LINES, SavedLogs};
use regent_runtime::{RuntimeError, StartId};
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};

use crate::api::{ApiError, NamespaceClient};
use crate::backend::Backend;
use crate::names::CONTAINER;
use crate::pods::PodStatus;

/// Minimum of the kubelet's `containerLogMonitorInterval`, at which it rotates logs.
const MIN_ROTATION_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum size of the parts in which a line is read.
const MAX_PART_BYTES: u64 = 64 << 10;

impl Backend {
    /// Reads the log of the pod of a session.
    pub(crate) async fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let workload = self.existing_workload(session, start_id).await?;
        // The log of an exited program is saved. Its pod is being removed, and would repeat those lines.
        let pod = workload.current_pod().ok_or_else(|| RuntimeError::NotFound {
            session: session.clone(),
        })?;
        let log = self.pod_log(pod, request).await;
        log.map_err(|error| error.with_context(format!("cannot read the log of pod {}", pod.name)))
    }

    /// Saves the log of an exited program, because its pod is about to be removed.
    pub(crate) async fn save_log(&self, session: &SessionName, start_id: StartId, pod: &PodStatus) {
        let request = LogRequest {
            tail: Some(MAX_SAVED_LINES),
            ..LogRequest::default()
        };
        let mut lines = match self.pod_log(pod, &request).await {
            Ok(lines) => lines,
            Err(error) => return tracing::warn!(%session, %error, "failed to save the log of a session"),
        };
        let mut log = Vec::new();
        while let Some(Ok(line)) = lines.next().await {
            log.extend_from_slice(&line);
        }
        if !log.is_empty() {
            SavedLogs::new(&self.options.data)
                .save(session, start_id, log)
                .await;
        }
    }

    async fn pod_log(&self, pod: &PodStatus, request: &LogRequest) -> Result<LogStream, ApiError> {
        let client = self.client.clone();
        let pod = pod.clone();
        let open = move |request| parts(client.clone(), pod.clone(), request).boxed();
        engine_log::read(open, request, MIN_ROTATION_INTERVAL).await
    }
}

async fn parts(client: NamespaceClient, pod: PodStatus, request: LogRequest) -> Result<LogParts, ApiError> {
    let params = LogParams {
        container: Some(CONTAINER.to_owned()),
        follow: request.follow,
        since_time: request.since.and_then(|since| {
            // kube rounds to the nearest second, which may be after the wanted lines.
            let (second, _) = since.as_str().split_once('.')?;
            format!("{second}Z").parse().ok()
        }),
        tail_lines: request.tail.map(|tail| i64::try_from(tail).unwrap_or(i64::MAX)),
        timestamps: true,
        ..LogParams::default()
    };
    let log = client.log(&pod.name, &params).await?;
    // A follower opens the log again and again, and must not continue with that of a later pod.
    if request.follow && !client.has_pod(&pod.name, &pod.uid).await {
        return Ok(stream::empty().boxed());
    }
    Ok(split(log))
}

/// Splits the response of the kubelet into lines and parts of long ones.
fn split(log: impl AsyncBufRead + Send + Unpin + 'static) -> LogParts {
    // The state includes the time of an unfinished line.
    let parts = stream::try_unfold((log, None), |(mut log, incomplete)| async move {
        let mut part = Vec::new();
        if (&mut log)
            .take(MAX_PART_BYTES)
            .read_until(b'\n', &mut part)
            .await?
            == 0
        {
            return Ok(None);
        }
        let part = Bytes::from(part);
        let continued = incomplete.map(|time: LogTime| (time, part.clone()));
        let Some((time, text)) = continued.or_else(|| split_time(&part)) else {
            // The kubelet writes its errors between the lines, for example after a container was removed.
            let error = String::from_utf8_lossy(&part);
            tracing::debug!(%error, "kubelet cannot read the rest of a log");
            return Ok(None);
        };
        let incomplete = (!text.ends_with(b"\n")).then_some(time);
        Ok(Some(((time, text), (log, incomplete))))
    });
    parts.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the agent kept a whole line in memory, whatever its length.
    #[tokio::test]
    async fn long_line_is_read_in_parts() {
        let long = "x".repeat(100_000) + "\n";
        let log = format!("2026-01-31T09:15:00.5Z {long}rpc error: no such container");
        let parts = split(futures::io::Cursor::new(log)).map(|part| part.unwrap().1);
        let parts: Vec<Bytes> = parts.collect().await;
        assert!(parts.len() == 2 && parts.concat() == long.as_bytes());
    }
}
