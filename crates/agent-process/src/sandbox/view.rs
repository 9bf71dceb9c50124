//! Files of the machine that a sandbox sees.
//!
//! A sandbox starts empty and gets the system's programs and settings, read-only. Sockets and private files are in `/run`,
//! `/var` and `/home`, so it gets from there only certificates, and public files to which `/etc` links.
//!
//! Invariant: no secret of the agent is visible, although sessions of an agent without
//! root have that agent's user id.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::StatVfsMountFlags;
use rustix::mount::MountPropagationFlags;

use super::plan::Plan;
use super::plan::View;
use crate::layout::{LaunchRecord, SessionFolder};

/// Path of Regent's executable in a sandbox.
pub(crate) const REGENT: &str = "/run/regent/regent";
/// Path of the machine's `/etc` in a sandbox. The sandbox's own `/etc` links to its entries. Mounts on single files would
/// vanish when the machine replaces them, as `useradd` does.
pub(super) const MACHINE_ETC: &str = "/.etc";
/// Folders that every sandbox sees, if they exist.
const SYSTEM: [&str; 11] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/opt",
    "/etc",
    "/nix/store",
    "/var/lib/ca-certificates",
    "/sys/devices/system/cpu",
];
/// Folders that a sandbox builds itself.
const OWN: [&str; 8] = ["/", "/dev", "/home", "/proc", "/run", "/tmp", "/var", "/var/tmp"];
/// Folders in which a link may also lead to a folder. Other folders outside of the view could contain sockets.
const CERTIFICATES: [&str; 3] = ["/etc/ssl", "/etc/pki", "/etc/ca-certificates"];
/// Folders into which no link is followed, because they are not settings, or because sessions write there.
const NEVER_LINKED: [&str; 6] = ["/dev", "/home", "/proc", "/sys", "/tmp", "/var/tmp"];
/// Maximum number of mounts for links in `/etc`. Each slows down the start.
const MAX_LINKED: usize = 32;
/// Length of a chain of links at which the kernel gives up.
const MAX_HOPS: usize = 40;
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
        let mut hidden: Vec<PathBuf> = NEVER_LINKED.map(PathBuf::from).into();
        for secret in secrets {
            let secret = resolve(secret)?;
            let folder = secret.parent().filter(|_| !secret.is_dir()).unwrap_or(&secret);
            hidden.push(folder.to_owned());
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
        view.hidden = hidden;
        view.find_links();
        Ok(view)
    }

    /// Notes the links in `/etc` that lead out of the view.
    fn find_links(&mut self) {
        let mut folders = vec![PathBuf::from("/etc")];
        while let Some(folder) = folders.pop() {
            for path in entries(&folder) {
                if path.is_symlink() {
                    self.leaving.extend(self.exit_of(&path).map(|_| path));
                } else if path.is_dir() && is_public(&path) && !self.is_hidden(&path) {
                    folders.push(path);
                }
            }
        }
        if self.current().linked.len() == MAX_LINKED {
            tracing::warn!(
                "/etc links to too many files that sandboxes do not see; add their folders with --process-share"
            );
        }
    }

    /// Returns the view with those targets of the links that are public now.
    pub(super) fn current(&self) -> Self {
        let target = |link: &PathBuf| {
            let source = fs::canonicalize(link).ok()?;
            let destination = self.exit_of(link)?;
            let mut below = self
                .mounts
                .iter()
                .chain(&self.links)
                .map(|(_, path)| path)
                .chain(&self.hidden);
            let is_safe = !self.is_hidden(&source)
                && !self.is_hidden(&destination)
                && !below.any(|path| path.starts_with(&destination) || path.starts_with(&source))
                && !OWN.iter().any(|own| source == Path::new(own))
                && (source.is_file() || CERTIFICATES.iter().any(|folder| link.starts_with(folder)));
            (is_safe && is_public_tree(&source)).then_some((source, destination))
        };
        let mut linked: Vec<_> = self.leaving.iter().filter_map(target).collect();
        linked.sort_by(|(_, a), (_, b)| a.cmp(b));
        linked.dedup_by(|(_, inner), (_, outer)| inner.starts_with(outer));
        linked.truncate(MAX_LINKED);
        Self {
            linked,
            ..self.clone()
        }
    }

    /// Follows a chain of links, and returns its first path that is not in the view.
    fn exit_of(&self, link: &Path) -> Option<PathBuf> {
        let next = |link: &PathBuf| {
            let text = fs::read_link(link).ok()?;
            Some(normalized(&fs::canonicalize(link.parent()?).ok()?.join(text)))
        };
        std::iter::successors(Some(link.to_owned()), next)
            .take(MAX_HOPS)
            .find(|path| {
                let mut seen = self.mounts.iter().chain(&self.links);
                !path.starts_with("/etc") && !seen.any(|(_, seen)| path.starts_with(seen))
            })
    }

    fn is_hidden(&self, path: &Path) -> bool {
        self.hidden.iter().any(|folder| path.starts_with(folder))
    }

    /// Keeps later mounts of the machine out of the calling sandbox, because they would be writable. Fails if one has arrived.
    pub(super) fn seal(&self) -> io::Result<()> {
        rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
        for mount in mounts.map_err(io::Error::other)? {
            let path = &mount.mount_point;
            // The list also has mounts that others cover.
            if mount.mount_options.contains_key("rw")
                && self
                    .mounts
                    .iter()
                    .any(|(_, folder)| path.starts_with(folder) && path != folder)
                && rustix::fs::statvfs(path)
                    .is_ok_and(|stat| !stat.f_flag.contains(StatVfsMountFlags::RDONLY))
            {
                return Err(io::Error::other(format!(
                    "{} was mounted during the start",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Returns the folders above the mounts, outer ones first.
    pub(super) fn parents(&self) -> impl Iterator<Item = &Path> {
        let parents = self
            .mounts
            .iter()
            .chain(&self.linked)
            .flat_map(|(_, destination)| destination.ancestors().skip(1));
        parents
            .filter(|folder| folder.parent().is_some())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Returns true for a public file, and for a public folder with only such files, such folders and links.
fn is_public_tree(path: &Path) -> bool {
    is_public(path)
        && (path.is_file()
            || path.is_dir() && entries(path).all(|entry| entry.is_symlink() || is_public_tree(&entry)))
}

/// Returns true if all users can read a path, and only root can replace it.
fn is_public(path: &Path) -> bool {
    path.ancestors().all(|part| {
        let needed = if part == path { 0o004 } else { 0o001 };
        fs::metadata(part).is_ok_and(|stat| stat.uid() == 0 && stat.mode() & (needed | 0o022) == needed)
    })
}

/// Returns the place of an absolute path in a sandbox, where `/var/run` is a link.
fn normalized(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for part in path {
        if part == ".." {
            result.pop();
        } else {
            result.push(part);
        }
        if result == Path::new("/var/run") {
            result.push("/run");
        }
    }
    result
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
    for (source, destination) in &plan.view.linked {
        bwrap.arg("--ro-bind").args([source, destination]);
    }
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
