//! Users, with their roles, groups and quotas. A new user has no password.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use regent_client::Client;
use regent_types::UserName;
use regent_types::auth::{CreateUser, PatchQuota, Quota, Role};
use serde::Deserialize;
use serde_json::json;

use super::cluster::Cluster;
use super::documents::Document;
use super::form;
use super::plan::{self, Plan};
use super::quota::{self, Inherited};

pub(super) type Manifest = form::Manifest<UserName, Spec>;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Spec {
    role: Option<Role>,
    groups: Option<BTreeSet<String>>,
    #[serde(default)]
    quota: PatchQuota,
}

pub(super) fn parse(document: Document) -> anyhow::Result<Manifest> {
    ensure!(
        document.value.pointer("/spec/password").is_none(),
        "spec.password is not allowed in a file: remove it, and run `regent user passwd` afterwards"
    );
    let mut document = form::open(document)?;
    quota::prepare(&mut document.value, "/spec/quota")?;
    let manifest: Manifest = form::parse(&mut document)?;
    let spec = &manifest.spec;
    ensure!(
        spec.role != Some(Role::Agent),
        "spec.role must be user, operator or admin"
    );
    ensure!(
        !spec.groups.iter().flatten().any(|group| group.contains(':')),
        "spec.groups must not contain `:`, which marks the groups of identity providers"
    );
    Ok(manifest)
}

/// Compares a document with its user.
pub(super) fn plan<'a>(
    manifest: Manifest,
    client: &'a Client,
    cluster: &mut Cluster,
) -> anyhow::Result<Plan<'a>> {
    let name = manifest.metadata.name;
    let spec = manifest.spec;
    let stored = cluster.users.get(&name);
    let is_new = stored.is_none();
    let mut changes = Vec::new();

    let old_role = stored.map(|user| user.role);
    let role = spec.role.or(old_role).unwrap_or(Role::User);
    let changes_role = old_role != Some(role);
    let old = old_role.map(|role| json!(role));
    changes.extend(plan::difference("spec.role", old.as_ref(), Some(&json!(role))));

    let old_groups: BTreeSet<String> = stored.iter().flat_map(|user| user.groups.clone()).collect();
    let groups = spec.groups.filter(|groups| *groups != old_groups);
    if let Some(groups) = &groups {
        let old = stored.map(|_| json!(old_groups));
        changes.extend(plan::difference(
            "spec.groups",
            old.as_ref(),
            Some(&json!(groups)),
        ));
    }
    if let Some(provider) = stored.and_then(|user| user.provider.as_ref()) {
        ensure!(
            changes.is_empty(),
            "provider {provider} gives this user a role and groups: change its rules, and remove spec.role and spec.groups"
        );
    }

    // The default quota applies only to the role `user`.
    let inherits = |role: Option<Role>, default: Quota| {
        if role == Some(Role::User) {
            default
        } else {
            Quota::default()
        }
    };
    let inherited = Inherited {
        now: inherits(old_role, cluster.default_quota),
        after_run: inherits(Some(role), cluster.next_default_quota),
    };
    let limits = spec.quota;
    let shown = stored.map_or_default(|user| user.quota);
    let changed_limits = quota::difference("spec.quota", limits, shown, inherited);
    let changes_quota = !changed_limits.is_empty();
    changes.extend(changed_limits);

    if is_new {
        cluster.new_users.insert(name.clone());
    }
    Ok(Plan::new(is_new, changes, async move {
        if is_new {
            let user = CreateUser {
                username: name.clone(),
                password: None,
                role,
                quota: limits.applied_to(Quota::default()),
            };
            client.create_user(&user).await?;
        } else if changes_quota {
            client.patch_quota(&name, &limits).await?;
        }
        if let Some(groups) = groups {
            let stored = client.set_groups(&name, groups.into_iter().collect()).await;
            if is_new || changes_quota {
                stored.context("the user was stored, but without its groups")?;
            } else {
                stored?;
            }
        }
        // Last, because the user may be the caller.
        if changes_role && !is_new {
            client.set_role(&name, role).await?;
        }
        anyhow::Ok(())
    }))
}
