//! Replaces `traces.rs` in builds without the feature `otlp`. `--otlp-endpoint` is then an error.

use tracing_subscriber::layer::Identity;

use crate::otlp_endpoint::{OtlpEndpoint, check_support};

/// Has no values, because this build exports no traces.
pub(crate) enum Traces {}

impl Traces {
    pub(crate) fn start(endpoint: Option<&OtlpEndpoint>, _: &str, _: String) -> anyhow::Result<Option<Self>> {
        check_support(endpoint)?;
        Ok(None)
    }

    pub(crate) fn layer(&self) -> Identity {
        match *self {}
    }

    pub(crate) fn shut_down(self) {
        match self {}
    }
}
