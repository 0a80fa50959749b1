//! Tests how reports are merged into timeline entries, and how entries are linked to their causes.

use super::changes::{ActionEffects, Impact};
use super::{LinkedEntry, TimelineEntry, next_timestamp};

use crate::event::Kind;
use crate::logline::LogRecord;
use crate::timeline::{CAUSE_END_MARGIN_MS, MERGE_WINDOW_MS};
use ringfort_base::id::NodeId;
use ringfort_base::limits::TIMELINE_CAUSE_WINDOW_MS;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::migrate;

/// Fills in each entry's typed details (`facts`) from its text, merges the entries, and links each
/// to its cause.
fn build_timeline(entries: Vec<TimelineEntry>) -> Vec<LinkedEntry> {
    super::merge_and_link(
        entries
            .into_iter()
            .map(|entry| TimelineEntry {
                facts: migrate::texts::event_facts(&entry.kind, &entry.text),
                ..entry
            })
            .collect(),
    )
}

/// Whether the timeline lists the action that this audit log text describes.
fn is_in_timeline(audit_text: &str) -> bool {
    ActionEffects::of(ringfort_proto::access::audit::migrate::record_from_text(audit_text).action)
        .impact
        != Impact::Unlisted
}

/// Builds the entry that `reporter` records at `at_ms` about `node`. A `node` of 0 means the whole
/// cluster.
fn entry(reporter: u64, at_ms: u64, kind: Kind, node: u64) -> TimelineEntry {
    TimelineEntry {
        id: format!("{reporter}.1.{at_ms}-{}-{node}", kind.name()),
        timestamp: Stamp::start_of_ms(at_ms),
        reporter: NodeId(reporter),
        kind: kind.name().to_owned(),
        node: (node > 0).then_some(NodeId(node)),
        alarm_code: None,
        change_number: 0,
        requested_by: None,
        text: String::new(),
        facts: Default::default(),
    }
}

fn alarm(reporter: u64, at_ms: u64, kind: Kind, code: Code, node: u64) -> TimelineEntry {
    let entry = entry(reporter, at_ms, kind, node);
    TimelineEntry {
        alarm_code: Some(code.name().to_owned()),
        id: format!("{}-{code}", entry.id),
        ..entry
    }
}

/// A report that node 2 has crashed.
fn crash(reporter: u64, at_ms: u64, text: &str) -> TimelineEntry {
    TimelineEntry {
        text: text.to_owned(),
        ..entry(reporter, at_ms, Kind::Crash, 2)
    }
}

fn operator_command(at_ms: u64, command: &str) -> TimelineEntry {
    TimelineEntry {
        text: format!("sam: {command}"),
        requested_by: Some("sam".to_owned()),
        change_number: at_ms,
        ..entry(1, at_ms, Kind::OperatorCommand, 0)
    }
}

/// Follows the cause links from the last entry back to the root cause. Returns the alarm code of
/// each entry on the way, or its kind if it is not an alarm.
fn cause_chain(timeline: &[LinkedEntry]) -> Vec<String> {
    let mut current = timeline.last();
    let mut chain = Vec::new();
    while let Some(linked_entry) = current {
        chain.push(
            linked_entry
                .entry
                .alarm_code
                .clone()
                .unwrap_or_else(|| linked_entry.entry.kind.clone()),
        );
        current = linked_entry.cause_id.as_ref().and_then(|cause_id| {
            timeline
                .iter()
                .find(|linked_entry| linked_entry.entry.id == *cause_id)
        });
        assert!(chain.len() < 20, "a circle: {chain:?}");
    }
    chain
}

