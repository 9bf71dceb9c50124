//! Event streams that survive the loss of a node.
//!
//! Invariant: after the first connection, no event is missed or repeated, whichever node continues the stream. Each
//! reconnect sends the last id that it received, with an event or alone. Before the first one, a stream of new events
//! sends the revision at which it began, and a stream that begins with the current state starts again.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use regent_dial::Backoff;
use regent_types::cluster::INDEX_HEADER;
use regent_types::event::Event;
use regent_types::{Code, Problem};

use crate::request::ApiRequest;
use crate::sse::Parser;
use crate::{Client, Error};

/// Timeout of a silent connection. Nodes send a comment at least every 15 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum delay before the first reconnect. Doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay before later reconnects.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// First event of a stream that is opened without the id of an earlier event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartAt {
    /// The next event after the revision in the response headers.
    NewEvents,
    /// An event that contains the current state.
    CurrentState,
}

struct EventStream {
    client: Client,
    request: ApiRequest,
    start_at: StartAt,
    last_id: Option<String>,
    server: usize,
    /// Number of consecutive servers that did not answer.
    unreachable_servers: usize,
    backoff: Backoff,
    connection: Option<(BoxStream<'static, reqwest::Result<Vec<u8>>>, Parser)>,
    received: VecDeque<Event>,
    /// True after a permanent error.
    is_finished: bool,
    /// Permanent error to return after the received events.
    final_error: Option<Error>,
}

/// Opens a stream of events, starting after the event with the id `after`. The stream reconnects automatically and
/// ends after a permanent error.
pub(crate) fn open(
    client: &Client,
    request: ApiRequest,
    start_at: StartAt,
    after: Option<String>,
) -> BoxStream<'static, Result<Event, Error>> {
    let stream = EventStream {
        server: client.preferred(),
        unreachable_servers: 0,
        client: client.clone(),
        request,
        start_at,
        last_id: after,
        backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
        connection: None,
        received: VecDeque::new(),
        is_finished: false,
        final_error: None,
    };
    stream::unfold(stream, |mut stream| async move {
        Some((stream.next().await?, stream))
    })
    .boxed()
}

impl EventStream {
    async fn next(&mut self) -> Option<Result<Event, Error>> {
        loop {
            if let Some(event) = self.received.pop_front() {
                return Some(Ok(event));
            }
            if self.is_finished {
                return self.final_error.take().map(Err);
            }
            if self.connection.is_none()
                && let Err(error) = self.connect().await
            {
                self.server += 1;
                if !error.is_retryable() {
                    self.is_finished = true;
                    return Some(Err(error));
                }
                tracing::debug!(%error, "failed to open event stream; trying the next server");
                if matches!(error, Error::Unreachable { .. }) {
                    self.unreachable_servers += 1;
                    if self.unreachable_servers == self.client.server_count() {
                        tracing::warn!(%error, "no node answers; retrying");
                    }
                }
                tokio::time::sleep(self.backoff.next_delay()).await;
                continue;
            }
            if let Err(error) = self.receive().await {
                self.is_finished = true;
                self.final_error = Some(error);
            }
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        let response = self
            .client
            .open_stream(&self.request, self.server, self.last_id.as_deref())
            .await?;
        if self.last_id.is_none() && self.start_at == StartAt::NewEvents {
            // Continues after the last possible event of the revision at which the stream began.
            let revision = response
                .headers()
                .get(INDEX_HEADER)
                .and_then(|value| value.to_str().ok());
            self.last_id = revision.map(|revision| format!("{revision}.{}", u32::MAX));
        }
        let chunks = response.bytes_stream().map(|chunk| chunk.map(Vec::from)).boxed();
        self.connection = Some((chunks, Parser::default()));
        self.unreachable_servers = 0;
        Ok(())
    }

    /// Receives the next events, or closes the connection if it ended. Returns permanent errors only.
    async fn receive(&mut self) -> Result<(), Error> {
        let Some((chunks, parser)) = &mut self.connection else {
            return Ok(());
        };
        let chunk = match tokio::time::timeout(SILENCE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            ended => {
                tracing::debug!(?ended, "event stream ended; trying the next server");
                self.connection = None;
                self.server += 1;
                tokio::time::sleep(self.backoff.next_delay()).await;
                return Ok(());
            }
        };
        self.backoff.reset();
        let server = || self.client.server_name(self.server);
        let messages = parser.feed(&chunk).map_err(|_| Error::UnexpectedResponse {
            server: server(),
            status: 200,
            body: "the stream contains an event that is too large".to_owned(),
        })?;
        for message in messages {
            let Some(data) = message.data else {
                self.last_id = message.id;
                continue;
            };
            if message.kind.as_deref() == Some("gone") {
                return Err(Error::Problem(Box::new(Problem::new(Code::Gone, data))));
            }
            let event: Event = serde_json::from_str(&data).map_err(|source| Error::InvalidResponse {
                server: server(),
                source,
            })?;
            self.last_id = Some(event.id.clone());
            self.received.push_back(event);
        }
        Ok(())
    }
}
