//! Reads the logs of sessions, and saves them before their pods are removed.

use futures::io::AsyncBufReadExt as _;
use futures::stream::{self, StreamExt as _};
use kube::api::LogParams;
use regent_runtime::exec::LogStream;
use regent_runtime::saved_logs::{MAX_SAVED_LINES, SavedLogs};
use regent_runtime::{Generation, RuntimeError};
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};

use crate::api::ApiError;
use crate::backend::Backend;
use crate::names::CONTAINER;
use crate::record::SessionPhase;

impl Backend {
    /// Reads the log of the pod of a session.
    pub(crate) async fn logs(
        &self,
        session: &SessionName,
        generation: Generation,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let workload = self.existing_workload(session, generation).await?;
        // The log of an exited program is saved. Its pod is being removed, and would repeat those lines.
        let has_exited = matches!(workload.record.phase, SessionPhase::Exited(_));
        let pod = workload
            .current_pod()
            .filter(|_| !has_exited)
            .ok_or_else(|| RuntimeError::NotFound {
                session: session.clone(),
            })?;
        let log = self.pod_log(&pod.name, request, false).await;
        log.map_err(|error| error.with_context(format!("cannot read the log of pod {}", pod.name)))
    }

    /// Saves the log of an exited program, because its pod is about to be removed.
    pub(crate) async fn save_log(&self, session: &SessionName, generation: Generation, pod: &str) {
        let request = LogRequest {
            tail: Some(MAX_SAVED_LINES),
            ..LogRequest::default()
        };
        // If Kubernetes has already restarted the container, the log of the program is the previous one. The kubelet may have
        // removed that, which looks like an empty log.
        for previous in [true, false] {
            let mut log = Vec::new();
            match self.pod_log(pod, &request, previous).await {
                Ok(mut lines) => {
                    while let Some(Ok(line)) = lines.next().await {
                        log.extend_from_slice(&line);
                    }
                }
                Err(_) if previous => {}
                Err(error) => tracing::warn!(%session, %error, "failed to save the log of a session"),
            }
            if !log.is_empty() {
                return SavedLogs::new(&self.options.data)
                    .save(session, generation, log)
                    .await;
            }
        }
    }

    async fn pod_log(&self, pod: &str, request: &LogRequest, previous: bool) -> Result<LogStream, ApiError> {
        let params = LogParams {
            container: Some(CONTAINER.to_owned()),
            follow: request.follow,
            previous,
            since_time: request.since.and_then(|since| {
                // kube rounds to the nearest second, which may be after the wanted lines.
                let (second, _) = since.as_str().split_once('.')?;
                format!("{second}Z").parse().ok()
            }),
            tail_lines: request.tail.map(|tail| i64::try_from(tail).unwrap_or(i64::MAX)),
            timestamps: true,
            ..LogParams::default()
        };
        let log = self.client.log(pod, &params).await?;
        // The API server ignores fractions of a second.
        let since = request.since;
        let lines = stream::unfold(log, move |mut log| async move {
            loop {
                let mut line = Vec::new();
                match log.read_until(b'\n', &mut line).await {
                    Ok(0) => return None,
                    Ok(_) => {
                        let Some((time, line)) = with_log_time(&line) else {
                            let error = String::from_utf8_lossy(&line);
                            tracing::debug!(%error, "kubelet cannot read the rest of a log");
                            return None;
                        };
                        if since.is_none_or(|since| time >= since) {
                            return Some((Ok(line.into()), log));
                        }
                    }
                    Err(error) => return Some((Err(error), log)),
                }
            }
        });
        Ok(lines.boxed())
    }
}

/// Converts the time at the start of a line. Container engines omit trailing zeros, and may use the time zone of the node.
/// Returns `None` for an error of the kubelet, which writes it between the lines, for example after a container was removed.
fn with_log_time(line: &[u8]) -> Option<(LogTime, Vec<u8>)> {
    let end = line.iter().position(|byte| *byte == b' ')?;
    let time: LogTime = std::str::from_utf8(&line[..end]).ok()?.parse().ok()?;
    Some((time, [time.as_str().as_bytes(), &line[end..]].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_lines_have_one_format() {
        let (time, line) = with_log_time(b"2026-01-31T09:15:00.5+01:00 a b\n").unwrap();
        assert_eq!(line, b"2026-01-31T08:15:00.500000000Z a b\n");
        assert_eq!(Some(time), LogTime::of_line(&line));
        assert_eq!(with_log_time(b"rpc error: no such container"), None);
    }
}
