//! Tests that a node's status report reaches its peers by gossip.

use super::*;

#[test]
fn a_report_reaches_every_node() {
    let mut world = World::converged(5, 61);
    let disk = DiskUsageReport {
        free_bytes: 5,
        total_bytes: 9,
        stored_bytes: 2,
    };
    let handoff = HandoffReport {
        received_bytes: 70,
        bytes_per_s: 7,
        eta_s: Some(3),
    };

    let digests = Some(StateDigests {
        applied_index: 9,
        control_digest: 1 << 60,
        differing_copy_count: 2,
        repair_eta_s: Some(9),
        ..StateDigests::default()
    });

    let wall_ms = 1_700_000_000_000;
    let report = StatusReport {
        serving: ServingStatus::Yes,
        release: "1.2.0".into(),
        layout_version: 7,
        applied_index: 9,
        load_percent: 3,
        requests_per_s: 11,
        disk,
        handoff,
        durable_positions: None,
        digests,
        wall_ms,
        ..StatusReport::default()
    };
    let reported_at_ms = world.now_ms;
    world.with_member(NodeId(4), |member, now_ms| {
        member.set_report(report.clone(), now_ms)
    });
    let all_peers_see = |report: StatusReport| {
        move |world: &World| {
            let mut others = world.nodes.iter().filter(|(id, _)| **id != NodeId(4));
            // The report's wall clock advances with each message, so check it separately.
            let matches_report = |received: &StatusReport| {
                received.wall_ms >= wall_ms
                    && StatusReport {
                        wall_ms,
                        ..received.clone()
                    } == report
            };
            others.all(|(_, node)| {
                node.member
                    .as_ref()
                    .unwrap()
                    .peer_state(NodeId(4))
                    .unwrap()
                    .report
                    .as_ref()
                    .is_some_and(matches_report)
            })
        }
    };
    world.run_until(100, all_peers_see(report.clone()));
    // Peers need not react to a new `applied_index`. So the change is piggybacked on later messages
    // instead of being sent at once.
    let sent_count_before = world.sent_count;
    let updated_report = StatusReport {
        applied_index: 10,
        ..report
    };
    world.with_member(NodeId(4), |member, now_ms| {
        member.set_report(
            StatusReport {
                wall_ms: wall_ms + now_ms - reported_at_ms,
                ..updated_report.clone()
            },
            now_ms,
        )
    });
    assert_eq!(world.sent_count, sent_count_before);
    world.run_until(10_000, all_peers_see(updated_report));
}

#[test]
fn peers_track_a_nodes_wall_clock_and_only_a_clock_jump_is_sent_at_once() {
    const START_WALL_MS: u64 = 1_700_000_000_000;
    let mut world = World::converged(3, 5);
    let report_and_check_if_sent = |world: &mut World, applied_index, offset_ms: u64| {
        let sent_count_before = world.sent_count;
        let report = |now_ms| StatusReport {
            applied_index,
            wall_ms: START_WALL_MS + offset_ms + now_ms,
            ..StatusReport::default()
        };
        world.with_member(NodeId(3), |member, now_ms| {
            member.set_report(report(now_ms), now_ms)
        });
        world.sent_count > sent_count_before
    };
    let observed_state = |world: &World| world.member(1).peer_state(NodeId(3)).unwrap().clone();

    assert!(
        report_and_check_if_sent(&mut world, 0, 0),
        "the first reading"
    );
    for applied_index in 1..20 {
        assert!(
            !report_and_check_if_sent(&mut world, applied_index, 0),
            "the clock only ran on"
        );
        world.run_until(10_000, |world| {
            observed_state(world)
                .report
                .is_some_and(|report| report.applied_index == applied_index)
        });
        let clock_lag_ms =
            START_WALL_MS + world.now_ms - observed_state(&world).wall_ms(world.now_ms).unwrap();
        assert!(clock_lag_ms <= 20, "{clock_lag_ms} ms");
    }
    assert!(report_and_check_if_sent(&mut world, 20, 60_000), "a step");
}

#[test]
fn a_change_of_alarms_is_sent_at_once() {
    let mut world = World::converged(3, 5);

    let sent_count_before = world.sent_count;
    let report = StatusReport {
        alarms: StatusReport::default().alarms.with_impaired_flag(),
        ..StatusReport::default()
    };
    world.with_member(NodeId(3), |member, now_ms| {
        member.set_report(report.clone(), now_ms)
    });
    assert_eq!(world.sent_count, sent_count_before + 2);
}
