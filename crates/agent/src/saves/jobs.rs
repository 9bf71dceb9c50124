//! Runs one job on a home, and reports its result.
//!
//! The cluster decides what happens to a copy, but it can lag behind this machine, for example after a restore from a backup.
//! Invariant: a job overwrites or deletes a copy only if no program uses it, and only if that copy is incomplete, was written by
//! the same move, or is known to be saved.

use regent_runtime::{ObservedState, RuntimeKind, run_blocking};
use regent_saves::protocol::{Mark, Task};
use regent_types::save::{Duty, HomeJob, HomeWork, JobRequest, JobResult};
use regent_types::{FencingToken, SaveId};
use tokio::io::AsyncWrite;

use super::helper::{Failure, Helper};
use super::notes::Note;
use super::{Lane, Saves};

/// Memory for the changed files of a frozen session. Copying more would take most of the freeze.
const MAX_COPY_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ran {
    /// There was no job, or it has to wait.
    Nothing,
    Done,
    /// A save has files of different moments.
    Inexact,
    Failed,
}

impl Saves {
    /// Asks for the job of a home and runs it. It has a low priority unless it is urgent or `needs_priority`.
    pub(super) async fn run_job(&self, work: &HomeWork, needs_priority: bool) -> Ran {
        let Some(token) = *self.leading.borrow() else {
            return Ran::Nothing;
        };
        let request = JobRequest {
            home_id: work.home_id,
            periodic: work.due.is_none(),
        };
        let job = self.client.home_job(&self.agent, &request).await;
        let Ok(Some(job)) = job.inspect_err(|error| tracing::debug!(%error, "failed to get a job; retrying"))
        else {
            return Ran::Nothing;
        };
        let mut helper = Helper::new(self, &job);
        (helper.token, helper.start_id, helper.is_background) =
            (Some(token), work.start_id, !job.urgent && !needs_priority);
        let (ran, result) = match self.perform(&job, token, &mut helper).await {
            Ok(None) => return Ran::Nothing,
            Err(_) if !(self.is_permitted)(token) || *self.leading.borrow() > Some(token) => {
                return Ran::Nothing;
            }
            Ok(Some(result @ JobResult::Saved { exact: false, .. })) => (Ran::Inexact, result),
            Ok(Some(result)) => (Ran::Done, result),
            Err(Failure { error, damaged }) => {
                tracing::warn!(duty = ?job.duty, error, "job failed; retrying");
                (Ran::Failed, JobResult::Failed { error, damaged })
            }
        };
        tracing::debug!(duty = ?job.duty, ?result, "job ended");
        match helper.report(result).await {
            Ok(()) => ran,
            Err(error) => {
                tracing::warn!(%error, "failed to commit the result of a job; asking for the next one");
                Ran::Failed
            }
        }
    }

