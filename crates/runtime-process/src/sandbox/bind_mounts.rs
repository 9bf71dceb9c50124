//! Finds the other paths under which bind mounts show a file or folder.
//!
//! A folder that is mounted into `/var/lib` is still where it was, for example in `/opt`, which sandboxes see. Resolving links does not
//! reveal that. The kernel's table of mounts does: it names the file system of each mount, and the folder in it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::{MountInfo, Process};

/// The mounts that this process sees.
pub(super) struct MountTable(Vec<Mount>);

struct Mount {
    /// Device numbers of its file system.
    device: String,
    /// Path of the mounted file or folder within that file system.
    root: PathBuf,
    /// Its mount point.
    path: PathBuf,
}

impl MountTable {
    pub(super) fn read() -> io::Result<Self> {
        let mounts = Process::myself().and_then(|process| process.mountinfo());
        let mounts = mounts.map_err(io::Error::other)?;
        Ok(Self(mounts.into_iter().map(Mount::from).collect()))
    }

    /// Returns a resolved path, and all others that lead to its file or folder, or into that folder.
    pub(super) fn paths_to(&self, path: &Path) -> BTreeSet<PathBuf> {
        let mut paths = BTreeSet::from([path.to_owned()]);

        // Of several mounts at one point, the last one covers the others.
        let containing = self
            .0
            .iter()
            .filter_map(|mount| Some((mount, path.strip_prefix(&mount.path).ok()?)))
            .max_by_key(|(mount, _)| mount.path.components().count());
        if let Some((mount, below)) = containing {
            paths.extend(self.mounted_paths(&mount.device, &mount.root.join(below)));
        }

        // Parts of a folder, such as the homes in a data folder, can come from another disk.
        for mount in self.0.iter().filter(|mount| mount.path.starts_with(path)) {
            paths.extend(self.mounted_paths(&mount.device, &mount.root));
        }
        paths
    }

    /// Returns the paths at which mounts show all or a part of `inner`, which is a path within a file system.
    fn mounted_paths(&self, device: &str, inner: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for mount in self.0.iter().filter(|mount| mount.device == device) {
            if mount.root.starts_with(inner) {
                paths.push(mount.path.clone());
            } else if let Ok(below) = inner.strip_prefix(&mount.root) {
                paths.push(mount.path.join(below));
            }
        }
        paths
    }
}

impl From<MountInfo> for Mount {
    fn from(info: MountInfo) -> Self {
        Self {
            device: info.majmin,
            root: unescape(&info.root),
            path: unescape(&info.mount_point.to_string_lossy()),
        }
    }
}

/// Decodes the four characters that the kernel escapes in the table.
fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: sessions read the token in `/opt`, from where the agent's data folder was mounted.
    #[test]
    fn finds_the_sources_and_copies_of_bind_mounts() {
        let mount = |fields: &str| {
            let line = format!("1 1 {fields} rw - ext4 /dev/disk rw");
            Mount::from(MountInfo::from_line(&line).unwrap())
        };
        let mounts = [
            "8:1 / /",
            "8:2 / /opt/big\\040disk",
            "8:2 /agent /var/lib/moved",
            "8:2 /homes /var/lib/split/homes",
            "8:1 /var/lib/shown/homes /opt/homes",
            "8:1 /var/lib/plain /var/lib/plain",
        ];
        let table = MountTable(mounts.map(mount).into());
        for (path, others) in [
            ("/var/lib/plain", &[][..]),
            ("/var/lib/moved", &["/opt/big disk/agent"]),
            ("/var/lib/moved/token", &["/opt/big disk/agent/token"]),
            ("/var/lib/split", &["/opt/big disk/homes", "/var/lib/split/homes"]),
            ("/var/lib/shown", &["/opt/homes"]),
        ] {
            let expected = others.iter().chain([&path]).map(PathBuf::from).collect();
            assert_eq!(table.paths_to(Path::new(path)), expected, "{path}");
        }
    }
}
