//! Checks the limits of tables and queues. These are not stories, because the story harness checks the whole state
//! after each step.

use regent_state::limits::{
    MAX_CANDIDACIES_EACH, MAX_COMMANDS_EACH, MAX_LEASES, MAX_LEASES_EACH, MAX_LIVE_EACH,
    MAX_OPEN_COMMANDS_EACH, MAX_QUEUE, MAX_QUEUE_FOR_SENDERS, MAX_SENT_COMMANDS_EACH, MAX_SESSION_BYTES_EACH,
    MAX_SESSIONS_EACH, MAX_WAITING_EACH,
};
use regent_state::operation::{
    AgentConnected, Campaign, CommandReport, CreateCommand, CreateSession, CreateToken, CreateUser,
    InitCluster, PatchSession, RegisterAgent, ReportedSession, ReportedState, SessionOperation,
};
use regent_state::record::{
    Audience, Capabilities, Capacity, Choices, Labels, Quota, Role, Subject, TemplateKind, WaiterLocation,
};
use regent_state::{
    Applied, Caller, Idempotency, Leadership, MAX_EVENT_BYTES, MAX_RECORDED_EACH, Meta, Operation, Outcome,
    Rejection, Request, State,
};
use regent_types::lease::MAX_CANDIDATES;
use regent_types::{
    AgentId, CandidateId, ClusterId, CommandId, LeaseName, NodeId, Principal, ReplicaName, SessionName,
    TemplateName, TokenId, UserName,
};

const NODE: Caller = Caller::Node(NodeId(1));
const AT: WaiterLocation = WaiterLocation {
    node: NodeId(1),
    start: 1,
};

fn apply(state: &mut State, caller: Caller, operation: Operation) -> Applied {
    apply_once(state, caller, operation, None)
}

fn apply_once(state: &mut State, caller: Caller, operation: Operation, key: Option<u64>) -> Applied {
    let meta = Meta {
        leadership: Leadership::default(),
        at: 1,
    };
    let idempotency = key.map(|key| Idempotency {
        key: u128::from(key).to_le_bytes(),
        body: [0; 16],
    });
    let request = Request {
        caller,
        idempotency,
        operation,
    };
    state.apply(&meta, &request)
}

fn token(id: &str) -> Caller {
    Caller::Token(TokenId::new(id).unwrap())
}

/// Returns a cluster with the users `admin`, `alice` and `bob`. Their tokens have the same names.
fn cluster() -> State {
    let mut state = State::new();
    let init = InitCluster {
        cluster_id: ClusterId::new("c").unwrap(),
        admin: UserName::new("admin").unwrap(),
        password_hash: None,
        token: Some((TokenId::new("admin").unwrap(), [1; 32])),
    };
    apply(&mut state, NODE, Operation::InitCluster(init)).unwrap();
    for (name, hash) in [("alice", [2; 32]), ("bob", [3; 32])] {
        let user = Operation::CreateUser(CreateUser {
            name: UserName::new(name).unwrap(),
            password_hash: Some(String::new()),
            role: Role::User,
            quota: Quota::default(),
        });
        apply(&mut state, token("admin"), user).unwrap();
        let made = CreateToken {
            id: TokenId::new(name).unwrap(),
            hash,
            subject: Subject::User(UserName::new(name).unwrap()),
            description: String::new(),
            ttl_ms: None,
            login: None,
            is_permanent: false,
            renewal_key: None,
        };
        apply(&mut state, token("admin"), Operation::CreateToken(made)).unwrap();
    }
    state
}

fn campaign(state: &mut State, who: &str, lease: &str, candidate: &str) -> Applied {
    let campaign = Campaign {
        name: LeaseName::new(lease).unwrap(),
        candidate: CandidateId::new(candidate).unwrap(),
        holder: candidate.to_owned(),
        ttl_ms: 5_000,
        at: AT,
        connection: None,
        resume: None,
    };
    apply(state, token(who), Operation::Campaign(campaign))
}

fn acquire(state: &mut State, who: &str, name: &str) -> Applied {
    let acquire = Operation::AcquireLease {
        name: LeaseName::new(name).unwrap(),
        holder: String::new(),
        ttl_ms: 5_000,
    };
    apply(state, token(who), acquire)
}

fn create(state: &mut State, who: &str, name: &str) -> Applied {
    create_with(state, who, name, |_| {})
}

