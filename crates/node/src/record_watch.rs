//! Wakes the requests that wait for a record. Those for a command or a rollout are the most, and are woken only for their own.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_types::{CommandId, RolloutName};
use tokio::sync::watch;

/// A record for which a request can wait.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Watched {
    Command(CommandId),
    /// Also woken by the events of its commands.
    Rollout(RolloutName),
    /// Woken by every commit. For a condition that depends on several tables, or on changes without an event.
    Any,
}

/// Records for which requests wait at this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct RecordWatch(Arc<Mutex<BTreeMap<Watched, watch::Sender<()>>>>);

/// Interest of one request in a record. It ends on drop.
pub struct Subscription<'a> {
    watch: &'a RecordWatch,
    id: Watched,
    /// Marked as changed by each later event of the record, and when this node has missed events.
    pub changes: watch::Receiver<()>,
}

impl RecordWatch {
    pub fn subscribe(&self, id: Watched) -> Subscription<'_> {
        Subscription {
            watch: self,
            id: id.clone(),
            changes: self.0.lock().entry(id).or_default().subscribe(),
        }
    }

    pub(crate) fn wake(&self, id: &Watched) {
        if let Some(sender) = self.0.lock().get(id) {
            sender.send_replace(());
        }
    }

    pub(crate) fn wake_all(&self) {
        for sender in self.0.lock().values() {
            sender.send_replace(());
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut waiting = self.watch.0.lock();
        // The receiver is dropped under the lock, so that the last of two subscriptions sees that it is the last.
        self.changes = watch::Sender::new(()).subscribe();
        if waiting.get(&self.id).is_some_and(watch::Sender::is_closed) {
            waiting.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_woken_only_for_its_command() {
        let watch = RecordWatch::default();
        let [one, other] = ["a", "b"].map(|id| Watched::Command(CommandId::new(id).unwrap()));
        let first = watch.subscribe(one.clone());
        let second = watch.subscribe(one.clone());
        watch.wake(&other);
        assert!(!first.changes.has_changed().unwrap());
        drop(first);
        watch.wake(&one);
        assert!(second.changes.has_changed().unwrap());
        drop(second);
        assert!(watch.0.lock().is_empty());
    }
}
