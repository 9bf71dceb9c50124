//! Files of the machine that a sandbox sees.
//!
//! A sandbox starts empty and gets the system's programs and settings, read-only. Sockets and private files are in `/run`,
//! `/var` and `/home`, so it gets from there only certificates, and public files to which `/etc` links.
//!
//! A view is built in four steps:
//!
//! 1. When the agent starts, [`View::new`] lists the mounts, and the links that leave the view.
//! 2. For each sandbox, [`View::current`] checks the targets of those links again.
//! 3. In the shim, [`mount`] turns the view into arguments of bwrap.
//! 4. In process 1, [`View::seal`] keeps later mounts of the machine out.
//!
//! Invariant: no mount contains a secret of the agent. Sessions of an agent without root have that agent's user id, so modes protect
//! nothing. Neither does a covering mount: it ends with its sandbox, while another one may still have a descriptor of the folder above.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use regent_runtime::{FolderMount, StartSpec, folders};
use rustix::fs::StatVfsMountFlags;
use rustix::mount::MountPropagationFlags;

use super::bind_mounts::MountTable;
use super::plan::{Plan, User, View};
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
    /// Returns a view of the system and of `shared`. Fails if that would contain one of the secret files or folders.
    pub(crate) fn new(shared: &[PathBuf], secrets: &[PathBuf]) -> io::Result<Self> {
        let mut view = Self::default();
        let system = SYSTEM.into_iter().map(Path::new).filter(|path| path.exists());
        for path in system.chain(shared.iter().map(PathBuf::as_path)) {
            view.share(path)?;
        }

        view.never_linked = NEVER_LINKED.map(PathBuf::from).into();
        let table = MountTable::read()?;
        for secret in secrets {
            view.keep_out(secret, &table)?;
        }

        view.find_links();
        Ok(view)
    }

    /// Returns true if the file exists, and a mount contains the target of its links.
    pub(super) fn has_file(&self, file: &Path) -> bool {
        resolve(file).is_ok_and(|target| self.mounts.iter().any(|(source, _)| target.starts_with(source)))
    }

    /// Makes a path of the machine visible.
    fn share(&mut self, path: &Path) -> io::Result<()> {
        let source = resolve(path)?;
        if is_built_by_sandbox(&source) {
            return Err(io::Error::other(format!(
                "cannot share {}, because each sandbox has its own; share a folder below it",
                source.display()
            )));
        }

        // A link such as `/bin` to `/usr/bin` stays a link.
        let is_link_into_usr = source != path && source.starts_with("/usr");
        let is_top_level = path.parent() == Some(Path::new("/"));
        if is_link_into_usr && is_top_level {
            self.links.push((source, path.to_owned()));
        } else if path == Path::new("/etc") {
            self.mounts.push((source, MACHINE_ETC.into()));
        } else {
            self.mounts.push((source, path.to_owned()));
        }
        Ok(())
    }

    /// Rejects a secret that overlaps a mount under any of its paths, and lets no link lead into its folder. Call it after all mounts
    /// are known.
    fn keep_out(&mut self, secret: &Path, table: &MountTable) -> io::Result<()> {
        // A shared folder may appear later. The agent has resolved the part of its path that exists.
        let secret = if secret.exists() {
            resolve(secret)?
        } else {
            secret.to_owned()
        };
        for path in table.paths_to(&secret) {
            let mut sources = self.mounts.iter().map(|(source, _)| source);
            if let Some(source) = sources.find(|source| folders::overlap(source, &path)) {
                let bind_mount = if path == secret {
                    String::new()
                } else {
                    format!(", which shares files with {} by a bind mount", secret.display())
                };
                return Err(io::Error::other(format!(
                    "sessions see {} and could read {}{bind_mount}; move that to a place that they do not see, such as one in \
                     /var/lib or /srv",
                    source.display(),
                    path.display()
                )));
            }
            let folder = match path.parent() {
                Some(parent) if path.is_file() => parent,
                _ => path.as_path(),
            };
            self.never_linked.push(folder.to_owned());
        }
        Ok(())
    }

    /// Notes the links in `/etc` that lead out of the view.
    fn find_links(&mut self) {
        let mut folders = vec![PathBuf::from("/etc")];
        while let Some(folder) = folders.pop() {
            for path in entries(&folder) {
                if path.is_symlink() {
                    if self.first_path_outside(&path).is_some() {
                        self.outside_links.push(path);
                    }
                } else if path.is_dir() && is_public(&path) && !self.is_never_linked(&path) {
                    folders.push(path);
                }
            }
        }
        if self.current().link_targets.len() == MAX_LINKED {
            tracing::warn!(
                "/etc links to too many files that sandboxes do not see; add their folders with --process-share"
            );
        }
    }

    /// Returns the view with those targets of the links that are public now.
    pub(super) fn current(&self) -> Self {
        let mut link_targets: Vec<_> = self
            .outside_links
            .iter()
            .filter_map(|link| self.mount_for_link(link))
            .collect();
        // The mount of a folder also serves the links into that folder.
        link_targets.sort_by(|(_, a), (_, b)| a.cmp(b));
        link_targets.dedup_by(|(_, inner), (_, outer)| inner.starts_with(outer));
        link_targets.truncate(MAX_LINKED);
        Self {
            link_targets,
            ..self.clone()
        }
    }

    /// Returns the source and destination of the mount that makes a link work, or `None` if that mount is not safe.
    fn mount_for_link(&self, link: &Path) -> Option<(PathBuf, PathBuf)> {
        let source = fs::canonicalize(link).ok()?;
        let destination = self.first_path_outside(link)?;
        if self.is_never_linked(&source) || self.is_never_linked(&destination) {
            return None;
        }

        // A mount further up would cover a part of the view, or reveal a hidden folder.
        let is_above_known_path = self
            .visible_paths()
            .chain(&self.never_linked)
            .any(|path| path.starts_with(&destination) || path.starts_with(&source));
        if is_above_known_path || is_built_by_sandbox(&source) {
            return None;
        }

        let may_be_folder = CERTIFICATES.iter().any(|folder| link.starts_with(folder));
        if !source.is_file() && !may_be_folder {
            return None;
        }
        if !is_public_tree(&source) {
            return None;
        }
        Some((source, destination))
    }

    /// Follows a chain of links, and returns its first path that is not in the view.
    fn first_path_outside(&self, link: &Path) -> Option<PathBuf> {
        let next = |link: &PathBuf| {
            let text = fs::read_link(link).ok()?;
            Some(normalized(&fs::canonicalize(link.parent()?).ok()?.join(text)))
        };
        std::iter::successors(Some(link.to_owned()), next)
            .take(MAX_HOPS)
            .find(|path| !self.contains(path))
    }

    fn contains(&self, path: &Path) -> bool {
        path.starts_with("/etc") || self.visible_paths().any(|visible| path.starts_with(visible))
    }

    /// Returns the paths that `mounts` and `links` have in the sandbox.
    fn visible_paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.mounts.iter().chain(&self.links).map(|(_, path)| path)
    }

    fn is_never_linked(&self, path: &Path) -> bool {
        self.never_linked.iter().any(|folder| path.starts_with(folder))
    }

    /// Rejects shared folders that a sandbox with this view cannot mount.
    pub(crate) fn check_folders(&self, spec: &StartSpec, user: User) -> Result<(), String> {
        let (User::Assigned(user) | User::Mapped(user)) = user;
        let home = Path::new("/home").join(spec.user.as_str());
        let linked = self.link_targets.iter().map(|(_, path)| path);
        let taken = self.visible_paths().chain(linked).chain([&home]);
        folders::check_mount_paths(&spec.folders, taken.map(PathBuf::as_path))?;
        for folder in &spec.folders {
            folders::check_source(folder)?;
            folders::check_owner(folder, user)?;
            let stat = rustix::fs::statvfs(folder.source.as_str());
            if folder.is_writable && stat.is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY)) {
                return Err(format!(
                    "folder {} is read-only for the agent; under systemd, an operator must run `systemctl edit regent-agent@`, \
                     add ReadWritePaths={} below [Service], and restart the agent",
                    folder.name, folder.source
                ));
            }
        }
        Ok(())
    }

    /// Keeps later mounts of the machine out of the calling sandbox, because they would be writable. Fails if one has arrived.
    pub(super) fn seal(&self, shared: &[FolderMount]) -> io::Result<()> {
        rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
        for mount in mounts.map_err(io::Error::other)? {
            let path = &mount.mount_point;
            let is_below_view = self
                .mounts
                .iter()
                .any(|(_, folder)| path.starts_with(folder) && path != folder);
            let is_in_read_only_folder = shared
                .iter()
                .any(|folder| !folder.is_writable && path.starts_with(&folder.mount_path));
            let must_be_read_only = is_below_view || is_in_read_only_folder;
            if !mount.mount_options.contains_key("rw") || !must_be_read_only {
                continue;
            }
            // The list also has mounts that other mounts cover, so check the mount that the path really reaches.
            let is_writable =
                rustix::fs::statvfs(path).is_ok_and(|stat| !stat.f_flag.contains(StatVfsMountFlags::RDONLY));
            if is_writable {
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
            .chain(&self.link_targets)
            .flat_map(|(_, destination)| destination.ancestors().skip(1));
        parents
            .filter(|folder| folder.parent().is_some())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }
}

fn is_built_by_sandbox(path: &Path) -> bool {
    OWN.iter().any(|own| path == Path::new(own))
}

/// Lists a folder, and ignores errors.
fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Returns true for a public file, and for a public folder with only such files, such folders and links.
fn is_public_tree(path: &Path) -> bool {
    if !is_public(path) {
        return false;
    }
    if path.is_file() {
        return true;
    }
    path.is_dir() && entries(path).all(|entry| entry.is_symlink() || is_public_tree(&entry))
}

/// Returns true if all users can read a path, and only root can replace it.
fn is_public(path: &Path) -> bool {
    const OTHERS_READ: u32 = 0o004;
    const OTHERS_ENTER: u32 = 0o001;
    const GROUP_OR_OTHERS_WRITE: u32 = 0o022;

    path.ancestors().all(|part| {
        let Ok(stat) = fs::metadata(part) else {
            return false;
        };
        let needed = if part == path { OTHERS_READ } else { OTHERS_ENTER };
        let is_open_to_all = stat.mode() & needed == needed;
        let only_root_writes = stat.uid() == 0 && stat.mode() & GROUP_OR_OTHERS_WRITE == 0;
        is_open_to_all && only_root_writes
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
            result = PathBuf::from("/run");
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
    for (source, destination) in &plan.view.link_targets {
        bwrap.arg("--ro-bind").args([source, destination]);
    }
    bwrap.arg("--bind").args([&plan.home, &launch.program.home]);
    for shared in &launch.spec.folders {
        // Only root could enter the parents that a bind creates.
        bwrap.args(["--dir", &shared.mount_path]);
        let bind = if shared.is_writable { "--bind" } else { "--ro-bind" };
        bwrap.args([bind, &shared.source, &shared.mount_path]);
    }
}

/// Adds the arguments for the folders of the machine, and for Regent's executable.
pub(crate) fn mount_system(bwrap: &mut Command, plan: &Plan) {
    // Create the parents of the mount points explicitly. Only root can enter the parents that bwrap creates by itself.
    for folder in plan.view.parents() {
        bwrap.arg("--dir").arg(folder);
    }
    for (source, destination) in &plan.view.mounts {
        bwrap.arg("--ro-bind").args([source, destination]);
    }
    for (target, path) in &plan.view.links {
        bwrap.arg("--symlink").args([target, path]);
    }
    bwrap.arg("--ro-bind").arg(&plan.regent).arg(REGENT);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: only an empty mount hid the token.
    #[test]
    fn secrets_in_the_view_are_rejected() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("shared/agent/data/homes")).unwrap();
        for file in ["shared/agent/token", "shared/token", "token"] {
            fs::write(top.join(file), "").unwrap();
        }
        std::os::unix::fs::symlink("shared/token", top.join("link")).unwrap();
        for (shared, secret, is_accepted) in [
            ("shared", "token", true),
            ("shared", "missing", true),
            ("shared", "link", false),
            ("shared", "shared/agent/token", false),
            ("shared", "shared/agent/data", false),
            ("shared", "shared/missing", false),
            ("shared/token", "shared/token", false),
            ("shared/agent/data/homes", "shared/agent/data", false),
            ("shared", "/etc/regent-agent/agent.token", false),
        ] {
            let view = View::new(&[top.join(shared)], &[top.join(secret)]);
            assert_eq!(view.is_ok(), is_accepted, "{secret} beside {shared}");
        }
    }
}
