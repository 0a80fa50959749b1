//! Tests the events that are derived from two consecutive snapshots.

use super::{
    ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, NumberedEvent, RecentEvents,
    Repaired, Repairs, Stamp, between,
};
use crate::alarm::{Key, Subject};
use crate::event::{AlarmSnapshot, EVENTS_KEPT, REPAIR_REPORT_INTERVAL_MS};
use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::members::MemberState;

fn member(status: Status) -> MemberSnapshot {
    let name = "n2".to_owned();
    let reason = "gave no answer";
    let addresses = vec!["10.0.0.9:7400".to_owned()];
    MemberSnapshot {
        name,
        state: MemberState::Member,
        addresses,
        status,
        status_reason: reason,
        drain_reason: None,
    }
}

fn snapshot_of(member: Option<MemberSnapshot>) -> ClusterSnapshot {
    ClusterSnapshot {
        members: member
            .map(|member| (NodeId(2), member))
            .into_iter()
            .collect(),
        ..ClusterSnapshot::default()
    }
}

fn kinds(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<Kind> {
    between(before, after)
        .iter()
        .map(|event| event.kind)
        .collect()
}

#[test]
fn a_member_causes_events_when_it_joins_fails_returns_and_leaves() {
    let up = snapshot_of(Some(member(Status::Up)));
    assert_eq!(
        kinds(&snapshot_of(None), &up),
        [Kind::MemberJoined, Kind::MemberUp]
    );
    assert_eq!(
        kinds(&snapshot_of(None), &snapshot_of(Some(member(Status::Down)))),
        [Kind::MemberJoined],
        "it is on its way"
    );
    assert!(between(&up, &up).is_empty());
    for (status, kind) in [
        (Status::Suspect, Kind::MemberSuspect),
        (Status::Down, Kind::MemberDown),
        (Status::Leaving, Kind::MemberStopping),
        (Status::Gone, Kind::MemberGone),
    ] {
        let after = snapshot_of(Some(member(status)));
        assert_eq!(kinds(&up, &after), [kind]);
        assert_eq!(kinds(&after, &up), [Kind::MemberUp]);
    }
    let down = between(&up, &snapshot_of(Some(member(Status::Down))));
    assert_eq!(
        (down[0].node, &*down[0].text),
        (Some(NodeId(2)), "machine `n2` gave no answer")
    );
    let leaving = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Leaving,
        ..member(Status::Up)
    }));
    assert_eq!(kinds(&up, &leaving), [Kind::MemberLeaving]);
    let removed = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Removed,
        ..member(Status::Down)
    }));
    assert_eq!(kinds(&leaving, &removed), [Kind::MemberRemoved]);
    assert!(between(&snapshot_of(None), &removed).is_empty());
    assert!(between(&removed, &removed).is_empty());
}

#[test]
fn a_change_of_address_is_reported_with_both_addresses() {
    let member_at = |address: &str| MemberSnapshot {
        addresses: vec![address.to_owned()],
        ..member(Status::Up)
    };
    let moved = between(
        &snapshot_of(Some(member_at("10.0.0.2:7400"))),
        &snapshot_of(Some(member_at("10.0.0.7:7400"))),
    );
    assert_eq!(
        (moved.len(), moved[0].kind, moved[0].node),
        (1, Kind::MemberMoved, Some(NodeId(2)))
    );
    assert_eq!(
        moved[0].text,
        "machine `n2` has another address: 10.0.0.7:7400, before 10.0.0.2:7400"
    );
    let removed = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Removed,
        ..member_at("10.0.0.2:7400")
    }));
    assert_eq!(
        kinds(&removed, &snapshot_of(Some(member_at("10.0.0.7:7400")))),
        [Kind::MemberJoined]
    );
}

#[test]
fn a_drain_is_reported_with_its_reason_and_its_end() {
    let drained = |why: Option<&str>| {
        snapshot_of(Some(MemberSnapshot {
            drain_reason: why.map(str::to_owned),
            ..member(Status::Up)
        }))
    };
    let drain_events = between(&drained(None), &drained(Some("a new disk")));
    assert_eq!(
        (drain_events[0].kind, &*drain_events[0].text),
        (
            Kind::MemberDrained,
            "machine `n2` sends devices away: a new disk"
        )
    );
    assert_eq!(
        kinds(&drained(Some("a new disk")), &drained(Some("a new fan"))),
        [Kind::MemberDrained]
    );
    assert_eq!(
        kinds(&drained(Some("a new fan")), &drained(None)),
        [Kind::MemberUndrained]
    );
    assert!(between(&drained(Some("a")), &drained(Some("a"))).is_empty());
}

