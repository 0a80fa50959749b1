//! Tests that the status which a node reports about itself reaches its peers.

use super::*;

#[test]
fn a_report_reaches_every_node() {
    let mut world = World::formed(5, 61);
    let disk = DiskNews {
        free: 5,
        total: 9,
        stored: 2,
    };
    let handoff = HandoffNews {
        bytes: 70,
        bytes_per_s: 7,
        eta_s: Some(3),
    };

    let digests = Some(Digests {
        applied: 9,
        control: 1 << 60,
        differing: 2,
        heals_s: Some(9),
        ..Digests::default()
    });

    let wall_ms = 1_700_000_000_000;
    let news = News {
        serving: Serving::Yes,
        release: "1.2.0".into(),
        layout: 7,
        applied: 9,
        load: 3,
        requests_per_s: 11,
        disk,
        handoff,
        durable_positions: None,
        digests,
        wall_ms,
        ..News::default()
    };
    let reported_at_ms = world.now_ms;
    world.with_member(NodeId(4), |member, now_ms| {
        member.set_report(news.clone(), now_ms)
    });
    let all_peers_see = |news: News| {
        move |world: &World| {
            let mut others = world.nodes.iter().filter(|(id, _)| **id != NodeId(4));
            // The wall clock in the report advances with each later message, so it is checked
            // separately.
            let matches_report = |received: &News| {
                received.wall_ms >= wall_ms
                    && News {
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
                    .news
                    .as_ref()
                    .is_some_and(matches_report)
            })
        }
    };
    world.run_until(100, all_peers_see(news.clone()));
    // A change that no peer acts on is not sent at once, but piggybacked on later messages.
    let sent_before = world.sent;
    let updated_news = News {
        applied: 10,
        ..news
    };
    world.with_member(NodeId(4), |member, now_ms| {
        member.set_report(
            News {
                wall_ms: wall_ms + now_ms - reported_at_ms,
                ..updated_news.clone()
            },
            now_ms,
        )
    });
    assert_eq!(world.sent, sent_before);
    world.run_until(10_000, all_peers_see(updated_news));
}

#[test]
fn a_clock_report_is_current_when_it_is_sent_and_only_a_step_is_sent_at_once() {
    const EPOCH_MS: u64 = 1_700_000_000_000;
    let mut world = World::formed(3, 5);
    let report_and_check_if_sent = |world: &mut World, applied, offset_ms: u64| {
        let sent_before = world.sent;
        let news = |now_ms| News {
            applied,
            wall_ms: EPOCH_MS + offset_ms + now_ms,
            ..News::default()
        };
        world.with_member(NodeId(3), |member, now_ms| {
            member.set_report(news(now_ms), now_ms)
        });
        world.sent > sent_before
    };
    let observed_state = |world: &World| world.member(1).peer_state(NodeId(3)).unwrap().clone();

    assert!(
        report_and_check_if_sent(&mut world, 0, 0),
        "the first reading"
    );
    for applied in 1..20 {
        assert!(
            !report_and_check_if_sent(&mut world, applied, 0),
            "the clock only ran on"
        );
        world.run_until(10_000, |world| {
            observed_state(world)
                .news
                .is_some_and(|news| news.applied == applied)
        });
        let behind_ms =
            EPOCH_MS + world.now_ms - observed_state(&world).wall_ms(world.now_ms).unwrap();
        assert!(behind_ms <= 20, "{behind_ms} ms");
    }
    assert!(report_and_check_if_sent(&mut world, 20, 60_000), "a step");
}

#[test]
fn a_change_of_alarms_is_sent_at_once() {
    let mut world = World::formed(3, 5);

    let sent_before = world.sent;
    let news = News {
        alarms: News::default().alarms.with_impaired_flag(),
        ..News::default()
    };
    world.with_member(NodeId(3), |member, now_ms| {
        member.set_report(news.clone(), now_ms)
    });
    assert_eq!(world.sent, sent_before + 2);
}
