//! REST bodies of `/identity-providers`, and of the sign-in through a provider under `/auth`. Types that contain
//! secrets hide all fields in `Debug`.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::auth::{Quota, Role, User, redacted_debug};
use crate::lenient::{self, Original};
use crate::{ProviderName, Revision, UserName};

/// Body of `PUT /identity-providers/{name}`. Claims are named directly, such as `email`, or by a JSON pointer, such as
/// `/kubernetes.io/namespace`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ProviderSpec {
    /// Exact value of the claim `iss`. Also the base of the discovery document.
    pub issuer: String,
    /// Values of the claim `aud` that `POST /auth/jwt` accepts. May be empty if `clientId` is set.
    #[serde(default)]
    pub audiences: Vec<String>,
    /// URL of the signing keys [default: from the discovery document].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks_url: Option<String>,
    /// Public signing keys as a JWKS, `{"keys": [...]}`, in place of `jwksUrl`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub keys: Option<Value>,
    /// CA certificates of the provider as PEM text [default: the system trust store].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Claim that names a new user. If it is no valid and free name, the user gets a generated one, such as `jurgen--5f0c11ab`.
    pub user_claim: String,
    /// User names that only this provider gives, such as `*@example.org`. With several providers, only an owner gives a name that a
    /// template or an agent already allows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub owned_names: Vec<String>,
    /// Claim with the groups of a user. They become `PROVIDER:GROUP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
    /// OIDC client id. Enables the sign-in in the console and with `regent login --provider`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// OIDC client secret. Responses never contain it, and a request without it removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Client for the device flow of `regent login`, if the provider requires another one [default: `clientId`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_client_id: Option<String>,
    /// Secret of that client, if it has one. Treated like `clientSecret`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_client_secret: Option<String>,
    /// Scopes besides `openid` [default: those of `profile`, `email` and `groups` that the provider lists, or else the first two].
    /// By default, the device flow also asks for `offline_access`, which most providers require for renewals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<String>>,
    /// Use the claim `email` if the provider does not say whether it is verified. Set it only if users cannot choose their address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_email: bool,
    /// Do not ask the userinfo endpoint for claims that the ID token lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_userinfo: bool,
    /// The first rule that matches gives the role. If none matches, the sign-in fails.
    pub rules: Vec<RoleRule>,
    /// Revision of the provider that these settings are a copy of. `PUT` answers 412 if the provider has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Revision>,
    #[serde(skip)]
    original: Original,
}

impl ProviderSpec {
    /// Returns the body of a request. Settings from a response keep the fields and values that this version does not know.
    ///
    /// # Errors
    /// If a list with such fields was changed.
    pub fn to_json(&self) -> Result<Value, serde_json::Error> {
        self.original.with_edits(self)
    }
}

/// Gives a role to users with certain claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RoleRule {
    /// At least one claim with a text, number or boolean, or a list of alternatives. Each claim must equal its value, or be a
    /// list that contains it. `*` stands for any characters, and `1` equals `"1"`.
    pub claims: BTreeMap<String, Value>,
    /// `user`, `operator` or `admin`.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub role: Role,
    /// Quota of these users from their next sign-in, unless an admin has given them another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
}

/// An identity provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct IdentityProvider {
    /// Unique name.
    pub name: ProviderName,
    /// The fields of `ProviderSpec`, without the client secret.
    #[serde(flatten, deserialize_with = "lenient_spec", serialize_with = "whole_spec")]
    #[cfg_attr(feature = "openapi", schema(schema_with = shown_spec))]
    pub spec: ProviderSpec,
    /// True if a client secret is stored.
    pub has_client_secret: bool,
    /// True if a secret of the device client is stored.
    #[serde(default)]
    pub has_device_client_secret: bool,
}

/// Returns the schema of the settings in a response, which has further fields and no secrets.
#[cfg(feature = "openapi")]
fn shown_spec() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
    use utoipa::openapi::{RefOr, Schema};

    let mut schema = <ProviderSpec as utoipa::PartialSchema>::schema();
    if let RefOr::T(Schema::Object(object)) = &mut schema {
        object.description = None;
        object.additional_properties = None;
        object.properties.retain(|name, _| !name.ends_with("Secret"));
    }
    schema
}

/// Deserializes the settings in a response, which can have fields of newer versions.
fn lenient_spec<'de, D: Deserializer<'de>>(from: D) -> Result<ProviderSpec, D::Error> {
    // Flattening has copied the fields, and with that left the deserializer of the response.
    let received = Value::deserialize(from)?;
    let mut spec: ProviderSpec = lenient::from_value(received.clone()).map_err(D::Error::custom)?;
    spec.original = Original::new(received, &spec).map_err(D::Error::custom)?;
    Ok(spec)
}

