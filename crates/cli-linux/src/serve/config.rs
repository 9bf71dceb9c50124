//! Settings of `regent agent serve`. Those for the connection have the names and the meaning that they have in `agent run`.

use std::path::PathBuf;

use regent_client::Enrolment;
use regent_types::AgentId;
use regent_types::duration::HumanDuration;
use serde::{Deserialize, Serialize};

use crate::agent::credentials::TokenFlag;
use crate::global_options::GlobalOptions;
use crate::join_token::JoinToken;
use crate::settings::{Settings, load};

const CONNECTION: &str = "Connection to the cluster";

const HELP: &str = "\
An action reads the payload from standard input, prints its result, and fails with an exit code
other than 0. Each line of standard error is its progress. Its environment contains
REGENT_COMMAND_ID, REGENT_SENDER, REGENT_ATTEMPT and REGENT_LEASE_TOKEN, the fencing token.

A cancel, a timeout or a lost lease ends all processes of the action. SIGTERM lets it finish first.
Several processes with the same ID are replicas, of which one runs the commands.

Each option can also be set by an environment variable or in the file of --config:
  --token-file token    REGENT_TOKEN_FILE=token    token-file = \"token\"

Examples:
  With the agent's own token, and the nodes in REGENT_URL:
  REGENT_TOKEN=$(regent agent token web-1) regent agent serve web-1 --actions ./actions

  With a join token:
  regent agent serve web-1 --actions ./actions --join-token-file join --data ./data";

/// Settings of `regent agent serve`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, clap::Args)]
#[command(after_help = HELP)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(crate) struct ServeConfig {
    /// ID of this agent.
    #[arg(value_name = "ID", required = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) agent_id: Option<AgentId>,
    /// Directory with an executable file for each action.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) actions: Option<PathBuf>,
    /// Label by which senders can select this agent; repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) labels: Vec<String>,
    /// Time until the agent's lease expires without renewal [default: 5s].
    ///
    /// A standby takes over after this time. A running action is stopped before that, so a longer TTL lets it outlast a longer
    /// outage of the network.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease_ttl: Option<HumanDuration>,
    /// URLs of cluster nodes, comma-separated and tried in turn [default: --url, or those of the join token].
    #[arg(long, value_name = "URL,...", help_heading = CONNECTION)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) servers: Option<String>,
    /// File with the agent's API token, from `regent agent token` [default: the variable `REGENT_TOKEN`].
    ///
    /// Only its owner may access the file.
    #[arg(long, value_name = "FILE", help_heading = CONNECTION)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token_file: Option<PathBuf>,
    /// The agent's API token.
    ///
    /// Other users of this machine can see it in the process list. Prefer --token-file.
    #[arg(long, value_name = "TOKEN", conflicts_with = "token_file", help_heading = CONNECTION)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<String>,
    /// File with a join token, from `regent token create --join agent:ID`.
    ///
    /// Exchanged at the first start for an API token, which is stored in --data.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "token_file"], help_heading = CONNECTION)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) join_token_file: Option<PathBuf>,
    /// Directory for the token, the CA and the URLs that a join token yields.
    #[arg(long, value_name = "DIR", help_heading = CONNECTION)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) data: Option<PathBuf>,
    // The command line has these three as global options.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ca_file: Option<PathBuf>,
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cert_file: Option<PathBuf>,
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key_file: Option<PathBuf>,
}

impl Settings for ServeConfig {
    const LISTS: &'static [&'static str] = &["labels"];
}

impl ServeConfig {
    /// Loads the settings from all sources.
    pub(crate) fn load(global: &GlobalOptions, mut flags: Self) -> anyhow::Result<Self> {
        flags.ca_file.clone_from(&global.ca_file);
        flags.cert_file.clone_from(&global.cert_file);
        flags.key_file.clone_from(&global.key_file);
        let flag = TokenFlag::of(
            flags.token.as_deref(),
            flags.token_file.as_deref(),
            flags.join_token_file.as_deref(),
        );
        let mut config = load(global.config.as_deref(), flags)?;
        flag.override_others(&mut config.token, &mut config.token_file);
        // The variable may have an admin's token, which actions could read.
        let is_join_token = config.token.as_deref().is_some_and(JoinToken::has_prefix);
        if matches!(flag, TokenFlag::None) && !is_join_token && config.has_enrolment() {
            config.token = None;
        }
        if config.servers.is_none() {
            config.servers = global.urls()?.map(|urls| urls.join(","));
        }
        Ok(config)
    }

    /// Returns true if a join token, or the token that one has yielded, is there.
    fn has_enrolment(&self) -> bool {
        let mut files = self.data.iter().map(|data| data.join(Enrolment::TOKEN_FILE));
        files.any(|file| file.exists()) || self.join_token_file.as_ref().is_some_and(|file| file.exists())
    }
}
