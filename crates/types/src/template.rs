//! REST bodies of `/templates`. Manifests use the format of StreamSpace, extended by `command`, `args` and other
//! fields for processes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::cidr::Cidr;
use crate::duration::HumanDuration;
pub use crate::health_check::{HealthCheck, HttpCheck, TcpCheck};
use crate::lenient::{self, Fallback, Original};
pub use crate::port::AppProtocol;
pub use crate::resources::{ManifestFolder, Size};
use crate::session::{HostLostPolicy, Placement, Resources, RestartPolicy, WhenFull};
use crate::{Memory, Revision, SecretName, TemplateName, Time, UserName};

/// Maximum size of the image of an icon in bytes. Nodes keep icons in memory, and lists of templates contain them.
pub const MAX_ICON_BYTES: usize = 64 << 10;
/// Default of `stopTimeout`, as in Docker.
pub const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum of `stopTimeout`. The time limits of commands allow for it.
pub const MAX_STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// Prefix of images that are built on the machines of agents, and not pulled.
pub const LOCAL_IMAGE_PREFIX: &str = "localhost/";

/// Returns the media type of an icon, or the reason why the image cannot be one.
pub fn icon_type(image: &[u8]) -> Result<&'static str, String> {
    let is_svg = || {
        let text = String::from_utf8_lossy(image);
        let mut tags = text.trim_start_matches('\u{feff}').split('<');
        let starts_with_tag = tags.next().is_some_and(|before| before.trim().is_empty());
        let root = tags.find(|tag| !tag.starts_with(['?', '!']));
        starts_with_tag && root.is_some_and(|root| root.starts_with("svg"))
    };
    match image {
        _ if image.len() > MAX_ICON_BYTES => Err(format!("is larger than {} KiB", MAX_ICON_BYTES >> 10)),
        [0x89, b'P', b'N', b'G', ..] => Ok("image/png"),
        [0xff, 0xd8, 0xff, ..] => Ok("image/jpeg"),
        [b'G', b'I', b'F', b'8', ..] => Ok("image/gif"),
        [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Ok("image/webp"),
        _ if is_svg() => Ok("image/svg+xml"),
        _ => Err("is not a PNG, JPEG, GIF, WebP or SVG image".to_owned()),
    }
}

/// Manifest of a template, up to 64 KiB without its icon. It defines the program or container image that sessions run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// API version: `stream.space/v1alpha1` (default).
    #[serde(default = "api_version")]
    pub api_version: String,
    /// Kind: `Template` (default).
    #[serde(default = "kind")]
    pub kind: String,
    /// Name, labels and annotations.
    pub metadata: ManifestMetadata,
    /// Specification of the sessions. Requires `baseImage`, `command` or both.
    pub spec: ManifestSpec,
    #[serde(skip)]
    original: Original,
}

impl Manifest {
    /// Returns the body of a request. A manifest from a response keeps the fields and values that this version does not know.
    ///
    /// # Errors
    /// If a list with such fields was changed.
    pub fn to_json(&self) -> Result<Value, serde_json::Error> {
        self.original.with_edits(self)
    }
}

fn api_version() -> String {
    "stream.space/v1alpha1".to_owned()
}

fn kind() -> String {
    "Template".to_owned()
}

/// Name, labels and annotations of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestMetadata {
    /// Unique name of the template.
    pub name: TemplateName,
    /// Revision of the template that this manifest is a copy of. `PUT` treats it as `If-Match`, unless the request has that header.
    /// `POST` ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Revision>,
    /// Labels, up to 64.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Annotations for other programs; Regent does not use them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Environment variable whose value a user chooses. All users of the template can read these fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Parameter {
    /// Name of the variable: letters, digits and `_`, not beginning with a digit.
    pub name: String,
    /// Explanation for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Value if the user gives none. Without a default, the parameter is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// Allowed values [default: any text].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub choices: Vec<String>,
}

