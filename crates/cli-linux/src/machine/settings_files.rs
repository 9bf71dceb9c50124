//! Writes and reads the settings of the node and the agent.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use regent_client::{Client, Proxies, Trust};
use regent_types::{AgentId, NodeId};
use serde_json::json;

use super::layout::{Folder, Layout};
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
            setting("browser-address", addresses.browsers()),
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
        Some(self.agent_credentials().read(AGENT_TOKEN).ok()?.trim().to_owned())
    }

    /// Returns the runtime of the agent, or `None` if the machine has none.
    pub(super) fn agent_runtime(&self) -> anyhow::Result<Option<AgentRuntime>> {
        if !self.agent_file().exists() {
            return Ok(None);
        }
        Ok(Some(
            match read_unchecked(&self.agent_file())?["runtime"].as_str() {
                Some("docker") => AgentRuntime::Docker,
                _ => AgentRuntime::Process,
            },
        ))
    }

    pub(super) fn agent_servers(&self) -> anyhow::Result<Vec<String>> {
        let servers: String =
            read_setting(&self.agent_file(), "servers")?.context("this machine has no agent")?;
        Ok(servers.split(',').map(|url| url.trim().to_owned()).collect())
    }

    pub(super) fn set_agent_servers(&self, servers: &[String]) -> anyhow::Result<()> {
        replace_settings(
            &self.agent_settings,
            AGENT,
            &[setting("servers", servers.join(","))],
        )
    }

    pub(super) fn node_addresses(&self) -> anyhow::Result<NodeAddresses> {
        fn read<T: serde::de::DeserializeOwned>(file: &Path, key: &str) -> anyhow::Result<T> {
            read_setting(file, key)?.context("this machine has no node")
        }
        let file = self.node_file();
        Ok(NodeAddresses {
            http: read(&file, "http")?,
            peer: read(&file, "peer")?,
            advertise_http: read(&file, "advertise-http")?,
            advertise_peer: read(&file, "advertise-peer")?,
        })
    }

    /// Returns the setting `members` of the node.
    pub(super) fn configured_members(&self) -> anyhow::Result<Option<String>> {
        Ok(read_unchecked(&self.node_file())?["members"]
            .as_str()
            .map(str::to_owned))
    }

    pub(super) fn set_node_addresses(
        &self,
        old: &NodeAddresses,
        new: &NodeAddresses,
        members: Option<&str>,
    ) -> anyhow::Result<()> {
        let mut lines = vec![
            setting("http", new.http),
            setting("peer", new.peer),
            setting("advertise-http", &new.advertise_http),
            setting("advertise-peer", &new.advertise_peer),
        ];
        lines.extend(members.map(|members| setting("members", members)));
        // Keep an address that the operator has chosen.
        let browsers = read_setting::<IpAddr>(&self.node_file(), "browser-address");
        if browsers.is_ok_and(|address| address == Some(old.browsers())) {
            lines.push(setting("browser-address", new.browsers()));
        }
        replace_settings(&self.node_settings, NODE, &lines)
    }

    /// Returns the folder with the CA that follows each rotation.
    fn folder_with_ca(&self) -> &Folder {
        if self.node_data.file(CA).exists() {
            &self.node_data
        } else {
            self.agent_credentials()
        }
    }

    pub(super) fn read_ca(&self) -> anyhow::Result<String> {
        self.folder_with_ca()
            .read(CA)
            .context("cannot read the CA of this machine")
    }

    pub(super) fn trust(&self) -> Trust {
        Trust {
            ca: Some(self.folder_with_ca().file(CA)),
            identity: None,
        }
    }

    /// Returns the proxies through which this machine reaches its cluster.
    pub(super) fn proxies(&self) -> Proxies {
        if self.node_file().exists() {
            Proxies::none()
        } else {
            service::proxies_of_agent(self)
        }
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
        let servers = self.agent_servers()?;
        Ok(Client::with_proxies(
            servers,
            self.agent_token(),
            &self.trust(),
            self.proxies(),
        )?)
    }
}

/// Replaces lines of a settings file by those with the same keys, and adds the missing ones. Keeps all other lines.
fn replace_settings(folder: &Folder, name: &str, settings: &[String]) -> anyhow::Result<()> {
    let text = folder
        .read(name)
        .with_context(|| format!("cannot read {}", folder.file(name).display()))?;
    let key_of = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
    let mut lines: Vec<&str> = text.lines().collect();
    for setting in settings {
        // Keys after the header of a table belong to that table.
        let end = lines
            .iter()
            .position(|line| line.starts_with('['))
            .unwrap_or(lines.len());
        match lines[..end]
            .iter()
            .position(|line| key_of(line) == key_of(setting))
        {
            Some(at) => lines[at] = setting,
            None => lines.insert(end, setting),
        }
    }
    folder.write(name, &(lines.join("\n") + "\n"))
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
