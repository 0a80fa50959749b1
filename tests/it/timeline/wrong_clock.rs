//! After a time with a wrong clock, the log, the timeline, crash reports and black boxes go on as before.

use std::path::Path;

use ringfort::base::id::NodeId;
use ringfort::base::time;
use ringfort::diagnostics::logs::{read_mark, reader};
use ringfort::proto::diagnostics::crash::{CrashId, Kind, Report};
use ringfort::proto::diagnostics::logline::Record;
use ringfort::proto::diagnostics::logline::stamp::Stamp;
use ringfort::store::crashes::CRASHES_PER_NODE_MAX;
use ringfort::store::crashes::Crashes;
use ringfort::store::log_file::{Bounds, Writer};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::cluster_status::get;
use crate::support::{Node, call, eventually, send};

const YEAR_MS: i64 = 365 * 86_400_000;

fn clock_ms(off_ms: i64) -> u64 {
    time::wall_ms().saturating_add_signed(off_ms)
}

/// Adds lines to a book of a stopped node, as a run whose clock was off by so much leaves them.
pub fn append(data: &Path, book: &str, off_ms: i64, message: &str, count: usize) {
    let bounds = Bounds { segment_bytes: 8 << 20, total_bytes: 192 << 20 };
    let mut book = Writer::open(&data.join("blackbox").join(book), bounds, read_mark).unwrap();
    let last = Record::parse(&book.reader().tail(1).unwrap()[0].bytes).unwrap();
    let mut record = Record { stamp: Stamp::of_ms(clock_ms(off_ms) + 1), message: message.to_owned(), ..last };
    for _ in 0..count {
        record = Record { stamp: record.stamp.next(0), n: record.n + 1, ..record };
        let line = record.encode();
        book.append(&read_mark(&line).unwrap(), &line).unwrap();
    }
    book.flush().unwrap();
}

/// A report of the first node.
pub fn crash(at_ms: u64) -> Report {
    let id = CrashId::new(at_ms, NodeId(1), 7);
    Report::new(id, time::rfc3339(at_ms), at_ms, Kind::Exit, "exit status 1".to_owned()).finish()
}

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
        assert!(shown.contains("well dated") && !shown.contains("misdated"), "{path}");
        let all = get(&node, &format!("{path}&until={}", time::rfc3339(clock_ms(2 * YEAR_MS)))).await;
        assert!(all.to_string().contains("misdated"), "{path}");
    }
    let owner = node.owner();
    let mut stream = send(&owner, hyper::Method::GET, "/v1/logs?follow=true", &[], "").await;
    call(&node.owner(), "PUT", "/v1/buckets/afterwards", &[], "{}").await;
    eventually("the new line", async || {
        String::from_utf8_lossy(&stream.piece().await.unwrap().unwrap()).contains("afterwards").then_some(())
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
    assert_eq!(["well dated", "misdated"].map(|text| shown.matches(text).count()), [30, 50]);
}

#[tokio::test]
async fn crash_reports_from_the_future_push_out_no_real_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let crashes = Crashes::of(&node.data);
    let now_ms = clock_ms(0);
    let ahead_ms = clock_ms(YEAR_MS);
    for at_ms in (ahead_ms..).take(CRASHES_PER_NODE_MAX).chain([now_ms - 1, now_ms]) {
        crashes.keep(&crash(at_ms)).unwrap();
    }
    let listed = get(&node, "/v1/crashes").await;
    assert_eq!([0, 1].map(|at| listed["crashes"][at]["at"].clone()), [now_ms, now_ms - 1].map(time::rfc3339));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_black_box_follows_a_clock_that_is_put_right_with_or_without_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let steps = [(YEAR_MS, false), (0, true), (YEAR_MS, false), (0, false), (-5 * YEAR_MS, false), (0, false)];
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
            let last = reader(cluster.data(0).join("blackbox/peers/2").join(book)).tail(1).unwrap().pop();
            last.is_some_and(|line| Stamp(line.mark.stamp).ms().abs_diff(clock_ms(off_ms)) < 3_600_000)
        };
        eventually(&format!("lines of a clock that is off by {off_ms} ms"), async || {
            // Each change of a bucket adds a line to both books of every node.
            call(&cluster.client(0), "PUT", "/v1/buckets/b", &[], "{}").await;
            call(&cluster.client(0), "DELETE", "/v1/buckets/b", &[], "").await;
            (is_up_to_date("log") && is_up_to_date("timeline")).then_some(())
        })
        .await;
    }
}