/// Specification of the sessions of a template. Lists have up to 128 entries.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestSpec {
    /// Display name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// Description for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Category for user interfaces.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub category: String,
    /// Icon for user interfaces, as a URL `data:image/TYPE;base64,...`: a PNG, JPEG, GIF, WebP or SVG image of up to 64 KiB.
    /// Other URLs give a warning and are not stored.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub icon: String,
    /// Words by which users can search for the template.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Container image. If it is missing, sessions run as processes on the host of the agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub base_image: String,
    /// Let users choose another image for their sessions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_image: bool,
    /// Images that users may choose with `allowImage`. A final `*` matches any rest, as in `python:*` [default: Docker Hub and
    /// the registry of `baseImage`, except the repositories of templates that are locked or reserved for others].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_images: Vec<String>,
    /// Let users replace `args` for their sessions [default: as `allowExec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_args: Option<bool>,
    /// Let users set environment variables for their sessions [default: as `allowExec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_env: Option<bool>,
    /// Let users start programs in their sessions and copy files. Operators always can [default: true].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_exec: Option<bool>,
    /// Users who may see and use the template, besides operators. With this key or `allowedGroups`, even if it is empty, no others may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_users: Option<Vec<UserName>>,
    /// Groups that may see and use the template. Groups of an identity provider are named `PROVIDER:GROUP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_groups: Option<Vec<String>>,
    /// Opens a reserved template to all users. A new template without `allowedUsers` and `allowedGroups` is open without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_all: bool,
    /// Program and its first arguments. Replaces the entry point of the image. The program `regent` is the executable
    /// of the agent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Arguments after `command`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Up to 16 programs that an agent for processes must have: names in its `PATH`, or absolute paths.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<String>,
    /// Ports on which the program listens. The URL of a session refers to the first one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ManifestPort>,
    /// Environment variables. In a value, `$(HOME)` stands for the home of the session. A reference to another variable is an
    /// error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<ManifestEnv>,
    /// Variables whose values users choose for each session, also if `allowEnv` is false.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<Parameter>,
    /// Mounted volumes. Except for the home, they need an agent with containers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<ManifestMount>,
    /// Resources of sessions that do not request any [default: `500m` and `512Mi`]. Missing values are taken from
    /// the objects `limits` and `requests`, in this order, if they are given as in Kubernetes. `requests.cpu` is `cpuRequest`,
    /// and `nvidia.com/gpu` or `amd.com/gpu` is `gpu`.
    #[serde(default, deserialize_with = "crate::resources::of_template")]
    pub default_resources: Resources,
    /// Menu of sizes. A session gets the one that its creator names, or else the first that fits. Users see only those that they
    /// may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sizes: Vec<Size>,
    /// Requirements for the agents of its sessions. Users can only add to them.
    #[serde(default, skip_serializing_if = "Placement::is_empty")]
    pub placement: Placement,
    /// Default of `whenFull` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_full: Option<WhenFull>,
    /// Shared folders. Sessions run only on agents that offer all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<ManifestFolder>,
    /// Size of `/dev/shm`, which counts as memory of the session [default and maximum: its memory].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<Memory>,
    /// Default of `persistentHome` for its sessions. With `false`, their homes are erased with them, and do not go to the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_home: Option<bool>,
    /// Default of `idleTimeout` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<HumanDuration>,
    /// Stop the program of a session that has been paused for this long, which frees its memory and GPUs [default: never].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_after: Option<HumanDuration>,
    /// Default and maximum of `maxSessionDuration` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_session_duration: Option<HumanDuration>,
    /// Default of `restart` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartPolicy>,
    /// Number of restarts in a row after which the next exit ends a session. Ten minutes of running reset the count
    /// [default: 10].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_restarts: Option<u32>,
    /// Time between SIGTERM and SIGKILL when a session is stopped, restarted or moved: `1s` to `1m` [default: `10s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<HumanDuration>,
    /// Save the homes of its sessions, if the cluster has a store [default: `true`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save: Option<bool>,
    /// Time between the saves of a home, at least `5s` [default: `5m`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_interval: Option<HumanDuration>,
    /// Files that saves omit and moves lose, as lines of `.gitignore`, such as `/.cache`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub save_exclude: Vec<String>,
    /// After the loss of a machine, restore the last save with all files from one moment, even if there is a newer one. For
    /// databases [default: `false`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_exact: bool,
    /// Default of `onHostLost` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_lost: Option<HostLostPolicy>,
    /// Default of `exclusive` for its sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive: Option<bool>,
    /// Check that the program still works [default: none].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheck>,
    /// Remote desktop settings, for compatibility with StreamSpace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vnc: Option<ManifestVnc>,
    /// Method of hibernation [default: `pause` for processes, `restart` for containers and pods].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hibernate: Option<HibernateMode>,
    /// Connections that sessions may open [default: `public`, on agents that isolate sessions]. Other agents restrict nothing,
    /// and take no session of a template that sets `public`, `restricted` or `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    /// Addresses or networks that sessions can reach with `network: restricted`, or in addition to `public`, such as `10.1.0.0/16`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub allowed_networks: Vec<Cidr>,
    /// Security settings of containers. Ignored for processes, except that they reject `runtime`.
    #[serde(default, skip_serializing_if = "ManifestSecurity::is_default")]
    pub security: ManifestSecurity,
    /// Patch of the pod, with `metadata` and `spec` as in Kubernetes. The session's container is named `session`. Only agents for
    /// Kubernetes take such a template, and only operators can read this field.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub pod_template: Map<String, Value>,
    /// Storage class of new homes. Only agents for Kubernetes take such a template [default: that of the agent].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
}

