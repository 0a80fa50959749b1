//! Tests the events that are derived from two consecutive snapshots of the cluster.

use super::{
    ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, NumberedEvent, RecentEvents,
    RepairAccumulator, RepairSummary, Stamp, events_between,
};
use crate::alarm::{AlarmKey, Subject};
use crate::event::{AlarmSnapshot, REPAIR_REPORT_INTERVAL_MS, RETAINED_EVENTS_MAX};
use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::members::MemberState;

fn member(status: Status) -> MemberSnapshot {
    let name = "n2".to_owned();
    let status_reason = "gave no answer";
    let addresses = vec!["10.0.0.9:7400".to_owned()];
    MemberSnapshot {
        name,
        state: MemberState::Member,
        addresses,
        status,
        status_reason,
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

fn event_kinds(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<Kind> {
    events_between(before, after)
        .iter()
        .map(|event| event.kind)
        .collect()
}

#[test]
fn a_member_causes_events_when_it_joins_fails_returns_and_leaves() {
    let up = snapshot_of(Some(member(Status::Up)));
    assert_eq!(
        event_kinds(&snapshot_of(None), &up),
        [Kind::MemberJoined, Kind::MemberUp]
    );
    assert_eq!(
        event_kinds(&snapshot_of(None), &snapshot_of(Some(member(Status::Down)))),
        [Kind::MemberJoined],
        "it is on its way"
    );
    assert!(events_between(&up, &up).is_empty());
    for (status, kind) in [
        (Status::Suspect, Kind::MemberSuspect),
        (Status::Down, Kind::MemberDown),
        (Status::Leaving, Kind::MemberStopping),
        (Status::Gone, Kind::MemberStopped),
    ] {
        let after = snapshot_of(Some(member(status)));
        assert_eq!(event_kinds(&up, &after), [kind]);
        assert_eq!(event_kinds(&after, &up), [Kind::MemberUp]);
    }
    let down_events = events_between(&up, &snapshot_of(Some(member(Status::Down))));
    assert_eq!(
        (down_events[0].node, &*down_events[0].text),
        (Some(NodeId(2)), "machine `n2` gave no answer")
    );
    let leaving = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Leaving,
        ..member(Status::Up)
    }));
    assert_eq!(event_kinds(&up, &leaving), [Kind::MemberLeaving]);
    let removed = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Removed,
        ..member(Status::Down)
    }));
    assert_eq!(event_kinds(&leaving, &removed), [Kind::MemberRemoved]);
    assert!(events_between(&snapshot_of(None), &removed).is_empty());
    assert!(events_between(&removed, &removed).is_empty());
}

#[test]
fn a_change_of_address_is_reported_with_both_addresses() {
    let member_at = |address: &str| MemberSnapshot {
        addresses: vec![address.to_owned()],
        ..member(Status::Up)
    };
    let address_events = events_between(
        &snapshot_of(Some(member_at("10.0.0.2:7400"))),
        &snapshot_of(Some(member_at("10.0.0.7:7400"))),
    );
    assert_eq!(
        (
            address_events.len(),
            address_events[0].kind,
            address_events[0].node
        ),
        (1, Kind::MemberAddressChanged, Some(NodeId(2)))
    );
    assert_eq!(
        address_events[0].text,
        "machine `n2` has another address: 10.0.0.7:7400, before 10.0.0.2:7400"
    );
    let removed = snapshot_of(Some(MemberSnapshot {
        state: MemberState::Removed,
        ..member_at("10.0.0.2:7400")
    }));
    assert_eq!(
        event_kinds(&removed, &snapshot_of(Some(member_at("10.0.0.7:7400")))),
        [Kind::MemberJoined]
    );
}

#[test]
fn a_drain_is_reported_with_its_reason_and_its_end() {
    let with_drain_reason = |reason: Option<&str>| {
        snapshot_of(Some(MemberSnapshot {
            drain_reason: reason.map(str::to_owned),
            ..member(Status::Up)
        }))
    };
    let drain_events = events_between(
        &with_drain_reason(None),
        &with_drain_reason(Some("a new disk")),
    );
    assert_eq!(
        (drain_events[0].kind, &*drain_events[0].text),
        (
            Kind::MemberDrained,
            "machine `n2` sends devices away: a new disk"
        )
    );
    assert_eq!(
        event_kinds(
            &with_drain_reason(Some("a new disk")),
            &with_drain_reason(Some("a new fan"))
        ),
        [Kind::MemberDrained]
    );
    assert_eq!(
        event_kinds(
            &with_drain_reason(Some("a new fan")),
            &with_drain_reason(None)
        ),
        [Kind::MemberUndrained]
    );
    assert!(
        events_between(&with_drain_reason(Some("a")), &with_drain_reason(Some("a"))).is_empty()
    );
}

