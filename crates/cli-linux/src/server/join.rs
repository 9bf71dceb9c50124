//! Joins a new node to an existing cluster.
//!
//! At its first start the node exchanges a join token for the cluster secret and stores the secret in its data directory.
//! Later starts find it there and do not contact the cluster. If the nodes issue their own certificates, it gets their keyring
//! instead.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::{Client, Proxies};
use regent_linux::files;
use regent_server::{Joining, key_files};
use regent_types::cluster::JoinResponse;
use regent_types::machine::JoinMachine;

use super::config::ServerConfig;
use super::first_start::ADMISSION;
use super::tls;
use crate::cluster_client::with_tls_hint;
use crate::global_options::trust;
use crate::join_token::{self, VerifiedCluster};
use crate::secrets;
use crate::settings::required;
use crate::usage_error::UsageError;

/// File in the data directory with the cluster secret.
const CLUSTER_SECRET: &str = "cluster-secret";
/// Timeout of the request to join.
const JOIN_TIMEOUT: Duration = Duration::from_mins(1);

/// Joins the cluster of `--join`, unless this node has joined before. Returns the file with the cluster secret, or `None`
/// if the node creates its cluster with `--members`.
pub(crate) async fn run(config: &ServerConfig) -> anyhow::Result<Option<PathBuf>> {
    let Some(servers) = &config.join else {
        if config.join_token_file.is_some() {
            return Err(UsageError(
                "join-token-file is set, but not the cluster to join: add --join URL,URL".to_owned(),
            )
            .into());
        }
        return Ok(None);
    };
    if config.members.is_some() {
        return Err(UsageError(
            "members and join are both set: keep members to create a cluster, or join to join an existing one; remove the \
             other, also from the environment (REGENT_MEMBERS, REGENT_JOIN)"
                .to_owned(),
        )
        .into());
    }
    let node = required(config.node_id, "node-id")?;
    let data = required(config.data.clone(), "data")?;
    let http = required(config.http, "http")?;
    let peer = required(config.peer, "peer")?;
    // Report all configuration errors before the join token is used.
    tls::load(config, node)?;
    secrets::check_folder(&data)?;
    let http = config.advertised_http(http)?;
    let peer = config.advertised_peer(peer)?;
    let trust = trust(
        config.tls_ca.as_ref(),
        config.tls_cert.as_ref(),
        config.tls_key.as_ref(),
    )?;
    for server in crate::global_options::parse_urls(servers)? {
        if !config.plaintext && regent_client::is_exposed(&regent_client::parse_server(&server)?) {
            return Err(UsageError(format!(
                "joining through {server} would send the join token and the cluster secret over the network in plain \
                 text: use https URLs, or allow it with --plaintext"
            ))
            .into());
        }
    }
    let secret_file = data.join(CLUSTER_SECRET);

    let mut joining = Joining::open(&data, node)
        .await
        .with_context(|| format!("node {node} cannot join"))?;
    if joining.cluster().is_none() {
        let token = required(config.join_token_file.as_deref(), "join-token-file")?;
        let client = Client::with_trust(servers.split(','), Some(secrets::read(token)?), &trust)?;
        let joined = request_admission(&client, &joining.request(&peer, &http))
            .await
            .map_err(|error| with_tls_hint(error, "--tls-ca"))
            .with_context(|| format!("node {node} was not admitted to the cluster"))?;
        // Store the secret first: once `admitted` is stored, no later start requests it again.
        secrets::write(&secret_file, &joined.cluster_secret)?;
        joining.admitted(&joined).await?;
    }
    joining.close().await;
    Ok(Some(secret_file))
}

/// Completes the join of a node that issues its own certificate. Does nothing for the first members, and at later starts.
pub(super) async fn with_keyring(config: &ServerConfig) -> anyhow::Result<()> {
    let node = required(config.node_id, "node-id")?;
    let data = required(config.data.as_deref(), "data")?;
    secrets::check_folder(data)?;
    let file = data.join(ADMISSION);
    let left_by_join: Option<JoinResponse> =
        files::read_json(&file).with_context(|| format!("cannot read {}", file.display()))?;
    if config.members.is_some() {
        anyhow::ensure!(
            config.join_token_file.is_none() && config.join.is_none(),
            UsageError(
                "members creates a cluster, and join-token-file joins one: remove one of them".to_owned()
            )
        );
        return Ok(());
    }
    // Without this check, a node whose log is lost would create a second cluster with the same keys.
    if left_by_join.is_none() && config.join_token_file.is_none() {
        anyhow::ensure!(
            regent_server::has_log(data) || super::first_start::is_pending(data),
            UsageError(format!(
                "{} has no log: set --members or --join-token-file, or see `regent join --help`",
                data.display()
            ))
        );
        return Ok(());
    }

    let mut joining = Joining::open(data, node)
        .await
        .with_context(|| format!("node {node} cannot join"))?;
    if joining.cluster().is_none() {
        let joined = match left_by_join {
            Some(joined) => joined,
            None => request_keyring(config, &joining)
                .await
                .with_context(|| format!("node {node} was not admitted to the cluster"))?,
        };
        key_files::write_keyring(
            data,
            joined.keyring.as_ref().context("the cluster has sent no keys")?,
        )?;
        joining.admitted(&joined).await?;
    }
    joining.close().await;
    // Before the node votes: with this file, an empty log could take the place of one with votes.
    files::remove_synced(&file)?;
    Ok(())
}

async fn request_keyring(config: &ServerConfig, joining: &Joining) -> anyhow::Result<JoinResponse> {
    // Report all configuration errors before the join token is used.
    tls::hosts(config)?;
    let http = config.advertised_http(required(config.http, "http")?)?;
    let peer = config.advertised_peer(required(config.peer, "peer")?)?;
    let file = required(config.join_token_file.as_deref(), "join-token-file")?;
    let mut token = join_token::parse(&secrets::read(file)?)?;
    if let Some(servers) = &config.join {
        token.urls = crate::global_options::parse_urls(servers)?;
    }
    let cluster = VerifiedCluster::find(&token, Proxies::from_env()).await?;
    request_admission(&cluster.client(&token.urls)?, &joining.request(&peer, &http)).await
}

async fn request_admission(client: &Client, request: &JoinMachine) -> anyhow::Result<JoinResponse> {
    let joined = client.with_timeout(JOIN_TIMEOUT).join_machine(request).await?;
    Ok(joined.node.context("the cluster has admitted no node")?.admission)
}
