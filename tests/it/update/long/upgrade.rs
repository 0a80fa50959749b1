//! Updates from a real earlier release. `tests/run --upgrade` builds each, and names it in `RINGFORT_OLD` and
//! `RINGFORT_OLD_RELEASE`.

use ringfort::proto::control::format::Level;

use crate::support::update::old_release::{OWN, as_old, finish_and_raise, old, old_level};
use crate::support::update::scenarios::{crash_loop, level_waits_for_finish};
use crate::support::update::site::{Fault, Site};
use crate::support::update::{ends, required_release};
use crate::support::{Node, Reply, call, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_rollback_update_and_finish_under_load_fail_and_lose_nothing() {
    let mut site = Site::start(&as_old()).await;
    if old_level() >= Level::TWO {
        // The old program tests the new one by listing the first bucket.
        let created = call(&site.nodes[0].owner(), "PUT", "/v1/buckets/archive", &[], r#"{"kind":"file"}"#).await;
        assert_eq!(created.status, 201);
    }
    let writers = site.write();
    site.update(OWN).await;
    assert_eq!(site.order("rollback").await.status, 200);
    site.until_they_run(&[0, 1, 2], &old()).await;
    ends(&site.nodes[0], &["finished"]).await;
    for at in 0..3 {
        let examined = site.ask(at, "/v1/doctor").await.unwrap();
        assert!(examined["checks"].is_array() && !examined.to_string().contains(r#""verdict":"fail""#), "{examined}");
    }
    site.update(OWN).await;
    if old() == "0.2.0" {
        level_waits_for_finish(&site).await;
    } else {
        finish_and_raise(&site).await;
    }
    assert_eq!(site.none_is_lost(writers).await, Vec::<String>::new());

    let mut joiner = site.spawn(3, &["--join".to_owned(), site.invite().await]);
    if old_level() == Level::NEWEST {
        // Only a new format level locks the old release out.
        joiner.get_ready().await;
        return;
    }

    assert!(
        !joiner.wait().success() && joiner.log().contains(&format!("needs release {}", required_release())),
        "{}",
        joiner.log()
    );
    // Without its slots the machine starts the program that was installed.
    site.nodes[2].stop();
    std::fs::remove_file(site.nodes[2].data.join("slots/state.json")).unwrap();
    let mut old = site.spawn(2, &[]);
    assert!(!old.wait().success());
    let is_advice =
        |line: &str| line.contains("is intact") && line.contains(&format!("release {}", required_release()));
    assert!(old.log().lines().any(is_advice), "{}", old.log());
    Node::start_saying(
        &old.data,
        &[],
        &["--name", "n3", "--listen", "http://127.0.0.1:0", "--peer-listen", "127.0.0.1:0"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_keeps_crashing_goes_back_under_the_old_launcher() {
    for machines in [&[1][..], &[0, 1, 2]] {
        let site = Site::start(&as_old()).await;
        site.update(OWN).await;
        crash_loop(&site, (OWN, &old()), machines, Fault::Worker).await;
    }
}

/// Release 0.3.0 cannot list a sink's waiting events. The answer says so, and blames no connection.
async fn lists_waiting_events(site: &Site, all_are_upgraded: bool) {
    let ask = async || call(&site.nodes[0].owner(), "GET", "/v1/sinks/erp/waiting", &[], "").await;
    let is_right = |reply: Reply| {
        if all_are_upgraded || old_level() >= Level::TWO {
            return reply.status == 200;
        }
        reply.status == 409 && reply.text().contains("still runs 0.3.0")
    };
    eventually("the list of waiting events", async || is_right(ask().await).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_upgraded_by_hand_reaches_the_level() {
    let mut site = Site::start(&as_old()).await;
    let writers = site.write();
    writers.have_written(100).await;
    let has_sinks = old() != "0.2.0";
    if has_sinks {
        let sink = r#"{"buckets":["orders"],"to":"pull"}"#;
        assert_eq!(call(&site.nodes[0].owner(), "PUT", "/v1/sinks/erp", &[], sink).await.status, 201);
    }
    site.in_front.clear();
    for at in 0..3 {
        site.nodes[at].stop();
        site.nodes[at] = site.spawn(at, &[]);
        site.until_they_run(&[at], OWN).await;
        if at < 2 && old_level() < Level::NEWEST {
            assert!(site.order("raise").await.text().contains(&format!("still runs {}", old())));
        }
        if has_sinks {
            lists_waiting_events(&site, at == 2).await;
        }
    }
    eventually("the level", async || (site.order("raise").await.status == 200).then_some(())).await;
    site.none_is_lost(writers).await;
}
