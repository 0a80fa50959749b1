//! Tests invites and the admission of nodes.

use std::collections::BTreeSet;

use crate::access::audit::Via;
use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::control::members::{
    AdmissionRequest, Announcement, ClusterChange, INVITES_MAX, LayoutCommit, MemberState,
    TOMBSTONES_MAX,
};
use crate::control::tests::fixtures::{audited_via, new_invite, remove_node};
use crate::control::{ClusterIdentity, Command, State};
use crate::refusal::Refused;
use ringfort_base::id::{ClusterId, NodeId};

/// Returns a newly bootstrapped cluster of one node.
pub(crate) fn one_node_cluster() -> State {
    let mut state = State::default();
    let cluster_identity = ClusterIdentity {
        cluster: ClusterId(1),
        first_node: NodeId(1),
        created_ms: 1,
        context_secret: [3; 32],
    };
    assert_eq!(
        state.apply(Command::Bootstrap(cluster_identity)),
        Ok(Applied::Created)
    );
    state
}

/// Builds a join request. `secret` selects the invite. `nonce` identifies the joining node, and
/// also determines its name, zone and address.
pub(crate) fn admission(secret: u8, nonce: u8) -> AdmissionRequest {
    AdmissionRequest {
        secret_hash: [secret; 32],
        join_nonce_hash: [nonce; 32],
        name: format!("n{nonce}"),
        zone: format!("z{}", nonce % 3),
        weight: 100,
        addresses: vec![format!("10.0.0.{nonce}:7400")],
        url: Some(format!("https://n{nonce}.example:7443")),
        release: "1.2.0".into(),
        received_at_ms: 50,
    }
}

fn admission_at(secret: u8, nonce: u8, received_at_ms: u64) -> AdmissionRequest {
    AdmissionRequest {
        received_at_ms,
        ..admission(secret, nonce)
    }
}

fn apply_change(state: &mut State, change: ClusterChange) -> Result<Applied, Refused> {
    let before = state.clone();
    let applied = state.apply(Command::Cluster(change.clone()));
    if matches!(applied, Err(_) | Ok(Applied::Unchanged)) {
        assert!(*state == before, "{change:?}");
    }
    applied
}

fn add_invite(state: &mut State, secret: u8, created_ms: u64) -> Result<Applied, Refused> {
    apply_change(
        state,
        ClusterChange::Invite {
            hash: [secret; 32],
            created_ms,
            expires_ms: created_ms + 100,
            replaces: None,
        },
    )
}

fn admit(state: &mut State, admission: AdmissionRequest) -> Result<Applied, Refused> {
    apply_change(state, ClusterChange::Admit(Box::new(admission)))
}

#[test]
fn a_cluster_begins_with_one_member_that_owns_everything() {
    let state = one_node_cluster();
    let (node, member) = state.members.first_key_value().unwrap();
    assert_eq!(
        (*node, member.state, member.name.as_str()),
        (NodeId(1), MemberState::Member, "node-1")
    );
    assert_eq!(
        *state.layout,
        Layout::single_node(NodeId(1), member.candidate())
    );
    assert_eq!(
        (state.next_node_id, state.generation, state.members.len()),
        (2, 0, 1)
    );
    let mut unbootstrapped_state = State::default();
    assert_eq!(
        add_invite(&mut unbootstrapped_state, 1, 0),
        Err(Refused::NotBootstrapped)
    );
}

#[test]
fn an_invite_admits_one_node_and_a_retry_gets_the_same_id() {
    let mut state = one_node_cluster();
    assert_eq!(add_invite(&mut state, 1, 0), Ok(Applied::InviteAdded(1)));
    assert_eq!(
        admit(&mut state, admission(1, 5)),
        Ok(Applied::Admitted(NodeId(2)))
    );
    let state_after_admission = state.clone();
    // Simulate a lost response: the node retries after the invite has expired.
    assert_eq!(
        admit(&mut state, admission_at(1, 5, 1000)),
        Ok(Applied::AlreadyAdmitted(NodeId(2)))
    );
    assert!(state == state_after_admission);
    assert_eq!(
        admit(&mut state, admission(1, 6)),
        Err(Refused::InvalidInvite),
        "another key"
    );
    let member = &state.members[&NodeId(2)];
    assert_eq!(
        (member.state, member.join_nonce_hash, member.admitted_ms),
        (MemberState::Joining, Some([5; 32]), 50)
    );
    // A machine that repeats its nonce with another invite gets the same node id.
    assert_eq!(add_invite(&mut state, 2, 0), Ok(Applied::InviteAdded(2)));
    assert_eq!(
        admit(&mut state, admission(2, 5)),
        Ok(Applied::AlreadyAdmitted(NodeId(2)))
    );
    assert_eq!(state.invites[&2].used_by, None);
}

