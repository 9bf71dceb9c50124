//! Volumes and bind mounts of a session's container, and the checks that protect the host from them.
//!
//! A template can bind only folders that the agent's configuration allows, and never a socket of a container engine:
//! access to it gives full control of the host.

use std::collections::HashMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Component, Path, PathBuf};

use bollard::models::{Mount, MountBindOptions, MountType, MountVolumeOptions};
use regent_runtime::folders::check_mount_paths;
use regent_runtime::{SessionRef, StartSpec};
use regent_types::template::ManifestMount;

use crate::names::RELAY_FOLDER;
use crate::names::{Scope, VolumePurpose};
use crate::options::DockerOptions;

/// Paths in the container at which nothing can be mounted, because they enforce its isolation or hold the relay.
const PROTECTED_PATHS: [&str; 4] = ["/proc", "/sys", "/dev", RELAY_FOLDER];

/// Sockets of container engines. No session can bind them, whichever engine the agent uses.
const ENGINE_SOCKETS: [&str; 4] = [
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/containerd",
    "/run/podman",
];

type Labels = HashMap<String, String>;
/// Names and labels of volumes.
pub(crate) type Volumes = Vec<(String, Labels)>;

/// Returns the volumes to create and the mounts of the container. The error text says which mount is not allowed.
/// `engine_socket` is the socket of the agent's own engine. The home is not among the volumes.
pub(crate) fn mounts(
    options: &DockerOptions,
    engine_socket: Option<&Path>,
    scope: &Scope,
    spec: &StartSpec,
) -> Result<(Volumes, Vec<Mount>), String> {
    let session: SessionRef = spec.session_ref();
    let files = scope.volume_labels(&session, VolumePurpose::Files);
    let home_path = spec.container.home_path(&options.home_path);
    let home_mounts = spec.container.mounts.len() - spec.container.other_mounts().count();
    if home_mounts > 1 {
        return Err("the template mounts the home folder more than once".to_owned());
    }
    let mut mounts = vec![mount(
        MountType::VOLUME,
        &scope.home(spec.home.id),
        home_path,
        false,
        &Labels::new(),
    )?];
    let mut volumes = Vec::new();
    for requested in spec.container.other_mounts() {
        if let Some(host) = &requested.host_path {
            let folder = resolve_bind(options, engine_socket, host, requested)?;
            mounts.push(mount(
                MountType::BIND,
                &folder,
                &requested.mount_path,
                requested.read_only,
                &files,
            )?);
        } else {
            // The prefix avoids collisions with Regent's own volumes, such as `spec` and `asleep-1`.
            let name = scope.volume(&spec.session, spec.start_id, &format!("v-{}", requested.name));
            mounts.push(mount(
                MountType::VOLUME,
                &name,
                &requested.mount_path,
                requested.read_only,
                &files,
            )?);
            volumes.push((name, files.clone()));
        }
    }

    let targets = mounts.iter().filter_map(|mount| mount.target.as_deref());
    check_mount_paths(&spec.folders, targets.map(Path::new))?;
    for folder in &spec.folders {
        reject_sockets(Path::new(&folder.source), engine_socket, &folder.source)?;
        mounts.push(mount(
            MountType::BIND,
            &folder.source,
            &folder.mount_path,
            !folder.is_writable,
            &files,
        )?);
    }
    Ok((volumes, mounts))
}

fn mount(
    typ: MountType,
    source: &str,
    target: &str,
    read_only: bool,
    labels: &Labels,
) -> Result<Mount, String> {
    let path = Path::new(target);
    if !is_normalized(path) || path == Path::new("/") {
        return Err(format!(
            "mount path {target:?} must be an absolute path below / without `..`"
        ));
    }
    if PROTECTED_PATHS.iter().any(|folder| path.starts_with(folder)) {
        return Err(format!(
            "mount path {target:?} is not allowed: /proc, /sys, /dev and {RELAY_FOLDER} are protected"
        ));
    }
    Ok(Mount {
        typ: Some(typ),
        source: Some(source.to_owned()),
        target: Some(target.to_owned()),
        read_only: Some(read_only),
        // Engines before version 25 leave the mounts below a read-only folder writable.
        bind_options: (typ == MountType::BIND && read_only).then(|| MountBindOptions {
            non_recursive: Some(true),
            ..MountBindOptions::default()
        }),
        // The engine creates a missing volume again. Without these labels, no cleanup would find that volume.
        volume_options: (typ == MountType::VOLUME).then(|| MountVolumeOptions {
            labels: Some(labels.clone()),
            ..MountVolumeOptions::default()
        }),
        ..Mount::default()
    })
}

/// Returns whether a path is absolute and has no `.` or `..` components.
fn is_normalized(path: &Path) -> bool {
    path.is_absolute()
        && !path
            .components()
            .any(|part| matches!(part, Component::ParentDir | Component::CurDir))
}

/// Checks a bind mount and returns the host folder with symbolic links resolved. Rejects folders that the agent itself
/// cannot read, because it cannot resolve their links.
fn resolve_bind(
    options: &DockerOptions,
    engine_socket: Option<&Path>,
    host: &str,
    requested: &ManifestMount,
) -> Result<String, String> {
    let path = Path::new(host);
    let not_allowed = || {
        format!(
            "the template mounts host folder {host:?} at {}, which this agent does not allow (docker-allow-bind)",
            requested.mount_path
        )
    };
    if !is_normalized(path) {
        return Err(not_allowed());
    }
    let real = path
        .canonicalize()
        .map_err(|error| format!("{}: cannot resolve the folder: {error}", not_allowed()))?;
    let contains = |folder: &PathBuf| folder.canonicalize().is_ok_and(|folder| real.starts_with(folder));
    if !options.allowed_binds.iter().any(contains) {
        return Err(not_allowed());
    }
    reject_sockets(&real, engine_socket, host)?;
    real.into_os_string().into_string().map_err(|_| not_allowed())
}

/// Rejects a folder that gives access to an engine. `real` is the path `host` with its links resolved.
fn reject_sockets(real: &Path, engine_socket: Option<&Path>, host: &str) -> Result<(), String> {
    let sockets = ENGINE_SOCKETS.iter().map(Path::new).chain(engine_socket);
    let overlaps = |socket: &Path| {
        let target = socket.canonicalize();
        [Some(socket), target.as_deref().ok()]
            .into_iter()
            .flatten()
            .any(|socket| socket.starts_with(real) || real.starts_with(socket))
    };
    let is_socket = real.metadata().is_ok_and(|found| found.file_type().is_socket());
    if is_socket || sockets.into_iter().any(overlaps) {
        return Err(format!(
            "host folder {host:?} cannot be mounted: it is or contains a socket of the container engine"
        ));
    }
    Ok(())
}
