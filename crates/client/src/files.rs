//! Files of sessions, as tar archives.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
#[cfg(doc)]
use regent_types::Code;
use regent_types::{Problem, SessionName};
use reqwest::header::AUTHORIZATION;
use reqwest::{Body, Method};

use crate::request::ApiRequest;
use crate::{Client, Error};

/// Timeout for the start of a download on one node. A node waits up to 30 s for a session that it wakes.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum size of the result that follows an archive.
const MAX_RESULT_BYTES: usize = 16 << 10;

impl Client {
    /// Downloads a file or folder of a session as a tar archive. The archive is complete only if the stream ends without
    /// an error. Logs a warning for each file that the session has skipped, such as a socket.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session or an unreadable file;
    /// [`Code::WrongState`] if the session has ended; [`Code::FileNotFound`].
    pub async fn download_files(
        &self,
        session: &SessionName,
        path: &str,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        // Finds a node that answers.
        self.session(session).await?;
        let request = files(Method::GET, session, path).query([("result", "true".to_owned())]);
        Ok(without_result(
            self.download_within(&request, START_TIMEOUT).await?,
        ))
    }

    /// Extracts a tar archive into a folder of a session, which is created if it is missing. Replaces files only after the
    /// end of the archive. Does not retry, because the archive is read only once.
    ///
    /// If the archive contains one file or folder with the name `source`, `path` can also be its new name, as with `cp`.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session or a read-only folder;
    /// [`Code::WrongState`] if the session has ended or a file cannot be written; [`Code::InvalidRequest`] for a damaged
    /// archive.
    pub async fn upload_files(
        &self,
        session: &SessionName,
        path: &str,
        source: Option<&str>,
        archive: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    ) -> Result<(), Error> {
        // Finds a node that answers.
        self.session(session).await?;
        let server = self.preferred() % self.server_count();
        let request = files(Method::PUT, session, path).query(source.map(|name| ("source", name.to_owned())));
        let url = request.url(&self.server_url(server))?;
        let mut builder = self.pool.http.put(url).body(Body::wrap_stream(archive));
        if let Some(token) = &self.token {
            builder = builder.header(AUTHORIZATION, token);
        }
        let uploaded = self.successful_response(builder, server).await;
        uploaded.map(drop).map_err(|failure| failure.error)
    }
}

fn files(method: Method, session: &SessionName, path: &str) -> ApiRequest {
    ApiRequest::new(method, ["sessions", session.as_str(), "files"]).query([("path", path.to_owned())])
}

/// Separates an archive from its result, which follows the last NUL byte: a list of notes, or a problem.
fn without_result(
    body: BoxStream<'static, Result<Bytes, Error>>,
) -> BoxStream<'static, Result<Bytes, Error>> {
    let broken = || Error::Program("the connection to the node broke during the download".to_owned());
    let pieces = stream::try_unfold((body, BytesMut::new()), move |(mut body, mut held)| async move {
        if let Some(piece) = body.next().await {
            held.extend_from_slice(&piece.map_err(|_| broken())?);
            let end = &held[held.len().saturating_sub(MAX_RESULT_BYTES)..];
            let kept = end.iter().rev().position(|byte| *byte == 0).unwrap_or(end.len());
            let piece = held.split_to(held.len() - kept).freeze();
            return Ok(Some((piece, (body, held))));
        }
        if let Ok(notes) = serde_json::from_slice::<Vec<String>>(&held) {
            for note in notes {
                tracing::warn!("{note}");
            }
            return Ok(None);
        }
        let problem = serde_json::from_slice::<Problem>(&held);
        Err(problem.map_or_else(|_| broken(), |problem| Error::Problem(Box::new(problem))))
    });
    pieces.boxed()
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use regent_types::Code;

    use super::*;

    #[tokio::test]
    async fn result_is_separated_wherever_the_pieces_end() {
        let problem = serde_json::to_string(&Problem::new(Code::Forbidden, "a\0b")).unwrap();
        for (result, expected) in [
            ("[\"note\"]", Ok(b"ab\0c\0".to_vec())),
            (&problem, Err(Some(Code::Forbidden))),
            ("", Err(None)),
        ] {
            for size in [1, 4, 1000] {
                let body = format!("ab\0c\0{result}");
                let pieces: Vec<_> = body.as_bytes().chunks(size).map(Bytes::copy_from_slice).collect();
                let archive = without_result(stream::iter(pieces).map(Ok).boxed());
                let archive = archive.map_ok(Vec::from).try_concat().await;
                assert_eq!(archive.map_err(|error| error.code()), expected);
            }
        }
    }
}
