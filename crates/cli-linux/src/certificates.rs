//! `regent ca` and `regent cert`: create a CA for a cluster and issue certificates.
//!
//! Each cluster has a CA of its own, so a certificate proves that its holder belongs to this cluster. [`authority`] issues
//! certificates; this file chooses their content and files.
//!
//! Invariant: an existing CA, cluster secret or admin token is never replaced. Certificates are replaced, to renew them.

pub(crate) mod authority;

use std::path::{Path, PathBuf};

use regent_tls::CA_DAYS;
use regent_types::NodeId;
use regent_types::keys::CertificateWithKey;
use serde::Serialize;

use crate::usage_error::UsageError;
use crate::{output, secrets};
use authority::Authority;

/// Lifetime of a certificate in days.
const CERT_DAYS: u32 = 365;
/// Maximum lifetime in days: 100 years.
const MAX_DAYS: i64 = 36_500;

const CLUSTER_HELP: &str = "\
Run the command again to renew certificates or to add nodes. An existing CA and existing secrets
are kept.

Example:
  regent cert cluster --out cluster --node 1=10.0.0.1 --node 2=10.0.0.2 --node 3=10.0.0.3

  cluster/node-1, node-2, node-3   Copy one to each node
  cluster/ca/ca.pem                CA certificate for agents and clients (--ca-file)
  cluster/ca/ca.key                Private key of the CA; keep it off the nodes
  cluster/admin.token              API token of the first administrator (REGENT_TOKEN)";

/// Flags of `regent ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct CaArgs {
    /// Directory for ca.pem (certificate, public) and ca.key (private key).
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Lifetime of the CA in days.
    #[arg(long, value_name = "N", default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: u32,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create all files that the nodes of a new cluster need: CA, certificates and secrets.
    Cluster(ClusterArgs),
    /// Issue a certificate for a node.
    Node(NodeArgs),
    /// Issue a certificate for a client or agent, for nodes that run with --tls-require-client-cert.
    Client(ClientArgs),
}

/// Flags of `regent cert cluster`.
#[derive(Debug, clap::Args)]
#[command(after_help = CLUSTER_HELP)]
pub(crate) struct ClusterArgs {
    /// Directory for all files.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Node ID with the host names and IP addresses for its certificate; repeatable.
    #[arg(long = "node", value_name = "ID=HOST,...", required = true, value_parser = parse_node)]
    nodes: Vec<NodeHosts>,
    /// Lifetime of the node certificates in days.
    #[arg(long, value_name = "N", default_value_t = CERT_DAYS, value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: u32,
}

/// Flags of `regent cert node`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Directory with the CA that `regent ca` created.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// ID of the node.
    #[arg(long, value_name = "ID")]
    node_id: NodeId,
    /// Host name or IP address that clients and agents use for the node; repeatable.
    #[arg(long = "host", value_name = "HOST", value_parser = parse_host)]
    hosts: Vec<String>,
    /// Directory for node.pem, node.key and ca.pem.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Lifetime of the certificate in days.
    #[arg(long, value_name = "N", default_value_t = CERT_DAYS, value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: u32,
}

/// Flags of `regent cert client`.
#[derive(Debug, clap::Args)]
pub(crate) struct ClientArgs {
    /// Directory with the CA that `regent ca` created.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Name in the certificate. It is informative: permissions come from API tokens.
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Directory for client.pem, client.key and ca.pem.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Lifetime of the certificate in days.
    #[arg(long, value_name = "N", default_value_t = CERT_DAYS, value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: u32,
}

/// A node with the host names and IP addresses for its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeHosts {
    node: NodeId,
    hosts: Vec<String>,
}

/// A file that was written, for the output of the command.
#[derive(Debug, Serialize)]
struct WrittenFile {
    file: PathBuf,
    #[serde(rename = "what")]
    description: String,
}

impl WrittenFile {
    fn new(file: PathBuf, description: impl Into<String>) -> Self {
        Self {
            file,
            description: description.into(),
        }
    }
}

/// Runs `regent ca`.
pub(crate) fn create_ca(args: &CaArgs, format: output::Format) -> anyhow::Result<()> {
    if let Some(key) = Authority::find_key(&args.out) {
        return Err(UsageError(format!(
            "{} already contains a CA, and replacing it would invalidate all its certificates: choose another directory, \
             or remove {}",
            args.out.display(),
            key.display()
        ))
        .into());
    }
    print(format, &write_ca(&args.out, args.days)?)
}

/// Runs `regent cert`.
pub(crate) fn issue(command: Command, format: output::Format) -> anyhow::Result<()> {
    let files = match command {
        Command::Cluster(args) => issue_cluster(args)?,
        Command::Node(args) => {
            let authority = Authority::open(&args.ca)?;
            issue_node(&authority, args.node_id, &args.hosts, &args.out, args.days)?
        }
        Command::Client(args) => {
            let authority = Authority::open(&args.ca)?;
            if args.name.trim().is_empty() {
                return Err(UsageError("--name must not be empty".to_owned()).into());
            }
            let issued = authority.issuer.issue_client(&args.name, args.days)?;
            let description = format!("certificate of client {}", args.name);
            write(&authority, &issued, &args.out, "client", description)?
        }
    };
    print(format, &files)
}

