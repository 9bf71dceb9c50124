//! Builds `/etc` inside a sandbox: a few files of its own, and links to all other entries of the machine's.
//!
//! Invariant: it opens files only through the mounts of `view`, so it cannot reveal a file that those hide.

use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::dns;
use super::plan::{Plan, User};
use super::view::MACHINE_ETC;
use crate::layout::LaunchRecord;

/// System-wide settings of ssh. SUSE has its defaults in the second file.
const SSH_CONFIGS: [&str; 2] = ["/etc/ssh/ssh_config", "/usr/etc/ssh/ssh_config"];
/// Path of the copies of the files that those settings include, without their number.
const SSH_COPIES: &str = "/run/regent/ssh_config.";
/// Maximum number of those copies. A file can include itself.
const MAX_INCLUDES: usize = 256;

/// Files of the machine for name resolution, opened by the shim.
pub(super) struct NameFiles {
    pub(super) hosts: OwnedFd,
    pub(super) resolv_conf: OwnedFd,
}

/// Fills the sandbox's `/etc`, and closes the files in `names`.
pub(super) fn fill(launch: &LaunchRecord, plan: &Plan, names: NameFiles) -> io::Result<()> {
    let (User::Assigned(id) | User::Mapped(id)) = plan.user;
    let name = &launch.spec.user;
    let home = launch.program.home.display();
    let host = regent_runtime::HOST_NAME;
    let shell = crate::enter::default_shell();
    let [hosts, resolver] = [names.hosts, names.resolv_conf].map(|file| {
        let mut bytes = Vec::new();
        fs::File::from(file)
            .read_to_end(&mut bytes)
            .map(|_| String::from_utf8_lossy(&bytes).into_owned())
    });
    let system_users = "root:x:0:0::/root:/bin/false\nnobody:x:65534:65534::/:/bin/false\n";
    for (file, content) in [
        (
            "passwd",
            format!("{name}:x:{id}:{id}:{name}:{home}:{shell}\n{system_users}"),
        ),
        ("group", format!("{name}:x:{id}:\nroot:x:0:\nnogroup:x:65534:\n")),
        ("hostname", format!("{host}\n")),
        (
            "hosts",
            format!("127.0.0.1 localhost\n127.0.0.1 {host}\n{}", hosts?),
        ),
        ("resolv.conf", dns::settings(&resolver?, &plan.machine_name)),
    ] {
        fs::write(Path::new("/etc").join(file), content)?;
    }
    link_rest(Path::new(MACHINE_ETC), Path::new("/etc"))?;
    if let User::Mapped(_) = plan.user
        && let Some(ssh) = SSH_CONFIGS.iter().find_map(|path| read(Path::new(path)))
    {
        replace_ssh_config(&ssh)?;
    }
    Ok(())
}

/// Gives the sandbox its own `/etc/ssh/ssh_config`. See [`copy_includes`] for the reason.
fn replace_ssh_config(settings: &str) -> io::Result<()> {
    // The machine's folder is read-only, so replace the link to it by a folder with links to its entries.
    let folder = Path::new("/etc/ssh");
    if let Ok(machine) = fs::canonicalize(folder)
        && fs::read_dir(&machine).is_ok()
        && fs::remove_file(folder).is_ok()
    {
        fs::create_dir(folder)?;
        link_rest(&machine, folder)?;
    } else if fs::create_dir(folder).is_err() {
        // The machine's folder is unreadable, or the agent shares it as a mount. Leave it as it is.
        return Ok(());
    }

    // Fails if there is no link to replace. Any other error also fails the write.
    let _ = fs::remove_file("/etc/ssh/ssh_config");
    fs::write("/etc/ssh/ssh_config", copy_includes(settings, &mut 0)?)
}

/// Links the entries of a folder of the machine that the sandbox's folder lacks.
fn link_rest(machine: &Path, own: &Path) -> io::Result<()> {
    for entry in fs::read_dir(machine)? {
        let entry = entry?;
        let source = entry.path();
        let path = own.join(entry.file_name());
        // An entry that is itself a link keeps its target: programs take the time zone's name from the target of `localtime`.
        let target = fs::read_link(&source).unwrap_or(source);
        match symlink(&target, &path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Copies the files that settings of ssh include. Returns the settings with the paths of the copies.
///
/// ssh rejects an included file unless it belongs to root or the user. In a user namespace, root's files belong to `nobody`.
fn copy_includes(settings: &str, count: &mut usize) -> io::Result<String> {
    let mut lines = Vec::new();
    for line in settings.lines() {
        let (key, rest) = line.trim_start().split_once([' ', '\t', '=']).unwrap_or_default();
        if !key.eq_ignore_ascii_case("include") {
            lines.push(line.to_owned());
            continue;
        }
        let options = glob::MatchOptions {
            require_literal_leading_dot: true,
            ..glob::MatchOptions::new()
        };
        for word in shlex::Shlex::new(rest.trim_start_matches([' ', '\t', '='])) {
            let pattern = Path::new("/etc/ssh").join(word);
            let Ok(paths) = glob::glob_with(&pattern.to_string_lossy(), options) else {
                continue;
            };
            for path in paths.flatten() {
                let Some(included) = read(&path) else {
                    continue;
                };
                if *count >= MAX_INCLUDES {
                    continue;
                }
                *count += 1;
                let copy = format!("{SSH_COPIES}{count}");
                fs::write(&copy, copy_includes(&included, count)?)?;
                lines.push(format!("Include {copy}"));
            }
        }
    }
    Ok(lines.join("\n") + "\n")
}

/// Reads a regular file. Its comments may have another encoding than UTF-8.
fn read(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let bytes = fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
