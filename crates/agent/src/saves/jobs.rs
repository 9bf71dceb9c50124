//! Runs one job on a home, and reports its result.
//!
//! [`Duty::plan`] decides what happens to the copy, and [`Execution`] does it. Invariant: a job overwrites or deletes a copy only
//! if no program uses it.
//!
//! | term | meaning |
//! | --- | --- |
//! | ticket | Revision of the state from which the cluster derived the job. |
//! | origin | Stamp on a copy: the ticket of its last save or restore. A copy with a lower origin than the job names is outdated. |
//! | transfer | Identifies a move. A restore may overwrite what an earlier restore of the same move has written. |
//! | assignment | Stamp on a copy: the revision at which the home last got another owner. |
//! | rescue | Save of an old copy whose files no save has. It becomes a snapshot, and not the current state of the home. |

use regent_runtime::stamps::HomeStamp;
use regent_runtime::{ObservedState, RuntimeError, RuntimeKind, StartId, run_blocking};
use regent_saves::protocol::{Fork, Mark, SaveSettings, Task};
use regent_types::save::plan::{LocalCopy, Plan};
use regent_types::save::{Duty, EXPORT_FAILED, ExportForm, HomeJob, HomeWork, JobRequest, JobResult};
use regent_types::{FencingToken, HomeId, RepositoryId, Revision, SaveId};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::cache::Cache;
use super::helper::{Failure, Freezes, Helper, Uploads, store_failure};
use super::notes::Note;
use super::{Lane, SaveService};
use crate::assignment;

/// Memory for the changed files of a frozen session. Copying more would take most of the freeze.
const MAX_COPY_BYTES: u64 = 512 << 20;

/// Priority of the helper process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    LowUnlessUrgent,
    Normal,
}

/// Result of an attempt to run a job. The worker schedules the next attempt by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// There was no job, or it has to wait.
    Nothing,
    Done,
    /// A save has files of different moments.
    Inexact,
    Failed,
}

/// Knowledge that one job of a home leaves to the next.
#[derive(Default)]
pub(super) struct Carryover {
    uploads: Uploads,
    freezes: Freezes,
}

impl SaveService {
    /// Asks for the job of a home and runs it.
    pub(super) async fn run_job(
        &self,
        work: &HomeWork,
        priority: Priority,
        carryover: &mut Carryover,
    ) -> JobOutcome {
        let began = Instant::now();
        let Some(token) = *self.leading.borrow() else {
            return JobOutcome::Nothing;
        };
        let request = JobRequest {
            home_id: work.home_id,
            periodic: work.due.is_none(),
        };
        let job = match self.client.home_job(&self.agent, self.key(), &request).await {
            Ok(Some(job)) => job,
            Ok(None) => return JobOutcome::Nothing,
            Err(error) => {
                tracing::debug!(%error, "failed to get a job; retrying");
                return JobOutcome::Nothing;
            }
        };

        let mut helper = Helper::new(self, &job);
        helper.token = Some(token);
        helper.start_id = work.start_id;
        helper.is_background = !job.urgent && priority == Priority::LowUnlessUrgent;
        helper.resume(std::mem::take(&mut carryover.uploads));
        helper.freezes = carryover.freezes;
        let mut performed = self.perform(&job, token, &mut helper).await;
        carryover.freezes = helper.freezes;
        if let Ok(Some(JobResult::Saved {
            exact, recent, last, ..
        })) = &mut performed
        {
            let is_restore_point = *exact || !work.needs_exact;
            *recent = *last || (is_restore_point && began.elapsed() < work.max_unsaved());
        }
        // Keep the packs of an incomplete job for its retry. Forget those of a complete save: if the cluster rejects the save, a
        // store may have lost one of them.
        let is_complete = matches!(performed, Ok(Some(_)));
        if !is_complete {
            carryover.uploads = std::mem::take(&mut helper.uploads);
        }

        let (outcome, result) = match performed {
            Ok(None) => return JobOutcome::Nothing,
            Err(_) if self.has_lost_lead(token) => return JobOutcome::Nothing,
            Ok(Some(result @ JobResult::Saved { exact: false, .. })) => (JobOutcome::Inexact, result),
            Ok(Some(result)) => (JobOutcome::Done, result),
            Err(Failure { error, damaged }) => {
                tracing::warn!(duty = ?job.duty, error, "job failed; retrying");
                (JobOutcome::Failed, JobResult::Failed { error, damaged })
            }
        };
        tracing::debug!(duty = ?job.duty, ?result, "job ended");

        let is_save = matches!(result, JobResult::Saved { .. });
        match helper.report(result).await {
            Ok(()) => outcome,
            Err(error) => {
                tracing::warn!(%error, "failed to commit the result of a job; asking for the next one");
                // Report the save as failed, so that the owner learns that the stores lack its files. If the job is outdated,
                // the cluster rejects this report too.
                if is_save {
                    let Failure { error, damaged } = store_failure(&error);
                    drop(helper.report(JobResult::Failed { error, damaged }).await);
                }
                JobOutcome::Failed
            }
        }
    }

