//! Calls the helper as an agent would, with a folder as the store.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use regent_linux::files::removal::empty_folder;
use regent_saves::protocol::{self, Fork, Job, Mark, Outcome, Reply, Request, SaveSettings, Task};
use tempfile::TempDir;

use crate::trees;

pub(crate) const PASSWORD: &str = "only for tests";

/// A folder with the homes `home` and `other`, and the repository `store`.
pub(crate) struct Caller {
    folder: TempDir,
    /// A save without a base.
    pub(crate) job: Job,
}

impl Caller {
    pub(crate) fn new(script: &str) -> Self {
        Self::below(&std::env::temp_dir(), script)
    }

    pub(crate) fn below(parent: &Path, script: &str) -> Self {
        let job = Job {
            task: Task::Save(SaveSettings {
                max_copy_bytes: 16 << 20,
                ..SaveSettings::default()
            }),
            password: PASSWORD.to_owned(),
            base: None,
            uploaded: Vec::new(),
            exclude: Vec::new(),
            max_bytes: 1 << 30,
            disk_reserve: Some(0),
            path: String::new(),
        };
        let caller = Self {
            folder: tempfile::tempdir_in(parent).unwrap(),
            job,
        };
        fs::create_dir(caller.path("home")).unwrap();
        caller.sh(&format!("mkdir ../other; {script}"));
        caller
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs a script in `home`, and returns its output.
    pub(crate) fn sh(&self, script: &str) -> String {
        let mut sh = Command::new("sh");
        sh.args(["-ec", script]).current_dir(self.path("home"));
        let output = sh
            .env("RESTIC_REPOSITORY", "../store")
            .env("RESTIC_PASSWORD", PASSWORD)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Saves `home`, which nothing changes.
    pub(crate) fn save(&self, base: Option<Mark>) -> Mark {
        let outcome = self.try_save(base, |_| None).unwrap();
        assert!(
            outcome.skipped.is_none() && outcome.is_exact && outcome.mark.fingerprint.is_some(),
            "{outcome:?}"
        );
        outcome.mark
    }

    /// Saves `home` into a new `store` that is a fork of the current one. Writes the bytes that it does not
    /// share to the file `added`, and deletes the base.
    pub(crate) fn fork(
        &self,
        base: Mark,
        how: Fork,
        room: Option<u64>,
        hook: impl Hook,
    ) -> Result<Outcome, String> {
        fs::rename(self.path("store"), self.path("base")).unwrap();
        let settings = SaveSettings {
            fork: Some(how),
            room,
            ..SaveSettings::default()
        };
        let outcome = self.run("home", Task::Save(settings), Some(base), hook);
        self.sh("find ../store -type f -links 1 -exec cat {} + | wc -c > ../added; rm -r ../base");
        outcome
    }

    /// Saves `home` several times, while a thread repeats a change with rising numbers.
    pub(crate) fn saves_during(&self, base: Mark, count: usize, change: impl Fn(usize)) -> Vec<Outcome> {
        std::thread::scope(|scope| {
            let saves = scope.spawn(|| {
                (0..count)
                    .map(|_| self.try_save(Some(base), |_| None).unwrap())
                    .collect()
            });
            (0..10_000_000)
                .take_while(|_| !saves.is_finished())
                .for_each(change);
            saves.join().unwrap()
        })
    }

    /// Restores a save to `other`.
    pub(crate) fn restore(&self, save: Mark, base: Option<Mark>) -> Mark {
        self.try_restore(save, base, |_| None).unwrap().mark
    }

    pub(crate) fn try_save(&self, base: Option<Mark>, hook: impl Hook) -> Result<Outcome, String> {
        self.run("home", self.job.task, base, hook)
    }

    pub(crate) fn try_restore(
        &self,
        Mark { save, .. }: Mark,
        base: Option<Mark>,
        hook: impl Hook,
    ) -> Result<Outcome, String> {
        self.run(
            "other",
            Task::Restore {
                save,
                keeps_owners: false,
            },
            base,
            hook,
        )
    }

    pub(crate) fn run(
        &self,
        home: &str,
        task: Task,
        base: Option<Mark>,
        mut hook: impl Hook,
    ) -> Result<Outcome, String> {
        let ((input, mut replies), (mut requests, output)) =
            (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let home = self.path(home);
        // The stack of a main thread.
        let helper = std::thread::Builder::new().stack_size(8 << 20);
        helper
            .spawn(move || regent_saves::run(&home, input, output).unwrap())
            .unwrap();
        protocol::write(
            &mut replies,
            &Job {
                task,
                base,
                ..self.job.clone()
            },
            &[],
        )
        .unwrap();
        loop {
            let (reply, body) = match protocol::read(&mut requests).unwrap() {
                (Request::Done(outcome), _) => return outcome,
                (Request::Damaged(error) | Request::NoRoom(error), _) => return Err(error),
                (Request::Progress(_), _) => (Reply::Yes, Vec::new()),
                (request, body) => {
                    hook(&request).map_or_else(|| self.answer(request, &body), |reply| (reply, Vec::new()))
                }
            };
            protocol::write(&mut replies, &reply, &body).unwrap();
        }
    }

    fn answer(&self, request: Request, body: &[u8]) -> (Reply, Vec<u8>) {
        match request {
            Request::Get { name, range } => {
                let own = fs::read(self.path("store").join(&name));
                let file = own.or_else(|error| match name.as_str() {
                    "config" => Err(error),
                    _ => fs::read(self.path("base").join(&name)),
                });
                file.map_or((Reply::No, Vec::new()), |file| {
                    let (offset, length) = range.unwrap_or((0, u32::MAX));
                    let rest = file.get(offset as usize..).unwrap_or_default();
                    (Reply::Yes, rest[..rest.len().min(length as usize)].to_vec())
                })
            }
            Request::Put(name) => {
                self.put(&name, body);
                (Reply::Yes, Vec::new())
            }
            Request::Take(name) => {
                let path = self.path("store").join(&name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                let taken = fs::hard_link(self.path("base").join(name), path);
                (taken.map_or(Reply::No, |()| Reply::Yes), Vec::new())
            }
            Request::Output => {
                let archive = fs::File::options()
                    .create(true)
                    .append(true)
                    .open(self.path("export.tar"));
                std::io::Write::write_all(&mut archive.unwrap(), body).unwrap();
                (Reply::Yes, Vec::new())
            }
            Request::Damaged(_)
            | Request::NoRoom(_)
            | Request::Freeze
            | Request::Thaw
            | Request::Progress(_)
            | Request::Done(_) => (Reply::No, Vec::new()),
        }
    }

    pub(crate) fn put(&self, name: &str, content: &[u8]) {
        let path = self.path("store").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        File::create_new(path).unwrap().write_all(content).unwrap();
    }

    #[track_caller]
    pub(crate) fn assert_equal(&self, expected: &str, actual: &str) {
        let [wanted, found] = [expected, actual].map(|name| trees::list(&self.path(name)));
        let (missing, surplus): (Vec<_>, Vec<_>) = (
            wanted.difference(&found).collect(),
            found.difference(&wanted).collect(),
        );
        assert!(
            wanted == found,
            "only in {expected}: {missing:#?}\nonly in {actual}: {surplus:#?}"
        );
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        let _ = empty_folder(self.folder.path());
    }
}

/// Sees each request first, and can replace the reply.
pub(crate) trait Hook: FnMut(&Request) -> Option<Reply> {}

impl<T: FnMut(&Request) -> Option<Reply>> Hook for T {}

/// Returns true for the last request of a pass.
pub(crate) fn ends_pass(request: &Request) -> bool {
    matches!(request, Request::Put(name) if name.starts_with("index/"))
}
