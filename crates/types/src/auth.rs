//! REST bodies of `/auth`, `/users` and `/tokens`. Types that contain passwords or token secrets hide all fields in
//! `Debug`, so that no log shows them.

use std::collections::BTreeMap;

use crate::agent::Senders;
use serde::{Deserialize, Serialize};

use crate::lenient::{self, Fallback};
use crate::session::present;
use crate::{AgentId, Cpu, Memory, ProviderName, Time, TokenId, UserId, UserName};

/// Role of a caller. `operator` includes the permissions of `user`; `admin` includes all permissions. `agent` is the
/// role of agent tokens, which act for one agent only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A role of a newer version, which counts as the lowest. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
    /// Registers and connects one agent, reports its sessions and holds leases.
    Agent,
    /// Manages the user's own sessions and leases; reads templates.
    User,
    /// Manages all sessions, agents, commands, templates and leases; transfers the cluster leadership.
    Operator,
    /// Also manages users and cluster members.
    Admin,
}

impl Fallback for Role {
    const UNKNOWN: Self = Self::Unknown;
}

impl Role {
    /// Returns the JSON value of the role.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Agent => "agent",
            Self::User => "user",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

/// Quota of a user: upper limits for the sum over all sessions of the user. Sessions count until they are `terminated`,
/// `failed` or `lost`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Quota {
    /// Maximum number of sessions that are not stopped [default: 1000 for the role `user`, no limit for other roles].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u32>,
    /// Maximum of reserved CPU [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Maximum memory [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Maximum disk space. Sessions count with their limits, also ended ones that keep a temporary home. Homes without a session
    /// count with their sizes [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Memory>,
    /// Maximum number of GPUs [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<u32>,
}

/// Change of a quota. A missing field keeps its limit, and `null` removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PatchQuota {
    /// Number of sessions.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    pub sessions: Option<Option<u32>>,
    /// Reserved CPU.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Cpu>))]
    pub cpu: Option<Option<Cpu>>,
    /// Memory.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Memory>))]
    pub memory: Option<Option<Memory>>,
    /// Disk space.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Memory>))]
    pub disk: Option<Option<Memory>>,
    /// Number of GPUs.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    pub gpu: Option<Option<u32>>,
}

impl PatchQuota {
    /// Returns a quota with this change.
    pub fn applied_to(self, quota: Quota) -> Quota {
        Quota {
            sessions: self.sessions.unwrap_or(quota.sessions),
            cpu: self.cpu.unwrap_or(quota.cpu),
            memory: self.memory.unwrap_or(quota.memory),
            disk: self.disk.unwrap_or(quota.disk),
            gpu: self.gpu.unwrap_or(quota.gpu),
        }
    }
}

/// A user account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// Unique name.
    pub username: UserName,
    /// Unique id. If a user is deleted and created again under the same name, the new user has another id.
    #[serde(default)]
    pub id: UserId,
    /// Role of the user.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub role: Role,
    /// Groups, in alphabetical order. Those from an identity provider are named `PROVIDER:GROUP`.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Identity provider through which the user signs in. Such a user has no password. `null` for local users.
    #[serde(default)]
    pub provider: Option<ProviderName>,
    /// Id of the account at that provider: the claim `sub`. Empty while the user waits to be linked by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Highest role that the rules of that provider can give the user, if an admin has limited it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_role: Option<String>,
    /// Name of the person, from that provider. Neither unique nor verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// Limits for the sessions of the user.
    pub quota: Quota,
    /// Part of `quota` that was set for this user. The rest comes from the default quota.
    #[serde(default)]
    pub own_quota: Quota,
    /// Resources reserved by the sessions of the user.
    pub used: crate::agent::AllocatedResources,
    /// Time of creation.
    pub created_at: Time,
}

/// Response to `GET /users`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct UserList {
    /// Users on this page, in alphabetical order.
    pub users: Vec<User>,
    /// Number of users on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Body of `POST /users`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CreateUser {
    /// Unique name.
    pub username: UserName,
    /// Password of 8 to 256 characters [default: none]. A user without one cannot log in, and gets its tokens from an admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Role of the user: `user`, `operator` or `admin` [default: `user`].
    #[serde(default = "user_role")]
    pub role: Role,
    /// Limits for the sessions of the user [default: no limits].
    #[serde(default)]
    pub quota: Quota,
}

fn user_role() -> Role {
    Role::User
}

/// Body of `PUT /users/{name}/role`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRole {
    /// New role: `user`, `operator` or `admin`.
    pub role: Role,
}