#[test]
fn every_refused_admission_gets_the_same_error() {
    let mut state = one_node_cluster();
    add_invite(&mut state, 1, 0).unwrap();
    add_invite(&mut state, 2, 0).unwrap();
    add_invite(&mut state, 3, 0).unwrap();
    admit(&mut state, admission(2, 2)).unwrap();
    assert_eq!(
        apply_change(&mut state, ClusterChange::RemoveInvite { id: 3 }),
        Ok(Applied::Removed)
    );
    let unknown_invite_result = admit(&mut state, admission(9, 9));
    let used_invite_result = admit(&mut state, admission(2, 9));
    let revoked_invite_result = admit(&mut state, admission(3, 9));
    let expired_invite_result = admit(&mut state, admission_at(1, 9, 100));
    for result in [
        unknown_invite_result,
        used_invite_result,
        revoked_invite_result,
        expired_invite_result,
    ] {
        assert_eq!(result, Err(Refused::InvalidInvite));
    }
    assert!(admit(&mut state, admission_at(1, 9, 99)).is_ok());
}

#[test]
fn a_joining_node_may_retry_with_new_addresses_but_a_clone_of_a_member_may_not() {
    let mut state = one_node_cluster();
    add_invite(&mut state, 1, 0).unwrap();
    assert_eq!(
        admit(&mut state, admission(1, 1)),
        Ok(Applied::Admitted(NodeId(2)))
    );
    let retry_with_new_address = AdmissionRequest {
        addresses: vec!["10.9.9.9:7400".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, retry_with_new_address.clone()),
        Ok(Applied::Admitted(NodeId(2)))
    );
    assert_eq!(
        state.members[&NodeId(2)].addresses,
        retry_with_new_address.addresses
    );
    assert_eq!(
        admit(&mut state, retry_with_new_address),
        Ok(Applied::AlreadyAdmitted(NodeId(2)))
    );
    // Node 2 is assigned data only after a third node is admitted. Both nodes can then finish
    // joining.
    add_invite(&mut state, 3, 0).unwrap();
    assert_eq!(
        admit(
            &mut state,
            AdmissionRequest {
                name: "third".into(),
                ..admission(3, 3)
            }
        ),
        Ok(Applied::Admitted(NodeId(3)))
    );
    super::super::layout::tests::finish_transitions(&mut state);
    assert_eq!(state.members[&NodeId(2)].state, MemberState::Member);
    let request_from_clone = AdmissionRequest {
        addresses: vec!["10.8.8.8:7400".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, request_from_clone),
        Ok(Applied::AlreadyAdmitted(NodeId(2)))
    );
    assert_eq!(state.members[&NodeId(2)].addresses, ["10.9.9.9:7400"]);
    add_invite(&mut state, 4, 0).unwrap();
    assert_eq!(
        admit(&mut state, admission(4, 1)),
        Err(Refused::InvalidInvite),
        "the key of one that has come"
    );
}

#[test]
fn join_requests_and_announcements_are_validated() {
    let mut state = one_node_cluster();
    add_invite(&mut state, 1, 0).unwrap();
    let corruptions: [fn(&mut AdmissionRequest); 13] = [
        |request| request.name = "<img>".into(),
        |request| request.name = "node-1".into(),
        |request| request.name = "7".into(),
        |request| request.zone = String::new(),
        |request| request.weight = u32::MAX,
        |request| request.addresses = vec!["10.0.0.1".into()],
        |request| request.addresses = vec![":7400".into()],
        |request| request.addresses = vec!["10.0.0.1:0".into()],
        |request| request.addresses = vec!["a\n:1".into()],
        |request| request.addresses = vec!["a:1".into(); 9],
        |request| request.url = Some("javascript:alert(1)".into()),
        |request| request.url = Some("https://\"><x".into()),
        |request| request.release = "0 1".into(),
    ];
    for corrupt in corruptions {
        let mut invalid_request = admission(1, 1);
        corrupt(&mut invalid_request);
        assert!(
            admit(&mut state, invalid_request.clone()).is_err(),
            "{invalid_request:?}"
        );
    }
    let valid_request = AdmissionRequest {
        addresses: vec!["[fe80::1%eth0]:7400".into(), "n.example:1".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, valid_request),
        Ok(Applied::Admitted(NodeId(2))),
        "no refusal used the invite up"
    );
    let valid_announcement = Announcement {
        addresses: vec![],
        url: None,
        release: "1.3.0".into(),
        name: Some("a".into()),
    };
    let announce = |node, announcement: Announcement| ClusterChange::Announce {
        node: NodeId(node),
        announcement,
    };
    assert_eq!(
        apply_change(&mut state, announce(2, valid_announcement.clone())),
        Ok(Applied::Changed)
    );
    assert_eq!(
        apply_change(&mut state, announce(2, valid_announcement.clone())),
        Ok(Applied::Unchanged)
    );
    std::assert_matches!(
        apply_change(&mut state, announce(1, valid_announcement.clone())),
        Err(Refused::NameTaken { .. })
    );
    std::assert_matches!(
        apply_change(&mut state, announce(7, valid_announcement)),
        Err(Refused::NameTaken { .. } | Refused::NotFound { .. })
    );
}

