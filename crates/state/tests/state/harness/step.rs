//! Parses and executes the steps of a story.
//!
//! A step is a line `[as=CALLER] [key=K] [body=B] WORD ARGUMENT... NAME=VALUE...`. `as=` is the id of a token, or
//! `node` for the cluster itself. By default, operations of gateways and reconcilers are executed as `node`, all others
//! as the admin. `user alice` also creates the token `alice`, `agent dev` the token `agent-dev`.
//!
//! Omitted values are taken from the state: `sent c1` uses the command's current run, its next attempt and the leading
//! epoch. Spaces in texts are written as `_`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use regent_state::operation::{
    AdmitMember, AgentConnected, AuditedRequest, Campaign, CommandReport, CreateCommand, CreateSession,
    CreateToken, CreateUser, HomePath, InitCluster, JobResult, LinkAccounts, LinkedUsers, NameClaim,
    OutcomeDetails, PatchSession, PutTemplate, RegisterAgent, ReportJob, ReportSession, ReportedHome,
    ReportedSession, ReportedStart, ReportedState, SaveRequest, SessionOperation, SetSecret, UpdateSession,
};
use regent_state::record::{
    Audience, Capabilities, Capacity, Disk, Isolation, Labels, Manifest, Needs, Payload, Quota, RecoveryKey,
    RepositorySize, Role, Scheduling, SecretValue, Store, Subject, TemplateKind, WaiterLocation,
};
use regent_state::{Caller, Idempotency, Leadership, Operation, Permission, policy};
use regent_types::save::Duty;
use regent_types::{
    AgentId, CandidateId, ClusterId, CommandId, Epoch, FencingToken, LeaseName, NodeId, Principal,
    ReplicaName, Revision, SessionName, TemplateName, TokenId, UserName,
};

use super::show;
use super::world::World;

mod rollouts;
mod set_up;
mod settings;

/// A parsed step.
struct Step<'a> {
    line: &'a str,
    word: &'a str,
    words: Vec<&'a str>,
    values: BTreeMap<&'a str, &'a str>,
}

impl<'a> Step<'a> {
    fn parse(line: &'a str) -> Self {
        // Without optimisation, `split_whitespace` takes half of the time of a step with a large payload.
        let parts = line.trim().split(' ').filter(|part| !part.is_empty());
        let (values, mut words): (Vec<_>, Vec<_>) = parts.partition(|part| part.contains('='));
        assert!(!words.is_empty(), "a step needs a word: {line}");
        let word = words.remove(0);
        let values = values
            .into_iter()
            .filter_map(|part| part.split_once('='))
            .collect();
        Self {
            line,
            word,
            words,
            values,
        }
    }

    fn arg(&self, n: usize) -> &'a str {
        self.words
            .get(n)
            .unwrap_or_else(|| panic!("argument {} is missing: {}", n + 1, self.line))
    }

    fn flag(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    fn text(&self, name: &str, default: &str) -> String {
        // Without optimisation, `replace` is many times slower for a large payload.
        let words: Vec<_> = self.raw(name).unwrap_or(default).split('_').collect();
        words.join(" ")
    }

    fn raw(&self, name: &str) -> Option<&'a str> {
        self.values.get(name).copied()
    }

    /// Parses a number with an optional unit: `12`, `2k`, `3s`, `5m`, `2h`, `512Mi`, `2Gi`. Times are in milliseconds.
    fn number(&self, name: &str) -> Option<u64> {
        self.raw(name).map(number)
    }
}

fn number(text: &str) -> u64 {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let factor = match &text[digits.len()..] {
        "" | "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "Mi" => 1 << 20,
        "Gi" => 1 << 30,
        unit => panic!("unknown unit {unit:?} in {text:?}"),
    };
    digits
        .parse::<u64>()
        .unwrap_or_else(|_| panic!("not a number: {text:?}"))
        * factor
}

fn session(text: &str) -> SessionName {
    SessionName::new(text).unwrap()
}

fn agent(text: &str) -> AgentId {
    AgentId::new(text).unwrap()
}

fn command(text: &str) -> CommandId {
    CommandId::new(text).unwrap()
}

fn user(text: &str) -> UserName {
    UserName::new(text).unwrap()
}

fn token(text: &str) -> TokenId {
    TokenId::new(text).unwrap()
}

/// Parses `k:v,k:v`.
fn labels(text: Option<&str>) -> Labels {
    let pairs = text
        .unwrap_or_default()
        .split(',')
        .filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| pair.split_once(':').unwrap())
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect()
}

/// Returns the hash of a token's secret, derived from its id.
pub(crate) fn hash(id: &str) -> [u8; 32] {
    let mut hash = [0; 32];
    for (at, byte) in id.bytes().enumerate() {
        hash[at % 32] ^= byte.rotate_left(u32::try_from(at / 32).unwrap());
    }
    hash
}

fn short_hash(text: &str) -> [u8; 16] {
    let mut short = [0; 16];
    short.copy_from_slice(&hash(text)[..16]);
    short
}

fn reported(state: &str) -> ReportedState {
    match state {
        "starting" => ReportedState::Starting,
        "running" => ReportedState::Running,
        "hibernated" => ReportedState::Hibernated,
        "exited" => ReportedState::Exited,
        "failed" => ReportedState::Failed,
        other => panic!("unknown report {other:?}"),
    }
}

/// Executes a step and returns its output.
pub(crate) fn run(world: &mut World, line: &str) -> String {
    let step = Step::parse(line);
    if let Some(text) = control(world, &step) {
        return text;
    }
    let (operation, by_node) = operation(world, &step);
    world.caller = match step.raw("as") {
        Some("node") => Caller::Node(NodeId(1)),
        Some(id) => Caller::Token(token(id)),
        None if by_node => Caller::Node(NodeId(1)),
        None => Caller::Token(token("admin")),
    };
    world.idempotency = step.raw("key").map(|key| Idempotency {
        key: short_hash(key),
        body: short_hash(step.raw("body").unwrap_or("body")),
    });
    let mut text = world.apply(operation);
    world.idempotency = None;
    match step.word {
        "user" => text += &make_token(world, step.arg(0), Subject::User(user(step.arg(0)))),
        "agent" if step.raw("as").is_none() => {
            let id = format!("agent-{}", step.arg(0));
            text += &make_token(world, &id, Subject::Agent(agent(step.arg(0))));
        }
        _ => {}
    }
    text
}

fn renewal_key(step: &Step<'_>) -> Option<regent_state::record::RenewalKey> {
    step.flag("renewable")
        .then_some(regent_state::record::RenewalKey([7; 32]))
}

fn renew_login(id: &str, verified: Option<regent_state::operation::VerifiedAccount>) -> Operation {
    Operation::RenewLogin(Box::new(regent_state::operation::RenewLogin {
        token: token(id),
        verified,
        ttl_ms: 3_600_000,
    }))
}

fn make_token(world: &mut World, id: &str, subject: Subject) -> String {
    if world.state.token(&token(id)).is_some() {
        return String::new();
    }
    let op = CreateToken {
        id: token(id),
        hash: hash(id),
        subject,
        description: String::new(),
        ttl_ms: None,
        login: None,
        is_permanent: false,
        renewal_key: None,
    };
    world.caller = Caller::Token(token("admin"));
    world.apply(Operation::CreateToken(op))
}