#[test]
fn reports_of_one_change_are_merged_and_a_repeat_is_a_new_entry() {
    let down = |reporter, at_ms| entry(reporter, at_ms, Kind::MemberDown, 3);
    let timeline = build_timeline(vec![
        down(2, 1_200),
        down(1, 1_000),
        down(1, 9_000),
        down(2, 9_100),
    ]);
    let times_and_reporters: Vec<_> = timeline
        .iter()
        .map(|linked_entry| {
            (
                linked_entry.entry.timestamp_ms(),
                linked_entry.reporters.clone(),
            )
        })
        .collect();
    assert_eq!(
        times_and_reporters,
        [
            (1_000, vec![NodeId(1), NodeId(2)]),
            (9_000, vec![NodeId(1), NodeId(2)])
        ]
    );
    let distant_reports = build_timeline(vec![down(1, 1_000), down(2, 1_001 + MERGE_WINDOW_MS)]);
    assert_eq!(
        distant_reports.len(),
        2,
        "long afterwards it is another time"
    );
    let layout_entry = |reporter, at_ms, change_number| TimelineEntry {
        change_number,
        ..entry(reporter, at_ms, Kind::LayoutCommitted, 0)
    };
    let timeline = build_timeline(vec![
        layout_entry(1, 0, 7),
        layout_entry(2, 999_999, 7),
        layout_entry(1, 5, 8),
    ]);
    assert_eq!(
        timeline.len(),
        2,
        "a version is the same whenever it is told of"
    );
    assert_eq!(
        build_timeline(vec![down(1, 5), down(1, 5)]).len(),
        1,
        "an entry that came twice is one"
    );
}

#[test]
fn a_member_down_is_the_cause_of_alarms_raised_by_any_node() {
    let timeline = build_timeline(vec![
        entry(1, 1_000, Kind::MemberDown, 3),
        alarm(1, 1_010, Kind::AlarmRaised, Code::MemberDown, 3),
        alarm(2, 2_500, Kind::AlarmRaised, Code::QuorumAtRisk, 0),
    ]);
    assert_eq!(cause_chain(&timeline), ["quorum_at_risk", "member_down"]);
    let timeline = build_timeline(vec![
        entry(1, 1_000, Kind::MemberDown, 3),
        entry(2, 900, Kind::MemberDown, 2),
        alarm(1, 1_010, Kind::AlarmRaised, Code::VoterLost, 2),
    ]);
    assert_eq!(
        timeline.last().unwrap().cause_id.as_deref(),
        Some("2.1.900-member_down-2"),
        "its own end, not another's"
    );
}

#[test]
fn an_alarm_is_linked_to_a_machine_failure_recorded_just_after_it() {
    for (code, node) in [
        (Code::MemberVanished, 3),
        (Code::VoterLost, 3),
        (Code::QuorumAtRisk, 0),
    ] {
        let cause = |down_ms| {
            let raised = alarm(1, 1_000, Kind::AlarmRaised, code, node);
            build_timeline(vec![raised, entry(1, down_ms, Kind::MemberDown, 3)])
                .swap_remove(0)
                .cause_id
        };
        assert_eq!(
            cause(1_020).as_deref(),
            Some("1.1.1020-member_down-3"),
            "{code}"
        );
        assert_eq!(cause(5_000), None, "{code}");
    }
}

#[test]
fn a_presumed_crash_is_merged_with_a_peer_report_and_uses_its_text() {
    let presumed_crash = |at_ms| {
        crash(
            2,
            at_ms,
            "failed: it ended without a note on its disk: who knows",
        )
    };
    let texts_and_reporter_counts = |entries| -> Vec<(String, usize)> {
        build_timeline(entries)
            .into_iter()
            .map(|linked_entry| (linked_entry.entry.text, linked_entry.reporters.len()))
            .collect()
    };
    let peer_report = || crash(1, 1_000, "failed: its disk");
    let member_up = |at_ms| entry(1, at_ms, Kind::MemberUp, 2);
    let later_ms = 1_000 + MERGE_WINDOW_MS * 3;
    // Peers see that the restarted node is up a moment before the node reports its crash.
    let merged = texts_and_reporter_counts(vec![
        peer_report(),
        member_up(later_ms - 1_000),
        presumed_crash(later_ms),
    ]);
    assert_eq!(merged[0], ("failed: its disk".to_owned(), 2), "{merged:?}");
    assert_eq!(
        texts_and_reporter_counts(vec![
            peer_report(),
            member_up(2_000),
            presumed_crash(later_ms)
        ])
        .len(),
        3,
        "it ended once more"
    );
    assert_eq!(
        texts_and_reporter_counts(vec![
            peer_report(),
            presumed_crash(1_001 + TIMELINE_CAUSE_WINDOW_MS)
        ])
        .len(),
        2,
        "too long ago to say"
    );
    assert_eq!(
        texts_and_reporter_counts(vec![presumed_crash(1_000), crash(1, 1_500, "said why")]),
        [("said why".to_owned(), 2)]
    );
    assert_eq!(
        texts_and_reporter_counts(vec![peer_report(), crash(3, later_ms, "failed: its disk")])
            .len(),
        2,
        "nothing is supposed there"
    );
}

