//! Reports `REGENT_*` environment variables that Regent does not know, such as misspelled settings.
//!
//! They are no errors: Kubernetes sets `REGENT_...` variables for every Service whose name starts with `regent`.

use crate::agent::config::AgentConfig;
use crate::serve::ServeConfig;
use crate::server::config::ServerConfig;
use crate::settings::{Settings as _, variable};

/// Known variables that are not settings of a service, in lower case and without `REGENT_`. They belong to
/// client commands, builds, tests and the files in `deploy/`, or are set for sessions, actions and programs of `lease hold`.
const OTHER_VARIABLES: [&str; 25] = [
    "url",
    "token",
    "config",
    "console",
    "output",
    "log",
    "log_format",
    "require",
    "rounds",
    "password",
    "session",
    "generation",
    "lease_name",
    "lease_token",
    "action",
    "command_id",
    "sender",
    "attempt",
    "agent",
    "user",
    "fencing_token",
    "cluster",
    "image",
    "port",
    "agent_replicas",
];

/// A setting is suggested if a variable has at most one typo in this many letters.
const LETTERS_PER_TYPO: usize = 4;

/// Logs all unknown `REGENT_*` variables in one warning.
pub(crate) fn warn() {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let unknown = find(names);
    if !unknown.is_empty() {
        tracing::warn!(
            variables = unknown.join(", "),
            "ignoring unknown environment variables"
        );
    }
}

/// Returns the unknown `REGENT_*` variables, each with the most similar setting.
fn find(names: impl Iterator<Item = String>) -> Vec<String> {
    let settings = [ServerConfig::keys(), AgentConfig::keys(), ServeConfig::keys()].concat();
    let unknown = names.filter_map(|name| {
        let key = name.strip_prefix("REGENT_")?.to_ascii_lowercase();
        let setting = key.replace('_', "-");
        // `REGENT_TEST_*` belongs to tests, `REGENT_*_FILES` to the files in `deploy/`.
        let is_known = OTHER_VARIABLES.contains(&key.as_str())
            || settings.contains(&setting.as_str())
            || key.starts_with("test_")
            || key.ends_with("_files");
        if is_known {
            return None;
        }
        let nearest = settings
            .iter()
            .map(|known| (strsim::damerau_levenshtein(known, &setting), known))
            .min()
            .filter(|(typos, _)| typos * LETTERS_PER_TYPO <= setting.len());
        Some(match nearest {
            Some((_, known)) => format!("{name} (did you mean {}?)", variable(known)),
            None => name,
        })
    });
    unknown.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::combine;

    /// Each of these variables, set by Kubernetes, `lease hold` or users, once stopped a node from starting.
    #[test]
    fn unknown_variables_are_ignored_and_reported() {
        let names = [
            "REGENT_HARTBEAT",
            "REGENT_API_PORT_8000_TCP",
            "REGENT_LEASE_NAME",
            "REGENT_AGENT_FILES",
            "REGENT_HEARTBEAT",
            "PATH",
        ];
        assert_eq!(
            find(names.map(str::to_owned).into_iter()),
            [
                "REGENT_HARTBEAT (did you mean REGENT_HEARTBEAT?)",
                "REGENT_API_PORT_8000_TCP"
            ]
        );
        let variables = ["hartbeat", "api_port_8000_tcp", "lease_name"];
        let config = combine::<ServerConfig>(
            None::<figment::providers::Data<figment::providers::Toml>>,
            variables
                .map(|name| (name.to_owned(), Ok("x".to_owned())))
                .into_iter(),
            ServerConfig::default(),
        );
        assert!(config.is_ok(), "{config:?}");
    }
}
