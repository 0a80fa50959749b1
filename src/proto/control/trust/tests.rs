//! Tests the rules of pins, and every order of a replacement's steps.

use super::*;
use crate::change_log::sink::{Definition, SinkCommand};
use crate::control::Command;
use crate::control::members::MemberState;
use crate::control::tests::fixtures::{assert_stored_end, begun_at};
use crate::level::Level;
use crate::secret::Secret;

/// A node, its key, and the key that has signed.
struct Signed(u64, [u8; 1], u8);

impl Voucher for Signed {
    fn subject(&self) -> (NodeId, &[u8]) {
        (NodeId(self.0), &self.1)
    }

    fn is_signed_by(&self, key: &[u8]) -> bool {
        key == [self.2]
    }
}

fn pin(node: u8) -> Command {
    Command::Trust(TrustCommand::Pin {
        node: NodeId(node.into()),
        key: vec![node],
    })
}

fn three(pinned: u8) -> State {
    let mut state = begun_at(Level::OLDEST);
    let member = state.members[&NodeId(1)].clone();
    state
        .members
        .extend([2, 3].map(|node| (NodeId(node), member.clone())));
    state.next_node = 4;
    (1..=pinned).for_each(|node| assert!(state.apply(pin(node)).is_ok()));
    state
}

fn remove_third(state: &mut State) {
    state.members.get_mut(&NodeId(3)).unwrap().state = MemberState::Removed;
}

fn accepts(state: &State, node: u64, key: u8, vouchers: &[Signed]) -> bool {
    state.is_key_of(NodeId(node), &[key], vouchers)
}

#[test]
fn a_removed_machine_can_neither_pose_nor_vouch() {
    let mut state = three(3);
    let by_third = [Signed(9, [9], 3), Signed(3, [3], 1)];
    assert!(accepts(&state, 9, 9, &by_third));
    remove_third(&mut state);
    assert!(!accepts(&state, 9, 9, &by_third));
    assert!(!accepts(&state, 9, 9, &[]));
    assert!(accepts(&state, 2, 2, &[]));
    assert!(!accepts(&state, 2, 9, &[Signed(2, [9], 1)]));
    assert!(
        state
            .apply(Command::Trust(TrustCommand::Pin {
                node: NodeId(2),
                key: vec![9]
            }))
            .is_err()
    );
    state.members.remove(&NodeId(3));
    state.apply(pin(1)).unwrap();
    assert!(
        !accepts(&state, 9, 9, &by_third),
        "also after its name is forgotten"
    );
}

#[test]
fn a_member_that_was_away_accepts_only_an_unbroken_line_of_admitters() {
    let state = three(3);
    assert!(accepts(
        &state,
        5,
        5,
        &[Signed(5, [5], 4), Signed(4, [4], 1)]
    ));
    assert!(!accepts(
        &state,
        5,
        9,
        &[Signed(5, [9], 9), Signed(4, [4], 1)]
    ));
    assert!(!accepts(&state, 4, 9, &[Signed(4, [4], 1)]));
    assert!(!accepts(&state, 5, 4, &[Signed(4, [4], 1)]));
}

#[test]
fn an_updated_cluster_enforces_pins_once_no_member_lacks_one() {
    let mut state = three(2);
    assert!(accepts(&state, 3, 3, &[]));
    assert!(!accepts(&state, 2, 9, &[]));
    assert!(state.check_step(TrustStep::Prepare).is_err());
    assert!(!state.needs_pin_of(NodeId(1)));
    remove_third(&mut state);
    assert!(state.needs_pin_of(NodeId(1)));
    state.apply(pin(1)).unwrap();
    assert!(!accepts(&state, 9, 9, &[]));
}

/// What a node shows, and what it trusts besides.
type Files = [(u8, Option<u8>); 3];

#[test]
fn in_every_order_of_steps_each_member_trusts_what_the_others_show() {
    let mut open: Vec<(State, Files)> = vec![(three(3), [(0, None); 3])];
    let mut seen = BTreeSet::new();
    while let Some((state, files)) = open.pop() {
        if !seen.insert((postcard::to_vec(&state.sections.trust).unwrap(), files)) {
            continue;
        }
        assert!(
            files.iter().all(|(shown, _)| files
                .iter()
                .all(|it| it.0 == *shown || it.1 == Some(*shown))),
            "{files:?}"
        );
        let mut then = |command, files| {
            let mut next = state.clone();
            assert!(next.apply(Command::Trust(command)).is_ok() || next == state);
            open.push((next, files));
        };
        for (step, new) in TrustStep::ALL
            .into_iter()
            .flat_map(|step| [(step, 1), (step, 2)])
        {
            then(
                TrustCommand::Begin {
                    authority: [new; 32],
                    step,
                },
                files,
            );
        }
        let Some(Replacement {
            authority, step, ..
        }) = state.sections.trust.replacement
        else {
            continue;
        };
        for (at, (shown, other)) in files.into_iter().enumerate() {
            let mut files = files;
            files[at] = match step {
                TrustStep::Prepare => (shown, Some(authority[0])),
                TrustStep::Switch if shown == authority[0] => (shown, other),
                TrustStep::Switch => (authority[0], Some(shown)),
                TrustStep::Finish | TrustStep::Cancel => (shown, None),
            };
            then(
                TrustCommand::Done {
                    node: NodeId(at as u64 + 1),
                    authority,
                    step,
                },
                files,
            );
        }
    }
    assert!(seen.iter().any(|(_, files)| *files == [(2, None); 3]));
}

#[test]
fn golden_bytes_of_trust_and_of_a_sinks_authorization() {
    let hex = |command: &Command| codec::hex(&postcard::to_vec(command).unwrap());
    let sha = "07".repeat(32);
    let begin = Command::Trust(TrustCommand::Begin {
        authority: [7; 32],
        step: TrustStep::Prepare,
    });
    let done = Command::Trust(TrustCommand::Done {
        node: NodeId(2),
        authority: [7; 32],
        step: TrustStep::Prepare,
    });
    assert_eq!(
        [&pin(1), &begin, &done].map(hex),
        [
            "2400010101".to_owned(),
            format!("2401{sha}00"),
            format!("240202{sha}00")
        ]
    );
    assert_eq!(postcard::to_vec(&TrustStep::ALL).unwrap(), [0, 1, 2, 3]);
    let secret = Secret::new("a".to_owned());
    let put = SinkCommand::PutAuthorized {
        name: "s".to_owned(),
        buckets: Vec::new(),
        definition: Definition {
            url: None,
            single: false,
            keep_ms: 1,
            behind_ms: 2,
        },
        secret: None,
        authorization: Some(secret.clone()),
    };
    assert_eq!(hex(&Command::Sink(put)), "1a050173000000010200010161");

    let mut state = three(3);
    state.apply(begin).unwrap();
    state.apply(done).unwrap();
    state
        .sections
        .sink_authorizations
        .insert("s".to_owned(), secret);
    assert_stored_end(
        &state,
        &format!("11050101730161122f030101010201020301030101{sha}000102"),
    );
}
