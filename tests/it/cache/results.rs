//! The cache on real nodes: one computation, no result of changed sources, limited tokens and the
//! manual.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::json;

use crate::support::access::limited;
use crate::support::cluster::Cluster;
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::{Node, Reply, call, eventually};

const QUOTE: &str = "/v1/cache/quotes/q?of=prices/a&of=prices/never-written";
const PRICE: &str = "/v1/kv/prices/a";

async fn get(client: &Client, path: &str) -> Reply {
    call(client, "GET", path, &[], "").await
}

async fn with_ticket(client: &Client, method: &str, path: &str, miss: &Reply, body: &str) -> Reply {
    let headers = [
        ("ringfort-ticket", miss.header("ringfort-ticket").unwrap()),
        ("content-type", "text/csv"),
    ];
    call(client, method, path, &headers, body.to_owned()).await
}

async fn set_price(client: &Client, price: u64) {
    assert_eq!(
        call(client, "PUT", PRICE, &[], price.to_string())
            .await
            .status,
        200
    );
}

/// The program of the manual. Its result is the price itself.
async fn quote(client: &Client, computations: &AtomicU64, work: impl AsyncFn()) -> u64 {
    loop {
        let reply = get(client, QUOTE).await;
        if reply.status == 200 {
            return reply.text().parse().unwrap();
        }
        assert_eq!(reply.problem(), (404, "cache_miss".to_owned()));
        computations.fetch_add(1, Ordering::Relaxed);
        let price = get(client, PRICE).await;
        work().await;
        let stored = with_ticket(client, "PUT", QUOTE, &reply, price.text()).await;
        if stored.status == 200 {
            return price.text().parse().unwrap();
        }
        assert_eq!(stored.problem(), (409, "sources_changed".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_callers_cause_one_computation_and_get_no_result_of_changed_sources() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("prices", json!({})).await;
    cluster.bucket("quotes", json!({ "ttl": "1h" })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let all_wait = async || {
        let waiting = async || {
            join_all(
                clients
                    .iter()
                    .map(|client| metric(client, "ringfort_cache_waiting")),
            )
            .await
        };
        eventually("all others wait", async || {
            (waiting().await.iter().sum::<u64>() == 99).then_some(())
        })
        .await;
    };
    for price in 1..=3 {
        set_price(&clients[0], price).await;
        let computations = AtomicU64::new(0);
        let quotes =
            join_all((0..100).map(|caller| quote(&clients[caller % 3], &computations, &all_wait)))
                .await;
        assert_eq!((computations.into_inner(), quotes), (1, vec![price; 100]));
    }

    let acknowledged = AtomicU64::new(3);
    let is_done = AtomicBool::new(false);
    let computations = AtomicU64::new(0);
    let write = async {
        for price in 4..=40 {
            set_price(&clients[price as usize % 3], price).await;
            acknowledged.store(price, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(price % 4 * 40)).await;
        }
        is_done.store(true, Ordering::SeqCst);
    };
    let ask = async |caller: usize| {
        let mut answers = 0;
        while answers == 0 || !is_done.load(Ordering::SeqCst) {
            let before = acknowledged.load(Ordering::SeqCst);
            let got = quote(&clients[caller % 3], &computations, async || {
                tokio::time::sleep(Duration::from_millis(20)).await
            })
            .await;
            assert!(
                got >= before,
                "a result of price {got} after {before} was acknowledged"
            );
            answers += 1;
        }
        answers
    };
    let answers: u64 = tokio::join!(write, join_all((0..100).map(ask)))
        .1
        .iter()
        .sum();
    let computed = computations.load(Ordering::Relaxed);
    eprintln!(
        "while the source changed 37 times: {answers} answers, none stale, {computed} computations"
    );

    // A ticket outlives the node that gave it.
    set_price(&clients[0], 41).await;
    let miss = get(&clients[2], QUOTE).await;
    cluster.signal(2, Signal::KILL);
    assert_eq!(
        with_ticket(&clients[0], "PUT", QUOTE, &miss, "41")
            .await
            .status,
        200
    );
    assert_eq!(get(&clients[1], QUOTE).await.text(), "41");
    for id in 0..12 {
        assert!(
            get(&clients[id % 2], &format!("/v1/cache/quotes/{id}"))
                .await
                .header("ringfort-ticket")
                .is_some()
        );
    }
}

#[tokio::test]
async fn tickets_limits_and_tokens_hold_on_a_lone_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let out = run_manual(include_str!("../../../docs/guides/cache.md"), &node).await;
    assert!(out.contains("quote 62"), "{out}");
    assert!(out.ends_with("quote 68\nquote 68\n"), "{out}");

    let owner = node.owner();
    let reader = node.client("reader", &["device:read"]).await;
    assert_eq!(get(&reader, QUOTE).await.header("ringfort-ticket"), None);
    let first = get(&owner, QUOTE).await;
    for wait in ["0s", "200ms"] {
        assert_eq!(
            get(&owner, &format!("{QUOTE}&wait={wait}")).await.problem(),
            (503, "still_computing".to_owned())
        );
    }
    let (second, given_back) = tokio::join!(
        get(&owner, QUOTE),
        with_ticket(&owner, "DELETE", QUOTE, &first, "")
    );
    assert_eq!((given_back.status, second.status), (204, 404));
    assert_eq!(
        with_ticket(&owner, "PUT", "/v1/cache/quotes/other", &second, "1")
            .await
            .status,
        422
    );
    assert_eq!(call(&owner, "PUT", QUOTE, &[], "1").await.status, 428);

    // The source is absent again, but the caller may have read the value in between.
    set_price(&owner, 1).await;
    call(&owner, "DELETE", PRICE, &[], "").await;
    assert_eq!(
        with_ticket(&owner, "PUT", QUOTE, &second, "1").await.status,
        409
    );
    let third = get(&owner, QUOTE).await;
    let narrow = limited(&node, &["quotes", "prices/a"]).await;
    assert_eq!(
        (
            get(&narrow, QUOTE).await.status,
            with_ticket(&narrow, "PUT", QUOTE, &third, "1").await.status
        ),
        (403, 403)
    );
    assert_eq!(
        get(&narrow, "/v1/cache/quotes/r?of=prices/a").await.status,
        404
    );
    assert_eq!(get(&narrow, "/v1/cache/prices/b").await.status, 403);
    let (hit, _) = tokio::join!(
        get(
            &reader,
            "/v1/cache/quotes/q?of=prices/never-written&of=prices/a"
        ),
        with_ticket(&owner, "PUT", QUOTE, &third, "none")
    );
    assert_eq!(
        (hit.status, hit.text(), hit.header("content-type")),
        (200, "none", Some("text/csv"))
    );
    assert_eq!(
        call(
            &reader,
            "GET",
            QUOTE,
            &[("if-none-match", hit.header("etag").unwrap())],
            ""
        )
        .await
        .status,
        304
    );
    assert_eq!(call(&owner, "DELETE", QUOTE, &[], "").await.status, 204);
    assert_eq!(get(&reader, QUOTE).await.status, 404);

    let nine: String = (0..9).map(|key| format!("&of=prices/{key}")).collect();
    for (query, status) in [
        (nine.as_str(), 422),
        ("of=quotes/q", 422),
        ("of=prices", 400),
        ("of=none/a", 404),
        ("ttl=9", 422),
    ] {
        assert_eq!(
            get(&owner, &format!("/v1/cache/quotes/q?{query}"))
                .await
                .status,
            status,
            "{query}"
        );
    }
}

#[tokio::test]
async fn a_bucket_that_cannot_keep_a_result_gives_no_ticket() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    for kind in ["map", "register"] {
        call(
            &node.owner(),
            "PUT",
            &format!("/v1/buckets/{kind}"),
            &[],
            json!({ "kind": kind }).to_string(),
        )
        .await;
        assert_eq!(
            get(&node.owner(), &format!("/v1/cache/{kind}/x"))
                .await
                .problem(),
            (422, "unsuitable".to_owned())
        );
    }
}

#[tokio::test]
async fn a_drop_ends_the_tickets_that_were_given_before_it() {
    const PAGE: &str = "/v1/cache/pages/prices";
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let client = node.owner();
    assert_eq!(
        call(&client, "PUT", "/v1/buckets/pages", &[], "{}")
            .await
            .status,
        201
    );
    let early = get(&client, PAGE).await;
    assert_eq!(call(&client, "DELETE", PAGE, &[], "").await.status, 204);
    let late = get(&client, PAGE).await;
    let refused = (409, "sources_changed".to_owned());
    assert_eq!(
        with_ticket(&client, "PUT", PAGE, &early, "old")
            .await
            .problem(),
        refused
    );
    assert_eq!(
        with_ticket(&client, "PUT", PAGE, &late, "new").await.status,
        200
    );
    assert_eq!(
        with_ticket(&client, "PUT", PAGE, &early, "old")
            .await
            .problem(),
        refused
    );
    assert_eq!(get(&client, PAGE).await.text(), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_needs_no_majority_caches_without_one() {
    const PAGE: &str = "/v1/cache/pages/prices";
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    cluster.bucket("pages", json!({ "r": 1, "w": 1 })).await;
    assert_eq!(get(&client, "/v1/cache/pages/first").await.status, 404);
    for node in [1, 2] {
        cluster.signal(node, Signal::KILL);
    }
    let miss = eventually("a ticket", async || {
        Some(get(&client, PAGE).await).filter(|it| it.status == 404)
    })
    .await;
    assert_eq!(
        with_ticket(&client, "PUT", PAGE, &miss, "new").await.status,
        200
    );
    assert_eq!(call(&client, "DELETE", PAGE, &[], "").await.status, 204);
}