    /// Returns true if this process no longer holds the lease with this token, or leads under a newer token.
    fn has_lost_lead(&self, token: FencingToken) -> bool {
        !(self.holds_lease)(token) || self.leading.borrow().is_some_and(|current| current > token)
    }

    /// Returns `None` if the job has to wait for the end of a program or of another restore.
    async fn perform(
        &self,
        job: &HomeJob,
        token: FencingToken,
        helper: &mut Helper<'_>,
    ) -> Result<Option<JobResult>, Failure> {
        let home = job.home.home_id;
        // The cluster names a start for the last save only if the session is hibernated by a stop.
        let stopped = if matches!(job.duty, Duty::Save { .. }) {
            helper.start_id
        } else {
            None
        };
        if job.duty.needs_unused_home() && !self.is_unused(home, token, stopped).await? {
            return Ok(None);
        }
        assignment::admit(&*self.runtime, home, job.assignment).await?;
        helper.origin = self.runtime.home_stamp(home, HomeStamp::Origin).await?;
        let mut execution = Execution {
            saves: self,
            job,
            token,
            helper,
            exists: self.homes().has_home(home).await?,
            note: self.notes.read(home).await?.unwrap_or_default(),
        };

        let result = match job.duty.plan(execution.local_copy().await?.as_ref()) {
            Plan::Report(result) => result,
            Plan::Save {
                base,
                compact,
                last,
                verify,
            } => {
                let result = execution.save(base, compact, last).await?;
                if verify {
                    execution.read_back().await?;
                }
                result
            }
            Plan::Restore { save, transfer } => return execution.restore(save, transfer).await,
            // The copy has files that no save has, so it stays. The cluster answers `Found` with a rescue.
            Plan::DeleteIfUnchanged if !execution.is_unchanged().await? => JobResult::Found,
            Plan::DeleteIfUnchanged | Plan::Delete => execution.delete().await?,
        };
        Ok(Some(result))
    }

    /// Returns true if no program uses a home, and no former leader of the agent can start one. The start `stopped` may be
    /// hibernated.
    async fn is_unused(
        &self,
        home: HomeId,
        token: FencingToken,
        stopped: Option<StartId>,
    ) -> Result<bool, Failure> {
        let fence = self.fence.clone();
        if run_blocking(move || fence.admit(token)).await.is_err() {
            return Ok(false);
        }
        let programs = self.runtime.list().await?;
        let mut in_home = programs.iter().filter(|program| program.notes.home == home);
        Ok(in_home.all(|program| match program.state {
            ObservedState::Exited(_) => true,
            ObservedState::Hibernated => Some(program.start_id) == stopped,
            ObservedState::Starting | ObservedState::Running => false,
        }))
    }