/// Method of hibernation: `pause` or `restart`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum HibernateMode {
    /// Freezes the processes and continues them later. Kubernetes pods cannot be frozen and are restarted instead.
    Pause,
    /// Stops the program and starts it again later. Data in memory is lost.
    Restart,
}

/// Connections that a session may open: `public`, `outbound`, `restricted` or `none`. Its ports open through Regent in all cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Network {
    /// The session can reach the internet and DNS, but no private network, no metadata service, and not its own machine.
    #[default]
    Public,
    /// The session can reach everything that its machine reaches, except the loopback address.
    Outbound,
    /// The session can reach only `allowedNetworks`, and gets no DNS.
    Restricted,
    /// The session can connect only to itself.
    None,
}

/// A port of a template.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestPort {
    /// Name of the port, such as `http`.
    #[serde(default)]
    pub name: String,
    /// Port number inside the container: 1 to 65535.
    pub container_port: u16,
    /// Transport protocol: `TCP` (default), `UDP` or `SCTP`. Only TCP ports open through Regent.
    #[serde(default = "tcp")]
    pub protocol: String,
    /// Protocol that the program speaks on this port [default: `http`].
    #[serde(default, skip_serializing_if = "AppProtocol::is_default")]
    pub app_protocol: AppProtocol,
    /// `Host` header of requests and health checks, such as `localhost:9222`, for programs that refuse other names
    /// [default: the host name of the session].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Show its pages in a frame that reports interruptions and reconnects. Only input then counts as use [default: no frame].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub viewer: Option<Viewer>,
    /// Label of a button that opens the port [default: no button of its own].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// Program and arguments that serve the port, whose number is in `PORT`. The command starts at the first connection, and again
    /// at the next one after it has ended [default: the program of the session serves the port].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Programs that `command` needs: names in the `PATH` of the session, or absolute paths. Without them, the port is not offered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<String>,
}

/// Kind of the pages in the viewer: `screen` or `app`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Viewer {
    /// The page has no state of its own, like a remote desktop. It is loaded again after each interruption.
    Screen,
    /// The page can have unsaved work and reconnects by itself, like an editor. Regent never loads it again.
    App,
}

impl ManifestPort {
    /// Returns the TCP port with this number. `None` is the main port, which is the first one.
    pub fn find(ports: &[Self], number: Option<u16>) -> Option<&Self> {
        match number {
            Some(number) => ports
                .iter()
                .find(|port| port.container_port == number && port.is_tcp()),
            None => ports.first().filter(|port| port.is_tcp()),
        }
    }

    /// Returns whether it has a program of its own, which starts at the first connection.
    pub fn starts_on_demand(&self) -> bool {
        !self.command.is_empty()
    }

    /// Returns whether its transport protocol is TCP.
    pub fn is_tcp(&self) -> bool {
        self.protocol.is_empty() || self.protocol.eq_ignore_ascii_case("tcp")
    }
}