fn create_with(state: &mut State, who: &str, name: &str, change: impl FnOnce(&mut CreateSession)) -> Applied {
    let mut create = CreateSession {
        name: SessionName::new(name).unwrap(),
        command: CommandId::new(format!("start-{name}")).unwrap(),
        user: UserName::new(who).unwrap(),
        template: TemplateName::new("demo").unwrap(),
        tags: [].into(),
        queue: Some(true),
        is_named: false,
        manifest: None,
        choices: Choices::default(),
    };
    change(&mut create);
    apply(state, token(who), Operation::CreateSession(Box::new(create)))
}

fn act(
    state: &mut State,
    who: &str,
    act: fn(SessionOperation) -> Operation,
    name: &str,
    command: &str,
) -> Applied {
    let operation = SessionOperation {
        name: SessionName::new(name).unwrap(),
        command: CommandId::new(command).unwrap(),
        reason: String::new(),
        if_match: None,
        empty_home: false,
        id: None,
        from_save: false,
    };
    apply(state, token(who), act(operation))
}

/// Connects the agent `dev`, which reports these sessions.
fn connect(state: &mut State, sessions: impl Iterator<Item = String>) {
    let dev = AgentId::new("dev").unwrap();
    let register = RegisterAgent {
        id: dev.clone(),
        platform: String::new(),
        region: String::new(),
        capacity: Capacity::default(),
        labels: Labels::new(),
        allowed_users: None,
        allowed_groups: None,
        allows_all: false,
        senders: Some(Audience::new(
            ["alice", "bob"].map(|name| UserName::new(name).unwrap()),
            [],
        )),
        metadata: String::new(),
        capabilities: Capabilities {
            runs: vec![TemplateKind::Command, TemplateKind::Image],
            ..Capabilities::default()
        },
    };
    apply(state, token("admin"), Operation::RegisterAgent(register)).unwrap();
    let sessions = sessions.map(|name| ReportedSession {
        name: SessionName::new(name).unwrap(),
        state: ReportedState::Running,
        start: regent_state::operation::ReportedStart::Generation(1),
        reason: String::new(),
        url: None,
        metadata: String::new(),
        exit: None,
        last_output: None,
        home: None,
        is_ready: false,
        waits_for: None,
    });
    let connected = AgentConnected {
        agent: dev,
        replica: ReplicaName::new("").unwrap(),
        since: state.revision(),
        node: NodeId(1),
        token: TokenId::new("admin").unwrap(),
        protocol: 3,
        stale_ms: 4_000,
        runtime_id: String::new(),
        boot_id: String::new(),
        boots: Vec::new(),
        address: String::new(),
        registration: None,
        holds: None,
        at: AT,
        sessions: Some(sessions.collect()),
        command_seed: CommandId::new(format!("r{}", state.revision())).unwrap(),
    };
    apply(state, NODE, Operation::AgentConnected(connected)).unwrap();
}

/// Sends and completes all commands of the agent `dev`.
fn work(state: &mut State) {
    let dev = AgentId::new("dev").unwrap();
    loop {
        let commands = state.deliverable(&dev, state.now());
        if commands.is_empty() {
            return;
        }
        let epoch = state.agent(&dev).unwrap().leading().unwrap().epoch;
        for command in commands {
            let sent = Operation::CommandSent {
                id: command.id.clone(),
                run: 1,
                epoch,
                attempt: 1,
            };
            apply(state, NODE, sent).unwrap();
            let completed = Operation::CommandCompleted {
                report: CommandReport {
                    id: command.id.clone(),
                    run: None,
                    agent: dev.clone(),
                    epoch,
                },
                result: "{}".to_owned(),
                url: None,
                metadata: None,
                details: regent_state::operation::OutcomeDetails::default(),
            };
            apply(state, NODE, completed).unwrap();
        }
    }
}

fn send(state: &mut State, who: &str) -> Applied {
    let create = CreateCommand {
        id: CommandId::new(format!("{who}-{}", state.revision())).unwrap(),
        agent: AgentId::new("dev").unwrap(),
        session: None,
        action: "greet".to_owned().into(),
        payload: "{}".to_owned(),
        expires_ms: None,
        limits: regent_state::record::ExecutionLimits::default(),
    };
    apply(state, token(who), Operation::CreateCommand(create))
}

fn is_quota(applied: &Applied) -> bool {
    matches!(applied, Err(Rejection::QuotaExceeded(_)))
}