#[test]
fn a_change_of_owners_is_reported_from_plan_to_completion() {
    let layout_snapshot = |staged, planned, settled, both, read_next| ClusterSnapshot {
        staged_plan: staged,
        layout: LayoutSnapshot {
            reassigned_version: planned,
            settled,
            writing_to_both: both,
            reading_from_new: read_next,
        },
        ..ClusterSnapshot::default()
    };
    let steps = [
        layout_snapshot(None, 1, 256, 0, 0),
        layout_snapshot(Some(4), 1, 256, 0, 0),
        layout_snapshot(None, 2, 56, 200, 0),
        layout_snapshot(None, 2, 100, 156, 0),
        layout_snapshot(None, 2, 100, 100, 56),
        layout_snapshot(None, 2, 200, 0, 56),
        layout_snapshot(None, 2, 256, 0, 0),
    ];
    let reported: Vec<Vec<Kind>> = steps
        .windows(2)
        .map(|pair| kinds(&pair[0], &pair[1]))
        .collect();
    let expected: [&[Kind]; 6] = [
        &[Kind::PlanStaged],
        &[Kind::LayoutCommitted, Kind::LayoutPhase],
        &[],
        &[Kind::LayoutPhase],
        &[Kind::LayoutPhase],
        &[Kind::LayoutAtRest],
    ];
    assert_eq!(reported, expected);
    assert_eq!(kinds(&steps[1], &steps[0]), [Kind::PlanCleared]);
    // The whole transition happens between two snapshots.
    assert_eq!(
        kinds(&steps[0], &steps[6]),
        [Kind::LayoutCommitted, Kind::LayoutAtRest]
    );
}

#[test]
fn an_alarm_is_raised_and_cleared_once_even_if_its_text_changes() {
    let snapshot_with = |alarms: &[(u64, &str)]| ClusterSnapshot {
        alarms: alarms
            .iter()
            .map(|(subject, text)| {
                let alarm = AlarmSnapshot {
                    resources: Vec::new(),
                    since_ms: 0,
                    cause: (*text).to_owned(),
                    to_do: "Start it again.".to_owned(),
                };
                (
                    Key {
                        code: Code::MemberDown,
                        subject: Subject::Node(NodeId(*subject)),
                    },
                    alarm,
                )
            })
            .collect(),
        ..ClusterSnapshot::default()
    };
    let no_alarms = snapshot_with(&[]);
    let one_alarm = snapshot_with(&[(2, "2 is down")]);
    assert_eq!(kinds(&no_alarms, &one_alarm), [Kind::AlarmRaised]);
    assert!(between(&one_alarm, &snapshot_with(&[(2, "2 is still down")])).is_empty());
    assert_eq!(
        kinds(&one_alarm, &snapshot_with(&[(3, "3 is down")])),
        [Kind::AlarmRaised, Kind::AlarmCleared]
    );
    assert_eq!(between(&one_alarm, &no_alarms)[0].code, Some("member_down"));
    assert_eq!(
        between(&no_alarms, &one_alarm)[0].text,
        "2 is down Start it again."
    );
    let cleared_text_at = |at_ms| {
        between(
            &one_alarm,
            &ClusterSnapshot {
                at_ms,
                ..no_alarms.clone()
            },
        )[0]
        .text
        .clone()
    };
    assert_eq!(
        cleared_text_at(12_900),
        "Over after 12 s: 2 is down",
        "nobody is told to do something any more"
    );
    let long_alarm_texts =
        [61_000, 2 * 3_600_000 + 5 * 60_000, 73 * 3_600_000].map(cleared_text_at);
    let expected_texts = ["1 min 1 s", "2 h 5 min", "3 days 1 h"]
        .map(|duration| format!("Over after {duration}: 2 is down"));
    assert_eq!(long_alarm_texts, expected_texts);
}

#[test]
fn a_subscriber_that_reconnects_gets_the_missed_events_or_a_gap() {
    let event = || Event::of_cluster(Kind::LayoutAtRest, String::new());
    let mut recent = RecentEvents::default();
    assert_eq!(
        (recent.after(0).missed, recent.after(1).missed),
        (false, true)
    );
    for index in 0..EVENTS_KEPT as u64 + 10 {
        recent.push(numbered(index + 1, event()));
    }
    let seqs_after = |seq| {
        recent
            .after(seq)
            .events
            .iter()
            .map(|replayed| replayed.seq)
            .collect::<Vec<_>>()
    };
    let last_seq = EVENTS_KEPT as u64 + 10;
    assert_eq!(
        (recent.last_seq(), seqs_after(last_seq - 2)),
        (last_seq, vec![last_seq - 1, last_seq])
    );
    assert_eq!(seqs_after(0).len(), EVENTS_KEPT);
    assert_eq!(
        [9, 10, 11].map(|seq| recent.after(seq).missed),
        [true, false, false]
    );
    assert!(recent.after(last_seq).events.is_empty());
    assert!(!recent.after(last_seq).missed);
    // A sequence number from an earlier process gets all stored events, with `missed` set.
    assert!(recent.after(last_seq + 1).missed);
    assert!(seqs_after(last_seq + 1).len() == EVENTS_KEPT);
}

