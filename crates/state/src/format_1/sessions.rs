//! Templates and sessions in format 1.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_types::Revision;

use super::input::{Former, Input};
use crate::record::{
    Choices, History, HostGrant, Manifest, Needs, Placement, Session, SessionOptions, Size, Template,
    TemplateSettings,
};
use crate::store::codec::CodecError;

impl Former for Template {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let name = input.same()?;
        let FormerManifest {
            manifest,
            has_host_path,
        } = input.former()?;
        let mut value = Self {
            name,
            manifest,
            cpu: input.same()?,
            memory: input.same()?,
            built_in: input.same()?,
            created_at: input.same()?,
            updated_at: input.same()?,
            changed: input.same()?,
            version: input.same()?,
            settings: input.former()?,
            first_lock: input.same()?,
            id: Revision(0),
        };
        if has_host_path {
            exclude_all_agents(&mut value.settings.placement);
        }
        input.end(value)
    }
}

impl Former for TemplateSettings {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            persistent_home: input.same()?,
            idle_timeout: input.same()?,
            restart: input.same()?,
            max_restarts: input.same()?,
            on_host_lost: input.same()?,
            exclusive: input.same()?,
            allowed: input.same()?,
            forbids_exec: input.same()?,
            icon: input.same()?,
            disk: input.same()?,
            saves: input.same()?,
            has_parameters: input.same()?,
            cpu_request: input.same()?,
            gpu: input.same()?,
            stop_after: input.same()?,
            max_duration: input.same()?,
            queues: input.same()?,
            placement: input.former()?,
            sizes: input.former()?,
            folders: input.same()?,
            secrets: BTreeMap::new(),
        };
        input.end(value)
    }
}

impl Former for Size {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            name: input.same()?,
            resources: input.same()?,
            placement: input.former()?,
            groups: input.same()?,
        })
    }
}

impl Former for Session {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let (name, id, user, user_id, template) = input.same()?;
        let FormerManifest {
            manifest,
            has_host_path,
        } = input.former()?;
        let mut value = Self {
            name,
            id,
            user,
            user_id,
            template,
            manifest,
            state: input.same()?,
            reason: input.same()?,
            note: input.same()?,
            restarted: input.same()?,
            agent: input.same()?,
            generation: input.same()?,
            started: input.same()?,
            home: input.same()?,
            reserved: input.same()?,
            tags: input.same()?,
            options: input.former()?,
            url: input.same()?,
            metadata: input.same()?,
            created_at: input.same()?,
            updated_at: input.same()?,
            changed: input.same()?,
            history: input.former()?,
            is_deleted: input.same()?,
            drain_deadline: input.same()?,
        };
        if has_host_path {
            exclude_all_agents(&mut Arc::make_mut(&mut value.options).placement);
        }
        input.end(value)
    }
}

impl Former for SessionOptions {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            chosen: input.former()?,
            template_version: input.same()?,
            size: input.same()?,
            size_groups: input.same()?,
            cpu: input.same()?,
            cpu_request: input.same()?,
            memory: input.same()?,
            gpu: input.same()?,
            writable_folders: input.same()?,
            stop_after: input.same()?,
            idle_timeout: input.same()?,
            max_duration: input.same()?,
            placement: input.former()?,
            restart: input.same()?,
            max_restarts: input.same()?,
            on_host_lost: input.same()?,
            home: input.same()?,
            exclusive: input.same()?,
            shared_with: input.same()?,
            forbids_exec: input.same()?,
            is_restricted: input.same()?,
            lock_id: input.same()?,
            binds_home: input.same()?,
            disk: input.same()?,
            template_secrets: BTreeMap::new(),
            template_id: Revision(0),
        };
        input.end(value)
    }
}

impl Former for Choices {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            persistent_home: input.same()?,
            home: input.same()?,
            size: input.same()?,
            resources: input.same()?,
            idle_timeout: input.same()?,
            max_duration: input.same()?,
            placement: input.former()?,
            restart: input.same()?,
            max_restarts: input.same()?,
            on_host_lost: input.same()?,
            exclusive: input.same()?,
            program: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Placement {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            platform: input.same()?,
            region: input.same()?,
            labels: input.same()?,
            folders: input.same()?,
            software: input.same()?,
        };
        input.end(value)
    }
}

impl Former for History {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            exit: input.same()?,
            last_output: input.same()?,
            restarts: input.same()?,
            restarts_in_a_row: input.same()?,
            host: input.former()?,
            restarts_at_last_success: input.same()?,
        };
        let _replacements: u32 = input.same()?;
        input.end(value)
    }
}

impl Former for HostGrant {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            agent: input.same()?,
            token: input.same()?,
            has_ended: input.same()?,
        };
        input.end(value)
    }
}

struct FormerManifest {
    manifest: Manifest,
    has_host_path: bool,
}

impl Former for FormerManifest {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let text = input.same()?;
        let FormerNeeds { needs, has_host_path } = input.former()?;
        Ok(Self {
            manifest: Manifest { text, needs },
            has_host_path,
        })
    }
}

pub(super) struct FormerNeeds {
    pub(super) needs: Needs,
    has_host_path: bool,
}

impl Former for FormerNeeds {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let mut needs = Needs {
            has_image: input.same()?,
            has_command: input.same()?,
            is_regent: input.same()?,
            no_network: input.same()?,
            restricted_network: input.same()?,
            container_runtime: input.same()?,
            public_network: input.same()?,
            pod: input.same()?,
            volume: input.same()?,
            sleep: None,
        };
        let has_host_path = input.same()?;
        needs.sleep = input.same()?;
        input.end(Self { needs, has_host_path })
    }
}

/// Requires a label that no agent has. Runtimes no longer know `hostPath`, and would mount an empty volume in its place.
fn exclude_all_agents(placement: &mut Placement) {
    placement
        .labels
        .insert("hostPath".to_owned(), "unsupported".to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_with_a_host_path_runs_nowhere() {
        for has_host_path in [false, true] {
            // A zero is an empty or missing value. Before the flag are the name, the text and nine other flags.
            let mut bytes = [0; 64];
            bytes[..2].copy_from_slice(b"\x01t");
            bytes[12] = has_host_path.into();
            let template: Template = Input::new(&bytes).former().unwrap();
            assert_eq!(
                template.settings.placement.labels.contains_key("hostPath"),
                has_host_path
            );
        }
    }
}