    /// Writes a part of a save, or the reason why it cannot. Fails if the output is incomplete.
    pub(crate) async fn export(
        &self,
        job: &HomeJob,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), String> {
        let Duty::Export { save, form, .. } = &job.duty else {
            return Err("the job is no export".to_owned());
        };
        let _slot = self.slot(Lane::Export, &job.home.user).await;
        let mut helper = Helper::new(self, job);
        helper.output = Some(output);
        let Err(Failure { error, damaged }) =
            helper.run(Task::Export(Mark::from(save).save, *form), None).await
        else {
            return Ok(());
        };

        if damaged {
            // The report starts the repair. The cluster rejects the report if the home has another repository by now.
            let error = error.clone();
            drop(helper.report(JobResult::Failed { error, damaged }).await);
        }
        // The first byte tells the client whether an archive or an error follows. After that byte, no error can be sent.
        if helper.has_output {
            return Err(error);
        }
        let advice = if damaged {
            "; `regent home export --skip-damaged` gets the other files"
        } else {
            ""
        };
        let refusal = format!("{}{error}{advice}", char::from(EXPORT_FAILED));
        output.write_all(refusal.as_bytes()).await.map_err(|_| error)
    }
}

/// A job, with the copy that it has found.
struct Execution<'a, 'b> {
    saves: &'a SaveService,
    job: &'a HomeJob,
    token: FencingToken,
    helper: &'a mut Helper<'b>,
    /// True if the runtime has a folder or volume for the home.
    exists: bool,
    note: Note,
}

impl Execution<'_, '_> {
    /// Describes the copy on this disk, or returns `None` if it is missing or only partly restored.
    async fn local_copy(&mut self) -> Result<Option<LocalCopy>, Failure> {
        if !self.exists || self.note.is_partial {
            return Ok(None);
        }
        Ok(Some(LocalCopy {
            transfer: self.note.transfer,
            base: self.mark().map(|mark| mark.id()),
            is_current: self.helper.origin >= self.job.origin || self.has_expected_program().await?,
        }))
    }

    /// Returns true if the start that the cluster expects uses the copy. The start has checked the origin of the copy, so the
    /// copy is current even if its origin stamp was lost since.
    async fn has_expected_program(&mut self) -> Result<bool, Failure> {
        let programs = self.saves.runtime.list().await?;
        let mut live = programs
            .iter()
            .filter(|program| !matches!(program.state, ObservedState::Exited(_)));
        Ok(live.any(|program| Some(program.start_id) == self.helper.start_id))
    }

    /// Stores the note and the origin, after a save or a restore. Raises the origin even if the note cannot be written.
    async fn remember(&mut self) -> Result<(), RuntimeError> {
        let saves = self.saves;
        let home = self.home();
        let noted = saves.notes.write(home, self.note.clone()).await;
        saves
            .runtime
            .raise_home_stamp(home, HomeStamp::Origin, self.job.ticket)
            .await?;
        self.helper.origin = self.job.ticket;
        noted
    }

    async fn save(
        &mut self,
        base: Option<&SaveId>,
        compacts: bool,
        is_last: bool,
    ) -> Result<JobResult, Failure> {
        let repository = self.repository()?;
        if let Some(base) = base {
            self.helper.require_save(base).await?;
        }
        // Prefer the mark in the note: its fingerprint lets the helper recognize an unchanged home without asking the store.
        let base = base.map(|save| match self.mark() {
            Some(mark) if mark.id() == *save => mark,
            _ => Mark::from(save),
        });
        let is_fork = self.job.repository.as_ref().is_some_and(|key| key.base.is_some());
        let task = Task::Save(SaveSettings {
            max_copy_bytes: MAX_COPY_BYTES,
            is_last,
            fork: is_fork.then_some(if compacts { Fork::Compact } else { Fork::Share }),
            room: self.job.room,
        });
        // A compaction also reads the contents of files, which would displace the folder lists.
        if !compacts {
            self.helper.cache = Some(Cache::new(self.saves.notes.cache_folder(self.home())));
        }
        let saved = self.helper.run(task, base).await;
        if let Some(cache) = self.helper.cache.take() {
            cache.shrink().await;
        }
        let saved = saved?;
        if is_last && !saved.is_exact {
            return Err(Failure::new(
                "a program outside the session keeps changing the files",
            ));
        }
        let is_new_save = base.is_none_or(|base| base.save != saved.mark.save);
        if is_new_save {
            self.helper.store_list().await?;
        }

        let new_base = Some((repository, saved.mark));
        if self.note.base != new_base || self.helper.origin < self.job.origin {
            self.note.base = new_base;
            self.note.unreadable = saved.mark_with_unreadable.zip(saved.skipped.clone());
            if let Err(error) = self.remember().await {
                tracing::warn!(%error, "failed to write note; keeping it in memory");
            }
        }
        Ok(JobResult::Saved {
            save: saved.mark.id(),
            bytes: saved.bytes,
            used: saved.used_bytes,
            exact: saved.is_exact,
            // `run_job` decides that.
            recent: false,
            last: is_last,
            changing: saved.changing,
            skipped: saved.skipped,
            read_errors: saved.has_read_errors,
        })
    }