#[test]
fn a_crash_reported_after_the_restart_explains_the_earlier_member_down() {
    let mut entries = vec![
        entry(1, 1_000, Kind::MemberDown, 3),
        entry(3, 30_000, Kind::Crash, 3),
        entry(3, 30_001, Kind::NodeStarted, 3),
        entry(1, 31_000, Kind::MemberUp, 3),
    ];
    let timeline = build_timeline(entries.clone());
    assert_eq!(timeline[0].cause_id.as_deref(), Some("3.1.30000-crash-3"));
    assert_eq!(
        cause_chain(&timeline),
        ["member_up", "node_started", "crash"]
    );
    let mut with_earlier_member_up = entries.clone();
    with_earlier_member_up[3] = entry(1, 29_500, Kind::MemberUp, 3);
    assert_eq!(
        build_timeline(with_earlier_member_up)[0]
            .cause_id
            .as_deref(),
        Some("3.1.30000-crash-3"),
        "others saw it a moment before it said so"
    );
    // A crash after the node came up again does not explain why the node was down earlier.
    entries.insert(1, entry(1, 20_000, Kind::MemberUp, 3));
    assert_eq!(build_timeline(entries)[0].cause_id, None);
}

#[test]
fn a_crash_is_not_a_cause_long_after_the_node_has_recovered() {
    let earlier_entries = vec![
        crash(2, 1_000, "failed: exit status 1"),
        entry(2, 1_100, Kind::NodeStarted, 2),
        entry(1, 1_200, Kind::MemberUp, 2),
    ];
    let cause_of = |later_entry: TimelineEntry| {
        let timeline = build_timeline([earlier_entries.clone(), vec![later_entry]].concat());
        timeline.last().unwrap().cause_id.clone()
    };
    assert_eq!(
        cause_of(entry(1, 60_000, Kind::MemberDown, 2)),
        None,
        "it went down once more, and nobody knows why"
    );
    let leader_changed = |at_ms, old_leader: u64| TimelineEntry {
        text: format!(
            "node 3 orders changes of the control state instead of node {old_leader}, in term 7"
        ),
        ..entry(3, at_ms, Kind::LeaderChanged, 3)
    };
    assert_eq!(
        cause_of(leader_changed(60_000, 2)),
        None,
        "it was there again for long"
    );
    assert_eq!(
        cause_of(leader_changed(3_000, 2)).as_deref(),
        Some("2.1.1000-crash-2")
    );
    assert_eq!(
        cause_of(leader_changed(3_000, 1)),
        None,
        "another one's failure"
    );
    assert_eq!(
        cause_of(leader_changed(3_000, 22)),
        None,
        "nor that of one with a longer number"
    );
}

#[test]
fn a_slow_disk_alarm_explains_only_a_hang_and_only_while_it_is_raised() {
    let slow_disk = alarm(2, 1_000, Kind::AlarmRaised, Code::SlowDisk, 2);
    let crash = |text: &str| crash(2, 60_000, text);
    let cause =
        |entries: Vec<TimelineEntry>| build_timeline(entries).last().unwrap().cause_id.clone();
    let hang = crash("failed: the process lived, and its runtime did not turn for 3 s");
    assert!(cause(vec![slow_disk.clone(), hang.clone()]).is_some());
    assert_eq!(
        cause(vec![
            slow_disk.clone(),
            crash("failed: exit status 75: Address already in use")
        ]),
        None
    );
    let cleared = alarm(2, 9_000, Kind::AlarmCleared, Code::SlowDisk, 2);
    assert_eq!(cause(vec![slow_disk.clone(), cleared, hang.clone()]), None);
    assert_eq!(
        cause(vec![slow_disk, entry(2, 9_000, Kind::NodeStarted, 2), hang]),
        None,
        "it knows of it no more"
    );
}