/// Executes steps that are not operations: they change the clock or print records.
fn control(world: &mut World, step: &Step<'_>) -> Option<String> {
    let mut text = String::new();
    match step.word {
        "advance" => world.now += number(step.arg(0)),
        "leader" => {
            world.leadership = Leadership {
                term: number(step.arg(0)),
                node: NodeId(number(step.arg(1))),
            };
        }
        "snapshot" => world.take_snapshot(),
        "sessions" => world
            .state
            .sessions()
            .values()
            .for_each(|r| writeln!(text, "{}", show::session(r)).unwrap()),
        "homes" => world
            .state
            .homes()
            .values()
            .for_each(|r| writeln!(text, "{}", show::home(r)).unwrap()),
        "agents" => world
            .state
            .agents()
            .values()
            .for_each(|r| writeln!(text, "{}", show::agent(r)).unwrap()),
        "commands" => world
            .state
            .commands()
            .values()
            .for_each(|r| writeln!(text, "{}", show::command(r)).unwrap()),
        "leases" => world
            .state
            .leases()
            .values()
            .for_each(|r| writeln!(text, "{}", show::lease(r)).unwrap()),
        "candidates" => world
            .state
            .candidates()
            .values()
            .for_each(|r| writeln!(text, "{}", show::candidate(r)).unwrap()),
        "tokens" => world
            .state
            .tokens()
            .values()
            .for_each(|r| writeln!(text, "token {}", r.id).unwrap()),
        "users" => {
            world
                .state
                .users()
                .values()
                .for_each(|r| writeln!(text, "user {} {} {}", r.id, r.name, r.role.as_str()).unwrap());
        }
        "waiting" => {
            world
                .state
                .waiting_sessions()
                .for_each(|r| writeln!(text, "{}", show::session(r)).unwrap());
        }
        "queue" => {
            world
                .state
                .queue(&agent(step.arg(0)))
                .for_each(|r| writeln!(text, "{}", show::command(r)).unwrap());
        }
        "deliverable" => {
            let id = agent(step.arg(0));
            for r in world.state.deliverable(&id, world.cluster_now()) {
                writeln!(text, "send {}", show::command(&r)).unwrap();
            }
            if let Some(at) = world.state.next_wakeup(&id) {
                writeln!(text, "wake at {}", show::time(at)).unwrap();
            }
        }
        "exit" => {
            let exit = world.state.session(&session(step.arg(0))).unwrap().history().exit;
            writeln!(text, "last exit: {exit:?}").unwrap();
        }
        "restarts" => {
            let history = world.state.session(&session(step.arg(0))).unwrap().history();
            writeln!(text, "{} restarts", history.restarts).unwrap();
        }
        "disk" => {
            let owner = world.state.user(&user(step.arg(0))).unwrap();
            writeln!(
                text,
                "{} of disk space",
                regent_types::Memory(world.state.disk_of(owner))
            )
            .unwrap();
        }
        "settings" => text = show::settings(&world.state, &session(step.arg(0))),
        "rights" => text = rights(world, step.arg(0), step.arg(1)),
        "due" => text = due(world),
        "timers" => text = run_timers(world, step),
        "obey" => text = obey(world, step),
        "kept" => {
            let s = &world.state;
            writeln!(
                text,
                "{} sessions, {} commands, {} tokens, {} keys, {} events from {}; prune: {}",
                s.sessions().len(),
                s.commands().len(),
                s.tokens().len(),
                s.idempotency_count(),
                s.events().len(),
                s.events_floor(),
                s.needs_prune(world.cluster_now())
            )
            .unwrap();
        }
        "work" => text = work(world, step),
        _ => return None,
    }
    Some(text)
}

/// Applies the operations that are due, like a leader that has had a quorum for the time `quorum=` [default: always].
fn run_timers(world: &mut World, step: &Step<'_>) -> String {
    let now = world.cluster_now();
    let quorum_since = step.number("quorum").map_or(0, |age| now - age);
    let (revision, mut n) = (world.state.revision(), 0);
    let mut new_command = || {
        n += 1;
        command(&format!("t{revision}-{n}"))
    };
    let due = world
        .state
        .due(now, usize::MAX, quorum_since, &|_| 0, &mut new_command);
    world.caller = Caller::Node(NodeId(1));
    if due.operations.is_empty() {
        return "nothing is due\n".to_owned();
    }
    (due.operations.into_iter())
        .map(|due| world.apply(due.operation))
        .collect()
}

/// Sends and completes the commands that an agent gets now. Returns one line for each. Measured homes have `home-bytes=`.
fn obey(world: &mut World, step: &Step<'_>) -> String {
    let id = &agent(step.arg(0));
    let measured = step.raw("home-bytes").map(|bytes| format!("home-bytes={bytes}"));
    let mut text = String::new();
    for command in world.commands_for(id) {
        let files = match command.payload {
            Payload::CreateHome(id) => format!(", creates home {id}"),
            Payload::UseHome(id) => format!(", uses home {id}"),
            Payload::RemoveHome(id) => format!(", deletes home {id}"),
            Payload::MeasureHome(id) => format!(", measures home {id}"),
            Payload::None | Payload::Custom(_) | Payload::Trimmed(_) => String::new(),
        };
        let session = command.session.as_ref().map_or("-", |name| name.as_str());
        writeln!(
            text,
            "{id}: {} {session} generation {}{files}",
            command.action, command.generation
        )
        .unwrap();
        run(world, &format!("sent {}", command.id));
        if world.state.command(&command.id).is_some() {
            let size = command.payload.measured_home().and(measured.as_deref());
            run(
                world,
                &format!("complete {} {}", command.id, size.unwrap_or_default()),
            );
        }
    }
    text
}

/// Completes the jobs of an agent, or fails them with `error=`. Also lists the repositories.
fn work(world: &mut World, step: &Step<'_>) -> String {
    let (id, mut text) = (agent(step.arg(0)), String::new());
    for work in world
        .state
        .home_work(&id)
        .iter()
        .filter(|work| work.due.is_some() || step.flag("periodic"))
    {
        run(world, &format!("prepare-save {id} {}", work.home_id));
        let job = world
            .state
            .home_job(&world.state.saved_home(work.home_id).unwrap(), &id, true)
            .unwrap();
        let (save, bytes) = (
            format!("{:064x}", job.ticket.0).parse().unwrap(),
            step.number("bytes").unwrap_or(1),
        );
        // `stored=` adds to the repository. A fork begins with the used part of its base.
        let repository = job
            .repository
            .as_ref()
            .and_then(|key| world.state.repository(&key.id));
        let size = repository.map(|repository| {
            let base = repository
                .open_base()
                .and_then(|base| world.state.repository(&base.repository));
            let mut size = base.map_or(repository.size, |base| RepositorySize {
                bytes: base.used_bytes,
                shared: base.used_bytes,
            });
            size.bytes += step.number("stored").unwrap_or(0);
            size
        });
        let result = match (step.raw("error"), job.duty) {
            _ if step.flag("behind") => JobResult::Behind,
            (Some(error), _) => JobResult::Failed {
                error: error.to_owned(),
                damaged: false,
            },
            (_, Duty::Save { last, .. }) => JobResult::Saved {
                save,
                bytes,
                used: step.number("used").unwrap_or(u64::MAX),
                exact: step.raw("changing").is_none(),
                recent: step.raw("changing").is_none() || !work.needs_exact,
                read_errors: step.flag("read-errors"),
                last,
                changing: step.text("changing", ""),
                skipped: step.raw("skipped").map(str::to_owned),
            },
            (_, Duty::Restore { .. }) => JobResult::Restored,
            (_, Duty::Discard(_)) if step.flag("changed") => JobResult::Found,
            _ => JobResult::Missing,
        };
        text += &world.apply(Operation::ReportJob(ReportJob {
            agent: id.clone(),
            home: work.home_id,
            ticket: job.ticket,
            origin: regent_types::Revision(0),
            upload: job.repository.as_ref().map(|key| upload(&world.state, &key.id)),
            repository: job.repository.map(|key| key.id),
            size,
            result,
        }));
    }
    for repository in world.state.repositories().values() {
        if world.state.is_at_store_quota(repository.payer) {
            text += "over quota: ";
        }
        let end = repository
            .delete_at
            .map(|at| format!(", deleted at {}", show::time(at.0)));
        writeln!(
            text,
            "repository {} in {} has {} saves{}",
            repository.id,
            repository
                .mirrors
                .keys()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" and "),
            repository.head.saves,
            end.unwrap_or_default()
        )
        .unwrap();
    }
    text
}