    /// Fails unless all files of the last save can be read from the store.
    async fn read_back(&mut self) -> Result<(), Failure> {
        let save = self.mark().unwrap_or_default().save;
        self.helper
            .run(Task::Export(save, ExportForm::Archive), None)
            .await
            .map(drop)
    }

    /// Returns `None` if the restore has to wait for another one.
    async fn restore(&mut self, save: &SaveId, transfer: Revision) -> Result<Option<JobResult>, Failure> {
        let repository = self.repository()?;
        let mut note = Note {
            transfer: Some(transfer),
            is_partial: true,
            ..Note::default()
        };
        // Mark the copy as partial before changing it. Skip this on a retry: the failed restore may have filled the disk, and
        // the write would fail too.
        if !self.note.is_partial {
            self.saves.notes.write(self.home(), note.clone()).await?;
        }

        // A restore that runs out of space deletes its copy and leaves the note. Retries of such restores run one at a time. Do
        // not wait for the lock, because this job holds a slot that other users may need.
        let has_lacked_room = self.note.is_partial && !self.exists;
        let _turn = if has_lacked_room {
            let Ok(turn) = self.saves.low_space_restore.try_lock() else {
                return Ok(None);
            };
            Some(turn)
        } else {
            None
        };

        let task = Task::Restore {
            save: Mark::from(save).save,
            keeps_owners: self.saves.runtime.kind() == RuntimeKind::Docker,
        };
        let base = self.note.base.take_if(|(id, _)| *id == repository);
        let restored = self.helper.run(task, base.map(|(_, mark)| mark)).await?;

        // Record the assignment again: a copy that the restore has just created has no stamp yet.
        assignment::admit(&*self.saves.runtime, self.home(), self.job.assignment).await?;
        note.is_partial = false;
        note.base = Some((repository, restored.mark));
        self.note = note;
        self.remember().await?;
        Ok(Some(JobResult::Restored))
    }

    async fn is_unchanged(&mut self) -> Result<bool, Failure> {
        let (mark, failed_reads) = match self.note.unreadable.clone() {
            Some((mark, errors)) => (Some(mark), Some(errors)),
            None => (self.mark(), None),
        };
        let compared = self.helper.run(Task::Compare, mark).await?;
        let equals_save = compared.is_exact;
        match failed_reads.or(compared.skipped) {
            // The copy is unchanged except for a skipped file. No save has that file, and another rescue would skip it too.
            Some(skipped) if equals_save => Err(Failure::new(format!(
                "it keeps its former folder of the home until an operator deletes these or makes them readable: {skipped}"
            ))),
            _ => Ok(equals_save),
        }
    }

    async fn delete(&mut self) -> Result<JobResult, Failure> {
        if self.exists {
            self.helper.check_lease()?;
            self.saves.runtime.remove_home(self.home(), self.token).await?;
        }
        self.saves.notes.remove(self.home()).await?;
        Ok(JobResult::Missing)
    }

    fn home(&self) -> HomeId {
        self.job.home.home_id
    }

    fn mark(&self) -> Option<Mark> {
        self.note.base.as_ref().map(|(_, mark)| *mark)
    }

    fn repository(&self) -> Result<RepositoryId, Failure> {
        let key = self.job.repository.as_ref();
        key.map(|key| key.id.clone())
            .ok_or_else(|| Failure::new("no store is online"))
    }
}
