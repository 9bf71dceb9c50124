//! Plain `GET` requests for diagnostics. Returns responses of any status and format.

use std::time::Duration;

use reqwest::header::AUTHORIZATION;

use crate::{Client, Error};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

impl Client {
    /// Sends `GET` for a path to the first server, without retries. Returns the status and the body, also for error
    /// responses.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the server does not answer.
    pub async fn get_text(&self, path: &str) -> Result<(u16, String), Error> {
        let server = &self.server_url(0);
        let url = server
            .join(path)
            .map_err(|error| Error::Configuration(format!("{path:?} is not a valid URL path: {error}")))?;
        let unreachable = |source| Error::Unreachable {
            servers: vec![server.to_string()],
            maybe_applied: false,
            source,
        };
        let mut request = self.pool.http.get(url).timeout(REQUEST_TIMEOUT);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token);
        }
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status().as_u16();
        Ok((status, response.text().await.map_err(unreachable)?))
    }
}
