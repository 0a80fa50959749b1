//! When something becomes an alarm, when it is none any more, and what it follows from.

use super::detect::{
    CpuThrottling, Lateness, PageFaults, RefusedThreads, SYNC_BUCKETS, Stall, Syncs, skewed,
    sync_bucket,
};
use super::{Board, CODES, Code, Finding, Moment, Severity, Subject};
use ringfort_base::id::NodeId;
use ringfort_proto::resource::ResourceKind;

fn found(code: Code, subject: Subject) -> Finding {
    Finding::new(
        code,
        subject,
        "Something is wrong.".to_owned(),
        "Do something.",
    )
}

fn at(ms: u64) -> Moment {
    Moment {
        steady_ms: ms,
        wall_ms: 1_000_000 + ms,
    }
}

fn codes(board: &Board) -> Vec<Code> {
    board.alarms().iter().map(|alarm| alarm.code).collect()
}

fn after_all_delays(findings: Vec<Finding>) -> Board {
    let mut board = Board::default();
    board.update(findings.clone(), at(0));
    board.update(findings, at(10_000));
    board
}

/// Each alarm with its cause, and the number of alarms that follow from it.
fn folding(board: &Board) -> Vec<(Code, Option<Code>, usize)> {
    let alarms = board.alarms().into_iter();
    Vec::from_iter(alarms.map(|alarm| (alarm.code, alarm.follows_from, alarm.follow)))
}

const NODE: Subject = Subject::Node(NodeId(3));

#[test]
fn every_code_has_a_name_of_its_own_and_no_circle_of_causes() {
    for code in CODES {
        assert_eq!(Code::named(code.name()), Some(code));
        let mut causes = vec![code];
        for _ in 0..CODES.len() {
            causes = causes
                .iter()
                .flat_map(|code| code.follows_from())
                .copied()
                .collect();
            assert!(!causes.contains(&code), "{code} follows from itself");
        }
        assert!(causes.is_empty(), "{code}");
    }
}

#[test]
fn an_alarm_is_raised_after_its_delay_and_dated_from_the_first_finding() {
    let mut board = Board::default();
    let update = |board: &mut Board, ms| {
        board.update(vec![found(Code::NoControl, Subject::Cluster)], at(ms))
    };
    update(&mut board, 10);
    update(&mut board, 1_000);
    assert!(codes(&board).is_empty());
    update(&mut board, 1_010);
    assert_eq!(codes(&board), [Code::NoControl]);
    let alarm = &board.alarms()[0];
    assert_eq!(
        (alarm.since_ms, &*alarm.text),
        (1_000_010, "Something is wrong. Do something.")
    );
    assert_eq!((alarm.severity, alarm.node), (Severity::Critical, None));
}

#[test]
fn a_finding_that_ends_within_its_delay_raises_no_alarm() {
    let mut board = Board::default();
    for ms in (0..5_000).step_by(500) {
        let wrong = ms % 1_000 == 0;
        board.update(
            wrong
                .then(|| found(Code::NoQuorum, Subject::Cluster))
                .into_iter()
                .collect(),
            at(ms),
        );
        assert!(codes(&board).is_empty(), "{ms}");
    }
}

#[test]
fn a_machine_that_was_never_seen_is_down_only_after_the_delay() {
    let mut board = Board::default();
    let silent = || {
        vec![Finding {
            raise_delay_ms: 5_000,
            ..found(Code::MemberDown, NODE)
        }]
    };
    board.update(silent(), at(0));
    board.update(silent(), at(4_999));
    assert!(codes(&board).is_empty());
    board.update(silent(), at(5_000));
    assert_eq!(codes(&board), [Code::MemberDown]);
    let mut seen_before = Board::default();
    seen_before.update(vec![found(Code::MemberDown, NODE)], at(0));
    assert_eq!(
        codes(&seen_before),
        [Code::MemberDown],
        "who was heard and fell silent is down at once"
    );
}

#[test]
fn an_alarm_is_over_when_it_was_not_found_for_long_enough_and_one_that_flickers_stays_one_alarm() {
    let mut board = Board::default();
    board.update(vec![found(Code::MemberDown, NODE)], at(0));
    board.update(Vec::new(), at(1_999));
    assert_eq!(codes(&board), [Code::MemberDown]);
    board.update(vec![found(Code::MemberDown, NODE)], at(2_500));
    board.update(Vec::new(), at(4_499));
    assert_eq!(board.alarms()[0].since_ms, 1_000_000);
    board.update(Vec::new(), at(4_500));
    assert!(codes(&board).is_empty());
}

