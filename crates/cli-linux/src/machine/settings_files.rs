//! Writes and reads the settings of the node and the agent.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use regent_client::{Client, Proxies, Trust};
use regent_types::{AgentId, NodeId};
use rustix::fs::{Mode, OFlags};
use serde_json::json;

use super::layout::Layout;
use super::options::{AgentRuntime, NodeAddresses};
use super::service;
use crate::settings::read_unchecked;

const NODE: &str = "node.toml";
const AGENT: &str = "agent.toml";
const AGENT_TOKEN: &str = "agent.token";
const CA: &str = "ca.pem";

/// The agent of a new machine.
pub(super) struct AgentSettings<'a> {
    pub(super) id: &'a AgentId,
    pub(super) runtime: AgentRuntime,
    pub(super) servers: &'a [String],
    pub(super) token: &'a str,
}

impl Layout {
    pub(super) fn node_file(&self) -> PathBuf {
        self.node_settings.file(NODE)
    }

    pub(super) fn agent_file(&self) -> PathBuf {
        self.agent_settings.file(AGENT)
    }

    pub(super) fn write_ca(&self, certificate: &str) -> anyhow::Result<()> {
        self.agent_credentials().write(CA, certificate)
    }

    pub(super) fn write_node_file(&self, id: NodeId, addresses: &NodeAddresses) -> anyhow::Result<()> {
        let lines = [
            "# `regent server --help` explains all settings. Restart the node after a change.".to_owned(),
            setting("node-id", id),
            setting("http", addresses.http),
            setting("peer", addresses.peer),
            setting("advertise-http", &addresses.advertise_http),
            setting("advertise-peer", &addresses.advertise_peer),
            setting("data", &self.node_data.path),
            setting("home-store", &self.store.path),
            setting("backup-dir", &self.backups),
            setting("audit-log", &self.audit_log),
            "# Used after `regent cluster browser-access set`.".to_owned(),
            setting("browser-address", addresses.browsers),
            setting("dns-hook", self.node_settings.file("dns-hook")),
        ];
        self.node_settings.write(NODE, &(lines.join("\n") + "\n"))
    }

    pub(super) fn write_agent_files(&self, agent: &AgentSettings<'_>) -> anyhow::Result<()> {
        let lines = [
            "# `regent agent run --help` explains all settings. Restart the agent after a change.".to_owned(),
            setting("agent-id", agent.id),
            setting("servers", agent.servers.join(",")),
            setting("ca-file", self.agent_credentials().file(CA)),
            setting("token-file", self.agent_credentials().file(AGENT_TOKEN)),
            setting("data", &self.agent_data.path),
            match agent.runtime {
                AgentRuntime::Process => setting("isolation", "sandbox"),
                AgentRuntime::Docker => setting("runtime", "docker"),
            },
        ];
        self.agent_credentials().write(AGENT_TOKEN, agent.token)?;
        self.agent_settings.write(AGENT, &(lines.join("\n") + "\n"))
    }

    /// Returns the id of the node, or `None` if the machine has none.
    pub(super) fn node_id(&self) -> anyhow::Result<Option<NodeId>> {
        read_setting(&self.node_file(), "node-id")
    }

    /// Returns the id of the agent, or `None` if the machine has none.
    pub(super) fn agent_id(&self) -> anyhow::Result<Option<AgentId>> {
        read_setting(&self.agent_file(), "agent-id")
    }

    /// Returns the token of the current or former agent of this machine.
    pub(super) fn agent_token(&self) -> Option<String> {
        // The agent's user owns the folder, and must not make root send another file to the cluster, or wait for a pipe.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::open(self.agent_credentials().file(AGENT_TOKEN), flags, Mode::empty()).ok()?;
        Some(std::io::read_to_string(File::from(file)).ok()?.trim().to_owned())
    }

    /// Moves the files and the token of a former agent out of the way of a new one.
    pub(super) fn set_agent_aside(&self) -> anyhow::Result<()> {
        if let Some(token) = self.agent_token() {
            self.agent_data.write(AGENT_TOKEN, &token)?;
        }
        self.agent_data.set_aside()?;
        self.delete_agent_token()
    }

    pub(super) fn delete_agent_token(&self) -> anyhow::Result<()> {
        regent_linux::files::remove_synced(&self.agent_credentials().file(AGENT_TOKEN))?;
        Ok(())
    }

    /// Returns a client with the rights of the agent.
    pub(super) fn connect_as_agent(&self) -> anyhow::Result<Client> {
        let servers: String =
            read_setting(&self.agent_file(), "servers")?.context("this machine has no agent")?;
        let trust = Trust {
            ca: Some(self.agent_credentials().file(CA)),
            identity: None,
        };
        let proxies = if self.node_file().exists() {
            Proxies::none()
        } else {
            service::proxies_of_agent(self)
        };
        Ok(Client::with_proxies(
            servers.split(','),
            self.agent_token(),
            &trust,
            proxies,
        )?)
    }
}

/// Returns a line of TOML, which writes numbers and strings as JSON does.
fn setting(key: &str, value: impl serde::Serialize) -> String {
    format!("{key} = {}", json!(value))
}

/// Returns `None` if the file does not exist.
fn read_setting<T: serde::de::DeserializeOwned>(file: &Path, key: &str) -> anyhow::Result<Option<T>> {
    if !file.exists() {
        return Ok(None);
    }
    let value = serde_json::from_value(read_unchecked(file)?[key].take());
    value
        .map(Some)
        .with_context(|| format!("{} has no valid {key}", file.display()))
}
