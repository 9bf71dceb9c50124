//! Settings of `regent server`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU32, NonZeroU64, NonZeroUsize};
use std::path::PathBuf;

use regent_types::NodeId;
use regent_types::duration::HumanDuration;
use serde::{Deserialize, Serialize};

use super::advertise;
use super::node_id;
use crate::otlp_endpoint::OtlpEndpoint;
use crate::settings::Settings;
use crate::usage_error::UsageError;

const HELP: &str = "\
Each option can also be set by an environment variable or in the file of --config:
  --node-id 1    REGENT_NODE_ID=1    node-id = 1

`regent init` and `regent join` write that file, and start the node with systemd.

Example:
  Start the first of three nodes without them, with the files that `regent ca` created:

  regent server --node-id 1 --data /var/lib/regent --http 10.0.0.1:8000 --peer 10.0.0.1:7000 \\
      --members 1=10.0.0.1:7000,2=10.0.0.2:7000,3=10.0.0.3:7000 \\
      --bootstrap-token-file admin.token --tls-ca ca.pem --tls-ca-key ca.key";

/// Settings of `regent server`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, clap::Args)]
#[command(after_help = HELP)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(crate) struct ServerConfig {
    /// ID of this node: a number from 1, or `from-hostname`.
    ///
    /// The ID of a removed node cannot be used again. `from-hostname` turns host name regent-0 into ID 1.
    #[arg(long, value_name = "ID", value_parser = node_id::parse)]
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "node_id::deserialize"
    )]
    pub(crate) node_id: Option<NodeId>,
    /// Data directory of this node.
    ///
    /// A node that loses its data cannot return with the same ID. Remove it and add a new node.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data: Option<PathBuf>,
    /// Listen address for the REST API and agents, such as 10.0.0.1:8000.
    #[arg(long, value_name = "IP:PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) http: Option<SocketAddr>,
    /// Listen address for other nodes, such as 10.0.0.1:7000.
    #[arg(long, value_name = "IP:PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<SocketAddr>,
    /// URL of this node for clients and agents [default: the address of --http].
    ///
    /// Required if --http is 0.0.0.0 or [::].
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) advertise_http: Option<String>,
    /// Address of this node for other nodes [default: the address of --peer].
    ///
    /// Required if --peer is 0.0.0.0 or [::].
    #[arg(long, value_name = "HOST:PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) advertise_peer: Option<String>,
    /// File with the secret that all nodes share, at least 16 characters.
    ///
    /// Only its owner may access the file. Nodes that use --join receive the secret from the cluster.
    #[arg(long, value_name = "FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// Take a Raft snapshot of the cluster's state after this number of log entries [default: 50000].
    ///
    /// Lower values shorten restarts and the log, but write the whole state to disk more often.
    #[arg(long, value_name = "ENTRIES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) raft_snapshot_every: Option<NonZeroU64>,
    /// Elect another leader after this time without its heartbeat [default: 750ms].
    ///
    /// Must be at least three times the round trip between nodes, and half the time of a disk sync. `regent cluster status`
    /// reports if it is too short. Use the same value on all nodes, from 300ms to 10s.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) election_timeout: Option<HumanDuration>,
    /// Export traces to this OpenTelemetry collector [default: disabled].
    ///
    /// The protocol is OTLP over HTTP, with a base URL such as `http://127.0.0.1:4318`.
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) otlp_endpoint: Option<OtlpEndpoint>,

    /// IDs and peer addresses of the first members: 1=ADDR,2=ADDR,3=ADDR.
    ///
    /// Use the same list on each of these nodes.
    #[arg(long, value_name = "ID=HOST:PORT,...", value_parser = parse_members, help_heading = "Create a cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<Members>,
    /// File with an API token for the first administrator.
    ///
    /// Read only when the cluster starts for the first time.
    #[arg(long, value_name = "FILE", help_heading = "Create a cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bootstrap_token_file: Option<PathBuf>,
    /// File with a password for the first user, `admin`.
    ///
    /// Read only when the cluster starts for the first time.
    #[arg(long, value_name = "FILE", help_heading = "Create a cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bootstrap_password_file: Option<PathBuf>,

    /// URLs of nodes of the cluster to join, comma-separated.
    ///
    /// Used only when this node starts for the first time. Not needed if the nodes issue their own certificates, because the
    /// join token then has the URLs.
    #[arg(
        long,
        value_name = "URL,...",
        conflicts_with = "members",
        help_heading = "Join an existing cluster"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<String>,
    /// File with the join token that `regent cluster add` printed.
    ///
    /// Only its owner may access the file.
    #[arg(long, value_name = "FILE", help_heading = "Join an existing cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join_token_file: Option<PathBuf>,

    /// Interval between heartbeats of agents [default: 10s].
    #[arg(long, value_name = "DURATION", help_heading = "Heartbeats of agents")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) heartbeat: Option<HumanDuration>,
    /// Mark an agent offline after this time without a heartbeat [default: 30s].
    ///
    /// Must be at least three times --heartbeat.
    #[arg(long, value_name = "DURATION", help_heading = "Heartbeats of agents")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stale_after: Option<HumanDuration>,

    /// Directory or `s3://BUCKET/PREFIX` for the saves of homes [default: homes stay on their agents].
    ///
    /// With a store on any node, sessions take their files along in a drain, and get their last save if their machine is lost.
    /// A bucket takes its settings from the usual `AWS_*` variables.
    #[arg(long, value_name = "STORE", help_heading = "Files of sessions")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) home_store: Option<String>,

    /// File to which all events of the cluster are appended as lines of JSON [default: none].
    #[arg(long, value_name = "FILE", help_heading = "Audit")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) audit_log: Option<PathBuf>,

    /// Directory for scheduled backups [default: no backups].
    ///
    /// Nodes that share a directory share its backups: only one of them creates each.
    #[arg(long, value_name = "DIR", help_heading = "Scheduled backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup_dir: Option<PathBuf>,
    /// Interval between backups [default: 1h].
    #[arg(long, value_name = "DURATION", help_heading = "Scheduled backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup_interval: Option<HumanDuration>,
    /// Number of backups to keep [default: 24].
    #[arg(long, value_name = "N", help_heading = "Scheduled backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup_keep: Option<NonZeroU32>,

    /// Maximum number of HTTP connections per client IP address [default: half of all].
    ///
    /// Half of all is 15000, or less if the limit on open files is low. Connected agents do not count.
    #[arg(long, value_name = "N", help_heading = "Limits")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connections_per_address: Option<NonZeroUsize>,
    /// Maximum number of requests per second of each user and agent [default: 5000].
    ///
    /// Requests above the limit fail with status 429. Administrators have no limit.
    #[arg(long, value_name = "N", help_heading = "Limits")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) requests_per_second: Option<NonZeroU32>,
    /// IP addresses or networks of reverse proxies, comma-separated.
    ///
    /// Failed logins through them are counted per client address in the header X-Forwarded-For.
    #[arg(long, value_name = "IP,...", help_heading = "Limits")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trusted_proxies: Option<String>,

    /// Domain under which browsers open sessions, such as apps.example.org [default: disabled].
    ///
    /// Each session has its own host name, NAME.apps.example.org, so create a wildcard DNS record. Use a URL such as
    /// `https://apps.example.org` if users connect through a reverse proxy.
    #[arg(long, value_name = "DOMAIN", help_heading = "Sessions in browsers")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) session_domain: Option<String>,
    /// URL at which visitors of a session log in [default: the HTTP URL that this node advertises].
    ///
    /// Set it if users connect through a reverse proxy or load balancer, such as `https://regent.example.org`.
    #[arg(long, value_name = "URL", help_heading = "Sessions in browsers")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) console_url: Option<String>,
    /// Also listen on this address, at the port that `regent cluster browser-access` has set [default: disabled].
    #[arg(long, value_name = "IP", help_heading = "Sessions in browsers")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) browser_address: Option<IpAddr>,
    /// Program that sets the DNS records for `regent cluster browser-access set --acme`.
    ///
    /// Its arguments are `present` or `cleanup`, the name of a TXT record, and its value.
    #[arg(long, value_name = "FILE", help_heading = "Sessions in browsers")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dns_hook: Option<PathBuf>,

    /// Certificate of this node, from a CA that you run yourself.
    ///
    /// Requires --tls-key and --tls-ca. Renewed files are loaded without a restart, immediately after SIGHUP.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of the certificate.
    ///
    /// Only its owner may access the file.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_key: Option<PathBuf>,
    /// CA certificate of the cluster, for verifying other nodes.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Private key of that CA. The node then issues and renews its own certificate.
    ///
    /// Replaces --tls-cert, --tls-key and --cluster-secret-file. Both files are read only at the first start.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca_key: Option<PathBuf>,
    /// Further host names and IP addresses for a certificate that the node issues, comma-separated.
    ///
    /// It always has the host of --advertise-http, and localhost.
    #[arg(long, value_name = "HOST,...", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_hosts: Option<String>,
    /// Require clients and agents to present a certificate of this CA.
    ///
    /// They still need an API token. Browsers open sessions without a certificate.
    #[arg(long, help_heading = "TLS")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tls_require_client_cert: bool,
    /// Allow addresses other than loopback without TLS.
    ///
    /// All data, including API tokens, then crosses the network unencrypted.
    #[arg(long, help_heading = "TLS")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) plaintext: bool,

    /// Set by `regent dev`. Allows lease TTLs from 100 ms.
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dev: bool,
    /// Set by `regent dev`. Exit when this process ends.
    #[arg(long, hide = true, value_name = "PID:STARTTIME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lifeline: Option<String>,
    /// True if the node has the key of the CA, or gets it when it joins. Found out at the start.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) issues_certificate: bool,
}

