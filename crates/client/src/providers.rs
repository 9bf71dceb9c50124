//! Calls for identity providers, and for the sign-in through them.

#[cfg(doc)]
use regent_types::Code;
use regent_types::ProviderName;
use regent_types::auth::LoginResponse;
use regent_types::provider::{
    BeginDeviceLogin, DeviceLogin, DeviceLoginPending, IdentityProvider, IdentityProviderList, JwtLogin,
    LinkAccounts, LinkedAccounts, PollDeviceLogin, ProviderSpec, ProviderTest, SignInProviderList,
    TestProvider,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error};

/// Result of [`Client::poll_device_login`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum DevicePoll<T = LoginResponse> {
    /// The user has confirmed the code.
    Done(Box<T>),
    /// The user has not answered yet.
    Pending(DeviceLoginPending),
}

impl Client {
    /// Exchanges a JWT of an identity provider for an API token that is valid for one hour.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if the JWT is invalid or matches no rule; [`Code::ProviderUnreachable`].
    pub async fn login_with_jwt(&self, jwt: &str) -> Result<LoginResponse, Error> {
        let body = JwtLogin { jwt: jwt.to_owned() };
        self.fetch(sign_in(["auth", "jwt"], &body)).await
    }

    /// Returns the providers through which people can sign in. Needs no token.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn sign_in_providers(&self) -> Result<SignInProviderList, Error> {
        self.fetch(ApiRequest::get(["auth", "providers"])).await
    }

    /// Begins a sign-in that the user confirms in a browser. Continue with [`Client::poll_device_login`].
    ///
    /// # Errors
    /// [`Code::ProviderNotFound`]; [`Code::ProviderUnreachable`].
    pub async fn begin_device_login(&self, provider: &ProviderName) -> Result<DeviceLogin, Error> {
        let body = BeginDeviceLogin {
            provider: provider.clone(),
            skip_offline_access: false,
        };
        self.begin_device_login_with(&body).await
    }

    /// Like [`Client::begin_device_login`], with all options.
    ///
    /// # Errors
    /// The same.
    pub async fn begin_device_login_with(&self, body: &BeginDeviceLogin) -> Result<DeviceLogin, Error> {
        self.fetch(sign_in(["auth", "device"], body)).await
    }

    /// Asks once whether the user has confirmed the sign-in.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if the sign-in was denied or has expired; [`Code::ProviderUnreachable`].
    pub async fn poll_device_login(
        &self,
        provider: &ProviderName,
        device_code: &str,
    ) -> Result<DevicePoll, Error> {
        let body = PollDeviceLogin {
            provider: provider.clone(),
            device_code: device_code.to_owned(),
        };
        self.fetch(sign_in(["auth", "device", "token"], &body)).await
    }

    /// Creates or replaces an identity provider. Settings from a response replace only the revision that they are a copy of, and
    /// keep the settings of newer versions.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::InvalidRequest`] with the invalid field; [`Code::Changed`] or
    /// [`Code::ProviderNotFound`] for an outdated copy.
    pub async fn apply_provider(
        &self,
        name: &ProviderName,
        spec: &ProviderSpec,
    ) -> Result<IdentityProvider, Error> {
        let settings = spec
            .to_json()
            .map_err(|error| Error::Configuration(error.to_string()))?;
        self.apply_provider_settings(name, &settings).await
    }

    /// Like [`Client::apply_provider`], for settings that only the node interprets.
    ///
    /// # Errors
    /// Those of [`Client::apply_provider`].
    pub async fn apply_provider_settings(
        &self,
        name: &ProviderName,
        settings: &Value,
    ) -> Result<IdentityProvider, Error> {
        let request = ApiRequest::put(["identity-providers", name.as_str()]);
        self.fetch(request.based_on(&settings["revision"]).body(settings))
            .await
    }

    /// Returns all identity providers.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn providers(&self) -> Result<IdentityProviderList, Error> {
        self.fetch(ApiRequest::get(["identity-providers"])).await
    }

    /// Returns an identity provider.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::ProviderNotFound`].
    pub async fn provider(&self, name: &ProviderName) -> Result<IdentityProvider, Error> {
        self.fetch(ApiRequest::get(["identity-providers", name.as_str()]))
            .await
    }

    /// Returns the result that a sign-in would have, and creates nothing. Only a device code can be pending.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::ProviderNotFound`].
    pub async fn test_provider(
        &self,
        name: &ProviderName,
        body: &TestProvider,
    ) -> Result<DevicePoll<ProviderTest>, Error> {
        self.fetch(sign_in(["identity-providers", name.as_str(), "test"], body))
            .await
    }

    /// Links users to accounts at a provider, and revokes their tokens.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::ProviderNotFound`]; [`Code::UserNotFound`].
    pub async fn link_accounts(
        &self,
        name: &ProviderName,
        body: &LinkAccounts,
    ) -> Result<LinkedAccounts, Error> {
        self.fetch(ApiRequest::post(["identity-providers", name.as_str(), "link"]).body(body))
            .await
    }

    /// Deletes an identity provider and revokes the tokens of its users.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::ProviderNotFound`].
    pub async fn delete_provider(&self, name: &ProviderName) -> Result<(), Error> {
        self.send(ApiRequest::delete(["identity-providers", name.as_str()]))
            .await
            .map(drop)
    }
}

/// Returns a request of a sign-in. A retry may create a second token, which is harmless: it expires like the first.
fn sign_in<const N: usize>(path: [&str; N], body: &impl Serialize) -> ApiRequest {
    ApiRequest::post(path)
        .body(body)
        .retry_policy(RetryPolicy::Idempotent)
}