/// Returns an upload that has reached all stores which are online and have room.
pub(crate) fn upload(
    state: &regent_state::State,
    id: &regent_types::RepositoryId,
) -> regent_state::operation::Upload {
    let repository = state.repository(id).unwrap();
    let online = repository
        .mirrors
        .keys()
        .filter_map(|store| state.online_store(store));
    regent_state::operation::Upload {
        list: format!("lists/{:064x}", state.revision().0).parse().unwrap(),
        previous: repository.head.list.clone(),
        stores: online
            .filter(|store| !store.is_full)
            .map(|store| store.id.clone())
            .collect(),
    }
}

/// Returns the operations that are due, the sessions that may become idle, and the next deadline apart from idle timeouts.
fn due(world: &World) -> String {
    let now = world.cluster_now();
    let all = world
        .state
        .due(u64::MAX, usize::MAX, 0, &|_| 0, &mut || command("due"));
    let (mut lines, mut deadlines) = (Vec::new(), Vec::new());
    for due in all.operations {
        let line = match &due.operation {
            Operation::CommandOverdue { id, .. } => (0, format!("overdue: command {id}")),
            Operation::SessionOverdue { name, .. } => (1, format!("overdue: session {name}")),
            Operation::EndSession(op) if op.reason.contains("drained") => {
                (2, format!("to drain: {}", op.name))
            }
            Operation::EndSession(op) => (3, format!("at its end: {}", op.name)),
            Operation::HibernateSession(op) => {
                lines.push((4, format!("may idle: {}", op.name)));
                continue;
            }
            _ => continue,
        };
        deadlines.push(due.at);
        lines.extend((due.at <= now).then_some(line));
    }
    lines.sort_by_key(|(rank, _)| *rank);
    let next = deadlines
        .into_iter()
        .min()
        .map_or_else(|| "none".to_owned(), show::time);
    lines.push((5, format!("now {}, next deadline {next}", show::time(now))));
    lines.into_iter().map(|(_, line)| line + "\n").collect()
}

/// Returns a manifest with the needs that a node would find in it. Stories also use invalid ones, which need nothing.
fn manifest(text: &str) -> Manifest {
    let parsed = serde_json::from_str::<regent_types::template::Manifest>(text);
    Manifest {
        text: text.into(),
        needs: parsed.map_or_default(|parsed| Needs::from(&parsed.spec)),
    }
}

/// Parses `users=a,b`.
fn users(step: &Step<'_>) -> Option<Vec<UserName>> {
    Some(step.raw("users")?.split_terminator(',').map(user).collect())
}

/// Parses `groups=a,b`.
fn groups(step: &Step<'_>) -> Option<Vec<String>> {
    Some(
        step.raw("groups")?
            .split_terminator(',')
            .map(str::to_owned)
            .collect(),
    )
}

fn audience(step: &Step<'_>) -> Audience {
    Audience::new(users(step).unwrap_or_default(), groups(step).unwrap_or_default())
}

fn role(name: &str) -> Role {
    let roles = [Role::Agent, Role::User, Role::Operator, Role::Admin];
    roles.into_iter().find(|role| role.as_str() == name).unwrap()
}

/// Returns the rights that the holder of a token has in a session.
fn rights(world: &World, caller: &str, name: &str) -> String {
    let state = &world.state;
    let caller = state.identity(&token(caller), world.cluster_now()).unwrap();
    let session = state.session(&session(name)).unwrap();
    let all = [
        ("read", Permission::ReadSession(session)),
        ("open", Permission::OpenSessionPage(session)),
        ("use", Permission::UseSession(session)),
        ("exec", Permission::ExecInSession(session)),
    ];
    let granted = all
        .into_iter()
        .filter(|(_, right)| policy::may(state, &caller, *right));
    let granted: Vec<_> = granted.map(|(name, _)| name).collect();
    format!("{} in {name}: [{}]\n", caller.principal, granted.join(", "))
}

/// Returns a disk with `free=` of `size=` bytes.
fn disk(step: &Step<'_>) -> Option<Disk> {
    Some(Disk {
        free: step.number("free")?,
        size: step.number("size")?,
    })
}

fn template_kind(name: &str) -> TemplateKind {
    match name {
        "command" => TemplateKind::Command,
        "image" => TemplateKind::Image,
        "pod" => TemplateKind::Pod,
        "regent" => TemplateKind::Regent,
        other => panic!("unknown kind of template {other:?}"),
    }
}

