//! Tests that a node's gossiped report on its own status reaches its peers.

use super::*;

#[test]
fn a_report_reaches_every_node() {
    let mut world = World::converged(5, 61);
    let disk = DiskUsageReport {
        free: 5,
        total: 9,
        stored: 2,
    };
    let handoff = HandoffReport {
        bytes: 70,
        bytes_per_s: 7,
        eta_s: Some(3),
    };

    let digests = Some(StateDigests {
        applied_index: 9,
        control: 1 << 60,
        differing_copies: 2,
        repair_eta_s: Some(9),
        ..StateDigests::default()
    });

    let wall_ms = 1_700_000_000_000;
    let news = StatusReport {
        serving: Serving::Yes,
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
        member.set_report(news.clone(), now_ms)
    });
    let all_peers_see = |news: StatusReport| {
        move |world: &World| {
            let mut others = world.nodes.iter().filter(|(id, _)| **id != NodeId(4));
            // The wall clock in the report advances with each later message, so it is checked
            // separately.
            let matches_report = |received: &StatusReport| {
                received.wall_ms >= wall_ms
                    && StatusReport {
                        wall_ms,
                        ..received.clone()
                    } == news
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
    world.run_until(100, all_peers_see(news.clone()));
    // A change that no peer acts on is not sent at once, but piggybacked on later messages.
    let sent_before = world.sent_count;
    let updated_report = StatusReport {
        applied_index: 10,
        ..news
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
    assert_eq!(world.sent_count, sent_before);
    world.run_until(10_000, all_peers_see(updated_report));
}

#[test]
fn a_reported_clock_is_current_and_only_a_clock_jump_is_sent_at_once() {
    const EPOCH_MS: u64 = 1_700_000_000_000;
    let mut world = World::converged(3, 5);
    let report_and_check_if_sent = |world: &mut World, applied_index, offset_ms: u64| {
        let sent_before = world.sent_count;
        let news = |now_ms| StatusReport {
            applied_index,
            wall_ms: EPOCH_MS + offset_ms + now_ms,
            ..StatusReport::default()
        };
        world.with_member(NodeId(3), |member, now_ms| {
            member.set_report(news(now_ms), now_ms)
        });
        world.sent_count > sent_before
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
                .is_some_and(|news| news.applied_index == applied_index)
        });
        let behind_ms =
            EPOCH_MS + world.now_ms - observed_state(&world).wall_ms(world.now_ms).unwrap();
        assert!(behind_ms <= 20, "{behind_ms} ms");
    }
    assert!(report_and_check_if_sent(&mut world, 20, 60_000), "a step");
}

#[test]
fn a_change_of_alarms_is_sent_at_once() {
    let mut world = World::converged(3, 5);

    let sent_before = world.sent_count;
    let news = StatusReport {
        alarms: StatusReport::default().alarms.with_impaired_flag(),
        ..StatusReport::default()
    };
    world.with_member(NodeId(3), |member, now_ms| {
        member.set_report(news.clone(), now_ms)
    });
    assert_eq!(world.sent_count, sent_before + 2);
}
