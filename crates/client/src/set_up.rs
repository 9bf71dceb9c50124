//! Calls that set a cluster up: its machines, its keys and its settings.

use regent_types::Code;
use regent_types::auth::{PatchQuota, Quota};
use regent_types::browser_access::{BrowserAccess, SetBrowserAccess};
use regent_types::keys::ClusterCa;
use regent_types::machine::{JoinCheck, JoinMachine, JoinedMachine};
use reqwest::Method;

use crate::request::{ApiRequest, RetryPolicy};
use crate::waiting::Waiting;
use crate::{Client, Error};

impl Client {
    /// Returns the CA of the cluster, or `None` if the nodes do not issue their own certificates. Needs no token.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn ca(&self) -> Result<Option<ClusterCa>, Error> {
        match self.fetch(ApiRequest::get(["cluster", "ca"])).await {
            Err(error) if error.code() == Some(Code::WrongState) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Writes the current CA of the cluster into this client's CA file, if that has a former one. Returns whether it had.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the file cannot be replaced.
    pub async fn follow_ca_rotation(&self) -> Result<bool, Error> {
        let Some(file) = self.ca_file.clone() else {
            return Ok(false);
        };
        let Some(ca) = self.ca().await? else {
            return Ok(false);
        };
        let written = tokio::task::spawn_blocking(move || regent_tls::follow_rotation(&file, &ca)).await;
        let written = written.map_err(|error| Error::Configuration(error.to_string()))?;
        written.map_err(|error| Error::Configuration(error.to_string()))
    }

    /// Begins a rotation of the keys of the cluster. Fetch the [recovery key](Client::recovery_key) again afterwards.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::WrongState`] if a member is unreachable, or during a rotation.
    pub async fn rotate_keys(&self) -> Result<(), Error> {
        self.send(ApiRequest::post(["cluster", "rotate-keys"]))
            .await
            .map(drop)
    }

    /// Asks one node whether a machine could join. This client must authenticate with a join token, which stays valid.
    ///
    /// # Errors
    /// As [`Client::join_machine`].
    pub async fn check_machine(&self, machine: &JoinMachine) -> Result<JoinCheck, Error> {
        let request = ApiRequest::post(["cluster", "machines", "check"]).body(machine);
        self.fetch(request.retry_policy(RetryPolicy::Idempotent)).await
    }

    /// Adds a machine to the cluster. This client must authenticate with a join token.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if the token is for something else; [`Code::WrongState`] if the machine to replace still answers.
    pub async fn join_machine(&self, machine: &JoinMachine) -> Result<JoinedMachine, Error> {
        let request = ApiRequest::post(["cluster", "machines"]).body(machine);
        self.fetch(request.retry_policy(RetryPolicy::Idempotent)).await
    }

    /// Returns the names and the state of the certificate for browsers.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::WrongState`] if they are not set.
    pub async fn browser_access(&self) -> Result<BrowserAccess, Error> {
        self.fetch(ApiRequest::get(["cluster", "browser-access"])).await
    }

    /// Waits until the certificate for browsers is issued, or its order has failed.
    ///
    /// # Errors
    /// Those of [`Client::browser_access`].
    pub async fn wait_for_browser_certificate(&self) -> Result<BrowserAccess, Error> {
        let has_ended = |access: &BrowserAccess| !access.is_renewing || access.error.is_some();
        Waiting::new(self, ApiRequest::get(["cluster", "browser-access"]))
            .until(has_ended)
            .await
    }

    /// Sets the names and the certificate for browsers.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::InvalidRequest`] if the certificate does not fit.
    pub async fn set_browser_access(&self, settings: &SetBrowserAccess) -> Result<(), Error> {
        self.send(ApiRequest::put(["cluster", "browser-access"]).body(settings))
            .await
            .map(drop)
    }

    /// Removes those settings.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn remove_browser_access(&self) -> Result<(), Error> {
        self.send(ApiRequest::delete(["cluster", "browser-access"]))
            .await
            .map(drop)
    }

    /// Returns the limits of users who have the role `user` and no limit of their own.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn default_quota(&self) -> Result<Quota, Error> {
        self.fetch(ApiRequest::get(["cluster", "default-quota"])).await
    }

    /// Changes some of those limits, and keeps the others.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn patch_default_quota(&self, patch: &PatchQuota) -> Result<(), Error> {
        self.send(ApiRequest::new(Method::PATCH, ["cluster", "default-quota"]).body(patch))
            .await
            .map(drop)
    }

    /// Replaces all of those limits.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn set_default_quota(&self, quota: &Quota) -> Result<(), Error> {
        self.send(ApiRequest::put(["cluster", "default-quota"]).body(quota))
            .await
            .map(drop)
    }
}
