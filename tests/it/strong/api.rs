//! Strong buckets on real nodes: conditions that hold, the routes that they share with other kinds,
//! and what they refuse.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{self, ask};
use crate::support::cluster::{Cluster, kill};
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::strong::create;
use crate::support::timing::poll_fast;
use crate::support::watch::{change, watch};
use crate::support::{self, Node, Reply, TIMEOUT, assert_speed, call, eventually};

const ABSENT: [(&str, &str); 1] = [("if-none-match", "*")];

async fn get(client: &Client, key: &str) -> Reply {
    call(client, "GET", &format!("/v1/kv/{key}"), &[], "").await
}

async fn put(client: &Client, key: &str, headers: &[(&str, &str)], value: impl ToString) -> Reply {
    call(
        client,
        "PUT",
        &format!("/v1/kv/{key}"),
        headers,
        value.to_string(),
    )
    .await
}

async fn delete(client: &Client, key: &str, headers: &[(&str, &str)]) -> u16 {
    call(client, "DELETE", &format!("/v1/kv/{key}"), headers, "")
        .await
        .status
}

#[track_caller]
fn etag(reply: &Reply) -> &str {
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.header("etag").unwrap()
}

/// The keys of a bucket, by pages of three.
async fn list(client: &Client, bucket: &str) -> Option<Vec<String>> {
    let mut keys = Vec::new();
    let mut after = String::new();
    loop {
        let page = get(client, &format!("{bucket}?limit=3&after={after}"))
            .await
            .json();
        keys.extend(
            page["keys"]
                .as_array()?
                .iter()
                .map(|row| row["key"].as_str().unwrap().to_owned()),
        );
        let Some(next) = page["next"].as_str() else {
            return Some(keys);
        };
        next.clone_into(&mut after);
    }
}

async fn export(client: &Client, bucket: &str) -> Vec<Value> {
    let export = call(
        client,
        "GET",
        &format!("/v1/buckets/{bucket}/export"),
        &[],
        "",
    )
    .await;
    assert_eq!(export.status, 200, "{export:?}");
    let mut rows: Vec<Value> = export
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(
        rows[0].as_object_mut().unwrap().remove("bucket").unwrap()["kind"],
        "strong"
    );
    rows
}

async fn conditions_hold([a, b, c]: &[Client; 3]) {
    let first = put(a, "s/k", &ABSENT, "one").await;
    assert_eq!(first.json()["etag"], etag(&first));
    assert_eq!(
        put(b, "s/k", &ABSENT, "other").await.problem(),
        (412, "condition_failed".to_owned())
    );
    for query in ["", "?consistency=local", "?consistency=all", "?r=3"] {
        let read = get(c, &format!("s/k{query}")).await;
        assert_eq!((read.text(), etag(&read)), ("one", etag(&first)), "{query}");
    }
    // As a proxy that compresses passes it on.
    let weak = format!("W/{}", etag(&first));
    let of_first = [("if-match", weak.as_str())];
    let second = put(b, "s/k", &of_first, "one").await;
    assert_ne!(
        etag(&second),
        etag(&first),
        "the same bytes again are another version"
    );
    assert_eq!(
        (
            put(c, "s/k", &of_first, "late").await.status,
            delete(a, "s/k", &of_first).await
        ),
        (412, 412)
    );
    let of_second = [("if-match", etag(&second))];
    assert_eq!(
        (
            delete(c, "s/k", &of_second).await,
            get(a, "s/k").await.status
        ),
        (200, 404)
    );
    for condition in [of_second, [("if-match", "*")]] {
        assert_eq!(put(a, "s/k", &condition, "late").await.status, 412);
    }
    let third = put(b, "s/k", &ABSENT, "three").await;
    assert!(![etag(&first), etag(&second)].contains(&etag(&third)));
    assert_eq!(
        put(c, "s/k", &[("ringfort-context", "none")], "four")
            .await
            .status,
        200
    );
    assert_eq!(get(a, "s/k").await.text(), "four", "there are no siblings");
}