fn tcp() -> String {
    "TCP".to_owned()
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ManifestEnv {
    /// Name of the variable.
    pub name: String,
    /// Value of the variable. Responses to callers other than operators contain an empty value. Users can read it inside
    /// their sessions, unless `allowExec`, `allowArgs` and `allowEnv` are false.
    #[serde(default)]
    pub value: String,
    /// Secret of templates whose value the variable gets at each start, in place of `value`. A template can refer to 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretName>,
    /// `true` if `value` is only text, also where it has `$(NAME)`. Nodes set this for the values of users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub literal: bool,
}

impl ManifestEnv {
    /// Returns a variable whose value no runtime expands.
    pub fn text(name: String, value: String) -> Self {
        Self {
            literal: value.contains('$'),
            name,
            value,
            secret: None,
        }
    }
}

/// A mounted volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestMount {
    /// Name of the volume. `home` and `user-home` refer to the home directory of the session.
    pub name: String,
    /// Absolute path inside the container.
    pub mount_path: String,
    /// Mount the volume read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

impl ManifestMount {
    /// Returns whether this is the home folder. StreamSpace's templates name it `user-home`.
    pub fn is_home(&self) -> bool {
        matches!(self.name.as_str(), "home" | "user-home")
    }
}

/// Security settings of a container. The configuration of the agent must allow privileges beyond the default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestSecurity {
    /// Mount the root file system read-only. `/tmp` and volumes stay writable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only_root_filesystem: bool,
    /// User id of the processes [default: from the image].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_as_user: Option<u32>,
    /// Start as root, with the capabilities that an image needs to change the owners of its files and then its user
    /// [default: true if `env` sets `PUID` and `security` sets neither `runAsUser` nor `capabilities`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_as_root: Option<bool>,
    /// Linux capabilities to keep, such as `NET_BIND_SERVICE`. All others are dropped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capabilities: Vec<String>,
    /// Container runtime, such as `runsc` for gVisor: Docker's `--runtime`, or `runtimeClassName` on Kubernetes
    /// [default: that of the engine].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
}

impl ManifestSecurity {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Remote desktop settings in the format of StreamSpace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ManifestVnc {
    /// `true` if sessions provide a remote desktop.
    #[serde(default)]
    pub enabled: bool,
    /// Port of the remote desktop.
    #[serde(default)]
    pub port: u16,
    /// Protocol of the remote desktop, such as `vnc` or `http`.
    #[serde(default)]
    pub protocol: String,
}

/// A template: a named program or container image from which sessions are created.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Template {
    /// Unique name.
    pub name: TemplateName,
    /// `true` if Regent created the template.
    pub built_in: bool,
    /// Manifest of the template.
    #[serde(deserialize_with = "lenient_manifest", serialize_with = "whole_manifest")]
    pub manifest: Manifest,
    /// Time of creation.
    pub created_at: Time,
    /// Time of the last change.
    pub updated_at: Time,
    /// Reason why no agent can run it for the caller, even with all of its room free. Only operators see the reason for each agent.
    /// Absent in events and in responses to writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
    /// Only in responses to writes, and only if there are any: keys that have no effect, and settings that were added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Deserializes a manifest in a response, with fallbacks for the values of newer versions. Nodes and agents reject them.
fn lenient_manifest<'de, D: Deserializer<'de>>(from: D) -> Result<Manifest, D::Error> {
    let received = Value::deserialize(from)?;
    let mut value = received.clone();
    let restart = lenient::take(value.get_mut("spec"), "restart");
    let on_host_lost = lenient::take(value.get_mut("spec"), "onHostLost");
    let hibernate = lenient::take(value.get_mut("spec"), "hibernate");
    let when_full = lenient::take(value.get_mut("spec"), "whenFull");
    let network: Option<Network> = lenient::take(value.get_mut("spec"), "network");
    let ports: Vec<(Option<AppProtocol>, Option<Viewer>)> = value
        .pointer_mut("/spec/ports")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .map(|port| {
            (
                lenient::take(Some(port), "appProtocol"),
                lenient::take(Some(port), "viewer"),
            )
        })
        .collect();
    let mut manifest: Manifest = lenient::from_value(value).map_err(D::Error::custom)?;
    manifest.spec.restart = restart;
    manifest.spec.on_host_lost = on_host_lost;
    manifest.spec.hibernate = hibernate;
    manifest.spec.network = network;
    manifest.spec.when_full = when_full;
    for (port, (protocol, viewer)) in manifest.spec.ports.iter_mut().zip(ports) {
        port.viewer = viewer;
        port.app_protocol = protocol.unwrap_or_default();
    }
    manifest.original = Original::new(received, &manifest).map_err(D::Error::custom)?;
    Ok(manifest)
}

fn whole_manifest<S: Serializer>(manifest: &Manifest, to: S) -> Result<S::Ok, S::Error> {
    manifest.original.write(manifest, to)
}

impl Fallback for Viewer {
    const UNKNOWN: Self = Self::App;
}

impl Fallback for HibernateMode {
    const UNKNOWN: Self = Self::Restart;
}

impl Fallback for Network {
    const UNKNOWN: Self = Self::None;
}

/// Response to `GET /templates`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct TemplateList {
    /// Templates on this page, in alphabetical order.
    pub templates: Vec<Template>,
    /// Number of templates on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
