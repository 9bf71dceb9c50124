//! Decides when to measure the sessions, and which ones to halt. Receives times and measurements; does no I/O.
//!
//! A *halt* ends the program and keeps its files. The *reserve* is the space that the agent keeps free. A session is halted if:
//!
//! - It is larger than its limit.
//! - The free space is below the reserve, and it has grown most since the disk last had room.
//!
//! Free space costs one system call, but the size of a session needs a walk through all its folders. So sessions are measured
//! in *scans*, with a long pause in between. A large drop of the free space ends the pause, and an idle disk is not scanned.
//!
//! Invariant: no session is halted for a full disk if it has grown by less than a tenth of the reserve, or if other programs
//! than sessions have taken most of the space.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_runtime::StartNotes;
use regent_runtime::disk::{Amount, DiskLimit, DiskSpace, DiskTarget, DiskUsage};
use regent_types::frame::DiskReport;
use regent_types::{Memory, SessionName, StartId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::finding::{Finding, Report};

/// Least room to grow for a home that is already above its limit. Even the deletion of files can write some.
const MIN_MARGIN_BYTES: u64 = 1 << 20;
/// The pause after a scan is this many times as long as its measurements together, so scans take 5 % of a processor.
const PAUSE_FACTOR: u32 = 20;
/// Multiple of the reserve that the trash leaves free. Sessions go on writing while it gives way.
const TRASH_RESERVES: u64 = 3;
const MIN_PAUSE: Duration = Duration::from_secs(10);

/// Free space of an agent's machine, and the sizes of its sessions.
#[derive(Debug, Default)]
pub(crate) struct DiskPolicy {
    /// Reserve in bytes, instead of the default.
    pub(crate) reserve: Option<u64>,
    /// File systems that sessions can fill. Empty if the agent cannot see them, as on Kubernetes.
    spaces: Vec<DiskSpace>,
    shortage: Option<Shortage>,
    sessions: BTreeMap<SessionName, WatchedSession>,
    last_scan: Option<Scan>,
    /// Persistent homes to measure, because their sessions have ended.
    pub(super) ended_homes: Vec<EndedHome>,
}

/// Persistent home whose size the control plane needs for the quota of its owner.
#[derive(Debug)]
pub(super) struct EndedHome {
    pub(super) target: DiskTarget,
    /// Size to report if the measurement fails.
    pub(super) last_bytes: Option<u64>,
}

/// One measurement of each running session.
#[derive(Debug)]
struct Scan {
    /// Most free space since its start. Drops count from there, so that a deletion does not hide the next writes.
    most_free: Vec<DiskSpace>,
    has_disk_changed: bool,
    began_in_shortage: bool,
    pause_until: Instant,
}

/// The free amount of a resource is below the reserve.
#[derive(Debug, Clone, Copy)]
struct Shortage {
    resource: Resource,
    reserve: u64,
}

#[derive(Debug)]
struct WatchedSession {
    target: DiskTarget,
    limit: Option<DiskLimit>,
    has_persistent_home: bool,
    /// Cancelled during commands and hibernation. `None` before the session first runs.
    running: Option<CancellationToken>,
    usage: Option<DiskUsage>,
    /// Size from which its growth counts. `None` until an existing home was measured.
    baseline: Option<Amount>,
    /// Free space when `usage` was measured.
    free_at_usage: Amount,
    /// Free space when `baseline` was measured.
    free_at_baseline: Amount,
    has_measurement_failed: bool,
    /// Its growth, once it was chosen to be halted for the current shortage.
    halt_for_growth: Option<u64>,
}

impl DiskPolicy {
    /// Adds a session, in place of an earlier one with its name. `initial_size` is `None` unless its home is new.
    pub(crate) fn add(
        &mut self,
        session: &SessionName,
        start_id: StartId,
        notes: &StartNotes,
        initial_size: Option<Amount>,
    ) {
        self.remove(session);
        self.ended_homes.retain(|ended| ended.target.home != notes.home);
        let watched = WatchedSession {
            target: DiskTarget {
                session: session.clone(),
                start_id,
                home: notes.home,
            },
            limit: notes.disk,
            has_persistent_home: notes.has_persistent_home,
            running: None,
            usage: None,
            baseline: initial_size,
            free_at_usage: self.least_free(),
            free_at_baseline: self.least_free(),
            has_measurement_failed: false,
            halt_for_growth: None,
        };
        self.sessions.insert(session.clone(), watched);
    }

    /// Allows a session to be measured and halted, until the token is cancelled.
    pub(crate) fn set_running(&mut self, session: &SessionName, until: CancellationToken) {
        if let Some(watched) = self.sessions.get_mut(session) {
            watched.running = Some(until);
        }
    }

    /// Removes a session that has ended.
    pub(crate) fn remove(&mut self, session: &SessionName) {
        if let Some(watched) = self.sessions.remove(session)
            && watched.has_persistent_home
        {
            self.ended_homes.push(EndedHome {
                target: watched.target,
                last_bytes: watched.usage.map(|usage| usage.home_bytes),
            });
        }
    }

    /// Removes all sessions, which may still run.
    pub(crate) fn clear(&mut self) {
        self.sessions.clear();
    }

    /// Returns a session with its last size.
    pub(super) fn find(&self, session: &SessionName) -> Option<(DiskTarget, Option<DiskUsage>)> {
        let watched = self.sessions.get(session)?;
        Some((watched.target.clone(), watched.usage))
    }

    /// Records the free space.
    pub(super) fn record_space(&mut self, spaces: Vec<DiskSpace>) {
        if let Some(scan) = &mut self.last_scan {
            scan.has_disk_changed |= spaces != self.spaces;
            for (most, current) in scan.most_free.iter_mut().zip(&spaces) {
                most.free.bytes = most.free.bytes.max(current.free.bytes);
                most.free.files = most.free.files.max(current.free.files);
            }
        }
        self.spaces = spaces;
        self.shortage = self.find_shortage();
        // The disk has room, so the growth up to the last measurements has done no harm.
        if self.shortage.is_none() {
            self.reset_baselines();
            for watched in self.sessions.values_mut() {
                watched.halt_for_growth = None;
            }
        }
    }

    fn find_shortage(&self) -> Option<Shortage> {
        for space in &self.spaces {
            for resource in Resource::ALL {
                let reserve = resource.of(space.reserve(self.reserve));
                // A shortage ends only well above the reserve, so that the agent's health does not flap.
                let needed = match self.shortage {
                    Some(_) => reserve.saturating_add(significant_part(reserve)),
                    None => reserve,
                };
                let has_fixed_size = resource.of(space.size) > 0;
                if has_fixed_size && resource.of(space.free) < needed {
                    return Some(Shortage { resource, reserve });
                }
            }
        }
        None
    }

    /// Returns the free space of the fullest file system.
    fn least_free(&self) -> Amount {
        let least = |resource: Resource| {
            let limited = self.spaces.iter().filter(|space| resource.of(space.size) > 0);
            limited
                .map(|space| resource.of(space.free))
                .min()
                .unwrap_or_default()
        };
        Amount {
            bytes: least(Resource::Bytes),
            files: least(Resource::Files),
        }
    }

    fn reset_baselines(&mut self) {
        for watched in self.sessions.values_mut() {
            if let Some(usage) = watched.usage {
                watched.baseline = Some(usage.total);
                watched.free_at_baseline = watched.free_at_usage;
            }
        }
    }

    /// Returns the sessions to measure if a scan is due. The caller passes each result to [`DiskPolicy::record_usage`], and then
    /// calls [`DiskPolicy::finish_scan`].
    pub(super) fn begin_scan(&mut self, now: Instant) -> Option<Vec<DiskTarget>> {
        // Without the free space there is no reserve, and only limits need sizes.
        let needs_size = |watched: &&WatchedSession| {
            watched.is_running() && (watched.limit.is_some() || !self.spaces.is_empty())
        };
        let targets: Vec<_> = self
            .sessions
            .values()
            .filter(needs_size)
            .map(|watched| watched.target.clone())
            .collect();
        if targets.is_empty() || !self.is_scan_due(now) {
            return None;
        }
        self.last_scan = Some(Scan {
            most_free: self.spaces.clone(),
            has_disk_changed: false,
            began_in_shortage: self.shortage.is_some(),
            pause_until: now,
        });
        Some(targets)
    }

    fn is_scan_due(&self, now: Instant) -> bool {
        let Some(last) = &self.last_scan else {
            return true;
        };
        let is_shortage_new = self.shortage.is_some() && !last.began_in_shortage;
        if is_shortage_new || self.has_free_space_dropped(&last.most_free) {
            return true;
        }
        let is_disk_idle = !self.spaces.is_empty() && !last.has_disk_changed;
        let lacks_size = |watched: &WatchedSession| watched.is_running() && watched.usage.is_none();
        now >= last.pause_until && (!is_disk_idle || self.sessions.values().any(lacks_size))
    }

    fn has_free_space_dropped(&self, earlier: &[DiskSpace]) -> bool {
        earlier.iter().zip(&self.spaces).any(|(earlier, current)| {
            Resource::ALL.into_iter().any(|resource| {
                let reserve = resource.of(current.reserve(self.reserve));
                let taken = resource
                    .of(earlier.free)
                    .saturating_sub(resource.of(current.free));
                reserve > 0 && taken > significant_part(reserve)
            })
        })
    }

    /// Records the size of a session, or the error of its measurement.
    pub(super) fn record_usage(&mut self, target: &DiskTarget, usage: Result<DiskUsage, String>) {
        let free = self.least_free();
        // The session may have ended or restarted during the measurement.
        let watched = self.sessions.get_mut(&target.session);
        let Some(watched) = watched.filter(|watched| watched.target == *target) else {
            return;
        };
        match usage {
            Ok(usage) => watched.set_usage(usage, free),
            Err(error) => {
                if watched.limit.is_some() && !watched.has_measurement_failed {
                    tracing::warn!(session = %target.session, error, "failed to measure disk space; its limit has no effect until that works");
                }
                watched.has_measurement_failed = true;
            }
        }
    }

    /// Ends a scan, and chooses the session to halt for a shortage. `work` is the sum of the durations of its measurements.
    pub(super) fn finish_scan(&mut self, now: Instant, work: Duration) {
        let Some(scan) = &mut self.last_scan else {
            return;
        };
        scan.pause_until = now + MIN_PAUSE.max(work * PAUSE_FACTOR);
        // A scan that began earlier may have measured a session before it filled the disk. The next scan decides.
        if !scan.began_in_shortage {
            return;
        }
        let Some(Shortage { resource, reserve }) = self.shortage else {
            return;
        };
        let running = self.sessions.values().filter(|watched| watched.is_running());
        let Some(most_grown) = running.max_by_key(|watched| watched.growth(resource)) else {
            return;
        };
        let growth = most_grown.growth(resource);
        if self.have_others_taken_most(most_grown, resource) {
            // Growth so far is not the cause. From now on, it takes from the reserve.
            self.reset_baselines();
        } else if growth > significant_part(reserve) {
            let session = most_grown.target.session.clone();
            self.sessions
                .entry(session)
                .and_modify(|watched| watched.halt_for_growth = Some(growth));
            // A halt frees no space, so the shortage goes on. Another session is halted only if it keeps growing.
            self.reset_baselines();
        }
    }

    /// Returns true if all sessions together explain less than half of the space that the disk lost while this session grew.
    fn have_others_taken_most(&self, watched: &WatchedSession, resource: Resource) -> bool {
        let lost = resource
            .of(watched.free_at_baseline)
            .saturating_sub(resource.of(watched.free_at_usage));
        let growths = self.sessions.values().map(|watched| watched.growth(resource));
        growths.fold(0, u64::saturating_add) < lost / 2
    }

    /// Returns true if there is a shortage, and the session has grown enough to be halted for it.
    pub(super) fn has_filled_disk(&self, session: &SessionName) -> bool {
        let (Some(shortage), Some(watched)) = (self.shortage, self.sessions.get(session)) else {
            return false;
        };
        if watched.halt_for_growth.is_some() {
            return true;
        }
        watched.growth(shortage.resource) > significant_part(shortage.reserve)
            && !self.have_others_taken_most(watched, shortage.resource)
    }

    /// Returns the sessions to halt. They are repeated until they are removed, because a halt can fail.
    pub(super) fn halts(&self) -> Vec<Report> {
        let mut halts = Vec::new();
        for watched in self.sessions.values() {
            if let Some(running) = &watched.running
                && let Some(reason) = watched.reason_to_halt(self.shortage)
            {
                halts.push(Report {
                    session: watched.target.session.clone(),
                    start_id: watched.target.start_id,
                    finding: Finding::OutOfDisk(format!("{reason}. Restart it to delete files")),
                    // The service ignores the report if a command has interrupted the session.
                    outdated: running.clone(),
                });
            }
        }
        halts
    }

    /// Returns true if the agent can take this many bytes for itself, and leave as many above the reserve.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        let is_enough = |space: &DiskSpace| {
            space.free.bytes >= space.reserve(self.reserve).bytes.saturating_add(2 * bytes)
        };
        self.shortage.is_none() && !self.spaces.is_empty() && self.spaces.iter().all(is_enough)
    }

    /// Returns the bytes that the trash should give back, so that no shortage begins. For a lack of inodes, that is any one home.
    pub(super) fn bytes_wanted(&self) -> u64 {
        // Erasing homes would not help any other disk.
        self.spaces.first().map_or(0, |space| {
            let reserve = space.reserve(self.reserve);
            let lacks_files = space.free.files < reserve.files.saturating_mul(TRASH_RESERVES);
            let needed = reserve.bytes.saturating_mul(TRASH_RESERVES);
            needed
                .saturating_sub(space.free.bytes)
                .max(u64::from(lacks_files))
        })
    }

    /// Returns the figures for metrics.
    pub(super) fn report(&self) -> DiskReport {
        let fullest = self.spaces.iter().min_by_key(|space| space.free.bytes);
        let fullest = fullest.copied().unwrap_or_default();
        let usages = self.sessions.values().filter_map(|watched| watched.usage);
        DiskReport {
            free: fullest.free.bytes,
            size: fullest.size.bytes,
            used_by_sessions: usages.map(|usage| usage.total.bytes).fold(0, u64::saturating_add),
        }
    }

    /// Describes a shortage. The text omits the free space, because each change of it is written to the replicated log.
    pub(super) fn problem(&self) -> Option<String> {
        let Shortage { resource, reserve } = self.shortage?;
        let reserve = resource.describe(reserve);
        Some(format!(
            "its disk has room for less than {reserve}; delete sessions or homes, or enlarge it"
        ))
    }
}

