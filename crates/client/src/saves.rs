//! Calls with which an agent saves and restores homes. Each needs the `key` of the agent's leading connection, and fails with
//! `not_leading` otherwise.

use std::time::Duration;

use bytes::Bytes;
use regent_types::id::FileName;
use regent_types::save::{ConnectionKey, HomeJob, HomeWorkList, JobReport, JobRequest, POLL_SECONDS};
use regent_types::{AgentId, RepositoryId};
use reqwest::Method;

use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error};

/// Time that the transfer of one file may take before another node is tried.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24);

impl Client {
    /// Returns the homes for which an agent has work. Waits for some time while their list has the version `seen`.
    ///
    /// # Errors
    /// `route_not_found` from a node of an older version.
    pub async fn home_work(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        seen: Option<String>,
    ) -> Result<HomeWorkList, Error> {
        let mut request = ApiRequest::get(["agents", agent.as_str(), "homes"]);
        request.connection_key = Some(key);
        request.duration = Duration::from_secs(seen.as_ref().map_or(0, |_| POLL_SECONDS));
        self.fetch(request.query(seen.map(|seen| ("seen", seen)))).await
    }

    /// Returns the job for a home, or `None` if there is none.
    ///
    /// # Errors
    /// `wrong_state` if the home has just left the agent.
    pub async fn home_job(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        home: &JobRequest,
    ) -> Result<Option<HomeJob>, Error> {
        let mut request = ApiRequest::post(["agents", agent.as_str(), "homes", "jobs"]);
        request.connection_key = Some(key);
        self.fetch(request.body(home).retry_policy(RetryPolicy::Idempotent))
            .await
    }

    /// Commits the result of a job.
    ///
    /// # Errors
    /// `wrong_state` if the job is outdated, also because an earlier attempt has committed it.
    pub async fn report_home_job(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        report: &JobReport,
    ) -> Result<(), Error> {
        let mut request = ApiRequest::post(["agents", agent.as_str(), "homes", "reports"]);
        request.connection_key = Some(key);
        self.send(request.body(report).retry_policy(RetryPolicy::Idempotent))
            .await
            .map(drop)
    }

    /// Returns a file of a repository, or the part with this offset and length. The result is empty if the file does not exist.
    ///
    /// # Errors
    /// `not_serving` if the store cannot be reached.
    pub async fn repository_file(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        repository: &RepositoryId,
        name: &FileName,
        range: Option<(u32, u32)>,
    ) -> Result<Vec<u8>, Error> {
        let range =
            range.map(|(offset, length)| [("offset", offset.to_string()), ("length", length.to_string())]);
        Ok(self
            .send(file(Method::GET, agent, key, repository, name).query(range.into_iter().flatten()))
            .await?
            .body)
    }

    /// Adds a file to a repository, durably. An existing file stays as it is.
    ///
    /// # Errors
    /// `wrong_state` if the store is full; `not_serving` if it cannot be reached.
    pub async fn add_repository_file(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        repository: &RepositoryId,
        name: &FileName,
        content: Bytes,
    ) -> Result<(), Error> {
        let mut request = file(Method::PUT, agent, key, repository, name);
        request.body = Some(content);
        request.content_type = "application/octet-stream";
        self.send(request).await.map(drop)
    }

    /// Adds a pack or an index file of its base to a repository, durably and without a transfer.
    ///
    /// # Errors
    /// `file_not_found` if no store has that file; `not_serving` if a store cannot be reached.
    pub async fn take_repository_file(
        &self,
        agent: &AgentId,
        key: ConnectionKey,
        repository: &RepositoryId,
        name: &FileName,
    ) -> Result<(), Error> {
        let mut request = file(Method::PUT, agent, key, repository, name).query([("take", true.to_string())]);
        request.body = Some(Bytes::new());
        request.content_type = "application/octet-stream";
        self.send(request).await.map(drop)
    }
}

fn file(
    method: Method,
    agent: &AgentId,
    key: ConnectionKey,
    repository: &RepositoryId,
    name: &FileName,
) -> ApiRequest {
    let mut request = ApiRequest::new(method, ["agents", agent.as_str(), "homes", "files"]);
    request.connection_key = Some(key);
    request.duration = TRANSFER_TIMEOUT;
    request.query([("repository", repository.to_string()), ("name", name.to_string())])
}
