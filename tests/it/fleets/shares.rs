//! What one device can fill, and that it stops nobody else when it does.

use futures_util::StreamExt;
use hyper::Method;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::cli::run;
use crate::support::fleets::{definition, device, factory, set_up, write};
use crate::support::members::{cluster, owned_by};
use crate::support::metrics::metric;
use crate::support::process::peak_mib;
use crate::support::{self, Node, Reply, call, eventually, send};

async fn make_bucket(node: &Node, name: &str, definition: Value) {
    assert_eq!(
        ask(&node.owner(), "PUT", &format!("buckets/{name}"), definition)
            .await
            .status,
        201
    );
}

#[tokio::test]
async fn one_device_gets_only_its_share_of_the_watches_with_any_of_its_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start_with(
        &dir.path().join("data"),
        &[],
        &[("RINGFORT_CONNECTIONS_MAX", "200")],
    )
    .await;
    set_up(&node, definition(&factory)).await;
    let mut open = Vec::new();
    let refused = loop {
        let token = factory
            .issue_token(
                "meters",
                "m1",
                Some(4_000_000_000_000 + 1000 * open.len() as u64),
            )
            .unwrap();
        let greedy = support::client(&node.url().await, Some(&token));
        let stream = send(
            &greedy,
            Method::GET,
            "/v1/changes/config?prefix=m1/",
            &[],
            "",
        )
        .await;
        if stream.head.status != 200 {
            break Reply::read(stream).await;
        }
        open.push(stream);
    };
    assert_eq!(
        (open.len(), refused.problem()),
        (47, (429, "share_used_up".to_owned()))
    );
    let other = device(&node, &factory, "m2").await;
    assert_eq!(
        send(
            &other,
            Method::GET,
            "/v1/changes/config?prefix=m2/",
            &[],
            ""
        )
        .await
        .head
        .status,
        200
    );
    assert_eq!(
        metric(&node.owner(), "ringfort_share_refusals_total").await,
        1
    );
}

#[tokio::test]
async fn ranges_that_wait_for_the_rate_count_as_waits_of_their_device() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    let mut fleet = definition(&factory);
    fleet["rate"] = 1.into();
    set_up(&node, fleet).await;

    let greedy = device(&node, &factory, "m1").await;
    let ranges = (0..100).map(|_| {
        call(
            &greedy,
            "GET",
            "/v1/kv/config/m1/k",
            &[("range", "bytes=0-1")],
            "",
        )
    });
    let mut responses: futures_util::stream::FuturesUnordered<_> = ranges.collect();
    while responses.next().await.unwrap().status != 429 {}
    assert!(metric(&node.owner(), "ringfort_share_refusals_total").await > 0);
}