fn issue_cluster(args: ClusterArgs) -> anyhow::Result<Vec<WrittenFile>> {
    let mut seen = std::collections::BTreeSet::new();
    if let Some(duplicate) = args.nodes.iter().find(|node| !seen.insert(node.node)) {
        return Err(UsageError(format!("node {} is listed twice", duplicate.node)).into());
    }
    let mut files = Vec::new();
    let ca = args.out.join("ca");
    let secret_file = args.out.join("cluster.secret");
    // The manual advises to store the CA offline. Running nodes would reject files from another one.
    let mut folders = std::fs::read_dir(&args.out).into_iter().flatten().flatten();
    let has_nodes = folders.any(|folder| {
        folder.file_name().to_string_lossy().starts_with("node-") && folder.path().join("node.pem").exists()
    });
    let refuse = |missing: &Path| {
        UsageError(format!(
            "{} has files of a cluster, but {} is missing: put it back, or choose another directory for a new cluster",
            args.out.display(),
            missing.display()
        ))
    };
    if has_nodes && !secret_file.exists() {
        return Err(refuse(&secret_file).into());
    }
    if Authority::find_key(&ca).is_none() {
        if has_nodes || ca.join("ca.pem").exists() {
            return Err(refuse(&ca.join("ca.key")).into());
        }
        files.extend(write_ca(&ca, CA_DAYS)?);
    }
    let authority = Authority::open(&ca)?;
    let secret = read_or_create_secret(&secret_file, "")?;
    let token_file = args.out.join("admin.token");
    let token = read_or_create_secret(&token_file, "regent_")?;
    files.push(WrittenFile::new(
        token_file,
        "API token of the first administrator",
    ));
    for NodeHosts { node: id, hosts } in args.nodes {
        let folder = args.out.join(format!("node-{id}"));
        files.extend(issue_node(&authority, id, &hosts, &folder, args.days)?);
        for (name, text, description) in [
            (
                "cluster.secret",
                &secret,
                "secret shared by all nodes (--cluster-secret-file)",
            ),
            (
                "admin.token",
                &token,
                "for the first start (--bootstrap-token-file)",
            ),
        ] {
            secrets::write(&folder.join(name), text)?;
            files.push(WrittenFile::new(folder.join(name), description));
        }
    }
    Ok(files)
}

/// Returns the secret in a file. Creates the file with a random secret if it does not exist.
fn read_or_create_secret(path: &Path, prefix: &str) -> anyhow::Result<String> {
    if !path.exists() {
        secrets::write(path, &secrets::random(prefix))?;
    }
    secrets::read(path)
}

fn write_ca(folder: &Path, days: u32) -> anyhow::Result<Vec<WrittenFile>> {
    secrets::create_folder(folder)?;
    let (cert, key) = Authority::create(folder, days)?;
    Ok(vec![
        WrittenFile::new(key, "private key of the CA, for `regent cert` or --tls-ca-key"),
        WrittenFile::new(cert, "CA certificate for all nodes, agents and clients"),
    ])
}

fn issue_node(
    authority: &Authority,
    node: NodeId,
    hosts: &[String],
    out: &Path,
    days: u32,
) -> anyhow::Result<Vec<WrittenFile>> {
    if node.0 == 0 {
        return Err(UsageError("0 is not a node ID: use a number from 1".to_owned()).into());
    }
    let issued = authority.issuer.issue_node(node, hosts, days)?;
    write(
        authority,
        &issued,
        out,
        "node",
        format!("certificate of node {node}"),
    )
}

/// Writes a certificate with its key and the CA. Writes the key first: a running node reloads both when the certificate
/// changes.
fn write(
    authority: &Authority,
    issued: &CertificateWithKey,
    out: &Path,
    stem: &str,
    description: String,
) -> anyhow::Result<Vec<WrittenFile>> {
    secrets::create_folder(out)?;
    let cert = out.join(format!("{stem}.pem"));
    let key = out.join(format!("{stem}.key"));
    let ca = out.join("ca.pem");
    secrets::write_all(&[
        (&key, &issued.key, secrets::PRIVATE),
        (&cert, &issued.certificate, secrets::PUBLIC),
        (&ca, authority.pem(), secrets::PUBLIC),
    ])?;
    Ok(vec![
        WrittenFile::new(cert, description),
        WrittenFile::new(key, "private key of the certificate"),
        WrittenFile::new(ca, "CA certificate of the cluster"),
    ])
}

fn print(format: output::Format, files: &[WrittenFile]) -> anyhow::Result<()> {
    output::records(format, files, &["FILE", "DESCRIPTION"], |written| {
        vec![written.file.display().to_string(), written.description.clone()]
    })
}

fn parse_node(text: &str) -> Result<NodeHosts, String> {
    let (id, hosts) = text
        .split_once('=')
        .ok_or_else(|| format!("{text:?} is not ID=HOST,...; example: 1=10.0.0.1,node1.example.org"))?;
    let node = id
        .trim()
        .parse()
        .ok()
        .filter(|id| *id > 0)
        .map(NodeId)
        .ok_or_else(|| format!("{id:?} is not a node ID: use a number from 1"))?;
    let hosts = hosts
        .split(',')
        .map(str::trim)
        .filter(|host| !host.is_empty())
        .map(parse_host)
        .collect::<Result<_, _>>()?;
    Ok(NodeHosts { node, hosts })
}

fn parse_host(text: &str) -> Result<String, String> {
    authority::check_host(text)?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests;
