//! Checks the invariants of restored states.

use std::collections::BTreeSet;

use regent_state::record::{CommandState, Subject};
use regent_state::{EventKind, KeptTokens, RestoreOptions, State, Successor};
use regent_types::{ClusterId, NodeId, Revision, TokenId};

use super::harness::world::{bytes, decode};

/// Returns a plan with default options.
pub(crate) fn successor() -> Successor {
    Successor {
        cluster: ClusterId::new("new").unwrap(),
        node: NodeId(7),
        incarnation: [7; 16],
        peer: "10.0.0.7:7000".to_owned(),
        http: "http://10.0.0.7:8000".to_owned(),
    }
}

pub(crate) fn plan(at: u64) -> RestoreOptions {
    RestoreOptions {
        at,
        above: Revision(0),
        kept_tokens: KeptTokens::None,
        is_backup: false,
        old_cluster_is_dead: false,
        admin_token: Some((TokenId::new("fresh").unwrap(), [9; 32])),
        recovery_key: None,
    }
}

/// Restores a state and checks everything that does not depend on the story.
pub(crate) fn check(old: &State, at: u64, keep_tokens: bool) {
    let plan = RestoreOptions {
        kept_tokens: if keep_tokens {
            KeptTokens::All
        } else {
            KeptTokens::None
        },
        ..plan(at)
    };
    let new = old.restored_as(&successor(), &plan).unwrap();
    let again = old.restored_as(&successor(), &plan).unwrap();
    assert_eq!(bytes(&new), bytes(&again), "a restore is not the same each time");
    new.check().unwrap();
    let copy = decode(&new.encode_chunks().collect::<Vec<_>>());
    assert_eq!(bytes(&copy), bytes(&new));

    assert_eq!(new.cluster_id(), Some(&successor().cluster));
    assert!(new.now() >= old.now().max(at));
    assert!(
        new.revision() > old.revision(),
        "a token of the new cluster may be one of the old"
    );
    let restored = new.restored().unwrap();
    assert_eq!(restored.from.first(), old.cluster_id());
    assert!(new.candidates().is_empty());
    assert!((new.leases().values()).all(|lease| lease.name.host().is_some() && lease.is_revoked()));
    for agent in new.agents().values() {
        assert!(!agent.is_online() && agent.leader.is_none(), "{agent:?}");
    }
    for command in new.commands().values() {
        match (&command.state, old.command(&command.id)) {
            // Stop commands that clean up after failed starts.
            (CommandState::Pending { .. }, None) => assert_eq!(command.seq.0, new.revision()),
            (CommandState::Failed { error, .. }, Some(was)) if !was.state.is_final() => {
                let caveat = command.custom().map_or("", |_| "; it may have run");
                assert_eq!(**error, format!("restored{caveat}"));
            }
            (state, Some(was)) => assert!(state.is_final() && was.state == *state, "{command:?}"),
            (_, None) => panic!("{command:?} is new"),
        }
    }
    assert_eq!(new.sessions().len(), old.sessions().len());
    assert_eq!(new.users().len(), old.users().len());
    let tokens: BTreeSet<_> = new.tokens().keys().map(TokenId::as_str).collect();
    let kept = old
        .tokens()
        .values()
        .filter(|token| keep_tokens && token.root_of.is_none() && !matches!(token.subject, Subject::Join(_)))
        .map(|token| token.id.as_str());
    assert_eq!(tokens, kept.chain(["fresh"]).collect());
    let told = new
        .events()
        .iter()
        .filter(|(_, event)| event.kind == EventKind::ClusterRestored);
    let (id, _) = told.last().unwrap();
    assert_eq!(id.0, new.revision());

    // Restore the new cluster once more.
    let third = Successor {
        cluster: ClusterId::new("third").unwrap(),
        ..successor()
    };
    let third = new.restored_as(&third, &plan).unwrap();
    assert!(third.revision() > new.revision());
    let from = &third.restored().unwrap().from;
    assert_eq!(
        from[..2],
        [ClusterId::new("new").unwrap(), old.cluster_id().unwrap().clone()]
    );
}