impl Settings for ServerConfig {
    const LISTS: &'static [&'static str] = &[];
}

impl ServerConfig {
    /// Returns the URL of this node for clients and agents.
    pub(crate) fn advertised_http(&self, listen: SocketAddr) -> Result<String, UsageError> {
        let has_tls = self.tls_cert.is_some() || self.issues_certificate;
        let scheme = if has_tls { "https" } else { "http" };
        let url = match self.advertise_http.as_deref().filter(|url| !url.is_empty()) {
            Some(url) if url.contains("://") => url.to_owned(),
            Some(address) => format!("{scheme}://{address}"),
            None => format!("{scheme}://{listen}"),
        };
        advertise::check(
            &url,
            "set --advertise-http to a URL with the address of this node",
        )?;
        Ok(url)
    }

    /// Returns the address of this node for other nodes.
    pub(crate) fn advertised_peer(&self, listen: SocketAddr) -> Result<String, UsageError> {
        let configured = self.advertise_peer.clone();
        let address = configured.unwrap_or_else(|| listen.to_string());
        advertise::check(&address, "set --advertise-peer to the address of this node")?;
        Ok(address)
    }
}

/// Peer addresses of the first members by node ID. A TOML file may use a table or the syntax of the flag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members(pub(crate) BTreeMap<u64, String>);

