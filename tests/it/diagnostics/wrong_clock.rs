//! After a time with a wrong clock, the log, the timeline, crash reports and black boxes go on as
//! before.

use std::path::Path;

use ringfort::base::time;
use ringfort::diagnostics::logs::reader;
use ringfort::proto::diagnostics::stamp::Stamp;
use ringfort::store::crashes::{CRASHES_PER_NODE_MAX, CrashReportDir};
use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::crash_reports::crash;
use crate::support::members::get;
use crate::support::timeline::{append, clock_ms};
use crate::support::{Node, call, eventually, send};

const YEAR_MS: i64 = 365 * 86_400_000;

async fn after_a_wrong_start(data: &Path, off_ms: i64) -> Node {
    Node::start(data).await.stop();
    for book in ["log", "timeline"] {
        append(data, book, 0, "well dated", 30);
        append(data, book, off_ms, "misdated", 50);
    }
    Node::start(data).await
}

#[tokio::test]
async fn lines_from_the_future_are_shown_only_on_request_and_stop_no_follower() {
    let dir = tempfile::tempdir().unwrap();
    let node = after_a_wrong_start(&dir.path().join("data"), YEAR_MS).await;
    for path in ["/v1/logs?since=1h", "/v1/timeline?since=1h"] {
        let shown = get(&node, path).await.to_string();
        assert!(shown.contains("well dated"), "{path}");
        assert!(!shown.contains("misdated"), "{path}");
        let all = get(
            &node,
            &format!("{path}&until={}", time::rfc3339(clock_ms(2 * YEAR_MS))),
        )
        .await;
        assert!(all.to_string().contains("misdated"), "{path}");
    }
    let owner = node.owner();
    let mut stream = send(&owner, hyper::Method::GET, "/v1/logs?follow=true", &[], "").await;
    call(&node.owner(), "PUT", "/v1/buckets/afterwards", &[], "{}").await;
    eventually("the new line", async || {
        String::from_utf8_lossy(&stream.read_chunk().await.unwrap().unwrap())
            .contains("afterwards")
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn pages_of_the_log_skip_nothing_before_lines_from_the_past() {
    let dir = tempfile::tempdir().unwrap();
    let node = after_a_wrong_start(&dir.path().join("data"), -5 * YEAR_MS).await;
    let mut shown = String::new();
    let mut before = Some(String::new());
    while let Some(cursor) = before {
        let page = get(&node, &format!("/v1/logs?limit=7&before={cursor}")).await;
        shown += &page.to_string();
        before = page["next"].as_str().map(str::to_owned);
    }
    assert_eq!(
        ["well dated", "misdated"].map(|text| shown.matches(text).count()),
        [30, 50]
    );
}

#[tokio::test]
async fn crash_reports_from_the_future_push_out_no_real_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let crashes = CrashReportDir::in_data_dir(&node.data);
    let now_ms = clock_ms(0);
    let ahead_ms = clock_ms(YEAR_MS);
    for at_ms in (ahead_ms..)
        .take(CRASHES_PER_NODE_MAX)
        .chain([now_ms - 1, now_ms])
    {
        crashes.store(&crash(at_ms)).unwrap();
    }
    let listed = get(&node, "/v1/crashes").await;
    assert_eq!(
        [0, 1].map(|at| listed["crashes"][at]["at"].clone()),
        [now_ms, now_ms - 1].map(time::rfc3339)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_black_box_follows_a_clock_that_is_put_right_with_or_without_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let steps = [
        (YEAR_MS, false),
        (0, true),
        (YEAR_MS, false),
        (0, false),
        (-5 * YEAR_MS, false),
        (0, false),
    ];
    for (off_ms, restarts) in steps {
        if restarts {
            cluster.signal(1, Signal::KILL);
        }
        cluster.cut(&format!("clock={}@2", off_ms / 1000));
        if restarts {
            cluster.start_again(1);
            cluster.ready(1).await;
        }
        let is_up_to_date = |book: &str| {
            let last = reader(cluster.data(0).join("blackbox/peers/2").join(book))
                .tail(1)
                .unwrap()
                .pop();
            last.is_some_and(|line| {
                Stamp(line.properties.timestamp)
                    .ms()
                    .abs_diff(clock_ms(off_ms))
                    < 3_600_000
            })
        };
        eventually(
            &format!("lines of a clock that is off by {off_ms} ms"),
            async || {
                // Each change of a bucket adds a line to both books of every node.
                call(&cluster.client(0), "PUT", "/v1/buckets/b", &[], "{}").await;
                call(&cluster.client(0), "DELETE", "/v1/buckets/b", &[], "").await;
                (is_up_to_date("log") && is_up_to_date("timeline")).then_some(())
            },
        )
        .await;
    }
}