#[test]
fn a_broken_network_link_explains_repairs_until_its_alarm_clears() {
    let link_broken = alarm(3, 1_000, Kind::AlarmRaised, Code::LinkBroken, 2);
    let up = entry(1, 2_000, Kind::MemberUp, 3);
    let repaired = |at_ms| TimelineEntry {
        change_number: at_ms,
        ..entry(1, at_ms, Kind::KeysRepaired, 0)
    };
    let link_restored = alarm(3, 90_000, Kind::AlarmCleared, Code::LinkBroken, 2);
    let no_quorum = alarm(3, 8_000, Kind::AlarmRaised, Code::NoQuorum, 0);
    let timeline = build_timeline(vec![
        link_broken,
        up,
        no_quorum,
        repaired(30_000),
        link_restored,
        repaired(120_000),
    ]);
    assert_eq!(timeline[2].cause_id, Some(timeline[0].entry.id.clone()));
    let causes: Vec<_> = [3, 5]
        .map(|index| timeline[index].cause_id.clone().unwrap())
        .to_vec();
    assert_eq!(
        causes,
        [
            "3.1.1000-alarm_raised-2-link_broken",
            "1.1.2000-member_up-3"
        ]
    );
}

#[test]
fn a_command_explains_only_events_of_the_node_that_it_names() {
    let drained = |node| entry(1, 50, Kind::MemberDrained, node);
    let drain_command = operator_command(10, "sends devices away from node 1: a new disk");
    assert_eq!(
        cause_chain(&build_timeline(vec![drain_command.clone(), drained(1)])),
        ["member_drained", "ordered"]
    );
    assert_eq!(
        cause_chain(&build_timeline(vec![drain_command, drained(11)])),
        ["member_drained"],
        "node 11 is not node 1"
    );
    let late_drain = TimelineEntry {
        timestamp: Stamp::start_of_ms(11 + TIMELINE_CAUSE_WINDOW_MS),
        ..drained(1)
    };
    assert_eq!(
        cause_chain(&build_timeline(vec![
            operator_command(10, "sends devices away from node 1: x"),
            late_drain
        ])),
        ["member_drained"]
    );
    let leave_entries = vec![
        operator_command(10, "lets node 4 leave"),
        entry(1, 20, Kind::MemberLeaving, 4),
        entry(1, 30, Kind::PlanStaged, 0),
        entry(1, 40, Kind::LayoutCommitted, 0),
        entry(1, 50, Kind::LayoutSettled, 0),
    ];
    assert_eq!(
        cause_chain(&build_timeline(leave_entries)),
        [
            "layout_at_rest",
            "layout_committed",
            "member_leaving",
            "ordered"
        ]
    );
}

#[test]
fn a_layout_commit_is_linked_to_its_latest_possible_cause() {
    let cause_chain_for = |bucket_created_ms| {
        let create_bucket = operator_command(
            bucket_created_ms,
            "defines bucket `b`: 1 copy; it holds files; values stay",
        );
        cause_chain(&build_timeline(vec![
            create_bucket,
            entry(1, 20, Kind::MemberJoined, 4),
            entry(1, 40, Kind::LayoutCommitted, 0),
        ]))
    };
    assert_eq!(cause_chain_for(10), ["layout_committed", "member_joined"]);
    assert_eq!(cause_chain_for(30), ["layout_committed", "ordered"]);
}

