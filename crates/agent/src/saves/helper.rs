//! Answers the requests of a helper: passes files to and from the store, and freezes the session.
//!
//! The helper parses hostile input, so it gets only the repository of its job, one freeze, and a limited number of bytes.

use std::time::Duration;

use regent_runtime::saves::{Access, HelperSpec, Thaw};
use regent_saves::protocol::{self, Job, Mark, Outcome, Reply, Request, Task};
use regent_types::id::{FileHash, FileName};
use regent_types::save::list::FileList;
use regent_types::save::{Duty, EXPORT_FOLLOWS, HomeJob, JobReport, JobResult, RepositoryKey};
use regent_types::{Code, FencingToken, RepositoryId, Revision, SaveId, StartId};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::SaveService;
use super::cache::Cache;
use crate::error_chain::error_chain;

/// Time without a message after which a helper has failed. It reports each second, except while it syncs a disk.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// A file takes whole blocks in a store.
const BLOCK_BYTES: u64 = 4_096;
/// Stored bytes after which any job reports, so that a node counts them against the quota. A large upload reports after each
/// eighth that it adds, because the node then lists all files.
const MIN_REPORTED_BYTES: u64 = 32 << 20;
/// Limit of the saves that go without a freeze after several were too short.
const MAX_SKIPPED_FREEZES: u32 = 64;
/// Interval at which an urgent job reports its progress. Each report is an entry in the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Reason why a job has failed, as in [`JobResult::Failed`].
pub(super) struct Failure {
    pub(super) error: String,
    pub(super) damaged: bool,
}

impl Failure {
    pub(super) fn new(error: impl Into<String>) -> Self {
        Self {
            error: error.into(),
            damaged: false,
        }
    }
}

impl<E: std::error::Error + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(error_chain(&error))
    }
}

/// Packs that the saves of one home have stored since the last commit. A retry reuses only these, because another agent may have
/// written any other file of the repository.
#[derive(Default)]
pub(super) struct Uploads {
    repository: Option<RepositoryId>,
    packs: Vec<Pack>,
}

struct Pack {
    name: FileName,
    hash: FileHash,
    bytes: u32,
}

/// Backoff for the freezes of a session. A freeze that ends before the helper has its copy only disturbs the user.
#[derive(Clone, Copy, Default)]
pub(super) struct Freezes {
    /// Freezes in a row that were too short.
    failures: u32,
    /// Requests to refuse before the next attempt.
    skipped: u32,
}

impl Freezes {
    fn admit(&mut self) -> bool {
        let is_due = self.skipped == 0;
        self.skipped = self.skipped.saturating_sub(1);
        is_due
    }

    /// One failure costs nothing, because the machine may only have been busy.
    fn record(&mut self, was_in_time: bool) {
        if was_in_time {
            *self = Self::default();
            return;
        }
        self.skipped = (4_u32.saturating_pow(self.failures) - 1).min(MAX_SKIPPED_FREEZES);
        self.failures = self.failures.saturating_add(1);
    }
}

/// The agent's side of a helper.
pub(super) struct Helper<'a> {
    saves: &'a SaveService,
    job: &'a HomeJob,
    /// Token under which the job runs. An export changes nothing, and needs none.
    pub(super) token: Option<FencingToken>,
    /// Start that the helper may freeze.
    pub(super) start_id: Option<StartId>,
    pub(super) is_background: bool,
    /// Receives the archive of an export. Without it, the export only shows that the save can be read.
    pub(super) output: Option<&'a mut (dyn AsyncWrite + Send + Unpin)>,
    /// True once `output` has got its first byte.
    pub(super) has_output: bool,
    /// Origin that the copy has now.
    pub(super) origin: Revision,
    pub(super) uploads: Uploads,
    pub(super) freezes: Freezes,
    pub(super) cache: Option<Cache>,
    stored_bytes: u64,
    /// Part of `stored_bytes` that was reported to the cluster.
    reported_bytes: u64,
    /// Files that the job has added, and the configuration.
    files: FileList,
    /// Name under which the store has `files`.
    list: Option<FileName>,
}

