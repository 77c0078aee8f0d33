use xsan_formats::error::Code;
use xsan_formats::ids::NodeId;
use xsan_formats::proto::change_roster::{Invite, OfferAuthority};
use xsan_formats::proto::{
    Authority, Invitation, NodeKey, Rights, Role, SecureClusterRequest, Stage, User, UserKey,
};

use super::*;
use crate::sample;
use crate::state::command::{AddNode, Command};

fn apply(state: &mut ClusterState, command: Command) -> Option<Code> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

fn change(state: &mut ClusterState, change: Change) -> Option<Code> {
    apply(state, Command::ChangeRoster(ChangeRoster { change: Some(change) }))
}

fn enrol(node: u32, key: &str) -> Change {
    Change::Enrol(NodeKey { node, key: key.into(), ..NodeKey::default() })
}

fn offer(key: &str, replaces: &str) -> Change {
    let authority = Some(Authority { key: key.into(), ..Authority::default() });
    Change::OfferAuthority(OfferAuthority { authority, replaces: replaces.into() })
}

fn user(key: &str) -> Change {
    let keys = vec![UserKey { key: key.into(), ..UserKey::default() }];
    Change::AddUser(User {
        name: "alice".into(),
        rights: Some(Rights::of(Role::Operator)),
        keys,
        created_unix_ms: 1,
    })
}

fn join(state: &mut ClusterState, name: &str, invitation: &str) -> Option<Code> {
    let add = AddNode {
        cluster_id: state.map().cluster_id.clone(),
        name: name.into(),
        address: "10.0.0.9".into(),
        feature_level: state.feature_level().to_message(),
        key: format!("key of {name}"),
        invitation: invitation.into(),
        ..AddNode::default()
    };
    apply(state, Command::AddNode(add))
}

/// Each step is committed twice, as after the death of a leader.
fn secure() -> ClusterState {
    let mut state = sample::state(2, 1);
    let (switching, secure) =
        (Change::Advance(Stage::Switching.into()), Change::Advance(Stage::Secure.into()));
    let begin = Change::Begin(SecureClusterRequest { nodes: vec![1, 2], ..Default::default() });
    let adopt = Change::AdoptAuthority("a".into());
    for step in [begin, enrol(1, "one"), enrol(2, "two"), switching, offer("a", ""), adopt] {
        assert_eq!(
            change(&mut state.clone(), secure.clone()),
            Some(Code::SecuringUnfinished),
            "before {step:?}"
        );
        assert_eq!((change(&mut state, step.clone()), change(&mut state, step)), (None, None));
        assert_eq!(change(&mut state, user("planted")), Some(Code::ClusterOpen));
        assert_eq!(join(&mut state, "late", ""), Some(Code::SecuringUnfinished));
    }
    assert_eq!(change(&mut state, secure), None);
    state
}

#[test]
fn keys_stay_and_belong_to_one_identity() {
    let mut state = secure();
    assert_eq!(change(&mut state, enrol(1, "other")), None);
    assert_eq!(state.roster().node(1).map(|node| &node.key[..]), Some("one"));
    assert_eq!(change(&mut state, user("one")), Some(Code::InvalidArgument));
    assert_eq!((change(&mut state, user("hers")), change(&mut state, user("hers"))), (None, None));
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
}

#[test]
fn a_token_admits_one_node_and_ends_with_its_authority() {
    let mut state = secure();
    for id in ["first", "second"] {
        let invitation = Some(Invitation { id: id.into(), expires_unix_ms: 9, ..Invitation::default() });
        assert_eq!(change(&mut state, Change::Invite(Invite { invitation, unix_ms: 1 })), None);
    }
    assert_eq!(join(&mut state, "x", ""), Some(Code::TokenInvalid));
    assert_eq!((join(&mut state, "x", "first"), join(&mut state, "x", "first")), (None, None));
    assert_eq!(join(&mut state, "y", "first"), Some(Code::TokenInvalid));
    assert_eq!(change(&mut state, offer("b", "a")), None);
    assert_eq!(change(&mut state, Change::AdoptAuthority("b".into())), None);
    assert_eq!(join(&mut state, "y", "second"), Some(Code::TokenInvalid));
}

#[test]
fn an_authority_that_a_removed_node_has_seen_is_not_adopted() {
    let mut state = secure();
    assert_eq!(change(&mut state, offer("b", "a")), None);
    state.identities.dismiss(NodeId(2), &mut Edit::new(state.version(), &mut Touched::default()));
    assert!(state.roster().is_exposed);
    assert_eq!(change(&mut state, Change::AdoptAuthority("b".into())), Some(Code::SecuringUnfinished));
}

#[test]
fn a_deleted_operator_cannot_use_a_token() {
    let mut state = secure();
    assert_eq!(change(&mut state, user("key of alice")), None);
    let invitation = Some(Invitation { id: "token".into(), expires_unix_ms: 9, ..Invitation::default() });
    assert_eq!(change(&mut state, Change::Invite(Invite { invitation, unix_ms: 1 })), None);
    let alice = state.roster().users[0].clone();
    assert_eq!(change(&mut state, Change::RemoveUser(alice)), None);
    assert_eq!(join(&mut state, "new", "token"), Some(Code::TokenInvalid));
}
