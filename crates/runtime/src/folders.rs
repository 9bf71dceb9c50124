//! Rules for shared folders that all runtimes have in common.
//!
//! Only the mount decides whether a session can write. Unix ids differ between users and agents, so the files themselves must be
//! open to all ids. Neither a umask nor a default ACL achieves that, because `cp`, `mv`, `tar` and editors set modes of their own.
//! Only the owner of a file can change its mode, so [`open_files`] runs in the session that wrote it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path};

use futures::StreamExt as _;
use regent_types::stream::ExecRequest;
use regent_types::{SessionName, StartId};

use crate::{FolderMount, Runtime, exec};

/// Pieces of output that [`open_files`] reads. They suffice for the error of an engine that finds no shell.
const MAX_OUTPUT_PIECES: usize = 16;
/// Paths that runtimes fill, or count as the disk space of a session.
const RESERVED_PATHS: [&str; 10] = [
    "/dev",
    "/etc",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/tmp",
    "/usr/sbin",
    "/var/run",
    "/var/tmp",
];

/// Returns whether two paths are equal, or one contains the other.
pub fn overlap(first: &Path, second: &Path) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

/// Rejects mount paths that overlap each other or another mount, in which a link could redirect them.
pub fn check_mount_paths<'a>(
    folders: &'a [FolderMount],
    other_mounts: impl IntoIterator<Item = &'a Path>,
) -> Result<(), String> {
    let mut taken: Vec<&Path> = other_mounts.into_iter().collect();
    taken.extend(RESERVED_PATHS.map(Path::new));
    for FolderMount { name, mount_path, .. } in folders {
        let path = Path::new(mount_path);
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(format!(
                "the mountPath of folder {name} must be absolute and without `..`"
            ));
        }
        if let Some(other) = taken.iter().find(|other| overlap(path, other)) {
            return Err(format!(
                "the mountPath of folder {name} overlaps {}; choose another, such as /shared/{name}",
                other.display()
            ));
        }
        taken.push(path);
    }
    Ok(())
}

/// Checks a folder of this machine before it is mounted. The agent has resolved its links at its own start. Blocks.
pub fn check_source(folder: &FolderMount) -> Result<(), String> {
    const STICKY_AND_RIGHTS: u32 = 0o1777;
    const OTHERS_ENTER: u32 = 0o001;

    let FolderMount { name, source, .. } = folder;
    let path = Path::new(source);
    if !path.is_dir() || !fs::canonicalize(path).is_ok_and(|real| real == path) {
        return Err(format!(
            "folder {name} is not at {source}; an operator must put it back"
        ));
    }
    if !folder.is_writable {
        return Ok(());
    }
    if !fs::metadata(path).is_ok_and(|stat| stat.mode() & STICKY_AND_RIGHTS == 0o777) {
        return Err(format!(
            "folder {name} is not open to all Unix ids; an operator must check that its storage is mounted, and run `chmod 777 {source}`"
        ));
    }
    // Other users of the machine could change the files, or run a setuid program that a session has left there.
    let is_closed = |parent: &Path| fs::metadata(parent).is_ok_and(|stat| stat.mode() & OTHERS_ENTER == 0);
    if !path.ancestors().any(is_closed) {
        return Err(format!(
            "all users of the machine can reach folder {name}; an operator must move {source} into a folder that only the agent can enter"
        ));
    }
    Ok(())
}

/// Rejects a writable folder that belongs to the Unix user of a session, because its owner can close it to all colleagues. Blocks.
pub fn check_owner(folder: &FolderMount, user: u32) -> Result<(), String> {
    let FolderMount { name, source, .. } = folder;
    if folder.is_writable && fs::metadata(source).is_ok_and(|stat| stat.uid() == user) {
        return Err(format!(
            "folder {name} belongs to the Unix id {user} of this session; an operator must give it to a user that no session \
             has, such as with `chown daemon {source}`"
        ));
    }
    Ok(())
}

/// Lets a running session open its files in its writable folders to all Unix ids. Gives up when `interrupt` completes.
///
/// The error is a text for the owner of the session.
pub async fn open_files(
    runtime: &dyn Runtime,
    session: &SessionName,
    start_id: StartId,
    folders: &[FolderMount],
    interrupt: impl Future<Output = ()>,
) -> Result<(), String> {
    let writable = folders.iter().filter(|folder| folder.is_writable);
    let paths: Vec<String> = writable.map(|folder| folder.mount_path.clone()).collect();
    if paths.is_empty() {
        return Ok(());
    }
    let request = ExecRequest {
        command: exec::script(include_str!("open_files.sh"), &paths),
        ..ExecRequest::default()
    };
    let mut interrupt = std::pin::pin!(interrupt);
    let exec::StartedProgram {
        output,
        exit,
        control,
        ..
    } = tokio::select! {
        started = runtime.exec(session, start_id, &request) => started.map_err(|error| error.to_string())?,
        () = &mut interrupt => return Err("the search did not start in time".to_owned()),
    };
    // The script prints nothing, but an engine reports the exit only after the end of the output was read.
    tokio::select! {
        (_, code) = futures::future::join(output.take(MAX_OUTPUT_PIECES).count(), exit) => match code? {
            0 => Ok(()),
            1 => Err("the storage refuses chmod".to_owned()),
            code => Err(format!("exit code {code}; the image needs sh, id, find, xargs, readlink and chmod")),
        },
        () = interrupt => {
            // In the background, so that a hanging engine does not delay the caller.
            tokio::spawn(async move { control.signal("KILL").await });
            Err("the search took too long".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    /// Regression: `chmod` followed a link that a colleague had put in place of an entry after the search.
    #[test]
    fn entries_swapped_for_links_are_not_opened() {
        // The functions imitate a search with outdated results.
        let prepare = r#"umask 077; mkdir team home; touch team/own home/key
            ln -s ../home/key team/file; ln -s ../home team/folder
            find() { :; }
            xargs() { shift 4; "$@" ./file ./folder/key ./gone ./own; }"#;
        let script = format!("{prepare}\n{}", include_str!("open_files.sh"));
        let top = tempfile::tempdir().unwrap();
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script, "sh", "team"]).current_dir(&top);
        assert!(shell.status().unwrap().success());
        let modes =
            ["team/own", "home/key"].map(|file| fs::metadata(top.path().join(file)).unwrap().mode() & 0o777);
        assert_eq!(modes, [0o666, 0o600]);
    }

    #[test]
    fn writable_source_is_open_inside_of_a_closed_folder() {
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let top = top.path().canonicalize().unwrap();
        fs::create_dir(top.join("team")).unwrap();
        symlink("team", top.join("link")).unwrap();
        for (name, parent_mode, mode, expected) in [
            ("team", 0o750, 0o777, "accepted"),
            ("link", 0o750, 0o777, "is not at"),
            ("team", 0o750, 0o755, "chmod 777"),
            ("team", 0o750, 0o1777, "chmod 777"),
            ("team", 0o751, 0o777, "all users of the machine"),
        ] {
            fs::set_permissions(&top, fs::Permissions::from_mode(parent_mode)).unwrap();
            fs::set_permissions(top.join(name), fs::Permissions::from_mode(mode)).unwrap();
            let checked = check_source(&FolderMount {
                name: name.to_owned(),
                source: top.join(name).display().to_string(),
                mount_path: "/team".to_owned(),
                is_writable: true,
            });
            let result = checked.err().unwrap_or_else(|| "accepted".to_owned());
            assert!(result.contains(expected), "{expected}: {result}");
        }
    }
}
