//! Decides which sessions to measure, and which ones take too much disk space. Receives times and measurements; does no I/O.
//!
//! A measurement reads all folders of a session, while free space costs one system call. So the changes of free space are added
//! up, and a session is measured when it could have reached its limit since its last measurement. An idle disk costs nothing.
//!
//! Invariant: only a session that has grown by a tenth of the reserve, or by half a share of the ballast, is blamed for a
//! full disk.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_runtime::StartNotes;
use regent_runtime::disk::{Amount, DiskLimit, DiskSpace, DiskTarget, DiskUsage};
use regent_types::frame::DiskReport;
use regent_types::{Memory, SessionName, StartId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ballast::SHARE;
use crate::finding::{Finding, Report};

/// Growth by this fraction of the reserve makes a session a suspect. A shortage ends that much above the reserve.
const STEP_SHARE: u64 = 10;
/// A home above its limit may grow by this fraction of the limit, and by at least [`MIN_MARGIN`] bytes.
const MARGIN_SHARE: u64 = 10;
const MIN_MARGIN: u64 = 1 << 20;
/// Bytes for which one file counts in the changes of a disk.
const FILE_BYTES: u64 = 4096;
/// Interval for sessions with a limit while the disk changes at all, because deletions can hide writes.
const LIMITED_INTERVAL: Duration = Duration::from_secs(10);
/// The same if the free space is not known.
const BLIND_INTERVAL: Duration = Duration::from_secs(30);
/// Interval for the other sessions while the disk changes at all.
const UNLIMITED_INTERVAL: Duration = Duration::from_mins(5);
/// A session near its limit is measured for at most this fraction of the time.
const URGENT_PAUSE: u32 = 5;
/// All others together take at most this fraction of the time.
const ROUTINE_PAUSE: u32 = 20;
/// Time for which the choice of a suspect waits for slow measurements.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Disk space of an agent's sessions.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Reserve in bytes, instead of the default.
    pub(crate) reserve: Option<u64>,
    spaces: Vec<DiskSpace>,
    /// Sum of all changes of the free space, in bytes.
    changes: u64,
    shortage: Option<Shortage>,
    accounts: BTreeMap<SessionName, Account>,
    /// Sizes of homes before their last start during this shortage.
    pub(super) before_start: BTreeMap<SessionName, (DiskTarget, Amount)>,
    /// For each start that has had a share of the ballast in this shortage, the sizes of the other sessions before that.
    before_share: BTreeMap<SessionName, Sizes>,
    /// Persistent homes to measure after the end of their sessions, with the last known size.
    pub(super) ended: Vec<(DiskTarget, Option<u64>)>,
}

/// Current sizes of sessions.
pub(super) type Sizes = Vec<(DiskTarget, Amount)>;

/// Free space is below the reserve.
#[derive(Debug, Clone, Copy)]
struct Shortage {
    /// Otherwise bytes are short.
    is_of_files: bool,
    reserve: u64,
    free: u64,
    since: Instant,
}

impl Shortage {
    fn part(self, amount: Amount) -> u64 {
        if self.is_of_files {
            amount.files
        } else {
            amount.bytes
        }
    }

    /// Returns the growth of a session, if that makes it a suspect.
    fn suspicious_growth(self, base: Amount, now: Amount) -> Option<u64> {
        self.part(now)
            .checked_sub(self.part(base))
            .filter(|grown| *grown > self.reserve / STEP_SHARE)
    }

    fn describe(self, number: u64) -> String {
        if self.is_of_files {
            format!("{number} files")
        } else {
            Memory::rounded(number).to_string()
        }
    }
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Account {
    target: DiskTarget,
    limit: Option<DiskLimit>,
    is_persistent: bool,
    /// Cancelled during commands and hibernation. `None` before the session first runs.
    active: Option<CancellationToken>,
    last: Option<DiskUsage>,
    /// Size at the last time at which the disk had room.
    base: Option<Amount>,
    has_taken_share: bool,
    /// Start of the last measurement, with [`Ledger::changes`] at that time.
    measured: Option<(Instant, u64)>,
    /// Duration of the last measurement.
    cost: Duration,
    is_in_flight: bool,
    has_failed: bool,
    is_blamed: bool,
}

impl Account {
    fn is_active(&self) -> bool {
        self.active.as_ref().is_some_and(|token| !token.is_cancelled())
    }

    fn is_measured_after(&self, time: Instant) -> bool {
        let has_result = self.last.is_some() || self.has_failed;
        has_result && self.measured.is_some_and(|(at, _)| at >= time)
    }

