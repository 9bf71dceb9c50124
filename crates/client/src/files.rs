//! Files of sessions, as tar archives.

use bytes::Bytes;
use futures::stream::{BoxStream, Stream};
#[cfg(doc)]
use regent_types::Code;
use regent_types::SessionName;
use reqwest::header::AUTHORIZATION;
use reqwest::{Body, Method};

use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Downloads a file or folder of a session as a tar archive.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended;
    /// [`Code::FileNotFound`].
    pub async fn download_files(
        &self,
        session: &SessionName,
        path: &str,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        self.download(&files(Method::GET, session, path)).await
    }

    /// Extracts a tar archive into a folder of a session, which is created if it is missing. Does not retry, because the
    /// archive is read only once.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended.
    pub async fn upload_files(
        &self,
        session: &SessionName,
        path: &str,
        archive: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    ) -> Result<(), Error> {
        // Finds a node that answers.
        self.session(session).await?;
        let server = self.preferred() % self.server_count();
        let url = files(Method::PUT, session, path).url(&self.pool.servers[server])?;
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