#[test]
fn a_partition_reassignment_is_reported_from_plan_to_completion() {
    let layout_snapshot =
        |staged_plan_number, version, settled_count, dual_write_count, new_owner_read_count| {
            ClusterSnapshot {
                staged_plan_number,
                layout: LayoutSnapshot {
                    last_reassignment_version: version,
                    settled_count,
                    dual_write_count,
                    new_owner_read_count,
                },
                ..ClusterSnapshot::default()
            }
        };
    let snapshots = [
        layout_snapshot(None, 1, 256, 0, 0),
        layout_snapshot(Some(4), 1, 256, 0, 0),
        layout_snapshot(None, 2, 56, 200, 0),
        layout_snapshot(None, 2, 100, 156, 0),
        layout_snapshot(None, 2, 100, 100, 56),
        layout_snapshot(None, 2, 200, 0, 56),
        layout_snapshot(None, 2, 256, 0, 0),
    ];
    let reported_kinds: Vec<Vec<Kind>> = snapshots
        .windows(2)
        .map(|pair| event_kinds(&pair[0], &pair[1]))
        .collect();
    let expected_kinds: [&[Kind]; 6] = [
        &[Kind::PlanStaged],
        &[Kind::LayoutCommitted, Kind::LayoutPhaseChanged],
        &[],
        &[Kind::LayoutPhaseChanged],
        &[Kind::LayoutPhaseChanged],
        &[Kind::LayoutSettled],
    ];
    assert_eq!(reported_kinds, expected_kinds);
    assert_eq!(
        event_kinds(&snapshots[1], &snapshots[0]),
        [Kind::PlanCleared]
    );
    // The whole move of partitions happens between two snapshots.
    assert_eq!(
        event_kinds(&snapshots[0], &snapshots[6]),
        [Kind::LayoutCommitted, Kind::LayoutSettled]
    );
}

