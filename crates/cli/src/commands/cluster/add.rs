//! `regent cluster add`: prints a join token to standard output, and the way to use it to standard error.

use regent_client::Client;
use regent_types::cluster::Cluster;
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, Code};

use crate::commands::token::{JOIN_TOKEN_LIFETIME, print_secret};
use crate::join_token::{self, MachineRole};
use crate::output::{self, Format};

/// Number of nodes with which a cluster survives the loss of one.
const ENOUGH_NODES: usize = 3;

/// Flags of `regent cluster add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Admit only an agent, which gets no keys of the cluster. Use this once the cluster has three nodes.
    #[arg(long)]
    agent: bool,
    /// Admit this many machines with only an agent, such as all that start from one cloud-init file [default: 1].
    #[arg(long, value_name = "N", requires = "agent", conflicts_with = "replace")]
    uses: Option<u32>,
    /// Let the new machine take the place of this dead one.
    #[arg(long, value_name = "NAME")]
    replace: Option<AgentId>,
    /// Lifetime of the token [default: 1h].
    #[arg(long, value_name = "DURATION")]
    expires_in: Option<HumanDuration>,
}

pub(super) async fn run(client: &Client, args: AddArgs, format: Format) -> anyhow::Result<()> {
    let lifetime = args.expires_in.unwrap_or(JOIN_TOKEN_LIFETIME);
    let cluster = client.cluster().await?;
    let issues_certificates = client.ca().await?.is_some();
    anyhow::ensure!(
        issues_certificates || !args.agent && args.replace.is_none(),
        "--agent and --replace need nodes that issue their own certificates; use `regent token create --join` or `regent cluster remove`"
    );
    let role = match &args.replace {
        _ if args.agent => MachineRole::Agent,
        Some(dead) => role_in_place_of(client, &cluster, dead).await?,
        None => MachineRole::Node,
    };
    let mut request = join_token::request(role, args.replace.as_ref(), lifetime);
    request.uses = args.uses;
    let token = join_token::create(client, &request).await?;

    if issues_certificates {
        let machines = match (role, args.uses) {
            (MachineRole::Node, _) => "one machine with a node".to_owned(),
            (MachineRole::Agent, Some(count @ 2..)) => format!("{count} machines with only an agent"),
            (MachineRole::Agent, _) => "one machine with only an agent".to_owned(),
        };
        let replace = args.replace.map_or_default(|dead| format!(" --replace {dead}"));
        output::note_lines(&format!(
            "the token below admits {machines} within {lifetime}. Run there:\nsudo regent join TOKEN{replace}"
        ));
    } else {
        explain_manual_join(cluster, lifetime);
    }
    print_secret(format, &token)
}

async fn role_in_place_of(client: &Client, cluster: &Cluster, dead: &AgentId) -> anyhow::Result<MachineRole> {
    if cluster
        .members
        .iter()
        .any(|member| member.name.as_ref() == Some(dead))
    {
        return Ok(MachineRole::Node);
    }
    match client.agent(dead).await {
        Err(error) if error.code() == Some(Code::AgentNotFound) => {
            anyhow::bail!(
                "the cluster has no machine {dead}; `regent cluster status` and `regent agent list` show the names"
            )
        }
        Err(error) => Err(error.into()),
        // The node of the dead machine is already gone after a restore, or after `cluster remove`.
        Ok(_) if cluster.members.len() < ENOUGH_NODES => Ok(MachineRole::Node),
        Ok(_) => Ok(MachineRole::Agent),
    }
}

fn explain_manual_join(cluster: Cluster, lifetime: HumanDuration) {
    let servers: Vec<String> = cluster.members.into_iter().map(|member| member.http).collect();
    let (files, tls) = if servers.iter().any(|server| server.starts_with("https://")) {
        (
            ", and its certificate",
            " --tls-cert node.pem --tls-key node.key --tls-ca ca.pem",
        )
    } else {
        ("", "")
    };
    output::note_lines(&format!(
        "the token below admits one node within {lifetime}. Copy the token to the new machine as file `join`{files}, and \
         run there:\n  \
         regent server --node-id N --data DIR --http IP:PORT --peer IP:PORT{tls} --join {} --join-token-file join\n\
         Choose a node ID that was never used in this cluster.",
        servers.join(",")
    ));
}
