//! Ports that the template of a session lists, with their settings.

use regent_state::record::Session;
use regent_types::Code;
use regent_types::template::{AppProtocol, ManifestPort};
use serde::Deserialize;

use crate::api::error::{ApiError, Result};

/// Part of a manifest. Each request to a session reads it, so the rest is skipped.
#[derive(Deserialize)]
struct Manifest {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    #[serde(default)]
    ports: Vec<ManifestPort>,
}

/// Returns the listed ports of a session.
pub(crate) fn all(session: &Session) -> Vec<ManifestPort> {
    // Validated when the template was created.
    let manifest = serde_json::from_str::<Manifest>(&session.manifest.text);
    manifest.map(|manifest| manifest.spec.ports).unwrap_or_default()
}

/// Returns the settings of a port that a browser requests, if it is listed. Fails if the port does not speak HTTP.
pub(crate) fn for_browser(session: &Session, number: Option<u16>) -> Result<Option<ManifestPort>> {
    match ManifestPort::find(&all(session), number) {
        Some(port) if port.app_protocol == AppProtocol::Tcp => {
            let name = &session.name;
            let number = port.container_port;
            let detail = format!(
                "port {number} has `appProtocol: tcp`, so browsers cannot open it; use `regent session port-forward \
                 {name} {number}`"
            );
            Err(ApiError::new(Code::WrongState, detail))
        }
        port => Ok(port.cloned()),
    }
}