#[test]
fn an_alarm_is_raised_and_cleared_once_even_if_its_text_changes() {
    let snapshot_with = |alarms: &[(u64, &str)]| ClusterSnapshot {
        alarms: alarms
            .iter()
            .map(|(node_number, text)| {
                let alarm = AlarmSnapshot {
                    resources: Vec::new(),
                    since_ms: 0,
                    cause: (*text).to_owned(),
                    to_do: "Start it again.".to_owned(),
                };
                (
                    AlarmKey {
                        code: Code::MemberDown,
                        subject: Subject::Node(NodeId(*node_number)),
                    },
                    alarm,
                )
            })
            .collect(),
        ..ClusterSnapshot::default()
    };
    let no_alarms = snapshot_with(&[]);
    let one_alarm = snapshot_with(&[(2, "2 is down")]);
    assert_eq!(event_kinds(&no_alarms, &one_alarm), [Kind::AlarmRaised]);
    assert!(events_between(&one_alarm, &snapshot_with(&[(2, "2 is still down")])).is_empty());
    assert_eq!(
        event_kinds(&one_alarm, &snapshot_with(&[(3, "3 is down")])),
        [Kind::AlarmRaised, Kind::AlarmCleared]
    );
    assert_eq!(
        events_between(&one_alarm, &no_alarms)[0].alarm_code,
        Some("member_down")
    );
    assert_eq!(
        events_between(&no_alarms, &one_alarm)[0].text,
        "2 is down Start it again."
    );
    let cleared_text_at = |at_ms| {
        events_between(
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
fn a_reconnecting_subscriber_gets_the_missed_events_or_learns_of_a_gap() {
    let event = || Event::of_cluster(Kind::LayoutSettled, String::new());
    let mut recent_events = RecentEvents::default();
    assert_eq!(
        (
            recent_events.replay_after(0).has_gap,
            recent_events.replay_after(1).has_gap
        ),
        (false, true)
    );
    for index in 0..RETAINED_EVENTS_MAX as u64 + 10 {
        recent_events.push(numbered_event(index + 1, event()));
    }
    let seqs_after = |seq| {
        recent_events
            .replay_after(seq)
            .events
            .iter()
            .map(|replayed_event| replayed_event.seq)
            .collect::<Vec<_>>()
    };
    let last_seq = RETAINED_EVENTS_MAX as u64 + 10;
    assert_eq!(
        (recent_events.last_seq(), seqs_after(last_seq - 2)),
        (last_seq, vec![last_seq - 1, last_seq])
    );
    assert_eq!(seqs_after(0).len(), RETAINED_EVENTS_MAX);
    assert_eq!(
        [9, 10, 11].map(|seq| recent_events.replay_after(seq).has_gap),
        [true, false, false]
    );
    assert!(recent_events.replay_after(last_seq).events.is_empty());
    assert!(!recent_events.replay_after(last_seq).has_gap);
    // A sequence number above the newest one must come from an earlier process. The replay then
    // returns all retained events and reports a gap.
    assert!(recent_events.replay_after(last_seq + 1).has_gap);
    assert!(seqs_after(last_seq + 1).len() == RETAINED_EVENTS_MAX);
}

fn numbered_event(seq: u64, event: Event) -> NumberedEvent {
    NumberedEvent {
        seq,
        at_ms: seq,
        stamp: Stamp(seq),
        dropped_entry_count: 0,
        event,
    }
}

#[test]
fn transient_events_do_not_evict_persistent_events() {
    let mut recent_events = RecentEvents::default();
    for kind in [Kind::MemberDown, Kind::LayoutPhaseChanged] {
        for _ in 0..RETAINED_EVENTS_MAX + 10 {
            recent_events.push(numbered_event(
                recent_events.last_seq() + 1,
                Event::of_cluster(kind, String::new()),
            ));
        }
    }
    assert!(
        recent_events
            .persistent_events()
            .map(|entry| entry.seq)
            .eq(11..=RETAINED_EVENTS_MAX as u64 + 10)
    );
    assert_eq!(
        (
            recent_events.replay_after(0).events.len(),
            recent_events.events.len()
        ),
        (RETAINED_EVENTS_MAX, 2 * RETAINED_EVENTS_MAX)
    );
}

#[test]
fn every_kind_is_found_by_its_name() {
    assert!(
        super::ALL_KINDS
            .into_iter()
            .all(|kind| Kind::from_name(kind.name()) == Some(kind))
    );
    assert_eq!(Kind::from_name("alarm"), None);
}

#[test]
fn a_new_leader_a_handoff_pause_and_a_data_recovery_are_reported() {
    let led_by = |node, term| ClusterSnapshot {
        leader: Some((NodeId(node), term)),
        ..ClusterSnapshot::default()
    };
    assert_eq!(
        event_kinds(&led_by(1, 3), &led_by(2, 4)),
        [Kind::LeaderChanged]
    );
    assert!(events_between(&led_by(1, 3), &led_by(1, 5)).is_empty());
    assert!(events_between(&ClusterSnapshot::default(), &led_by(1, 1)).is_empty());
    let paused = ClusterSnapshot {
        handoff_pause_reason: Some("a backup".to_owned()),
        ..ClusterSnapshot::default()
    };
    assert_eq!(
        event_kinds(&ClusterSnapshot::default(), &paused),
        [Kind::HandoffPaused]
    );
    assert_eq!(
        event_kinds(&paused, &ClusterSnapshot::default()),
        [Kind::HandoffResumed]
    );
    let recovering_from = |reason: &str| ClusterSnapshot {
        data_recovery: Some((NodeId(2), reason.to_owned())),
        ..ClusterSnapshot::default()
    };
    assert_eq!(
        event_kinds(&ClusterSnapshot::default(), &recovering_from("a")),
        [Kind::RecoveryBegun]
    );
    assert!(events_between(&recovering_from("a"), &recovering_from("a; b")).is_empty());
    assert_eq!(
        event_kinds(&recovering_from("a"), &ClusterSnapshot::default()),
        [Kind::RecoveryEnded]
    );
}

fn observe_each_second(
    accumulator: &mut RepairAccumulator,
    from_ms: u64,
    repaired_totals: &[u64],
) -> Vec<Option<RepairSummary>> {
    repaired_totals
        .iter()
        .zip(0..)
        .map(|(repaired_total, second)| {
            accumulator.observe(*repaired_total, from_ms + second * 1000)
        })
        .collect()
}

#[test]
fn repairs_are_reported_once_they_pause() {
    let mut accumulator = RepairAccumulator::default();
    let summaries = observe_each_second(&mut accumulator, 0, &[0, 0, 0, 0, 2, 5, 5, 5, 5, 5]);
    let mut expected = vec![None; 10];
    expected[8] = Some(RepairSummary {
        key_count: 5,
        burst_count: 1,
        duration_ms: 1_000,
    });
    assert_eq!(summaries, expected);
    let summaries = observe_each_second(
        &mut accumulator,
        REPAIR_REPORT_INTERVAL_MS + 60_000,
        &[9, 9, 9, 9],
    );
    assert_eq!(
        summaries[3],
        Some(RepairSummary {
            key_count: 4,
            burst_count: 1,
            duration_ms: 0
        })
    );
}

#[test]
fn frequent_repairs_are_summed_into_one_entry_per_interval() {
    let mut accumulator = RepairAccumulator::default();
    let mut repaired_total = 0;
    let mut summaries = Vec::new();
    for second in 0..600 {
        repaired_total += u64::from(second % 5 == 0) * 3;
        summaries.extend(accumulator.observe(repaired_total, second * 1000));
    }
    let burst_counts: Vec<_> = summaries
        .iter()
        .map(|summary| summary.burst_count)
        .collect();
    assert_eq!(burst_counts, [1, 24, 24, 24, 24], "{summaries:?}");
    assert_eq!(
        summaries[1],
        RepairSummary {
            key_count: 72,
            burst_count: 24,
            duration_ms: 115_000
        }
    );
    let unreported_summary = accumulator.take_unreported().unwrap();
    assert_eq!(
        summaries
            .iter()
            .map(|summary| summary.key_count)
            .sum::<u64>()
            + unreported_summary.key_count,
        repaired_total,
        "none is lost"
    );
    let text = Event::from_repairs(NodeId(2), "n2", summaries[1]).text;
    assert_eq!(
        text,
        "72 keys of machine `n2` differed and were made the same, 24 times in 1 min 55 s"
    );
    assert_eq!(
        Event::from_repairs(NodeId(2), "n2", summaries[0]).text,
        "3 keys of machine `n2` differed and were made the same"
    );
}
