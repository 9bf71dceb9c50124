//! Determines which interrupted actions had completed.
//!
//! If the agent is killed between an action and its record, the journal contains an intent without an
//! outcome. At the next start, the runtime's sessions may show that the action had completed. Its outcome is
//! then recorded, and a redelivery is answered with it. Otherwise the intent stays open and a redelivery
//! executes the action again, which is safe because all actions are idempotent.
//!
//! A stop never counts as completed, because a missing process does not prove that all remains were removed.

use regent_types::SessionName;

use super::action::{ActionKind, result_of};
use super::journal::{Intent, Outcome};
use regent_runtime::{Observed, ObservedState};

/// Returns the outcome of an interrupted action if `found`, the list of all sessions, shows that it
/// completed.
pub fn resolve(intent: &Intent, found: &[Observed]) -> Option<Outcome> {
    let session: &SessionName = intent.session.as_ref()?;
    let here = found.iter().find(|observed| observed.session == *session);
    let same = here.filter(|observed| observed.start_id == intent.start_id);
    let done = |observed: &Observed| Outcome::Completed {
        result: result_of(observed),
    };
    match ActionKind::from_name(&intent.action) {
        // The start succeeded, even if the program has exited since.
        Some(ActionKind::Start) => same
            .filter(|observed| observed.state != ObservedState::Starting)
            .map(done),
        Some(ActionKind::Hibernate) => same
            .filter(|observed| observed.state == ObservedState::Hibernated)
            .map(done),
        Some(ActionKind::Wake) => same
            .filter(|observed| observed.state == ObservedState::Running)
            .map(done),
        Some(ActionKind::Stop | ActionKind::RemoveHome) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use regent_types::FencingToken;

    use super::*;
    use regent_runtime::Exit;

    fn intent(action: &str, start_id: u64) -> Intent {
        Intent {
            session: Some(SessionName::new("alice-demo-1").unwrap()),
            start_id: regent_types::StartId::new(1, start_id),
            action: action.to_owned(),
            token: FencingToken(3),
            started_at_ms: 0,
        }
    }

    fn observed(start_id: u64, state: ObservedState) -> Observed {
        Observed {
            session: SessionName::new("alice-demo-1").unwrap(),
            start_id: regent_types::StartId::new(1, start_id),
            token: FencingToken(3),
            state,
            pid: Some(7),
            port: None,
            url: Some("http://127.0.0.1:1/".to_owned()),
            started_at_ms: None,
            metadata: BTreeMap::new(),
            notes: regent_runtime::StartNotes::default(),
            scheduling: regent_runtime::Scheduling::default(),
        }
    }

    #[test]
    fn completed_actions_are_recognized_after_a_crash() {
        let running = [observed(2, ObservedState::Running)];
        let asleep = [observed(2, ObservedState::Hibernated)];
        let ended = [observed(2, ObservedState::Exited(Exit::Code(0)))];
        let known = |action: &str, start_id: u64, found: &[Observed]| {
            resolve(&intent(action, start_id), found).is_some()
        };

        assert!(known("start_session", 2, &running) && known("start_session", 2, &ended));
        assert!(
            !known("start_session", 3, &running),
            "an older generation does not prove this start"
        );
        assert!(!known("start_session", 2, &[]));
        assert!(!known("stop_session", 2, &[]), "its files may still exist");
        assert!(known("hibernate_session", 2, &asleep) && !known("hibernate_session", 2, &running));
        assert!(known("wake_session", 2, &running) && !known("wake_session", 2, &asleep));
        assert!(!known("dance", 2, &running));
    }

    #[test]
    fn recovered_outcome_contains_url_and_pid() {
        let Some(Outcome::Completed { result }) = resolve(
            &intent("start_session", 2),
            &[observed(2, ObservedState::Running)],
        ) else {
            panic!("not resolved");
        };
        assert_eq!(result["url"], "http://127.0.0.1:1/");
        assert_eq!(result["metadata"]["pid"], 7);
    }
}