impl Serialize for Members {
    /// Writes the syntax of the flag.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let parts: Vec<String> = self
            .0
            .iter()
            .map(|(id, address)| format!("{id}={address}"))
            .collect();
        serializer.serialize_str(&parts.join(","))
    }
}

fn parse_members(text: &str) -> Result<Members, String> {
    let mut members = BTreeMap::new();
    for part in text.split(',').filter(|p| !p.trim().is_empty()) {
        let (id, address) = part.split_once('=').ok_or_else(|| {
            format!("{part:?} is not ID=HOST:PORT; example: 1=10.0.0.1:7000,2=10.0.0.2:7000")
        })?;
        let id: u64 = id
            .trim()
            .parse()
            .map_err(|_| format!("{id:?} is not a node ID: use a number from 1"))?;
        if id == 0 {
            return Err("0 is not a node ID: use a number from 1".to_owned());
        }
        advertise::check(address.trim(), "use the address of each node").map_err(|error| error.0)?;
        if members.insert(id, address.trim().to_owned()).is_some() {
            return Err(format!("node {id} is listed twice"));
        }
    }
    if members.is_empty() {
        Err("the list of members is empty".to_owned())
    } else {
        Ok(Members(members))
    }
}

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            Text(String),
            Table(BTreeMap<String, String>),
        }
        let text = match Form::deserialize(deserializer)? {
            Form::Text(text) => text,
            Form::Table(table) => table
                .iter()
                .map(|(id, address)| format!("{id}={address}"))
                .collect::<Vec<_>>()
                .join(","),
        };
        parse_members(&text).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::settings::load;

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn flags_override_the_file_and_members_may_be_a_table() {
        let file = file("node-id = 1\nheartbeat = \"5s\"\n[members]\n1 = \"a:1\"\n2 = \"b:2\"\n");
        let flags = ServerConfig {
            node_id: Some(NodeId(2)),
            ..ServerConfig::default()
        };
        let with_members = ServerConfig {
            members: Some(parse_members("7=c:3").unwrap()),
            ..flags.clone()
        };
        assert_eq!(
            load(Some(file.path()), with_members).unwrap().members.unwrap().0[&7],
            "c:3"
        );
        let config = load(Some(file.path()), flags).unwrap();
        assert_eq!(config.node_id, Some(NodeId(2)));
        assert_eq!(config.heartbeat, Some(HumanDuration(5_000)));
        assert_eq!(config.members.unwrap().0.len(), 2);
    }

    /// Regression: the list of keys was written by hand and lacked `election-timeout`.
    #[test]
    fn variables_set_all_but_the_internal_keys() {
        let keys = ServerConfig::keys();
        assert!(keys.contains(&"election-timeout") && !keys.contains(&"dev"));
    }

    #[test]
    fn node_id_in_a_file_is_a_number_or_from_hostname() {
        let number = file("node-id = 3\n");
        let config = load(Some(number.path()), ServerConfig::default()).unwrap();
        assert_eq!(config.node_id, Some(NodeId(3)));
        let wrong = file("node-id = \"from-host\"\n");
        let error = load(Some(wrong.path()), ServerConfig::default())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("from-host") && error.contains("from-hostname"),
            "{error}"
        );
    }

    #[test]
    fn error_names_an_unknown_key() {
        let file = file("node-idd = 1\n");
        let error = load(Some(file.path()), ServerConfig::default())
            .unwrap_err()
            .to_string();
        assert!(error.contains("node-idd"), "{error}");
    }

    #[test]
    fn invalid_member_list_is_rejected() {
        for invalid in ["", "1", "x=a:1", "0=a:1", "1=a:1,1=b:1", "1=0.0.0.0:1"] {
            assert!(parse_members(invalid).is_err(), "{invalid:?} was accepted");
        }
    }

    /// Nodes that received `0.0.0.0` as the address of a peer connected to themselves.
    #[test]
    fn unspecified_addresses_are_not_advertised() {
        let config = ServerConfig::default();
        for any in ["0.0.0.0:8000", "[::]:8000"] {
            let any: SocketAddr = any.parse().unwrap();
            let http = config.advertised_http(any).unwrap_err().to_string();
            assert!(http.contains("--advertise-http"), "{http}");
            let peer = config.advertised_peer(any).unwrap_err().to_string();
            assert!(peer.contains("--advertise-peer"), "{peer}");

            let configured = ServerConfig {
                advertise_http: Some("https://node-1:8000".to_owned()),
                advertise_peer: Some("[2001:db8::1]:7000".to_owned()),
                ..ServerConfig::default()
            };
            assert_eq!(configured.advertised_http(any).unwrap(), "https://node-1:8000");
            let without_scheme = ServerConfig {
                advertise_http: Some("node-1:8000".to_owned()),
                issues_certificate: true,
                ..ServerConfig::default()
            };
            assert_eq!(
                without_scheme.advertised_http(any).unwrap(),
                "https://node-1:8000"
            );
            assert_eq!(configured.advertised_peer(any).unwrap(), "[2001:db8::1]:7000");
        }
    }
}
