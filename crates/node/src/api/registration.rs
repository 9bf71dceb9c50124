//! Validates the properties of an agent, which arrive in a request or in its `hello`.

use regent_state::limits::MAX_METADATA;
use regent_state::operation::RegisterAgent;
use regent_state::record;
use regent_types::agent as api;
use regent_types::duration::HumanDuration;

use super::error::{ApiError, Result};
use super::validate;

/// Shared folders of one agent. Each of its events lists them.
const MAX_FOLDERS: usize = 128;

/// Converts a registration, or returns the error of its first invalid field. `metadata` is the text of that field.
pub fn parse(body: api::RegisterAgent, metadata: &str) -> Result<RegisterAgent> {
    validate::word("platform", &body.platform)?;
    validate::word("region", &body.region)?;
    validate::labels("labels", &body.labels)?;
    if body.folders.len() > MAX_FOLDERS {
        return Err(ApiError::field(
            "folders",
            format!("must have at most {MAX_FOLDERS} entries"),
        ));
    }
    body.folders
        .iter()
        .try_for_each(|name| validate::word("folders", name))?;
    if body.allow_all && (body.allowed_users.is_some() || body.allowed_groups.is_some()) {
        return Err(ApiError::field(
            "allowAll",
            "contradicts `allowedUsers` and `allowedGroups`; remove it or them",
        ));
    }
    Ok(RegisterAgent {
        capacity: validate::capacity(&body.capacity)?,
        metadata: validate::json("metadata", metadata, MAX_METADATA)?,
        capabilities: capabilities(body.capabilities.unwrap_or_default(), body.folders),
        id: body.agent_id,
        platform: body.platform,
        region: body.region,
        labels: body.labels,
        allowed_users: body.allowed_users,
        allowed_groups: body.allowed_groups,
        allows_all: body.allow_all,
        senders: body
            .senders
            .map(|senders| record::Audience::new(senders.users, senders.groups)),
    })
}

fn capabilities(reported: api::Capabilities, folders: Vec<String>) -> record::Capabilities {
    let kind = |kind| match kind {
        api::TemplateKind::Command => Some(record::TemplateKind::Command),
        api::TemplateKind::Image => Some(record::TemplateKind::Image),
        api::TemplateKind::Regent => Some(record::TemplateKind::Regent),
        api::TemplateKind::Pod => Some(record::TemplateKind::Pod),
        api::TemplateKind::Unknown => None,
    };
    record::Capabilities {
        isolation: reported.isolation.and_then(|isolation| match isolation {
            api::Isolation::None => Some(record::Isolation::None),
            api::Isolation::Sandbox => Some(record::Isolation::Sandbox),
            api::Isolation::Container => Some(record::Isolation::Container),
            api::Isolation::Unknown => None,
        }),
        runs: reported.runs.into_iter().flatten().filter_map(kind).collect(),
        host_timeout: reported.host_timeout.map(HumanDuration::millis),
        shared_storage: reported.shared_storage,
        machine: reported.saves_on.map(regent_state::limits::cut),
        folders: folders.into_iter().collect(),
    }
}
