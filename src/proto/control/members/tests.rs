//! Who gets in, and once.

use std::collections::BTreeSet;

use crate::access::audit::Via;
use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::control::members::{
    Admission, Announcement, ClusterChange, INVITES_MAX, LayoutCommit, MemberState,
    REMOVED_NODES_MAX,
};
use crate::control::tests::fixtures::{new_invite, ordered, remove_node};
use crate::control::{ClusterIdentity, Command, State};
use crate::refusal::Refused;
use ringfort_base::id::{ClusterId, NodeId};

pub(crate) fn begun() -> State {
    let mut state = State::default();
    let cluster_identity = ClusterIdentity {
        cluster: ClusterId(1),
        node: NodeId(1),
        at_ms: 1,
        context_secret: [3; 32],
    };
    assert_eq!(
        state.apply(Command::Begin(cluster_identity)),
        Ok(Applied::Made)
    );
    state
}

pub(crate) fn admission(secret: u8, key: u8) -> Admission {
    Admission {
        secret_hash: [secret; 32],
        key: [key; 32],
        name: format!("n{key}"),
        zone: format!("z{}", key % 3),
        weight: 100,
        addresses: vec![format!("10.0.0.{key}:7400")],
        url: Some(format!("https://n{key}.example:7443")),
        release: "1.2.0".into(),
        at_ms: 50,
    }
}

fn admission_at(secret: u8, key: u8, at_ms: u64) -> Admission {
    Admission {
        at_ms,
        ..admission(secret, key)
    }
}

fn change(state: &mut State, change: ClusterChange) -> Result<Applied, Refused> {
    let before = state.clone();
    let applied = state.apply(Command::Cluster(change.clone()));
    if matches!(applied, Err(_) | Ok(Applied::Unchanged)) {
        assert!(*state == before, "{change:?}");
    }
    applied
}

fn invite(state: &mut State, secret: u8, made_ms: u64) -> Result<Applied, Refused> {
    change(
        state,
        ClusterChange::Invite {
            hash: [secret; 32],
            made_ms,
            expires_ms: made_ms + 100,
            replaces: None,
        },
    )
}

fn admit(state: &mut State, admission: Admission) -> Result<Applied, Refused> {
    change(state, ClusterChange::Admit(Box::new(admission)))
}

#[test]
fn a_cluster_begins_with_one_member_that_owns_everything() {
    let state = begun();
    let (node, member) = state.members.first_key_value().unwrap();
    assert_eq!(
        (*node, member.state, member.name.as_str()),
        (NodeId(1), MemberState::Member, "node-1")
    );
    assert_eq!(*state.layout, Layout::first(NodeId(1), member.candidate()));
    assert_eq!(
        (state.next_node, state.generation, state.members.len()),
        (2, 0, 1)
    );
    let mut nobody = State::default();
    assert_eq!(invite(&mut nobody, 1, 0), Err(Refused::NotBegun));
}

#[test]
fn an_invite_admits_one_node_and_repeats_its_id() {
    let mut state = begun();
    assert_eq!(invite(&mut state, 1, 0), Ok(Applied::InviteAdded(1)));
    assert_eq!(
        admit(&mut state, admission(1, 5)),
        Ok(Applied::Admitted(NodeId(2)))
    );
    let after = state.clone();
    // The answer was lost, and by now the invite has expired.
    assert_eq!(
        admit(&mut state, admission_at(1, 5, 1000)),
        Ok(Applied::AdmittedBefore(NodeId(2)))
    );
    assert!(state == after);
    assert_eq!(
        admit(&mut state, admission(1, 6)),
        Err(Refused::NotInvited),
        "another key"
    );
    let member = &state.members[&NodeId(2)];
    assert_eq!(
        (member.state, member.key, member.admitted_ms),
        (MemberState::Joining, Some([5; 32]), 50)
    );
    // The same machine with another invite is the same node.
    assert_eq!(invite(&mut state, 2, 0), Ok(Applied::InviteAdded(2)));
    assert_eq!(
        admit(&mut state, admission(2, 5)),
        Ok(Applied::AdmittedBefore(NodeId(2)))
    );
    assert_eq!(state.invites[&2].used_by, None);
}