    /// Returns the size above which the session is halted.
    fn ceiling(&self) -> Option<u64> {
        let DiskLimit { bytes, tolerated } = self.limit?;
        let margin = (bytes / MARGIN_SHARE).max(MIN_MARGIN);
        Some(bytes.max(tolerated.unwrap_or_default().saturating_add(margin)))
    }

    fn bytes(&self) -> u64 {
        self.last.map_or(0, |last| last.total.bytes)
    }

    fn halt(&self, why: &str) -> Option<Report> {
        Some(Report {
            session: self.target.session.clone(),
            start_id: self.target.start_id,
            finding: Finding::OutOfDisk(format!("{why}. Restart it to delete files")),
            outdated: self.active.clone()?,
        })
    }
}

impl Ledger {
    /// Adds a session. One with a new home and no limit is measured only when the disk changes.
    pub(crate) fn open(
        &mut self,
        now: Instant,
        session: &SessionName,
        start_id: StartId,
        notes: &StartNotes,
        is_new: bool,
    ) {
        self.close(session);
        self.before_share.remove(session);
        self.ended.retain(|(target, _)| target.home != notes.home);
        let account = Account {
            target: DiskTarget {
                session: session.clone(),
                start_id,
                home: notes.home,
            },
            limit: notes.disk,
            is_persistent: notes.has_persistent_home,
            active: None,
            last: None,
            base: is_new
                .then(Amount::default)
                .or(self.started(session, start_id).map(|(_, size)| *size)),
            has_taken_share: false,
            measured: (is_new && notes.disk.is_none()).then_some((now, self.changes)),
            cost: Duration::ZERO,
            is_in_flight: false,
            has_failed: false,
            is_blamed: false,
        };
        self.accounts.insert(session.clone(), account);
    }

    fn started(&self, session: &SessionName, start_id: StartId) -> Option<&(DiskTarget, Amount)> {
        self.before_start
            .get(session)
            .filter(|(target, _)| target.start_id == start_id)
    }

    pub(super) fn is_short(&self) -> bool {
        self.shortage.is_some()
    }

    /// Returns the sessions that can write.
    pub(super) fn active(&self) -> Vec<DiskTarget> {
        self.accounts
            .values()
            .filter(|account| account.is_active())
            .map(|account| account.target.clone())
            .collect()
    }

    /// Records the sizes before an attempt to start on a full disk. For a retry, blames and returns the sessions that have taken
    /// the room of the failed attempt.
    pub(super) fn find_takers(
        &mut self,
        recipient: &SessionName,
        sizes: &Sizes,
        is_retry: bool,
    ) -> Vec<DiskTarget> {
        let before = self
            .before_share
            .insert(recipient.clone(), sizes.clone())
            .filter(|_| is_retry)
            .unwrap_or_default();
        let mut takers = Vec::new();
        for (target, now) in sizes {
            if before
                .iter()
                .any(|(earlier, size)| earlier == target && is_most_of_a_share(*size, *now))
                && let Some(account) = self
                    .accounts
                    .get_mut(&target.session)
                    .filter(|account| account.target == *target)
            {
                account.has_taken_share = true;
                takers.push(target.clone());
            }
        }
        takers
    }

    /// Watches a session until the token is cancelled.
    pub(crate) fn activate(&mut self, session: &SessionName, until: CancellationToken) {
        if let Some(account) = self.accounts.get_mut(session) {
            account.active = Some(until);
        }
    }

    /// Removes a session that has ended.
    pub(crate) fn close(&mut self, session: &SessionName) {
        let Some(account) = self.accounts.remove(session) else {
            return;
        };
        if account.is_blamed {
            self.forgive();
        }
        if account.is_persistent {
            self.ended
                .push((account.target, account.last.map(|last| last.home_bytes)));
        }
    }

    /// Removes all sessions, which may still run.
    pub(crate) fn clear(&mut self) {
        self.accounts.clear();
    }

    /// Returns a session with its last size.
    pub(super) fn find(&self, session: &SessionName) -> Option<(DiskTarget, Option<DiskUsage>)> {
        self.accounts
            .get(session)
            .map(|account| (account.target.clone(), account.last))
    }

