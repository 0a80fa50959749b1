//! States, commands and assertions shared by the tests of the control state.

use crate::access::audit::{Attribution, Via};
use crate::access::scope::Scope;
use crate::control::members::ClusterChange;
use crate::control::members::tests::{admission, one_node_cluster};
use crate::control::part::NodeDeparture;
use crate::control::{Command, State, Token, User};
use crate::kv::bucket::{Definition, Kind};
use crate::level::FormatLevel;
use ringfort_base::codec;
use ringfort_base::id::NodeId;

/// Returns an empty state at this storage format level. No cluster is bootstrapped in it.
pub(crate) fn state_at_level(level: FormatLevel) -> State {
    let mut state = State::default();
    state.sections.format = level.to_stored();
    state
}

/// Returns a cluster of one node at this format level.
pub(crate) fn one_node_cluster_at(level: FormatLevel) -> State {
    let mut state = one_node_cluster();
    state.sections.format = level.to_stored();
    state
}

pub(crate) fn admit_two_nodes(state: &mut State) {
    for (hash_byte, nonce) in [(1, 2), (2, 3)] {
        let admit_change = ClusterChange::Admit(Box::new(admission(hash_byte, nonce)));
        for change in [new_invite(hash_byte, None), admit_change] {
            state.apply(Command::Cluster(change)).unwrap();
        }
    }
}

pub(crate) fn new_invite(hash_byte: u8, replaces: Option<NodeId>) -> ClusterChange {
    ClusterChange::Invite {
        hash: [hash_byte; 32],
        created_ms: 0,
        expires_ms: 100,
        replaces,
    }
}

pub(crate) fn remove_node(node: NodeId, accept_loss: bool) -> ClusterChange {
    let departure = NodeDeparture::Remove { node, accept_loss };
    ClusterChange::Depart {
        departure,
        seen_departure_count: None,
    }
}

pub(crate) fn definition_of_kind(kind: Kind) -> Definition {
    Definition {
        kind,
        ..Definition::default()
    }
}

pub(crate) fn put_bucket(name: &str, definition: Definition) -> Command {
    let name = name.to_owned();
    Command::PutBucket { name, definition }
}

pub(crate) fn remove_bucket(name: &str) -> Command {
    let name = name.to_owned();
    Command::RemoveBucket { name }
}

pub(crate) fn create_bucket(state: &mut State, name: &str, kind: Kind) {
    state
        .apply(put_bucket(name, definition_of_kind(kind)))
        .unwrap();
}

pub(crate) fn data_token() -> Token {
    Token {
        name: "t".into(),
        hash: [7; 32],
        rights: vec![Scope::Data].into(),
        created_ms: 1,
        expires_ms: None,
    }
}

pub(crate) fn user(scopes: &[Scope], password_hash: &str) -> User {
    User {
        password_hash: password_hash.to_owned(),
        scopes: scopes.to_vec(),
        created_ms: 1,
    }
}

/// Wraps a command so that the audit log attributes it to the user `ann`, authenticated by `via`.
pub(crate) fn audited_via(via: Via, command: Command) -> Command {
    let attribution = Attribution {
        name: "ann".into(),
        via,
        address: None,
        at_ms: 5,
    };
    Command::LegacyAudited {
        by: attribution,
        audit_text: command.describe(),
        command: Box::new(command),
    }
}

/// Asserts that the encoded state ends with the bytes `golden_hex`, and that it decodes to the same
/// state.
#[track_caller]
pub(crate) fn assert_stored_bytes_end_with(state: &State, golden_hex: &str) {
    let bytes = postcard::to_vec(state).unwrap();
    let hex = codec::hex(&bytes);
    assert!(hex.ends_with(golden_hex), "{hex}");
    assert_eq!(postcard::from_bytes::<State>(&bytes).unwrap(), *state);
}
