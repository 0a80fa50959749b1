//! Map buckets on real nodes: operations, strong fields, a split, and the features that carry
//! records.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::cluster::Cluster;
use crate::support::manual::run_manual;
use crate::support::maps::{create, drain, furnish, patch, send};
use crate::support::watch::{change, watch};
use crate::support::{Node, Reply, call, client, eventually};

async fn read(client: &Client, key: &str) -> Reply {
    call(client, "GET", &format!("/v1/kv/{key}"), &[], "").await
}

async fn what_does_not_fit_changes_nothing([a, b, _]: &[Client; 3]) {
    let before = get(a, "kv/visitors/ann").await;
    assert_eq!(
        before,
        json!({ "address": { "city": "Bonn" }, "balance": 12, "name": "<b>Ann</b>", "tags": ["new", "vip"], "visits": 3 })
    );
    let refusals = [
        (
            json!({ "visits": { "add": 1 }, "name": { "add": 1 } }),
            422,
            "wrong_type",
            "`name`",
        ),
        (
            json!({ "visits": { "add": i64::MAX } }),
            422,
            "overflow",
            "`visits`",
        ),
        (
            json!({ "tags": { "put": (0..999).collect::<Vec<_>>() } }),
            422,
            "too_many_items",
            "1000",
        ),
        (json!({ "visits": 1 }), 422, "bad_patch", "merge-patch"),
        (
            json!({ "visits": { "add": -9, "least": 0 } }),
            422,
            "bad_patch",
            "not strong",
        ),
        (
            json!({ "visits": { "add": 1 }, "balance": { "add": 1 } }),
            422,
            "bad_patch",
            "two requests",
        ),
        (
            json!({ "balance": { "add": -13, "least": 0 } }),
            409,
            "too_low",
            "`balance`",
        ),
        (
            json!({ "balance": { "add": 1, "most": 12 } }),
            409,
            "too_high",
            "`balance`",
        ),
        (
            json!({ "balance": { "put": [1] } }),
            422,
            "wrong_type",
            "`balance`",
        ),
    ];
    for (patch, status, code, word) in refusals {
        let refused = send(b, "visitors/ann", &[], patch).await;
        assert!(
            refused.problem() == (status, code.to_owned()),
            "{refused:?}"
        );
        assert!(refused.text().contains(word), "{refused:?}");
    }
    check_other_refusals(a, b).await;
    assert_eq!(
        send(b, "visitors/ann", &[("if-match", "*")], json!({}))
            .await
            .problem()
            .1,
        "condition_on_map"
    );
    assert_eq!(get(a, "kv/visitors/ann").await, before);
}

async fn check_other_refusals(a: &Client, b: &Client) {
    ask(a, "PUT", "buckets/plain", json!({})).await;
    let others = [
        ("PUT", "kv/visitors/ann", json!([1]), "JSON object"),
        (
            "PUT",
            "kv/visitors/ann",
            json!({ "balance": 1 }),
            "PATCH it",
        ),
        ("PATCH", "kv/visitors/ann?ttl=1h", json!({}), "ttl"),
        ("PATCH", "kv/plain/ann", json!({}), "kind map"),
        ("PUT", "buckets/visitors", json!({ "ttl": "1h" }), "ttl"),
        (
            "PUT",
            "buckets/visitors",
            json!({ "fields": { "visits": "strong" } }),
            "keeps its strong fields",
        ),
        (
            "PUT",
            "buckets/new",
            json!({ "fields": { "visits": "strong" } }),
            "kind `map`",
        ),
        (
            "PUT",
            "buckets/new",
            json!({ "kind": "counter" }),
            "kind `map`",
        ),
        (
            "PUT",
            "buckets/visitors/indexes/balance",
            json!({ "field": "/balance" }),
            "strong field",
        ),
    ];
    for (method, path, body, word) in others {
        let refused = ask(b, method, path, body).await;
        assert!([409, 422].contains(&refused.status), "{path}: {refused:?}");
        assert!(refused.text().contains(word), "{path}: {refused:?}");
    }
}

/// Each request is sent twice, the second time through another node.
async fn sixty_four_count_exactly(clients: &[Client; 3]) {
    let rounds = std::env::var("RINGFORT_ADDS").map_or(2, |rounds| rounds.parse().unwrap());
    let count = async |number: usize| {
        for (round, node) in (0..rounds).flat_map(|round| [(round, number), (round, number + 1)]) {
            let name = format!("{number}-{round}");
            let reply = send(
                &clients[node % 3],
                "visitors/hot",
                &[("idempotency-key", &name)],
                json!({ "n": { "add": number } }),
            )
            .await;
            assert_eq!(reply.status, 200, "{reply:?}");
        }
    };
    join_all((0..64).map(count)).await;
    assert_eq!(
        get(&clients[0], "kv/visitors/hot").await,
        json!({ "n": rounds * (0..64).sum::<usize>() })
    );

    patch(
        &clients[0],
        "visitors/bob",
        json!({ "balance": { "set": 100 } }),
    )
    .await;
    let pay = async |number: usize| {
        send(
            &clients[number % 3],
            "visitors/bob",
            &[],
            json!({ "balance": { "add": -7, "least": 0 } }),
        )
        .await
        .status
    };
    let mut statuses = join_all((0..30).map(pay)).await;
    statuses.sort_unstable();
    assert_eq!(
        (statuses, get(&clients[1], "kv/visitors/bob").await),
        (
            [[200; 14].as_slice(), &[409; 16]].concat(),
            json!({ "balance": 2 })
        )
    );
}