#[test]
fn a_cleared_alarm_is_linked_to_its_raise_and_to_the_event_that_cleared_it() {
    let disk_full = |at_ms, kind| alarm(1, at_ms, kind, Code::DiskFull, 1);
    let much_later_ms = 9 + TIMELINE_CAUSE_WINDOW_MS;
    let timeline = build_timeline(vec![
        disk_full(2, Kind::AlarmRaised),
        disk_full(5, Kind::AlarmRaised),
        disk_full(much_later_ms, Kind::AlarmCleared),
    ]);
    assert_eq!(
        (
            timeline[2].raise_entry_id.as_ref(),
            timeline[2].cause_id.as_ref()
        ),
        (Some(&timeline[1].entry.id), None)
    );
    assert_eq!(
        [
            timeline[0].raise_entry_id.as_ref(),
            timeline[1].raise_entry_id.as_ref()
        ],
        [None, None]
    );
    let timeline = build_timeline(vec![
        alarm(1, 5, Kind::AlarmRaised, Code::MemberDown, 3),
        entry(1, 8, Kind::MemberUp, 3),
        alarm(1, 9, Kind::AlarmCleared, Code::MemberDown, 3),
    ]);
    assert_eq!(timeline[2].cause_id.as_ref(), Some(&timeline[1].entry.id));
    assert_eq!(
        timeline[2].raise_entry_id.as_ref(),
        Some(&timeline[0].entry.id)
    );
    let unrelated_alarms = vec![
        alarm(1, 5, Kind::AlarmRaised, Code::MemberDown, 2),
        disk_full(9, Kind::AlarmCleared),
    ];
    assert_eq!(
        build_timeline(unrelated_alarms)[1].raise_entry_id,
        None,
        "another alarm, or another node's, is not its beginning"
    );
}

#[test]
fn an_entry_of_an_unknown_kind_is_listed_without_a_cause() {
    let unknown_entry = TimelineEntry {
        kind: "something_new".to_owned(),
        ..entry(2, 7, Kind::MemberUp, 1)
    };
    let timeline = build_timeline(vec![unknown_entry, entry(1, 5, Kind::NodeStarted, 1)]);
    assert_eq!((timeline.len(), timeline[1].cause_id.clone()), (2, None));
}

#[test]
fn access_changes_are_listed_only_if_they_remove_access() {
    assert!(is_in_timeline("sends devices away from node 3: a new fan"));
    assert!(is_in_timeline("lets node 3 leave"));
    assert!(
        [
            "removes bucket `b` with all its data",
            "removes token 7, `d`",
            "removes user `sam`"
        ]
        .into_iter()
        .all(is_in_timeline)
    );
    assert!(!is_in_timeline("makes token `t` for admin"));
    assert!(!is_in_timeline("gives user `sam` another password"));
}

#[test]
fn refused_tokens_are_linked_only_to_the_removal_of_the_same_token() {
    let token_removal = operator_command(10, "removes token 7, `d`");
    let text = "The token `d` does not allow what is asked in bucket `b`".to_owned();
    let refusal_alarm = TimelineEntry {
        text,
        ..alarm(2, 40_000, Kind::AlarmRaised, Code::AccessRefused, 2)
    };
    assert_eq!(
        build_timeline(vec![
            operator_command(10, "removes token 8, `unused`"),
            refusal_alarm.clone()
        ])[1]
            .cause_id,
        None
    );
    let timeline = build_timeline(vec![token_removal.clone(), refusal_alarm.clone()]);
    assert_eq!(
        timeline[1].cause_id.as_deref(),
        Some(timeline[0].entry.id.as_str())
    );
    let after_bucket_removal = build_timeline(vec![
        operator_command(10, "removes bucket `b` with all its data"),
        refusal_alarm,
    ]);
    assert_eq!(after_bucket_removal[1].cause_id, None);
}

#[test]
fn timestamps_increase_even_if_the_wall_clock_goes_back() {
    assert_eq!(
        [
            next_timestamp(0, 1_000),
            next_timestamp(1_000, 10),
            next_timestamp(1_000, 2_000)
        ],
        [1_000, 1_001, 2_000]
    );
}

#[test]
fn an_entry_round_trips_through_a_log_record() {
    let full_entry = TimelineEntry {
        id: "2.7.41".to_owned(),
        requested_by: Some("sam".to_owned()),
        change_number: 9,
        text: "node 3 is down".to_owned(),
        ..alarm(2, 1_000, Kind::AlarmRaised, Code::MemberDown, 3)
    };
    let minimal_entry = TimelineEntry {
        id: "1.1.1".to_owned(),
        ..entry(1, 5, Kind::LayoutSettled, 0)
    };
    for (entry, incarnation, sequence_number) in [(full_entry, 7, 41), (minimal_entry, 1, 1)] {
        let line = entry.to_record(incarnation, sequence_number).encode();
        assert_eq!(
            LogRecord::parse(&line).and_then(TimelineEntry::from_record),
            Some(entry)
        );
    }
    let ordinary_record = LogRecord {
        target: "node".to_owned(),
        ..entry(1, 5, Kind::MemberUp, 1).to_record(1, 1)
    };
    assert_eq!(
        TimelineEntry::from_record(ordinary_record),
        None,
        "a line of the log is none"
    );
}