#[test]
fn every_refused_admission_gets_the_same_error() {
    let mut state = begun();
    invite(&mut state, 1, 0).unwrap();
    invite(&mut state, 2, 0).unwrap();
    invite(&mut state, 3, 0).unwrap();
    admit(&mut state, admission(2, 2)).unwrap();
    assert_eq!(
        change(&mut state, ClusterChange::RemoveInvite { id: 3 }),
        Ok(Applied::Removed)
    );
    let unknown = admit(&mut state, admission(9, 9));
    let used = admit(&mut state, admission(2, 9));
    let taken_back = admit(&mut state, admission(3, 9));
    let expired = admit(&mut state, admission_at(1, 9, 100));
    for refused in [unknown, used, taken_back, expired] {
        assert_eq!(refused, Err(Refused::NotInvited));
    }
    assert!(admit(&mut state, admission_at(1, 9, 99)).is_ok());
}

#[test]
fn who_was_let_in_and_did_not_come_may_knock_again_from_elsewhere_and_no_copy_of_it_may() {
    let mut state = begun();
    invite(&mut state, 1, 0).unwrap();
    assert_eq!(
        admit(&mut state, admission(1, 1)),
        Ok(Applied::Admitted(NodeId(2)))
    );
    let elsewhere = Admission {
        addresses: vec!["10.9.9.9:7400".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, elsewhere.clone()),
        Ok(Applied::Admitted(NodeId(2)))
    );
    assert_eq!(state.members[&NodeId(2)].addresses, elsewhere.addresses);
    assert_eq!(
        admit(&mut state, elsewhere),
        Ok(Applied::AdmittedBefore(NodeId(2)))
    );
    // The second machine lets the cluster of one grow only with a third one; with it both have
    // come.
    invite(&mut state, 3, 0).unwrap();
    assert_eq!(
        admit(
            &mut state,
            Admission {
                name: "third".into(),
                ..admission(3, 3)
            }
        ),
        Ok(Applied::Admitted(NodeId(3)))
    );
    super::super::layout::tests::finish(&mut state);
    assert_eq!(state.members[&NodeId(2)].state, MemberState::Member);
    let copy = Admission {
        addresses: vec!["10.8.8.8:7400".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, copy),
        Ok(Applied::AdmittedBefore(NodeId(2)))
    );
    assert_eq!(state.members[&NodeId(2)].addresses, ["10.9.9.9:7400"]);
    invite(&mut state, 4, 0).unwrap();
    assert_eq!(
        admit(&mut state, admission(4, 1)),
        Err(Refused::NotInvited),
        "the key of one that has come"
    );
}

#[test]
fn an_announcement_is_validated() {
    let mut state = begun();
    invite(&mut state, 1, 0).unwrap();
    let mistakes: [fn(&mut Admission); 13] = [
        |it| it.name = "<img>".into(),
        |it| it.name = "node-1".into(),
        |it| it.name = "7".into(),
        |it| it.zone = String::new(),
        |it| it.weight = u32::MAX,
        |it| it.addresses = vec!["10.0.0.1".into()],
        |it| it.addresses = vec![":7400".into()],
        |it| it.addresses = vec!["10.0.0.1:0".into()],
        |it| it.addresses = vec!["a\n:1".into()],
        |it| it.addresses = vec!["a:1".into(); 9],
        |it| it.url = Some("javascript:alert(1)".into()),
        |it| it.url = Some("https://\"><x".into()),
        |it| it.release = "0 1".into(),
    ];
    for mistake in mistakes {
        let mut bad = admission(1, 1);
        mistake(&mut bad);
        assert!(admit(&mut state, bad.clone()).is_err(), "{bad:?}");
    }
    let good = Admission {
        addresses: vec!["[fe80::1%eth0]:7400".into(), "n.example:1".into()],
        ..admission(1, 1)
    };
    assert_eq!(
        admit(&mut state, good),
        Ok(Applied::Admitted(NodeId(2))),
        "no refusal used the invite up"
    );
    let message = Announcement {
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
        change(&mut state, announce(2, message.clone())),
        Ok(Applied::Changed)
    );
    assert_eq!(
        change(&mut state, announce(2, message.clone())),
        Ok(Applied::Unchanged)
    );
    std::assert_matches!(
        change(&mut state, announce(1, message.clone())),
        Err(Refused::Taken { .. })
    );
    std::assert_matches!(
        change(&mut state, announce(7, message)),
        Err(Refused::Taken { .. } | Refused::NotFound { .. })
    );
}