async fn records_are_watched_and_deleted([a, b, c]: &[Client; 3]) {
    let mut stream = watch(a, "visitors?prefix=w&values=true").await;
    patch(
        b,
        "visitors/w",
        json!({ "n": { "add": 2 }, "gone": { "set": 1 } }),
    )
    .await;
    assert_eq!(
        change(&mut stream).await["value"],
        json!({ "n": 2, "gone": 1 })
    );
    let merge_patch = [("content-type", "application/merge-patch+json")];
    assert_eq!(
        send(
            c,
            "visitors/w",
            &merge_patch,
            json!({ "gone": null, "in": { "x": true } })
        )
        .await
        .status,
        200
    );
    assert_eq!(
        change(&mut stream).await["value"],
        json!({ "n": 2, "in": { "x": true } })
    );
    patch(b, "visitors/w", json!({ "balance": { "add": 1 } })).await;
    assert_eq!(
        ask(c, "DELETE", "kv/visitors/w", Value::Null).await.status,
        200
    );
    assert_eq!(
        (
            &change(&mut stream).await["deleted"],
            read(a, "visitors/w").await.status
        ),
        (&json!(true), 404)
    );
    let ops = json!([{ "op": "patch", "bucket": "visitors", "key": "w", "value": { "n": { "add": 1 } } }]);
    assert_eq!(
        ask(a, "POST", "batch", json!({ "ops": ops })).await.json()["results"][0]["status"],
        200
    );
    assert_eq!(get(b, "kv/visitors/w").await, json!({ "n": 1 }));
}

async fn records_go_out_and_come_back([a, b, c]: &[Client; 3]) {
    let rows = async |bucket: &str| {
        let page = get(b, &format!("kv/{bucket}?values=true&reverse=true")).await;
        Vec::from_iter(
            page["keys"]
                .as_array()
                .unwrap()
                .iter()
                .map(|row| (row["key"].clone(), row["value"].clone())),
        )
    };
    let before = rows("visitors").await;
    assert_eq!(
        (before.len(), &before[2]),
        (4, &(json!("bob"), json!({ "balance": 2 })))
    );
    assert_eq!(
        ask(
            a,
            "PUT",
            "buckets/visitors/indexes/tags",
            json!({ "field": "/tags" })
        )
        .await
        .status,
        201
    );
    let export = call(a, "GET", "/v1/buckets/visitors/export", &[], "")
        .await
        .body;
    for (stored, unchanged) in [(4, 0), (0, 4)] {
        let report = call(
            c,
            "POST",
            "/v1/buckets/imported/import?format=ndjson",
            &[],
            export.clone(),
        )
        .await
        .json();
        assert_eq!(
            (&report["stored"], &report["unchanged"]),
            (&json!(stored), &json!(unchanged)),
            "{report}"
        );
    }
    let backup = call(a, "GET", "/v1/backup", &[], "").await.body;
    assert_eq!(
        call(
            b,
            "POST",
            "/v1/restore?bucket=visitors&as=restored",
            &[],
            backup
        )
        .await
        .status,
        200
    );
    for bucket in ["imported", "restored"] {
        assert_eq!(rows(bucket).await, before);
        patch(
            b,
            &format!("{bucket}/ann"),
            json!({ "visits": { "add": 1 }, "tags": { "remove": ["new"] } }),
        )
        .await;
        assert_eq!(
            send(
                b,
                &format!("{bucket}/ann"),
                &[],
                json!({ "balance": { "add": -13, "least": 0 } })
            )
            .await
            .status,
            409
        );
    }
    let found =
        get(b, "kv/restored?index=tags&equals=vip&values=true").await["keys"][0]["value"].take();
    assert_eq!(
        (&found["visits"], &found["tags"], &found["balance"]),
        (&json!(4), &json!(["vip"]), &json!(12))
    );
}

async fn everything_works(clients: &[Client; 3]) {
    furnish(&clients[0]).await;
    what_does_not_fit_changes_nothing(clients).await;
    sixty_four_count_exactly(clients).await;
    records_are_watched_and_deleted(clients).await;
    records_go_out_and_come_back(clients).await;
}

