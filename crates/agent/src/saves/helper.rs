//! Answers the requests of a helper: passes files to and from the store, and freezes the session.
//!
//! The helper parses hostile input, so it gets only the repository of its job, one freeze, and a limited number of bytes.

use std::time::Duration;

use regent_runtime::saves::{Access, HelperSpec, Thaw};
use regent_saves::protocol::{self, Job, Mark, Outcome, Reply, Request, Task};
use regent_types::id::{FileHash, FileName};
use regent_types::save::list::FileList;
use regent_types::save::{
    Duty, EXPORT_FOLLOWS, HomeJob, JobReport, JobResult, MAX_UNREPORTED_BYTES, RepositoryKey,
};
use regent_types::{FencingToken, RepositoryId, Revision, SaveId, StartId};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::Saves;
use crate::error_chain::error_chain;

/// Time without a message after which a helper has failed. It reports each second, except while it syncs a disk.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// A file takes whole blocks in a store.
const BLOCK_BYTES: u64 = 4_096;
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
    /// Names, hashes, and sizes in bytes.
    packs: Vec<(FileName, FileHash, u32)>,
}

/// The agent's side of a helper.
pub(super) struct Helper<'a> {
    saves: &'a Saves,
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
    stored_bytes: u64,
    /// Part of `stored_bytes` that the log has.
    reported_bytes: u64,
    /// Files that the job has added, and the configuration.
    files: FileList,
    /// Name under which the store has `files`.
    list: Option<FileName>,
}

impl<'a> Helper<'a> {
    pub(super) fn new(saves: &'a Saves, job: &'a HomeJob) -> Self {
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
        for (name, hash, _) in &self.uploads.packs {
            self.files.0.insert(name.clone(), hash.clone());
        }
    }

