//! Reads the logs of sessions from the engine.

use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures::stream::StreamExt as _;
use regent_runtime::exec::LogStream;
use regent_runtime::{Generation, RuntimeError};
use regent_types::stream::LogRequest;
use regent_types::{LogTime, SessionName};

use crate::backend::Backend;
use crate::error::message;

impl Backend {
    /// Reads the log of a session's container.
    pub(crate) async fn logs(
        &self,
        session: &SessionName,
        generation: Generation,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let container = self.container(session, generation).await?;
        let tail = request.tail.map_or("all".to_owned(), |tail| tail.to_string());
        let seconds = request.since.map_or(0, |since| since.unix_seconds());
        let options = LogsOptionsBuilder::new()
            .follow(request.follow)
            .stdout(true)
            .stderr(true)
            .timestamps(true)
            .since(i32::try_from(seconds).unwrap_or(i32::MAX))
            .tail(&tail)
            .build();
        let lines = self.docker.logs(&container.id, Some(options));
        // The engine ignores fractions of a second.
        let since = request.since;
        let lines = lines.filter_map(move |line| {
            let line = match line {
                Ok(output) => {
                    let bytes = LogOutput::into_bytes(output);
                    let is_earlier = LogTime::of_line(&bytes).is_some_and(|time| Some(time) < since);
                    (!is_earlier).then_some(Ok(bytes))
                }
                Err(error) => Some(Err(std::io::Error::other(message(&error)))),
            };
            std::future::ready(line)
        });
        Ok(lines.boxed())
    }
}
