//! Scenarios for `regent session cp`, with `cp -a` as the reference.
//!
//! The tables leave out the intended differences that docs/reference/copy.md lists. Separate checks cover those.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use regent_types::session::SessionState;
use rustix::process::Signal;

use super::{IDLE, Scenarios};
use crate::{require_programs, send, until};

/// Creates files of all types, modes and times, with odd names.
const TREE: &str = r#"
mkdir -p tree/links && cd tree
long=$(printf %0200d 0)
mkdir -p empty keys sticky read-only "deep/$long/$long"
for name in file .hidden ..dots ./-dash 'a b' '*' 'back\nslash' 'a:b' größe "$(printf 'line\nbreak')" "$(printf '\377')" \
  "$(printf %095d 0)" keys/id read-only/file script "deep/$long/$long/$long" links/first; do
  printf %s "$name" > "$name"
done
: > nothing
seq 100000 > large
truncate -s 2M sparse && echo middle >> sparse && truncate -s 4M sparse
mkfifo pipe
ln links/first links/second
ln -s ../file links/file; ln -s ../keys/ links/folder; ln -s /etc links/absolute; ln -s loop links/loop
ln -s "a//./$long" links/dangling
chmod 700 keys; chmod 400 keys/id; chmod 1777 sticky; chmod 555 read-only; chmod 751 script; chmod 666 file
find . -exec touch -h -d @1000000000 {} +
touch -d @1 nothing; touch -d @4000000000 script
"#;
/// Prints the type, mode, time, number of hard links and content of all files. The `tar` of busybox creates links last, and
/// sets neither their times nor those of their folders.
const LIST: &str = r#"
find . -type d -name links -prune -o -type d ! -name . -exec stat -c "%n %f $2" {} +
find . ! -type d ! -type l ! -type s -exec stat -c '%n %f %Y %h' {} +
find . -type l -exec sh -c 'for link; do printf "%s -> " "$link"; readlink "$link"; done' sh {} +
find . -type f -exec sh -c 'for file; do printf "%s " "$file"; md5sum < "$file"; done' sh {} +
"#;
/// Creates the sources of the table of paths, and `$2` folders with its destinations.
const PATHS: &str = r#"
umask 022
mkdir -p from/dir/sub && cd from
for name in file dir/inner dir/sub/file ./-dash 'back\nslash' '*'; do printf %s "$name" > "$name"; done
chmod 640 file; chmod 700 dir/sub
ln -s file link; ln -s dir dirlink
mkdir -p ../to/0/folder/dir/sub ../to/0/conflict/file && cd ../to/0
for name in file folder/file folder/dir/kept folder/dir/sub/file conflict/dir; do echo old > "$name"; done
ln -s folder link
cd ../.. && find . -type f -exec touch -d @1000000000 {} +
for number in $(seq "$2"); do cp -a to/0 "to/$number"; done
"#;
const SOURCES: [&str; 9] = [
    "file", "file/", "dir", "dir/", "dir/.", "link", "dirlink", "dirlink/", "missing",
];
const DESTINATIONS: [&str; 7] = [
    "new",
    "new/",
    "file",
    "folder",
    "link/",
    "conflict",
    "missing/new",
];
const ODD_SOURCES: [&str; 4] = ["-dash", r"back\nslash", "*", "dir/sub/../sub"];

/// A session, and a local folder for the other end of its copies.
struct Copies<'a> {
    scenarios: &'a Scenarios,
    session: &'a str,
    local: PathBuf,
}

impl Scenarios {
    /// Copies odd files in both directions, and checks errors and interruptions.
    pub async fn files_are_copied(&self) {
        require_programs(&["find", "tar"]);
        let copies = self.copies("files").await;
        copies.tree_is_unchanged();
        copies.destinations_are_protected();
        copies.errors_name_the_file();
        copies.interruptions_keep_the_old_file().await;
    }

