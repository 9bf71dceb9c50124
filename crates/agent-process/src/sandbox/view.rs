//! Files of the machine that a sandbox sees.
//!
//! A sandbox starts empty and gets the system's programs and settings, read-only. It never gets `/run`, `/var` or `/home`,
//! where sockets and private files are. Invariant: no secret of the agent is visible, although sessions of an agent without
//! root have that agent's user id.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::plan::Plan;
use super::plan::View;
use crate::layout::{LaunchRecord, SessionFolder};

/// Path of Regent's executable in a sandbox.
pub(crate) const REGENT: &str = "/run/regent/regent";
/// Path of the machine's `/etc` in a sandbox. The sandbox's own `/etc` links to its entries. Mounts on single files would
/// vanish when the machine replaces them, as `useradd` does.
pub(super) const MACHINE_ETC: &str = "/.etc";
/// Folders that every sandbox sees, if they exist.
const SYSTEM: [&str; 10] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/opt",
    "/etc",
    "/nix/store",
    "/sys/devices/system/cpu",
];
/// Folders that a sandbox builds itself.
const OWN: [&str; 8] = ["/", "/dev", "/home", "/proc", "/run", "/tmp", "/var", "/var/tmp"];
/// Size of `/dev/shm` for sessions without a memory limit.
const DEFAULT_SHM_BYTES: u64 = 512 << 20;

impl View {
    /// Returns a view of the system and of `shared`. It hides each folder in `secrets`, and the folder of each file in it.
    pub(crate) fn new(shared: &[PathBuf], secrets: &[PathBuf]) -> io::Result<Self> {
        let mut view = Self::default();
        let system = SYSTEM.into_iter().map(Path::new).filter(|path| path.exists());
        for path in system.chain(shared.iter().map(PathBuf::as_path)) {
            let source = resolve(path)?;
            if OWN.iter().any(|own| source == Path::new(own)) {
                return Err(io::Error::other(format!(
                    "cannot share {}, because each sandbox has its own; share a folder below it",
                    source.display()
                )));
            }
            if source != path && source.starts_with("/usr") && path.parent() == Some(Path::new("/")) {
                view.links.push((source, path.to_owned()));
            } else {
                let is_etc = path == Path::new("/etc");
                view.mounts.push((
                    source,
                    if is_etc {
                        MACHINE_ETC.into()
                    } else {
                        path.to_owned()
                    },
                ));
            }
        }
        for secret in secrets {
            let secret = resolve(secret)?;
            let folder = secret.parent().filter(|_| !secret.is_dir()).unwrap_or(&secret);
            for (source, destination) in &view.mounts {
                match folder.strip_prefix(source) {
                    Ok(below) if below != Path::new("") => view.covered.push(destination.join(below)),
                    _ if secret.starts_with(source) || source.starts_with(&secret) => {
                        return Err(io::Error::other(format!(
                            "sessions see {} and could read {}; move that into a folder of its own",
                            source.display(),
                            secret.display()
                        )));
                    }
                    _ => {}
                }
            }
        }
        view.covered.sort();
        view.covered.dedup_by(|inner, outer| inner.starts_with(outer));
        Ok(view)
    }

    /// Returns the folders above the mounts, outer ones first.
    pub(super) fn parents(&self) -> impl Iterator<Item = &Path> {
        let parents = self
            .mounts
            .iter()
            .flat_map(|(_, destination)| destination.ancestors().skip(1));
        parents
            .filter(|folder| folder.parent().is_some())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }
}

fn resolve(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

/// Adds the arguments that build the file system of a sandbox.
///
/// No mount point may be below the home folder, where the session can place links. Its `/tmp` is new for each start.
pub(super) fn mount(bwrap: &mut Command, launch: &LaunchRecord, plan: &Plan, folder: &SessionFolder) {
    let shm_bytes = launch.spec.shm_bytes().unwrap_or(DEFAULT_SHM_BYTES).to_string();
    bwrap.args(["--proc", "/proc", "--dev", "/dev"]);
    bwrap.args([
        "--perms",
        "1777",
        "--size",
        &shm_bytes,
        "--tmpfs",
        "/dev/shm",
        "--remount-ro",
        "/dev",
    ]);
    for name in ["/etc", "/home", "/run", "/run/regent", "/var"] {
        bwrap.args(["--dir", name]);
    }
    bwrap.args(["--symlink", "/run", "/var/run"]);
    for path in ["/tmp", "/var/tmp"] {
        bwrap.arg("--bind").arg(folder.tmp()).arg(path);
    }
    mount_system(bwrap, plan);
    bwrap.arg("--bind").args([&plan.home, &launch.program.home]);
}

/// Adds the arguments for the folders of the machine, and for Regent's executable.
pub(crate) fn mount_system(bwrap: &mut Command, plan: &Plan) {
    // Otherwise, bwrap creates folders that only root can enter.
    for folder in plan.view.parents() {
        bwrap.arg("--dir").arg(folder);
    }
    for (source, destination) in &plan.view.mounts {
        bwrap.arg("--ro-bind").args([source, destination]);
    }
    for (target, path) in &plan.view.links {
        bwrap.arg("--symlink").args([target, path]);
    }
    for path in &plan.view.covered {
        bwrap.arg("--tmpfs").arg(path).arg("--remount-ro").arg(path);
    }
    bwrap.arg("--ro-bind").arg(&plan.regent).arg(REGENT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_shared_folders_are_covered_or_rejected() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("shared/agent/data/homes")).unwrap();
        for file in ["shared/agent/token", "shared/token", "token"] {
            fs::write(top.join(file), "").unwrap();
        }
        let covered = |shared: &str, secrets: &[&str]| {
            let secrets: Vec<PathBuf> = secrets.iter().map(|secret| top.join(secret)).collect();
            View::new(&[top.join(shared)], &secrets)
                .map(|view| view.covered)
                .ok()
        };
        assert_eq!(covered("shared", &["token"]), Some(Vec::new()));
        assert_eq!(
            covered("shared", &["shared/agent/data", "shared/agent/token"]),
            Some(vec![top.join("shared/agent")])
        );
        assert_eq!(covered("shared", &["shared/token"]), None);
        assert_eq!(covered("shared/token", &["shared/token"]), None);
        assert_eq!(covered("shared/agent/data/homes", &["shared/agent/data"]), None);
    }
}