async fn both_sides_of_a_split_go_on(cluster: &Cluster, [a, b, c]: &[Client; 3]) {
    create(
        a,
        "split",
        json!({ "w": 1, "fields": { "balance": "strong" } }),
    )
    .await;
    assert_eq!(
        ask(
            a,
            "PUT",
            "sinks/erp",
            json!({ "buckets": ["split"], "to": "pull" })
        )
        .await
        .status,
        201
    );
    eventually("the first copy", async || {
        (get(c, "sinks/erp").await["copying"] == json!([])).then_some(())
    })
    .await;
    patch(
        a,
        "split/k?w=3",
        json!({ "n": { "add": 100 }, "old": { "add": 5 }, "tags": { "put": ["both", "gone"] } }),
    )
    .await;
    patch(a, "split/k", json!({ "balance": { "add": 10 } })).await;
    cluster.cut("requests@3 bulk@3");
    eventually("the cut", async || {
        read(c, "split/k")
            .await
            .header("ringfort-unavailable-fields")
            .map(drop)
    })
    .await;

    let add = json!({ "n": { "add": 1 } });
    let pay = json!({ "balance": { "add": -10, "least": 0 } });
    join_all(
        [a, b, c, c]
            .into_iter()
            .cycle()
            .take(20)
            .map(|side| patch(side, "split/k", add.clone())),
    )
    .await;
    patch(
        c,
        "split/k",
        json!({ "old": { "add": 1 }, "tags": { "put": ["both", "small"] } }),
    )
    .await;
    patch(a, "split/k", json!({ "old": { "remove": true }, "tags": { "remove": ["both", "gone"], "put": ["large"] } }))
        .await;
    let (refused, alone, of_majorities) = tokio::join!(
        send(c, "split/k", &[], pay.clone()),
        read(c, "split/k"),
        send(c, "visitors/ann", &[], add)
    );
    assert_eq!(
        [refused, of_majorities].map(|it| (it.status, it.json()["outcome"].clone())),
        [(503, json!("failed")), (503, json!("failed"))]
    );
    assert_eq!(alone.header("ringfort-unavailable-fields"), Some("balance"));
    assert_eq!(
        alone.json(),
        json!({ "n": 110, "old": 6, "tags": ["both", "gone", "small"] })
    );
    patch(b, "split/k", pay.clone()).await;

    cluster.cut("");
    let mut merged = json!({ "n": 120, "old": 1, "tags": ["both", "large", "small"] });
    let mut table = BTreeMap::new();
    eventually("the merged record at the sink", async || {
        (drain(b, "erp", &mut table).await["k"] == merged).then_some(())
    })
    .await;
    merged["balance"] = 0.into();
    for side in [a, b, c] {
        eventually("the merged record", async || {
            (read(side, "split/k").await.json() == merged).then_some(())
        })
        .await;
    }
    assert_eq!(send(c, "split/k", &[], pay).await.status, 409);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_works_through_three_nodes_and_both_sides_of_a_split_go_on() {
    let cluster = Cluster::start(3).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    everything_works(&clients).await;
    both_sides_of_a_split_go_on(&cluster, &clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_works_on_a_lone_node_and_outlasts_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("d")).await;
    let token = node.token("all", &["admin"]).await;
    let url = node.url().await;
    everything_works(&[(); 3].map(|()| client(&url, Some(&token)))).await;
    let add = async |node: &Node| {
        send(
            &node.owner(),
            "visitors/last",
            &[("idempotency-key", "1")],
            json!({ "n": { "add": 1 } }),
        )
        .await
        .status
    };
    assert_eq!(add(&node).await, 200);
    node.kill();
    let node = Node::start(&dir.path().join("d")).await;
    assert_eq!(
        (
            add(&node).await,
            get(&node.owner(), "kv/visitors/last").await
        ),
        (200, json!({ "n": 1 }))
    );
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let out = run_manual(
        include_str!("../../../docs/guides/maps.md"),
        &Node::start(&dir.path().join("d")).await,
    )
    .await;
    let expected = [
        r#"{"name":"Ann","tags":["vip"],"visits":1}"#,
        r#"{"address":{"city":"Bonn"},"tags":["new"],"visits":6}"#,
        "409\n",
        r#""balance":7"#,
    ];
    assert!(expected.iter().all(|text| out.contains(text)), "{out}");
}

#[tokio::test]
async fn a_backup_with_records_and_an_index_is_restored_as_it_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let restored = call(
        &node.owner(),
        "POST",
        "/v1/restore",
        &[],
        &include_bytes!("../../fixtures/backup-2-map.gz")[..],
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");
    let found = get(
        &node.owner(),
        "kv/visitors?index=tags&equals=vip&values=true",
    )
    .await;
    assert_eq!(
        found["keys"][0]["value"],
        json!({ "balance": 12, "tags": ["vip"], "visits": 3 })
    );
    assert_eq!(
        get(&node.owner(), "buckets/visitors").await["fields"],
        json!({ "balance": "strong" })
    );
}
