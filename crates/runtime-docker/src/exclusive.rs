//! Runs the program of an exclusive session below its watchdog.
//!
//! ```text
//! docker-init                 process 1: exits with its child, and the kernel then kills the container
//!   regent internal guard     from the volume of the relay; reads the deadlines and its permit from read-only mounts
//!     program
//! ```
//!
//! Invariant: the watchdog is the child of the engine's init, on the kernel of the agent.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bollard::Docker;
use bollard::models::{ContainerCreateBody, ImageConfig, Mount, MountType};
use regent_linux::deadlines::Deadlines;
use regent_linux::permits::Permits;
use regent_linux::watchdog::IN_CONTAINER;
use regent_runtime::{Exclusive, run_blocking};
use regent_types::{SessionName, StartId};

use crate::backend::{EngineInfo, RegentImage, SharedDeadlines};
use crate::error::is_missing;

/// Mount path of the deadlines. Templates cannot mount anything below `/dev`, and images have no links there.
const DEADLINES_PATH: &str = "/dev/regent-deadlines";
/// Mount path of the permit.
const PERMIT_PATH: &str = "/dev/regent-permit";

/// Creates the folder of the deadlines, and finds its path on the engine's host. The error says why the engine cannot run
/// exclusive sessions.
pub(crate) async fn share_deadlines(
    docker: &Docker,
    data: &Path,
    engine: &EngineInfo,
    engine_host_name: Option<&str>,
) -> io::Result<SharedDeadlines> {
    let remote = || io::Error::other("the Docker engine runs on another machine");
    if engine.socket.is_none() {
        return Err(remote());
    }
    if !engine.has_init {
        return Err(io::Error::other("the Docker engine has no init"));
    }
    let data = data.to_owned();
    regent_linux::deadlines::require_machine_clock()?;
    let deadlines = run_blocking(move || Deadlines::create(data.canonicalize()?.join("deadlines"))).await?;
    let source = match path_outside_of_own_container(docker, deadlines.folder()).await? {
        Some(path) => path,
        // Compare the host names, because a local socket can also lead to a virtual machine, or through a tunnel.
        None if engine_host_name == Some(fs::read_to_string("/proc/sys/kernel/hostname")?.trim()) => {
            deadlines.folder().to_owned()
        }
        None => return Err(remote()),
    };
    let source = source.to_string_lossy().into_owned();
    Ok(SharedDeadlines { deadlines, source })
}

/// Returns the path of a folder on the engine's host, or `None` if the agent does not run in a container of this engine.
async fn path_outside_of_own_container(docker: &Docker, folder: &Path) -> io::Result<Option<PathBuf>> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let Some(id) = own_container(&mounts) else {
        return Ok(None);
    };
    let mounts = match docker.inspect_container(id, None).await {
        Err(error) if is_missing(&error) => return Ok(None),
        inspected => inspected.map_err(io::Error::other)?.mounts.unwrap_or_default(),
    };
    // Mounts can be nested. The folder is on the mount with the fewest path components between the two.
    let paths = mounts.into_iter().filter_map(|mount| {
        let below = folder.strip_prefix(mount.destination?).ok()?;
        Some((below.components().count(), Path::new(&mount.source?).join(below)))
    });
    let innermost = paths
        .min()
        .map(|(_, path)| path)
        .filter(|path| path.is_absolute());
    let unmounted = || io::Error::other("the data folder is not on a volume of the agent's container");
    innermost.ok_or_else(unmounted).map(Some)
}

/// Returns the id of the container with this mount table. The engine mounts `ID/hostname` at `/etc/hostname`.
fn own_container(mounts: &str) -> Option<&str> {
    let (before, _) = mounts.split_once("/hostname /etc/hostname ")?;
    before.rsplit('/').next().filter(|id| id.len() == 64)
}

/// Makes the watchdog the entry point of a container. The error text is for users.
pub(crate) fn add_watchdog(
    container: &mut ContainerCreateBody,
    exclusive: Exclusive,
    (session, start): (&SessionName, StartId),
    image: ImageConfig,
    engine: &EngineInfo,
    regent: &RegentImage,
) -> Result<(), String> {
    let shared = engine.deadlines.as_ref();
    let shared =
        shared.ok_or("an exclusive session needs a Docker engine with an init on the agent's machine")?;
    let host = container
        .host_config
        .as_mut()
        .filter(|host| host.init == Some(true));
    let host =
        host.ok_or("an exclusive session cannot run an image's own init: set `command` to the program")?;
    let permit = Permits::next_to(Path::new(&shared.source)).path(session, start);
    for (source, target) in [
        (&*shared.source, DEADLINES_PATH),
        (&permit.to_string_lossy(), PERMIT_PATH),
    ] {
        host.mounts.get_or_insert_default().push(Mount {
            typ: Some(MountType::BIND),
            source: Some(source.to_owned()),
            target: Some(target.to_owned()),
            read_only: Some(true),
            ..Mount::default()
        });
    }
    let words = crate::spec::take_command(container, image)?;
    let token = exclusive.host_token.to_string();
    container.entrypoint =
        Some(regent.internal(&["guard", IN_CONTAINER, DEADLINES_PATH, &token, PERMIT_PATH]));
    container.cmd = Some(words);
    Ok(())
}

#[cfg(test)]
mod tests {
    use bollard::models::HostConfig;
    use regent_types::FencingToken;

    use super::*;

    #[test]
    fn own_container_is_read_from_the_mount_table() {
        let id = "ab".repeat(32);
        let line =
            |at| format!("7 6 8:1 /var/lib/docker/containers/{id}/hostname {at} rw - ext4 /dev/sda1 rw\n");
        assert_eq!(own_container(&line("/etc/hostname")), Some(id.as_str()));
        assert_eq!(own_container(&line("/mnt/hostname")), None);
    }

    #[test]
    fn watchdog_runs_the_command_that_the_engine_would() {
        let words = |text: &str| (!text.is_empty()).then(|| vec![text.to_owned()]);
        let deadlines = Deadlines::open(PathBuf::new()).unwrap();
        let engine = EngineInfo {
            root: "/var/lib/docker".into(),
            deadlines: Some(SharedDeadlines {
                deadlines,
                source: String::new(),
            }),
            ..EngineInfo::default()
        };
        let regent = RegentImage {
            name: "regent-own:1".parse().unwrap(),
            holder: String::new(),
            command: Vec::new(),
        };
        let exclusive = Exclusive {
            host_token: FencingToken(1),
        };
        for (entrypoint, cmd, init, expected) in [
            ("", "", true, Some("entry default")),
            ("", "own", true, Some("entry own")),
            ("sh", "", true, Some("sh")),
            ("sh", "own", true, Some("sh own")),
            ("", "", false, None),
        ] {
            let mut container = ContainerCreateBody {
                entrypoint: words(entrypoint),
                cmd: words(cmd),
                host_config: Some(HostConfig {
                    init: Some(init),
                    ..HostConfig::default()
                }),
                ..ContainerCreateBody::default()
            };
            let image = ImageConfig {
                entrypoint: words("entry"),
                cmd: words("default"),
                ..ImageConfig::default()
            };
            let added = add_watchdog(
                &mut container,
                exclusive,
                (&"web".parse().unwrap(), StartId::default()),
                image,
                &engine,
                &regent,
            );
            assert_eq!(
                added.ok().and(container.cmd).map(|cmd| cmd.join(" ")).as_deref(),
                expected
            );
        }
    }
}
