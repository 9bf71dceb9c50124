//! Selects the queued sessions that start next. Pure: the time is a parameter.
//!
//! Users take turns. In its turn, a user gets its oldest session that an agent can run, so no session waits behind one
//! that cannot be placed. The order of the turns is in the leader's memory; a new leader begins with the oldest user.

use std::collections::{BTreeMap, VecDeque};

use regent_state::{Caller, Draft, DueOperation, Leadership, Meta, Operation, Request, State};
use regent_types::{CommandId, UserId};

/// Queued sessions placed by one operation.
const MAX_PLACED: usize = 64;

/// Users with queued sessions, in the order of their next turns.
#[derive(Clone, Default)]
pub(crate) struct Turns(VecDeque<UserId>);

impl Turns {
    /// Returns the operation that places queued sessions, or `None` if there is no room for any. Tries each on a copy of the
    /// state, so that nothing is written without need.
    pub(crate) fn place_queued(
        &mut self,
        state: &State,
        log_now: u64,
        mut new_command: impl FnMut() -> CommandId,
    ) -> Option<DueOperation> {
        let mut queues: BTreeMap<_, _> = state.waiting_by_user().collect();
        let mut round: VecDeque<_> = self
            .0
            .iter()
            .filter_map(|user| queues.remove_entry(user))
            .collect();
        round.extend(queues);
        let mut trial = Draft::of(state);
        let mut placed = Vec::new();
        let mut passed = VecDeque::new();
        while placed.len() < MAX_PLACED
            && let Some((user, mut queue)) = round.pop_front()
        {
            // Room only shrinks during the trial, so each session is examined once.
            let Some(session) = trial.state().first_placeable(&mut queue) else {
                passed.push_back(user);
                continue;
            };
            let next = (session.name.clone(), new_command());
            // One failed placement must not hold up the others.
            if let Some(after) = try_out(&trial, log_now, Operation::PlaceQueued(vec![next.clone()])) {
                trial = after;
                placed.push(next);
            }
            round.push_back((user, queue));
        }
        // Each user who was served goes to the end. The others keep their places.
        let served = |user: &UserId| {
            let is_of_user = |(name, _): &(_, _)| {
                state
                    .session(name)
                    .is_some_and(|session| session.user_id == *user)
            };
            placed.iter().rposition(is_of_user)
        };
        passed.extend(round.into_iter().map(|(user, _)| user));
        passed.make_contiguous().sort_by_cached_key(served);
        self.0 = passed;
        Some(DueOperation {
            subject: format!("place {}", placed.first()?.0),
            at: state.cluster_time(log_now),
            changed: state.revision(),
            operation: Operation::PlaceQueued(placed),
        })
    }
}

/// Returns the draft after an operation, or `None` if its evaluation fails.
fn try_out(trial: &Draft, at: u64, operation: Operation) -> Option<Draft> {
    let meta = Meta {
        leadership: Leadership::default(),
        at,
    };
    let request = Request {
        caller: Caller::Node(meta.leadership.node),
        idempotency: None,
        operation,
    };
    // The real operation decides again.
    let (after, _) = trial.clone().evaluate(&meta, &request).ok()?;
    Some(after)
}

#[cfg(test)]
mod tests {
    use regent_state::operation::{
        AgentConnected, CommandReport, CreateSession, CreateUser, InitCluster, RegisterAgent,
    };
    use regent_state::record::{Capabilities, Capacity, Choices, Quota, Role, WaiterLocation};
    use regent_types::{AgentId, ClusterId, NodeId, ReplicaName, TemplateName, TokenId, UserName};

    use regent_state::{Due, Outcome};
    use regent_types::SessionName;

    use super::*;

    const START: u64 = 1_000_000_000;

    fn apply(state: &mut State, now: u64, caller: Caller, operation: Operation) -> Outcome {
        let meta = Meta {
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

    fn place_queued(state: &State, now: u64, ids: impl FnMut() -> CommandId) -> Option<DueOperation> {
        Turns::default().place_queued(state, now, ids)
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
        queue(&mut state, "admin", "s", None);
        state
    }

    fn queue(state: &mut State, user: &str, name: &str, region: Option<&str>) {
        let mut choices = Choices {
            idle_timeout: Some(Some(60_000)),
            max_duration: Some(3_600_000),
            ..Choices::default()
        };
        choices.placement.region = region.map(str::to_owned);
        let create = CreateSession {
            name: SessionName::new(name).unwrap(),
            command: CommandId::new(format!("start-{name}")).unwrap(),
            user: UserName::new(user).unwrap(),
            template: TemplateName::new("demo").unwrap(),
            tags: [].into(),
            queue: Some(true),
            is_named: false,
            manifest: None,
            choices,
        };
        apply_as_admin(state, START, Operation::CreateSession(Box::new(create)));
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
            allows_all: false,
            senders: None,
            metadata: "{}".to_owned(),
            capabilities: Capabilities {
                runs: vec![
                    regent_state::record::TemplateKind::Command,
                    regent_state::record::TemplateKind::Image,
                ],
                ..Capabilities::default()
            },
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
            boots: Vec::new(),
            address: String::new(),
            registration: None,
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

    /// Regression: 64 sessions that could not be placed blocked the queue of the cluster.
    #[test]
    fn users_take_turns_past_sessions_without_a_place() {
        let mut state = with_queued_session();
        let bob = CreateUser {
            name: UserName::new("bob").unwrap(),
            password_hash: None,
            role: Role::User,
            quota: Quota::default(),
        };
        apply_as_admin(&mut state, START, Operation::CreateUser(bob));
        for n in 0..2 * MAX_PLACED {
            queue(
                &mut state,
                "admin",
                &format!("nowhere-{n}"),
                Some(&format!("region-{}", n / 8)),
            );
        }
        for (user, name) in [("admin", "t"), ("admin", "u"), ("bob", "x"), ("bob", "y")] {
            queue(&mut state, user, name, None);
        }
        connect(&mut state);
        let (agent, mut turns, mut ids) = (AgentId::new("a").unwrap(), Turns::default(), command_ids());
        let epoch = state.agent(&agent).unwrap().leading().unwrap().epoch;
        let with_room = |max_sessions| {
            let capacity = Capacity {
                max_sessions: Some(max_sessions),
                ..Capacity::default()
            };
            let agent = agent.clone();
            apply_own(
                &mut state,
                START,
                Operation::AgentCapacity {
                    agent,
                    epoch,
                    capacity,
                },
            );
            let operation = turns.place_queued(&state, START, &mut ids)?.operation;
            apply_own(&mut state, START, operation.clone());
            let Operation::PlaceQueued(placed) = operation else {
                unreachable!()
            };
            Some(placed.iter().map(|(name, _)| name.as_str()).collect::<String>())
        };
        let placed = [1, 1, 2, 5, 9].map(with_room);
        assert_eq!(
            placed.each_ref().map(Option::as_deref),
            [Some("s"), None, Some("x"), Some("tyu"), None]
        );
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
            details: regent_state::operation::OutcomeDetails::default(),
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