impl<'a> Helper<'a> {
    pub(super) fn new(saves: &'a SaveService, job: &'a HomeJob) -> Self {
        Self {
            saves,
            job,
            token: None,
            start_id: None,
            is_background: false,
            output: None,
            has_output: false,
            origin: Revision(0),
            uploads: Uploads::default(),
            freezes: Freezes::default(),
            cache: None,
            stored_bytes: 0,
            reported_bytes: 0,
            files: FileList::default(),
            list: None,
        }
    }

    /// Continues with the packs of earlier attempts, if those are in the repository of this job.
    pub(super) fn resume(&mut self, earlier: Uploads) {
        self.uploads.repository = self.job.repository.as_ref().map(|key| key.id.clone());
        if earlier.repository == self.uploads.repository {
            self.uploads = earlier;
        }
        for Pack { name, hash, .. } in &self.uploads.packs {
            self.files.0.insert(name.clone(), hash.clone());
        }
    }

    /// Starts the helper, and serves it until it has done the task.
    pub(super) async fn run(&mut self, task: Task, base: Option<Mark>) -> Result<Outcome, Failure> {
        let saves = self.saves;
        let job = self.job;
        let mut thaw = None::<Thaw>;
        let access = match task {
            Task::Save(_) | Task::Compare => Access::Read,
            Task::Restore { .. } => Access::Write,
            Task::Export(..) => Access::None,
        };
        let spec = HelperSpec {
            home: job.home.clone(),
            user_id: job.user_id,
            access,
            is_background: self.is_background,
        };
        let mut pipe = saves.homes().start_helper(spec).await?;

        // The first message is the job. Each later message is the reply to a request of the helper.
        let mut message = Vec::new();
        protocol::write(&mut message, &self.describe(task, base), &[])?;
        let mut progress = 0;
        let mut reported_at = Instant::now();
        loop {
            self.check_lease()?;
            let exchange = async {
                pipe.write_all(&std::mem::take(&mut message)).await?;
                pipe.flush().await?;
                protocol::receive(&mut pipe).await
            };
            let (request, body) = match timeout(SILENCE_TIMEOUT, exchange).await {
                Ok(Ok(received)) => received,
                Ok(Err(_)) => {
                    return Err(Failure::new(
                        "the helper has ended early; it may have run out of memory or threads",
                    ));
                }
                Err(_) => return Err(Failure::new("the helper makes no progress")),
            };

            let mut content = Vec::new();
            let is_granted = match (request, &job.repository) {
                (Request::Done(outcome), _) => return outcome.map_err(Failure::new),
                (Request::Damaged(error), _) => return Err(Failure { error, damaged: true }),
                (Request::NoRoom(error), _) => {
                    self.remove_partial_copy().await?;
                    return Err(Failure::new(error));
                }
                (Request::Get { name, range }, Some(key)) => {
                    content = self.get(key, name.parse()?, range).await?;
                    !content.is_empty()
                }
                (Request::Put(name), Some(key))
                    if access == Access::Read && self.stored_bytes < job.max_bytes =>
                {
                    self.put(key, name.parse()?, body).await?;
                    if self.stored_bytes - self.reported_bytes
                        >= MIN_REPORTED_BYTES.max(self.reported_bytes / 8)
                    {
                        let reported = self.report(JobResult::Progress(progress)).await;
                        reported.map_err(|error| store_failure(&error))?;
                    }
                    true
                }
                (Request::Take(name), Some(key)) if access == Access::Read => {
                    self.take(key, name.parse()?).await?
                }
                (Request::Get { .. } | Request::Put(_) | Request::Take(_), _) => false,
                (Request::Output, _) => {
                    self.write_output(&body).await?;
                    true
                }
                (Request::Freeze, _) => {
                    // Taking the id limits the helper to one freeze.
                    if let Some(start) = self.start_id.take()
                        && self.freezes.admit()
                    {
                        thaw = saves.homes().freeze(&job.home.session_id, start).await;
                    }
                    thaw.is_some()
                }
                (Request::Thaw, _) => match thaw.take() {
                    Some(thaw) => {
                        let was_in_time = thaw.await;
                        self.freezes.record(was_in_time);
                        was_in_time
                    }
                    None => false,
                },
                (Request::Progress(bytes), _) => {
                    progress = bytes;
                    let reports_progress = job.urgent && self.token.is_some();
                    let is_frozen = thaw.is_some();
                    if reports_progress && !is_frozen && reported_at.elapsed() >= PROGRESS_INTERVAL {
                        // The job continues even if this report fails.
                        drop(timeout(PROGRESS_INTERVAL, self.report(JobResult::Progress(bytes))).await);
                        reported_at = Instant::now();
                    }
                    true
                }
            };
            let reply = if is_granted { Reply::Yes } else { Reply::No };
            protocol::write(&mut message, &reply, &content)?;
        }
    }