async fn a_repeat_gets_the_first_answer([a, b, c]: &[Client; 3]) {
    let first = put(a, "s/once", &[], 0).await;
    let named = [("if-match", etag(&first)), ("idempotency-key", "order-1")];
    let done = put(a, "s/once", &named, 1).await;
    assert_eq!(etag(&put(b, "s/once", &named, 1).await), etag(&done));
    assert_eq!(put(b, "s/once", &[], 2).await.status, 200);
    assert_eq!(etag(&put(c, "s/once", &named, 1).await), etag(&done));
    assert_eq!(
        put(c, "s/once", &named, 3).await.problem(),
        (409, "idempotency_key_reused".to_owned())
    );
    assert_eq!(
        get(a, "s/once").await.text(),
        "2",
        "a repeat writes nothing"
    );
}

async fn one_creator_wins(clients: &[Client; 3]) {
    for key in (0..30).map(|number| format!("s/claim-{number}")) {
        let claims = join_all((0..3).map(|at| put(&clients[at], &key, &ABSENT, at))).await;
        let winner = get(&clients[0], &key).await.json();
        let expected = [0, 1, 2].map(|at| if winner == at { 200 } else { 412 });
        assert!(
            claims.iter().map(|claim| claim.status).eq(expected),
            "{key} of {winner}: {claims:?}"
        );
    }
}

/// Nobody stops before the slowest has succeeded twice, so each gets through against all the
/// others.
async fn sixteen_add_to_one_key(clients: &[Client; 3]) {
    assert_eq!(put(&clients[0], "s/sum", &[], 0).await.status, 200);
    let satisfied = AtomicUsize::new(0);
    let began = Instant::now();
    let add = async |number: usize| {
        let client = &clients[number % 3];
        let mut added = 0;
        while satisfied.load(Ordering::SeqCst) < 16 {
            assert!(
                began.elapsed() < TIMEOUT,
                "only {satisfied:?} clients get through"
            );
            let read = get(client, "s/sum").await;
            let written = put(
                client,
                "s/sum",
                &[("if-match", etag(&read))],
                read.json().as_u64().unwrap() + 1,
            )
            .await;
            assert!([200, 412].contains(&written.status), "{written:?}");
            added += u64::from(written.status == 200);
            satisfied.fetch_add(
                usize::from(written.status == 200 && added == 2),
                Ordering::SeqCst,
            );
        }
        added
    };
    let added = join_all((0..16).map(add)).await;
    eprintln!("additions by client, in {:.1?}: {added:?}", began.elapsed());
    assert_eq!(
        get(&clients[1], "s/sum").await.json(),
        added.iter().sum::<u64>()
    );
}

async fn changes_are_announced([a, b, c]: &[Client; 3]) {
    let mut stream = watch(a, "s?prefix=w/&values=true").await;
    let first = put(b, "s/w/1", &ABSENT, "one").await;
    let event = change(&mut stream).await;
    assert_eq!(
        (&event["key"], &event["etag"], &event["size"]),
        (&json!("w/1"), &json!(etag(&first)), &json!(3))
    );
    assert_eq!(put(c, "s/w/1", &ABSENT, "other").await.status, 412);
    assert_eq!(
        put(c, "s/w/never", &[("if-match", "*")], "other")
            .await
            .status,
        412
    );
    assert_eq!(put(b, "s/w/2", &[], "two").await.status, 200);
    assert_eq!(
        change(&mut stream).await["key"],
        "w/2",
        "a failed condition is no change"
    );
    assert_eq!(delete(c, "s/w/2", &[]).await, 200);
    assert_eq!(
        change(&mut stream).await,
        json!({ "key": "w/2", "etag": null, "deleted": true, "size": 0 })
    );

    let poll = async |wait: &str, known: &Reply| {
        call(
            a,
            "GET",
            &format!("/v1/kv/s/w/1?wait={wait}"),
            &[("if-none-match", etag(known))],
            "",
        )
        .await
    };
    let once_it_waits = async |method: &str, body: &'static str| {
        poll_fast("it waits", async || {
            (metric(a, "ringfort_long_polls").await == 1).then_some(())
        })
        .await;
        assert_eq!(put(b, "s/w/1", &ABSENT, "other").await.status, 412);
        assert_eq!(call(c, method, "/v1/kv/s/w/1", &[], body).await.status, 200);
    };
    assert_eq!(poll("100ms", &first).await.status, 304);
    let (second, ()) = tokio::join!(poll("50s", &first), once_it_waits("PUT", "new"));
    assert_eq!(second.text(), "new");
    assert_eq!(
        tokio::join!(poll("50s", &second), once_it_waits("DELETE", ""))
            .0
            .status,
        404
    );
}

