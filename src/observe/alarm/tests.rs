//! Tests the alarm board, which raises, clears and groups alarms, and the detectors in `detect`. A
//! finding is a problem that a check has detected. The board turns a lasting finding into an alarm.

use super::detect::{
    CpuThrottling, PageFaults, RefusedThreads, SYNC_BUCKET_COUNT, SchedulingDelays, TransferStall,
    skewed_clocks, sync_bucket, sync_p99_ms_if_slow,
};
use super::{ALL_CODES, AlarmBoard, Code, Finding, Moment, Severity, Subject};
use ringfort_base::id::NodeId;
use ringfort_proto::resource::ResourceKind;

fn finding(code: Code, subject: Subject) -> Finding {
    Finding::new(
        code,
        subject,
        "Something is wrong.".to_owned(),
        "Do something.",
    )
}

fn moment_at(now_ms: u64) -> Moment {
    Moment {
        monotonic_ms: now_ms,
        wall_ms: 1_000_000 + now_ms,
    }
}

fn active_codes(board: &AlarmBoard) -> Vec<Code> {
    board.alarms().iter().map(|alarm| alarm.code).collect()
}

/// A board on which `findings` have lasted long enough to be alarms.
fn board_after_all_delays(findings: Vec<Finding>) -> AlarmBoard {
    let mut board = AlarmBoard::default();
    board.update(findings.clone(), moment_at(0));
    board.update(findings, moment_at(10_000));
    board
}

/// For each alarm: its code, the code of the alarm that caused it, and its number of consequences.
fn cause_links(board: &AlarmBoard) -> Vec<(Code, Option<Code>, usize)> {
    let alarms = board.alarms().into_iter();
    Vec::from_iter(alarms.map(|alarm| (alarm.code, alarm.parent_code, alarm.consequence_count)))
}

const NODE_SUBJECT: Subject = Subject::Node(NodeId(3));

#[test]
fn every_code_has_a_unique_name_and_causes_form_no_cycle() {
    for code in ALL_CODES {
        assert_eq!(Code::from_name(code.name()), Some(code));
        let mut cause_codes = vec![code];
        for _ in 0..ALL_CODES.len() {
            cause_codes = cause_codes
                .iter()
                .flat_map(|code| code.possible_causes())
                .copied()
                .collect();
            assert!(!cause_codes.contains(&code), "{code} follows from itself");
        }
        assert!(cause_codes.is_empty(), "{code}");
    }
}

#[test]
fn an_alarm_is_raised_after_its_delay_and_dated_from_the_first_finding() {
    let mut board = AlarmBoard::default();
    let update = |board: &mut AlarmBoard, now_ms| {
        board.update(
            vec![finding(Code::NoControl, Subject::Cluster)],
            moment_at(now_ms),
        )
    };
    update(&mut board, 10);
    update(&mut board, 1_000);
    assert!(active_codes(&board).is_empty());
    update(&mut board, 1_010);
    assert_eq!(active_codes(&board), [Code::NoControl]);
    let alarm = &board.alarms()[0];
    assert_eq!(
        (alarm.since_ms, &*alarm.text),
        (1_000_010, "Something is wrong. Do something.")
    );
    assert_eq!((alarm.severity, alarm.node), (Severity::Critical, None));
}

#[test]
fn a_finding_that_ends_within_its_delay_raises_no_alarm() {
    let mut board = AlarmBoard::default();
    for now_ms in (0..5_000).step_by(500) {
        let has_problem = now_ms % 1_000 == 0;
        board.update(
            has_problem
                .then(|| finding(Code::NoQuorum, Subject::Cluster))
                .into_iter()
                .collect(),
            moment_at(now_ms),
        );
        assert!(active_codes(&board).is_empty(), "{now_ms}");
    }
}

#[test]
fn a_finding_with_its_own_raise_delay_becomes_an_alarm_only_after_that_delay() {
    let mut board = AlarmBoard::default();
    let delayed_findings = || {
        vec![Finding {
            raise_delay_ms: 5_000,
            ..finding(Code::MemberDown, NODE_SUBJECT)
        }]
    };
    board.update(delayed_findings(), moment_at(0));
    board.update(delayed_findings(), moment_at(4_999));
    assert!(active_codes(&board).is_empty());
    board.update(delayed_findings(), moment_at(5_000));
    assert_eq!(active_codes(&board), [Code::MemberDown]);
    let mut board_without_delay = AlarmBoard::default();
    board_without_delay.update(vec![finding(Code::MemberDown, NODE_SUBJECT)], moment_at(0));
    assert_eq!(
        active_codes(&board_without_delay),
        [Code::MemberDown],
        "who was heard and fell silent is down at once"
    );
}