    /// Deletes the copy of a restore that has run out of space, so that other homes can use the space. Keeps the copy of a
    /// revert, because it also has the files that saves exclude.
    async fn remove_partial_copy(&mut self) -> Result<(), Failure> {
        if matches!(self.job.duty, Duty::Restore { overwrite: false, .. })
            && let Some(token) = self.token
        {
            self.check_lease()?;
            self.saves
                .runtime
                .remove_home(self.job.home.home_id, token)
                .await?;
        }
        Ok(())
    }

    /// Passes a piece of an export to the client, if there is a client.
    async fn write_output(&mut self, piece: &[u8]) -> Result<(), Failure> {
        let Some(output) = &mut self.output else {
            return Ok(());
        };
        if !self.has_output {
            self.has_output = true;
            output.write_u8(EXPORT_FOLLOWS).await?;
        }
        let written = timeout(SILENCE_TIMEOUT, output.write_all(piece)).await;
        written.map_err(|_| Failure::new("the client does not read the export"))??;
        Ok(())
    }

    /// Returns the job as the helper gets it.
    fn describe(&self, task: Task, base: Option<Mark>) -> Job {
        let job = self.job;
        let is_revert = matches!(job.duty, Duty::Restore { overwrite: true, .. });
        Job {
            task,
            password: job.repository.as_ref().map_or_default(|key| key.password.clone()),
            base,
            uploaded: self
                .uploads
                .packs
                .iter()
                .map(|pack| (pack.hash.clone(), pack.bytes))
                .collect(),
            exclude: job.exclude.clone(),
            max_bytes: job.max_bytes,
            path: if let Duty::Export { path, .. } = &job.duty {
                path.clone()
            } else {
                String::new()
            },
            // A revert can use the reserve, as a start in the same home can.
            disk_reserve: if is_revert {
                Some(0)
            } else {
                self.saves.disk_reserve
            },
        }
    }

    /// Fails if the store has lost a save. The helper does not ask the store about an unchanged home.
    pub(super) async fn require_save(&mut self, save: &SaveId) -> Result<(), Failure> {
        let Some(key) = &self.job.repository else {
            return Ok(());
        };
        let name = format!("snapshots/{save}").parse()?;
        if self.get(key, name, None).await?.is_empty() {
            return Err(Failure {
                error: "the repository is damaged: the last save is missing".to_owned(),
                damaged: true,
            });
        }
        Ok(())
    }

    /// Stores the list of the files that the job has added. The report of the save names it.
    pub(super) async fn store_list(&mut self) -> Result<(), Failure> {
        let Some(key) = &self.job.repository else {
            return Ok(());
        };
        if let Some(previous) = &key.list
            && let Some(hash) = previous.content_hash()
        {
            self.files.0.insert(previous.clone(), hash);
        }
        let content = self.files.to_string().into_bytes();
        let name: FileName = format!("lists/{}", protocol::file_hash(&content)).parse()?;
        self.put(key, name.clone(), content).await?;
        self.list = Some(name);
        Ok(())
    }

