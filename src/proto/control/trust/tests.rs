//! Tests the pinning of nodes' public keys, and the replacement of the certificate authority (CA)
//! with its steps in every order.

use super::*;
use crate::change_log::sink::{Definition, SinkCommand};
use crate::control::Command;
use crate::control::members::MemberState;
use crate::control::tests::fixtures::{assert_stored_bytes_end_with, one_node_cluster_at};
use crate::level::FormatLevel;
use crate::secret::Secret;

/// A fake voucher: a certificate for a node's public key, signed by the member that admitted the
/// node. The fields are the node's id, the node's key and the signer's key.
struct FakeVoucher(u64, [u8; 1], u8);

impl Voucher for FakeVoucher {
    fn subject(&self) -> (NodeId, &[u8]) {
        (NodeId(self.0), &self.1)
    }

    fn is_signed_by(&self, key: &[u8]) -> bool {
        key == [self.2]
    }
}

fn pin_command(node: u8) -> Command {
    Command::Trust(TrustCommand::Pin {
        node: NodeId(node.into()),
        key: vec![node],
    })
}

fn three_node_cluster(pinned_count: u8) -> State {
    let mut state = one_node_cluster_at(FormatLevel::OLDEST);
    let member = state.members[&NodeId(1)].clone();
    state
        .members
        .extend([2, 3].map(|node| (NodeId(node), member.clone())));
    state.next_node_id = 4;
    (1..=pinned_count).for_each(|node| assert!(state.apply(pin_command(node)).is_ok()));
    state
}

fn remove_third_node(state: &mut State) {
    state.members.get_mut(&NodeId(3)).unwrap().state = MemberState::Removed;
}

fn accepts_key(state: &State, node: u64, key: u8, vouchers: &[FakeVoucher]) -> bool {
    state.is_key_of(NodeId(node), &[key], vouchers)
}

#[test]
fn a_removed_machine_can_neither_impersonate_nor_vouch_for_a_node() {
    let mut state = three_node_cluster(3);
    let chain_via_third_node = [FakeVoucher(9, [9], 3), FakeVoucher(3, [3], 1)];
    assert!(accepts_key(&state, 9, 9, &chain_via_third_node));
    remove_third_node(&mut state);
    assert!(!accepts_key(&state, 9, 9, &chain_via_third_node));
    assert!(!accepts_key(&state, 9, 9, &[]));
    assert!(accepts_key(&state, 2, 2, &[]));
    assert!(!accepts_key(&state, 2, 9, &[FakeVoucher(2, [9], 1)]));
    assert!(
        state
            .apply(Command::Trust(TrustCommand::Pin {
                node: NodeId(2),
                key: vec![9]
            }))
            .is_err()
    );
    state.members.remove(&NodeId(3));
    state.apply(pin_command(1)).unwrap();
    assert!(
        !accepts_key(&state, 9, 9, &chain_via_third_node),
        "also after its name is forgotten"
    );
}

#[test]
fn an_unknown_node_is_accepted_only_with_an_unbroken_voucher_chain() {
    let state = three_node_cluster(3);
    assert!(accepts_key(
        &state,
        5,
        5,
        &[FakeVoucher(5, [5], 4), FakeVoucher(4, [4], 1)]
    ));
    assert!(!accepts_key(
        &state,
        5,
        9,
        &[FakeVoucher(5, [9], 9), FakeVoucher(4, [4], 1)]
    ));
    assert!(!accepts_key(&state, 4, 9, &[FakeVoucher(4, [4], 1)]));
    assert!(!accepts_key(&state, 5, 4, &[FakeVoucher(4, [4], 1)]));
}

#[test]
fn an_upgraded_cluster_enforces_pins_once_every_member_is_pinned() {
    let mut state = three_node_cluster(2);
    assert!(accepts_key(&state, 3, 3, &[]));
    assert!(!accepts_key(&state, 2, 9, &[]));
    assert!(state.check_may_begin_ca_step(TrustStep::Prepare).is_err());
    assert!(!state.must_pin_key(NodeId(1)));
    remove_third_node(&mut state);
    assert!(state.must_pin_key(NodeId(1)));
    state.apply(pin_command(1)).unwrap();
    assert!(!accepts_key(&state, 9, 9, &[]));
}

