//! The records with which documents are compared, and the effects of earlier plans on later ones.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use regent_client::Client;
use regent_types::agent::Agent;
use regent_types::auth::{Quota, Role, User};
use regent_types::lease::LeasePrefix;
use regent_types::{AgentId, LeaseName, UserName};

use super::plan::Change;

/// The kinds that the files contain. Others are not read, so that an operator can apply files without users.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    /// Users, or the default quota.
    pub(super) users: bool,
    pub(super) agents: bool,
    pub(super) prefixes: bool,
}

#[derive(Default)]
pub(super) struct Cluster {
    caller: Option<User>,
    pub(super) users: BTreeMap<UserName, User>,
    pub(super) agents: BTreeMap<AgentId, Agent>,
    pub(super) prefixes: BTreeMap<LeaseName, LeasePrefix>,
    pub(super) default_quota: Quota,
    /// The default quota after this run.
    pub(super) next_default_quota: Quota,
    /// Users that this run creates.
    pub(super) new_users: BTreeSet<UserName>,
    /// Agents that this run creates.
    pub(super) new_agents: BTreeSet<AgentId>,
}

impl Cluster {
    /// Reads the records. Fails if the caller lacks the role for one of the kinds.
    pub(super) async fn read(client: &Client, needs: Needs) -> anyhow::Result<Self> {
        let mut cluster = Self::default();
        if needs.users {
            let quota = client.default_quota().await;
            cluster.default_quota = quota.context("cannot compare users and quotas")?;
            cluster.next_default_quota = cluster.default_quota;
        }
        if needs.prefixes {
            let prefixes = client.all_lease_prefixes().await?.into_iter();
            cluster.prefixes = prefixes.map(|prefix| (prefix.prefix.clone(), prefix)).collect();
        }
        // Prefixes and agents list users.
        if needs.users || needs.prefixes || needs.agents {
            cluster.caller = Some(client.me().await?);
            let users = client.all_users().await?.into_iter();
            cluster.users = users.map(|user| (user.username.clone(), user)).collect();
        }
        if needs.agents || needs.prefixes {
            let agents = client.all_agents().await?.into_iter();
            cluster.agents = agents.map(|agent| (agent.agent_id.clone(), agent)).collect();
        }
        Ok(cluster)
    }

    pub(super) fn is_caller(&self, user: &str) -> bool {
        self.caller
            .as_ref()
            .is_some_and(|caller| caller.username.as_str() == user)
    }

    /// Returns true if the user is known not to exist after this run. Only admins see other users.
    pub(super) fn lacks_user(&self, name: &UserName) -> bool {
        let sees_all = self
            .caller
            .as_ref()
            .is_some_and(|caller| caller.role == Role::Admin);
        sees_all && !self.users.contains_key(name) && !self.new_users.contains(name)
    }

    /// Returns true if the agent does not exist after this run.
    pub(super) fn lacks_agent(&self, id: &AgentId) -> bool {
        !self.agents.contains_key(id) && !self.new_agents.contains(id)
    }

    /// Returns a change for each user of a list that this run creates. The stored list may mean a deleted user of the same name, and
    /// admits the new one only when it is written again.
    pub(super) fn admissions<'a>(
        &self,
        field: &str,
        users: impl IntoIterator<Item = &'a UserName>,
    ) -> Vec<Change> {
        let new = users.into_iter().filter(|name| self.new_users.contains(*name));
        new.map(|name| Change {
            field: field.to_owned(),
            from: Some(name.as_str().into()),
            to: Some(format!("{name} (the new user)").into()),
        })
        .collect()
    }
}