/// Body of `PUT /users/{name}/groups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetGroups {
    /// All groups of the user: up to 128 names without `:`.
    pub groups: Vec<String>,
}

/// Header of `POST /agents/{id}/token` with the SHA-256 of a secret that the caller has generated.
pub const TOKEN_HASH_HEADER: &str = "x-regent-token-hash";

/// Body of `PATCH /users/{name}`. A missing field keeps its value.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PatchUser {
    /// New role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Limits to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<PatchQuota>,
    /// New password of another user, of 8 to 256 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

/// Body of `PUT /users/{name}/password`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetPassword {
    /// New password of 8 to 256 characters.
    pub password: String,
    /// Current password. Required if users change their own password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_password: Option<String>,
    /// Revoke all API tokens of the user. By default only tokens from logins are revoked, together with the tokens
    /// created with them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoke_tokens: bool,
}

/// Body of `POST /auth/login`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Login {
    /// Name of the user.
    pub username: String,
    /// Password of the user.
    pub password: String,
    /// Also return a `renewalSecret`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renewable: bool,
}

/// Body of `POST /auth/renew`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct RenewLogin {
    /// API token of the login. It may have expired up to seven days ago.
    pub token: String,
    /// Secret from the login, or from its last renewal.
    pub renewal_secret: String,
    /// Keep the current expiry, and make it final.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
}

/// Response to `POST /auth/login`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LoginResponse {
    /// API token. Send it as `Authorization: Bearer TOKEN`.
    pub token: String,
    /// Time at which the token expires, 24 hours after the login or its renewal.
    pub expires_at: Time,
    /// User who logged in.
    pub user: User,
    /// Secret for the next `POST /auth/renew`; absent if the login cannot be renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal_secret: Option<String>,
}

/// Body of `POST /tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CreateToken {
    /// User that the token authenticates [default: the caller]. Cannot be combined with `join`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Create a join token, which admits one new node or agent. Value: `node`, `agent:ID`, or `agent:PREFIX*` for any
    /// agent id with this prefix. `node-replacing:NAME` and `agent-replacing:NAME` also remove a dead machine, and `console` is
    /// for `POST /auth/link`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// Number of agents that a join token for `agent:PREFIX*` admits, up to 1,000 [default: 1].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// Labels that each agent gets which a join token for `agent:` admits. They count as an operator's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Senders that each such agent gets. The users must exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub senders: Option<Senders>,
    /// Description of up to 256 bytes, shown in lists.
    #[serde(default)]
    pub description: String,
    /// Lifetime of the token, up to 366 days [default: no expiry]. Required for join tokens, up to 24 hours. A token
    /// of a user expires and is revoked with the token of this request, unless it is `permanent`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<crate::duration::HumanDuration>,
    /// Let the token outlive the token of this request, such as for a service. Requires the role operator, and a local user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
}

/// An API token. Only the response that creates the token contains its secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ApiToken {
    /// Id of the token; not a secret.
    pub id: TokenId,
    /// Secret of the token, present only in the response that creates it. It cannot be retrieved later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The same secret with the URLs and the CA of the cluster, for `regent join`. Present only for a join token, and only if the
    /// nodes issue their own certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_token: Option<String>,
    /// User that the token authenticates; absent for tokens of agents and join tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Agent that the token authenticates; absent for other tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_id: Option<AgentId>,
    /// Scope of a join token, such as `node` or `agent:ID`; absent for other tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// Number of agents that a join token for agents still admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// Labels that a join token gives to its agents.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Senders that a join token gives to its agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub senders: Option<Senders>,
    /// Role that the token grants; absent for a join token, whose rights follow from `join`.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "lenient::or_unknown"
    )]
    pub role: Option<Role>,
    /// Description given at creation.
    pub description: String,
    /// User who has created the token, or the join token for which it was exchanged. That user may have been deleted. Absent for logins
    /// and other tokens from the cluster itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<UserName>,
    /// Time of creation.
    pub created_at: Time,
    /// Time at which the token expires; `null` if it does not expire.
    pub expires_at: Option<Time>,
}

/// Response to `GET /tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct TokenList {
    /// Tokens on this page, sorted by id.
    pub tokens: Vec<ApiToken>,
    /// Number of matching tokens on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

macro_rules! redacted_debug {
    ($($name:ident),*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!(stringify!($name), " { .. }"))
            }
        }
    )*};
}
pub(crate) use redacted_debug;

redacted_debug!(
    CreateUser,
    PatchUser,
    SetPassword,
    Login,
    RenewLogin,
    LoginResponse,
    ApiToken,
    TokenList
);
