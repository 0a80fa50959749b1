//! Updates from a real build of the oldest supported release.

use ringfort::base::release::OLDEST_PEER;

use crate::support::queues::until_alarm;
use crate::support::update::old_release::{OWN, as_old};
use crate::support::update::scenarios::{crash_loop, level_waits_for_finish};
use crate::support::update::site::{Fault, Site};
use crate::support::update::{ends, required_release};
use crate::support::{Node, call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_rollback_update_and_finish_under_load_fail_and_lose_nothing() {
    let mut site = Site::start(&as_old()).await;
    // The old program tests the new one by listing the first bucket, which must not be one of
    // files.
    let created = call(
        &site.nodes[0].owner(),
        "PUT",
        "/v1/buckets/archive",
        &[],
        r#"{"kind":"file"}"#,
    )
    .await;
    assert_eq!(created.status, 201);
    let writers = site.write();
    site.update(OWN).await;
    assert_eq!(site.order("rollback").await.status, 200);
    site.until_they_run(&[0, 1, 2], OLDEST_PEER).await;
    ends(&site.nodes[0], &["finished"]).await;
    for at in 0..3 {
        let examined = site.ask(at, "/v1/doctor").await.unwrap();
        assert!(examined["checks"].is_array(), "{examined}");
        assert!(
            !examined.to_string().contains(r#""verdict":"fail""#),
            "{examined}"
        );
    }
    site.update(OWN).await;
    level_waits_for_finish(&site).await;
    assert_eq!(site.none_is_lost(writers).await, Vec::<String>::new());

    // The launcher of that release lets no other take over.
    until_alarm(&site.nodes[0].owner(), "program_outdated", true).await;

    let mut joiner = site.spawn(3, &["--join".to_owned(), site.invite().await]);
    assert!(!joiner.wait().success(), "{}", joiner.log());
    assert!(
        joiner
            .log()
            .contains(&format!("needs release {}", required_release())),
        "{}",
        joiner.log()
    );
    // Without its slots the machine starts the program that was installed.
    site.nodes[2].stop();
    std::fs::remove_file(site.nodes[2].data.join("slots/state.json")).unwrap();
    let mut old = site.spawn(2, &[]);
    assert!(!old.wait().success());
    let is_advice = |line: &str| {
        line.contains("is intact") && line.contains(&format!("release {}", required_release()))
    };
    assert!(old.log().lines().any(is_advice), "{}", old.log());
    Node::start_saying(
        &old.data,
        &[],
        &[
            "--name",
            "n3",
            "--listen",
            "http://127.0.0.1:0",
            "--peer-listen",
            "127.0.0.1:0",
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_keeps_crashing_goes_back_under_the_old_launcher() {
    for machines in [&[1][..], &[0, 1, 2]] {
        let site = Site::start(&as_old()).await;
        site.update(OWN).await;
        crash_loop(&site, (OWN, OLDEST_PEER), machines, Fault::Worker).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_upgraded_by_hand_reaches_the_level() {
    let mut site = Site::start(&as_old()).await;
    let writers = site.write();
    writers.have_written(100).await;
    site.in_front.clear();
    for at in 0..3 {
        site.nodes[at].stop();
        site.nodes[at] = site.spawn(at, &[]);
        site.until_they_run(&[at], OWN).await;
        if at < 2 {
            assert!(
                site.order("raise")
                    .await
                    .text()
                    .contains(&format!("still runs {OLDEST_PEER}"))
            );
        }
    }
    eventually("the level", async || {
        (site.order("raise").await.status == 200).then_some(())
    })
    .await;
    site.none_is_lost(writers).await;
}