#[test]
fn invites_are_few_short_and_forgotten() {
    let mut state = begun();
    let forever = ClusterChange::Invite {
        hash: [0; 32],
        made_ms: 0,
        expires_ms: u64::MAX,
        replaces: None,
    };
    std::assert_matches!(change(&mut state, forever), Err(Refused::OutOfRange(_)));
    for secret in 1..=u8::try_from(INVITES_MAX).unwrap() {
        invite(&mut state, secret, 0).unwrap();
    }
    std::assert_matches!(invite(&mut state, 100, 99), Err(Refused::Full { .. }));
    std::assert_matches!(invite(&mut state, 1, 50), Err(Refused::Taken { .. }));
    assert!(invite(&mut state, 100, 100).is_ok());
    assert_eq!(state.invites.len(), 1, "the others have expired");
}

#[test]
fn a_removed_node_is_a_tombstone_and_its_id_is_not_given_again() {
    let mut state = begun();
    let mut given = BTreeSet::from([NodeId(1)]);
    for round in 0..300_u64 {
        let mut admission = admission(1, 2);
        admission.key[..8].copy_from_slice(&round.to_le_bytes());
        admission.at_ms = round * 200;
        invite(&mut state, 1, round * 200).unwrap();
        let Ok(Applied::Admitted(node)) = admit(&mut state, admission.clone()) else {
            panic!("round {round}")
        };
        assert!(given.insert(node));
        assert_eq!(
            change(&mut state, remove_node(node, false)),
            Ok(Applied::Removed)
        );
        assert_eq!(
            change(&mut state, remove_node(node, false)),
            Ok(Applied::Unchanged)
        );
        assert_eq!(
            admit(&mut state, admission),
            Err(Refused::NotInvited),
            "gone for ever"
        );
        let tombstone = &state.members[&node];
        assert!(tombstone.state == MemberState::Removed);
        assert!(tombstone.addresses.is_empty());
        assert!(tombstone.url.is_none());
    }
    assert!(state.members.len() <= REMOVED_NODES_MAX + 2);
}

#[test]
fn an_admission_is_audited_as_access_and_a_report_is_not_audited() {
    let mut state = begun();
    let mut order = |change: ClusterChange| {
        let command = ordered(Via::Local, Command::Cluster(change));
        state.apply(command).unwrap()
    };
    order(new_invite(1, None));
    order(ClusterChange::Admit(Box::new(admission(1, 4))));
    order(ClusterChange::Admit(Box::new(admission(1, 4))));
    order(ClusterChange::SetLayoutCommit(LayoutCommit::Manual));
    order(ClusterChange::Report {
        node: NodeId(1),
        adopted: 1,
        synced: vec![],
    });
    order(ClusterChange::Lost { node: NodeId(1) });
    order(ClusterChange::Report {
        node: NodeId(1),
        adopted: 2,
        synced: vec![],
    });
    let reported: Vec<_> = state
        .audit
        .entries()
        .map(|entry| entry.what.as_str())
        .collect();
    assert_eq!(
        reported,
        [
            "makes an invite for one machine, good until 1970-01-01T00:00:00.100Z",
            "lets machine `n4` in: zone z1, weight 100, at 10.0.0.4:7400",
            "lets plans wait for an operator",
            "says that machine 1 lost what it had",
        ]
    );
    assert_eq!(state.access_audit.head().seq, 2);
}
