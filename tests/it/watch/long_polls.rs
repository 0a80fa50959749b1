//! Requests that wait for one key.

use std::time::Instant;

use futures_util::future::join_all;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::metrics::metric;
use crate::support::timing::poll_fast;
use crate::support::watch::{done, lone_node};
use crate::support::{assert_speed, call, eventually};

#[tokio::test]
async fn a_long_poll_answers_as_a_read_would_when_the_value_changes() {
    let (_dir, _node, admin) = lone_node().await;
    let poll = async |wait: &str, headers: &[(&str, &str)]| {
        call(&admin, "GET", &format!("/v1/kv/b/k{wait}"), headers, "").await
    };
    let once_it_waits = async |method, query: &str, body| {
        poll_fast("it waits", async || {
            (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
        })
        .await;
        done(&admin, method, &format!("/v1/kv/b/k{query}"), body).await;
    };
    assert_eq!(poll("?wait=100ms", &[]).await.status, 404);
    let (first, ()) = tokio::join!(poll("?wait=4m", &[]), once_it_waits("PUT", "", "one"));
    let known = [("if-none-match", first.header("etag").unwrap())];
    assert_eq!(
        (first.text(), poll("?wait=100ms", &known).await.status),
        ("one", 304)
    );
    let preferred = [known[0], ("prefer", "wait=240")];
    let (second, ()) = tokio::join!(poll("", &preferred), once_it_waits("PUT", "", "two"));
    assert_eq!(
        (second.text(), poll("?wait=4m", &known).await.text()),
        ("two", "two")
    );
    let known = [("if-none-match", second.header("etag").unwrap())];
    assert_eq!(
        tokio::join!(poll("?wait=4m", &known), once_it_waits("DELETE", "", ""))
            .0
            .status,
        404
    );

    let (brief, ()) = tokio::join!(
        poll("?wait=4m", &[]),
        once_it_waits("PUT", "?ttl=3s", "brief")
    );
    assert_eq!(
        poll(
            "?wait=4m",
            &[("if-none-match", brief.header("etag").unwrap())]
        )
        .await
        .status,
        404,
        "it has expired"
    );
    for (wait, status) in [
        ("?wait=6m", 422),
        ("?wait=soon", 422),
        ("?wait=1s&consistency=local", 400),
    ] {
        assert_eq!(poll(wait, &[]).await.status, status, "{wait}");
    }
}

/// More waiters than a node has request slots. `RINGFORT_WAITERS` sets how many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_wait_and_other_requests_go_on() {
    let count =
        std::env::var("RINGFORT_WAITERS").map_or(1500, |count| count.parse::<usize>().unwrap());
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    rustix::process::setrlimit(
        rustix::process::Resource::Nofile,
        rustix::process::Rlimit {
            current: files.maximum,
            ..files
        },
    )
    .unwrap();
    let cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let here = cluster.client(0);
    let writer = cluster.client(1);
    for keys in [1, count] {
        let mut waiters = Vec::new();
        for number in 0..count {
            let client = cluster.client(0);
            let path = format!("/v1/kv/b/{keys}-{}?wait=4m", number % keys);
            waiters.push(tokio::spawn(async move {
                (call(&client, "GET", &path, &[], "").await, Instant::now())
            }));
            if number % 100 == 99 {
                eventually("they wait", async || {
                    (metric(&here, "ringfort_long_polls").await > number as u64).then_some(())
                })
                .await;
            }
        }
        done(&here, "PUT", "/v1/kv/b/other", 1).await;
        assert_eq!(done(&here, "GET", "/v1/kv/b/other", "").await, 1);
        let ops: Vec<_> = (0..keys)
            .map(|key| json!({ "op": "put", "bucket": "b", "key": format!("{keys}-{key}"), "value": 7 }))
            .collect();
        let began = Instant::now();
        for ops in ops.chunks(500) {
            done(&writer, "POST", "/v1/batch", json!({ "ops": ops })).await;
        }
        let answers = join_all(waiters).await.into_iter().map(Result::unwrap);
        let last = answers
            .map(|(reply, at)| {
                assert_eq!((reply.status, reply.text()), (200, "7"));
                at
            })
            .max()
            .unwrap()
            - began;
        eprintln!(
            "{count} long polls on {keys} keys: the last is answered {last:?} after the first write began"
        );
        assert_speed(last.as_secs() < 2, last.as_millis());
    }
}