    /// Records the free space. Returns the session to halt for a shortage.
    pub(super) fn observe(&mut self, now: Instant, spaces: Vec<DiskSpace>) -> Option<Report> {
        let change = |(old, new): (&DiskSpace, &DiskSpace)| {
            weight(Amount {
                bytes: old.free.bytes.abs_diff(new.free.bytes),
                files: old.free.files.abs_diff(new.free.files),
            })
        };
        // Several folders are usually on the same file system.
        let changed = self
            .spaces
            .iter()
            .zip(&spaces)
            .map(change)
            .max()
            .unwrap_or_default();
        self.changes = self.changes.saturating_add(changed);
        self.spaces = spaces;
        self.shortage = self.find_shortage(now, &self.spaces);
        let Some(shortage) = self.shortage else {
            self.before_start.clear();
            self.before_share.clear();
            self.forgive();
            return None;
        };
        let growth = |account: &Account| shortage.suspicious_growth(account.base?, account.last?.total);
        let is_complete = self.is_measured(now);
        let suspects = self
            .accounts
            .values_mut()
            .filter(|account| is_complete && account.is_active());
        let (grown, account) = suspects
            .filter_map(|account| Some((growth(account)?, account)))
            .max_by_key(|(grown, _)| *grown)?;
        account.is_blamed = true;
        account.halt(&format!(
            "it grew by {}, and its agent's disk is almost full",
            shortage.describe(grown)
        ))
    }

    /// If these spaces are short, returns a start that has failed, and a test of whether its size makes it a suspect.
    pub(super) fn suspicion(
        &self,
        now: Instant,
        spaces: &[DiskSpace],
        session: &SessionName,
        start_id: StartId,
    ) -> Option<(DiskTarget, impl Fn(DiskUsage) -> bool + use<>)> {
        let (shortage, started) = (
            self.find_shortage(now, spaces)?,
            self.started(session, start_id).cloned(),
        );
        let account = self
            .accounts
            .get(session)
            .filter(|account| account.target.start_id == start_id);
        let before = started.as_ref().map(|(_, size)| *size);
        // A program can exit before it has an account.
        let (target, base) = account
            .and_then(|account| Some((account.target.clone(), account.base?)))
            .or(started)?;
        let is_full = shortage.free < shortage.part(SHARE) / STEP_SHARE;
        Some((target, move |DiskUsage { total, .. }| {
            shortage.suspicious_growth(base, total).is_some()
                || (is_full && before.is_some_and(|size| is_most_of_a_share(size, total)))
        }))
    }

    fn find_shortage(&self, now: Instant, spaces: &[DiskSpace]) -> Option<Shortage> {
        let since = self.shortage.map_or(now, |shortage| shortage.since);
        let mut candidates = spaces.iter().flat_map(|space| [(space, false), (space, true)]);
        candidates.find_map(|(space, is_of_files)| {
            let mut shortage = Shortage {
                is_of_files,
                reserve: 0,
                free: 0,
                since,
            };
            shortage.reserve = shortage.part(space.reserve(self.reserve));
            shortage.free = shortage.part(space.free);
            let slack = self.shortage.map_or(0, |_| shortage.reserve / STEP_SHARE);
            let is_short =
                shortage.part(space.size) > 0 && shortage.free < shortage.reserve.saturating_add(slack);
            is_short.then_some(shortage)
        })
    }

    /// Counts growth from the last measurements on.
    fn forgive(&mut self) {
        for account in self.accounts.values_mut() {
            account.base = account.last.map(|last| last.total).or(account.base);
        }
    }

    /// Returns true if there is a shortage, and its suspects are known.
    fn is_measured(&self, now: Instant) -> bool {
        self.shortage.is_some_and(|Shortage { since, .. }| {
            let is_current = |account: &Account| !account.is_in_flight && account.is_measured_after(since);
            now >= since + CHOICE_TIMEOUT
                || self
                    .accounts
                    .values()
                    .all(|account| !account.is_active() || is_current(account))
        })
    }