#[test]
fn full_lease_queue_accepts_repeated_requests() {
    let mut state = cluster();
    campaign(&mut state, "admin", "jobs", "holder").unwrap();
    for n in 0..MAX_CANDIDATES {
        campaign(&mut state, "admin", "jobs", &format!("c{n}")).unwrap();
    }
    let name = LeaseName::new("jobs").unwrap();
    assert_eq!(state.queue_len(&name), MAX_CANDIDATES);
    let late = campaign(&mut state, "admin", "jobs", "late");
    assert!(matches!(late, Err(Rejection::Busy(_))));
    let again = campaign(&mut state, "admin", "jobs", "c17");
    assert!(matches!(again, Ok(Outcome::Queued(_))));
    let order = state.queue_of(&name).map(|candidate| candidate.holder.clone());
    assert!(order.eq((0..MAX_CANDIDATES).map(|n| format!("c{n}"))));
    state.check().unwrap();
    let token = state.lease(&name).unwrap().token;
    let release = Operation::ReleaseLease {
        name: name.clone(),
        token,
    };
    apply(&mut state, NODE, release).unwrap();
    assert_eq!(state.lease(&name).unwrap().holder, "c0");
    let late = campaign(&mut state, "admin", "jobs", "late");
    assert!(matches!(late, Ok(Outcome::Queued(_))));
}

/// Regression: one user acquired 30,000 leases, and the nodes ran out of memory.
#[test]
fn leases_and_candidates_per_user_are_limited() {
    let mut state = cluster();
    for n in 0..MAX_LEASES_EACH {
        acquire(&mut state, "alice", &format!("a{n}")).unwrap();
    }
    assert!(is_quota(&acquire(&mut state, "alice", "more")));
    assert!(is_quota(&campaign(&mut state, "alice", "more", "c")));
    for n in 0..MAX_CANDIDACIES_EACH {
        campaign(&mut state, "alice", &format!("a{}", n % 7), &format!("c{n}")).unwrap();
    }
    assert!(is_quota(&campaign(&mut state, "alice", "a0", "more")));
    campaign(&mut state, "alice", "a0", "c0").unwrap();
    campaign(&mut state, "bob", "a0", "bob").unwrap();
    acquire(&mut state, "bob", "more").unwrap();
    state.check().unwrap();
    for n in state.leases().len()..MAX_LEASES {
        acquire(&mut state, "admin", &format!("b{n}")).unwrap();
    }
    let one_more = acquire(&mut state, "bob", "one-more");
    assert!(matches!(one_more, Err(Rejection::Busy(_))));
}

/// Regression: one user filled the queue of all users, and any number of ended sessions was kept for a day.
#[test]
#[ignore = "slow"]
fn sessions_per_user_are_limited() {
    let mut state = cluster();
    for n in 0..MAX_WAITING_EACH {
        create(&mut state, "alice", &format!("w{n}")).unwrap();
    }
    assert!(is_quota(&create(&mut state, "alice", "more")));
    create(&mut state, "bob", "other").unwrap();
    for n in 0..MAX_WAITING_EACH {
        act(
            &mut state,
            "alice",
            Operation::DeleteSession,
            &format!("w{n}"),
            &format!("stop-w{n}"),
        )
        .unwrap();
    }

    connect(&mut state, std::iter::empty());
    for n in 0..MAX_LIVE_EACH {
        create(&mut state, "alice", &format!("s{n}")).unwrap();
    }
    assert!(is_quota(&create(&mut state, "alice", "more")));
    for n in 0..MAX_SESSIONS_EACH {
        act(
            &mut state,
            "alice",
            Operation::DeleteSession,
            &format!("s{n}"),
            &format!("stop-s{n}"),
        )
        .unwrap();
        let next = MAX_LIVE_EACH as usize + n;
        create(&mut state, "alice", &format!("s{next}")).unwrap();
    }
    let alice = UserName::new("alice").unwrap();
    assert_eq!(state.sessions_of_user(&alice).count(), MAX_SESSIONS_EACH);
    assert_eq!(state.sessions().len(), MAX_SESSIONS_EACH + 1);
    assert!(state.commands().len() <= 2 * MAX_SESSIONS_EACH + 1);
    state.check().unwrap();
}

/// Regression: the oldest session was deleted with its files to make room.
#[test]
#[ignore = "slow"]
fn sessions_with_files_are_never_evicted() {
    let mut state = cluster();
    connect(&mut state, std::iter::empty());
    let agent = AgentId::new("dev").unwrap();
    let epoch = state.agent(&agent).unwrap().leading().unwrap().epoch;
    for n in 0..MAX_SESSIONS_EACH {
        create(&mut state, "alice", &format!("s{n}")).unwrap();
        let id = CommandId::new(format!("start-s{n}")).unwrap();
        apply(
            &mut state,
            NODE,
            Operation::CommandSent {
                id: id.clone(),
                run: 1,
                epoch,
                attempt: 1,
            },
        )
        .unwrap();
        let report = regent_state::operation::CommandReport {
            id,
            run: None,
            agent: agent.clone(),
            epoch,
        };
        apply(
            &mut state,
            NODE,
            Operation::CommandFailed {
                report,
                error: String::new(),
                retryable: false,
                details: regent_state::operation::OutcomeDetails::default(),
            },
        )
        .unwrap();
    }
    assert!(is_quota(&create(&mut state, "alice", "more")));
    act(&mut state, "alice", Operation::DeleteSession, "s7", "delete").unwrap();
    create(&mut state, "alice", "more").unwrap();
    assert!(state.session(&SessionName::new("s0").unwrap()).is_some());
}

