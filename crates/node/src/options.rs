//! Options of a node.
//!
//! [`Options::check`] rejects invalid combinations, such as a heartbeat interval close to the stale time, so that later code
//! can rely on them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_raft::ELECTION_TIMEOUTS;
pub use regent_raft::{DEFAULT_ELECTION_TIMEOUT, MemoryDisk, SnapshotPolicy, Sockets, has_log};
pub use regent_tls::{Credentials, Files, HttpClientAuth};
use regent_types::NodeId;
use regent_types::keys::Keyring;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_DEV_MS, MIN_TTL_MS};

use crate::session_domain::SessionDomain;
use crate::trusted_proxies::TrustedProxies;

/// Default heartbeat interval of agents.
pub const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(10);
/// Default time without a heartbeat after which an agent is offline.
pub const DEFAULT_STALE_AFTER: Duration = Duration::from_secs(30);

/// Options of a node.
#[derive(derive_more::Debug)]
#[debug("Options(node {node} in {data:?}, ..)")]
pub struct Options {
    /// Id of this node. Must be in `members` at the first start.
    pub node: NodeId,
    /// Data directory for the Raft log, votes and snapshots. Created if it is missing.
    pub data: PathBuf,
    /// Listen address for REST and agent connections.
    pub http: SocketAddr,
    /// Listen address for the other members.
    pub peer: SocketAddr,
    /// Base URL at which clients and agents reach this node, such as `http://10.0.0.1:8000` [default: from `http`].
    pub advertise_http: String,
    /// `host:port` at which the other members reach this node [default: from `peer`].
    pub advertise_peer: String,
    /// Peer addresses of all members, including this node.
    pub members: BTreeMap<NodeId, String>,
    /// Secret that all members share, at least 16 bytes.
    pub secret: Vec<u8>,
    /// Time without a heartbeat of the leader after which a node starts an election. The limits for syncs and round trips
    /// grow with it.
    pub election_timeout: Duration,
    /// Heartbeat interval of agents.
    pub heartbeat: Duration,
    /// Time without a heartbeat after which an agent is offline. Must be more than twice the heartbeat interval.
    pub stale_after: Duration,
    /// Initial admin token. At least one node needs it, or a password, when the cluster is created. Ignored later.
    pub bootstrap_token: Option<String>,
    /// Initial password of the user `admin`. Without it, the user can log in only with the initial token.
    pub admin_password: Option<String>,
    /// Allows shorter lease TTLs, for tests and demonstrations.
    pub dev: bool,
    /// Keeps the log and votes on this in-memory disk, which outlives the node, for tests.
    pub memory: Option<MemoryDisk>,
    /// Conditions for taking a snapshot.
    pub snapshots: SnapshotPolicy,
    /// Schedule of automatic backups [default: disabled].
    pub backups: Option<BackupSchedule>,
    /// Directory or `s3://BUCKET/PREFIX` for the saves of homes [default: none].
    pub home_store: Option<String>,
    /// File to which all events are appended [default: none].
    pub audit_log: Option<PathBuf>,
    /// Limits per caller.
    pub limits: Limits,
    /// Proxies whose `X-Forwarded-For` header is trusted for the client addresses of logins.
    pub trusted_proxies: TrustedProxies,
    /// Domain under which browsers open sessions [default: disabled].
    pub session_domain: Option<SessionDomain>,
    /// URL under which browsers reach the nodes, for the login of a session's visitors [default: `advertise_http`].
    pub console_url: Option<String>,
    /// Address on which the node opens the port of the console's URL, if the cluster has a certificate for browsers.
    pub browser_address: Option<IpAddr>,
    /// Program that sets the DNS records for ACME.
    pub dns_hook: Option<PathBuf>,
    /// Files of the web console: path below `/console/`, and content compressed with gzip [default: no console].
    pub console: &'static [(&'static str, &'static [u8])],
    /// Simulated network [default: TCP].
    pub sockets: Option<Arc<dyn Sockets>>,
    /// Certificates of this node for peers and HTTP. Without them, all connections are plain text.
    pub tls: Option<Arc<Credentials>>,
    /// Open listener to use instead of `http`. With it, a test can choose port 0 and know the port.
    pub http_listener: Option<TcpListener>,
    /// Open listener to use instead of `peer`.
    pub peer_listener: Option<TcpListener>,
}

/// Schedule of automatic backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSchedule {
    /// Directory for the backups. Created if it is missing.
    pub folder: PathBuf,
    /// Interval between backups.
    pub every: Duration,
    /// Number of backups to keep. Older ones are deleted.
    pub keep: usize,
}

/// Limits per caller, so that one caller cannot overload a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// HTTP connections from one address, not counting those of agents [default: half of the connections that the limit on
    /// open files allows].
    pub connections_per_address: Option<NonZeroUsize>,
    /// Requests per second of one user or agent. Admins have no limit.
    pub requests_per_second: NonZeroU32,
    /// Timeout for receiving the head of a request.
    pub request_head_timeout: Duration,
}

impl Default for Limits {
    /// The default for requests is more than a reasonable client sends and a fraction of what a node can serve.
    fn default() -> Self {
        Self {
            connections_per_address: None,
            requests_per_second: const { NonZeroU32::new(5_000).expect("not 0") },
            request_head_timeout: Duration::from_secs(30),
        }
    }
}

