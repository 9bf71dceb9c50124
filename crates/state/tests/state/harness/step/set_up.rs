//! Steps for machines, keys and the certificate for browsers.

use regent_state::Operation;
use regent_state::operation::{FinishOrder, JoinMachine, NewNode};
use regent_state::record::{BrowserSettings, CertificateSource, JoinScope, KeyPart};
use regent_types::keys::{CertificateWithKey, Keyring};
use regent_types::{NodeId, Revision};

use super::{Step, World, agent, hash, number, quota, short_hash, token};

/// Returns the operation of a step, and whether the cluster itself is its default caller.
pub(super) fn operation(world: &World, step: &Step<'_>) -> (Operation, bool) {
    let node = || NodeId(number(step.arg(0)));
    let agent_token = step.raw("agent-token").map(|id| (token(id), hash(id)));
    let generation = step.raw("generation").map_or(1, |text| text.parse().unwrap());
    let operation = match step.word {
        "join" => Operation::JoinMachine(Box::new(JoinMachine {
            token: hash(step.raw("token").unwrap()),
            name: Some(agent(step.arg(0))),
            node: step.raw("node").map(|host| NewNode {
                id: None,
                incarnation: short_hash(step.raw("folder").unwrap_or(host)),
                peer: format!("{host}:1"),
                http: format!("https://{host}:2"),
            }),
            agent_token,
            replaces: step.raw("replaces").map(agent),
        })),
        "name-first" => Operation::NameFirstMachine {
            node: node(),
            name: agent(step.arg(1)),
            agent_token,
        },
        "root-token" => Operation::CreateRootToken {
            node: node(),
            id: token(step.arg(1)),
            hash: hash(step.arg(1)),
        },
        "redeem" => Operation::RedeemLink {
            link: hash(step.arg(0)),
            id: token(step.arg(1)),
            hash: hash(step.arg(1)),
            ttl_ms: number("1h"),
        },
        "first-keyring" => Operation::SetFirstKeyring(
            Keyring::new(certificate("first")),
            regent_state::record::RecoveryKey::new("first".to_owned()),
        ),
        "rotate-keys" => Operation::RotateKeys {
            keyring: Some(Keyring {
                generation,
                is_rotating: true,
                ..Keyring::new(certificate("next"))
            }),
            recovery_part: KeyPart("part".to_owned()),
        },
        "confirm-keyring" => Operation::ConfirmKeyring {
            node: node(),
            generation,
        },
        "browser-access" => Operation::SetBrowserAccess(Some(BrowserSettings {
            console_url: format!("https://{}", step.arg(0)),
            session_domain: "sessions.test".to_owned(),
            source: CertificateSource::Trial,
        })),
        "begin-order" => Operation::BeginOrder { wall_ms: world.now },
        "finish-order" => Operation::FinishOrder(FinishOrder {
            id: Revision(number(step.arg(0))),
            issuer_key: None,
            result: match step.raw("error") {
                Some(error) => Err(error.to_owned()),
                None => Ok(certificate("ordered")),
            },
        }),
        "default-quota" => Operation::SetDefaultQuota(quota(step)),
        other => panic!("unknown step {other:?} in {:?}", step.line),
    };
    let by_admin = matches!(step.word, "rotate-keys" | "browser-access" | "default-quota");
    (operation, !by_admin)
}

/// Parses `node`, `console`, `node-replacing:NAME`, `agent-replacing:NAME` or a pattern for agents.
pub(super) fn join_scope(step: &Step<'_>, text: &str, uses: u32) -> JoinScope {
    match text.split_once(':') {
        Some(("node-replacing", name)) => JoinScope::ReplacingNode(agent(name)),
        Some(("agent-replacing", name)) => JoinScope::ReplacingAgent(agent(name)),
        None if text == "node" => JoinScope::Node,
        None if text == "console" => JoinScope::Console,
        _ => JoinScope::Agent {
            pattern: text.to_owned(),
            uses,
            enrolment: step.raw("senders").map(|names| {
                std::sync::Arc::new(regent_state::record::Enrolment {
                    labels: super::labels(step.raw("labels")),
                    senders: Some(regent_state::record::Audience::new(
                        names.split(',').map(super::user),
                        [],
                    )),
                })
            }),
        },
    }
}

fn certificate(text: &str) -> CertificateWithKey {
    CertificateWithKey {
        certificate: text.to_owned(),
        key: "key".to_owned(),
    }
}
