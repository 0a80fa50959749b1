//! A node's reports on itself reach its peers.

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
    let report_left_ms = world.now;
    world.on(NodeId(4), |member, now| {
        member.set_report(news.clone(), now)
    });
    let reported = |news: News| {
        move |world: &World| {
            let mut others = world.nodes.iter().filter(|(id, _)| **id != NodeId(4));
            // A peer lets the clock run on when a later record repeats its report.
            let is_it = |seen: &News| {
                seen.wall_ms >= wall_ms
                    && News {
                        wall_ms,
                        ..seen.clone()
                    } == news
            };
            others.all(|(_, node)| {
                node.member
                    .as_ref()
                    .unwrap()
                    .seen(NodeId(4))
                    .unwrap()
                    .news
                    .as_ref()
                    .is_some_and(is_it)
            })
        }
    };
    world.until(100, reported(news.clone()));
    // What nobody acts on goes with what is sent anyway.
    let sent = world.sent;
    let later = News {
        applied: 10,
        ..news
    };
    world.on(NodeId(4), |member, now| {
        member.set_report(
            News {
                wall_ms: wall_ms + now - report_left_ms,
                ..later.clone()
            },
            now,
        )
    });
    assert_eq!(world.sent, sent);
    world.until(10_000, reported(later));
}

#[test]
fn a_clock_report_is_current_when_it_is_sent_and_only_a_step_is_sent_at_once() {
    const EPOCH_MS: u64 = 1_700_000_000_000;
    let mut world = World::formed(3, 5);
    let report = |world: &mut World, applied, offset_ms: u64| {
        let sent = world.sent;
        let news = |now| News {
            applied,
            wall_ms: EPOCH_MS + offset_ms + now,
            ..News::default()
        };
        world.on(NodeId(3), |member, now| member.set_report(news(now), now));
        world.sent > sent
    };
    let seen = |world: &World| world.member(1).seen(NodeId(3)).unwrap().clone();

    assert!(report(&mut world, 0, 0), "the first reading");
    for applied in 1..20 {
        assert!(!report(&mut world, applied, 0), "the clock only ran on");
        world.until(10_000, |world| {
            seen(world).news.is_some_and(|news| news.applied == applied)
        });
        let behind_ms = EPOCH_MS + world.now - seen(&world).wall_ms(world.now).unwrap();
        assert!(behind_ms <= 20, "{behind_ms} ms");
    }
    assert!(report(&mut world, 20, 60_000), "a step");
}

#[test]
fn a_change_of_alarms_is_sent_at_once() {
    let mut world = World::formed(3, 5);

    let sent = world.sent;
    let news = News {
        alarms: News::default().alarms.impaired(),
        ..News::default()
    };
    world.on(NodeId(3), |member, now| {
        member.set_report(news.clone(), now)
    });
    assert_eq!(world.sent, sent + 2);
}