impl Options {
    /// Returns the options of a single-node cluster on loopback, with free ports.
    pub fn single(data: PathBuf, secret: Vec<u8>) -> Self {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        Self {
            node: NodeId(1),
            data,
            http: loopback,
            peer: loopback,
            advertise_http: String::new(),
            advertise_peer: String::new(),
            members: BTreeMap::new(),
            secret,
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            heartbeat: DEFAULT_HEARTBEAT,
            stale_after: DEFAULT_STALE_AFTER,
            bootstrap_token: None,
            admin_password: None,
            dev: false,
            memory: None,
            snapshots: SnapshotPolicy::default(),
            backups: None,
            home_store: None,
            audit_log: None,
            limits: Limits::default(),
            trusted_proxies: TrustedProxies::default(),
            session_domain: None,
            console_url: None,
            browser_address: None,
            dns_hook: None,
            console: &[],
            sockets: None,
            tls: None,
            http_listener: None,
            peer_listener: None,
        }
    }

    /// Returns an error that names the invalid option, if there is one.
    pub fn check(&self) -> Result<(), String> {
        if self.node.0 == 0 {
            return Err("the node id must be at least 1".to_owned());
        }
        if !ELECTION_TIMEOUTS.contains(&self.election_timeout) {
            return Err(format!(
                "election-timeout must be between {:?} and {:?}",
                ELECTION_TIMEOUTS.start(),
                ELECTION_TIMEOUTS.end()
            ));
        }
        if self.heartbeat.is_zero() || self.stale_after <= self.heartbeat.saturating_mul(2) {
            return Err(format!(
                "the stale time ({:?}) must be more than twice the heartbeat interval ({:?})",
                self.stale_after, self.heartbeat
            ));
        }
        if self.stale_after > Duration::from_millis(MAX_TTL_MS) {
            return Err("the stale time must be at most an hour".to_owned());
        }
        if self
            .bootstrap_token
            .as_ref()
            .is_some_and(|token| token.trim().len() < MIN_TOKEN_CHARS)
        {
            return Err(format!(
                "the bootstrap token must have at least {MIN_TOKEN_CHARS} characters"
            ));
        }
        let api_host = self
            .advertise_http
            .split_once("://")
            .map(|(_, host)| host.trim_end_matches('/'));
        if let (Some(domain), Some(host)) = (&self.session_domain, api_host)
            && domain.contains(host)
        {
            return Err(format!(
                "agents would reach a session instead of this node at {}: use another session domain than {}",
                self.advertise_http,
                domain.wildcard()
            ));
        }
        if let Some(url) = &self.console_url {
            let host = url.strip_prefix("https://").or(url.strip_prefix("http://"));
            let host = host.unwrap_or_default().trim_end_matches('/');
            let is_session = self
                .session_domain
                .as_ref()
                .is_some_and(|domain| domain.contains(host));
            if is_session || host.parse::<axum::http::uri::Authority>().is_err() {
                let example = "such as https://regent.example.org";
                return Err(format!(
                    "console-url must have no path and be outside of the session domain, {example}"
                ));
            }
        }
        if let Some(backups) = &self.backups
            && (backups.keep == 0 || backups.every < MIN_BACKUP_INTERVAL)
        {
            return Err(format!(
                "backup-keep must be at least 1, and backup-interval at least {MIN_BACKUP_INTERVAL:?}"
            ));
        }
        Ok(())
    }

    /// Returns the CA that this node uses now, if it issues its own certificate.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.tls.as_ref()?.keyring()
    }

    /// Returns the secret from which the keys for cookies and agent connections derive. A rotation changes it.
    pub fn signing_secret(&self) -> Vec<u8> {
        match self.keyring() {
            Some(keyring) => keyring.ca.key.clone().into(),
            None => self.secret.clone(),
        }
    }

    /// Returns the range of allowed lease TTLs in milliseconds.
    pub fn ttls(&self) -> std::ops::RangeInclusive<u64> {
        let min = if self.dev { MIN_TTL_DEV_MS } else { MIN_TTL_MS };
        min..=MAX_TTL_MS
    }

    /// Returns the stale time in milliseconds. It is also the TTL of the lease `agent/{id}` that a gateway holds for an agent.
    pub fn stale_ms(&self) -> u64 {
        millis(self.stale_after)
    }

    /// Returns the heartbeat interval in milliseconds.
    pub fn heartbeat_ms(&self) -> u64 {
        millis(self.heartbeat)
    }
}

/// Minimum interval between backups, since each writes the whole state.
const MIN_BACKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum length of a bootstrap token. Shorter ones could be guessed through the API.
pub const MIN_TOKEN_CHARS: usize = 16;

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

// Not derived, because three of the fields are secrets.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_interval_must_be_below_half_the_stale_time() {
        let mut options = Options::single(PathBuf::new(), b"0123456789abcdef".to_vec());
        assert_eq!(options.check(), Ok(()));
        options.heartbeat = Duration::from_secs(15);
        assert!(options.check().unwrap_err().contains("twice"));
    }

    #[test]
    fn debug_output_contains_no_secrets() {
        let mut options = Options::single(PathBuf::new(), b"0123456789abcdef".to_vec());
        options.bootstrap_token = Some("regent_very_secret_token".to_owned());
        assert!(!format!("{options:?}").contains("secret"));
    }
}