#[tokio::test]
async fn a_device_writes_no_more_than_its_volume() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    let mut fleet = definition(&factory);
    fleet["volume"] = (1 << 20).into();
    set_up(&node, fleet).await;
    let greedy = device(&node, &factory, "m1").await;
    let mut statuses = Vec::new();
    for number in 0..6 {
        statuses.push(
            call(
                &greedy,
                "PUT",
                &format!("/v1/kv/readings/m1/{number}"),
                &[],
                vec![0; 300_000],
            )
            .await
            .status,
        );
    }
    assert_eq!(statuses, [200, 200, 200, 200, 429, 429]);
    let refused = write(&greedy, "m1").await;
    assert!(refused.problem().1 == "volume_used_up", "{refused:?}");
    assert!(refused.header("retry-after").is_some(), "{refused:?}");
    let batch =
        json!({ "ops": [{ "op": "put", "bucket": "readings", "key": "m1/b", "value": 1 }] });
    assert_eq!(
        ask(&greedy, "POST", "batch", batch).await.json()["results"][0]["status"],
        429
    );
    // It still reads, and stays present.
    assert_eq!(
        ask(&greedy, "GET", "kv/config/m1/k", Value::Null)
            .await
            .status,
        404
    );
    assert_eq!(
        ask(&greedy, "PUT", "presence/online/m1", Value::Null)
            .await
            .status,
        200
    );
    assert_eq!(
        write(&device(&node, &factory, "m2").await, "m2")
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn a_device_invents_no_life_and_its_refused_states_are_few() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start(&dir.path().join("data")).await;
    make_bucket(&node, "devices", json!({ "kind": "register" })).await;
    set_up(&node, json!({ "keys": definition(&factory)["keys"], "read": ["devices/{id}"], "write": ["devices/{id}"] }))
        .await;
    let m1 = device(&node, &factory, "m1").await;
    let invented = ask(
        &m1,
        "POST",
        "register/devices/m1?as=0000000000000001.3600000.made-up",
        Value::Null,
    )
    .await;
    assert!(invented.status == 403, "{invented:?}");
    assert!(invented.text().contains("no heartbeat"), "{invented:?}");
    assert!(
        !get(&node.owner(), "programs")
            .await
            .to_string()
            .contains("made-up")
    );

    for number in 0..20 {
        let stale = [("ringfort-fence", "1"), ("if-match", "*")];
        assert_eq!(
            call(
                &m1,
                "PUT",
                "/v1/register/devices/m1",
                &stale,
                format!("state {number}")
            )
            .await
            .status,
            409
        );
    }
    assert_eq!(
        get(&node.owner(), "register/devices/m1/refused").await["refused"]
            .as_array()
            .unwrap()
            .len(),
        16
    );
    assert_eq!(
        metric(&node.owner(), "ringfort_register_dropped_total").await,
        4
    );

    let gateway = ask(
        &node.owner(),
        "PUT",
        "programs/gateway",
        json!({ "patience": "1m" }),
    )
    .await
    .json();
    let take = format!(
        "register/devices/m1?as={}",
        gateway["life"].as_str().unwrap()
    );
    assert_eq!(ask(&m1, "POST", &take, Value::Null).await.status, 200);
}

#[tokio::test]
async fn a_device_token_leaves_places_for_presence_and_empty_ones_are_freed() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let token = node.client("meter", &["device:write"]).await;
    let mut statuses = Vec::new();
    for number in 0..17 {
        make_bucket(&node, &format!("b{number}"), json!({ "kind": "lww" })).await;
        statuses.push(
            ask(
                &token,
                "PUT",
                &format!("presence/b{number}/a?ttl=10m"),
                Value::Null,
            )
            .await
            .status,
        );
    }
    assert_eq!(statuses, [[200; 14].as_slice(), &[409; 3]].concat());
    let arrive = async |bucket| {
        ask(
            &node.owner(),
            "PUT",
            &format!("presence/{bucket}/a?ttl=10m"),
            Value::Null,
        )
        .await
        .status
    };
    assert_eq!(
        [
            arrive("b14").await,
            arrive("b15").await,
            arrive("b16").await
        ],
        [200, 200, 409]
    );
    assert_eq!(
        ask(&token, "DELETE", "presence/b3/a", Value::Null)
            .await
            .status,
        204
    );
    eventually("the empty bucket's place", async || {
        (arrive("b16").await == 200).then_some(())
    })
    .await;
    assert_eq!(get(&node.owner(), "presence/b2").await["ids"][0]["id"], "a");
}

#[tokio::test]
async fn an_odd_value_of_one_device_hides_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    make_bucket(&node, "online", json!({ "kind": "lww" })).await;
    for (id, value) in [
        ("deep", "[".repeat(126) + &"]".repeat(126)),
        ("huge", "1e999".to_owned()),
        ("plain", "1".to_owned()),
    ] {
        for route in ["presence", "kv"] {
            assert_eq!(
                call(
                    &node.owner(),
                    "PUT",
                    &format!("/v1/{route}/online/{id}"),
                    &[],
                    value.clone()
                )
                .await
                .status,
                200
            );
        }
    }
    for words in [
        &["presence", "ls", "online"][..],
        &["kv", "ls", "online", "--values"],
    ] {
        let listed = run(&node, words);
        assert!(listed.code == 0, "{listed:?}");
        assert!(
            ["deep", "huge", "plain"]
                .iter()
                .all(|id| listed.out.contains(id)),
            "{listed:?}"
        );
    }
}