/// One pair for each node: the CA that signed the node's certificate, and a second CA that the node
/// trusts, if any.
type NodeAuthorities = [(u8, Option<u8>); 3];

#[test]
fn members_trust_each_other_at_every_step_of_a_ca_replacement() {
    let mut unexplored: Vec<(State, NodeAuthorities)> =
        vec![(three_node_cluster(3), [(0, None); 3])];
    let mut explored = BTreeSet::new();
    while let Some((state, authorities)) = unexplored.pop() {
        if !explored.insert((
            postcard::to_vec(&state.sections.trust).unwrap(),
            authorities,
        )) {
            continue;
        }
        assert!(
            authorities.iter().all(|(presented_ca, _)| authorities
                .iter()
                .all(|peer| peer.0 == *presented_ca || peer.1 == Some(*presented_ca))),
            "{authorities:?}"
        );
        let mut explore = |command, authorities| {
            let mut next_state = state.clone();
            assert!(next_state.apply(Command::Trust(command)).is_ok() || next_state == state);
            unexplored.push((next_state, authorities));
        };
        for (step, new_authority) in TrustStep::ALL
            .into_iter()
            .flat_map(|step| [(step, 1), (step, 2)])
        {
            explore(
                TrustCommand::BeginStep {
                    authority_hash: [new_authority; 32],
                    step,
                },
                authorities,
            );
        }
        let Some(AuthorityReplacement {
            authority_hash,
            step,
            ..
        }) = state.sections.trust.replacement
        else {
            continue;
        };
        for (index, (presented_ca, second_ca)) in authorities.into_iter().enumerate() {
            let mut authorities = authorities;
            authorities[index] = match step {
                TrustStep::Prepare => (presented_ca, Some(authority_hash[0])),
                TrustStep::Switch if presented_ca == authority_hash[0] => (presented_ca, second_ca),
                TrustStep::Switch => (authority_hash[0], Some(presented_ca)),
                TrustStep::Finish | TrustStep::Cancel => (presented_ca, None),
            };
            explore(
                TrustCommand::StepDone {
                    node: NodeId(index as u64 + 1),
                    authority_hash,
                    step,
                },
                authorities,
            );
        }
    }
    assert!(
        explored
            .iter()
            .any(|(_, authorities)| *authorities == [(2, None); 3])
    );
}

#[test]
fn trust_commands_and_sink_authorizations_match_golden_bytes() {
    let hex = |command: &Command| codec::hex(&postcard::to_vec(command).unwrap());
    let authority_hex = "07".repeat(32);
    let begin_step = Command::Trust(TrustCommand::BeginStep {
        authority_hash: [7; 32],
        step: TrustStep::Prepare,
    });
    let step_done = Command::Trust(TrustCommand::StepDone {
        node: NodeId(2),
        authority_hash: [7; 32],
        step: TrustStep::Prepare,
    });
    assert_eq!(
        [&pin_command(1), &begin_step, &step_done].map(hex),
        [
            "2400010101".to_owned(),
            format!("2401{authority_hex}00"),
            format!("240202{authority_hex}00")
        ]
    );
    assert_eq!(postcard::to_vec(&TrustStep::ALL).unwrap(), [0, 1, 2, 3]);
    let secret = Secret::new("a".to_owned());
    let put_sink = SinkCommand::PutWithAuthorization {
        name: "s".to_owned(),
        buckets: Vec::new(),
        definition: Definition {
            push_target: None,
            one_event_per_request: false,
            retention_ms: 1,
            lag_alarm_ms: 2,
        },
        secret: None,
        authorization: Some(secret.clone()),
    };
    assert_eq!(hex(&Command::Sink(put_sink)), "1a050173000000010200010161");

    let mut state = three_node_cluster(3);
    state.apply(begin_step).unwrap();
    state.apply(step_done).unwrap();
    state
        .sections
        .sink_authorizations
        .insert("s".to_owned(), secret);
    assert_stored_bytes_end_with(
        &state,
        &format!("11050101730161122f030101010201020301030101{authority_hex}000102"),
    );
}
