//! Checks addresses that a node advertises to others.
//!
//! `0.0.0.0` and `[::]` are listen addresses only. A machine that connects to one of them reaches itself.

use std::net::IpAddr;

use crate::usage_error::UsageError;

/// Rejects an address or URL that other machines cannot connect to. `hint` says what to change.
pub(crate) fn check(address: &str, hint: &str) -> Result<(), UsageError> {
    let host_port = address.split_once("://").map_or(address, |(_, rest)| rest);
    let host_port = host_port.split('/').next().unwrap_or_default();
    let host = match host_port.strip_prefix('[') {
        Some(v6) => v6.split(']').next(),
        None => host_port.split(':').next(),
    };
    let ip = host.and_then(|host| host.parse::<IpAddr>().ok());
    if ip.is_some_and(|ip| ip.to_canonical().is_unspecified()) {
        return Err(UsageError(format!(
            "other nodes and clients cannot connect to {address}: {hint}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn unspecified_address_in_a_url_is_rejected() {
        assert!(check("http://0.0.0.0:8000/regent", "").is_err());
        assert!(check("http://10.0.0.1:8000/regent", "").is_ok());
    }
}