    /// Compares all forms of source and destination with `cp -a`. `engine` returns the command of the engine's client
    /// that copies files, and the prefix of paths in the session.
    pub async fn paths_work_as_with_cp(&self, engine: impl Fn(&str) -> Option<(Vec<String>, String)>) {
        let copies = self.copies("paths").await;
        let cases = SOURCES
            .iter()
            .flat_map(|source| DESTINATIONS.map(|to| (*source, to)));
        let cases: Vec<_> = cases
            .chain(ODD_SOURCES.map(|source| (source, "folder")))
            .collect();
        let count = cases.len().to_string();
        // Runs the table in a new folder, and returns which cases succeeded and the resulting files.
        let run = |name: &str, prefixes: [&str; 2], command: &dyn Fn() -> Command| {
            let is_upload = !prefixes[1].is_empty();
            let script = format!("mkdir {name} && cd {name} && {PATHS}");
            copies.here(&script, &count);
            if prefixes != ["", ""] {
                copies.there(&script, &count);
            }
            let mut results = BTreeSet::new();
            for (number, (source, to)) in cases.iter().enumerate() {
                let mut command = command();
                command.arg(format!("{}{name}/from/{source}", prefixes[0]));
                command.arg(format!("{}{name}/to/{number}/{to}", prefixes[1]));
                let output = command.current_dir(&copies.local).output().unwrap();
                results.insert(format!(
                    "./{number}: {source} to {to}: {}",
                    output.status.success()
                ));
            }
            let list = format!("cd {name}/to && {LIST}");
            results.extend(lines(&if is_upload {
                copies.there(&list, "")
            } else {
                copies.here(&list, "")
            }));
            results
        };
        let expected = run("cp", ["", ""], &|| command(&["cp", "-a"]));
        let prefix = copies.remote("");
        assert_same(&run("up", ["", &prefix], &|| copies.command(&[])), &expected);
        assert_same(&run("down", [&prefix, ""], &|| copies.command(&[])), &expected);
        if let Some((words, container)) = engine(copies.session) {
            let prefix = format!("{container}{}/", self.folder);
            // `docker cp` cannot copy the contents of a folder through a link.
            let case = cases.iter().position(|case| *case == ("dir/.", "link/"));
            let case = format!("./{}", case.unwrap());
            let others = |mut lines: BTreeSet<String>| {
                lines.retain(|line| !line.starts_with(&case));
                lines
            };
            for (name, prefixes) in [("engine-up", ["", &*prefix]), ("engine-down", [&*prefix, ""])] {
                let found = run(name, prefixes, &|| command(&words));
                assert_same(&others(found), &others(expected.clone()));
            }
        }
    }

    async fn copies<'a>(&'a self, session: &'a str) -> Copies<'a> {
        // The limit of the built-in template would slow the copies down.
        let create = [
            "create",
            self.template,
            "--name",
            session,
            "--cpu",
            "300m",
            "--",
            IDLE,
        ];
        self.succeed(0, &create);
        self.state(0, session, SessionState::Running).await;
        let local = self.dev.path().join(format!("copies-{session}"));
        std::fs::create_dir(&local).unwrap();
        Copies {
            scenarios: self,
            session,
            local,
        }
    }
}

