//! Parses the setting `node-id`: a number, or `from-hostname`.
//!
//! `from-hostname` lets all nodes run the same command where only their host names differ, as in a Kubernetes
//! `StatefulSet`. It is resolved while parsing, so the rest of the code sees a plain ID.

use regent_types::NodeId;
use serde::{Deserialize, Deserializer};

const FROM_HOSTNAME: &str = "from-hostname";

/// Parses the value of the flag.
pub(crate) fn parse(text: &str) -> Result<NodeId, String> {
    if text == FROM_HOSTNAME {
        from_hostname(&rustix::system::uname().nodename().to_string_lossy())
    } else {
        text.parse()
            .map_err(|error| format!("{text:?} is neither a number nor {FROM_HOSTNAME}: {error}"))
    }
}

/// Parses the value in a configuration file or an environment variable.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<NodeId>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a number or from-hostname")]
    enum Form {
        Number(u64),
        Text(String),
    }
    match Form::deserialize(deserializer)? {
        Form::Number(id) => Ok(Some(NodeId(id))),
        Form::Text(text) => parse(&text).map(Some).map_err(serde::de::Error::custom),
    }
}

/// Returns the number at the end of the host name plus one: hosts are numbered from 0, nodes from 1.
fn from_hostname(name: &str) -> Result<NodeId, String> {
    let label = name.split('.').next().unwrap_or_default();
    let digits = label.len() - label.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    label[label.len() - digits..]
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_add(1))
        .map(NodeId)
        .ok_or_else(|| {
            format!(
                "{FROM_HOSTNAME} requires a host name that ends with a number, such as regent-0; this host is named \
                 {name:?}"
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_0_runs_node_1() {
        assert_eq!(from_hostname("regent-0"), Ok(NodeId(1)));
        assert_eq!(from_hostname("regent-12.regent.default.svc"), Ok(NodeId(13)));
        assert_eq!(parse("3"), Ok(NodeId(3)));
    }

    #[test]
    fn error_shows_a_host_name_without_number() {
        for name in ["", "regent", "regent-.7", "regent-18446744073709551615"] {
            let error = from_hostname(name).unwrap_err();
            assert!(error.contains(&format!("{name:?}")), "{error}");
        }
        assert!(parse("from-host").unwrap_err().contains(FROM_HOSTNAME));
    }
}
