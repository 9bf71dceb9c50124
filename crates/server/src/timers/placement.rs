//! Finds out whether queued sessions can be placed. Pure: the time is a parameter.

use regent_state::{Caller, DueOperation, Leadership, Meta, Operation, Outcome, Request, State};
use regent_types::{CommandId, Revision};

/// Queued sessions placed by one operation.
const MAX_PLACED: usize = 64;

/// Returns the operation that places queued sessions, or `None` if there is no room for any. Tries it on a copy of the
/// state, so that nothing is written without need.
pub(crate) fn place_queued(
    state: &State,
    log_now: u64,
    mut new_command: impl FnMut() -> CommandId,
) -> Option<DueOperation> {
    let queued: Vec<_> = state
        .waiting_sessions()
        .take(MAX_PLACED)
        .map(|session| (session.name.clone(), new_command()))
        .collect();
    let first = queued.first()?.0.clone();
    let meta = Meta {
        revision: Revision(state.revision().0 + 1),
        leadership: Leadership::default(),
        at: log_now,
    };
    let request = Request {
        caller: Caller::Node(meta.leadership.node),
        idempotency: None,
        operation: Operation::PlaceQueued(queued),
    };
    match state.clone().apply(&meta, &request) {
        Ok(Outcome::Count(placed)) if placed > 0 => Some(DueOperation {
            subject: format!("place {first}"),
            at: state.cluster_time(log_now),
            changed: state.revision(),
            operation: request.operation,
        }),
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use regent_state::operation::{AgentConnected, CommandReport, CreateSession, InitCluster, RegisterAgent};
    use regent_state::record::{AgentFields, Capacity, SessionOptions, WaiterLocation};
    use regent_types::{AgentId, ClusterId, NodeId, ReplicaName, TemplateName, TokenId, UserName};

    use regent_state::Due;
    use regent_types::SessionName;

    use super::*;

    const START: u64 = 1_000_000_000;

    fn apply(state: &mut State, now: u64, caller: Caller, operation: Operation) -> Outcome {
        let meta = Meta {
            revision: Revision(state.revision().0 + 1),
            leadership: Leadership::default(),
            at: now,
        };
        state
            .apply(
                &meta,
                &Request {
                    caller,
                    idempotency: None,
                    operation,
                },
            )
            .unwrap()
    }

    fn apply_own(state: &mut State, now: u64, operation: Operation) -> Outcome {
        apply(state, now, Caller::Node(NodeId(1)), operation)
    }

    fn apply_as_admin(state: &mut State, now: u64, operation: Operation) -> Outcome {
        apply(state, now, Caller::Token(TokenId::new("t").unwrap()), operation)
    }

    /// Returns the state of a cluster with one queued session.
    fn with_queued_session() -> State {
        let mut state = State::new();
        let init = InitCluster {
            cluster_id: ClusterId::new("c").unwrap(),
            admin: UserName::new("admin").unwrap(),
            password_hash: None,
            token: Some((TokenId::new("t").unwrap(), [1; 32])),
        };
        apply_own(&mut state, START, Operation::InitCluster(init));
        let create = CreateSession {
            name: SessionName::new("s").unwrap(),
            command: CommandId::new("start").unwrap(),
            user: UserName::new("admin").unwrap(),
            template: TemplateName::new("demo").unwrap(),
            cpu: None,
            memory: None,
            tags: [].into(),
            queue: true,
            is_named: false,
            manifest: None,
            options: SessionOptions {
                idle_timeout: Some(60_000),
                max_duration: Some(3_600_000),
                ..SessionOptions::default()
            },
        };
        apply_as_admin(&mut state, START, Operation::CreateSession(Box::new(create)));
        state
    }

    fn connect(state: &mut State) {
        let id = AgentId::new("a").unwrap();
        let register = RegisterAgent {
            id: id.clone(),
            platform: String::new(),
            region: String::new(),
            capacity: Capacity::default(),
            labels: std::collections::BTreeMap::new(),
            allowed_users: None,
            allowed_groups: None,
            metadata: "{}".to_owned(),
            optional: AgentFields::default(),
        };
        apply_as_admin(state, START, Operation::RegisterAgent(register));
        let connected = AgentConnected {
            agent: id,
            replica: ReplicaName::new("").unwrap(),
            since: state.revision(),
            node: NodeId(1),
            token: TokenId::new("t").unwrap(),
            protocol: 3,
            stale_ms: 4_000,
            runtime_id: String::new(),
            boot_id: String::new(),
            holds: None,
            at: WaiterLocation {
                node: NodeId(1),
                start: 1,
            },
            sessions: Some(Vec::new()),
            command_seed: CommandId::new("seed").unwrap(),
        };
        apply_own(state, START, Operation::AgentConnected(connected));
    }

    fn command_ids() -> impl FnMut() -> CommandId {
        let mut n = 0;
        move || {
            n += 1;
            CommandId::new(format!("made-{n}")).unwrap()
        }
    }

    fn find(
        state: &State,
        now: u64,
        idle_since: impl Fn(&SessionName) -> u64,
        mut ids: impl FnMut() -> CommandId,
    ) -> Due {
        state.due(now, usize::MAX, 0, &idle_since, &mut ids)
    }

    fn subjects(due: &Due) -> Vec<&str> {
        due.operations.iter().map(|due| due.subject.as_str()).collect()
    }

    #[test]
    fn queued_session_is_placed_once_there_is_room() {
        let mut state = with_queued_session();
        assert_eq!(place_queued(&state, START, command_ids()), None);
        let untouched = state.content_digest();
        connect(&mut state);
        let due = place_queued(&state, START, command_ids()).unwrap();
        assert_ne!(state.content_digest(), untouched, "the agent was added");
        let before = state.content_digest();
        assert!(place_queued(&state, START, command_ids()).is_some());
        assert_eq!(state.content_digest(), before, "the state is unchanged");
        let placed = apply_own(&mut state, START, due.operation.clone());
        assert_eq!(placed, Outcome::Count(1));
        assert_eq!(place_queued(&state, START, command_ids()), None);
    }

    #[test]
    fn idle_session_hibernates_after_its_last_use() {
        let mut state = with_queued_session();
        connect(&mut state);
        let due = place_queued(&state, START, command_ids()).unwrap();
        apply_own(&mut state, START, due.operation);
        let command = state
            .commands_named(&SessionName::new("s").unwrap())
            .next()
            .unwrap()
            .clone();
        let epoch = state
            .agent(&AgentId::new("a").unwrap())
            .unwrap()
            .leading()
            .unwrap()
            .epoch;
        apply_own(
            &mut state,
            START,
            Operation::CommandSent {
                id: command.id.clone(),
                run: 1,
                epoch,
                attempt: 1,
            },
        );
        let done = Operation::CommandCompleted {
            report: CommandReport {
                id: command.id.clone(),
                run: Some(1),
                agent: AgentId::new("a").unwrap(),
                epoch,
            },
            result: "null".to_owned(),
            url: None,
            metadata: None,
        };
        apply_own(&mut state, START, done);

        let never = |_: &SessionName| 0;
        let due = find(&state, START + 59_999, never, command_ids());
        assert_eq!((subjects(&due), due.next_at), (vec![], Some(START + 60_000)));
        assert_eq!(
            subjects(&find(&state, START + 60_000, never, command_ids())),
            ["Idle s"]
        );
        // The session was used, or the leadership started, half a minute later.
        let later = |_: &SessionName| START + 30_000;
        let due = find(&state, START + 60_000, later, command_ids());
        assert_eq!((subjects(&due), due.next_at), (vec![], Some(START + 90_000)));
        // Constant use does not extend the maximum duration.
        let busy = |_: &SessionName| START + 3_600_000;
        assert_eq!(
            subjects(&find(&state, START + 3_600_000, busy, command_ids())),
            ["MaxDuration s"]
        );
    }

    #[test]
    fn overdue_command_is_found_at_its_deadline() {
        let mut state = with_queued_session();
        let never = |_: &SessionName| 0;
        assert_eq!(
            subjects(&find(&state, START + 1_000, never, command_ids())),
            Vec::<&str>::new()
        );
        connect(&mut state);
        let due = place_queued(&state, START, command_ids()).unwrap();
        apply_own(&mut state, START, due.operation);
        let command = state
            .commands_named(&SessionName::new("s").unwrap())
            .next()
            .unwrap()
            .clone();
        let epoch = state
            .agent(&AgentId::new("a").unwrap())
            .unwrap()
            .leading()
            .unwrap()
            .epoch;
        apply_own(
            &mut state,
            START,
            Operation::CommandSent {
                id: command.id.clone(),
                run: 1,
                epoch,
                attempt: 1,
            },
        );
        let ack_by = START + regent_state::limits::ACK_TIMEOUT_MS;
        assert_eq!(
            subjects(&find(&state, ack_by - 1, never, command_ids())),
            Vec::<&str>::new()
        );
        let due = find(&state, ack_by, never, command_ids());
        assert_eq!(subjects(&due), [format!("command {}", command.id)]);
    }
}