/// Returns the operation of a step, and whether the cluster itself is its default caller.
fn operation(world: &World, step: &Step<'_>) -> (Operation, bool) {
    let state = &world.state;
    let leading = |id: &AgentId| {
        let connection = state.agent(id).and_then(|a| match step.raw("replica") {
            Some(replica) => a.connections.get(&ReplicaName::new(replica).unwrap()),
            None => a.leading(),
        });
        step.number("epoch")
            .or(connection.map(|c| c.epoch.0))
            .map_or(Epoch(0), Epoch)
    };
    let run = step.number("run").map(|run| u32::try_from(run).unwrap());
    let new_command = || command(step.raw("command").unwrap_or(&format!("n{}", state.revision())));
    let action = || SessionOperation {
        name: session(step.arg(0)),
        command: new_command(),
        reason: step.text("reason", ""),
        if_match: step.number("if-match").map(Revision),
        empty_home: false,
        id: None,
        from_save: false,
    };
    let agent_of = |id: &CommandId| match step.raw("agent") {
        Some(id) => agent(id),
        None => state
            .command(id)
            .map_or_else(|| agent("nobody"), |c| c.agent.clone()),
    };
    match step.word {
        "init" => {
            let op = InitCluster {
                cluster_id: ClusterId::new(step.raw("cluster").unwrap_or("c1")).unwrap(),
                admin: user("admin"),
                password_hash: None,
                token: Some((token("admin"), hash("admin"))),
            };
            (Operation::InitCluster(op), true)
        }
        "user" => {
            let role = role(step.raw("role").unwrap_or("user"));
            let op = Operation::CreateUser(CreateUser {
                name: user(step.arg(0)),
                password_hash: Some("hash-1".to_owned()),
                role,
                quota: quota(step),
            });
            (op, false)
        }
        "role" => {
            let (name, role) = (user(step.arg(0)), role(step.arg(1)));
            (Operation::SetRole { name, role }, false)
        }
        "groups" => {
            let (name, groups) = (user(step.arg(0)), audience(step).groups);
            (Operation::SetGroups { name, groups }, false)
        }
        "share" | "unshare" => {
            let (name, with, is_shared) = (session(step.arg(0)), audience(step), step.word == "share");
            (
                Operation::ShareSession {
                    name,
                    with,
                    is_shared,
                },
                false,
            )
        }
        "delete-user" => (
            Operation::DeleteUser {
                name: user(step.arg(0)),
            },
            false,
        ),
        "password" => {
            let op = Operation::SetPassword {
                name: user(step.arg(0)),
                password_hash: step.arg(1).to_owned(),
                revoke_tokens: step.flag("revoke-tokens"),
            };
            (op, false)
        }
        "quota" => (
            Operation::SetQuota {
                name: user(step.arg(0)),
                quota: quota(step),
            },
            false,
        ),
        "admit" if step.raw("token").is_some() => {
            let node = regent_state::operation::NewNode {
                id: Some(NodeId(number(step.arg(0)))),
                incarnation: short_hash(step.raw("folder").unwrap_or(step.arg(0))),
                peer: step.text("peer", "peer:1"),
                http: step.text("http", "http://node:1"),
            };
            let op = regent_state::operation::JoinMachine {
                token: hash(step.raw("token").unwrap()),
                name: None,
                node: Some(node),
                agent_token: None,
                replaces: None,
            };
            (Operation::JoinMachine(Box::new(op)), true)
        }
        "admit" => {
            let op = AdmitMember {
                id: NodeId(number(step.arg(0))),
                incarnation: short_hash(step.raw("folder").unwrap_or(step.arg(0))),
                peer: step.text("peer", "peer:1"),
                http: step.text("http", "http://node:1"),
            };
            (Operation::AdmitMember(op), true)
        }
        "moved" => {
            let op = Operation::MemberMoved {
                id: NodeId(number(step.arg(0))),
                peer: step.text("peer", "peer:1"),
                http: step.text("http", "http://node:1"),
            };
            (op, true)
        }
        "remove-member" => {
            let op = Operation::RemoveMember {
                id: NodeId(number(step.arg(0))),
                reason: step.text("reason", ""),
            };
            (op, false)
        }
        "enrol" => {
            let token = CreateToken {
                id: token(step.arg(0)),
                hash: hash(step.arg(0)),
                subject: Subject::Agent(agent(step.raw("agent").unwrap_or("dev"))),
                description: String::new(),
                ttl_ms: None,
                login: None,
                is_permanent: false,
                renewal_key: None,
            };
            let join = hash(step.raw("token").unwrap_or("none"));
            (Operation::EnrolAgent { join, token }, true)
        }
        "asked" => {
            let asked = match step.raw("transfer") {
                Some("any") => AuditedRequest::Transfer(None),
                Some(to) => AuditedRequest::Transfer(Some(NodeId(number(to)))),
                None => AuditedRequest::Backup,
            };
            (Operation::AuditedRequest(asked), false)
        }
        "correct-time" => {
            let by = i64::try_from(number(step.arg(0))).unwrap();
            let by = if step.flag("back") { -by } else { by };
            let offset_ms = world.state.time_offset() + by;
            (Operation::CorrectTime { offset_ms }, true)
        }
        "raise-level" => {
            let level = step.arg(0).parse().unwrap();
            (Operation::RaiseFeatureLevel { level }, true)
        }
        "token" => {
            let subject = match (step.raw("user"), step.raw("agent"), step.raw("join")) {
                (Some(name), None, None) => Subject::User(user(name)),
                (None, Some(id), None) => Subject::Agent(agent(id)),
                (None, None, Some(scope)) => Subject::Join(set_up::join_scope(
                    step,
                    scope,
                    step.raw("uses").map_or(1, |text| text.parse().unwrap()),
                )),
                _ => panic!("one of user=, agent= and join=: {}", step.line),
            };
            let op = CreateToken {
                id: token(step.arg(0)),
                hash: hash(step.arg(0)),
                subject,
                description: String::new(),
                ttl_ms: step.number("ttl"),
                login: step.raw("login").map(str::to_owned),
                is_permanent: step.flag("permanent"),
                renewal_key: renewal_key(step),
            };
            let by_node = op.login.is_some();
            (Operation::CreateToken(op), by_node)
        }
        "revoke" => (
            Operation::DeleteToken {
                id: token(step.arg(0)),
            },
            false,
        ),
        "template" => {
            let op = Operation::PutTemplate(Box::new(PutTemplate {
                name: TemplateName::new(step.arg(0)).unwrap(),
                manifest: match step.raw("spec") {
                    Some(spec) => manifest(&format!(r#"{{"metadata":{{"name":"any"}},"spec":{spec}}}"#)),
                    None => manifest(&step.text("manifest", "{}")),
                },
                cpu: step.number("cpu").unwrap_or(100),
                memory: step.number("memory").unwrap_or(1 << 20),
                create_only: step.flag("create-only"),
                if_match: step.number("if-match").map(Revision),
                settings: settings::template(step),
            }));
            (op, false)
        }
        "delete-template" => (
            Operation::DeleteTemplate {
                name: TemplateName::new(step.arg(0)).unwrap(),
            },
            false,
        ),
        "agent" => {
            let mut op = RegisterAgent {
                id: agent(step.arg(0)),
                platform: step.raw("platform").unwrap_or("process").to_owned(),
                region: step.raw("region").unwrap_or_default().to_owned(),
                capacity: capacity(step),
                labels: labels(step.raw("labels")),
                allowed_users: users(step),
                allowed_groups: groups(step),
                allows_all: step.flag("allow-all"),
                senders: step
                    .raw("senders")
                    .map(|names| Audience::new(names.split_terminator(',').map(user), [])),
                metadata: step.text("metadata", "{}"),
                capabilities: Capabilities {
                    machine: step.raw("machine").map(str::to_owned),
                    runs: step
                        .text("runs", "")
                        .split_terminator(',')
                        .map(template_kind)
                        .collect(),
                    host_timeout: step.number("host-timeout"),
                    shared_storage: step.raw("storage").map(str::to_owned),
                    isolation: step.flag("containers").then_some(Isolation::Container),
                    folders: step
                        .text("folders", "")
                        .split_terminator(',')
                        .map(str::to_owned)
                        .collect(),
                },
            };
            // An operator who names no capabilities leaves them as they are.
            let is_update = state.agent(&op.id).is_some()
                && step.raw("as").is_none_or(|caller| !caller.starts_with("agent-"));
            if step.raw("runs").is_none() && !(is_update && op.capabilities == Capabilities::default()) {
                op.capabilities.runs = vec![TemplateKind::Command, TemplateKind::Image];
            }
            (Operation::RegisterAgent(op), false)
        }
        "delete-agent" => (
            Operation::DeleteAgent {
                id: agent(step.arg(0)),
                force: step.flag("force"),
            },
            false,
        ),
        "cordon" | "uncordon" | "drain" => {
            let scheduling = match step.word {
                "cordon" => Scheduling::Cordoned,
                "uncordon" => Scheduling::Eligible,
                _ => Scheduling::Draining { deadline: None },
            };
            let op = Operation::SetScheduling {
                id: agent(step.arg(0)),
                scheduling,
                deadline_ms: step.number("deadline"),
            };
            (op, false)
        }
        "connect" => {
            let id = step.arg(0);
            let sessions = match step.raw("sessions") {
                None | Some("unknown") => None,
                Some(list) => Some(
                    list.split(',')
                        .filter(|one| !one.is_empty())
                        .map(reported_session)
                        .collect(),
                ),
            };
            let default_token = format!("agent-{id}");
            let held = || {
                let lease = state.lease(&LeaseName::of_agent(&agent(id)));
                lease.map(|lease| lease.token)
            };
            let op = AgentConnected {
                agent: agent(id),
                replica: ReplicaName::new(step.raw("replica").unwrap_or_default()).unwrap(),
                since: step.number("since").map_or(state.revision(), Revision),
                node: NodeId(step.number("node").unwrap_or(1)),
                token: token(step.raw("token").unwrap_or(&default_token)),
                protocol: step.number("protocol").map_or(3, |p| u32::try_from(p).unwrap()),
                stale_ms: step.number("stale").unwrap_or(4_000),
                runtime_id: step.raw("runtime").unwrap_or_default().to_owned(),
                boot_id: step.raw("boot").unwrap_or_default().to_owned(),
                boots: boots(step),
                address: String::new(),
                registration: None,
                holds: match step.raw("holds") {
                    Some("current") => held(),
                    token => token.map(number).map(FencingToken),
                },
                at: waits_at(step),
                sessions,
                command_seed: command(
                    &step
                        .raw("seed")
                        .map_or_else(|| format!("r{}", state.revision()), str::to_owned),
                ),
            };
            (Operation::AgentConnected(op), true)
        }
        "health" => {
            let (agent, problem) = (agent(step.arg(0)), step.raw("problem").map(str::to_owned));
            let epoch = leading(&agent);
            (
                Operation::AgentHealth {
                    agent,
                    epoch,
                    problem,
                    is_low_on_disk: step.flag("low-on-disk"),
                    missing: Some(step.raw("missing").into_iter().map(str::to_owned).collect()),
                },
                true,
            )
        }
        "agent-disk" => {
            let agent = agent(step.arg(0));
            let epoch = state.agent(&agent).unwrap().leading().unwrap().epoch;
            let disk = disk(step).unwrap();
            (Operation::AgentDisk { agent, epoch, disk }, true)
        }
        "store" => {
            let store = Some(Store {
                id: step
                    .text("id", &format!("store-{}", step.arg(0)))
                    .parse()
                    .unwrap(),
                location: "/store".to_owned(),
                machine: (!step.flag("bucket")).then(|| step.text("machine", "")),
                is_full: step.flag("full"),
                disk: disk(step),
                is_checked: !step.flag("unchecked"),
                problem: step.raw("problem").map(str::to_owned),
                manifest_error: None,
                unknown: Vec::new(),
            });
            (
                Operation::SetStore {
                    node: NodeId(number(step.arg(0))),
                    store,
                    new_key: Some(RecoveryKey::new("key".to_owned())),
                },
                true,
            )
        }
        "prepare-save" => (
            Operation::PrepareSave {
                agent: agent(step.arg(0)),
                home: number(step.arg(1)).into(),
            },
            true,
        ),
        "report-job" => {
            let (agent, home, result) = (
                agent(step.arg(0)),
                number(step.arg(1)).into(),
                JobResult::Progress(1),
            );
            (
                Operation::ReportJob(ReportJob {
                    agent,
                    home,
                    ticket: state.revision(),
                    repository: None,
                    size: None,
                    origin: regent_types::Revision(0),
                    upload: None,
                    result,
                }),
                true,
            )
        }
        "review-home" => (Operation::ReviewHome(number(step.arg(0)).into()), true),
        "mirror-deleted" => {
            let report = regent_state::operation::ReportMirror {
                store: format!("store-{}", step.arg(0)).parse().unwrap(),
                repository: step.arg(1).parse().unwrap(),
                ticket: state.revision(),
                result: regent_state::operation::MirrorResult::Deleted(Vec::new()),
            };
            (Operation::ReportMirror(report), true)
        }
        "review-repositories" => (
            Operation::ReviewRepositories(state.repositories().keys().cloned().collect()),
            true,
        ),
        "retire-member" => {
            let id = NodeId(number(step.arg(0)));
            (
                Operation::RetireMember {
                    id,
                    unreachable: Vec::new(),
                },
                false,
            )
        }
        "save-home" | "revert-home" | "copy-home" | "read-home" | "delete-snapshot" | "dismiss-notices" => {
            let request = match step.word {
                "save-home" => SaveRequest::Save(step.raw("snapshot").map(|name| name.parse().unwrap())),
                "delete-snapshot" => SaveRequest::DeleteSnapshot(step.arg(1).parse().unwrap()),
                "dismiss-notices" => SaveRequest::DismissNotices,
                "revert-home" => SaveRequest::Revert(step.arg(1).parse().unwrap()),
                "copy-home" => SaveRequest::Copy(None, step.arg(1).parse().unwrap()),
                _ => SaveRequest::Read("exported".to_owned()),
            };
            (Operation::RequestSave(home_path(step), request), false)
        }
        "home-size" => {
            let agent = agent(step.arg(0));
            let (epoch, home, bytes) = (
                leading(&agent),
                regent_types::HomeId(number(step.arg(1))),
                number(step.arg(2)),
            );
            (
                Operation::HomeMeasured {
                    agent,
                    epoch,
                    home,
                    bytes,
                },
                true,
            )
        }
        "silent" => {
            let id = agent(step.arg(0));
            let op = Operation::AgentSilent {
                epoch: leading(&id),
                agent: id,
                is_silent: !step.flag("over"),
            };
            (op, true)
        }
        "disconnect" => {
            let id = agent(step.arg(0));
            let op = Operation::AgentDisconnected {
                replica: ReplicaName::new(step.raw("replica").unwrap_or_default()).unwrap(),
                epoch: leading(&id),
                reason: step.text("reason", "connection lost"),
                agent: id,
            };
            (op, true)
        }
        "capacity" => {
            let id = agent(step.arg(0));
            (
                Operation::AgentCapacity {
                    epoch: leading(&id),
                    agent: id,
                    capacity: capacity(step),
                },
                true,
            )
        }
        "create" => {
            let mut op = CreateSession {
                name: session(step.arg(0)),
                command: new_command(),
                user: user(step.raw("user").unwrap_or("admin")),
                template: TemplateName::new(step.raw("template").unwrap_or("demo")).unwrap(),
                tags: step
                    .raw("tags")
                    .map_or_else(|| [].into(), |t| t.split(',').map(str::to_owned).collect()),
                queue: step.flag("queue").then_some(true),
                is_named: step.flag("named"),
                manifest: None,
                choices: settings::choices(step),
            };
            let current = state
                .template(&op.template)
                .map_or(Revision(0), |template| template.changed);
            let based_on = step.number("based-on").map_or(current, Revision);
            op.manifest = step.raw("manifest").map(|text| (manifest(text), based_on));
            (Operation::CreateSession(Box::new(op)), false)
        }
        "access" => {
            let op = Operation::AccessSession {
                name: session(step.arg(0)),
                access: if step.flag("link") {
                    regent_state::operation::SessionAccess::Link
                } else {
                    regent_state::operation::SessionAccess::Program(step.text("purpose", "exec"))
                },
            };
            (op, false)
        }
        "patch" => {
            let limit = |name: &str| match step.raw(name) {
                None => None,
                Some("none") => Some(None),
                Some(value) => Some(Some(number(value))),
            };
            let op = PatchSession {
                name: session(step.arg(0)),
                if_match: step.number("if-match").map(Revision),
                tags: step
                    .raw("tags")
                    .map(|t| t.split(',').map(str::to_owned).collect()),
                idle_timeout: limit("idle"),
                max_duration: limit("max"),
            };
            (Operation::PatchSession(op), false)
        }
        "stop" => {
            let mut op = action();
            op.empty_home = step.flag("erase");
            (Operation::DeleteSession(op), false)
        }
        "free-disk" => {
            let agent = agent(step.arg(0));
            let op = regent_state::operation::FreeDisk {
                epoch: leading(&agent),
                agent,
                bytes: number(step.arg(1)),
            };
            (Operation::FreeDisk(op), true)
        }
        "folder-ids" => {
            let agent = agent(step.arg(0));
            let op = regent_state::operation::AgentFolders {
                epoch: leading(&agent),
                agent,
                ids: labels(step.raw("ids")),
            };
            (Operation::AgentFolders(op), true)
        }
        "change-quota" => {
            let op = regent_state::operation::ChangeQuota {
                user: step.raw("user").map(user),
                sessions: None,
                cpu: None,
                memory: step.number("memory").map(Some),
                disk: None,
                gpu: None,
            };
            (Operation::ChangeQuota(op), false)
        }
        "change-user" => {
            let op = regent_state::operation::ChangeUser {
                name: user(step.arg(0)),
                unchanged_since: None,
                role: Some(Role::Operator),
                quota: None,
                password_hash: Some("hash".to_owned()),
            };
            (Operation::ChangeUser(op), false)
        }
        "delete-unchanged-user" => {
            let name = user(step.arg(0));
            let op = regent_state::operation::IfUnchanged {
                since: Revision(step.number("since").unwrap()),
                operation: regent_state::operation::Guarded::DeleteUser { name },
            };
            (Operation::IfUnchanged(op), false)
        }
        "budget" => (
            Operation::SetBudget(step.arg(0).parse::<regent_types::Memory>().unwrap().0),
            false,
        ),
        "confirm-accounts" => (Operation::ConfirmAccounts, false),
        "end-session" => (Operation::EndSession(action()), true),
        "restart" => {
            let mut op = action();
            op.from_save = step.flag("from-save");
            op.empty_home = step.flag("empty-home");
            (Operation::RestartSession(op), false)
        }
        "trash-home" => (Operation::TrashHome(home_path(step)), false),
        "undelete-home" => {
            let name = step.raw("name").map(|name| name.parse().unwrap());
            (Operation::UndeleteHome(home_path(step), name), false)
        }
        "delete-home" => (Operation::DeleteHome(home_path(step)), false),
        "assign-home" => {
            let (user, name) = (
                user(step.raw("to").unwrap()),
                step.raw("name").map(|name| name.parse().unwrap()),
            );
            (
                Operation::AssignHome {
                    home: home_path(step),
                    user,
                    name,
                },
                false,
            )
        }
        "has-home" => {
            let agent = agent(step.arg(0));
            let homes = vec![ReportedHome {
                id: step.arg(1).parse().unwrap(),
                session: session(step.arg(2)),
                user: user(step.arg(3)),
                template: step.arg(4).parse().unwrap(),
                is_persistent: false,
            }];
            (
                Operation::ReportHomes {
                    epoch: leading(&agent),
                    agent,
                    homes,
                },
                true,
            )
        }
        "move" => (Operation::MoveSession(action()), true),
        "refuse-copy" => {
            let op = regent_state::operation::RefuseCopy {
                agent: agent(step.arg(0)),
                token: token(&format!("agent-{}", step.arg(0))),
                address: "192.0.2.4".to_owned(),
                boots: boots(step),
            };
            (Operation::RefuseCopy(op), true)
        }
        "shutting-down" => {
            let agent = agent(step.arg(0));
            (Operation::AgentShuttingDown(agent.clone(), leading(&agent)), true)
        }
        "recover-admin" => (
            Operation::RecoverAdmin(step.arg(0).parse().unwrap(), [9; 32]),
            true,
        ),
        "store-read" => (Operation::StoreRead(step.arg(0).parse().unwrap()), true),
        "give-up-store" => (Operation::GiveUpStore(step.arg(0).parse().unwrap()), false),
        "adopt-tombstone" => {
            let version = regent_state::record::StateVersion {
                cluster: "former".parse().unwrap(),
                revision: state.revision(),
            };
            let manifest = regent_state::Manifest {
                id: number(step.arg(0)).into(),
                version,
                records: None,
            };
            (Operation::AdoptManifest(manifest), true)
        }
        "unfreeze" => (Operation::Unfreeze, false),
        "lost" => (
            Operation::DeclareAgentLost {
                id: agent(step.arg(0)),
                powered_off: step.flag("powered-off"),
            },
            false,
        ),
        "host-timeout" => {
            let id = agent(step.arg(0));
            let changed = state.agent(&id).map_or_default(|agent| agent.changed);
            (Operation::HostTimedOut { id, changed }, true)
        }
        "hibernate" => (Operation::HibernateSession(action()), false),
        "wake" => (Operation::WakeSession(action()), false),
        "stop-hibernated" => (Operation::StopHibernated(action()), true),
        "update" => {
            let old = state.session(&session(step.arg(0)));
            let template = old.and_then(|old| state.template(&old.template));
            let current = template.map_or(Revision(0), |template| template.changed);
            let op = UpdateSession {
                request: action(),
                manifest: template.map_or_else(|| manifest("{}"), |template| template.manifest.clone()),
                based_on: step.number("based-on").map_or(current, Revision),
                program: settings::choices(step).program,
                size: step.raw("size").map(str::to_owned),
                resources: settings::resources(step),
            };
            (Operation::UpdateSession(Box::new(op)), false)
        }
        "place" if step.words.is_empty() => {
            let waiting = state.waiting_sessions().map(|one| {
                (
                    one.name.clone(),
                    command(&format!("{}-{}", new_command(), one.name)),
                )
            });
            (Operation::PlaceQueued(waiting.collect()), true)
        }
        "place" => {
            let pairs = step.words.iter().map(|pair| pair.split_once(':').unwrap());
            (
                Operation::PlaceQueued(pairs.map(|(name, id)| (session(name), command(id))).collect()),
                true,
            )
        }
        "session-overdue" => {
            let name = session(step.arg(0));
            let changed = step.number("changed").map(Revision);
            let changed = changed
                .or_else(|| state.session(&name).map(|s| s.changed))
                .unwrap_or_default();
            let op = Operation::SessionOverdue {
                changed,
                command: new_command(),
                name,
            };
            (op, true)
        }
        "report" => {
            let id = agent(step.arg(0));
            let op = ReportSession {
                epoch: leading(&id),
                agent: id,
                session: ReportedSession {
                    name: session(step.arg(1)),
                    state: reported(step.arg(2)),
                    start: reported_start(step.raw("generation")),
                    reason: step.text("reason", ""),
                    url: step.raw("url").map(str::to_owned),
                    metadata: step.text("metadata", ""),
                    exit: step.raw("exit").map(|exit| match exit {
                        "disk" => regent_state::record::Exit::OutOfDisk,
                        "evicted" => regent_state::record::Exit::Evicted,
                        "fenced" => regent_state::record::Exit::Fenced,
                        code => regent_state::record::Exit::Code(code.parse().unwrap()),
                    }),
                    last_output: None,
                    home: None,
                    is_ready: step.flag("ready"),
                    waits_for: outcome(step).waits_for,
                },
            };
            (Operation::ReportSession(op), true)
        }
        "command" => {
            let op = CreateCommand {
                id: command(step.arg(0)),
                agent: agent(step.raw("agent").unwrap_or("dev")),
                session: step.raw("session").map(session),
                action: step.raw("action").unwrap_or("custom").to_owned().into(),
                payload: step.text("payload", "{}"),
                expires_ms: step.number("expires"),
                limits: regent_state::record::ExecutionLimits {
                    timeout_ms: step.number("timeout"),
                    max_attempts: step.number("max-attempts").map(|n| u32::try_from(n).unwrap()),
                },
            };
            (Operation::CreateCommand(op), false)
        }
        "sent" => {
            let id = command(step.arg(0));
            let known = state.command(&id);
            let attempt = step.number("attempt").map(|n| u32::try_from(n).unwrap());
            let op = Operation::CommandSent {
                run: run.or_else(|| known.map(|c| c.run)).unwrap_or(1),
                epoch: leading(&agent_of(&id)),
                attempt: attempt.unwrap_or_else(|| known.map_or(1, |c| c.attempts + 1)),
                id,
            };
            (op, true)
        }
        "ack" => {
            let id = command(step.arg(0));
            let by = agent_of(&id);
            (
                Operation::CommandAcked(CommandReport {
                    id,
                    run,
                    epoch: leading(&by),
                    agent: by,
                }),
                true,
            )
        }
        "complete" => {
            let id = command(step.arg(0));
            let by = agent_of(&id);
            let op = Operation::CommandCompleted {
                report: CommandReport {
                    id,
                    run,
                    epoch: leading(&by),
                    agent: by,
                },
                result: step.text("result", "{}"),
                url: step.raw("url").map(str::to_owned),
                metadata: step.raw("metadata").map(str::to_owned),
                details: outcome(step),
            };
            (op, true)
        }
        "fail" => {
            let id = command(step.arg(0));
            let by = agent_of(&id);
            let op = Operation::CommandFailed {
                report: CommandReport {
                    id,
                    run,
                    epoch: leading(&by),
                    agent: by,
                },
                error: step.text("error", "broken"),
                retryable: step.flag("retryable"),
                details: outcome(step),
            };
            (op, true)
        }
        "progress" => {
            let id = command(step.arg(0));
            let by = agent_of(&id);
            let op = regent_state::operation::CommandProgressed {
                report: CommandReport {
                    id,
                    run,
                    epoch: leading(&by),
                    agent: by,
                },
                progress: regent_state::record::Progress {
                    message: step.arg(1).into(),
                    percent: None,
                },
            };
            (Operation::CommandProgressed(op), true)
        }
        "resign" => {
            let id = agent(step.arg(0));
            let op = regent_state::operation::Resign {
                epoch: leading(&id),
                agent: id,
            };
            (Operation::Resign(op), true)
        }
        "overdue" => {
            let id = command(step.arg(0));
            let changed = step.number("changed").map(Revision);
            let changed = changed
                .or_else(|| state.command(&id).map(|c| c.changed))
                .unwrap_or_default();
            (Operation::CommandOverdue { id, changed }, true)
        }
        "cancel" => (
            Operation::CancelCommand {
                id: command(step.arg(0)),
            },
            false,
        ),
        "delete-command" => (Operation::DeleteCommand(command(step.arg(0))), false),
        "retry" => (
            Operation::RetryCommand {
                id: command(step.arg(0)),
            },
            false,
        ),
        "acquire" => {
            let op = Operation::AcquireLease {
                name: LeaseName::new(step.arg(0)).unwrap(),
                holder: step.text("holder", "somebody"),
                ttl_ms: step.number("ttl").unwrap_or(5_000),
            };
            (op, false)
        }
        "release" => (
            Operation::ReleaseLease {
                name: lease(step),
                token: lease_token(world, step),
            },
            false,
        ),
        "reserve" => {
            let holders = step.words[1..]
                .iter()
                .map(|who| match who.split_once(':').unwrap() {
                    ("agent", id) => Principal::Agent(agent(id)),
                    (_, name) => Principal::User(user(name)),
                });
            let op = Operation::SetLeasePrefix {
                prefix: lease(step),
                holders: holders.collect(),
                readers: step.text("readers", "").split_terminator(',').map(user).collect(),
            };
            (op, false)
        }
        "provider" => {
            let provider = regent_state::record::IdentityProvider {
                name: step.arg(0).parse().unwrap(),
                issuer: step.text("issuer", "a"),
                settings: "{}".to_owned(),
                client_secret: step
                    .raw("secret")
                    .map(|text| regent_state::record::ClientSecret(text.to_owned())),
                changed: Revision(0),
                device_client_secret: None,
                rules: Vec::new(),
            };
            (Operation::PutProvider(provider), false)
        }
        "delete-provider" => {
            let name = step.arg(0).parse().unwrap();
            (Operation::DeleteProvider { name }, false)
        }
        "link" => {
            let provider: regent_types::ProviderName = step.arg(0).parse().unwrap();
            let users = step
                .raw("user")
                .map_or(LinkedUsers::AllOf(provider.clone()), |name| {
                    LinkedUsers::One(user(name))
                });
            let subject = step
                .flag("by-name")
                .then_some("")
                .or(step.raw("subject"))
                .map(str::to_owned);
            (
                Operation::LinkAccounts(LinkAccounts {
                    provider,
                    users,
                    subject,
                }),
                false,
            )
        }
        "sign-out" => {
            let provider = step.arg(0).parse().unwrap();
            let current = world
                .state
                .provider(&provider)
                .map_or(0, |record| record.changed.0);
            let op = regent_state::operation::SignOut {
                provider,
                verified_with: Revision(step.number("verified-with").unwrap_or(current)),
                subject: step.text("subject", "1"),
            };
            (Operation::SignOut(op), true)
        }
        "renew-login" => (renew_login(step.arg(0), None), true),
        "end-renewal" => (Operation::EndRenewal(token(step.arg(0))), true),
        "sign-in" | "renew-sign-in" => {
            let provider = step.arg(0).parse().unwrap();
            let current = world
                .state
                .provider(&provider)
                .map_or(0, |record| record.changed.0);
            let groups = step
                .raw("groups")
                .into_iter()
                .flat_map(|groups| groups.split(','));
            let name = step.raw("name").unwrap_or("carol").to_owned();
            let verified = regent_state::operation::VerifiedAccount {
                account: regent_state::record::ProviderAccount {
                    issuer: world
                        .state
                        .provider(&provider)
                        .map_or_default(|record| record.issuer.clone()),
                    provider,
                    subject: step.text("subject", "1"),
                    claimed_name: Some(name.clone()),
                    display_name: None,
                    quota: None,
                    rules: None,
                    granted_role: None,
                    max_role: None,
                    is_renamed: false,
                },
                verified_with: Revision(step.number("verified-with").unwrap_or(current)),
                name: match (name.parse(), step.flag("contested")) {
                    (Ok(name), false) => NameClaim::Owned(name),
                    (Ok(name), true) => NameClaim::Contested(name),
                    (Err(_), _) => NameClaim::Hint(name),
                },
                role: if step.flag("operator") {
                    Role::Operator
                } else {
                    Role::User
                },
                groups: groups.map(str::to_owned).collect(),
            };
            if step.word == "renew-sign-in" {
                return (renew_login(step.arg(1), Some(verified)), true);
            }
            let op = regent_state::operation::SignIn {
                verified,
                token: token(step.arg(1)),
                hash: hash(step.arg(1)),
                ttl_ms: 3_600_000,
                renewal_key: renewal_key(step),
            };
            (Operation::SignIn(Box::new(op)), true)
        }
        "secret" => {
            let op = SetSecret {
                key: settings::secret_key(state, step),
                value: SecretValue(step.text("value", "a")),
            };
            (Operation::SetSecret(op), false)
        }
        "delete-secret" => (Operation::DeleteSecret(settings::secret_key(state, step)), false),
        "reserve-no-more" => (Operation::DeleteLeasePrefix { prefix: lease(step) }, false),
        "revoke-lease" => (
            Operation::RevokeLease {
                name: lease(step),
                reason: step.text("reason", ""),
            },
            false,
        ),
        "force-release" => (
            Operation::ForceReleaseLease {
                name: lease(step),
                reason: step.text("reason", ""),
            },
            false,
        ),
        "expire" => {
            let leadership = decided_by(world, step);
            let op = Operation::EndLeases {
                leadership,
                leases: vec![(lease(step), lease_token(world, step))],
                lapsed: Vec::new(),
            };
            (op, true)
        }
        "end" => {
            let leases = step.words.iter().map(|name| LeaseName::new(name).unwrap());
            let leases = leases.filter_map(|name| Some((name.clone(), state.lease(&name)?.token)));
            let lapsed = step.raw("lapsed").into_iter().flat_map(|list| list.split(','));
            let lapsed = lapsed.map(|one| {
                let (name, place) = one.rsplit_once('@').unwrap();
                let (name, place) = (LeaseName::new(name).unwrap(), Revision(number(place)));
                let there = state.candidate_at(&name, place).map(|candidate| candidate.at);
                let at = WaiterLocation {
                    node: step
                        .number("node")
                        .map_or(there.map_or(NodeId(1), |at| at.node), NodeId),
                    start: there.map_or(1, |at| at.start),
                };
                (name, place, at)
            });
            let op = Operation::EndLeases {
                leadership: decided_by(world, step),
                leases: leases.collect(),
                lapsed: lapsed.collect(),
            };
            (op, true)
        }
        "campaign" => {
            let name = lease(step);
            let connection = step.raw("replica").map(|replica| {
                let replica = ReplicaName::new(replica).unwrap();
                let connected = name.agent().and_then(|id| state.agent(&id).cloned());
                let current = connected.and_then(|a| a.connections.get(&replica).map(|c| c.epoch));
                let epoch = step.number("epoch").map(Epoch).or(current).unwrap_or_default();
                (replica, epoch)
            });
            let by_node = connection.is_some();
            let candidate = step.raw("candidate").or(step.raw("replica")).unwrap_or("someone");
            let op = Campaign {
                name,
                candidate: CandidateId::new(candidate).unwrap(),
                holder: step.text("holder", candidate),
                ttl_ms: step.number("ttl").unwrap_or(5_000),
                at: waits_at(step),
                connection,
                resume: step.number("resume").map(FencingToken),
            };
            (Operation::Campaign(op), by_node)
        }
        "withdraw" => {
            let op = Operation::Withdraw {
                name: lease(step),
                candidate: CandidateId::new(step.raw("candidate").unwrap_or("someone")).unwrap(),
                at: waits_at(step),
            };
            (op, false)
        }
        "abandon" => {
            let op = Operation::ReleaseAbandoned {
                name: lease(step),
                token: lease_token(world, step),
                agent: agent(step.raw("agent").unwrap_or("dev")),
                replica: ReplicaName::new(step.raw("replica").unwrap_or_default()).unwrap(),
                epoch: Epoch(step.number("epoch").unwrap_or_default()),
            };
            (op, true)
        }
        "prune" => (Operation::Prune, true),
        _ => rollouts::operation(state, step).unwrap_or_else(|| set_up::operation(world, step)),
    }
}

/// Returns the leadership given as `TERM/NODE`, or the current one.
fn decided_by(world: &World, step: &Step<'_>) -> Leadership {
    match step.raw("leadership").and_then(|text| text.split_once('/')) {
        Some((term, node)) => Leadership {
            term: number(term),
            node: NodeId(number(node)),
        },
        None => world.leadership,
    }
}

fn waits_at(step: &Step<'_>) -> WaiterLocation {
    WaiterLocation {
        node: NodeId(step.number("node").unwrap_or(1)),
        start: step.number("start").unwrap_or(1),
    }
}

fn lease(step: &Step<'_>) -> LeaseName {
    LeaseName::new(step.arg(0)).unwrap()
}

fn lease_token(world: &World, step: &Step<'_>) -> FencingToken {
    let held = || world.state.lease(&lease(step)).map(|lease| lease.token);
    step.number("token")
        .map(FencingToken)
        .or_else(held)
        .unwrap_or_default()
}

fn capacity(step: &Step<'_>) -> Capacity {
    Capacity {
        max_sessions: step.number("sessions").map(|n| u32::try_from(n).unwrap()),
        cpu: step.number("cpu"),
        memory: step.number("memory"),
        gpu: step.number("gpu").map(|n| u32::try_from(n).unwrap()),
    }
}

fn outcome(step: &Step<'_>) -> OutcomeDetails {
    OutcomeDetails {
        omitted: None,
        is_stopped: step.flag("stopped"),
        progress: None,
        waits_for: step.raw("waits-for").map(|_| step.text("waits-for", "")),
        is_home_missing: step.flag("home-missing"),
        is_waiting: step.flag("waiting"),
        home_bytes: step.number("home-bytes"),
    }
}

fn quota(step: &Step<'_>) -> Quota {
    Quota {
        sessions: step.number("sessions").map(|n| u32::try_from(n).unwrap()),
        cpu: step.number("cpu"),
        memory: step.number("memory"),
        disk: step.number("disk"),
        gpu: step.number("gpu").map(|n| u32::try_from(n).unwrap()),
    }
}

/// Parses a generation, or the id of a start.
fn reported_start(text: Option<&str>) -> ReportedStart {
    text.map_or(ReportedStart::Current, |text| {
        text.parse().map_or_else(
            |_| ReportedStart::Generation(text.parse().unwrap()),
            ReportedStart::Id,
        )
    })
}

fn home_path(step: &Step<'_>) -> HomePath {
    HomePath {
        user: user(step.raw("user").unwrap_or("admin")),
        name: step.arg(0).parse().unwrap(),
    }
}

/// Parses `NAME:STATE`, `NAME:STATE:GENERATION` or `NAME:STATE:GENERATION:CODE`.
fn reported_session(text: &str) -> ReportedSession {
    let mut parts = text.split(':');
    ReportedSession {
        name: session(parts.next().unwrap()),
        state: reported(parts.next().unwrap()),
        start: reported_start(parts.next()),
        reason: String::new(),
        url: None,
        metadata: String::new(),
        exit: parts
            .next()
            .map(|code| regent_state::record::Exit::Code(code.parse().unwrap())),
        last_output: None,
        home: None,
        is_ready: false,
        waits_for: None,
    }
}

fn boots(step: &Step<'_>) -> Vec<String> {
    let list = step.raw("boots").unwrap_or_default();
    list.split_terminator(',').map(str::to_owned).collect()
}