#[test]
fn room_on_the_disk_ends_its_alarm_at_once() {
    let mut board = Board::default();
    board.update(vec![found(Code::DiskFull, NODE)], at(5));
    assert_eq!(codes(&board), [Code::DiskFull]);
    board.update(Vec::new(), at(6));
    assert!(codes(&board).is_empty());
}

#[test]
fn what_follows_from_a_lost_machine_is_folded_under_it_and_the_root_counts_as_the_worst() {
    let board = after_all_delays(vec![
        found(Code::NoQuorum, Subject::Cluster),
        found(Code::VoterLost, NODE),
        found(Code::MemberDown, NODE),
        found(Code::MemberVanished, NODE),
        found(Code::CertificateEnds, Subject::Node(NodeId(1))),
        found(Code::DiskFull, Subject::Node(NodeId(1))),
    ]);
    assert_eq!(
        folding(&board),
        [
            (Code::DiskFull, None, 0),
            (Code::MemberVanished, None, 3),
            (Code::NoQuorum, Some(Code::MemberDown), 0),
            (Code::MemberDown, Some(Code::MemberVanished), 0),
            (Code::VoterLost, Some(Code::MemberDown), 0),
            (Code::CertificateEnds, None, 0),
        ]
    );
}

#[test]
fn what_a_machine_lacks_that_does_not_reach_others_follows_from_the_link() {
    let board = after_all_delays(vec![
        found(Code::NoQuorum, Subject::Cluster),
        found(Code::LinkBroken, NODE),
    ]);
    assert_eq!(
        folding(&board),
        [
            (Code::LinkBroken, None, 1),
            (Code::NoQuorum, Some(Code::LinkBroken), 0)
        ]
    );
}

#[test]
fn a_lost_voter_does_not_follow_from_another_machines_end() {
    let board = after_all_delays(vec![
        found(Code::VoterLost, NODE),
        found(Code::MemberDown, Subject::Node(NodeId(2))),
    ]);
    assert!(
        board
            .alarms()
            .iter()
            .all(|alarm| alarm.follows_from.is_none())
    );
}

#[test]
fn the_clock_that_differs_from_most_is_the_wrong_one_also_where_it_is_the_own() {
    let node = NodeId;
    assert!(skewed(&[(node(1), 0), (node(2), 900), (node(3), -900)], node(1)).is_empty());
    assert_eq!(
        skewed(&[(node(1), 0), (node(2), 60_000), (node(3), 3)], node(1)),
        [(node(2), 59_997)]
    );
    assert_eq!(
        skewed(
            &[(node(1), 0), (node(2), 60_000), (node(3), 60_000)],
            node(1)
        ),
        [(node(1), -60_000)]
    );
    assert_eq!(
        skewed(&[(node(1), 0), (node(2), -60_000)], node(1)),
        [(node(2), -60_000)]
    );
    assert!(skewed(&[(node(1), 0)], node(1)).is_empty());
    assert!(skewed(&[], node(1)).is_empty());
}

#[test]
fn a_disk_is_slow_if_the_99th_percentile_of_enough_syncs_is() {
    assert_eq!(
        [0, 1, 3, 4, u64::MAX].map(sync_bucket),
        [0, 1, 2, 3, SYNC_BUCKETS - 1]
    );
    let counts = |quick: u64, slow: u64| {
        let mut counts = [0; SYNC_BUCKETS];
        (counts[sync_bucket(3)], counts[sync_bucket(900)]) = (quick, slow);
        counts
    };
    let slow_p99_ms = |quick: u64, slow: u64| {
        let mut syncs = Syncs::default();
        syncs.record(counts(5, 5));
        syncs.record(counts(5 + quick, 5 + slow));
        syncs.too_slow_ms()
    };
    assert_eq!(
        (slow_p99_ms(500, 0), slow_p99_ms(999, 9), slow_p99_ms(0, 3)),
        (None, None, None)
    );
    assert_eq!(
        (slow_p99_ms(100, 5), slow_p99_ms(0, 50)),
        (Some(1_024), Some(1_024))
    );
}