    /// Returns true if all file systems have this many bytes besides twice their reserve.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        let is_enough = |space: &DiskSpace| {
            space.free.bytes.saturating_sub(bytes) / 2 >= space.reserve(self.reserve).bytes
        };
        self.shortage.is_none() && !self.spaces.is_empty() && self.spaces.iter().all(is_enough)
    }

    /// Returns the most urgent session to measure now. The caller must then call [`Ledger::record`].
    pub(super) fn next(&mut self, now: Instant) -> Option<DiskTarget> {
        let reserves = self.spaces.iter().map(|space| space.reserve(self.reserve));
        let parts = reserves.flat_map(|reserve| [reserve.bytes, reserve.files * FILE_BYTES]);
        let step = parts
            .filter(|part| *part > 0)
            .min()
            .map_or(u64::MAX, |part| part / STEP_SHARE);
        let routine_pause = self
            .accounts
            .values()
            .map(|account| account.cost)
            .sum::<Duration>()
            * ROUTINE_PAUSE;
        let (is_blind, shortage, changes) = (self.spaces.is_empty(), self.shortage, self.changes);
        let urgency = |account: &Account| {
            let Some((at, seen)) = account.measured else {
                return (!is_blind || account.limit.is_some()).then_some(true);
            };
            let (age, changed) = (now - at, changes - seen);
            let is_suspect =
                shortage.is_some_and(|shortage| !account.is_measured_after(shortage.since) || changed > step);
            let may_exceed = account
                .ceiling()
                .is_some_and(|ceiling| changed > ceiling.saturating_sub(account.bytes()));
            let is_old = match account.limit {
                Some(_) if is_blind => age >= BLIND_INTERVAL,
                Some(_) => changed > 0 && age >= LIMITED_INTERVAL,
                None => changed > 0 && age >= UNLIMITED_INTERVAL,
            };
            let is_urgent = is_suspect || (may_exceed && age >= account.cost * URGENT_PAUSE);
            (is_urgent || ((is_old || changed > step) && age >= routine_pause)).then_some(is_urgent)
        };
        let idle = self
            .accounts
            .values_mut()
            .filter(|account| account.is_active() && !account.is_in_flight);
        let due = idle.filter_map(|account| Some((urgency(account)?, account)));
        let (_, account) = due.min_by_key(|(is_urgent, account)| (!is_urgent, account.measured))?;
        (account.is_in_flight, account.measured) = (true, Some((now, changes)));
        Some(account.target.clone())
    }

    /// Records the end of a measurement. `usage` is `None` if it has failed. Returns true for the first failure in a row of a
    /// session with a limit.
    pub(super) fn record(&mut self, now: Instant, target: &DiskTarget, usage: Option<DiskUsage>) -> bool {
        let Some(account) = self
            .accounts
            .get_mut(&target.session)
            .filter(|account| account.target == *target)
        else {
            return false;
        };
        account.is_in_flight = false;
        account.cost = account.measured.map(|(at, _)| now - at).unwrap_or_default();
        let has_failed = std::mem::replace(&mut account.has_failed, usage.is_none());
        let Some(DiskUsage { total, .. }) = usage else {
            return !has_failed && account.limit.is_some();
        };
        account.last = usage;
        account.base.get_or_insert(total);
        if let Some(limit) = &mut account.limit {
            // Space that the owner has freed is no longer tolerated.
            limit.tolerated = Some(
                limit
                    .tolerated
                    .map_or(total.bytes, |bytes| bytes.min(total.bytes)),
            );
        }
        false
    }

    /// Returns the sessions to halt because of their limits, or of a share that they have taken.
    pub(super) fn above_limits(&self) -> Vec<Report> {
        let above = self.accounts.values().filter(|account| {
            account.is_active() && account.ceiling().is_some_and(|ceiling| account.bytes() > ceiling)
        });
        let halt = |account: &Account| {
            account.halt(&format!(
                "{} of {}",
                Memory::rounded(account.bytes()),
                Memory(account.limit?.bytes)
            ))
        };
        let takers = self
            .accounts
            .values()
            .filter(|account| account.is_active() && account.has_taken_share);
        let takers = takers.filter_map(|account| {
            account.halt("it kept writing to a full disk, so that another session could not start")
        });
        above.filter_map(halt).chain(takers).collect()
    }

    /// Returns the figures for metrics, and the description of a shortage. That changes only with its cause.
    pub(super) fn summary(&self) -> (DiskReport, Option<String>) {
        let fullest = self
            .spaces
            .iter()
            .min_by_key(|space| space.free.bytes)
            .copied()
            .unwrap_or_default();
        let used_by_sessions = self
            .accounts
            .values()
            .map(Account::bytes)
            .fold(0, u64::saturating_add);
        let describe = |shortage: Shortage| {
            format!(
                "its disk has room for less than {}; delete sessions or homes, or enlarge it",
                shortage.describe(shortage.reserve)
            )
        };
        (
            DiskReport {
                free: fullest.free.bytes,
                size: fullest.size.bytes,
                used_by_sessions,
            },
            self.shortage.map(describe),
        )
    }
}

fn is_most_of_a_share(before: Amount, now: Amount) -> bool {
    now.bytes.saturating_sub(before.bytes) > SHARE.bytes / 2
        || now.files.saturating_sub(before.files) > SHARE.files / 2
}

fn weight(amount: Amount) -> u64 {
    amount
        .bytes
        .saturating_add(amount.files.saturating_mul(FILE_BYTES))
}

#[cfg(test)]
mod tests;
