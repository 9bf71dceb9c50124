//! Session templates and their manifests.

use std::collections::{BTreeMap, BTreeSet};

use arcstr::ArcStr;
use regent_types::level::Since;
use regent_types::template::{HibernateMode, ManifestSpec, Network};
use regent_types::{Revision, TemplateName};
use serde::{Deserialize, Serialize};

use crate::record::{Audience, HostLostPolicy, Placement, Resources, RestartPolicy, SecretReferences, Sleep};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// A session template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// Unique name.
    pub name: TemplateName,
    /// Program and settings of its sessions.
    pub manifest: Manifest,
    /// Default CPU of a session, in thousandths of a core.
    pub cpu: u64,
    /// Default memory of a session, in bytes.
    pub memory: u64,
    /// True for templates that ship with Regent.
    pub built_in: bool,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Time of the last change.
    pub updated_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Revision of the last change of its manifest. Sessions from another version are outdated.
    pub version: Revision,
    /// Rules of access, and defaults for its sessions.
    pub settings: TemplateSettings,
    /// Revision at which it first had `allowExec: false`. Tells it from a deleted template of that name, which had other secrets.
    pub first_lock: Option<Revision>,
    /// Revision of its creation, or 0 if that was below feature level 3. Tells it from a deleted template of that name.
    #[serde(with = "Since::<3>")]
    pub id: Revision,
}

impl Template {
    /// Returns true if its homes must stay with it, because it is locked, reserved or `restricted`.
    pub(crate) fn binds_homes(&self) -> bool {
        self.settings.forbids_exec
            || self.settings.allowed.is_some()
            || self.manifest.needs.restricted_network
    }

    /// Returns the id of its lock, or `None` if owners can read the files of their sessions.
    pub(crate) fn lock_id(&self) -> Option<Revision> {
        if self.settings.forbids_exec {
            self.first_lock
        } else {
            None
        }
    }
}

/// Rules of a template for saves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SaveRules {
    /// The template has `save: false`.
    pub is_disabled: bool,
    /// Time between saves in milliseconds.
    pub interval: Option<u64>,
    /// Lines as in `.gitignore`.
    pub exclude: Vec<String>,
    /// After a loss, the home gets its last exact save, even if there is a newer one.
    pub needs_exact: bool,
}

impl Record for Template {
    type Key = TemplateName;

    fn key(&self) -> TemplateName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, old: Option<&Self>, revision: Revision, now: Timestamp) {
        self.version = match old {
            Some(old) if old.manifest == self.manifest => old.version,
            Some(_) | None => revision,
        };
        self.changed = revision;
        self.updated_at = now;
    }
}

impl Correct for Template {
    fn correct(&mut self, correction: Correction) {
        self.created_at.correct(correction);
        self.updated_at.correct(correction);
    }
}

/// A template's rules of access, and the defaults for the options of its sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct TemplateSettings {
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub persistent_home: bool,
    /// In milliseconds.
    pub idle_timeout: Option<u64>,
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub restart: Option<RestartPolicy>,
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub max_restarts: Option<u32>,
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub on_host_lost: Option<HostLostPolicy>,
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub exclusive: bool,
    /// Users and groups that may use the template, besides operators [default: all]. It can be empty.
    pub allowed: Option<Audience>,
    /// True with `allowExec: false`: owners may neither start programs in their sessions nor copy files.
    pub forbids_exec: bool,
    /// Icon as a `data:` URL. It is not part of the manifest, which sessions copy.
    pub icon: Option<ArcStr>,
    /// See [`SessionOptions`](crate::record::SessionOptions).
    pub disk: Option<u64>,
    /// Rules for the saves of its homes.
    pub saves: Option<Box<SaveRules>>,
    /// Each session needs a manifest of its own, with the values.
    pub has_parameters: bool,
    /// Reserved CPU in thousandths of a core [default: the limit].
    pub cpu_request: Option<u64>,
    /// Default number of GPUs.
    pub gpu: u16,
    /// In milliseconds.
    pub stop_after: Option<u64>,
    /// Default and maximum, in milliseconds.
    pub max_duration: Option<u64>,
    /// New sessions wait for capacity by default.
    pub queues: bool,
    /// Constraints on the agents of all sessions.
    pub placement: Placement,
    /// Menu of sizes. Without one, users choose any amounts.
    pub sizes: Vec<Size>,
    /// Shared folders by name.
    pub folders: BTreeMap<String, Writers>,
    /// Variables from secrets of templates.
    #[serde(with = "Since::<2>")]
    pub secrets: SecretReferences,
}

impl TemplateSettings {
    /// Returns the size of the icon in bytes.
    pub fn icon_bytes(&self) -> usize {
        self.icon.as_ref().map_or(0, ArcStr::len)
    }
}

/// An entry in the menu of a template's sizes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Unique within the template.
    pub name: String,
    /// Replaces defaults of the template.
    pub resources: Resources,
    /// Adds to the constraints of the template.
    pub placement: Placement,
    /// Groups that may use it, besides operators. Empty for all users.
    pub groups: BTreeSet<String>,
}

/// Users who may write to a shared folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Writers {
    /// All users of the template.
    All,
    /// The members of these groups.
    Groups(BTreeSet<String>),
}

/// Manifest of a template or session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// JSON text for the API and for agents. Placement never parses it, because rules run one at a time.
    pub text: ArcStr,
    /// Parts of the text on which placement depends.
    pub needs: Needs,
}

impl Manifest {
    /// Returns the settings as they were written, so that rules can tell an explicit value from a default.
    pub(crate) fn spec(&self) -> ManifestSpec {
        let parsed = serde_json::from_str::<regent_types::template::Manifest>(&self.text);
        parsed.map_or_default(|manifest| manifest.spec)
    }
}

/// Abilities that a manifest needs from an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Needs {
    /// It can be started by its image.
    pub has_image: bool,
    /// It can be started by its command.
    pub has_command: bool,
    /// Its command is `regent`, and it has no image.
    pub is_regent: bool,
    /// It sets `network: none`.
    pub no_network: bool,
    /// It sets `network: restricted`.
    pub restricted_network: bool,
    /// It sets `security.runtime`.
    pub container_runtime: bool,
    /// True if it has `network: public`, and does not just get that as the default.
    pub public_network: bool,
    /// True if it has a `podTemplate` or a `storageClass`.
    pub pod: bool,
    /// It mounts a volume other than the home.
    pub volume: bool,
    /// Its method of hibernation [default: that of the runtime].
    pub sleep: Option<Sleep>,
}

impl From<&ManifestSpec> for Needs {
    fn from(spec: &ManifestSpec) -> Self {
        let has_image = !spec.base_image.is_empty();
        Self {
            has_image,
            has_command: !spec.command.is_empty(),
            is_regent: !has_image && spec.command.first().is_some_and(|program| program == "regent"),
            no_network: spec.network == Some(Network::None),
            restricted_network: spec.network == Some(Network::Restricted),
            container_runtime: spec.security.runtime.is_some(),
            public_network: spec.network == Some(Network::Public),
            pod: !spec.pod_template.is_empty() || spec.storage_class.is_some(),
            volume: spec.volume_mounts.iter().any(|mount| !mount.is_home()),
            sleep: spec.hibernate.map(|mode| match mode {
                HibernateMode::Pause => Sleep::Paused,
                HibernateMode::Restart => Sleep::Stopped,
            }),
        }
    }
}
