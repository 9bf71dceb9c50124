//! `regent init` and `regent join` on a machine that is already set up: they apply new addresses, and start what does not run.
//!
//! A node tells the others its addresses when it connects, so a move only changes the settings of this machine. If the others have moved
//! too, the node also needs the address of one of them, its *contact*, and learns the rest from that.
//!
//! Invariant: a repeat never changes the members, and prints no secret.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use regent_client::{Client, Proxies};
use regent_types::agent::AgentStatus;
use regent_types::cluster::Cluster;
use regent_types::keys::RootLogin;
use regent_types::{Code, NodeId};

use super::checks::Checks;
use super::identity::{self, Identity};
use super::layout::Layout;
use super::options::{MachineOptions, NodeAddresses, is_own_address};
use super::systemd::{self, Unit};
use crate::join_token::JoinToken;
use crate::output;
use crate::usage_error::UsageError;

/// Time after which a running node without a quorum is taken to wait for the other machines.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The argument of `regent join`, which may lead to a member at a new address.
pub(super) enum Contact {
    Token(JoinToken),
    /// Base URL of a node.
    Url(String),
}

/// Brings the machine into line with the flags, and says whether that has changed anything.
pub(super) async fn run(
    options: &MachineOptions,
    layout: &Layout,
    contact: Option<&Contact>,
) -> anyhow::Result<()> {
    let mut is_changed = update_settings(options, layout, contact).await?;
    if layout.dir.is_none() {
        systemd::adapt(layout)?;
        for unit in systemd::units_of(layout) {
            is_changed |= !systemd::is_in_service(unit)?;
        }
        start(layout).await?;
    } else if is_changed {
        output::note("restart the node and the agent");
    }
    Ok(output::line(if is_changed {
        "This machine belongs to its cluster, and was updated."
    } else {
        "This machine already belongs to a cluster. Nothing was changed."
    })?)
}

/// Checks the machine, and writes its new addresses. Returns true if settings have changed; their services are then stopped.
pub(super) async fn update_settings(
    options: &MachineOptions,
    layout: &Layout,
    contact: Option<&Contact>,
) -> anyhow::Result<bool> {
    let runtime = layout.agent_runtime()?;
    options.check_unchanged(layout.agent_id()?.as_ref(), runtime)?;
    let node = layout.node_id()?;
    Checks::of_services(layout, node.is_some(), runtime).finish()?;

    let urls = match contact {
        Some(contact) => verify(layout, contact).await?,
        None => Vec::new(),
    };
    if let Some(node) = node {
        return update_node(options, layout, node, &urls).await;
    }
    if options.has_address() {
        output::note("--address has no effect, because this machine has no node");
    }
    update_lone_agent(layout, &urls).await
}

/// Returns the URL of the contact if it answers. Fails if it belongs to another cluster.
async fn verify(layout: &Layout, contact: &Contact) -> anyhow::Result<Vec<String>> {
    let urls = match contact {
        Contact::Token(token) => token.urls.as_slice(),
        Contact::Url(url) => std::slice::from_ref(url),
    };
    let mut last_error = None;
    let proxies = layout.proxies();
    for url in urls {
        match connect(layout, url, None, proxies.clone())?.version().await {
            Ok(_) => return Ok(vec![url.clone()]),
            Err(error) => last_error = Some(error),
        }
    }

    let error = last_error.context("the join token names no node")?;
    let own_ca = regent_tls::fingerprint(&layout.read_ca()?);
    match contact {
        // The machines may have moved since this token was made.
        Contact::Token(token) if token.ca_hash == own_ca => Ok(Vec::new()),
        Contact::Token(_) if error.tls_failure().is_none() => Err(error).context(
            "the token is from another cluster, or from before a rotation of the keys, and its nodes do not answer. Nothing was changed",
        ),
        Contact::Token(_) => bail!(UsageError(
            "this machine belongs to another cluster than the token, and nothing was changed. To move it there, run `regent \
             leave` first"
                .to_owned()
        )),
        Contact::Url(url) => Err(error).context(format!(
            "found no node of this machine's cluster at {url}, and nothing was changed. If that machine has moved, first run \
             `regent init --address ADDRESS` there"
        )),
    }
}

async fn update_node(
    options: &MachineOptions,
    layout: &Layout,
    node: NodeId,
    contact: &[String],
) -> anyhow::Result<bool> {
    let old = layout.node_addresses()?;
    let new = options.addresses_after(&old)?;
    let listen = new.peer.ip();
    ensure!(
        is_own_address(listen),
        "this machine does not have the address {listen}, and nothing was changed. If it has moved, add --address with its new one"
    );
    let has_moved = new != old;
    if has_moved {
        refuse_copy(options, layout, node, contact).await?;
    }

    // A node that has never started gets the members from its admission.
    let mut members = None;
    if let Some(url) = contact.first()
        && regent_server::has_log(&layout.node_data.path)
    {
        members = members_to_reach(&read_status(layout, url).await?, node, &new);
    }
    let is_known = members.is_none() || members == layout.configured_members()?;
    if !has_moved && is_known {
        return Ok(false);
    }

    // The services stop first, so that a repeat after an interruption cannot leave them running with old settings.
    stop(layout, Unit::Node)?;
    if has_moved && layout.agent_file().exists() {
        stop(layout, Unit::Agent)?;
        let mut servers = layout.agent_servers()?;
        servers.retain(|url| *url != old.advertise_http && *url != new.advertise_http);
        servers.insert(0, new.advertise_http.clone());
        layout.set_agent_servers(&servers)?;
    }
    layout.set_node_addresses(&old, &new, members.as_deref())?;
    if has_moved {
        output::note(&format!(
            "the node now has the address {}. Unused join tokens may name only its old one",
            new.advertise_http
        ));
    }
    Ok(true)
}