impl WatchedSession {
    fn is_running(&self) -> bool {
        self.running.as_ref().is_some_and(|token| !token.is_cancelled())
    }

    fn set_usage(&mut self, usage: DiskUsage, free: Amount) {
        self.has_measurement_failed = false;
        self.usage = Some(usage);
        self.free_at_usage = free;
        if self.baseline.is_none() {
            self.baseline = Some(usage.total);
            self.free_at_baseline = free;
        }
        // The tolerated size only shrinks: a home above its limit must not take back the space that its owner has freed.
        if let Some(limit) = &mut self.limit {
            limit.tolerated = Some(match limit.tolerated {
                Some(tolerated) => tolerated.min(usage.total.bytes),
                // The home could not be measured before the start. An automatic restart has `Some(0)` instead.
                None => usage.total.bytes,
            });
        }
    }

    fn growth(&self, resource: Resource) -> u64 {
        match (self.baseline, self.usage) {
            (Some(baseline), Some(usage)) => resource.of(usage.total).saturating_sub(resource.of(baseline)),
            _ => 0,
        }
    }

    fn reason_to_halt(&self, shortage: Option<Shortage>) -> Option<String> {
        let bytes = self.usage?.total.bytes;
        if let Some(limit) = self.limit
            && bytes > allowed_bytes(limit)
        {
            return Some(format!("{} of {}", Memory::rounded(bytes), Memory(limit.bytes)));
        }
        let growth = shortage?.resource.describe(self.halt_for_growth?);
        Some(format!(
            "it grew by {growth}, and its agent's disk is almost full"
        ))
    }
}

/// Returns the size above which a session is halted: its limit, or the tolerated size of its home with a margin.
fn allowed_bytes(limit: DiskLimit) -> u64 {
    let margin = significant_part(limit.bytes).max(MIN_MARGIN_BYTES);
    let tolerated = limit.tolerated.unwrap_or_default();
    limit.bytes.max(tolerated.saturating_add(margin))
}

/// Returns the part of a reserve or limit below which changes are ignored.
fn significant_part(amount: u64) -> u64 {
    amount / 10
}

/// A file system is full when it has run out of either of these.
#[derive(Debug, Clone, Copy)]
enum Resource {
    Bytes,
    Files,
}

impl Resource {
    const ALL: [Self; 2] = [Self::Bytes, Self::Files];

    fn of(self, amount: Amount) -> u64 {
        match self {
            Self::Bytes => amount.bytes,
            Self::Files => amount.files,
        }
    }

    fn describe(self, number: u64) -> String {
        match self {
            Self::Bytes => Memory::rounded(number).to_string(),
            Self::Files => format!("{number} files"),
        }
    }
}

#[cfg(test)]
mod tests;
