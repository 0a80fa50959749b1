//! A queue on several nodes: a node that owns nothing, a split, and clocks that jump together.

use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::cluster::{Cluster, kill};
use crate::support::faults::apart;
use crate::support::metrics::metric;
use crate::support::queues::{put, report, take, until_alarm};
use crate::support::{call, eventually};
use ringfort::base::time::WallTime;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_finds_a_job_at_once_an_idle_take_proposes_nothing_and_a_minority_says_so() {
    let cluster = Cluster::start(3).await;
    // With one copy, most takes come through a node that does not hold the job.
    cluster
        .bucket("q", json!({ "kind": "queue", "n": 1 }))
        .await;
    let nodes = [0, 1, 2].map(|node| cluster.client(node));
    for node in &nodes {
        assert_eq!(
            ask(node, "POST", "queue/q/take", Value::Null).await.status,
            200
        );
    }
    for round in 0..9 {
        let id = put(&nodes[round % 3], "", "1").await;
        assert_eq!(take(&nodes[round / 3], "lease=1h").await["id"], id);
        let (job, id) = tokio::join!(
            take(&nodes[round / 3], "wait=50s"),
            put(&nodes[round % 3], "delay=50ms", "2")
        );
        assert_eq!(
            (&job["id"], report(&nodes[0], "done", &job, json!({})).await),
            (&id, 204)
        );
    }
    let before = metric(&nodes[0], "ringfort_strong_proposals_total").await;
    assert_eq!(
        tokio::join!(
            take(&nodes[0], "wait=1s"),
            take(&nodes[0], "group=a&wait=1s")
        ),
        (Value::Null, Value::Null)
    );
    assert_eq!(
        metric(&nodes[0], "ringfort_strong_proposals_total").await,
        before
    );
    cluster.cut(&apart(0));
    eventually("a refusal", async || {
        (call(&nodes[0], "POST", "/v1/queue/q/take", &[], "")
            .await
            .status
            == 503)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_jobs_raise_an_alarm_and_a_lease_from_the_future_ends() {
    let cluster = Cluster::start(2).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = cluster.client(0);
    put(&node, "", "1").await;
    // Both nodes know the queue before their clocks jump.
    get(&node, "queue/q").await;
    cluster.cut("clock=86400");
    until_alarm(&node, "queue_unattended", true).await;
    assert_eq!(take(&node, "lease=5s&wait=50s").await["try"], 1);
    cluster.cut("");
    eventually("the right time", async || {
        put(&node, "group=clock&delay=1d", "").await;
        let put_at = get(&node, "queue/q/jobs?group=clock").await["jobs"][0]["put_at"].clone();
        ask(&node, "POST", "queue/q/cancel", json!({ "group": "clock" })).await;
        (ringfort::base::time::parse_rfc3339(put_at.as_str()?)?
            < WallTime::now().as_millis() + 60_000)
            .then_some(())
    })
    .await;
    assert_eq!(take(&node, "wait=50s").await["try"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_counted_while_a_killed_member_is_not_yet_known_to_be_down() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = cluster.client(0);
    for _ in 0..12 {
        put(&node, "", "1").await;
    }
    let count = async || get(&node, "queue/q").await["ready"].clone();
    eventually("all jobs", async || (count().await == 12).then_some(())).await;

    kill(&cluster, 2).await;
    assert_eq!(ask(&node, "GET", "queue/q", Value::Null).await.status, 200);
    eventually("all jobs", async || (count().await == 12).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_put_under_a_random_key_skips_the_first_round() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = cluster.client(0);
    let prepares = async || metric(&node, "ringfort_strong_prepares_total").await;

    // A node that has not yet heard from a majority runs both rounds.
    eventually("a put in one round", async || {
        let before = prepares().await;
        put(&node, "", "1").await;
        (prepares().await == before).then_some(())
    })
    .await;

    for (path, headers) in [
        ("/v1/queue/q?group=a", &[][..]),
        ("/v1/queue/q", &[("idempotency-key", "a")]),
    ] {
        let before = prepares().await;
        assert_eq!(call(&node, "POST", path, headers, "1").await.status, 200);
        assert!(prepares().await > before, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_take_timed_out_is_released_with_its_try() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = cluster.client(2);
    let signal_others = |signal| [0, 1].map(|other| cluster.signal(other, signal));

    // A node that already doubts its majority refuses the take with 503.
    let group = eventually("a take with an unknown outcome", async || {
        let group = format!("group={}", WallTime::now().as_millis());
        if call(
            &node,
            "POST",
            &format!("/v1/queue/q?{group}&tries=1"),
            &[],
            "1",
        )
        .await
        .status
            != 200
        {
            return None;
        }
        signal_others(Signal::STOP);
        let taken = call(
            &node,
            "POST",
            &format!("/v1/queue/q/take?{group}&lease=1h"),
            &[],
            "",
        )
        .await;
        signal_others(Signal::CONT);
        assert!(!taken.text().contains("Idempotency-Key"), "{taken:?}");
        (taken.status == 504).then_some(group)
    })
    .await;

    let nth_try = eventually("the released job", async || {
        call(&node, "POST", &format!("/v1/queue/q/take?{group}"), &[], "")
            .await
            .json()["jobs"][0]["try"]
            .as_u64()
    });
    assert_eq!(nth_try.await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_that_outlasts_the_lease_of_a_timed_out_take_kills_no_job() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = &cluster.client(2);
    let groups = Vec::from_iter((0..18).map(|group| format!("group={group}")));
    for group in &groups {
        put(node, &format!("{group}&tries=1"), "1").await;
    }

    let signal_others = |signal| [0, 1].map(|other| cluster.signal(other, signal));
    signal_others(Signal::STOP);
    let take = async |group| {
        call(
            node,
            "POST",
            &format!("/v1/queue/q/take?{group}&lease=1s"),
            &[],
            "",
        )
        .await
        .status
    };
    assert!(
        join_all(groups.iter().map(take))
            .await
            .iter()
            .all(|status| [503, 504].contains(status))
    );
    // The length of the outage: the node must find the leases expired before it ends.
    tokio::time::sleep(Duration::from_secs(8)).await;
    signal_others(Signal::CONT);

    for group in &groups {
        let nth_try = eventually(group, async || {
            let taken = call(
                node,
                "POST",
                &format!("/v1/queue/q/take?{group}&lease=1h"),
                &[],
                "",
            )
            .await;
            taken.json()["jobs"][0]["try"].as_u64()
        });
        assert_eq!(nth_try.await, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_commit_does_not_extend_the_promised_lease() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = &cluster.client(2);
    let signal_others = |signal| [0, 1].map(|other| cluster.signal(other, signal));
    let stall = Duration::from_millis(900);

    // On a busy machine, the take itself may start late or time out.
    eventually("a lease that counts from before the stall", async || {
        let group = format!("group={}", WallTime::now().as_millis());
        if call(node, "POST", &format!("/v1/queue/q?{group}"), &[], "1")
            .await
            .status
            != 200
        {
            return None;
        }
        signal_others(Signal::STOP);
        let resume = async {
            tokio::time::sleep(stall).await;
            signal_others(Signal::CONT);
        };
        let path = format!("/v1/queue/q/take?{group}&lease=10s");
        let (taken, ()) = tokio::join!(call(node, "POST", &path, &[], ""), resume);
        taken.json()["jobs"][0]["start_within_ms"]
            .as_u64()
            .filter(|within_ms| *within_ms < 10_400)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_report_with_next_hides_no_job() {
    let cluster = Cluster::start(1).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let node = cluster.client(0);
    put(&node, "", "1").await;
    let stale = take(&node, "wait=50s").await;
    assert_eq!(
        report(&node, "fail", &stale, json!({ "delay": "0s" })).await,
        204
    );
    assert_eq!(take(&node, "wait=50s&lease=1h").await["try"], 2);

    let id = put(&node, "", "2").await;
    assert_eq!(
        report(&node, "done", &stale, json!({ "next": {} })).await,
        409
    );
    assert_eq!(take(&node, "").await["id"], id);
}