#[test]
fn a_transfer_stands_still_while_neither_what_is_left_nor_what_came_changes() {
    let mut still = Stall::default();
    assert_eq!(
        (still.observe(5, 10, 0), still.observe(5, 10, 40_000)),
        (0, 40_000)
    );
    assert_eq!(
        (still.observe(5, 11, 50_000), still.observe(5, 11, 51_000)),
        (0, 1_000)
    );
    assert_eq!(
        (still.observe(0, 11, 60_000), still.observe(3, 11, 90_000)),
        (0, 0)
    );
}

#[test]
fn a_processor_is_held_back_when_much_of_the_time_is_waited_for_and_not_by_one_long_gap() {
    let late = |gaps: &[u64]| {
        let mut lateness = Lateness::default();
        gaps.iter()
            .for_each(|late_ms| lateness.observe(250, *late_ms));
        lateness.late()
    };
    assert_eq!(late(&[250; 10]).0, 50);
    assert_eq!(late(&[250; 5]).0, 0, "too short a time to tell");
    assert_eq!(late(&[0; 40]), (0, 0));
    let stopped = [vec![0; 30], vec![60_000], vec![0; 5]].concat();
    assert_eq!(late(&stopped), (10, 60_000), "it was stopped once");
    let over = [vec![5_000; 10], vec![0; 60]].concat();
    assert_eq!(late(&over), (0, 0), "what is over is forgotten");
}

#[test]
fn cpu_throttling_is_measured_over_the_last_seconds() {
    let mut held = CpuThrottling::default();
    // It is held back for 90 ms of each 100 from the third second to the eighth, and asked four
    // times a second.
    let mut results = Vec::new();
    for quarter in 0..100_u64 {
        let now_ms = 1_000 + quarter * 250;
        results.push(held.observe(now_ms, 5_000 + (quarter.clamp(12, 32) - 12) * 225));
    }
    assert_eq!(results[16], 0, "too short a time to tell");
    assert_eq!(
        (results[32], results[40], results[99]),
        (56, 45, 0),
        "{results:?}"
    );
    assert_eq!(held.observe(60_000, 0), 0, "another limit");
    assert_eq!(held.observe(66_000, 60_000), 100);
}

#[test]
fn sustained_page_faults_are_reported_and_a_burst_is_not() {
    let results = |per_second: &[u64]| {
        let mut faults = PageFaults::default();
        let mut count = 0;
        let mut last = 0;
        for (second, more) in per_second.iter().enumerate() {
            count += more;
            // The check runs more often than samples are taken.
            last = (0..4)
                .map(|quarter| faults.observe(second as u64 * 1000 + quarter * 250, count))
                .last()
                .unwrap();
        }
        last
    };
    assert_eq!(results(&[100; 12]), 100);
    assert_eq!(results(&[100; 6]), 0, "too early to tell");
    assert_eq!(results(&[5_000, 0, 0, 0, 0, 0, 0, 0, 0]), 0, "a start");
    assert_eq!(
        results(&[[100; 12].as_slice(), &[0; 4]].concat()),
        0,
        "it is over"
    );
}

#[test]
fn only_new_thread_refusals_are_reported_and_for_a_minute() {
    let mut threads = RefusedThreads::default();
    assert_eq!(
        [(1_000, 7), (2_000, 7)].map(|(at, count)| threads.observe(at, count)),
        [false; 2],
        "before this process"
    );
    assert_eq!(
        [(3_000, 8), (63_000, 8)].map(|(at, count)| threads.observe(at, count)),
        [true; 2]
    );
    assert!(!threads.observe(63_001, 8), "there was none for a minute");
    assert!(
        !threads.observe(64_000, 2),
        "another group counts from its own beginning"
    );
    assert!(
        threads.observe(65_000, 3),
        "another group counts from its own beginning"
    );
}

#[test]
fn machines_share_an_alarm_only_for_the_same_cause() {
    let raised = |(node, sink): (u64, &str)| {
        let finding = Finding::new(
            Code::SinkBehind,
            Subject::Node(NodeId(node)),
            format!("Changes for sink `{sink}` wait."),
            "",
        );
        super::Alarm::new(finding.about([ResourceKind::Sink.named(sink)]), 0)
    };
    let merged = super::merge_shared([(1, "erp"), (2, "crm"), (3, "erp")].map(raised).into());
    assert_eq!(
        Vec::from_iter(merged.into_iter().map(|alarm| alarm.also_on)),
        [vec![NodeId(3)], vec![]]
    );
}
