//! The state machine with a clock and the periodic tasks of a leader, without Raft.

use std::fmt::Debug;
use std::str::FromStr;

use regent_state::operation::{CreateUser, InitCluster, PutTemplate};
use regent_state::record::{Manifest, Needs, Quota, Role, TemplateSettings};
use regent_state::{Applied, Caller, Leadership, Meta, Operation, Request, RestoreOptions, State};
use regent_types::{CommandId, NodeId, Revision};

pub(super) const HOUR: u64 = 3_600_000;

pub(super) fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub(super) struct Cluster {
    pub(super) state: State,
    pub(super) now: u64,
    commands: u64,
}

impl Cluster {
    /// Returns a cluster with these users, and the templates `open` and `locked`.
    pub(super) fn new(users: &[&str]) -> Self {
        let mut cluster = Self {
            state: State::new(),
            now: 1_800_000_000_000,
            commands: 0,
        };
        let token = Some((parse("admin"), [0; 32]));
        let init = InitCluster {
            cluster_id: parse("model"),
            admin: parse("admin"),
            password_hash: None,
            token,
        };
        cluster.as_node(Operation::InitCluster(init)).unwrap();
        for user in users {
            cluster.replace_user(user);
        }
        for name in ["open", "locked"] {
            let text = serde_json::json!({ "metadata": { "name": name }, "spec": { "command": ["sleep"] } });
            let manifest = Manifest {
                text: text.to_string().into(),
                needs: Needs::default(),
            };
            let template = PutTemplate {
                name: parse(name),
                manifest,
                cpu: 1,
                memory: 1,
                create_only: true,
                if_match: None,
                settings: TemplateSettings {
                    forbids_exec: name != "open",
                    stop_after: Some(2_000),
                    ..TemplateSettings::default()
                },
            };
            cluster.apply(Operation::PutTemplate(Box::new(template))).unwrap();
        }
        cluster
    }

    /// Applies a request of the admin.
    pub(super) fn apply(&mut self, operation: Operation) -> Applied {
        self.apply_as(Caller::Token(parse("admin")), operation)
    }

    pub(super) fn as_node(&mut self, operation: Operation) -> Applied {
        self.apply_as(Caller::Node(NodeId(1)), operation)
    }

    fn apply_as(&mut self, caller: Caller, operation: Operation) -> Applied {
        let meta = Meta {
            leadership: Leadership::default(),
            at: self.now,
        };
        self.state.apply(
            &meta,
            &Request {
                caller,
                idempotency: None,
                operation,
            },
        )
    }

    pub(super) fn command_id(&mut self) -> CommandId {
        self.commands += 1;
        parse(&format!("c{}", self.commands))
    }

    /// Deletes a user if it exists, and creates another one with its name.
    pub(super) fn replace_user(&mut self, name: &str) {
        drop(self.apply(Operation::DeleteUser { name: parse(name) }));
        let user = CreateUser {
            name: parse(name),
            password_hash: None,
            role: Role::User,
            quota: Quota::default(),
        };
        self.apply(Operation::CreateUser(user)).unwrap();
    }

    pub(super) fn run_timers(&mut self) {
        let state = self.state.clone();
        let due = state.due(self.now, usize::MAX, 0, &|_| 0, &mut || self.command_id());
        for due in due.operations {
            drop(self.as_node(due.operation));
        }
        let waiting = state
            .waiting_sessions()
            .map(|session| (session.name.clone(), self.command_id()));
        let waiting: Vec<_> = waiting.collect();
        if !waiting.is_empty() {
            self.as_node(Operation::PlaceQueued(waiting)).unwrap();
        }
    }

    pub(super) fn restore(&mut self, backup: &State) {
        self.now += 1_000;
        let successor = regent_state::Successor {
            cluster: parse(&format!("restored-{}", self.now)),
            node: NodeId(1),
            incarnation: [0; 16],
            peer: String::new(),
            http: String::new(),
        };
        let plan = RestoreOptions {
            at: self.now,
            above: Revision(0),
            kept_tokens: regent_state::KeptTokens::All,
            is_backup: false,
            old_cluster_is_dead: true,
            admin_token: None,
            recovery_key: None,
        };
        self.state = backup.restored_as(&successor, &plan).unwrap();
    }
}
