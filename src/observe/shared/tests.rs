//! The table is whole, and what is counted is all there is.

use std::collections::BTreeSet;

use super::{Id, Kind, PIECES, piece_sizes};
use ringfort_base::id::NodeId;
use ringfort_proto::control::{State, User};

#[test]
fn each_piece_is_listed_once_and_fully_described() {
    let ids: BTreeSet<Id> = PIECES.iter().map(|piece| piece.id).collect();
    let names: BTreeSet<&str> = PIECES.iter().map(|piece| piece.name).collect();
    assert_eq!((ids.len(), names.len()), (PIECES.len(), PIECES.len()));
    assert!(
        PIECES.is_sorted_by_key(|piece| piece.kind),
        "by kind, the dearest first"
    );
    for piece in PIECES {
        for text in [piece.what, piece.why, piece.stops, piece.goes_on] {
            assert!(text.ends_with('.'), "{}: {text}", piece.name);
            assert!(!text.contains("  "), "{}: {text}", piece.name);
        }
    }
}

#[test]
fn what_is_agreed_on_is_what_the_control_state_holds() {
    let state = State::default();
    let counted: BTreeSet<Id> = piece_sizes(&state).into_iter().map(|(id, _)| id).collect();
    let listed = PIECES
        .iter()
        .filter(|piece| piece.kind == Kind::Consensus)
        .map(|piece| piece.id);
    let of_features = [
        Id::Tasks,
        Id::Documents,
        Id::Sources,
        Id::Sinks,
        Id::Fleets,
        Id::Site,
    ];
    assert_eq!(counted, listed.chain(of_features).collect());
}

#[test]
fn all_pieces_together_weigh_what_the_whole_state_does() {
    let mut state = State::default();
    let user = User {
        password_hash: "!".to_owned(),
        scopes: Vec::new(),
        made_ms: 1,
    };
    state.users.insert("ann".to_owned(), user);
    let whole = postcard::to_vec(&state).unwrap().len() as u64;
    let parts = piece_sizes(&state);
    assert_eq!(
        parts
            .iter()
            .map(|(_, piece_sizes)| piece_sizes.bytes)
            .sum::<u64>(),
        whole
    );
    let users = parts.iter().find(|(id, _)| *id == Id::Users).unwrap().1;
    assert_eq!((users.entries, users.bytes), (1, 9));
}

#[test]
fn pins_and_the_app_do_not_count_as_settings() {
    let mut state = State::default();
    state.sections.trust.pins.insert(NodeId(1), vec![0; 1000]);
    state.sections.app.revision = 1;
    state.sections.app.paused.insert("j".repeat(2000));

    let bytes_of = |piece_id| {
        piece_sizes(&state)
            .into_iter()
            .find(|(id, _)| *id == piece_id)
            .unwrap()
            .1
            .bytes
    };
    assert!((1000..1100).contains(&bytes_of(Id::Members)));
    assert!((2000..2100).contains(&bytes_of(Id::App)));
    assert!(bytes_of(Id::Settings) < 100);
}
