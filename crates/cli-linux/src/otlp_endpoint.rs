//! The setting `--otlp-endpoint`: base URL of an OpenTelemetry collector that accepts OTLP over HTTP.

use std::str::FromStr;

use reqwest::Url;
use serde::{Deserialize, Serialize};

use crate::usage_error::UsageError;

/// Path of traces below a collector's base URL (OTLP 1, "OTLP/HTTP Request").
const TRACES: &str = "/v1/traces";

/// Base URL such as `http://127.0.0.1:4318`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct OtlpEndpoint(String);

/// Rejects the setting if this build cannot export traces.
pub(crate) fn check_support(endpoint: Option<&OtlpEndpoint>) -> Result<(), UsageError> {
    if endpoint.is_none() || cfg!(feature = "otlp") {
        return Ok(());
    }
    Err(UsageError(
        "this binary was built without the export of traces: remove --otlp-endpoint, use a release, or build with \
         `--profile dist --features full`"
            .to_owned(),
    ))
}

#[cfg_attr(not(feature = "otlp"), allow(dead_code))]
impl OtlpEndpoint {
    /// Returns the URL for traces. The setting may already contain its path.
    pub(crate) fn traces(&self) -> String {
        let base = self.0.trim_end_matches('/');
        format!("{}{TRACES}", base.strip_suffix(TRACES).unwrap_or(base))
    }

    pub(crate) fn is_https(&self) -> bool {
        self.0.starts_with("https:")
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for OtlpEndpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let problem = match Url::parse(&regent_dial::with_scheme(text.trim())) {
            Err(_) => "not a URL",
            Ok(url) if !matches!(url.scheme(), "http" | "https") => "not an http or https URL",
            Ok(url) if !url.username().is_empty() || url.password().is_some() => {
                "credentials are visible in the process list; set OTEL_EXPORTER_OTLP_HEADERS instead"
            }
            Ok(url) if url.query().is_some() || url.fragment().is_some() => {
                "query and fragment are not supported"
            }
            Ok(url) => return Ok(Self(url.into())),
        };
        // Text before an @ may contain a password, so do not print it.
        let text = text
            .rsplit_once('@')
            .map_or_else(|| text.to_owned(), |(_, host)| format!("...@{host}"));
        Err(format!(
            "invalid OTLP endpoint {text:?}: {problem}; example: http://127.0.0.1:4318"
        ))
    }
}

impl TryFrom<String> for OtlpEndpoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traces_url_is_below_the_base_url() {
        for (text, traces) in [
            ("http://127.0.0.1:4318", "http://127.0.0.1:4318/v1/traces"),
            (" https://otel.example/ ", "https://otel.example/v1/traces"),
            ("collector:4318", "https://collector:4318/v1/traces"),
            ("127.0.0.1:4318", "http://127.0.0.1:4318/v1/traces"),
            ("http://a:1/otlp/", "http://a:1/otlp/v1/traces"),
            ("http://[::1]:1/v1/traces", "http://[::1]:1/v1/traces"),
        ] {
            assert_eq!(text.parse::<OtlpEndpoint>().unwrap().traces(), traces);
        }
    }

    #[test]
    fn error_for_invalid_endpoint_hides_its_password() {
        for (text, problem) in [
            ("", "not a URL"),
            ("grpc://collector:4317", "not an http or https URL"),
            ("http://a:1/?x=y", "query and fragment"),
            ("http://me:secret@a:1", "OTEL_EXPORTER_OTLP_HEADERS"),
            ("http://me:sec/secret@a:1", "not a URL"),
        ] {
            let error = text.parse::<OtlpEndpoint>().unwrap_err();
            assert!(error.contains(problem) && !error.contains("secret"), "{error}");
        }
    }
}
