//! Decides when the jobs of one home run, and reports when its saves do not keep up.
//!
//! An unchanged home writes nothing to the log, so only its agent can tell an idle home from one that is *behind*: it has changes
//! that are three intervals old, and that a loss would not restore.

use std::sync::Arc;
use std::time::Duration;

use regent_client::Backoff;
use regent_types::Revision;
use regent_types::save::{HomeWork, JobReport, JobResult};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::jobs::{Carryover, JobOutcome, Priority};
use super::{Lane, RETRY_INTERVAL, SaveService};

/// Time after which a home that is new in the list is saved, unless its interval is shorter.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
/// Upper bound of the delay after failed jobs.
const MAX_BACKOFF: Duration = Duration::from_mins(2);
/// Intervals after which the home of an idle session is scanned anyway. Programs outside of the session can change it, too.
const MAX_SKIPPED: u32 = 12;

/// Runs until it is dropped.
pub(super) async fn run(saves: Arc<SaveService>, list: watch::Receiver<HomeWork>) {
    // A loss would restore all changes from before this time.
    let home = list.borrow().home_id;
    let age = saves.notes.unsaved_age(home).await;
    let (sender, saved_until) = watch::channel(Instant::now().checked_sub(age).unwrap_or_else(Instant::now));
    tokio::join!(
        run_jobs(&saves, list.clone(), &sender),
        report_behind(&saves, list, saved_until)
    );
}

async fn run_jobs(
    saves: &SaveService,
    mut list: watch::Receiver<HomeWork>,
    saved_until: &watch::Sender<Instant>,
) {
    let mut schedule = Schedule::new();
    let mut carryover = Carryover::default();
    // Activity of the session before its last exact save, and the intervals since.
    let mut saved_activity = None;
    let mut skipped = 0;
    loop {
        let work = list.borrow_and_update().clone();
        let lane = if work.awaited {
            Lane::Awaited
        } else {
            Lane::Background
        };
        let next = schedule.next_job(&work);
        let turn = async {
            sleep_until(next).await;
            saves.slot(lane, &work.user).await
        };
        let _slot = tokio::select! {
            slot = turn => slot,
            Ok(()) = list.changed() => continue,
        };

        // A session that has done nothing needs no scan.
        let began = Instant::now();
        let activity = match work.start_id {
            Some(start) => saves.homes().activity(&work.session_id, start).await,
            None => None,
        };
        let is_idle = activity.is_some() && activity == saved_activity;
        if work.due.is_none() && is_idle && !work.behind && skipped < MAX_SKIPPED {
            skipped += 1;
            schedule.checked_at = began;
            saved_until.send_replace(began);
            continue;
        }

        let priority = if schedule.last == JobOutcome::Inexact {
            Priority::Normal
        } else {
            Priority::LowUnlessUrgent
        };
        let age = saved_until.borrow().elapsed();
        saves
            .notes
            .set_unsaved_age(work.home_id, work.start_id.map(|_| age))
            .await;
        let outcome = saves.run_job(&work, priority, &mut carryover).await;

        saved_activity = if outcome == JobOutcome::Done {
            activity
        } else {
            None
        };
        skipped = 0;
        if work.start_id.is_none() {
            saved_until.send_replace(Instant::now());
        } else if outcome == JobOutcome::Done || (outcome == JobOutcome::Inexact && !work.needs_exact) {
            saved_until.send_replace(began);
            saves.notes.set_unsaved_age(work.home_id, None).await;
        }
        schedule.record(work, outcome);
    }
}

/// Tells the cluster when changes stay unsaved for too long. The report of a later save ends that.
async fn report_behind(
    saves: &SaveService,
    mut list: watch::Receiver<HomeWork>,
    mut saved_until: watch::Receiver<Instant>,
) {
    loop {
        let work = list.borrow_and_update().clone();
        let allowed = work.max_unsaved();
        let remaining = allowed.saturating_sub(saved_until.borrow_and_update().elapsed());
        tokio::select! {
            () = sleep(remaining), if !work.behind => {}
            Ok(()) = saved_until.changed() => continue,
            Ok(()) = list.changed() => continue,
            else => return,
        }
        if saves.leading.borrow().is_none() {
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        let report = JobReport {
            home_id: work.home_id,
            ticket: Revision(0),
            repository: None,
            list: None,
            origin: Revision(0),
            result: JobResult::Behind,
        };
        match saves
            .client
            .report_home_job(&saves.agent, saves.key(), &report)
            .await
        {
            // The list shows the report soon.
            Ok(()) => sleep(RETRY_INTERVAL).await,
            // The cluster also rejects the report for a home that this agent is only restoring.
            Err(_) => sleep(FIRST_INTERVAL).await,
        }
    }
}

/// Times of the jobs of one home.
struct Schedule {
    /// Beginning of the current interval.
    checked_at: Instant,
    /// False until the home was saved while its session runs.
    has_first_save: bool,
    last: JobOutcome,
    retry: Option<Retry>,
    backoff: Backoff,
}

/// Delays another job for the same work as the last job.
struct Retry {
    work: HomeWork,
    not_before: Instant,
}

impl Schedule {
    fn new() -> Self {
        Self {
            checked_at: Instant::now(),
            has_first_save: false,
            last: JobOutcome::Nothing,
            retry: None,
            backoff: Backoff::new(RETRY_INTERVAL * 2, MAX_BACKOFF),
        }
    }

    fn next_job(&self, work: &HomeWork) -> Instant {
        let earliest = match &self.retry {
            Some(retry) if self.is_repetition(&retry.work, work) => retry.not_before,
            Some(_) | None => Instant::now(),
        };
        if work.due.is_some() {
            return earliest;
        }
        let mut interval = Duration::from_millis(work.interval_ms);
        if !self.has_first_save {
            interval = interval.min(FIRST_INTERVAL);
        }
        earliest.max(self.checked_at + interval)
    }

    fn is_repetition(&self, old: &HomeWork, new: &HomeWork) -> bool {
        if old.requested != new.requested || old.awaited != new.awaited || old.start_id != new.start_id {
            return false;
        }
        // After a failure, another `due` does not mean new work: the report of the failure changes it too.
        self.last == JobOutcome::Failed || old.due == new.due
    }

    fn record(&mut self, work: HomeWork, outcome: JobOutcome) {
        let mut delay = RETRY_INTERVAL;
        match outcome {
            JobOutcome::Done | JobOutcome::Inexact => {
                self.checked_at = Instant::now();
                self.has_first_save = work.start_id.is_some();
                self.backoff.reset();
            }
            JobOutcome::Failed => delay = delay.max(self.backoff.next_delay()),
            JobOutcome::Nothing => {}
        }
        self.last = outcome;
        self.retry = Some(Retry {
            work,
            not_before: Instant::now() + delay,
        });
    }
}