/// Fails if the node runs on another machine, of which this one is then a copy, or if no quorum can rule that out.
async fn refuse_copy(
    options: &MachineOptions,
    layout: &Layout,
    node: NodeId,
    contact: &[String],
) -> anyhow::Result<()> {
    // A node that has never served has no login, and no copy.
    let Some(mut login) = read_root_login(layout) else {
        return Ok(());
    };
    login.urls.extend_from_slice(contact);
    let mut clients = vec![Client::with_proxies(
        &login.urls,
        Some(login.token),
        &layout.trust(),
        Proxies::none(),
    )?];
    // On an old copy, the login of root has expired, but the token of the agent has not.
    if let Some(token) = layout.agent_token() {
        clients.push(clients[0].with_token(&token)?);
    }
    match identity::check_before_move(&clients, node).await? {
        Some(Identity::Original) => Ok(()),
        None if options.not_a_copy => Ok(()),
        None => bail!(
            "no majority of the nodes answers, so none can tell this machine from a copy of it. Nothing was changed. If it is no \
             clone or snapshot of a machine that may still run, add --not-a-copy"
        ),
        Some(Identity::Copy) => bail!(
            "node {node} answers from another machine, so this one is a copy of it, and nothing was changed. Run `regent leave` here, \
             and then `regent join` with a new token"
        ),
    }
}

/// Returns the setting `members` with which a node reaches its contact, or `None` if the two are connected.
fn members_to_reach(of_contact: &Cluster, node: NodeId, own: &NodeAddresses) -> Option<String> {
    let member = |id| of_contact.members.iter().find(|member| member.id == id);
    let contact = member(of_contact.node).filter(|contact| contact.id != node)?;
    if member(node).is_some_and(|seen| seen.reachable) {
        return None;
    }
    Some(format!(
        "{}={},{node}={}",
        contact.id, contact.peer, own.advertise_peer
    ))
}

/// Gives an offline agent the addresses at which its contact sees the nodes.
async fn update_lone_agent(layout: &Layout, contact: &[String]) -> anyhow::Result<bool> {
    let Some((url, id)) = contact.first().zip(layout.agent_id()?) else {
        return Ok(false);
    };
    let client = connect(layout, url, layout.agent_token(), layout.proxies())?;
    if client
        .agent(&id)
        .await
        .is_ok_and(|agent| agent.status == AgentStatus::Online)
    {
        return Ok(false);
    }
    let members = read_status(layout, url).await?.members.into_iter();
    let servers: Vec<_> = members
        .filter(|member| member.reachable)
        .map(|member| member.http)
        .collect();
    let known = layout.agent_servers()?;
    if servers.iter().all(|url| known.contains(url)) {
        return Ok(false);
    }
    stop(layout, Unit::Agent)?;
    layout.set_agent_servers(&servers)?;
    output::note(&format!("the agent now connects to {}", servers.join(", ")));
    Ok(true)
}

/// Reads the status at one node, which needs no quorum for that.
async fn read_status(layout: &Layout, url: &str) -> anyhow::Result<Cluster> {
    let of_root = read_root_login(layout).map(|login| login.token);
    // The login of root expires on a machine that is off for weeks.
    for token in of_root.into_iter().chain(layout.agent_token()) {
        match connect(layout, url, Some(token), layout.proxies())?
            .cluster()
            .await
        {
            Err(error) if error.code() == Some(Code::Unauthenticated) => {}
            result => return Ok(result?),
        }
    }
    bail!(
        "{url} accepts no token of this machine, and nothing was changed. If the cluster has removed or replaced it, run `regent \
         leave --force`, and join again"
    )
}

fn read_root_login(layout: &Layout) -> Option<RootLogin> {
    serde_json::from_str(&layout.node_data.read(RootLogin::FILE).ok()?).ok()
}

/// Returns a client for one node, which trusts only the CA of this machine.
fn connect(layout: &Layout, url: &str, token: Option<String>, proxies: Proxies) -> anyhow::Result<Client> {
    Ok(Client::with_proxies([url], token, &layout.trust(), proxies)?.with_timeout(REQUEST_TIMEOUT))
}

fn stop(layout: &Layout, unit: Unit) -> anyhow::Result<()> {
    if layout.dir.is_some() {
        return Ok(());
    }
    systemd::stop_unit(unit)
}

/// Starts the services. A missing quorum is no failure, because the other machines may need their own command first.
async fn start(layout: &Layout) -> anyhow::Result<()> {
    if !layout.node_file().exists() {
        return systemd::start(layout).await;
    }
    let addresses = layout.node_addresses()?;
    let node = connect(layout, &addresses.advertise_http, None, Proxies::none())?;
    let answers_since = std::cell::OnceCell::new();
    let has_quorum = systemd::start_unit(Unit::Node, async || {
        node.version().await?;
        let since = answers_since.get_or_init(Instant::now);
        let is_ready = node.with_timeout(Duration::from_secs(1)).readyz().await.is_ok();
        ensure!(
            is_ready || since.elapsed() > QUORUM_TIMEOUT,
            "the node has no quorum"
        );
        Ok(is_ready)
    });
    if has_quorum.await? {
        return systemd::start(layout).await;
    }

    if layout.agent_file().exists() {
        systemd::enable(Unit::Agent)?;
    }
    output::note_lines(&format!(
        "warning: the node runs, but reaches no majority of the others. If they have moved too, run on each:\n  \
         sudo regent join {} --address ADDRESS --not-a-copy",
        addresses.advertise_http.trim_start_matches("https://")
    ));
    Ok(())
}