#[test]
fn a_non_fatal_failure_is_not_the_cause_of_a_later_member_down() {
    let timeline = build_timeline(vec![
        entry(1, 500, Kind::NonFatalFailure, 3),
        entry(1, 1_000, Kind::MemberDown, 3),
    ]);
    assert_eq!(timeline[1].cause_id, None);
}

#[test]
fn a_start_is_the_cause_of_member_up_even_if_it_is_reported_later() {
    let started = Kind::NodeStarted;
    let down = Kind::MemberDown;
    let up = Kind::MemberUp;
    let after_restart = build_timeline(vec![
        entry(3, 5, started, 3),
        entry(1, 50, down, 3),
        entry(1, 90, up, 3),
        entry(3, 95, started, 3),
    ]);
    assert_eq!(
        after_restart[2].cause_id.as_deref(),
        Some("3.1.95-node_started-3"),
        "not its beginning before it was lost"
    );
    let after_reconnect = build_timeline(vec![
        entry(3, 5, started, 3),
        entry(1, 50, down, 3),
        entry(1, 90, up, 3),
    ]);
    assert_eq!(after_reconnect[2].cause_id, None, "it did not begin anew");
    let late_start = entry(3, 91 + MERGE_WINDOW_MS, started, 3);
    assert_eq!(
        build_timeline(vec![entry(1, 50, down, 3), entry(1, 90, up, 3), late_start])[1].cause_id,
        None
    );
}

#[test]
fn an_address_change_explains_why_a_member_seemed_down() {
    let down = Kind::MemberDown;
    let moved = Kind::MemberAddressChanged;
    let up = Kind::MemberUp;
    let timeline_with_move_at = |moved_ms| {
        let started = entry(3, 600, Kind::NodeStarted, 3);
        build_timeline(vec![
            entry(1, 500, down, 3),
            started,
            entry(1, 1_000, up, 3),
            entry(1, moved_ms, moved, 3),
        ])
    };
    assert_eq!(
        timeline_with_move_at(1_100)[0].cause_id.as_deref(),
        Some("1.1.1100-member_moved-3")
    );
    assert_eq!(
        timeline_with_move_at(1_100)[3].cause_id.as_deref(),
        Some("3.1.600-node_started-3")
    );
    assert_eq!(
        timeline_with_move_at(1_000 + CAUSE_END_MARGIN_MS + 5_000)[0].cause_id,
        None,
        "that was another time"
    );
}

#[test]
fn a_suspected_member_that_is_up_again_is_not_linked_to_an_older_start() {
    let earlier_entries = [
        entry(1, 5, Kind::MemberJoined, 3),
        entry(3, 6, Kind::NodeStarted, 3),
        entry(1, 7, Kind::MemberUp, 3),
    ];
    let flap_entries = [
        entry(1, 60_000, Kind::MemberSuspect, 3),
        entry(1, 61_000, Kind::MemberUp, 3),
    ];
    let timeline = build_timeline([&earlier_entries[..], &flap_entries].concat());
    assert_eq!(
        timeline[2].cause_id.as_deref(),
        Some("3.1.6-node_started-3")
    );
    assert_eq!(timeline[4].cause_id, None);
    let after_join = build_timeline(vec![earlier_entries[0].clone(), earlier_entries[2].clone()]);
    assert_eq!(
        after_join[1].cause_id.as_deref(),
        Some("1.1.5-member_joined-3")
    );
}

#[test]
fn a_start_does_not_explain_a_second_member_up_report_minutes_later() {
    let entries = vec![
        entry(1, 10, Kind::NodeStarted, 1),
        entry(2, 20, Kind::MemberUp, 1),
        entry(2, 240_000, Kind::MemberUp, 1),
    ];
    assert_eq!(cause_chain(&build_timeline(entries)), ["member_up"]);
}
