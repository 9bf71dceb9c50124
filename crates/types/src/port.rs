//! Ports of sessions, and the protocols that their programs speak.

use serde::{Deserialize, Serialize};

use crate::lenient;

/// A port of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionPort {
    /// Name of the port; may be empty.
    pub name: String,
    /// Port number inside the session.
    pub container_port: u16,
    /// Transport protocol, such as `TCP`.
    pub protocol: String,
    /// Protocol that the program speaks on this port.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub app_protocol: AppProtocol,
    /// Label of its button; absent if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// A program that its command requires, and that the session lacked at its last start or wake. Do not offer such a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_program: Option<String>,
}

/// Protocol that a program speaks on a port: `http`, `https` or `tcp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum AppProtocol {
    /// HTTP/1, including WebSocket connections.
    #[default]
    Http,
    /// HTTP/1 over TLS. Any certificate is accepted, because the agent connects inside the session.
    Https,
    /// Any other protocol. Browsers cannot open the port; `port-forward` can.
    Tcp,
}

impl AppProtocol {
    /// Returns its name in manifests.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Tcp => "tcp",
        }
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl lenient::Fallback for AppProtocol {
    const UNKNOWN: Self = Self::Tcp;
}