impl Copies<'_> {
    fn tree_is_unchanged(&self) {
        self.here(&format!("{TREE} cd ..; mkdir want down; cp -a tree want"), "");
        let list = |folder: &str| format!("cd {folder} && {LIST}");
        let expected = lines(&self.here(&list("want"), "%Y"));
        // Regression: a socket ended the upload. Its path must be short.
        let tree = std::fs::File::open(self.local.join("tree")).unwrap();
        let socket = format!(
            "/proc/self/fd/{}/keys/socket",
            std::os::fd::AsRawFd::as_raw_fd(&tree)
        );
        std::os::unix::net::UnixListener::bind(socket).unwrap();
        self.here("touch -d @1000000000 tree/keys; chmod u+s tree/script", "");
        self.there("mkdir up", "");
        let notes = self.copy("tree", &self.remote("up"));
        assert!(notes.contains("skipped tree/keys/socket"), "{notes}");
        let Scenarios { dev, agent, .. } = self.scenarios;
        if dev.json(&["agent", "get", agent.as_str()])["platform"] == "kubernetes" {
            // The `tar` of busybox changes modes only as root.
            self.there("chmod u-w up/tree/read-only", "");
        }
        assert_same(&lines(&self.there(&list("up"), "%Y")), &expected);
        self.copy(&self.remote("up/tree"), "down");
        self.here("chmod -R -- -$(umask) want", "");
        let expected = lines(&self.here(&list("want"), "%Y"));
        assert_same(&lines(&self.here(&list("down"), "%Y")), &expected);
        let blocks = |path: &str| self.local.join(path).metadata().unwrap().blocks();
        assert!(
            blocks("down/tree/sparse") < blocks("tree/sparse") + 2048,
            "the holes are filled"
        );

        let archive = self
            .command(&[&self.remote("up/tree/keys"), "-"])
            .output()
            .unwrap();
        std::fs::write(self.local.join("keys.tar"), archive.stdout).unwrap();
        assert_eq!(self.here("tar -t -f keys.tar", ""), "keys/\nkeys/id\n");
        assert!(self.upload_archive("keys.tar", "new/folder"));
        assert_eq!(
            self.there("cat new/folder/keys/id; chmod -R u+w up", ""),
            "keys/id"
        );
        self.here("chmod -R u+w .", "");
    }

    fn destinations_are_protected(&self) {
        // Regression: the second download wrote into a folder that the session had chosen.
        self.here("mkdir cron.d; mkfifo pipe; echo old > old", "");
        self.there(
            r#"ln -s "$2" link; echo new > new/file; mkfifo pipe"#,
            self.local.join("cron.d").to_str().unwrap(),
        );
        self.copy(&self.remote("link"), "copy");
        self.fail(&self.remote("new/file"), "copy", "copy is a link");
        assert_eq!(self.local.join("cron.d").read_dir().unwrap().count(), 0);
        // Regression: a download replaced a device.
        self.fail(&self.remote("new/file"), "pipe", "device, pipe or socket");
        assert!(self.local.join("pipe").metadata().unwrap().file_type().is_fifo());
        self.fail("old", &self.remote("pipe"), "device, pipe or socket");

        let script =
            "cd cron.d; ln -s .. up; tar -c -f ../link.tar up up/old; tar -c -P -f ../dots.tar ../old
            cd ..; tar -c -f - old tree/large | head -c 1024 > cut.tar";
        self.here(script, "");
        for archive in ["link.tar", "dots.tar"] {
            // busybox extracts `../old` as `old`.
            self.upload_archive(archive, "new/inside");
        }
        assert!(!self.upload_archive("cut.tar", "new"));
        self.there("[ ! -e new/old ] && [ ! -e old ] && [ -p pipe ]", "");
    }

    fn errors_name_the_file(&self) {
        self.fail(&self.remote("no/such/file"), ".", "file_not_found");
        self.fail("tree", "none:", "session_not_found");
        self.fail("tree", "down", "one of both");
        // The error comes after the start of the response. Root can read every file.
        let script = "mkdir locked; seq 100000 > locked/a; cp locked/a locked/z; : > locked/secret; chmod 0 locked/secret
            cat locked/secret 2> /dev/null || echo denied";
        if !self.there(script, "").is_empty() {
            self.fail(&self.remote("locked"), ".", "locked/secret");
            assert!(!self.local.join("locked").exists());
        }
        // A limit for the size of files fails like a full disk.
        let copy = self.command(&[&self.remote("locked/a"), "old"]);
        let mut limited = command(&["sh", "-c", r#"trap '' XFSZ; ulimit -f 8; exec "$0" "$@""#]);
        limited.arg(copy.get_program()).args(copy.get_args());
        limited.envs(copy.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let error = limited.current_dir(&self.local).output().unwrap().stderr;
        let error = String::from_utf8_lossy(&error);
        assert!(error.contains("cannot copy to ./old: File too large"), "{error}");
        assert_eq!(self.here("cat old", ""), "old\n");
    }

    /// Regression: a part of the new file replaced the old one.
    async fn interruptions_keep_the_old_file(&self) {
        const STAGED: &str = "find . -path './.regent-cp-*' -name old";
        const REMAINS: &str = "cat old; find . -maxdepth 1 -name '.regent-cp-*'";
        self.there("truncate -s 200G huge; echo old > old", "");
        let mut download = self.command(&[&self.remote("huge"), "old"]).spawn().unwrap();
        until("a part of the download", || {
            (!self.here(STAGED, "").is_empty()).then_some(())
        })
        .await;
        send(download.id(), Signal::TERM);
        assert_eq!(download.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
        assert_eq!(self.here(REMAINS, ""), "old\n");

        self.here("seq 100000 > old; tar -c -f old.tar old", "");
        let archive = std::fs::read(self.local.join("old.tar")).unwrap();
        let mut upload = self.command(&["-", &self.remote(".")]);
        let mut upload = upload.stdin(Stdio::piped()).spawn().unwrap();
        let mut input = upload.stdin.take().unwrap();
        input.write_all(&archive[..archive.len() / 2]).unwrap();
        // `find` fails if files vanish.
        let look = |script: &str| self.there(&format!("{script}; true"), "");
        until("a part of the upload", || {
            (!look(STAGED).is_empty()).then_some(())
        })
        .await;
        upload.kill().unwrap();
        upload.wait().unwrap();
        until("only the old file", || (look(REMAINS) == "old\n").then_some(())).await;
        self.there("rm huge", "");
    }

    /// Runs a script in the local folder, with `argument` as `$2`.
    #[track_caller]
    fn here(&self, script: &str, argument: &str) -> String {
        output_of(command(&shell(&in_folder(script), &self.local, argument)))
    }

    /// Runs a script in the folder of the session.
    #[track_caller]
    fn there(&self, script: &str, argument: &str) -> String {
        let mut command = self.scenarios.command(1, &["exec", self.session, "--"]);
        command.args(shell(
            &in_folder(script),
            Path::new(self.scenarios.folder),
            argument,
        ));
        output_of(command)
    }

    fn remote(&self, path: &str) -> String {
        format!("{}:{}/{path}", self.session, self.scenarios.folder)
    }

    fn command(&self, paths: &[&str]) -> Command {
        let mut command = self.scenarios.command(2, &[&["cp"], paths].concat());
        command.current_dir(&self.local);
        command
    }

    /// Runs a copy that must succeed, and returns its notes.
    #[track_caller]
    fn copy(&self, source: &str, to: &str) -> String {
        let output = self.command(&[source, to]).output().unwrap();
        let notes = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{source} to {to}: {notes}");
        notes
    }

    #[track_caller]
    fn fail(&self, source: &str, to: &str, reason: &str) {
        let output = self.command(&[source, to]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(reason),
            "{source} to {to}: {error}"
        );
    }

    fn upload_archive(&self, archive: &str, to: &str) -> bool {
        let archive = std::fs::File::open(self.local.join(archive)).unwrap();
        let output = self.command(&["-", &self.remote(to)]).stdin(archive).output();
        output.unwrap().status.success()
    }
}

fn in_folder(script: &str) -> String {
    format!("cd \"$1\" || exit; {script}")
}

fn shell<'a>(script: &'a str, folder: &'a Path, argument: &'a str) -> [&'a str; 6] {
    ["sh", "-c", script, "sh", folder.to_str().unwrap(), argument]
}

fn command(words: &[impl AsRef<str>]) -> Command {
    let mut command = Command::new(words[0].as_ref());
    command.args(words[1..].iter().map(AsRef::as_ref));
    command
}

#[track_caller]
fn output_of(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn lines(text: &str) -> BTreeSet<String> {
    text.lines().map(str::to_owned).collect()
}

#[track_caller]
fn assert_same(found: &BTreeSet<String>, expected: &BTreeSet<String>) {
    let only = [found - expected, expected - found];
    assert!(
        found == expected,
        "only in the copy, and only with cp -a: {only:#?}"
    );
}
