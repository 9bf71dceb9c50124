//! A machine for tests, with its own network, processes, boot id and disks.
//!
//! Its `/var/lib` is a folder of the test, and [`STORE`] a small file system of its own. Both survive a reboot. Invariant: all its
//! processes end when the standard input of its first one closes, so also when the test is killed.
//!
//! Needs root, a loop device and `mkfs.ext4`. A power cut loses no written data, because the kernel is that of the test.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::network::Network;

/// Mount point of the second disk, which has 200 MiB.
pub const STORE: &str = "/var/lib/regent-homes";

/// Gets the folder, the program and the mount point of the store as arguments.
const BOOT: &str = r#"
cd "$0"
mount -t tmpfs -o mode=755 run /run
mkdir -p /run/bin /run/proc lib
# The folder of the build may be closed to other users.
touch /run/bin/regent
mount --bind "$1" /run/bin/regent
# With a second /proc, bwrap can mount its own although a file of the first is covered.
mount -t proc proc /run/proc
# Sandboxes need this device, which some hosts give only to root.
mknod -m 666 /run/tun c 10 200
mount --bind /run/tun /dev/net/tun
cat /proc/sys/kernel/random/uuid > /run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
[ -e machine-id ] || tr -d - < /run/boot_id > machine-id
[ ! -e /etc/machine-id ] || mount --bind machine-id /etc/machine-id
[ -e store.img ] || { truncate -s 200M store.img; mkfs.ext4 -q -m 0 store.img; }
mount --bind lib /var/lib
mount --mkdir -o loop store.img "$2"
echo ready
# The shell reaps orphans while it waits.
cat
exit"#;

/// A running machine. Dropping it cuts its power.
pub struct Machine {
    unshare: Child,
    /// Its first process, as the test sees it.
    init: String,
}

impl Machine {
    /// Starts a machine as a host of the network. Creates empty disks unless the folder has some.
    pub fn boot(network: &Network, host: usize, folder: &Path) -> Self {
        std::fs::create_dir_all(folder).unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", BOOT]);
        unshare.arg(folder).args([crate::regent(), STORE]);
        let mut unshare = network
            .on(host, &unshare)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut line = String::new();
        BufReader::new(unshare.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert_eq!(
            line, "ready\n",
            "this test needs root, a loop device and mkfs.ext4"
        );
        let children = Command::new("pgrep")
            .args(["--parent", &unshare.id().to_string()])
            .output()
            .unwrap();
        let init = String::from_utf8(children.stdout).unwrap().trim().to_owned();
        Self { unshare, init }
    }

    /// Runs a script as root, and returns its output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let output = self.command().args(["sh", "-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a service without root. `line` is split at spaces.
    pub fn start(&self, user: u32, line: &str, log: &Path) {
        let log = File::options().create(true).append(true).open(log).unwrap();
        let line = format!(
            "setsid --fork setpriv --reuid {user} --regid {user} --clear-groups --no-new-privs {line}"
        );
        let mut command = self.command();
        command
            .args(line.split_whitespace())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        assert!(command.status().unwrap().success());
    }

    /// Returns the path under which the test reaches a file of the machine.
    pub fn path(&self, absolute: &str) -> PathBuf {
        format!("/proc/{}/root{absolute}", self.init).into()
    }

    fn command(&self) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.init, "--mount", "--pid", "--net"])
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PATH", "/run/bin:/usr/bin:/bin:/usr/sbin");
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Closes the standard input first. The kernel kills all other processes when the first one ends.
        let _ = self.unshare.wait();
    }
}