    /// Returns a file or a part of it. The result is empty if the file does not exist.
    async fn get(
        &mut self,
        key: &RepositoryKey,
        name: FileName,
        range: Option<(u32, u32)>,
    ) -> Result<Vec<u8>, Failure> {
        if let Some(cache) = &mut self.cache
            && let Some(content) = cache.get(&name, range).await
        {
            return Ok(content);
        }
        // A fork has its own configuration, and the files that its first save has added so far.
        let is_own = name == FileName::config() || self.files.0.contains_key(&name);
        let repository = match &key.base {
            Some(base) if !is_own => base,
            Some(_) | None => &key.id,
        };
        let SaveService { client, agent, .. } = self.saves;
        let read = |connection| client.repository_file(agent, connection, repository, &name, range);
        let file = self.saves.send_across_reconnects(self.token, read).await;
        let content = file.map_err(|error| store_failure(&error))?;
        if let Some(cache) = &mut self.cache {
            cache.put(&name, range, &content).await;
        }
        if name == FileName::config() {
            self.files.0.insert(name, protocol::file_hash(&content));
        }
        Ok(content)
    }

    /// Adds a file of the base to a fork. Returns false if the base lacks it.
    async fn take(&mut self, key: &RepositoryKey, name: FileName) -> Result<bool, Failure> {
        let Some(hash) = name.content_hash() else {
            return Ok(false);
        };
        let SaveService { client, agent, .. } = self.saves;
        let take = |connection| client.take_repository_file(agent, connection, &key.id, &name);
        match self.saves.send_across_reconnects(self.token, take).await {
            Ok(()) => {}
            Err(error) if error.code() == Some(Code::FileNotFound) => return Ok(false),
            Err(error) => return Err(store_failure(&error)),
        }
        self.files.0.insert(name, hash);
        Ok(true)
    }

    async fn put(&mut self, key: &RepositoryKey, name: FileName, content: Vec<u8>) -> Result<(), Failure> {
        let SaveService { client, agent, .. } = self.saves;
        let size = u32::try_from(content.len())?;
        let hash = name
            .content_hash()
            .unwrap_or_else(|| protocol::file_hash(&content));
        let content = bytes::Bytes::from(content);
        let add = |connection| client.add_repository_file(agent, connection, &key.id, &name, content.clone());
        let added = self.saves.send_across_reconnects(self.token, add).await;
        added.map_err(|error| store_failure(&error))?;
        self.stored_bytes += u64::from(size).next_multiple_of(BLOCK_BYTES);
        if name.as_str().starts_with("index/")
            && let Some(cache) = &mut self.cache
        {
            cache.put(&name, None, &content).await;
        }
        if name.as_str().starts_with("data/") {
            self.uploads.packs.push(Pack {
                name: name.clone(),
                hash: hash.clone(),
                bytes: size,
            });
        }
        self.files.0.insert(name, hash);
        Ok(())
    }

    pub(super) fn check_lease(&self) -> Result<(), Failure> {
        if let Some(token) = self.token
            && !(self.saves.holds_lease)(token)
        {
            return Err(Failure::new("this replica no longer leads the agent"));
        }
        Ok(())
    }

    pub(super) async fn report(&mut self, result: JobResult) -> Result<(), regent_client::Error> {
        let report = JobReport {
            home_id: self.job.home.home_id,
            ticket: self.job.ticket,
            repository: self.job.repository.as_ref().map(|key| key.id.clone()),
            list: self.list.clone(),
            origin: self.origin,
            result,
        };
        let SaveService { client, agent, .. } = self.saves;
        let send = |connection| client.report_home_job(agent, connection, &report);
        self.saves.send_across_reconnects(self.token, send).await?;
        self.reported_bytes = self.stored_bytes;
        Ok(())
    }
}

/// Omits ids of requests and addresses, so that the same failure has the same text and needs no further entry in the log.
pub(super) fn store_failure(error: &regent_client::Error) -> Failure {
    tracing::debug!(%error, "request to the store failed");
    Failure::new(
        error
            .problem()
            .map_or("no node can be reached", |problem| &problem.detail),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: each save of a home with 100,000 files froze its session in vain.
    #[test]
    fn freezes_that_keep_failing_become_rare() {
        let mut freezes = Freezes::default();
        let mut attempts = Vec::new();
        for save in 0..200 {
            if freezes.admit() {
                attempts.push(save);
                freezes.record(false);
            }
        }
        assert_eq!(attempts, [0, 1, 5, 21, 85, 150]);
        freezes.record(true);
        assert!(freezes.admit());
    }
}
