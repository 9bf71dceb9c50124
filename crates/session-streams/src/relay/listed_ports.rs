//! Ports that the template of a session lists, with their settings.

use regent_node::api::error::{ApiError, Result};
use regent_state::record::Session;
use regent_types::Code;
use regent_types::frame::MISSING_PROGRAMS;
use regent_types::template::{AppProtocol, ManifestPort};
use serde::Deserialize;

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
pub fn all(session: &Session) -> Vec<ManifestPort> {
    // Validated when the template was created.
    let manifest = serde_json::from_str::<Manifest>(&session.manifest.text);
    manifest.map_or_default(|manifest| manifest.spec.ports)
}

/// Returns a program that the command of a port requires, and that the agent has not found in the session.
pub fn missing_program(session: &Session, port: &ManifestPort) -> Option<String> {
    if port.requires.is_empty() {
        return None;
    }
    let metadata: serde_json::Value = serde_json::from_str(&session.metadata).ok()?;
    let missing = metadata[MISSING_PROGRAMS].as_array()?;
    port.requires
        .iter()
        .find(|name| missing.iter().any(|other| other == *name))
        .cloned()
}

/// Returns the port that opens if the user names none: the first page whose programs are installed. `None` is the main port.
pub fn first_offered(session: &Session) -> Option<u16> {
    let ports = all(session);
    missing_program(session, ports.first()?)?;
    let is_page = |port: &ManifestPort| port.is_tcp() && port.app_protocol != AppProtocol::Tcp;
    let offered = ports
        .iter()
        .find(|port| is_page(port) && missing_program(session, port).is_none());
    offered.map(|port| port.container_port)
}

/// Returns the settings of a port that a browser requests, if it is listed. Fails if the port does not speak HTTP.
pub fn for_browser(session: &Session, number: Option<u16>) -> Result<Option<ManifestPort>> {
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
