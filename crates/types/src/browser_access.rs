//! REST bodies of `/cluster/browser-access`: the names and the certificate under which browsers reach the cluster.

use serde::{Deserialize, Serialize};

use crate::Time;
use crate::duration::HumanDuration;
use crate::keys::CertificateWithKey;
use crate::lenient::{self, Fallback};

/// Body of `PUT /cluster/browser-access`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetBrowserAccess {
    /// URL of the web console, without a path, such as `https://regent.example.org`.
    pub console_url: String,
    /// Domain under which each session has a host name. Sessions use the scheme and port of the console.
    pub session_domain: String,
    /// Source of the certificate.
    pub source: CertificateSource,
    /// The certificate, for the source `own`.
    pub certificate: Option<CertificateWithKey>,
    /// The ACME service, for the source `acme`.
    pub acme: Option<AcmeSettings>,
}

/// Source of the certificate for browsers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CertificateSource {
    /// An admin provides and renews it.
    Own,
    /// The cluster orders and renews it with ACME (RFC 8555).
    Acme,
    /// The cluster signs it with a CA that is valid only for these names. Each browser has to trust that CA.
    Trial,
    /// A reverse proxy has it.
    External,
}

impl Fallback for CertificateSource {
    const UNKNOWN: Self = Self::External;
}

impl CertificateSource {
    /// Returns the name used by the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Acme => "acme",
            Self::Trial => "trial",
            Self::External => "external",
        }
    }
}

/// An ACME service. Setting it accepts its terms of service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AcmeSettings {
    /// `https` URL of its directory.
    pub directory: String,
    /// Contact address of the account.
    pub email: String,
    /// CA of the service's own HTTPS certificate, in PEM format [default: the trust store of each node].
    pub ca: Option<String>,
    /// Time after which all name servers have a new record, up to 15 minutes.
    pub dns_delay: HumanDuration,
}

/// Response of `/cluster/browser-access`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct BrowserAccess {
    /// URL of the web console.
    pub console_url: String,
    /// Domain of the sessions.
    pub session_domain: String,
    /// Source of the certificate.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub source: CertificateSource,
    /// Expiry of the certificate; `null` if the cluster has none.
    pub expires_at: Option<Time>,
    /// `true` while the cluster is getting a new certificate.
    pub is_renewing: bool,
    /// Reason why the last attempt at that has failed.
    pub error: Option<String>,
    /// Certificate of the CA that browsers must trust with the source `trial`, in PEM format.
    pub trial_ca: Option<String>,
}