#[test]
fn invites_are_limited_in_number_and_lifetime_and_dropped_after_expiry() {
    let mut state = one_node_cluster();
    let unexpiring_invite = ClusterChange::Invite {
        hash: [0; 32],
        created_ms: 0,
        expires_ms: u64::MAX,
        replaces: None,
    };
    std::assert_matches!(
        apply_change(&mut state, unexpiring_invite),
        Err(Refused::OutOfRange(_))
    );
    for secret in 1..=u8::try_from(INVITES_MAX).unwrap() {
        add_invite(&mut state, secret, 0).unwrap();
    }
    std::assert_matches!(
        add_invite(&mut state, 100, 99),
        Err(Refused::LimitReached { .. })
    );
    std::assert_matches!(
        add_invite(&mut state, 1, 50),
        Err(Refused::NameTaken { .. })
    );
    assert!(add_invite(&mut state, 100, 100).is_ok());
    assert_eq!(state.invites.len(), 1, "the others have expired");
}

#[test]
fn a_removed_node_is_a_tombstone_and_its_id_is_never_reused() {
    let mut state = one_node_cluster();
    let mut issued_ids = BTreeSet::from([NodeId(1)]);
    for round in 0..300_u64 {
        let mut admission = admission(1, 2);
        admission.join_nonce_hash[..8].copy_from_slice(&round.to_le_bytes());
        admission.received_at_ms = round * 200;
        add_invite(&mut state, 1, round * 200).unwrap();
        let Ok(Applied::Admitted(node)) = admit(&mut state, admission.clone()) else {
            panic!("round {round}")
        };
        assert!(issued_ids.insert(node));
        assert_eq!(
            apply_change(&mut state, remove_node(node, false)),
            Ok(Applied::Removed)
        );
        assert_eq!(
            apply_change(&mut state, remove_node(node, false)),
            Ok(Applied::Unchanged)
        );
        assert_eq!(
            admit(&mut state, admission),
            Err(Refused::InvalidInvite),
            "gone for ever"
        );
        let tombstone = &state.members[&node];
        assert!(tombstone.state == MemberState::Removed);
        assert!(tombstone.addresses.is_empty());
        assert!(tombstone.url.is_none());
    }
    assert!(state.members.len() <= TOMBSTONES_MAX + 2);
}

#[test]
fn admissions_are_in_the_access_audit_log_and_progress_reports_are_not_audited() {
    let mut state = one_node_cluster();
    let mut apply_audited = |change: ClusterChange| {
        let command = audited_via(Via::Local, Command::Cluster(change));
        state.apply(command).unwrap()
    };
    apply_audited(new_invite(1, None));
    apply_audited(ClusterChange::Admit(Box::new(admission(1, 4))));
    apply_audited(ClusterChange::Admit(Box::new(admission(1, 4))));
    apply_audited(ClusterChange::SetLayoutCommit(LayoutCommit::Manual));
    apply_audited(ClusterChange::ReportProgress {
        node: NodeId(1),
        adopted_version: 1,
        synced_lists: vec![],
    });
    apply_audited(ClusterChange::DataLost { node: NodeId(1) });
    apply_audited(ClusterChange::ReportProgress {
        node: NodeId(1),
        adopted_version: 2,
        synced_lists: vec![],
    });
    let audit_texts: Vec<_> = state
        .audit
        .entries()
        .map(|entry| entry.description.as_str())
        .collect();
    assert_eq!(
        audit_texts,
        [
            "makes an invite for one machine, good until 1970-01-01T00:00:00.100Z",
            "lets machine `n4` in: zone z1, weight 100, at 10.0.0.4:7400",
            "lets plans wait for an operator",
            "says that machine 1 lost what it had",
        ]
    );
    assert_eq!(state.access_audit.head().seq, 2);
}