    /// Starts the helper, and serves it until it has done the task.
    pub(super) async fn run(&mut self, task: Task, base: Option<Mark>) -> Result<Outcome, Failure> {
        let saves = self.saves;
        let job = self.job;
        let is_background = self.is_background;
        let mut thaw = None::<Thaw>;
        let access = match task {
            Task::Save { .. } | Task::Compare => Access::Read,
            Task::Restore { .. } => Access::Write,
            Task::Export(..) => Access::None,
        };
        let spec = HelperSpec {
            home: job.home.clone(),
            user_id: job.user_id,
            access,
            is_background,
        };
        let mut pipe = saves.homes().start_helper(spec).await?;
        let mut message = Vec::new();
        protocol::write(&mut message, &self.describe(task, base), &[])?;
        let mut progress = 0;
        let mut reported_at = Instant::now();
        loop {
            self.check_permit()?;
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
                    // An incomplete copy would keep the room from other homes. That of a revert also has excluded files.
                    if let (Duty::Restore { overwrite: false, .. }, Some(token)) = (&job.duty, self.token) {
                        self.check_permit()?;
                        saves.runtime.remove_home(job.home.home_id, token).await?;
                    }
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
                    if self.stored_bytes - self.reported_bytes >= MAX_UNREPORTED_BYTES {
                        let reported = self.report(JobResult::Progress(progress)).await;
                        reported.map_err(|error| store_failure(&error))?;
                    }
                    true
                }
                (Request::Get { .. } | Request::Put(_), _) => false,
                (Request::Output, _) => {
                    if let Some(output) = &mut self.output {
                        if !std::mem::replace(&mut self.has_output, true) {
                            output.write_u8(EXPORT_FOLLOWS).await?;
                        }
                        let written = timeout(SILENCE_TIMEOUT, output.write_all(&body)).await;
                        written.map_err(|_| Failure::new("the client does not read the export"))??;
                    }
                    true
                }
                (Request::Freeze, _) => {
                    if let Some(start) = self.start_id.take() {
                        thaw = saves.homes().freeze(&job.home.session_id, start).await;
                    }
                    thaw.is_some()
                }
                (Request::Thaw, _) => futures::future::OptionFuture::from(thaw.take()).await == Some(true),
                (Request::Progress(bytes), _) => {
                    progress = bytes;
                    if job.urgent
                        && self.token.is_some()
                        && thaw.is_none()
                        && reported_at.elapsed() >= PROGRESS_INTERVAL
                    {
                        // The job does not depend on it.
                        drop(timeout(PROGRESS_INTERVAL, self.report(JobResult::Progress(bytes))).await);
                        reported_at = Instant::now();
                    }
                    true
                }
            };
            protocol::write(
                &mut message,
                if is_granted { &Reply::Yes } else { &Reply::No },
                &content,
            )?;
        }
    }

    /// Returns the job as the helper gets it.
    fn describe(&self, task: Task, base: Option<Mark>) -> Job {
        let job = self.job;
        Job {
            task,
            password: job
                .repository
                .as_ref()
                .map(|key| key.password.clone())
                .unwrap_or_default(),
            base,
            uploaded: self
                .uploads
                .packs
                .iter()
                .map(|(_, hash, size)| (hash.clone(), *size))
                .collect(),
            exclude: job.exclude.clone(),
            max_bytes: job.max_bytes,
            path: if let Duty::Export { path, .. } = &job.duty {
                path.clone()
            } else {
                String::new()
            },
            // A revert can use the reserve, as a start in the same home can.
            disk_reserve: matches!(job.duty, Duty::Restore { overwrite: true, .. })
                .then_some(0)
                .or(self.saves.disk_reserve),
        }
    }

    /// Fails if the store has lost a save. The helper does not ask the store about an unchanged home.
    pub(super) async fn require_save(&mut self, save: &SaveId) -> Result<(), Failure> {
        let Some(key) = &self.job.repository else {
            return Ok(());
        };
        if self
            .get(key, format!("snapshots/{save}").parse()?, None)
            .await?
            .is_empty()
        {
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
        let previous = key
            .list
            .as_ref()
            .and_then(|list| Some((list.clone(), list.content_hash()?)));
        self.files.0.extend(previous);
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
        let Saves { client, agent, .. } = self.saves;
        let file = client.repository_file(agent, &key.id, &name, range).await;
        let content = file.map_err(|error| store_failure(&error))?;
        if name == FileName::config() {
            self.files.0.insert(name, protocol::file_hash(&content));
        }
        Ok(content)
    }

    async fn put(&mut self, key: &RepositoryKey, name: FileName, content: Vec<u8>) -> Result<(), Failure> {
        let Saves { client, agent, .. } = self.saves;
        let size = u32::try_from(content.len())?;
        let hash = name
            .content_hash()
            .unwrap_or_else(|| protocol::file_hash(&content));
        let added = client.add_repository_file(agent, &key.id, &name, content).await;
        added.map_err(|error| store_failure(&error))?;
        self.stored_bytes += u64::from(size).next_multiple_of(BLOCK_BYTES);
        if name.as_str().starts_with("data/") {
            self.uploads.packs.push((name.clone(), hash.clone(), size));
        }
        self.files.0.insert(name, hash);
        Ok(())
    }

    pub(super) fn check_permit(&self) -> Result<(), Failure> {
        let is_permitted = self.token.is_none_or(&self.saves.is_permitted);
        is_permitted
            .then_some(())
            .ok_or_else(|| Failure::new("this replica no longer leads the agent"))
    }

    pub(super) async fn report(&mut self, result: JobResult) -> Result<(), regent_client::Error> {
        let report = JobReport {
            home_id: self.job.home.home_id,
            ticket: self.job.ticket,
            repository: self.job.repository.as_ref().map(|key| key.id.clone()),
            stored_bytes: self.stored_bytes - self.reported_bytes,
            list: self.list.clone(),
            origin: self.origin,
            result,
        };
        self.saves
            .client
            .report_home_job(&self.saves.agent, &report)
            .await?;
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