#[test]
fn a_flapping_finding_stays_one_alarm_until_the_clear_delay_has_passed() {
    let mut board = AlarmBoard::default();
    board.update(vec![finding(Code::MemberDown, NODE_SUBJECT)], moment_at(0));
    board.update(Vec::new(), moment_at(1_999));
    assert_eq!(active_codes(&board), [Code::MemberDown]);
    board.update(
        vec![finding(Code::MemberDown, NODE_SUBJECT)],
        moment_at(2_500),
    );
    board.update(Vec::new(), moment_at(4_499));
    assert_eq!(board.alarms()[0].since_ms, 1_000_000);
    board.update(Vec::new(), moment_at(4_500));
    assert!(active_codes(&board).is_empty());
}

#[test]
fn the_disk_full_alarm_clears_without_delay() {
    let mut board = AlarmBoard::default();
    board.update(vec![finding(Code::DiskFull, NODE_SUBJECT)], moment_at(5));
    assert_eq!(active_codes(&board), [Code::DiskFull]);
    board.update(Vec::new(), moment_at(6));
    assert!(active_codes(&board).is_empty());
}

#[test]
fn consequences_of_a_lost_machine_form_a_group_that_ranks_by_its_worst_severity() {
    let board = board_after_all_delays(vec![
        finding(Code::NoQuorum, Subject::Cluster),
        finding(Code::VoterLost, NODE_SUBJECT),
        finding(Code::MemberDown, NODE_SUBJECT),
        finding(Code::MemberVanished, NODE_SUBJECT),
        finding(Code::CertificateEnds, Subject::Node(NodeId(1))),
        finding(Code::DiskFull, Subject::Node(NodeId(1))),
    ]);
    assert_eq!(
        cause_links(&board),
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
fn a_lost_quorum_is_grouped_under_a_broken_link() {
    let board = board_after_all_delays(vec![
        finding(Code::NoQuorum, Subject::Cluster),
        finding(Code::LinkBroken, NODE_SUBJECT),
    ]);
    assert_eq!(
        cause_links(&board),
        [
            (Code::LinkBroken, None, 1),
            (Code::NoQuorum, Some(Code::LinkBroken), 0)
        ]
    );
}

#[test]
fn an_alarm_is_not_grouped_under_an_alarm_about_another_node() {
    let board = board_after_all_delays(vec![
        finding(Code::VoterLost, NODE_SUBJECT),
        finding(Code::MemberDown, Subject::Node(NodeId(2))),
    ]);
    assert!(
        board
            .alarms()
            .iter()
            .all(|alarm| alarm.parent_code.is_none())
    );
}

#[test]
fn the_clock_that_differs_from_the_majority_is_skewed_even_if_it_is_the_local_one() {
    let node = NodeId;
    assert!(skewed_clocks(&[(node(1), 0), (node(2), 900), (node(3), -900)], node(1)).is_empty());
    assert_eq!(
        skewed_clocks(&[(node(1), 0), (node(2), 60_000), (node(3), 3)], node(1)),
        [(node(2), 59_997)]
    );
    assert_eq!(
        skewed_clocks(
            &[(node(1), 0), (node(2), 60_000), (node(3), 60_000)],
            node(1)
        ),
        [(node(1), -60_000)]
    );
    assert_eq!(
        skewed_clocks(&[(node(1), 0), (node(2), -60_000)], node(1)),
        [(node(2), -60_000)]
    );
    assert!(skewed_clocks(&[(node(1), 0)], node(1)).is_empty());
    assert!(skewed_clocks(&[], node(1)).is_empty());
}

#[test]
fn a_disk_is_slow_if_there_are_enough_syncs_and_their_p99_is_high() {
    assert_eq!(
        [0, 1, 3, 4, u64::MAX].map(sync_bucket),
        [0, 1, 2, 3, SYNC_BUCKET_COUNT - 1]
    );
    let slow_p99_ms = |fast_count: u64, slow_count: u64| {
        let mut counts = [0; SYNC_BUCKET_COUNT];
        (counts[sync_bucket(3)], counts[sync_bucket(900)]) = (fast_count, slow_count);
        sync_p99_ms_if_slow(&counts)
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
fn a_transfer_is_stalled_while_partitions_left_and_bytes_received_are_unchanged() {
    let mut stall = TransferStall::default();
    assert_eq!(
        (stall.observe(5, 10, 0), stall.observe(5, 10, 40_000)),
        (0, 40_000)
    );
    assert_eq!(
        (stall.observe(5, 11, 50_000), stall.observe(5, 11, 51_000)),
        (0, 1_000)
    );
    assert_eq!(
        (stall.observe(0, 11, 60_000), stall.observe(3, 11, 90_000)),
        (0, 0)
    );
}

#[test]
fn many_scheduling_delays_count_as_cpu_starvation_and_one_long_pause_does_not() {
    let delay_percent_and_max_ms = |delays_ms: &[u64]| {
        let mut delays = SchedulingDelays::default();
        delays_ms
            .iter()
            .for_each(|delay_ms| delays.observe(250, *delay_ms));
        delays.percent_and_longest_ms()
    };
    assert_eq!(delay_percent_and_max_ms(&[250; 10]).0, 50);
    assert_eq!(
        delay_percent_and_max_ms(&[250; 5]).0,
        0,
        "too short a time to tell"
    );
    assert_eq!(delay_percent_and_max_ms(&[0; 40]), (0, 0));
    let delays_with_one_pause = [vec![0; 30], vec![60_000], vec![0; 5]].concat();
    assert_eq!(
        delay_percent_and_max_ms(&delays_with_one_pause),
        (10, 60_000),
        "it was stopped once"
    );
    let delays_then_recovery = [vec![5_000; 10], vec![0; 60]].concat();
    assert_eq!(
        delay_percent_and_max_ms(&delays_then_recovery),
        (0, 0),
        "what is over is forgotten"
    );
}

#[test]
fn cpu_throttling_is_measured_over_the_last_seconds() {
    let mut throttling = CpuThrottling::default();
    // From second 3 to second 8, the process is throttled 90 % of the time. The throttling is
    // checked four times a second.
    let mut percentages = Vec::new();
    for quarter_second in 0..100_u64 {
        let now_ms = 1_000 + quarter_second * 250;
        percentages
            .push(throttling.observe(now_ms, 5_000 + (quarter_second.clamp(12, 32) - 12) * 225));
    }
    assert_eq!(percentages[16], 0, "too short a time to tell");
    assert_eq!(
        (percentages[32], percentages[40], percentages[99]),
        (56, 45, 0),
        "{percentages:?}"
    );
    assert_eq!(throttling.observe(60_000, 0), 0, "another limit");
    assert_eq!(throttling.observe(66_000, 60_000), 100);
}

#[test]
fn sustained_page_faults_are_reported_and_a_burst_is_not() {
    let reported_rate = |faults_per_second: &[u64]| {
        let mut faults = PageFaults::default();
        let mut fault_total = 0;
        let mut last_rate = 0;
        for (second, new_faults) in faults_per_second.iter().enumerate() {
            fault_total += new_faults;
            // Call `observe` four times a second, although `PageFaults` stores a sample only every
            // two seconds.
            last_rate = (0..4)
                .map(|quarter_second| {
                    faults.observe(second as u64 * 1000 + quarter_second * 250, fault_total)
                })
                .last()
                .unwrap();
        }
        last_rate
    };
    assert_eq!(reported_rate(&[100; 12]), 100);
    assert_eq!(reported_rate(&[100; 6]), 0, "too early to tell");
    assert_eq!(
        reported_rate(&[5_000, 0, 0, 0, 0, 0, 0, 0, 0]),
        0,
        "a start"
    );
    assert_eq!(
        reported_rate(&[[100; 12].as_slice(), &[0; 4]].concat()),
        0,
        "it is over"
    );
}

#[test]
fn a_failure_to_start_a_thread_is_reported_for_one_minute() {
    let mut refused_threads = RefusedThreads::default();
    assert_eq!(
        [(1_000, 7), (2_000, 7)]
            .map(|(now_ms, refusal_total)| refused_threads.observe(now_ms, refusal_total)),
        [false; 2],
        "before this process"
    );
    assert_eq!(
        [(3_000, 8), (63_000, 8)]
            .map(|(now_ms, refusal_total)| refused_threads.observe(now_ms, refusal_total)),
        [true; 2]
    );
    assert!(
        !refused_threads.observe(63_001, 8),
        "there was none for a minute"
    );
    assert!(
        !refused_threads.observe(64_000, 2),
        "another group counts from its own beginning"
    );
    assert!(
        refused_threads.observe(65_000, 3),
        "another group counts from its own beginning"
    );
}

#[test]
fn alarms_of_different_machines_merge_only_if_they_have_the_same_cause() {
    let sink_alarm = |(node, sink): (u64, &str)| {
        let finding = Finding::new(
            Code::SinkBehind,
            Subject::Node(NodeId(node)),
            format!("Changes for sink `{sink}` wait."),
            "",
        );
        super::Alarm::new(finding.with_resources([ResourceKind::Sink.named(sink)]), 0)
    };
    let merged_alarms =
        super::merge_by_cause([(1, "erp"), (2, "crm"), (3, "erp")].map(sink_alarm).into());
    assert_eq!(
        Vec::from_iter(merged_alarms.into_iter().map(|alarm| alarm.other_nodes)),
        [vec![NodeId(3)], vec![]]
    );
}