    /// Returns `None` if the job has to wait for the end of a program or of another restore.
    async fn perform(
        &self,
        job: &HomeJob,
        token: FencingToken,
        helper: &mut Helper<'_>,
    ) -> Result<Option<JobResult>, Failure> {
        let home = job.home.home_id;
        if !matches!(job.duty, Duty::Save { last: false, .. }) {
            let fence = self.fence.clone();
            let is_leading = run_blocking(move || fence.admit(token)).await.is_ok();
            let mut programs = self.runtime.list().await?.into_iter();
            if !is_leading
                || programs
                    .any(|one| one.notes.home == home && !matches!(one.state, ObservedState::Exited(_)))
            {
                return Ok(None);
            }
        }
        let (exists, note) = (
            self.homes().has_home(home).await?,
            self.notes.read(home).await?.unwrap_or_default(),
        );
        let is_complete = exists && !note.is_partial;
        let repository = || {
            job.repository
                .as_ref()
                .map(|key| key.id.clone())
                .ok_or(Failure::new("no store is online"))
        };
        let mark_of = |save: &SaveId| {
            note.base
                .as_ref()
                .map(|(_, mark)| *mark)
                .filter(|mark| mark.id() == *save)
        };
        let is_disposable = match &job.duty {
            Duty::Save { .. } if !is_complete => return Ok(Some(JobResult::Missing)),
            Duty::Save { base, last, verify } => {
                if let Some(base) = base {
                    helper.require_save(base).await?;
                }
                let (repository, base) = (
                    repository()?,
                    base.as_ref()
                        .map(|save| mark_of(save).unwrap_or_else(|| save.into())),
                );
                let saved = helper
                    .run(
                        Task::Save {
                            max_copy_bytes: MAX_COPY_BYTES,
                            is_last: *last,
                        },
                        base,
                    )
                    .await?;
                if *last && !saved.is_exact {
                    return Err(Failure::new(
                        "a program outside the session keeps changing the files",
                    ));
                }
                if *verify {
                    helper.run(Task::Export(saved.mark.save), None).await?;
                }
                let next = Note {
                    base: Some((repository, saved.mark)),
                    ..note.clone()
                };
                if next != note
                    && let Err(error) = self.notes.write(home, next).await
                {
                    tracing::warn!(%error, "failed to write note; keeping it in memory");
                }
                return Ok(Some(JobResult::Saved {
                    save: saved.mark.id(),
                    bytes: saved.bytes,
                    exact: saved.is_exact,
                    last: *last,
                }));
            }
            Duty::Restore {
                transfer,
                overwrite: false,
                ..
            } if is_complete && note.transfer != Some(*transfer) => false,
            // The first report may be on its way, and the session may start at any moment.
            Duty::Restore { save, transfer, .. }
                if is_complete && note.transfer == Some(*transfer) && mark_of(save).is_some() =>
            {
                return Ok(Some(JobResult::Restored));
            }
            Duty::Restore { save, transfer, .. } => {
                let (repository, transfer) = (repository()?, Some(*transfer));
                let base = note
                    .base
                    .filter(|(id, _)| *id == repository)
                    .map(|(_, mark)| mark);
                // Not again, because only the restore may be able to free the room for that.
                if !note.is_partial {
                    let partial = Note {
                        transfer,
                        is_partial: true,
                        base: None,
                    };
                    self.notes.write(home, partial).await?;
                }
                // Waiting here would keep a slot from the jobs of other users.
                let Ok(_turn) = (note.is_partial && !exists)
                    .then(|| self.cramped.try_lock())
                    .transpose()
                else {
                    return Ok(None);
                };
                let keeps_owners = self.runtime.kind() == RuntimeKind::Docker;
                let restored = helper
                    .run(
                        Task::Restore {
                            save: Mark::from(save).save,
                            keeps_owners,
                        },
                        base,
                    )
                    .await?;
                self.notes
                    .write(
                        home,
                        Note {
                            transfer,
                            is_partial: false,
                            base: Some((repository, restored.mark)),
                        },
                    )
                    .await?;
                return Ok(Some(JobResult::Restored));
            }
            // This move has not touched the files that are here.
            Duty::Cancel(transfer) if is_complete && note.transfer != Some(*transfer) => {
                return Ok(Some(JobResult::Missing));
            }
            Duty::Discard(save) if is_complete => match save.as_ref().and_then(mark_of) {
                Some(mark) => helper.run(Task::Compare, Some(mark)).await?.is_exact,
                None => false,
            },
            Duty::Cancel(_) | Duty::Discard(_) => true,
            Duty::Export(_) => return Err(Failure::new("an export needs a stream")),
        };
        if !is_disposable {
            return Ok(Some(JobResult::Found));
        }
        if exists {
            helper.check_permit()?;
            self.runtime.remove_home(home, token).await?;
        }
        self.notes.remove(home).await?;
        Ok(Some(JobResult::Missing))
    }

    /// Writes a save as a tar archive.
    pub(crate) async fn export(
        &self,
        job: &HomeJob,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), String> {
        let Duty::Export(save) = &job.duty else {
            return Err("the job is no export".to_owned());
        };
        let _slot = self.slot(Lane::Export, &job.home.user).await;
        let mut helper = Helper::new(self, job);
        helper.output = Some(output);
        let Err(Failure { error, damaged }) = helper.run(Task::Export(Mark::from(save).save), None).await
        else {
            return Ok(());
        };
        if damaged {
            // Starts the repair. The cluster rejects it if the home has another repository by now.
            drop(
                helper
                    .report(JobResult::Failed {
                        error: error.clone(),
                        damaged,
                    })
                    .await,
            );
        }
        Err(error)
    }
}
