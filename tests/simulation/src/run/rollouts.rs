//! Checks the rollouts of a run against the diary of the handlers. Each has one place.

use std::collections::BTreeMap;

use regent_history::Violation;
use regent_history::commands::Run;
use regent_state::State;
use regent_state::record::{RecipientState, Rollout};
use regent_types::rollout::RolloutStatus;
use serde_json::Value;

/// Name of the checker.
const PLACES: &str = "a rollout runs on one agent at a time";

pub(super) fn check(state: &State, runs: &[Run]) -> Result<(), Violation> {
    let mut starts: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for run in runs {
        starts.entry(&run.command).or_default().push(run.started);
    }
    for rollout in state.rollouts().values() {
        let broken = |what: String| Err(Violation::new(PLACES, format!("{rollout:?}: {what}")));
        // From the first start of each command to the time before which its place cannot have been free.
        let mut turns = Vec::new();
        for recipient in state.recipients_of(rollout, None) {
            let starts = recipient.command.as_ref().and_then(|id| starts.get(id.as_str()));
            let has_completed = recipient.state == RecipientState::Completed;
            let Some(starts) = starts else {
                if has_completed || rollout.state.status() == RolloutStatus::Completed {
                    return broken(format!("{} has never run it", recipient.agent));
                }
                continue;
            };
            let last = starts[starts.len() - 1];
            let end = if has_completed {
                last + work_ms(rollout)
            } else {
                last
            };
            turns.push(starts[0]..end);
        }
        turns.sort_by_key(|turn| turn.start);
        if turns
            .array_windows()
            .any(|[first, second]| second.start < first.end)
        {
            return broken(format!("its turns overlap: {turns:?}"));
        }
    }
    Ok(())
}

/// Returns the least time that a handler needs to finish, also on a fast clock.
fn work_ms(rollout: &Rollout) -> u64 {
    let payload: Value = serde_json::from_str(&rollout.plan.payload).unwrap_or_default();
    payload["ms"].as_u64().unwrap_or_default() * 9 / 10
}
