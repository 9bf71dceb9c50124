//! Tells a container that was killed for memory from one that was killed long after one of its processes.
//!
//! The engine sets `OOMKilled` if any process is killed for memory, and keeps it until the next start (`daemon/monitor.go` in moby).

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::ContainerState;
use bollard::query_parameters::EventsOptionsBuilder;
use futures::TryStreamExt as _;
use regent_linux::watchdog::CHILD_KILLED;
use regent_types::Time;
use tokio::time::timeout;

use crate::backend::Backend;
use crate::containers::KILLED;

/// Longest time from a kill for memory to the exit that it causes, in seconds. A large process takes seconds to free its memory.
const MAX_EXIT_DELAY: u64 = 10;
/// The stream would not end for a long time if the clock was set back after the exit.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(5);

impl Backend {
    /// Clears `OOMKilled` if the last kill for memory was long before the exit. Keeps it if the engine has forgotten that event.
    pub(crate) async fn forget_earlier_memory_kill(&self, id: &str, state: &mut ContainerState) {
        let was_killed = [KILLED, CHILD_KILLED]
            .map(|code| Some(i64::from(code)))
            .contains(&state.exit_code);
        if state.oom_killed != Some(true) || !was_killed {
            return;
        }
        let Some(finished_at) = state
            .finished_at
            .as_ref()
            .and_then(|time| time.parse::<Time>().ok())
        else {
            return;
        };
        let finished_at = finished_at.0 / 1000;
        let filters = HashMap::from([("container", vec![id]), ("event", vec!["oom"])]);
        // The event of the last kill can follow the exit. The stream ends at `until`, so this call takes up to two seconds.
        let options = EventsOptionsBuilder::new()
            .since("0")
            .until(&(finished_at + 2).to_string())
            .filters(&filters)
            .build();
        let events = self.docker.events(Some(options)).try_collect::<Vec<_>>();
        let Ok(Ok(events)) = timeout(EVENTS_TIMEOUT, events).await else {
            return;
        };
        let last = events.last().and_then(|event| u64::try_from(event.time?).ok());
        if last.is_some_and(|killed_at| killed_at + MAX_EXIT_DELAY < finished_at) {
            state.oom_killed = Some(false);
        }
    }
}