async fn many_keys_go_in_and_out([a, b, c]: &[Client; 3]) {
    create(a, "many").await;
    let rows: String = (0..8)
        .map(|at| json!({ "key": format!("k{at}"), "value": at }).to_string() + "\n")
        .collect();
    let imported = call(
        b,
        "POST",
        "/v1/buckets/many/import?format=ndjson",
        &[],
        rows,
    )
    .await;
    assert_eq!(imported.json()["stored"], 8, "{imported:?}");
    let ops = json!([
        { "op": "put", "bucket": "many", "key": "k8", "value": 8 },
        { "op": "delete", "bucket": "many", "key": "k0" },
        { "op": "get", "bucket": "many", "key": "k1" },
        { "op": "put", "bucket": "many", "key": "brief", "value": 1, "ttl": "1h" },
    ]);
    let results = ask(c, "POST", "batch", json!({ "ops": ops })).await.json()["results"].clone();
    assert_eq!(
        [0, 1, 2, 3].map(|at| results[at]["status"].clone()),
        [200, 200, 200, 422],
        "{results}"
    );
    assert_eq!(
        put(
            a,
            "many/k1",
            &[
                ("if-match", results[2]["etag"].as_str().unwrap()),
                ("content-type", "application/json")
            ],
            1
        )
        .await
        .status,
        200
    );
    // It leaves a promise behind, which is no key.
    assert_eq!(put(a, "many/k9", &[("if-match", "*")], 9).await.status, 412);
    let keys: Vec<_> = (1..=8).map(|at| format!("k{at}")).collect();
    let rows: Vec<_> = (1..=8)
        .map(|at| json!({ "key": format!("k{at}"), "value": at }))
        .collect();
    assert_eq!(
        (list(b, "many").await.unwrap(), export(c, "many").await),
        (keys, rows.clone())
    );

    let backup = call(a, "GET", "/v1/backup", &[], "").await.body;
    let restored = call(b, "POST", "/v1/restore?bucket=many&as=again", &[], backup).await;
    assert_eq!(restored.status, 200, "{restored:?}");
    assert_eq!(
        (
            export(b, "again").await,
            &api::get(b, "buckets/again").await["kind"]
        ),
        (rows, &json!("strong"))
    );
    assert_eq!(put(b, "again/k1", &ABSENT, 0).await.status, 412);
    assert_eq!(
        put(
            b,
            "again/k1",
            &[("if-match", etag(&get(b, "again/k1").await))],
            0
        )
        .await
        .status,
        200
    );
}