/// Regression: a user with a quota of one session could add 200 MB to the state with large ended sessions.
#[test]
fn bytes_of_sessions_per_user_are_limited() {
    let mut state = cluster();
    let template = state
        .template(&TemplateName::new("demo").unwrap())
        .unwrap()
        .clone();
    let large = |op: &mut CreateSession| {
        let mut manifest = template.manifest.clone();
        manifest.text = "x".repeat(60_000).into();
        op.manifest = Some((manifest, template.changed));
        op.choices
            .placement
            .labels
            .insert("a".to_owned(), "x".repeat(20_000));
    };
    // Labels are stored twice: as chosen, and together with those of the template.
    let fitting = MAX_SESSION_BYTES_EACH / 100_100;
    for n in 0..fitting {
        create_with(&mut state, "alice", &format!("s{n}"), large).unwrap();
    }
    assert!(is_quota(&create_with(&mut state, "alice", "more", large)));
    create_with(&mut state, "bob", "other", large).unwrap();
    let mut patches = (0..fitting).map(|n| {
        let patch = PatchSession {
            name: SessionName::new(format!("s{n}")).unwrap(),
            if_match: None,
            tags: Some((0..64).map(|tag| format!("{tag:0256}")).collect()),
            idle_timeout: None,
            max_duration: None,
        };
        apply(&mut state, token("alice"), Operation::PatchSession(patch))
    });
    assert!(patches.any(|applied| is_quota(&applied)));

    for (who, name) in [("bob", "other"), ("alice", "s0"), ("alice", "s1")] {
        act(&mut state, who, Operation::DeleteSession, name, name).unwrap();
    }
    create_with(&mut state, "alice", "more", large).unwrap();
    let is_kept = |name: &str| state.sessions().contains_key(name);
    assert!(is_kept("other") && !is_kept("s0") && is_kept("s1"));
    state.check().unwrap();
}

#[test]
fn commands_per_session_are_limited() {
    let mut state = cluster();
    connect(&mut state, std::iter::empty());
    create(&mut state, "alice", "s").unwrap();
    work(&mut state);
    for n in 0..MAX_COMMANDS_EACH {
        act(
            &mut state,
            "alice",
            Operation::HibernateSession,
            "s",
            &format!("h{n}"),
        )
        .unwrap();
        work(&mut state);
        act(&mut state, "alice", Operation::WakeSession, "s", &format!("w{n}")).unwrap();
        work(&mut state);
    }
    assert_eq!(state.commands().len(), MAX_COMMANDS_EACH);
    state.check().unwrap();
}

/// Regression: an agent reported thousands of unknown sessions, and each report left a command for each of them.
#[test]
#[ignore = "slow"]
fn unknown_sessions_leave_no_commands() {
    let mut state = cluster();
    let dev = AgentId::new("dev").unwrap();
    for hello in 0..3 {
        connect(&mut state, (0..=MAX_QUEUE / 2).map(|n| format!("x{hello}-{n}")));
    }
    assert_eq!(state.queue(&dev).count(), MAX_QUEUE);
    work(&mut state);
    assert_eq!((state.queue(&dev).count(), state.commands().len()), (0, 0));
    state.check().unwrap();
}

