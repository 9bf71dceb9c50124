//! REST bodies of `/secrets`. No response contains a value.

use serde::{Deserialize, Serialize};

use crate::{SecretName, Time, UserName};

/// Selects a list of secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SecretScope {
    /// The secrets of the caller. Only her sessions can refer to them.
    #[default]
    User,
    /// The secrets to which templates can refer. Requires the role operator.
    Templates,
}

impl SecretScope {
    /// Returns the value of the query parameter `scope`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Templates => "templates",
        }
    }
}

/// Body of `PUT /secrets/{name}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[debug("SetSecret(..)")]
pub struct SetSecret {
    /// Text of 1 to 8192 bytes. Of the control characters, it can contain only tabs and line breaks.
    pub value: String,
}

/// A secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Secret {
    /// Name, which is unique for its owner.
    pub name: SecretName,
    /// Owner; absent for a secret of templates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Time at which its value was last set.
    pub updated_at: Time,
}

/// Response to `GET /secrets`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SecretList {
    /// Secrets on this page, sorted by name.
    pub secrets: Vec<Secret>,
    /// Number of secrets on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