async fn everything_works(clients: &[Client; 3]) {
    create(&clients[0], "s").await;
    conditions_hold(clients).await;
    a_repeat_gets_the_first_answer(clients).await;
    one_creator_wins(clients).await;
    sixteen_add_to_one_key(clients).await;
    changes_are_announced(clients).await;
    many_keys_go_in_and_out(clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_works_through_three_nodes() {
    let cluster = Cluster::start(3).await;
    everything_works(&[0, 1, 2].map(|node| cluster.client(node))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_works_on_a_lone_node_and_outlasts_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("d")).await;
    everything_works(&[(); 3].map(|()| node.owner())).await;
    let named = [("idempotency-key", "last"), ABSENT[0]];
    let last = put(&node.owner(), "s/last", &named, 1).await;
    let before = export(&node.owner(), "s").await;
    node.kill();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    assert_eq!(export(&owner, "s").await, before);
    assert_eq!(etag(&put(&owner, "s/last", &named, 1).await), etag(&last));
    assert_ne!(
        etag(&put(&owner, "s/last", &[("if-match", etag(&last))], 2).await),
        etag(&last)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_knows_what_one_of_it_missed_and_a_minority_changes_nothing() {
    let mut cluster = Cluster::start(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| cluster.client(node));
    create(&a, "s").await;
    let json = [("content-type", "application/json")];
    for key in ["s/changed", "s/deleted", "s/same"] {
        assert_eq!(put(&c, key, &json, 1).await.status, 200);
    }
    cluster.cut("requests@3 bulk@3");
    eventually("the cut", async || {
        (get(&c, "s/same").await.status == 503).then_some(())
    })
    .await;
    let refused = async |method: &str, path: &str| {
        let began = Instant::now();
        let reply = call(&c, method, &format!("/v1/kv/{path}"), &[], "").await;
        assert_eq!(
            reply.problem(),
            (503, "no_quorum".to_owned()),
            "{method} {path}: {reply:?}"
        );
        assert!(
            method == "GET" || reply.json()["outcome"] == "failed",
            "{reply:?}"
        );
        assert_speed(
            began.elapsed() < Duration::from_secs(2),
            format!("{method} {path}: {:?}", began.elapsed()),
        );
    };
    let of_the_minority = [
        ("PUT", "s/refused"),
        ("PUT", "s/same"),
        ("DELETE", "s/same"),
        ("GET", "s/same?consistency=local"),
        ("GET", "s"),
    ];
    join_all(of_the_minority.map(|(method, path)| refused(method, path))).await;
    for key in ["s/changed", "s/new"] {
        eventually("a write", async || {
            (put(&a, key, &json, 2).await.status == 200).then_some(())
        })
        .await;
    }
    eventually("a delete", async || {
        (delete(&a, "s/deleted", &[]).await == 200).then_some(())
    })
    .await;

    // Of the two that remain, only the second has these writes.
    kill(&cluster, 0).await;
    cluster.cut("");
    assert_eq!(
        eventually("a list", async || list(&c, "s").await).await,
        ["changed", "new", "same"]
    );
    let rows = [("changed", 2), ("new", 2), ("same", 1)]
        .map(|(key, value)| json!({ "key": key, "value": value }));
    // Exports use the bulk lane, which each node dials by itself.
    for client in [&c, &b] {
        let ask = async || call(client, "GET", "/v1/buckets/s/export", &[], "").await;
        eventually("an export", async || {
            (ask().await.status == 200).then_some(())
        })
        .await;
    }
    assert_eq!(
        (export(&c, "s").await, export(&b, "s").await),
        (rows.to_vec(), rows.to_vec())
    );

    kill(&cluster, 1).await;
    refused("GET", "s/same").await;
    join_all(of_the_minority.map(|(method, path)| refused(method, path))).await;
    cluster.start_again(0);
    eventually("a majority", async || {
        cluster.ready(0).await;
        list(&a, "s").await
    })
    .await;
    assert_eq!(export(&a, "s").await, rows);
}

#[tokio::test]
async fn what_a_strong_bucket_cannot_do_is_refused_with_a_sentence() {
    let dir = tempfile::tempdir().unwrap();
    let words = [
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
    ];
    let node = Node::start_saying(&dir.path().join("d"), &[], &words).await;
    let owner = node.owner();
    create(&owner, "s").await;
    let definition = api::get(&owner, "buckets/s").await;
    for (method, path, body, word) in [
        (
            "PUT",
            "buckets/new",
            json!({ "kind": "strong", "ttl": "1h" }),
            "ttl",
        ),
        (
            "PUT",
            "buckets/new",
            json!({ "kind": "strong", "r": 1 }),
            "majority",
        ),
        (
            "PUT",
            "buckets/new",
            json!({ "kind": "strong", "w": 3 }),
            "majority",
        ),
        ("PUT", "buckets/s", json!({ "ttl": "1h" }), "ttl"),
        ("PUT", "buckets/s", json!({ "w": 1 }), "majority"),
        ("PUT", "kv/s/k?ttl=1h", json!(1), "ttl"),
        ("PUT", "kv/s/k?w=3", json!(1), "majority"),
        ("POST", "kv/s?ttl=1h", json!(1), "ttl"),
        ("POST", "site/invite", json!({ "buckets": ["s"] }), "strong"),
    ] {
        let refused = ask(&owner, method, path, body).await;
        assert!(refused.status == 422, "{path}: {refused:?}");
        assert!(
            refused.json()["detail"].as_str().unwrap().contains(word),
            "{path}: {refused:?}"
        );
    }
    let miss = call(&owner, "GET", "/v1/cache/s/k", &[], "").await;
    let ticket = [("ringfort-ticket", miss.header("ringfort-ticket").unwrap())];
    assert_eq!(
        call(&owner, "PUT", "/v1/cache/s/k?ttl=1h", &ticket, "1")
            .await
            .problem()
            .0,
        422
    );
    let rows = [
        json!({ "key": "plain", "value": 1 }),
        json!({ "key": "brief", "value": 1, "expires": "2099-01-01T00:00:00Z" }),
        json!({ "key": "both", "siblings": [{ "value": 1 }, { "value": 2 }] }),
    ];
    let lines: String = rows.iter().map(|row| format!("{row}\n")).collect();
    let report = call(
        &owner,
        "POST",
        "/v1/buckets/s/import?format=ndjson",
        &[],
        lines,
    )
    .await
    .json();
    assert_eq!(
        (&report["stored"], &report["rejected"]),
        (&json!(1), &json!(2)),
        "{report}"
    );
    assert_eq!(export(&owner, "s").await, rows[..1]);
    assert_eq!(
        ask(&owner, "PUT", "buckets/s", json!({ "kind": "lww" }))
            .await
            .status
            / 100,
        4
    );
    assert_eq!(
        api::get(&owner, "buckets").await["buckets"],
        json!([definition])
    );

    let five = ask(
        &owner,
        "PUT",
        "buckets/five",
        json!({ "kind": "strong", "n": 5 }),
    )
    .await
    .json();
    assert_eq!((&five["r"], &five["w"]), (&json!(3), &json!(3)));
    ask(&owner, "PUT", "buckets/plain", json!({})).await;
    let refused = put(&owner, "plain/k", &ABSENT, 1).await;
    assert!(refused.status == 422, "{refused:?}");
    assert!(refused.text().contains("kind `strong`"), "{refused:?}");
}

#[tokio::test]
async fn the_manual_and_the_commands_work() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let out = run_manual(include_str!("../../../docs/guides/strong.md"), &node).await;
    for expected in ["the name is taken\n", "200\n412\n", "balance: 60\n"] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
    let run = |line: &str, code: i32| {
        let mut command = support::command(dir.path(), &line.split(' ').collect::<Vec<_>>());
        command.env("RINGFORT_DATA", &node.data);
        let ended = support::ended(command);
        assert_eq!(ended.code, code, "{line}: {ended:?}");
        ended
    };
    let stored = run("kv put accounts k one --if-absent", 0);
    let read = run("kv get accounts k --etag", 0).out;
    let (etag, value) = read.split_once('\n').unwrap();
    assert!(value == "one", "{read} {stored:?}");
    assert!(stored.err.contains(etag), "{read} {stored:?}");
    run(
        &format!("kv put accounts k two --if-absent --if-match {etag}"),
        64,
    );
    // A shell takes the quotes away.
    let second = run(
        &format!(
            "--json kv put accounts k two --if-match {}",
            etag.trim_matches('"')
        ),
        0,
    )
    .json();
    run(&format!("kv rm accounts k --if-match {etag}"), 65);
    run(
        &format!(
            "kv rm accounts k --if-match {}",
            second["etag"].as_str().unwrap()
        ),
        0,
    );
    assert_eq!(run("kv get accounts k --etag", 66).out, "");
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn timed_many_large_writes_at_once_are_stored_or_refused_as_busy() {
        let cluster = Cluster::start(3).await;
        create(&cluster.client(0), "large").await;
        let write = async |number: usize| {
            let path = format!("/v1/kv/large/k{number}");
            let body = vec![number as u8; 1024 * 1024];
            let reply = call(&cluster.client(number % 3), "PUT", &path, &[], body).await;
            assert!(
                reply.status == 200 || reply.problem().1 == "busy",
                "{reply:?}"
            );
            reply.status == 200
        };
        assert!(
            futures_util::future::join_all((0..48).map(write))
                .await
                .contains(&true)
        );
    }
}