fn numbered(seq: u64, event: Event) -> NumberedEvent {
    NumberedEvent {
        seq,
        at_ms: seq,
        stamp: Stamp(seq),
        lost_before: 0,
        event,
    }
}

#[test]
fn transient_events_do_not_push_entries_of_the_timeline_out() {
    let mut recent = RecentEvents::default();
    for kind in [Kind::MemberDown, Kind::LayoutPhase] {
        for _ in 0..EVENTS_KEPT + 10 {
            recent.push(numbered(
                recent.last_seq() + 1,
                Event::of_cluster(kind, String::new()),
            ));
        }
    }
    assert!(
        recent
            .persistent()
            .map(|entry| entry.seq)
            .eq(11..=EVENTS_KEPT as u64 + 10)
    );
    assert_eq!(
        (recent.after(0).events.len(), recent.events.len()),
        (EVENTS_KEPT, 2 * EVENTS_KEPT)
    );
}

#[test]
fn every_kind_is_found_by_its_name() {
    assert!(
        super::KINDS
            .into_iter()
            .all(|kind| Kind::from_name(kind.name()) == Some(kind))
    );
    assert_eq!(Kind::from_name("alarm"), None);
}

#[test]
fn a_new_leader_a_pause_and_a_recovery_are_reported() {
    let led_by = |node, term| ClusterSnapshot {
        leader: Some((NodeId(node), term)),
        ..ClusterSnapshot::default()
    };
    assert_eq!(kinds(&led_by(1, 3), &led_by(2, 4)), [Kind::LeaderChanged]);
    assert!(between(&led_by(1, 3), &led_by(1, 5)).is_empty());
    assert!(between(&ClusterSnapshot::default(), &led_by(1, 1)).is_empty());
    let paused = ClusterSnapshot {
        handoff_pause_reason: Some("a backup".to_owned()),
        ..ClusterSnapshot::default()
    };
    assert_eq!(
        kinds(&ClusterSnapshot::default(), &paused),
        [Kind::HandoffPaused]
    );
    assert_eq!(
        kinds(&paused, &ClusterSnapshot::default()),
        [Kind::HandoffResumed]
    );
    let recovering_from = |why: &str| ClusterSnapshot {
        recovering: Some((NodeId(2), why.to_owned())),
        ..ClusterSnapshot::default()
    };
    assert_eq!(
        kinds(&ClusterSnapshot::default(), &recovering_from("a")),
        [Kind::RecoveryBegun]
    );
    assert!(between(&recovering_from("a"), &recovering_from("a; b")).is_empty());
    assert_eq!(
        kinds(&recovering_from("a"), &ClusterSnapshot::default()),
        [Kind::RecoveryEnded]
    );
}

fn observe_each_second(
    repairs: &mut Repairs,
    from_ms: u64,
    counts: &[u64],
) -> Vec<Option<Repaired>> {
    counts
        .iter()
        .zip(0..)
        .map(|(count, second)| repairs.observe(*count, from_ms + second * 1000))
        .collect()
}

#[test]
fn repairs_are_reported_once_they_pause() {
    let mut repairs = Repairs::default();
    let reported = observe_each_second(&mut repairs, 0, &[0, 0, 0, 0, 2, 5, 5, 5, 5, 5]);
    let mut expected = vec![None; 10];
    expected[8] = Some(Repaired {
        keys: 5,
        bursts: 1,
        duration_ms: 1_000,
    });
    assert_eq!(reported, expected);
    let reported = observe_each_second(
        &mut repairs,
        REPAIR_REPORT_INTERVAL_MS + 60_000,
        &[9, 9, 9, 9],
    );
    assert_eq!(
        reported[3],
        Some(Repaired {
            keys: 4,
            bursts: 1,
            duration_ms: 0
        })
    );
}

#[test]
fn frequent_repairs_are_summed_into_one_entry_per_interval() {
    let mut repairs = Repairs::default();
    let mut count = 0;
    let mut reported = Vec::new();
    for second in 0..600 {
        count += u64::from(second % 5 == 0) * 3;
        reported.extend(repairs.observe(count, second * 1000));
    }
    let times: Vec<_> = reported.iter().map(|reported| reported.bursts).collect();
    assert_eq!(times, [1, 24, 24, 24, 24], "{reported:?}");
    assert_eq!(
        reported[1],
        Repaired {
            keys: 72,
            bursts: 24,
            duration_ms: 115_000
        }
    );
    let unreported = repairs.take_unreported().unwrap();
    assert_eq!(
        reported.iter().map(|reported| reported.keys).sum::<u64>() + unreported.keys,
        count,
        "none is lost"
    );
    let text = Event::repaired(NodeId(2), "n2", reported[1]).text;
    assert_eq!(
        text,
        "72 keys of machine `n2` differed and were made the same, 24 times in 1 min 55 s"
    );
    assert_eq!(
        Event::repaired(NodeId(2), "n2", reported[0]).text,
        "3 keys of machine `n2` differed and were made the same"
    );
}