#[tokio::test]
async fn a_device_token_writes_no_more_than_the_configured_volume() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(
        &dir.path().join("data"),
        &[],
        &[("RINGFORT_TOKEN_VOLUME", "1MiB")],
    )
    .await;
    make_bucket(&node, "readings", json!({ "kind": "lww" })).await;
    for (name, scope, last) in [
        ("one", "device:write", 429),
        ("two", "device:write", 429),
        ("program", "data", 200),
    ] {
        let writer = node.client(name, &[scope]).await;
        let write = async || {
            call(&writer, "PUT", "/v1/kv/readings/k", &[], vec![0; 600_000])
                .await
                .status
        };
        assert_eq!([write().await, write().await], [200, 200], "{name}");
        assert_eq!(
            call(&writer, "PUT", "/v1/kv/readings/k", &[], "1")
                .await
                .status,
            last,
            "{name}"
        );
    }
}

#[tokio::test]
async fn an_id_that_departs_through_any_machine_leaves_the_share_of_its_device_and_an_error_is_short()
 {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let nodes = cluster(dir.path(), 2).await;
    set_up(
        &nodes[0],
        json!({ "keys": definition(&factory)["keys"], "write": ["online/{id}/"], "rate": 10_000 }),
    )
    .await;
    let m1 = device(&nodes[0], &factory, "m1").await;
    let send = async |method, id: u32| {
        call(
            &m1,
            method,
            &format!("/v1/presence/online/m1%2F{id}?ttl=1h"),
            &[],
            "",
        )
        .await
        .status
    };
    let mut arrivals = futures_util::stream::iter(0..1000)
        .map(|id| send("PUT", id))
        .buffer_unordered(16);
    while let Some(status) = arrivals.next().await {
        assert_eq!(status, 200);
    }
    for (id, node) in (0..).zip(&nodes) {
        assert_eq!(send("PUT", 1000 + id).await, 429);
        let path = format!("/v1/presence/online/m1%2F{id}");
        assert_eq!(
            call(
                &device(node, &factory, "m1").await,
                "DELETE",
                &path,
                &[],
                ""
            )
            .await
            .status,
            204
        );
        eventually("room for another id", async || {
            (send("PUT", 1000 + id).await == 200).then_some(())
        })
        .await;
    }

    let quoted = ask(
        &m1,
        "POST",
        "batch",
        json!({ "ops": [{ "op": "x".repeat(1 << 20) }] }),
    )
    .await;
    assert!(quoted.status / 100 == 4, "{} bytes", quoted.body.len());
    assert!(quoted.body.len() < 10_000, "{} bytes", quoted.body.len());
}

#[tokio::test]
async fn a_batch_of_a_thousand_large_reads_holds_only_a_few_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let nodes = cluster(dir.path(), 3).await;
    owned_by(&nodes[0], &[1, 2, 3]).await;
    set_up(&nodes[0], definition(&factory)).await;
    let noise =
        (0..125_000_u64).flat_map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()).to_le_bytes());
    let stored = call(
        &nodes[0].owner(),
        "PUT",
        "/v1/kv/config/m1/large",
        &[],
        noise.collect::<Vec<_>>(),
    )
    .await;
    assert_eq!(stored.status, 200);

    let before = peak_mib(&nodes[0]).await;
    let reads = vec![json!({ "op": "get", "bucket": "config", "key": "m1/large" }); 1000];
    let answer = ask(
        &device(&nodes[0], &factory, "m1").await,
        "POST",
        "batch",
        json!({ "ops": reads }),
    )
    .await
    .json();
    assert_eq!(answer["results"][0]["status"], 200);
    assert_eq!(answer["results"].as_array().unwrap().len(), 1000);
    // All at once take about 700 MiB.
    let grown = peak_mib(&nodes[0]).await - before;
    assert!(grown < 200, "{grown} MiB");
}
