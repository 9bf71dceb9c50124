//! Health checks, which templates define and sessions show.

use serde::{Deserialize, Serialize};

use crate::duration::HumanDuration;

/// Check that the agent repeats while a session runs. If it fails too often in a row, the agent stops the program, which
/// counts as an exit with an error. Requires exactly one of `http`, `tcp` and `command`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HealthCheck {
    /// Passes if a `GET` request is answered with a status from 200 to 399.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpCheck>,
    /// Passes if the port accepts a connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpCheck>,
    /// Passes if this program exits with code 0. It runs inside the session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Time between two checks, from `100ms` to `24h` [default: `10s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<HumanDuration>,
    /// Time after which a check has failed, from `100ms` to `24h` [default: `5s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<HumanDuration>,
    /// Number of failed checks in a row that stop the program, at least 1 [default: 3].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<u32>,
    /// Time after a start or wake in which failures do not count until a check has passed, up to `24h` [default: `60s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_period: Option<HumanDuration>,
}

/// Request of a health check.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HttpCheck {
    /// Path and query, starting with `/` [default: `/`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Port inside the session [default: the first one of the template].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// Connection of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TcpCheck {
    /// Port inside the session [default: the first one of the template].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}
