//! Checks the ports of a template.

use std::collections::BTreeSet;

use regent_node::api::error::{ApiError, Result};
use regent_types::template::{AppProtocol, ManifestPort, ManifestSpec};

/// Entries of `requires`. Each agent looks for those of the templates every few seconds.
const MAX_REQUIRED: usize = 16;
/// Length of one of them in bytes.
const MAX_PROGRAM_BYTES: usize = 255;

/// Rejects ports that are invalid or whose settings contradict each other. The error names the field.
pub(crate) fn check(spec: &ManifestSpec) -> Result<()> {
    let mut seen = BTreeSet::new();
    for (n, port) in spec.ports.iter().enumerate() {
        let invalid =
            |field: &str, message: &str| Err(ApiError::field(format!("spec.ports[{n}].{field}"), message));
        let protocol = if port.is_tcp() {
            "TCP".to_owned()
        } else {
            port.protocol.to_ascii_uppercase()
        };
        if port.container_port == 0 {
            return invalid("containerPort", "must be from 1 to 65535");
        }
        if !["TCP", "UDP", "SCTP"].contains(&&*protocol) {
            return invalid(
                "protocol",
                "must be TCP, UDP or SCTP; for http or https, set `appProtocol`",
            );
        }
        if !seen.insert((port.container_port, protocol)) {
            return invalid("containerPort", "is a duplicate");
        }
        if !port.is_tcp() && port.app_protocol == AppProtocol::Https {
            return invalid("appProtocol", "https requires `protocol: TCP`");
        }
        if port.viewer.is_some() && (!port.is_tcp() || port.app_protocol == AppProtocol::Tcp) {
            return invalid("viewer", "requires a TCP port with `appProtocol` http or https");
        }
        if port.starts_on_demand() && !port.is_tcp() {
            return invalid("command", "requires a TCP port");
        }
        if port.command.first().is_some_and(String::is_empty)
            || port.command.iter().any(|word| word.contains('\0'))
        {
            return invalid("command", "must begin with a program, and contain no NUL byte");
        }
        if !port.requires.is_empty() && !port.starts_on_demand() {
            return invalid(
                "requires",
                "needs a `command`; for the program of the session, use `spec.requires`",
            );
        }
        check_programs(&format!("spec.ports[{n}].requires"), &port.requires)?;
        match &port.host {
            Some(_) if !port.is_tcp() || port.app_protocol == AppProtocol::Tcp => {
                return invalid("host", "requires a TCP port with `appProtocol` http or https");
            }
            Some(host) if !is_host(host) => {
                return invalid(
                    "host",
                    "must be a host name or address with an optional port, such as localhost:9222",
                );
            }
            _ => {}
        }
    }
    let http = spec.health_check.as_ref().and_then(|check| check.http.as_ref());
    let checked = http.and_then(|http| ManifestPort::find(&spec.ports, http.port));
    if checked.is_some_and(|port| port.app_protocol == AppProtocol::Tcp) {
        let message = "refers to a port with `appProtocol: tcp`; use `healthCheck.tcp`, or another port";
        return Err(ApiError::field("spec.healthCheck.http", message));
    }
    let tcp = spec.health_check.as_ref().and_then(|check| check.tcp.as_ref());
    let checked = checked.or_else(|| ManifestPort::find(&spec.ports, tcp?.port));
    if checked.is_some_and(ManifestPort::starts_on_demand) {
        let message =
            "refers to a port with a `command`, which is closed until its first visit; check another port";
        return Err(ApiError::field("spec.healthCheck", message));
    }
    Ok(())
}

/// Checks the list `requires` of a template or of a port.
pub(crate) fn check_programs(field: &str, names: &[String]) -> Result<()> {
    let is_program = |name: &String| {
        (1..=MAX_PROGRAM_BYTES).contains(&name.len())
            && !name.contains(char::is_control)
            && (name.starts_with('/') || !name.contains('/'))
    };
    if names.len() > MAX_REQUIRED || !names.iter().all(is_program) {
        let message = format!("must list at most {MAX_REQUIRED} programs, by name or by absolute path");
        return Err(ApiError::field(field, message));
    }
    Ok(())
}

/// Returns whether the text is a valid `Host` header.
fn is_host(text: &str) -> bool {
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    let name = text.rsplit_once(':').filter(|(_, port)| is_port(port));
    let name = name.map_or(text, |(name, _)| name);
    let address = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    name.contains(':') == address.is_some() && regent_tls::is_host(address.unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the problem of a template with an HTTP check and one port with these fields.
    fn rejection(mut port: Value) -> Option<String> {
        port["containerPort"] = 80.into();
        let spec = json!({"ports": [port], "healthCheck": {"http": {}}});
        let error = check(&serde_json::from_value(spec).unwrap()).err()?;
        Some(json!(error.problem()).to_string())
    }

    #[test]
    fn host_is_a_name_with_an_optional_port() {
        for host in ["localhost", "localhost:9222", "127.0.0.1:80", "[::1]", "[::1]:80"] {
            assert_eq!(rejection(json!({"host": host, "appProtocol": "https"})), None);
        }
        for host in [
            "",
            ":80",
            "a:",
            "a:65536",
            "a b",
            "a\r\nx: y",
            "http://a",
            "a/",
            "u@a",
            "::1",
            "[a]",
            "ä",
        ] {
            assert!(rejection(json!({"host": host})).is_some(), "{host:?}");
        }
    }

    #[test]
    fn contradictions_name_their_field() {
        for (port, field) in [
            (json!({"protocol": "HTTPS"}), "ports[0].protocol"),
            (
                json!({"protocol": "UDP", "appProtocol": "https"}),
                "ports[0].appProtocol",
            ),
            (json!({"appProtocol": "tcp", "host": "a"}), "ports[0].host"),
            (json!({"appProtocol": "tcp"}), "healthCheck.http"),
            (json!({"protocol": "UDP", "command": ["a"]}), "ports[0].command"),
            (json!({"requires": ["a"]}), "ports[0].requires"),
            (
                json!({"command": ["a"], "requires": ["a/b"]}),
                "ports[0].requires",
            ),
            (json!({"command": ["a"]}), "spec.healthCheck"),
        ] {
            assert!(rejection(port).unwrap().contains(field), "{field}");
        }
    }
}
