//! Remembers the accesses that have an event, so that a page does not cause a write for each request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_state::record::Session;
use regent_types::SessionName;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Time for which one event covers the accesses of one kind by one user to one session.
const AUDIT_INTERVAL: Duration = Duration::from_mins(10);
/// Maximum number of entries. Forgetting one costs another event.
const MAX_ENTRIES: usize = 100_000;

/// User, session with its creation time, and reason of the event.
type Key = (String, SessionName, u64, String);
/// Set once the event is written. Concurrent requests wait for the same write.
type Audited = Arc<OnceCell<()>>;

#[derive(Default)]
pub(crate) struct RecentAccesses(Mutex<BTreeMap<Key, (Instant, Audited)>>);

impl RecentAccesses {
    /// Returns the entry of the current interval.
    pub(crate) fn entry(&self, user: String, session: &Session, reason: &str) -> Audited {
        let key = (user, session.name.clone(), session.id.0, reason.to_owned());
        let mut entries = self.0.lock();
        if entries.len() >= MAX_ENTRIES {
            entries.pop_first();
        }
        let entry = entries.entry(key);
        entry
            .or_insert_with(|| (Instant::now(), Audited::default()))
            .1
            .clone()
    }

    /// Removes the entries whose interval is over.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        self.0
            .lock()
            .retain(|_, (since, _)| now < *since + AUDIT_INTERVAL);
    }
}