/// Each change of a large record is an event with a copy of it, and each idempotency key has a recorded result.
#[test]
#[ignore = "slow"]
fn flood_of_events_is_bounded_and_spares_other_users() {
    let mut state = cluster();
    create(&mut state, "bob", "other").unwrap();
    let of_others: Vec<_> = state.events().iter().cloned().collect();
    create(&mut state, "alice", "s").unwrap();
    for n in 0..14_000 {
        let patch = PatchSession {
            name: SessionName::new("s").unwrap(),
            if_match: None,
            tags: Some((0..32).map(|tag| format!("{n:0100}{tag:0100}")).collect()),
            idle_timeout: None,
            max_duration: None,
        };
        apply(&mut state, token("alice"), Operation::PatchSession(patch)).unwrap();
    }
    let kept = u64::try_from(state.events().len()).unwrap();
    assert!(
        kept > 1_000 && kept * 6_400 <= MAX_EVENT_BYTES + MAX_EVENT_BYTES / 4,
        "{kept} events are kept"
    );
    let oldest = state.events().from(regent_state::EventId::default());
    assert!(oldest.take(of_others.len()).eq(&of_others));
    for (_, event) in state.events().iter() {
        if let regent_state::AnyRecord::Session(session) = &event.record {
            assert_eq!(session.manifest.text, "");
        }
    }
    let copy = crate::harness::world::decode(&state.encode_chunks().collect::<Vec<_>>());
    assert!(copy.events() == state.events());
    state.check().unwrap();
}

#[test]
fn icons_are_limited_in_total_and_absent_from_events() {
    let mut state = cluster();
    let mut put = |name: &str, bytes: usize| {
        let operation = regent_state::operation::PutTemplate {
            name: TemplateName::new(name).unwrap(),
            manifest: state.templates()["demo"].manifest.clone(),
            cpu: 1,
            memory: 1,
            create_only: false,
            if_match: None,
            settings: regent_state::record::TemplateSettings {
                icon: (bytes > 0).then(|| "x".repeat(bytes).into()),
                ..regent_state::record::TemplateSettings::default()
            },
        };
        apply(
            &mut state,
            token("admin"),
            Operation::PutTemplate(Box::new(operation)),
        )
        .map(drop)
    };
    put("a", 1).unwrap();
    put("a", regent_state::limits::MAX_ICONS).unwrap();
    assert!(matches!(put("b", 1), Err(Rejection::QuotaExceeded(_))));
    put("b", 0).unwrap();
    for (_, event) in state.events().iter() {
        if let regent_state::AnyRecord::Template(template) = &event.record {
            assert_eq!(template.settings.icon, None);
        }
    }
}

#[test]
fn users_cannot_evict_idempotency_keys_of_others() {
    let mut state = cluster();
    acquire_once(&mut state, "bob", 0).unwrap();
    for key in 1..=u64::try_from(MAX_RECORDED_EACH).unwrap() + 10 {
        acquire_once(&mut state, "alice", key).unwrap();
    }
    assert_eq!(state.idempotency_count(), MAX_RECORDED_EACH + 1);
    assert!(matches!(
        acquire_once(&mut state, "bob", 0),
        Ok(Outcome::Replayed(_))
    ));
    assert_eq!(
        state.leases_held(&Principal::User(UserName::new("bob").unwrap())),
        1
    );
    state.check().unwrap();
}

/// Acquires a lease under an idempotency key. Leases of `alice` are released again.
fn acquire_once(state: &mut State, who: &str, key: u64) -> Applied {
    let name = LeaseName::new(format!("of-{who}")).unwrap();
    let acquire = Operation::AcquireLease {
        name: name.clone(),
        holder: String::new(),
        ttl_ms: 5_000,
    };
    let applied = apply_once(state, token(who), acquire, Some(key))?;
    if who == "alice" {
        let token = state.lease(&name).unwrap().token;
        apply(
            state,
            Caller::Token(TokenId::new("alice").unwrap()),
            Operation::ReleaseLease { name, token },
        )?;
    }
    Ok(applied)
}

#[test]
fn sender_has_few_open_commands_and_a_bounded_history() {
    let mut state = cluster();
    connect(&mut state, std::iter::empty());
    send(&mut state, "bob").unwrap();
    for _ in 0..=MAX_SENT_COMMANDS_EACH / MAX_OPEN_COMMANDS_EACH {
        for _ in 0..MAX_OPEN_COMMANDS_EACH {
            send(&mut state, "alice").unwrap();
        }
        assert!(matches!(send(&mut state, "alice"), Err(Rejection::Busy(_))));
        work(&mut state);
    }
    assert_eq!(state.commands().len(), MAX_SENT_COMMANDS_EACH + 1);
    state.check().unwrap();
}

#[test]
fn senders_leave_room_in_the_queue_for_sessions() {
    let mut state = cluster();
    connect(&mut state, std::iter::empty());
    for _ in 0..MAX_QUEUE_FOR_SENDERS {
        send(&mut state, "admin").unwrap();
    }
    assert!(matches!(send(&mut state, "alice"), Err(Rejection::Busy(_))));
    create_with(&mut state, "alice", "work", |create| create.queue = Some(false)).unwrap();
    send(&mut state, "admin").unwrap();
}