fn whole_spec<S: Serializer>(spec: &ProviderSpec, to: S) -> Result<S::Ok, S::Error> {
    spec.original.write(spec, to)
}

/// Response to `GET /identity-providers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IdentityProviderList {
    /// All providers, in alphabetical order.
    pub providers: Vec<IdentityProvider>,
}

/// Body of `POST /identity-providers/{name}/link`. Needs either `user` or `from`. By default, each user keeps its subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LinkAccounts {
    /// Link this user. A local user loses its password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Link all users of this provider, which may be the same or a deleted one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<ProviderName>,
    /// Claim `sub` of the account for `user`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Give each user to the first account that signs in with the same value of `userClaim`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_name: bool,
}

/// Response to `POST /identity-providers/{name}/link`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LinkedAccounts {
    /// Number of users whose account has changed.
    pub linked: u64,
}

/// Body of `POST /identity-providers/{name}/test`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub enum TestProvider {
    /// JWT, as for `POST /auth/jwt`.
    Jwt(String),
    /// Secret from `POST /auth/device`.
    DeviceCode(String),
    /// End of a sign-in that `POST /auth/oidc` has begun.
    Callback(FinishOidcLogin),
}

/// Result that a sign-in would have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ProviderTest {
    /// Claims that have arrived, also those of an invalid JWT.
    pub claims: BTreeMap<String, Value>,
    /// Claims that the settings use, and that are absent or unverified.
    pub missing_claims: Vec<String>,
    /// Index of the first rule that matches, from 0.
    pub rule: Option<usize>,
    /// User after the sign-in. It has the id 0 if it would be new. `null` if the sign-in would fail.
    pub user: Option<User>,
    /// Reason why the sign-in would fail.
    pub refusal: Option<String>,
}

/// Response to `GET /auth/providers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignInProviderList {
    /// Providers with a client id, in alphabetical order.
    pub providers: Vec<SignInProvider>,
}

/// A provider through which people can sign in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignInProvider {
    /// Name of the provider.
    pub name: ProviderName,
}

/// Body of `POST /auth/jwt`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JwtLogin {
    /// JWT that an identity provider has signed.
    pub jwt: String,
}

/// Body of `POST /auth/oidc`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BeginOidcLogin {
    /// Name of the provider.
    pub provider: ProviderName,
    /// Origin of the console: a member or `--console-url`. The browser returns to `ORIGIN/console/callback/PROVIDER`.
    pub origin: String,
}

/// Response to `POST /auth/oidc`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OidcLogin {
    /// Login page of the provider.
    pub url: String,
    /// Secret that the browser keeps until it returns. Valid for one sign-in within ten minutes.
    pub verifier: String,
}

/// Body of `POST /auth/oidc/token`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FinishOidcLogin {
    /// Name of the provider.
    pub provider: ProviderName,
    /// Origin with which the sign-in began.
    pub origin: String,
    /// Secret from `POST /auth/oidc`.
    pub verifier: String,
    /// Parameter `state` of the callback.
    pub state: String,
    /// Parameter `code` of the callback.
    pub code: String,
}

/// Member of the error of a poll, if the provider may admit the user without the scope `offline_access`.
pub const OFFLINE_ACCESS_DENIED: &str = "offlineAccessDenied";

/// Body of `POST /auth/device`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct BeginDeviceLogin {
    /// Name of the provider.
    pub provider: ProviderName,
    /// Leaves out the scope `offline_access`. Set it after a poll has failed with `offlineAccessDenied`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_offline_access: bool,
}

/// Response to `POST /auth/device`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct DeviceLogin {
    /// Secret for `POST /auth/device/token`.
    pub device_code: String,
    /// Code that the user enters at the provider.
    pub user_code: String,
    /// Page on which the user enters the code.
    pub verification_uri: String,
    /// The same page with the code filled in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification_uri_complete: Option<String>,
    /// Time to wait between two polls.
    pub interval_ms: u64,
    /// Time until the codes expire.
    pub expires_in_ms: u64,
}

/// Body of `POST /auth/device/token`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct PollDeviceLogin {
    /// Name of the provider.
    pub provider: ProviderName,
    /// Secret from `POST /auth/device`.
    pub device_code: String,
}

/// Response to `POST /auth/device/token` until the user has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct DeviceLoginPending {
    /// Set if the provider asks to slow down. Wait 5 s longer between polls than before, and at least this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
}

redacted_debug!(
    ProviderSpec,
    TestProvider,
    JwtLogin,
    OidcLogin,
    FinishOidcLogin,
    DeviceLogin,
    PollDeviceLogin
);
