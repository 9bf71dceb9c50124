//! Wakes the requests with which agents wait for work on homes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_state::AnyRecord;
use regent_types::AgentId;
use tokio::sync::watch;

/// Agents that wait at this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct WorkWatch(Arc<Mutex<BTreeMap<AgentId, watch::Sender<()>>>>);

impl WorkWatch {
    pub fn subscribe(&self, agent: &AgentId) -> watch::Receiver<()> {
        self.0.lock().entry(agent.clone()).or_default().subscribe()
    }

    /// Wakes the agents that a changed record may give work to.
    pub fn changed(&self, record: &AnyRecord) {
        let wake = |agent: &AgentId| {
            let mut waiting = self.0.lock();
            if waiting.get(agent).is_some_and(|sender| sender.send(()).is_err()) {
                waiting.remove(agent);
            }
        };
        match record {
            AnyRecord::Saves(saves) => saves.agents().for_each(wake),
            AnyRecord::Session(session) => session.agent.iter().for_each(wake),
            AnyRecord::Home(home) => home.files.agent().into_iter().for_each(wake),
            AnyRecord::Command(command) => wake(&command.agent),
            AnyRecord::Agent(agent) => wake(&agent.id),
            AnyRecord::Member(_) | AnyRecord::Template(_) | AnyRecord::Restored(_) => self.wake_all(),
            // The next request sees the rare effects of other tables.
            _ => {}
        }
    }

    pub(crate) fn wake_all(&self) {
        self.0.lock().retain(|_, sender| sender.send(()).is_ok());
    }
}
