//! Volumes and bind mounts of a session's container, and the checks that protect the host from them.
//!
//! A template can bind only the shared folders of the agent, and never a socket of a container engine:
//! access to it gives full control of the host.

use std::collections::HashMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Component, Path};

use bollard::models::{Mount, MountBindOptions, MountType, MountVolumeOptions};
use regent_runtime::folders::check_mount_paths;
use regent_runtime::{SessionRef, StartSpec};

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

    let targets = mounts.iter().filter_map(|mount| mount.target.as_deref());
    check_mount_paths(&spec.folders, targets.map(Path::new))?;
    for folder in &spec.folders {
        reject_sockets(Path::new(&folder.source), engine_socket)?;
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

/// Rejects a folder that gives access to an engine. The agent has resolved the links in its path.
fn reject_sockets(real: &Path, engine_socket: Option<&Path>) -> Result<(), String> {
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
            "the folder {} cannot be mounted: it is or contains a socket of the container engine",
            real.display()
        ));
    }
    Ok(())
}
